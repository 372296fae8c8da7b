"""Makes sure, on the leader, that no task leaves a work queue unnoticed because an offset has passed it.

The floors of a filtered work queue wait until its skipped tasks have been counted (`Holds.first_needed`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import compress, repeat
from operator import gt
from typing import TYPE_CHECKING, Any, Final

import trio

from broker.consume.filters import terms_of
from broker.consume.subscriptions import AnyFilter
from broker.peer_versions import TASK_READERS_SINCE
from broker.state.holds import QUEUES_PER_STEP
from broker.state.proposer import is_committed
from broker.state.retry_topics import retry_topics_of
from broker.state.topics import has_hold, retry_topic
from broker.steps import PART_CALLS, PART_ROWS, Pacer, in_parts
from broker.storage.queue_repair import is_transient
from broker.storage.records import properties_start
from dledger.wake_up import WakeUp
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker.state.holds import Steps
    from broker.state.machine import BrokerState
    from broker.state.task_readers import Credit, Filters
    from quorate.remoting.bodies import TopicConfig

INTERVAL_S: Final = 10.0
SUCCESSOR_WAIT_MS: Final = 600_000
"""A waiting task keeps the finished ones behind it, which a new group repeats, so the wait is short."""
COMPARISONS_AT_ONCE: Final = 1_024
_EVERYTHING: Final = AnyFilter([])


async def _compile(filters: Filters, pacer: Pacer) -> AnyFilter:
    await pacer.add(sum(len(text) for _kind, text in filters))
    return AnyFilter(filters) if filters else _EVERYTHING


async def _any_matches(filters: list[AnyFilter], properties: tuple[bytes, int, int], pacer: Pacer) -> bool:
    for each in filters:
        await pacer.add(terms_of(each, properties[2] - properties[1]))
        if each.matches(*properties):
            return True
    return False


def _beyond(offsets: Mapping[int, int], ends: Mapping[int, int]) -> Iterator[int]:
    """Yield the ids of the queues whose offset is beyond the end, which is 0 by default."""
    return compress(offsets, map(gt, offsets.values(), map(ends.get, offsets, repeat(0)), strict=True))


class _Reader:
    """The filters with which one group has read a queue."""

    def __init__(self) -> None:
        self._spans: list[tuple[range, set[int], AnyFilter | None]] = []

    @classmethod
    async def of(cls, passed: Iterable[Credit], first: int, pacer: Pacer) -> _Reader:
        """Compile the filters that apply from the offset `first` on."""
        reader = cls()
        for start, end, filters, excluded in passed:
            await pacer.add()
            if end > first:
                used = None if filters is None else await _compile(filters, pacer)
                reader._spans.append((range(start, end), set(excluded), used))
        return reader

    def filter_at(self, offset: int) -> AnyFilter | None:
        return next((used for span, excluded, used in self._spans if offset in span and offset not in excluded), None)


class TaskAudit:
    """Corrects offsets beyond a held queue's end, and keeps `broker.state.task_readers` up to date."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._table = state.tables.task_readers
        self._examining = trio.Lock()
        self._pacer = self._state.steps.pacer(COMPARISONS_AT_ONCE)
        self._is_whole = True
        self._corrections = 0
        self._moved: dict[str, set[int]] = {}
        """By retry topic whose offsets were all corrected lately, the queues whose offsets have changed since."""
        self._prepared: dict[str, dict[tuple[str, int], None]] = {}
        """By topic that was corrected ahead of a hold, the (group, queue id) of the offsets that have changed since."""
        self._moved_groups: set[str] = set()
        """The groups whose offsets have changed since then."""
        self._wake_up = WakeUp()
        state.on_leading.append(self._forget_corrections)
        state.on_leading.append(self._wake_up.notify)  # the former leader may not have logged its corrections
        state.on_topics_changed.append(self._topics_changed)
        state.tables.claims.on_changed.append(self._correct_retries)
        state.offsets.on_moving.append(self._offset_moving)

    def _forget_corrections(self) -> None:
        self._moved, self._prepared, self._moved_groups = {}, {}, set()

    def _offset_moving(self, group: str, topic: str, queue_id: int, distance: int, _by_pop: bool) -> None:
        state = self._state
        if self._prepared:
            self._moved_groups.add(group)
            if topic in self._prepared:
                self._prepared[topic][group, queue_id] = None
        if not distance and topic in state.holds and state.is_ready_leader:  # its first offset may subscribe the group
            self._correct_moved_retries(group)
        if topic in self._moved and topic == retry_topic(group):
            self._moved[topic].add(queue_id)

    def _correct_moved_retries(self, group: str) -> None:
        """Like `_correct_retries`, but skip the offsets that were corrected lately and have not moved since."""
        if (name := retry_topic(group)) not in self._moved:
            self._correct_retries(group)
        for at in self._moved.get(name, ()):
            self._correct(group, name, at, self._state.offsets.query(group, name, at) or 0)
        self._moved[name] = set()

    def _correct_retries(self, group: str) -> None:
        list(self._rewind(group, retry_topic(group), {}))

    def _topics_changed(self, names: list[str]) -> None:
        """Correct the offsets of a topic that has become held at once, before sends overtake them.

        After `prepare_hold` on this leader, only the offsets that have moved since are left. Otherwise, as for an
        inherited hold, `TOPIC_OFFSETS` bounds those in the topic itself.
        """
        for topic in filter(self._state.holds.uncorrected.__contains__, names if self._state.is_ready_leader else ()):
            self._state.holds.uncorrected.remove(topic)
            self._correct_topic(topic, math.inf)
            self._prepared.pop(topic, None)

    def prepare_hold(self, config: TopicConfig) -> bool:
        """Log the corrections ahead of a configuration that adds a hold, so that every later leader has them.

        Returns False if that has taken a whole step. Repeat the call after their commit.
        """
        state, topic = self._state, config.topic_name
        if not has_hold(config.attributes) or topic in state.holds:
            return True
        examined = 0 if topic in self._prepared else len(state.offsets.readers_of(topic)) * state.topics.width_of(topic)
        if is_whole := self._correct_topic(topic, PART_ROWS):
            self._prepared.setdefault(topic, {})
        # A client's next commit may replace a correction that the log has rejected, without moving the offset.
        state.proposer.log_offsets(lambda failure: None if failure is None else self._forget_corrections())
        return is_whole and examined < PART_ROWS * QUEUES_PER_STEP

    def _correct_topic(self, topic: str, limit: float) -> bool:
        moved, end = self._prepared.get(topic), self._corrections + limit
        while moved and self._corrections < end:
            (group, queue_id), _none = moved.popitem()
            self._correct(group, topic, queue_id, self._state.offsets.query(group, topic, queue_id) or 0)
        steps = self._correct_offsets(topic, None if moved is None else self._moved_groups, is_at_once=True)
        if moved or any(self._corrections >= end for _ in steps):
            return False
        for key in self._state.offsets.uncommitted_in(topic):
            self._correct(*key, self._state.offsets.uncommitted(*key) or 0)
        return True

    async def run(self) -> None:
        """Examine the held topics periodically, until cancelled."""
        clock = self._state.env.clock
        while True:
            with clock.move_on_at(next_tick(clock, INTERVAL_S)):
                await self._wake_up.wait()
            await self.examine_all()

    async def examine_all(self) -> bool:
        """Examine the held topics, and return whether all could be read."""
        state = self._state
        async with self._examining:  # or skipped tasks would be counted twice
            self._is_whole = True
            self._forget_corrections()
            for group in list(state.tables.claims.committed):
                self._correct_retries(group)
                await trio.lowlevel.checkpoint()
            for topic in list(state.holds.topics | self._table.unchecked):
                try:
                    if state.is_ready_leader:
                        await self._examine(topic)
                except OSError as error:
                    if not is_transient(error):
                        raise
                    self._is_whole = False
                await trio.lowlevel.checkpoint()
            return self._is_whole

    async def _examine(self, topic: str) -> None:
        state, holds = self._state, self._state.holds
        term, config = state.term, state.topics.get(topic)
        if topic in holds:
            await holds.run_steps(self._correct_offsets(topic))
        passed = self._table.unchecked.get(topic)
        is_due = passed or (holds.is_work_queue(topic) and holds.are_subscribers_known(topic))
        if not is_due or state.raft.older_members(TASK_READERS_SINCE):
            return

        async def log(*op: Any) -> bool:
            is_current = state.term == term and state.topics.get_pending(topic) is config
            return is_current and await is_committed(partial(state.proposer.propose_op, op))

        if not self._table.has_begun(topic) and not await log("tasks_begin", topic):  # as after an upgrade
            return
        rows, count = [], 0
        if passed is None and self._table.is_filtered(topic):
            passed = await holds.run_steps(holds.passed(topic))
        for queue_id, end in (passed or {}).items():
            await self._pacer.add()
            start = max(self._table.checked_to(topic, queue_id), state.queues.min_offset(topic, queue_id))
            skipped, checked = await self._count_skipped(topic, queue_id, range(start, end))
            count += skipped
            rows += [[queue_id, checked]] * (self._table.checked_to(topic, queue_id) < checked)
        if rows and await log("tasks_checked", topic, rows, count) and count:
            state.log.warning("a work queue drops tasks that match no group's filter", topic=topic, messages=count)

    def _correct_offsets(self, topic: str, among: set[str] | None = None, *, is_at_once: bool = False) -> Steps[None]:
        """Rewind each offset beyond its queue's end, in a held topic and in its groups' retry topics.

        Such an offset was stored by an earlier release, or before the topic was held. It would skip later messages.
        With `among`, only the retry topics of those groups are examined.
        """
        state, row_of, ends = self._state, self._state.offsets.row_of, defaultdict[str, dict[int, int]](dict)
        own = [topic] if among is None else []
        for group in state.offsets.groups_of(topic, among):
            if own and topic not in ends:
                queues = state.queues.pending.get(topic.encode(), {})
                ends[topic] = {at: queue.next_offset for at, queue in queues.items()}
                yield from repeat(None, len(queues) // PART_CALLS)
            for name in (*own, pulled := retry_topic(group), *retry_topics_of(state.tables, group, topic)):
                row = row_of(group, name)
                if row and is_at_once and name == pulled:  # one step may add a hold to many topics of this group
                    self._correct_moved_retries(group)
                elif row and next(_beyond(row, ends[name]), None) is not None:
                    yield from self._rewind(group, name, ends[name])  # most rows need no visit
                yield from repeat(None, len(row) // PART_CALLS)
            yield

    def _rewind(self, group: str, topic: str, ends: dict[int, int]) -> Steps[None]:
        """`ends` has earlier ends of the topic's queues, so that each is looked up once for all groups."""
        state = self._state
        beyond = _beyond(state.offsets.row_of(group, topic), ends) if state.is_ready_leader else ()
        for part, pause in in_parts(list(beyond), PART_CALLS):
            yield from pause * (PART_CALLS // QUEUES_PER_STEP)
            for queue_id in part if state.is_ready_leader else ():
                ends[queue_id] = state.holds.pending_end(topic, queue_id)
                self._correct(group, topic, queue_id, state.offsets.query(group, topic, queue_id) or 0)

    def _correct(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        state = self._state
        if offset > state.holds.pending_end(topic, queue_id):
            self._corrections += 1
            state.offsets.update(group, topic, queue_id, state.holds.reserve_start(group, topic, queue_id))

    async def _count_skipped(self, topic: str, queue_id: int, offsets: range) -> tuple[int, int]:
        """Count the tasks that no group has received, and return that with the offset at which the count has stopped.

        It stops at a task that cannot be read now. It also stops at one that a deleted group would have received, which
        waits for that group's successor for a while.
        """
        state, pacer, count = self._state, self._pacer, 0
        if not offsets:
            return count, offsets.stop
        groups = (*state.holds.subscribers(topic), *state.holds.departed(topic))
        credits = [list(self._table.credits(group, topic, queue_id)) for group in groups]
        now_ms = state.raft.retention_time_ms(state.staging.last_store_ms or None) or 0
        is_awaited = now_ms < self._table.deleted_ms.get(topic, 0) + SUCCESSOR_WAIT_MS
        former = [self._table.filter_of(each, topic) for each in state.holds.departed(topic) if is_awaited]
        readers = [await _Reader.of(each, offsets.start, pacer) for each in credits]
        departed = [await _compile(each, pacer) for each in former]
        for offset in offsets:
            await pacer.add(1 + len(readers))
            used = [each for reader in readers if (each := reader.filter_at(offset)) is not None]
            if _EVERYTHING in used:
                continue
            if not (data := await state.reader.read_queued(state.queues, topic, queue_id, offset)):
                self._is_whole = False
                return count, offset
            properties = data, properties_start(data, 0), len(data)
            if not await _any_matches(used, properties, pacer):
                if await _any_matches(departed, properties, pacer):
                    return count, offset
                count += 1
        return count, offsets.stop
