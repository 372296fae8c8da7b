"""Hides what a topic no longer keeps: purged messages, those beyond `reserve.time`, and a work queue's finished ones.

The leader finds each queue's new floor, and logs it (`broker.state.floors`). It then releases the part of the log in
which no topic keeps a message, and has the few held messages there moved.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from broker.consume.expired import PAUSE_PER_SCAN, SCAN_INTERVAL_S
from broker.consume.offsets import LOG_UNAVAILABLE
from broker.jobs import TOO_MANY_READS
from broker.peer_versions import FLOORS_SINCE, upgrade_problem
from broker.service import TOPIC_DELETED, Callback, Caller, ErrorCode, Failure, failure_of, ignore_result
from broker.state.deletions import pop_retry_topics_of
from broker.state.holds import STEPS_AT_ONCE
from broker.state.proposer import is_committed
from broker.state.retry_topics import owner_of
from broker.state.topics import HALF_TOPIC
from broker.storage.queue_repair import is_transient
from broker.storage.store_times import search_by_time
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.remoting.attributes import RESERVE_TIME
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker.jobs import Jobs
    from broker.state.holds import Steps
    from broker.state.machine import BrokerState
    from broker.storage.queue_state import QueueState
    from quorate.remoting.bodies import TopicConfig

CHECKS_PER_RESERVE_TIME: Final = 100
"""A topic is checked this often within its retention time, but at most once per scan."""
TOPICS_PER_ENTRY: Final = 50
_TICK_S: Final = 1.0
_SYSTEM_QUEUES: Final = (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC)
"""These keep only what has yet to be delivered, which `retention_floor` covers."""

Floors = Mapping["QueueState", int]


class TopicRetention:
    """Refreshes what the node knows of held messages. On the leader, also raises floors and releases the log."""

    def __init__(self, state: BrokerState, jobs: Jobs) -> None:
        self._state = state
        self._jobs = jobs
        self._checked_at: dict[str, float] = {}
        """The monotonic time of the last check of each topic that has a retention time."""
        self._keeping = ""
        """The topic that kept the oldest message at the last scan, and probably still does."""

    async def run(self) -> None:
        """Scan the topics until cancelled: periodically, and on the leader also whenever a segment has filled up."""
        state, clock = self._state, self._state.env.clock
        due_s, scanned_segment = 0.0, 0
        while True:
            begun_s, segment = clock.monotonic(), state.committed_position // state.config.group.segment_bytes
            if begun_s >= due_s or (state.is_ready_leader and segment != scanned_segment):
                due_s, scanned_segment = next_tick(clock, SCAN_INTERVAL_S) - _TICK_S / 2, segment
                try:
                    await self._scan()
                except OSError as error:
                    if not is_transient(error):
                        raise
            earliest_s = begun_s + PAUSE_PER_SCAN * min(clock.monotonic() - begun_s, SCAN_INTERVAL_S)
            await clock.sleep_until(max(earliest_s, next_tick(clock, _TICK_S)))

    async def _scan(self) -> None:
        state, holds = self._state, self._state.holds
        started, holds.started = holds.started, set()
        if state.raft.is_serving:
            await holds.refresh()
        if state.is_ready_leader and not state.raft.older_members(FLOORS_SINCE):
            await self._hide_finished(started)
            await self._expire_all()
        if state.is_ready_leader and (kept := await holds.run_steps(self._first_kept())):
            # Once it is finished, a held message may be kept for replay.
            state.raft.release_before(kept if holds.oldest is None else min(kept, holds.oldest[0].position))
            state.reappend_before(kept, is_urgent=False)

    def _first_kept(self) -> Steps[int]:
        """Find the position before which all messages may be deleted or moved, or 0 if that frees no segment."""
        state, queues, holds = self._state, self._state.queues, self._state.holds
        kept, segment_bytes = state.raft.trim_limit(), state.config.group.segment_bytes
        for topic in (self._keeping, *queues.topics()):
            if kept < queues.trimmed_to + segment_bytes:
                return 0
            owner = owner_of(topic)
            for queue_id in () if topic in _SYSTEM_QUEUES or holds.is_work_queue(topic) else queues.queues_of(topic):
                # Nobody replays a group's finished retries.
                first = 0 if owner is None else state.offsets.query(owner, topic, queue_id) or 0
                position, hold = queues.first_position(topic, queue_id, first), holds.found.get((topic, queue_id))
                if position is not None and position < min(kept, kept if hold is None else hold.position):
                    kept, self._keeping = position, topic
                yield
            yield
        return kept - kept % segment_bytes

    async def _hide_finished(self, started: set[str]) -> None:
        """Raise the floors of the work queues, except for those in which a group has `started` lately."""
        state, holds = self._state, self._state.holds
        topics = [topic for topic, is_work_queue in holds.topics.items() if is_work_queue and topic not in started]
        for at in range(0, len(topics), TOPICS_PER_ENTRY):
            await trio.lowlevel.checkpoint()
            found = {
                topic: await self._unneeded(topic, self._ends(topic)) for topic in topics[at : at + TOPICS_PER_ENTRY]
            }
            ops = [
                op
                for topic, floors in found.items()
                if holds.is_work_queue(topic) and topic not in holds.started and not state.topics.is_pending(topic)
                for op in self._operations(topic, floors, is_purge=True)
            ]
            if ops and not await is_committed(partial(state.proposer.propose_ops, ops)):
                return

    def enabling_operations(self, config: TopicConfig, *, is_changed: bool) -> list[tuple[Any, ...]]:
        """Return the operations that give an updated topic with a retention time its row in the table of floors.

        Only topics with a row expire. Release 0.1.0 stored `reserve.time` without effect, and an upgrade hides nothing.
        """
        state, name = self._state, config.topic_name
        is_needed = RESERVE_TIME.of(config.attributes) > 0 and (is_changed or name not in state.queues.floors)
        return [("topic_floor", name, [], False)] if is_needed and not state.raft.older_members(FLOORS_SINCE) else []

    async def _expire_all(self) -> None:
        state, monotonic = self._state, self._state.env.clock.monotonic
        self._checked_at = {topic: at for topic, at in self._checked_at.items() if topic in state.queues.floors}
        for number, (topic, config) in enumerate(state.topics.configs(list(state.queues.floors)), 1):
            if not number % STEPS_AT_ONCE:
                await trio.lowlevel.checkpoint()
            seconds, checked_at = RESERVE_TIME.of(config.attributes) * 3600, self._checked_at.get(topic)
            if seconds < 0 or (checked_at is not None and monotonic() < checked_at + seconds / CHECKS_PER_RESERVE_TIME):
                continue
            now_ms = state.raft.retention_time_ms(state.staging.last_store_ms or None)
            floors = None if now_ms is None else await self._older_than(topic, now_ms - round(seconds * 1000))
            floors = floors and await self._unneeded(topic, floors)
            if floors is not None and state.topics.get_pending(topic) is config:
                self._checked_at[topic] = monotonic()
                if ops := self._operations(topic, floors, is_purge=False):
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

    async def _unneeded(self, topic: str, floors: Floors) -> Floors:
        """Lower `floors` to the first message of each queue that is still needed."""
        holds = self._state.holds
        if (needed := await holds.run_steps(holds.first_needed(topic))) is None:
            return {}
        return {
            queue: min(offset, needed[queue.queue_id][0]) if queue.queue_id in needed else offset
            for queue, offset in floors.items()
            if queue.queue_id in needed or topic not in holds  # otherwise the queue is newer than the search
        }

    @staticmethod
    def _operations(topic: str, floors: Floors, *, is_purge: bool) -> list[tuple[Any, ...]]:
        rows = [[queue.queue_id, to] for queue, to in floors.items() if to > queue.min_offset and not queue.gone]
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
        moves = self._state.tables.moves
        if floors is None or any(moves.is_pending((topic, queue.queue_id)) for queue in floors):
            done(LOG_UNAVAILABLE if self._state.topics.get_pending(topic) is not None else TOPIC_DELETED)
        else:
            floors = {queue: moves.translate(topic, queue.queue_id, offset) for queue, offset in floors.items()}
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
