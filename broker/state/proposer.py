"""Turns messages and metadata changes (topics, offsets, locks and so on) into log entries on the leader."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import cbor2
import trio

from broker.service import BUSY, NOT_LEADER, OUTCOME_UNKNOWN, Done, Failure, failure_of, is_backpressure
from broker.state.groups import with_retry_queues
from broker.state.offsets import ROWS_PER_ENTRY, OffsetRow
from broker.state.staging import Draft, PendingEntries, Staged, Staging
from broker.state.table import PENDING_CHANGE
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.remoting.message_codec import record_size
from quorate.runtime.boundaries import mark_fail_stop

if TYPE_CHECKING:
    from broker.state.replicated import ReplicatedTables
    from dledger.group import RaftGroup
    from quorate.runtime.env import Clock

_DELAYED_TOPICS: Final = (SCHEDULE_TOPIC.encode(), TIMER_TOPIC.encode())
"""All users' later messages wait while one of these is read, which verifies its whole entry."""


class Proposer:
    """Builds log entries on the leader and proposes them to the Raft group.

    The constructor takes two functions:

    - `discard` is called if the Raft group rejects an entry. It drops the changes that were prepared for the entry.
    - `when_registered(callback)` calls `callback` once the name servers know all current topics.
    """

    def __init__(
        self,
        clock: Clock,
        raft: RaftGroup,
        tables: ReplicatedTables,
        staging: Staging,
        in_flight: PendingEntries,
        discard: Callable[[Staged], None],
        when_registered: Callable[[Callable[[], None]], None],
    ) -> None:
        self._clock = clock
        self._raft = raft
        self._tables = tables
        self._topics = tables.topics
        self._groups = tables.groups
        self._offsets = tables.offsets
        self._staging = staging
        self._in_flight = in_flight
        self._discard = discard
        self._when_registered = when_registered
        self.after_deletions: Callable[[set[str]], list[tuple[Any, ...]]] = lambda _topics: []
        """Returns the operations that follow the deletion of these topics in its entry."""
        self.after_offsets: Callable[[list[OffsetRow]], list[tuple[Any, ...]]] = lambda _rows: []
        """Returns the operations that follow offsets which the broker may have chosen, in the same entry."""
        self.after_topic: Callable[[TopicConfig], list[tuple[Any, ...]]] = lambda _config: []
        """Returns the operations that follow a topic's configuration, in the same entry."""
        self._topic_waiters: dict[str, list[Done]] = {}
        self.rejections = 0
        """How many calls of `propose_ops` the log has rejected."""
        self.rejected: list[Callable[[], None]] = []
        """The calls that repeat a `propose_until_accepted`. Make them before the next append."""

    @property
    def operation_bytes(self) -> int:
        return self._tables.operation_bytes

    def open_staged(self, physical_offset: int, store_ms: int = 0) -> Staged:
        """Return the `Staged` of the log entry that the leader is filling. It collects the changes to apply at commit.

        For the entry's first message, this creates a `Staged` that starts at log position `physical_offset`. Call this
        after `RaftGroup.reserve`, which schedules the entry. Pass its store time if you have already chosen one.
        """
        staged: Staged | None = self._raft.staged_of_open_batch()
        if staged is None:
            staged = Staged(physical_offset)
            # Read the clocks once per batch.
            staged.begun_s = self._clock.monotonic()
            staged.store_ms = store_ms or self._staging.next_store_ms()
            self._raft.set_open_staged(staged)
            self._in_flight.open(staged)
        return staged

    def append(
        self,
        topic: bytes,
        queue_id: int,
        flag: int,
        sys_flag: int,
        born_timestamp: int,
        born_host: bytes,
        reconsume_times: int,
        body: bytes,
        properties: bytes,
        *,
        is_copy: bool = False,
        prepared_offset: int = 0,
    ) -> tuple[Staged, int, int]:
        """Append one message to the log entry that the leader is filling.

        Returns (staged, log position, queue offset). `staged` holds the changes to apply when the entry commits. Raises
        NotLeader, Overloaded or TooLarge without appending. A nearly full disk accepts the message only if it `is_copy`
        of a stored one, such as a retry.

        For speed, `broker.produce.plain` and the C extension have their own versions, which must stay consistent.
        """
        size = record_size(
            len(body),
            len(topic),
            len(properties),
            born_v6=len(born_host) != 8,
            store_v6=len(self._staging.store_host) != 8,
        )
        reserve = self._raft.reserve_in_small_entry if topic in _DELAYED_TOPICS else self._raft.reserve
        physical = reserve(size, is_copy)
        staged = self.open_staged(physical)
        record, queue_offset = self._staging.make_record(
            staged,
            physical,
            topic,
            queue_id,
            flag,
            sys_flag,
            born_timestamp,
            born_host,
            reconsume_times,
            body,
            properties,
            prepared_offset,
        )
        with PENDING_CHANGE:
            self._raft.add_record(record)
        return staged, physical, queue_offset

    def propose_op(self, op: tuple[Any, ...], done: Done) -> None:
        self.propose_ops([op], done)

    def propose_until_accepted(self, op: tuple[Any, ...], done: Done) -> None:
        """Like `propose_op`, but if the log has no room, repeat it with the next append of this term."""
        term = self._raft.term

        def propose() -> None:
            if self._raft.term == term:
                self.propose_op(op, logged)

        def logged(failure: Failure | None) -> None:
            if failure is None or failure is OUTCOME_UNKNOWN:
                done(failure)
            else:
                self.rejected.append(propose)

        propose()

    def propose_ops(self, ops: Sequence[tuple[Any, ...]], done: Done) -> None:
        """Propose one log entry that changes the replicated tables, such as topics or offsets.

        Each of `ops` is a tuple of an operation's name and arguments, such as `("topic_del", name)`. Each table lists
        its operations in its `operations` method. `done` is called exactly once, immediately if the entry is rejected.
        """
        try:
            self._log_ops(ops, done)
        except (NotLeader, Overloaded, TooLarge) as error:
            self.rejections += 1
            done(failure_of(error))

    def _log_ops(self, ops: Sequence[tuple[Any, ...]], done: Done) -> None:
        if not self._raft.is_ready_leader:
            raise NotLeader(self._raft.leader_id)
        plain = [self._tables.to_log(op) for op in with_retry_queues(self._with_new_topics(ops), self._topics)]
        tail = cbor2.dumps(plain)
        # The log may reject the open batch when this seals it. Nothing of the new entry is staged yet.
        start = self._raft.position_for(len(tail))
        staged = Staged(start)
        staged.callbacks.append(done)
        with PENDING_CHANGE:
            self._in_flight.append(staged)
            self._tables.stage(staged, plain)
        self._propose(staged, (), tail)

    def _with_new_topics(self, ops: Sequence[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
        return [*ops, *(each for op in ops if op[0] == "topic_put" for each in self.after_topic(op[1]))]

    def propose_drafts(self, drafts: Sequence[Draft], ops: Sequence[tuple[Any, ...]], done: Done) -> None:
        """Propose one log entry that holds both messages and the metadata changes `ops` (see `propose_ops`).

        Either raises NotLeader, Overloaded or TooLarge without appending, or calls `done` exactly once.
        """
        if not drafts:
            self.propose_ops(ops, done)
            return
        total_bytes = sum([len(record) for _key, record in drafts])
        plain = [self._tables.to_log(op) for op in self._with_new_topics(ops)]
        tail = cbor2.dumps(plain) if plain else b""
        start = self._raft.position_for(total_bytes + len(tail))
        staged = Staged(start)
        staged.callbacks.append(done)
        with PENDING_CHANGE:
            self._in_flight.append(staged)
            records = self._staging.place(staged, drafts)
            self._tables.stage(staged, plain)
        self._propose(staged, records, tail)

    def _propose(self, staged: Staged, records: Sequence[bytes], tail: bytes) -> None:
        try:
            self._raft.propose(records=records, ops=tail, staged=staged)
        except NotLeader, Overloaded, TooLarge:
            staged.callbacks.clear()
            with PENDING_CHANGE:
                self._discard(staged)
            raise
        except Exception as error:
            mark_fail_stop(error)  # the entry is staged, and the log may or may not have it
            raise
        self._tables.operation_bytes += len(tail)

    def ensure_topic(self, config: TopicConfig, done: Done) -> None:
        """Create a topic if necessary, and call `done` once the topic exists.

        If the topic already exists and has no uncommitted changes, `done` is called at once. For a new topic, `done` is
        delayed until the name servers know it. As with RocketMQ, the client can then find the route immediately.
        """
        name, done = config.topic_name, self._raft.before_transfer(done)
        if self._topics.get(name) is None:
            done = partial(self._after_registration, done)
        waiting = self._topic_waiters.get(name)
        if waiting is not None:
            waiting.append(done)
            return
        if self._topics.get(name) is not None and not self._topics.is_pending(name):
            done(None)
            return
        self._topic_waiters[name] = [done]

        def logged(failure: Failure | None) -> None:
            for waiter in self._topic_waiters.pop(name):
                waiter(failure)

        if self._topics.get_pending(name) is None:
            self.propose_op(("topic_put", config), logged)
        else:  # `config` must not replace an uncommitted one, which may add a hold
            self.after_in_flight(logged)

    def _after_registration(self, done: Done, failure: Failure | None) -> None:
        if failure is None:
            self._when_registered(lambda: done(None))
        else:
            done(failure)

    def log_offsets(self, done: Done | None = None) -> None:
        """Write the changed consumer offsets to the Raft log now.

        `done` is called when all offsets accepted so far are committed.
        """
        # Offsets of a topic or group that is being deleted are held back. They would be applied after the deletion, and
        # so to a successor of the same name.
        rows: list[OffsetRow] = []
        for row in self._offsets.take_delta():
            if self._groups.is_being_deleted(row[0]) or self._topics.is_being_deleted(row[1]):
                self._offsets.put_back([row])
            else:
                rows.append(row)
        if not rows:
            self.after_in_flight(done)
            return

        parts = [rows[at : at + ROWS_PER_ENTRY] for at in range(0, len(rows), ROWS_PER_ENTRY)]
        failures: list[Failure] = []
        waiting = len(parts)

        def propose(part: list[OffsetRow]) -> None:
            def logged(failure: Failure | None) -> None:
                nonlocal waiting
                if failure is not None:
                    failures.append(failure)
                    if is_backpressure(failure):
                        self._offsets.put_back(part)
                waiting -= 1
                if not waiting and done is not None:
                    done(failures[0] if failures else None)

            self.propose_ops([("offsets", part), *self.after_offsets(part)], logged)

        for part in parts:
            propose(part)

    def after_in_flight(self, done: Done | None) -> None:
        """Call `done` once all entries that are uncommitted now have been committed."""
        if done is None:
            return
        newest = self._in_flight.newest()
        if not self._raft.is_ready_leader:
            done(NOT_LEADER)
        elif newest is not None:
            newest.wait(done)
        else:
            done(None)

    def confirm(self, done: Done) -> None:
        """Like `after_in_flight`, but fail if a newer leader exists. For a request that seems to need no change."""
        raft = self._raft

        def checked(problem: str | None) -> None:
            if problem is None:
                self.after_in_flight(done)
            else:
                done(BUSY if raft.is_ready_leader else NOT_LEADER)
            raft.schedule_iteration()

        raft.read_index(raft.before_transfer(checked))


async def is_committed(propose: Callable[[Done], None]) -> bool:
    """Call `propose(callback)`, wait for the callback, and return whether the proposed log entry was committed."""
    finished = trio.Event()
    outcomes: list[bool] = []

    def done(failure: Failure | None) -> None:
        outcomes.append(failure is None)
        finished.set()

    try:
        propose(done)
    except NotLeader, Overloaded, TooLarge:
        return False
    await finished.wait()
    return outcomes[0]
