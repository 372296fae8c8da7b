"""Redelivers popped messages whose invisible time has expired.

An expired message is copied to its POP retry topic, or to the dead-letter topic once it exceeds the retry limit. One
log entry both stores the copy and marks the original as finished, so a crash neither loses nor duplicates it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from heapq import heappop, heappush, heapreplace
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import trio
from attrs import define

from broker.pop.migration import bytes_per_entry, pop_retry_queue
from broker.produce.reappend import (
    NO_SPACE_PAUSE_S,
    STEP_PROPERTIES,
    Reappend,
    as_sent,
    properties_in,
    propose_reappends,
)
from broker.produce.retries import count_dead_letter
from broker.produce.spent_properties import pairs_of_retry
from broker.service import Failure, ignore_result
from broker.state.changes import IdleWait
from broker.state.pop_batches import RELEASED_MS, BatchKey, offsets_of
from broker.state.proposer import is_committed
from broker.state.topics import dlq_topic, one_queue_topic
from broker.steps import PART_CALLS, PART_ROWS
from broker.storage.records import decode_record, join_properties
from dledger.errors import DiskFull, NotLeader, Overloaded, TooLarge
from quorate.access.config import AccessMode
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import DLQ_TOPIC_PREFIX
from quorate.remoting.message import offset_msg_id
from quorate.remoting.pop_info import PROPERTIES_MAX, normal_topic

if TYPE_CHECKING:
    from broker.consume.pop_waits import PopWaits
    from broker.pop.batcher import PopBatcher
    from broker.state.machine import BrokerState
    from broker.stats import BrokerStats

POLL_INTERVAL_S: Final = 0.1
"""Seconds between checks for popped messages whose invisible time has expired."""
RETRY_AFTER_S: Final = 1.0
"""Delay before a batch that could not be redelivered is tried again."""
COPIED_AT_ONCE_BYTES: Final = 4 * 1024 * 1024
"""After copying this much, redelivery waits for the commit, so that sends do not queue behind more."""
_PROPERTY_BYTES: Final = COPIED_AT_ONCE_BYTES // STEP_PROPERTIES


@define
class _Redelivery:
    """A popped message whose invisible time has expired, ready for redelivery.

    `key` identifies the popped batch, and `bit` selects the message in that batch's bitmap. `message` is the copy to
    store in the retry or dead-letter topic. `PopReviver._addressed` sets its topic.
    """

    key: BatchKey
    bit: int
    message: Reappend
    is_dead: bool


class _Due:
    """The batches that await redelivery. The next one is of the user whose redeliveries have cost least."""

    def __init__(self) -> None:
        self.by_user: dict[str, deque[BatchKey]] = {}
        self._costs: list[tuple[float, str]] = []
        """A heap. A user without batches stays until it comes first, so that its cost counts if it gets more."""

    def add(self, user: str, key: BatchKey) -> None:
        if user not in self.by_user:
            heappush(self._costs, (self._costs[0][0] if self._costs else 0.0, user))
        self.by_user.setdefault(user, deque()).append(key)

    def take(self) -> BatchKey | None:
        while self._costs and not self.by_user[self._costs[0][1]]:
            del self.by_user[heappop(self._costs)[1]]
        return self.by_user[self._costs[0][1]].popleft() if self._costs else None

    def charge(self, cost: float) -> None:
        """Add to the cost of the user whose batch was just taken."""
        total, user = self._costs[0]
        heapreplace(self._costs, (total + cost, user))


class PopReviver:
    """Redelivers popped messages that were not acknowledged in time.

    Its polling loop also calls `PopWaits.fire_timers`, which retries waiting pops.
    """

    def __init__(self, state: BrokerState, batcher: PopBatcher, waits: PopWaits, stats: BrokerStats) -> None:
        self._state = state
        self._table = state.tables.pop
        self._batcher = batcher
        self._waits = waits
        self._stats = stats
        self._paused_until = 0.0
        self._copied_bytes = 0

    async def run(self) -> None:
        """Redeliver popped messages as their invisible time expires, until cancelled."""
        clock = self._state.env.clock
        waits = self._waits
        idle = IdleWait(self._state.changes, clock)
        while True:
            now = clock.monotonic()
            waits.fire_timers(now)
            await self.revive_due(now)
            has_work = waits.has_timers or (self._state.ready and self._table.in_flight)
            if has_work or not await idle.until_change():
                await clock.sleep(POLL_INTERVAL_S)

    async def revive_due(self, now: float) -> None:
        """Redeliver the popped messages whose invisible time has expired by `now`, or expires meanwhile.

        Users take turns, so that none waits for all the messages that another has abandoned.
        """
        state, deadlines = self._state, self._table.deadlines
        due, has_users = _Due(), state.config.access.mode is not AccessMode.OFF
        try:
            while now >= self._paused_until and state.is_ready_leader:
                for key in deadlines.take_due(now, PART_ROWS):
                    due.add(state.tables.turn_of(key.group), key)
                has_more = deadlines.has_due(now)
                if not due.by_user and not has_more:
                    return
                await trio.lowlevel.checkpoint()
                if has_users or not has_more:  # otherwise groups take turns, and all their deadlines share one heap
                    await self._revive(self._take_part(due, now))
                    if self._copied_bytes >= COPIED_AT_ONCE_BYTES:
                        self._copied_bytes = 0
                        await is_committed(state.proposer.after_in_flight)
                    now = max(now, state.env.clock.monotonic())
                    self._waits.fire_timers(state.env.clock.monotonic())
        finally:
            for key in chain.from_iterable(due.by_user.values()):
                deadlines.add(key, now)

    def _take_part(self, due: _Due, now: float) -> Iterator[BatchKey]:
        """Remove the batches of one step from `due`. They become due again unless their redelivery succeeds."""
        part: set[BatchKey] = set()
        count = 0
        while count < PART_CALLS and self._copied_bytes < COPIED_AT_ONCE_BYTES and (key := due.take()):
            self._table.deadlines.add(key, now + RETRY_AFTER_S)
            messages, before = self._batcher.in_flight(key).bit_count() or 1, self._copied_bytes
            count += messages
            if key not in part:
                part.add(key)
                yield key
            due.charge(max(messages / PART_CALLS, (self._copied_bytes - before) / COPIED_AT_ONCE_BYTES))

    async def _revive(self, keys: Iterable[BatchKey]) -> None:
        redeliveries: list[_Redelivery] = []
        gone: list[tuple[BatchKey, int]] = []
        nbytes, leadership = 0, (self._state.term, self._state.runs)
        for key in keys:
            if self._state.env.clock.monotonic() < self._paused_until:
                break
            for offset in offsets_of(key.start, self._batcher.in_flight(key)):
                bit = 1 << offset - key.start
                data = await self._state.reader.read_queued(self._state.queues, key.topic, key.queue_id, offset)
                if data is None:
                    continue
                with self._state.failures.item("redelivery", key):
                    redelivery = self._redelivery_of(key, bit, data) if data else None
                    if redelivery is None:
                        gone.append((key, bit))
                        continue
                    size = redelivery.message.size(self._state)
                    if redeliveries and nbytes + size > bytes_per_entry(self._state):
                        self._log(redeliveries)
                        redeliveries, nbytes = [], 0
                    redeliveries.append(redelivery)
                    nbytes += size
                    self._copied_bytes += size + _PROPERTY_BYTES * properties_in(redelivery.message.properties)
        if redeliveries:
            self._log(redeliveries)
        # A change of leader during a read may have discarded an uncommitted deletion.
        if gone and (self._state.term, self._state.runs) == leadership:
            self._batcher.log((), gone, ignore_result)

    def _redelivery_of(self, key: BatchKey, bit: int, data: bytes) -> _Redelivery | None:
        """Build the retry or dead-letter copy of a message. Return None if its topic is deleted."""
        state = self._state
        if state.topics.get_pending(key.topic) is None or state.topics.is_being_deleted(key.topic):
            return None
        record = decode_record(data)
        pairs = pairs_of_retry(record)
        pairs.setdefault(b"1ST_POP_TIME", b"%d" % key.pop_ms)
        batch = self._table.get(key)
        is_attempt = batch is None or batch.invisible_ms != RELEASED_MS
        origin = normal_topic(key.group, key.topic)
        # A deleted group has messages in flight only if they are kept for a later group, whose limit is unknown.
        group, asked = state.groups.get_pending(key.group), state.tables.pop_retry_limits.get_pending(key.group)
        is_dead = is_attempt and group is not None and record.reconsume_times >= max(group.retry_max_times, asked or 0)
        if is_dead:
            pairs.setdefault(b"RETRY_TOPIC", origin.encode())
            pairs.setdefault(b"ORIGIN_MESSAGE_ID", offset_msg_id(record.store_host, record.physical_offset).encode())
        properties = join_properties(pairs)
        if len(properties) > PROPERTIES_MAX:
            properties = join_properties(pairs_of_retry(record))  # a producer may have set RETRY_TOPIC
        message = as_sent(record, record.topic, 0)._replace(properties=properties, extra_reconsumes=int(is_attempt))
        return _Redelivery(key, bit, message, is_dead)

    def _log(self, redeliveries: list[_Redelivery]) -> None:
        """Propose the redeliveries, except for any that raises an exception. That one stays in flight."""
        with self._state.failures.item("redelivery", redeliveries[0].key):
            self._propose(redeliveries)
            return
        if half := len(redeliveries) // 2:
            self._log(redeliveries[:half])
            self._log(redeliveries[half:])

    def _propose(self, redeliveries: list[_Redelivery]) -> None:
        """Propose one log entry that copies messages to their retry or dead-letter topics, and marks the originals as
        finished."""
        state = self._state
        # During the disk reads, messages may have been acknowledged, or their topic or group deleted or purged.
        redeliveries = [
            redelivery
            for redelivery in redeliveries
            if self._batcher.in_flight(redelivery.key) & redelivery.bit
            and not state.topics.is_being_deleted(redelivery.key.topic)
            and not state.groups.is_being_deleted(redelivery.key.group)
            and not state.topics.is_being_deleted(normal_topic(redelivery.key.group, redelivery.key.topic))
            and not state.is_hidden(redelivery.message.record)
        ]
        if not redeliveries:
            return
        needed: dict[str, TopicConfig] = {}
        # A purged message only ends. If the purge is never committed, then neither is this entry.
        kept = (each for each in redeliveries if not state.tables.is_purged(each.message.topic, each.message.record))
        messages = [self._addressed(redelivery, needed) for redelivery in kept]
        ops: list[tuple[Any, ...]] = [("topic_put", config) for config in needed.values()]
        ops.append(("pop_done", [[*redelivery.key, redelivery.bit] for redelivery in redeliveries]))

        def count(failure: Failure | None) -> None:
            for message in messages if failure is None else ():
                if message.topic.startswith(DLQ_TOPIC_PREFIX.encode()):
                    count_dead_letter(state, self._stats, message.topic, message.properties)

        try:
            propose_reappends(state, messages, ops, count)
        except (NotLeader, Overloaded, TooLarge) as error:  # the batches are retried after RETRY_AFTER_S
            if isinstance(error, DiskFull):
                self._paused_until = state.env.clock.monotonic() + NO_SPACE_PAUSE_S
        else:
            for redelivery in redeliveries:
                self._batcher.supersede(redelivery.key, redelivery.bit)

    def _addressed(self, redelivery: _Redelivery, needed: dict[str, TopicConfig]) -> Reappend:
        """Choose the queue of a copy. Topics that must be created or enlarged for it are put into `needed`."""
        state, key, message = self._state, redelivery.key, redelivery.message
        if redelivery.is_dead:
            topic, queue_id = dlq_topic(key.group), 0
            if state.topics.get_pending(topic) is None:
                needed[topic] = one_queue_topic(topic)
        else:
            origin = normal_topic(key.group, key.topic)
            topic, queue_id = pop_retry_queue(state, key.group, origin, message.properties, needed) or (key.topic, 0)
        return message._replace(topic=topic.encode(), queue_id=queue_id)
