"""Hides the messages that are older than their topic's `reserve.time`, or that an operator purges.

The leader finds each queue's new floor, and logs it (`broker.state.floors`). No space is freed.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from broker.consume.expired import PAUSE_PER_SCAN, SCAN_INTERVAL_S
from broker.consume.offsets import LOG_UNAVAILABLE
from broker.errors import TRANSIENT_ERRNOS
from broker.jobs import TOO_MANY_READS
from broker.peer_versions import FLOORS_SINCE, upgrade_problem
from broker.service import TOPIC_DELETED, Callback, Caller, ErrorCode, Failure, failure_of, ignore_result
from broker.state.deletions import pop_retry_topics_of
from broker.storage.queue_repair import UnitsLost
from broker.storage.store_times import search_by_time
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.remoting.attributes import RESERVE_TIME
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker.jobs import Jobs
    from broker.state.machine import BrokerState
    from broker.storage.queue_state import QueueState
    from quorate.remoting.bodies import TopicConfig

CHECKS_PER_RESERVE_TIME: Final = 100
"""A topic is checked this often within its retention time, but at most once per scan."""

Floors = Mapping["QueueState", int]


class TopicRetention:
    """Raises the floors of queues on the leader, and refreshes what the node knows of held messages."""

    def __init__(self, state: BrokerState, jobs: Jobs) -> None:
        self._state = state
        self._jobs = jobs
        self._checked_at: dict[str, float] = {}
        """The monotonic time of the last check of each topic that has a retention time."""

    async def run(self) -> None:
        """Scan the topics until cancelled."""
        state, clock = self._state, self._state.env.clock
        while True:
            begun_s = clock.monotonic()
            try:
                if state.raft.is_serving:
                    await state.holds.refresh()
                if state.is_ready_leader and not state.raft.older_members(FLOORS_SINCE):
                    await self._expire_all()
            except OSError as error:
                if not isinstance(error, UnitsLost) and error.errno not in TRANSIENT_ERRNOS:
                    raise
            earliest_s = begun_s + PAUSE_PER_SCAN * min(clock.monotonic() - begun_s, SCAN_INTERVAL_S)
            await clock.sleep_until(max(earliest_s, next_tick(clock, SCAN_INTERVAL_S)))

    def enabling_operations(self, config: TopicConfig, *, is_changed: bool) -> list[tuple[Any, ...]]:
        """Return the operations that give an updated topic with a retention time its row in the table of floors.

        Only topics with a row expire. Release 0.1.0 stored `reserve.time` without effect, and an upgrade hides nothing.
        """
        state, name = self._state, config.topic_name
        is_needed = RESERVE_TIME.of(config.attributes) > 0 and (is_changed or name not in state.queues.floors)
        return [("topic_floor", name, [], False)] if is_needed and not state.raft.older_members(FLOORS_SINCE) else []

    async def _expire_all(self) -> None:
        state, monotonic = self._state, self._state.env.clock.monotonic
        configs = filter(None, map(state.topics.get, state.queues.floors))
        reserved = {config.topic_name: RESERVE_TIME.of(config.attributes) * 3600 for config in configs}
        self._checked_at = {topic: at for topic, at in self._checked_at.items() if topic in reserved}
        for topic, seconds in reserved.items():
            checked_at = self._checked_at.get(topic)
            if seconds < 0 or (checked_at is not None and monotonic() < checked_at + seconds / CHECKS_PER_RESERVE_TIME):
                continue
            now_ms = state.raft.retention_time_ms(state.staging.last_store_ms or None)
            floors = None if now_ms is None else await self._older_than(topic, now_ms - round(seconds * 1000))
            config = state.topics.get_pending(topic)
            if floors is not None and config is not None and RESERVE_TIME.of(config.attributes) * 3600 == seconds:
                self._checked_at[topic] = monotonic()
                if ops := self._operations(topic, self._unneeded(topic, floors), is_purge=False):
                    state.proposer.propose_ops(ops, ignore_result)

    async def _older_than(self, topic: str, time_ms: int) -> Floors | None:
        """Return the first offset of each queue that was stored at or after `time_ms`, or None if that is unknown."""
        state = self._state
        floors: dict[QueueState, int] = {}

        def search(queue: QueueState, known: dict[int, int]) -> None:
            floors[queue] = search_by_time(state.queues, topic, queue.queue_id, time_ms, known=known)

        for queue_id in state.queues.queues_of(topic):
            queue = state.queues.get(topic, queue_id)
            if queue is None or not await state.reader.with_store_times(partial(search, queue)):
                return None
            await trio.lowlevel.checkpoint()
        return None if state.topics.is_being_deleted(topic) or any(queue.gone for queue in floors) else floors

    def _unneeded(self, topic: str, floors: Floors) -> Floors:
        """Lower `floors` to the first message of each queue that is held, or popped and not acknowledged."""
        state = self._state
        popped = [state.tables.pop.first_in_flight(group, topic) for group in state.tables.pop.in_flight_by_group]
        lowered = {}
        for queue, offset in floors.items():
            if offset > queue.min_offset and topic in state.holds:
                offset = min(offset, state.holds.first_unread(topic, queue.queue_id))
            lowered[queue] = min([offset, *(first[queue.queue_id] for first in popped if queue.queue_id in first)])
        return lowered

    @staticmethod
    def _operations(topic: str, floors: Floors, *, is_purge: bool) -> list[tuple[Any, ...]]:
        rows = [[queue.queue_id, offset] for queue, offset in floors.items() if offset > queue.min_offset]
        return [("topic_floor", topic, rows, is_purge)] if rows else []

    # --------------------------------------------------------------------------------------------------------- purging

    def purge(self, caller: Caller, topic: str, before_ms: int | None, done: Callback[int]) -> None:
        """Hide a topic's messages, or only those stored before `before_ms`. `done` gets their number.

        A whole purge also drops the topic's POP retries, and its delayed messages and retries that are not due yet.
        """
        state = self._state
        if (problem := upgrade_problem(state.raft, FLOORS_SINCE, "purge topics")) is not None:
            done(Failure(ErrorCode.UNAVAILABLE, problem))
        elif state.topics.get_pending(topic) is None:
            done(Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic[{topic}] not exist"))
        elif before_ms is None:
            self._purge_all(topic, done)
        elif not self._jobs.start(partial(self._purge_before, topic, before_ms, done), done, caller.peer_text):
            done(TOO_MANY_READS)

    async def _purge_before(self, topic: str, before_ms: int, done: Callback[int]) -> None:
        floors = await self._older_than(topic, before_ms)
        if floors is None:
            done(LOG_UNAVAILABLE if self._state.topics.get_pending(topic) is not None else TOPIC_DELETED)
        else:
            self._log_purge(topic, floors, [], done)

    def _purge_all(self, topic: str, done: Callback[int]) -> None:
        try:
            ops: list[tuple[Any, ...]] = [("topic_purge", topic, self._state.raft.position_for(0))]
        except (NotLeader, Overloaded, TooLarge) as error:
            done(failure_of(error))
            return
        for name in pop_retry_topics_of(self._state, topic):
            ops += self._operations(name, self._ends(name), is_purge=True)
        self._log_purge(topic, self._ends(topic), ops, done)

    def _ends(self, topic: str) -> Floors:
        """Return the ends of a topic's queues, including the uncommitted messages, which precede the purge."""
        return {queue: queue.next_offset for queue in self._state.queues.pending.get(topic.encode(), {}).values()}

    def _log_purge(self, topic: str, floors: Floors, ops: list[tuple[Any, ...]], done: Callback[int]) -> None:
        state = self._state
        hidden = sum(max(0, offset - state.queues.min_offset(topic, each.queue_id)) for each, offset in floors.items())
        ops = [*ops, *self._operations(topic, floors, is_purge=True)]

        def logged(failure: Failure | None) -> None:
            done(failure or hidden)

        if ops:
            state.proposer.propose_ops(ops, logged)
        else:
            state.proposer.after_in_flight(logged)
