"""Decides when messages are hidden: finished tasks, a topic's own limits, the limits of the log, and purges.

The leader logs new floors (`broker.retention.hiding`). It also releases the start of the log if no topic keeps a
message there. Each node compacts the rest on its own, for which this is the `dledger.machine.LiveData`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched, chain, compress, filterfalse
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import trio

from broker.jobs import TOO_MANY_READS
from broker.peer_versions import COMPACTION_SINCE, FLOORS_SINCE, KEEP_NEEDED_SINCE, PURGED_BEFORE_SINCE, upgrade_problem
from broker.retention import visible
from broker.retention.expired import PAUSE_PER_SCAN, SCAN_INTERVAL_S
from broker.retention.hiding import SYSTEM_TOPICS, Hider, Operation
from broker.retention.visible import Floors
from broker.service import (
    LOG_UNAVAILABLE,
    NOT_LEADER,
    OUTCOME_UNKNOWN,
    TOPIC_DELETED,
    Callback,
    Caller,
    ErrorCode,
    Failure,
    failure_of,
    ignore_result,
)
from broker.shares import user_of
from broker.state.deletions import pop_retry_topics_of, purge_in_parts, unpurged
from broker.state.floors import FLOORS_PER_ENTRY, floor_operation
from broker.state.holds import STEPS_AT_ONCE
from broker.state.topics import owner_of
from broker.steps import in_parts
from broker.storage.queue_repair import is_transient
from broker.storage.records import UNIT
from broker.storage.store_times import search_with_pins
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.remoting.attributes import RESERVE_BYTES, RESERVE_TIME
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, TIMER_TOPIC
from quorate.remoting.names import validate_topic
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker import steps
    from broker.jobs import Jobs
    from broker.state.holds import Steps
    from broker.state.machine import BrokerState
    from broker.storage.queue_state import QueueState
    from dledger.machine import Progress
    from dledger.store.retained import Range
    from quorate.remoting.bodies import TopicConfig


CHECKS_PER_RESERVE_TIME: Final = 100
"""A topic is checked this often within its retention time, but at most once per scan."""
OFFSETS_PER_ENTRY: Final = 16_384
TOPICS_PER_ENTRY: Final = 50
PINS_PER_ENTRY: Final = 1_000
OUTDATED_MAX: Final = 15
"""If other deletions outdate this many measurements in a row, the last one stands for the unneeded messages."""
PURGE_PASSES_MAX: Final = 3
"""How often a purge goes through a wide topic in parts, while sends fill its queues again."""
_PAUSE_MAX_S: Final = 2 * SCAN_INTERVAL_S
"""One user can make a scan long, and all topics wait for the next."""
_SEARCHED_AT_ONCE: Final = 16
_TICK_S: Final = 1.0
_LOG: Final = ""
"""Stands for the topics without a retention time of their own."""


async def _unless_transient[T](work: Awaitable[T], otherwise: T) -> T:
    try:
        return await work
    except OSError as error:
        if not is_transient(error):
            raise
        return otherwise


class TopicRetention:
    """Refreshes what the node knows of held messages. On the leader, also raises floors and releases the log."""

    is_transient = staticmethod(is_transient)

    def __init__(
        self,
        state: BrokerState,
        jobs: Jobs,
        audit_tasks: Callable[[], Awaitable[bool]],
        drop_cancelled: Callable[[], Awaitable[Progress]],
    ) -> None:
        """`audit_tasks` counts the tasks that filters have skipped, which lets the floors pass them.

        `drop_cancelled` lets them pass cancelled delayed messages.
        """
        self._state = state
        self._audit_tasks = audit_tasks
        self._drop_cancelled = drop_cancelled
        self._jobs = jobs
        self._hider = Hider(state)
        self._letters = self._hider.letters
        self._hiding = trio.Lock()
        self._checked_at: dict[str, float] = {}
        """The monotonic time of the last check of each topic that has a retention time."""
        self._keeping = ""
        """The topic that kept the oldest message at the last scan, and probably still does."""
        self._expiry: tuple[int, int] | None = None
        """The log position and store time before which the log's limit of age wants messages to be hidden."""
        self.sizes: dict[str, int] | None = None
        """The estimated bytes of each topic's visible messages, if it has any. None until the first measurement."""
        self._purges = self._outdated = 0
        self._purging_to: dict[QueueState, int] = {}
        """The floors of the uncommitted purges, which have counted the messages below them."""
        state.topics.on_deleted.append(self._topics_deleted)
        state.on_leading.insert(0, self._began_leading)  # after any other entry, the Raft group would look old

    def _topics_deleted(self, names: set[str]) -> None:
        for name in names:
            self._checked_at.pop(name, None)

    def _began_leading(self) -> None:
        """Record in a new Raft group's first entry that it has the current default of `delete_when_full`."""
        state = self._state
        state.staging.purged_before_ms = max(state.tables.purged_before.committed.values(), default=0)
        if not state.applied_index and not state.raft.older_members(KEEP_NEEDED_SINCE):
            state.proposer.propose_until_accepted(("keep_needed",), ignore_result)

    async def run(self) -> None:
        """Scan the topics until cancelled: periodically, and on the leader also whenever a segment has filled up."""
        state, clock = self._state, self._state.env.clock
        due_s, scanned_segment = 0.0, 0
        while True:
            begun_s, segment = clock.monotonic(), state.committed_position // state.config.group.segment_bytes
            waited_s = self._hider.waited_s
            if begun_s >= due_s or (state.is_ready_leader and (segment != scanned_segment or self._expiry)):
                due_s, scanned_segment = next_tick(clock, SCAN_INTERVAL_S) - _TICK_S / 2, segment
                async with self._hiding:
                    await _unless_transient(self._scan(), None)
            # Commits are slow when a disk is full, which is the worst time for a long pause.
            worked_s = clock.monotonic() - begun_s - (self._hider.waited_s - waited_s)
            earliest_s = min(begun_s + PAUSE_PER_SCAN * worked_s, clock.monotonic() + _PAUSE_MAX_S)
            await clock.sleep_until(max(earliest_s, next_tick(clock, _TICK_S)))

    async def measure(self) -> None:
        """Keep `sizes` up to date, until cancelled."""
        state, clock = self._state, self._state.env.clock
        while True:
            begun_s, sizes = clock.monotonic(), Counter[str]()

            def add(queue: QueueState, sizes: Counter[str] = sizes) -> None:
                sizes[queue.topic] += visible.queue_bytes(state.queues, queue)

            if (
                state.raft.is_serving
                and await _unless_transient(visible.visit_queues(state.queues, add), False) is None
            ):
                self.sizes = sizes
            earliest_s = begun_s + PAUSE_PER_SCAN * (clock.monotonic() - begun_s)
            await clock.sleep_until(
                max(earliest_s, next_tick(clock, _TICK_S if self.sizes is None else SCAN_INTERVAL_S))
            )

    async def _scan(self) -> None:
        state, holds = self._state, self._state.holds
        expiry, self._expiry = self._expiry, None
        self._hider.started, holds.started = holds.started, {}
        holds.needed_again.clear()
        if state.raft.is_serving:
            await holds.refresh()
        if state.is_ready_leader and not state.raft.older_members(FLOORS_SINCE):
            is_enabled = await self._enable()
            if is_enabled:
                await self._record_trims()
                await self._record_delivered()
            await self._hide_finished()
            await self._apply_topic_limits()
            if is_enabled and expiry is not None:
                await self._apply_age_limit(*expiry)
        if state.is_ready_leader:
            needed = holds.floor()  # a release is final, but a topic may cease to be a work queue and keep its tasks
            if kept := await holds.run_steps(self._first_kept()):
                state.raft.release_before(min(kept, needed, holds.floor()))

    async def _record_trims(self) -> None:
        """Raise floors over what the group trimmed before it was needed. `needs_trimmed` then finds only lone trims."""
        state, queues, ops = self._state, self._state.queues, []
        for topic in sorted(state.holds.trimmed)[:TOPICS_PER_ENTRY]:
            rows = {each: low for each, low in queues.min_offsets(topic).items() if low > queues.floor(topic, each)}
            if rows and state.is_ready_leader and not state.topics.is_pending(topic):
                ops.append(floor_operation(topic, rows, is_purge=False))
        await self._hider.log(ops)

    async def _record_delivered(self) -> None:
        """Move the timer queue's start past delivered messages that a lone trim could take, for `needs_trimmed`."""
        state, queues, begin = self._state, self._state.queues, self._state.timers.pending_begin
        first = queues.first_position(TIMER_TOPIC, 0, begin)
        if first is not None and first < state.raft.trim_limit():
            offset = state.timers.oldest_offset(queues)
            if offset > begin and (unit := queues.units(TIMER_TOPIC, 0, offset - 1, 1)):
                await self._hider.log([("timer_begin", offset, UNIT.unpack(unit)[0] + 1)])

    async def _enable(self) -> bool:
        """Enable pins and compaction once every member supports them, and return whether they are enabled.

        A group that has no use for them yet waits, so that it can still return to the previous release.
        """
        state = self._state
        is_useful = state.raft.trim_limit() or (
            state.tables.pop.in_flight and (state.holds.topics or state.queues.floors)
        )
        if not self.may_compact and is_useful and not state.raft.older_members(COMPACTION_SINCE):
            await self._hider.log([("compaction",)])
        return self.may_compact

    def _first_kept(self) -> Steps[int]:
        """Find the position before which no topic keeps a message for replay, or 0 if that frees no segment."""
        state, queues = self._state, self._state.queues
        kept, segment_bytes = state.raft.trim_limit(), state.config.group.segment_bytes
        hides_copies = any(state.holds.topics.values()) or not self.may_compact
        for topic in dict.fromkeys((self._keeping, *queues.topics())):
            if kept < queues.trimmed_to + segment_bytes:
                return 0
            readers = self._readers_of_retries(topic) if hides_copies else []
            # Nobody replays finished tasks or retries.
            is_spent = state.holds.is_work_queue(topic) or (hides_copies and topic in SYSTEM_TOPICS)
            for queue_id in () if is_spent else queues.queues_of(topic):
                first = min((state.offsets.query(group, topic, queue_id) or 0 for group in readers), default=0)
                if (position := queues.first_position(topic, queue_id, first)) is not None and position < kept:
                    kept, self._keeping = position, topic
                yield
            yield
        return kept - kept % segment_bytes

    async def _raise(
        self, topics: Iterable[str], wanted: Callable[[str], Awaitable[Floors | None]], *, is_finished: bool = False
    ) -> bool:
        """Raise the floors of `topics` towards `wanted(topic)`, and return whether all of that was committed."""
        hider, is_whole = self._hider, True
        found: list[Operation] = []
        pacer, offsets = self._state.steps.pacer(STEPS_AT_ONCE), 0
        for topic in topics:
            await pacer.add()
            floors = await hider.unneeded(topic, await wanted(topic) or {})
            for part, pause in in_parts(list(floors), FLOORS_PER_ENTRY):
                found += await hider.operations(topic, {each: floors[each] for each in part}, is_finished=is_finished)
                # Applying a floor may count each group's expired messages in each queue.
                offsets += len(part) * len(self._state.offsets.readers_of(topic))
                pins = sum(len(op[4]) for op in found if op[4:])
                if pause or len(found) >= TOPICS_PER_ENTRY or pins >= PINS_PER_ENTRY or offsets >= OFFSETS_PER_ENTRY:
                    is_whole &= await hider.hide(found, is_finished=is_finished)
                    found, offsets = [], 0
                    if not self._state.is_ready_leader:
                        return False
                await pacer.add(STEPS_AT_ONCE * len(pause))
        return await hider.hide(found, is_finished=is_finished) and is_whole

    # ------------------------------------------------------------------------------------------------ finished messages

    async def _hide_finished(self, *, is_short: bool = False) -> bool:
        """Hide what the work queues' groups have finished, and end unneeded pins. Return whether that is committed."""
        state, holds, hider = self._state, self._state.holds, self._hider
        work_queues = list(compress(holds.topics, holds.topics.values()))

        async def ends(topic: str) -> Floors:
            return hider.ends(topic) if holds.is_work_queue(topic) else {}

        pinned = list(filterfalse(holds.is_work_queue, state.queues.pins))
        is_whole = await self._raise(work_queues + pinned, ends, is_finished=True)
        if not self.may_compact or not (limit := state.raft.trim_limit()):
            return is_whole
        letters = await self._letters.floors(limit)
        is_whole &= await hider.hide(
            [op for queue, to in letters.items() for op in self._purging(queue.topic, {queue: to})]
        )
        if work_queues or is_short:  # other groups keep these copies for queries, until a limit needs their space
            is_whole &= await self._raise(self._of_copies(), partial(self._spent, limit))
        return is_whole and holds.found_before >= limit

    def _of_copies(self) -> list[str]:
        return [topic for topic in self._state.queues.topics() if topic in SYSTEM_TOPICS or owner_of(topic)]

    async def _spent(self, position: int, topic: str) -> Floors:
        """Return the floors that hide the delivered messages and finished retries before `position`."""
        floors, offsets = await self._hider.before(topic, position), self._state.offsets
        groups = self._readers_of_retries(topic)
        return {
            queue: min([to, *(offsets.query(group, topic, queue.queue_id) or 0 for group in groups)])
            for queue, to in floors.items()
        }

    def _readers_of_retries(self, topic: str) -> list[str]:
        """Return the groups that must finish a retry topic's messages. Its owner may have no offset there yet."""
        if (owner := owner_of(topic)) is None:
            return []
        owners = [owner] if self._state.groups.get(owner) else []
        return [*self._state.holds.subscribers(topic), *owners] or [owner]

    # ------------------------------------------------------------------------------------------------- a topic's limits

    def enabling_operations(self, config: TopicConfig, *, is_changed: bool) -> list[Operation]:
        """Return the operations that give an updated topic with limits of its own a row in the table of floors.

        Only topics with a row expire. Release 0.1.0 stored `reserve.time` without effect, and an upgrade hides nothing.
        """
        state, name = self._state, config.topic_name
        has_limit = RESERVE_TIME.of(config.attributes) > 0 or RESERVE_BYTES.of(config.attributes) > 0
        is_needed = has_limit and (is_changed or name not in state.queues.floors)
        if not is_needed or state.raft.older_members(FLOORS_SINCE):
            return []
        return [floor_operation(name, {}, is_purge=False)]

    async def _apply_topic_limits(self) -> None:
        state = self._state
        topics = [*state.queues.floors, *filterfalse(state.queues.floors.__contains__, state.holds.long_lived)]
        await self._raise(topics, self._beyond_limits)

    def _is_due(self, topic: str, hours: float) -> bool:
        now, checked_at = self._state.env.clock.monotonic(), self._checked_at.get(topic)
        return checked_at is None or now >= checked_at + hours * 3600 / CHECKS_PER_RESERVE_TIME

    async def _beyond_limits(self, topic: str) -> Floors:
        state, attributes = self._state, self._state.topics.attributes_of(topic)
        hours, limit = RESERVE_TIME.of(attributes), RESERVE_BYTES.of(attributes)
        floors: Floors = {}
        if hours > 0 and self._is_due(topic, hours):
            now_ms = state.raft.retention_time_ms(self.newest_ms, hours)
            if now_ms is not None and (old := await self._older_than(topic, now_ms - round(hours * 3_600_000))):
                self._checked_at[topic], floors = state.env.clock.monotonic(), old
        ends = {queue: queue.max_offset for queue in self._hider.ends(topic)} if limit else {}

        def starts() -> object:
            return state.queues.trimmed_to, state.queues.floors.get(topic, {})  # a change replaces that row

        before = starts()
        if (excess := await visible.bytes_within(state.queues, {}, ends) - limit) > 0:
            over = await visible.oldest(state.queues, ends, excess, state.committed_position)
            if starts() == before:
                floors = {queue: max(to, floors.get(queue, 0)) for queue, to in over.items()}
        return floors

    async def _older_than(self, topic: str, time_ms: int) -> Floors | None:
        """Return the first offset of each queue that was stored at or after `time_ms`, or None if that is unknown."""
        state = self._state
        floors: dict[QueueState, int] = {}
        pacer = self._state.steps.pacer(_SEARCHED_AT_ONCE)

        def search(queue: QueueState, known: dict[int, int]) -> None:
            floors[queue] = search_with_pins(state.queues, topic, queue.queue_id, time_ms, known)

        for queue_id in state.queues.queues_of(topic):
            queue = state.queues.get(topic, queue_id)
            if queue is None or not await state.reader.with_store_times(partial(search, queue)):
                return None
            # Store times never decrease, so the result rests on this one, which the search has not verified.
            if await state.reader.read_queued(state.queues, topic, queue_id, floors[queue] - 1) is None:
                return None
            await pacer.add()
        await trio.lowlevel.checkpoint()
        return None if state.topics.is_being_deleted(topic) or any(queue.gone for queue in floors) else floors

    # ------------------------------------------------------------------------------------------------- the log's limits

    def expire(self, position: int, before_ms: int, *, is_manual: bool) -> None:
        if is_manual or self._is_due(_LOG, self._state.config.group.retention_hours):
            self._expiry = position, before_ms

    async def _apply_age_limit(self, position: int, before_ms: int) -> None:
        async def expired(topic: str) -> Floors | None:
            floors = await self._hider.before(topic, position)
            old = floors and await self._older_than(topic, before_ms)
            return old and {queue: min(to, old.get(queue, 0)) for queue, to in floors.items()}

        state = self._state
        if await self._raise(
            [topic for topic in state.queues.topics() if topic not in state.holds.long_lived], expired
        ):
            self._checked_at[_LOG] = state.env.clock.monotonic()

    async def hide_finished(self) -> Progress:
        if self._cannot_compact:
            return "done"
        async with self._hiding:
            return await _unless_transient(self._hide_all_finished(), "failed")

    async def _hide_all_finished(self) -> Progress:
        state, rejections = self._state, self._state.proposer.rejections
        if not state.is_ready_leader or not await self._enable():
            return "working"
        dropping = await _unless_transient(self._drop_cancelled(), "failed")
        is_whole = await self._audit_tasks() and not self._is_deleting
        state.holds.needed_again.clear()
        await state.holds.refresh()
        is_whole &= await self._hide_finished(is_short=True) and state.proposer.rejections == rejections
        is_whole &= not await state.holds.run_steps(self._awaits_poll())
        parts = {dropping, self._letters.progress if state.raft.trim_limit() else "done"}
        return "working" if "working" in parts else "done" if is_whole and parts == {"done"} else "failed"

    def _awaits_poll(self) -> Steps[bool]:
        """Find whether the next poll of the other Raft groups may turn tasks in old segments into garbage."""
        state, holds = self._state, self._state.holds
        for topic in list(filter(holds.is_work_queue, holds.topics)):
            for queue_id in state.queues.queues_of(topic):
                position = state.queues.first_position(topic, queue_id, holds.polled_to(topic, queue_id))
                if position is not None and position < state.raft.trim_limit():
                    return True
                yield
        return False

    async def hide(self, room: int) -> bool:
        if self._cannot_compact:
            return False
        async with self._hiding:
            outdated = self._outdated
            has_more = await _unless_transient(self._hide_oldest(room), True)
            if self._outdated == outdated:
                self._outdated = 0
            return has_more

    async def _hide_oldest(self, room: int) -> bool:
        """Hide the messages that only the log's limits keep, and then the long-lived ones."""
        state = self._state
        state.holds.needed_again.clear()
        await state.holds.refresh()
        limit, before, long_lived = state.raft.trim_limit(), self._hidings, state.holds.long_lived.copy()
        for is_long_lived in (False, True):
            topics = [topic for topic in state.queues.topics() if (topic in long_lived) == is_long_lived]
            if not await self._hide_within(topics, room, limit):
                return True
        return self._hidings != before or not state.is_ready_leader

    async def _hide_within(self, topics: list[str], room: int, end: int, *, letters_first: bool = True) -> bool:
        """Raise floors until `room` bytes are visible before `end`. Return whether `topics` have no more to hide."""
        state, hider, hidings = self._state, self._hider, self._hidings
        limits: dict[QueueState, int] = {}
        assumed: dict[QueueState, int] = {}
        staying: list[tuple[int, int]] = []
        pacer = self._state.steps.pacer(STEPS_AT_ONCE)
        for topic in sorted(topics, key=lambda each: not each.startswith(DLQ_TOPIC_PREFIX)):
            await pacer.add()
            reachable, pinned = await hider.reachable(topic, end, assumed)
            if letters_first and not pinned and topic not in state.queues.pins:  # a pinned letter keeps its retries
                assumed |= reachable
            limits |= reachable
            staying += pinned
        if not state.is_ready_leader or (nbytes := sum(await self.live_bytes([0, end])) - room) <= 0:
            return False
        floors = await visible.oldest(state.queues, limits, nbytes, end, staying)

        async def wanted(topic: str) -> Floors:
            return {queue: floors[queue] for queue in hider.ends(topic) if queue in floors}

        if (self._hidings != hidings or state.holds.found_before < end or self._is_deleting) and self._may_start_over():
            return False
        raised = dict.fromkeys(queue.topic for queue, to in floors.items() if to > queue.min_offset)
        if letters_first and (letters := [each for each in raised if each.startswith(DLQ_TOPIC_PREFIX)]):
            # They may keep finished retries, which must go before any other message.
            is_done = await self._raise(letters, wanted) and await self._hide_finished(is_short=True)
            if not is_done and self._may_start_over():
                return False
            return await self._hide_within(topics, room, end, letters_first=False)
        is_done = await self._raise(raised, wanted)
        return is_done and floors == limits and state.holds.found_before >= end and not self._is_deleting

    def _may_start_over(self) -> bool:
        """Count an outdated measurement. A user who keeps purging must not suspend the limits of the others."""
        may = self._outdated < OUTDATED_MAX
        self._outdated += may
        return may

    @property
    def _is_deleting(self) -> bool:
        """Whether a topic's messages are about to go. They still count as visible, but cannot be hidden."""
        topics = self._state.topics
        return any(map(self._state.queues.queues_of, filter(topics.is_being_deleted, topics.pending_keys())))

    # ------------------------------------------------------------------------------------------------------ compaction

    @property
    def may_compact(self) -> bool:
        return self._state.tables.pins.is_enabled

    @property
    def _cannot_compact(self) -> bool:
        return not self.may_compact and bool(self._state.raft.older_members(COMPACTION_SINCE))

    @property
    def keeps_needed(self) -> bool:
        return self._state.tables.keep_needed.is_set

    @property
    def unsaved_bytes(self) -> int:
        return self._state.checkpoints.unsaved_bytes

    @property
    def newest_ms(self) -> int | None:
        return self._state.staging.last_store_ms or None

    @property
    def lone_trim(self) -> int:
        return self._state.checkpoints.lone_trim

    @property
    def applied_index(self) -> int:
        return self._state.applied_index

    @property
    def _hidings(self) -> tuple[object, int]:
        """A value that changes whenever messages are hidden, which invalidates a measurement that is in progress."""
        return self.changes, self._state.queues.trimmed_to

    @property
    def changes(self) -> object:
        return self._state.queues.floor_changes, self.purges

    @property
    def purges(self) -> int:
        return self._purges + self._state.queues.deletions

    @property
    def recent_position(self) -> int:
        return self._state.dedup.first_young_position(self._state.committed_position)

    async def live_bytes(self, bounds: Sequence[int]) -> list[int]:
        return await visible.live_bytes(self._state.queues, bounds)

    async def needs_trimmed(self) -> bool:
        return await _unless_transient(self._state.holds.needs_trimmed(), True)

    async def needed_bytes(self) -> int:
        async def measure() -> int:
            nbytes = sum(await self.live_bytes([0, end]))
            pacer = self._state.steps.pacer(STEPS_AT_ONCE)
            for topic in queues.topics():
                await pacer.add()
                floors, pinned = await self._hider.reachable(topic, end)
                nbytes -= await visible.bytes_within(queues, {}, floors) - sum(size for _position, size in pinned)
            return nbytes

        queues, end = self._state.queues, self._state.committed_position
        return await _unless_transient(measure(), 0)

    async def list_ranges(self, start: int, end: int, take: Callable[[list[tuple[int, int]]], Awaitable[None]]) -> int:
        await visible.list_ranges(self._state.queues, start, end, take)
        return self._state.applied_index

    async def check_ranges(self, ranges: Sequence[Range]) -> None:
        await visible.check_ranges(self._state.queues, ranges)

    # --------------------------------------------------------------------------------------------------------- purging

    def purge(self, caller: Caller, topic: str, before_ms: int | None, done: Callback[int]) -> None:
        """Hide a topic's messages, or only those stored before `before_ms`. `done` gets their number.

        A whole purge also drops the topic's POP retries, and its delayed messages and retries that are not due yet.
        A missing topic can be purged while a group claims it, because its retries may be here.
        """
        state, claims, user = self._state, self._state.tables.claims, user_of(caller.principal)
        is_claimed = validate_topic(topic) is None and any(claims.covers(group, topic) for group in claims.committed)
        if (problem := upgrade_problem(state.raft, FLOORS_SINCE, "purge topics")) is not None:
            done(Failure(ErrorCode.UNAVAILABLE, problem))
        elif state.topics.get_pending(topic) is None and not is_claimed:
            done(Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic[{topic}] not exist"))
        elif before_ms is None:
            rest = partial(self._purge_rest, user, topic)
            self._start_purge(user, topic, self._passes(topic), attrgetter("next_offset"), rest, done)
        elif not self._jobs.start(
            partial(self._purge_before, user, topic, before_ms, done), done, caller.peer_text, user=user
        ):
            done(TOO_MANY_READS)

    async def _purge_before(self, user: str, topic: str, before_ms: int, done: Callback[int]) -> None:
        state, before_ms = self._state, self._state.staging.begin_purge(before_ms)
        floors = await self._older_than(topic, before_ms) if before_ms > 0 else {}  # reads could meet damage
        if floors is None:
            done(LOG_UNAVAILABLE if state.topics.get_pending(topic) is not None else TOPIC_DELETED)
            return

        def floor_of(queue: QueueState) -> int:
            return state.tables.moves.translate(topic, queue.queue_id, floors[queue])

        def rest(logged: Callback[int]) -> None:
            self._log_purge(topic, {queue: floor_of(queue) for queue in last}, self._marking(topic, before_ms), logged)

        *parts, last = list(batched(floors, FLOORS_PER_ENTRY, strict=False)) or [()]
        self._start_purge(user, topic, parts, floor_of, rest, done, before_ms)

    def _marking(self, topic: str, before_ms: int | None) -> list[Operation]:
        """A repeated send must know whether a task or a transaction was purged, which the floors do not show."""
        state, before_ms = self._state, self._state.staging.begin_purge(before_ms)
        is_new = before_ms > (state.tables.purged_before.get_pending(topic) or 0)
        is_logged = is_new and not state.raft.older_members(PURGED_BEFORE_SINCE)
        return [("topic_purge_before", topic, before_ms)] if is_logged else []

    def _passes(self, topic: str) -> Iterator[Sequence[QueueState]]:
        """Yield the queues to purge ahead of the entry that purges everything, if they are too many for that."""
        for _ in range(PURGE_PASSES_MAX):
            if len(queues := list(unpurged(self._state, topic))) <= FLOORS_PER_ENTRY:
                return
            yield from batched(queues, FLOORS_PER_ENTRY, strict=False)

    def _start_purge(
        self,
        user: str,
        topic: str,
        parts: Iterable[Sequence[QueueState]],
        floor_of: Callable[[QueueState], int],
        rest: Callable[[Callback[int]], None],
        done: Callback[int],
        before_ms: int | None = None,
    ) -> None:
        """Purge the `parts` in entries that each wait for the previous one, and then call `rest`."""
        state, interruption = self._state, self._watch(topic)

        def purge_part(queues: Sequence[QueueState], logged: Callback[int]) -> None:
            self._log_purge(topic, {each: floor_of(each) for each in queues}, self._marking(topic, before_ms), logged)

        def purging() -> steps.Steps[int | Failure]:
            hidden, is_wide = 0, False
            for queues in chain(parts, [()]):
                if is_wide := is_wide or bool(queues):
                    yield None
                count: int | Failure = interruption() or (yield partial(purge_part, queues) if queues else rest)
                if isinstance(count, Failure):
                    return OUTCOME_UNKNOWN if hidden and count is not TOPIC_DELETED else count
                hidden += count
            return hidden

        state.steps.start_for(user, purging(), state.raft.before_transfer(done))

    def _watch(self, topic: str) -> Callable[[], Failure | None]:
        """Return a function that tells why a purge cannot continue. It must not reach a successor of its topic."""
        state, fence_of = self._state, partial(self._state.tables.fences.get_pending, topic)
        term, fence = state.term, fence_of()
        return lambda: NOT_LEADER if state.term != term else TOPIC_DELETED if fence_of() != fence else None

    def _purge_rest(self, user: str, topic: str, done: Callback[int]) -> None:
        state, interruption = self._state, self._watch(topic)

        def again() -> None:
            if failure := interruption():
                done(failure)
            else:
                self._purge_rest(user, topic, done)

        try:
            ops: list[Operation] = [("topic_purge", topic, state.raft.position_for(0))]
        except (NotLeader, Overloaded, TooLarge) as error:
            done(failure_of(error))
            return
        purges = purge_in_parts(state, user, pop_retry_topics_of(state, topic), done, again)
        if purges is not None:
            self._log_purge(topic, {queue: queue.next_offset for queue in unpurged(state, topic)}, ops + purges, done)

    def _exists(self, queue: QueueState) -> bool:
        """Return False if a queue's topic is being deleted. Its floors would then apply to the successor."""
        return self._state.queues.pending.get(queue.topic.encode(), {}).get(queue.queue_id) is queue

    def _counts_below(self, floors: Floors) -> Floors:
        """Return the number of each queue's visible messages below its floor that no other purge has counted."""
        queues, counts = self._state.queues, {}
        for queue, offset in floors.items():
            if not self._exists(queue):
                continue
            counted = self._purging_to.get(queue, 0)
            counts[queue] = max(0, offset - max(counted, queues.min_offset(queue.topic, queue.queue_id)))
            if queue.topic in queues.pins:
                counts[queue] += sum(counted <= each < offset for each in queues.pinned(queue.topic, queue.queue_id))
        return counts

    def _purging(self, topic: str, floors: Floors) -> list[Operation]:
        rows = {queue.queue_id: floors[queue] for queue, count in self._counts_below(floors).items() if count}
        return [floor_operation(topic, rows, is_purge=True)] if rows else []

    def _log_purge(self, topic: str, floors: Floors, ops: list[Operation], done: Callback[int]) -> None:
        state, counts = self._state, self._counts_below(floors)
        floors = {queue: floors[queue] for queue, count in counts.items() if count}

        def logged(failure: Failure | None) -> None:
            self._purges += failure is None
            for queue in (each for each, to in floors.items() if self._purging_to.get(each) == to):
                del self._purging_to[queue]
            done(failure or sum(counts.values()))

        self._purging_to |= floors
        if floors:
            ops = [*ops, floor_operation(topic, {queue.queue_id: to for queue, to in floors.items()}, is_purge=True)]
        if ops:
            state.proposer.propose_ops(ops, logged)
        else:
            state.proposer.after_in_flight(logged)
