"""Combines the pops and acknowledgements that arrive together into one Raft log entry.

Queries to the batcher already reflect changes that are not committed yet. This prevents two pops from taking the same
message. It also prevents the redelivery of a message whose acknowledgement is still being replicated.

A change for which no client waits starts no round of replication. It joins the next one, within `WAIT_S`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from broker.peer_versions import POPS_SINCE, upgrade_problem
from broker.service import GROUP_DELETED, TOPIC_DELETED, ErrorCode, Failure, ignore_result
from broker.state.pop_batches import NO_OFFSET, Batch, BatchKey, QueueKey
from broker.steps import PART_ROWS
from dledger.wake_up import WakeUp

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.service import Done
    from broker.state.machine import BrokerState

ROWS_PER_ENTRY: Final = 2_048
"""Maximum number of pops and acknowledgements per log entry, which keeps the entry below 2 MB."""
WAIT_S: Final = 0.01
"""How long a change for which no client waits may wait for a round of replication."""
REPEATED_MS: Final = 5_000
"""How long a client may keep retrying a request, and so how long the broker must recognize a retry."""
SUPERSEDED_MAX: Final = 50_000
"""How many batches with void receipts the leader remembers."""

Opened = tuple[BatchKey, Batch, int]
"""The messages that a pop has just taken from one queue: (batch key, batch, next offset).

The next offset is where the group's next pop starts, or NO_OFFSET to leave the group's offset unchanged.
"""
Closed = tuple[BatchKey, int]
"""Popped messages that are finished, for example acknowledged: (key of their batch, bitmap of the messages)."""


class _Request(NamedTuple):
    opened: Sequence[Opened]
    closed: Sequence[Closed]
    operations: Sequence[tuple[Any, ...]]
    done: Done


class PopBatcher:
    """Combines pops and acknowledgements into log entries on the leader.

    Methods such as `next_offset` and `in_flight` take uncommitted pops and acknowledgements into account.
    """

    def __init__(self, state: BrokerState, loop: NodeLoop) -> None:
        self._state = state
        self._loop = loop
        self._table = state.tables.pop
        self._boundary = loop.failures.request("pop")
        self._requests: list[_Request] = []
        """The requests for the next log entry."""
        self._is_flush_due = False
        self._allow_transfer: Done | None = None
        """Set while requests wait for a round. A leadership transfer waits for this call."""
        self._wait_begun = WakeUp()
        self._timer: trio.CancelScope | None = None
        """Ends the latest wait. The next one moves it, so that a steady load costs no task switches."""
        self._allows_waiting = False
        self._next: dict[QueueKey, int] = {}
        self._opening: dict[BatchKey, int] = {}
        self._closing: dict[BatchKey, int] = {}
        self._superseded: dict[BatchKey, int] = {}
        """Bitmaps of the messages that got another receipt or a retry from this node, by batch, oldest first."""
        self.busy_queues: set[QueueKey] = set()
        """Queues that pops must skip for now, because an earlier pop is still using them.

        That pop is either reading from disk to evaluate its filter, or is an ordered pop that is not committed yet.
        """
        self.renewing: Counter[QueueKey] = Counter()
        """For each queue with ordered consumption, the number of invisible-time changes that are not committed yet.

        Pops skip a queue while it is listed here.
        """
        self.acknowledging: Counter[QueueKey] = Counter()
        """The same for acknowledgements, which may have come just before the end of the invisible time."""

    def is_blocked(self, queue: QueueKey) -> bool:
        """Return whether an uncommitted change or a search decides what comes next in a queue."""
        return queue in self.busy_queues or queue in self.renewing or queue in self.acknowledging

    # ------------------------------------------------------------------------------------------------------ reading

    def upgrade_needed(self) -> Failure | None:
        """Return a failure if a member of the Raft group is too old for POP, as during a rolling upgrade."""
        problem = upgrade_problem(self._state.raft, POPS_SINCE, "keep popped messages")
        return None if problem is None else Failure(ErrorCode.UNAVAILABLE, problem)

    def next_offset(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return the first offset not yet delivered to the group, or None if the group has no offset in this queue."""
        where = group, topic, queue_id
        found = self._next.get(where)
        if found is None:
            found = self._table.next_offset(where)
        if found is None:
            found = self._state.offsets.unlogged(group, topic, queue_id)
        if found is not None:
            return found
        stored, proposed = self._state.offsets.query(*where), self._state.offsets.uncommitted(*where)
        return stored if stored is None or proposed is None else min(stored, proposed)  # or a pop would undo a rewind

    def has_unproposed(self, queue: QueueKey) -> bool:
        """Return whether `next_offset` lies behind the messages of a pop that is not in the log yet."""
        return queue in self._next

    def popping_queues(self, group: str, topic: str, limit: int) -> set[int] | None:
        """Return the queues with an uncommitted pop of the group, or None if all groups have over `limit` of those."""
        if not (self._opening or self._table.opening_keys):
            return set()
        keys = list(islice(chain(self._opening, self._table.opening_keys), limit + 1))
        return None if len(keys) > limit else {key.queue_id for key in keys if key[:2] == (group, topic)}

    def remaining(self, group: str, topic: str, queue_id: int) -> int:
        """Return the number of messages in the queue that have not been delivered to the group."""
        low, high = self._state.queues.offsets_of(topic, queue_id)
        return max(0, high - max(low, self.next_offset(group, topic, queue_id) or 0)) if low < high else 0

    def in_flight(self, key: BatchKey) -> int:
        """Return a bitmap of the unacknowledged messages in the popped batch `key`.

        A message counts as acknowledged even before its acknowledgement is committed.
        """
        return self._table.in_flight_bits(key) & ~self._closing.get(key, 0)

    def superseded(self, key: BatchKey) -> int:
        """Return a bitmap of the messages in the batch `key` that its receipts can no longer acknowledge."""
        bits = self._superseded.get(key, 0)
        return bits and bits & ~self.in_flight(key)

    def supersede(self, key: BatchKey, bits: int) -> None:
        """Note that messages leave the batch `key` without being finished."""
        self._superseded[key] = self._superseded.get(key, 0) | bits
        if len(self._superseded) > SUPERSEDED_MAX:
            self._superseded = dict(islice(self._superseded.items(), SUPERSEDED_MAX // 4, None))

    def renewed_pop_ms(self, key: BatchKey, offset: int) -> int | None:
        """Return the pop time that a message got when its invisible time was changed in the last few seconds, or None.

        `key` and `offset` identify the message before the change. A client that retries the change must get the same
        pop time again, because the pop time is part of the receipt that it uses to acknowledge the message.
        """
        where = *key[:3], offset
        staged_soon = (own for own, count in self._opening.items() if count == 1 and own[:4] == where)
        since_ms = self._state.env.clock.wall_ms() - REPEATED_MS
        found = [own.pop_ms for own in (*staged_soon, *self._table.single_batches(*where)) if own != key]
        return max((pop_ms for pop_ms in found if pop_ms > since_ms), default=None)

    def capacity(self, group: str, user: str) -> int:
        """Return how many more messages the group may pop before a limit on unacknowledged messages is reached."""
        config = self._state.config
        table = self._table
        table.shares.claim(group, user)  # a new leader does not know yet whose group it is
        opening = table.opening + sum(self._opening.values())
        of_group, own = config.max_popped_per_group - table.shares.by_key.get(group, 0), opening
        if of_group - opening < PART_ROWS:  # only then could it matter to a pop which groups are opening these
            own = table.opening_of(group) + sum([count for key, count in self._opening.items() if key.group == group])
        return min(table.shares.room(user, config.max_popped) - opening, of_group - own)

    def ordered_capacity(self, queue: QueueKey, user: str) -> int:
        """Return how many messages a user's ordered pop may take. It may always repeat the queue's previous one."""
        order = self._state.tables.pop_order
        order.shares.claim(queue[0], user)
        former = int(queue in order.interrupted.rows) if (window := order.get(queue)) is None else len(window.messages)
        return former + order.shares.room(user, self._state.config.max_popped)

    def pop_ms(self, queues: Sequence[tuple[QueueKey, int]]) -> int:
        """Return the timestamp for a new pop, in Unix milliseconds.

        `queues` holds (queue, first offset) for each queue that the pop takes messages from. A popped batch is
        identified by its queue, first offset and timestamp, so the timestamp is increased if needed to be unique.
        """
        now = self._state.env.clock.wall_ms()
        while any(self._is_known(BatchKey(*queue, start, now)) for queue, start in queues):
            now += 1
        return now

    def _is_known(self, key: BatchKey) -> bool:
        return key in self._opening or self._table.is_known(key)

    # ------------------------------------------------------------------------------------------------------ changing

    def log(
        self,
        opened: Sequence[Opened],
        closed: Sequence[Closed],
        done: Done,
        *,
        operations: Sequence[tuple[Any, ...]] = (),
        may_wait: bool = False,
    ) -> None:
        """Add pops and acknowledgements to the next log entry, and call `done` once that entry is committed.

        `opened` holds the newly popped messages. `closed` holds the finished messages, such as acknowledged ones, as
        (batch key, bitmap). `operations` holds ready-made log operations for ordered consumption and for leases, whose
        first two arguments are the group and the topic. With `may_wait`, the request starts no round of replication.
        """
        # A client chooses the keys of unknown batches, so their hashes could collide. The commit still proves that no
        # newer leader has served such a pop.
        closed = [row for row in closed if self._is_known(row[0]) or not self._state.is_ready_leader]
        for key, batch, next_offset in opened:
            self._opening[key] = batch.bits.bit_count()
            if next_offset != NO_OFFSET:
                self._next[key[:3]] = next_offset
        for key, bits in closed:
            if opened:
                self.supersede(key, bits)
            elif self._superseded and key in self._superseded:
                self._superseded[key] &= ~(bits & self.in_flight(key))  # an earlier change of these has failed
            self._closing[key] = self._closing.get(key, 0) | bits
        if may_wait and self._allows_waiting:
            if self._allow_transfer is None and not self._is_flush_due:
                self._allow_transfer = self._state.raft.before_transfer(ignore_result)
                if self._timer is None:
                    self._wait_begun.notify()
                else:
                    self._timer.relative_deadline = WAIT_S
        elif not self._is_flush_due:
            self._is_flush_due = True
            self._loop.defer(self.flush_if_due)
            self._state.raft.schedule_round()
        self._requests.append(_Request(opened, closed, operations, done))

    async def run(self) -> None:
        """Propose the requests whose wait for a round has timed out. Runs until cancelled."""
        clock, self._allows_waiting = self._state.env.clock, True
        while True:
            if self._allow_transfer is None:
                await self._wait_begun.wait()
            with clock.move_on_after(WAIT_S) as self._timer:
                await trio.sleep_forever()
            self._timer = None
            self.flush()
            self._loop.flush_responses()

    def stop_waiting(self) -> None:
        """Propose the waiting requests, and let no later one wait. Call this before the node stops."""
        self._allows_waiting = False
        self.flush()

    def flush_if_due(self) -> None:
        """Like `flush`, unless all collected requests may wait."""
        if self._is_flush_due:
            self.flush()

    def flush(self, add_more: Callable[[], None] | None = None) -> None:
        """Propose the collected requests now, with those that `add_more` logs."""
        if add_more is not None:
            self._is_flush_due = True
            add_more()
        self._is_flush_due = False
        if self._requests:
            with self._loop.callback_boundary:
                self._flush()
        if (allow_transfer := self._allow_transfer) is not None and not self._requests:
            self._allow_transfer = None
            allow_transfer(None)

    def _flush(self) -> None:
        requests, self._requests = self._requests, []
        self._next.clear()
        self._opening.clear()
        self._closing.clear()
        requests = self._without_deleted(requests)
        while requests:
            count = rows = 0
            for request in requests:
                rows += len(request.opened) + len(request.closed) + len(request.operations)
                if count and rows > ROWS_PER_ENTRY:
                    break
                count += 1
            rejection = self._propose(requests[:count])
            requests = requests[count:]
            if rejection is not None:
                # The remaining pops continue after messages that were now never delivered.
                self._complete(requests, rejection)
                return

    def _without_deleted(self, requests: list[_Request]) -> list[_Request]:
        """Fail the requests whose topic or group is being deleted, and return the rest.

        Later requests for the same queues fail too: a pop continues behind them, and a renewal may repeat one.
        """
        topics, groups = self._state.topics, self._state.groups
        if not (topics.has_pending or groups.has_pending):
            return requests
        kept: list[_Request] = []
        failed: dict[QueueKey, Failure] = {}
        for request in requests:
            if not (request.opened or request.operations or failed):
                kept.append(request)
                continue
            opened = [key[:3] for key, _batch, _next in request.opened]
            queues = opened + [op[1:4] for op in request.operations]
            failure = None
            if any(topics.is_being_deleted(topic) for _group, topic, _queue_id in queues):
                failure = TOPIC_DELETED
            elif any(groups.is_being_deleted(group) for group, _topic, _queue_id in queues):
                failure = GROUP_DELETED
            elif failed:
                failure = next(filter(None, map(failed.get, queues + [key[:3] for key, _bits in request.closed])), None)
            if failure is None:
                kept.append(request)
            else:
                failed |= dict.fromkeys(opened, failure)
                self._complete([request], failure)
        return kept

    def _rewind_offsets(self, requests: list[_Request]) -> None:
        """Rewind consumer offsets after the pops in `requests` have failed, so that their messages can be popped again.

        This is needed because a later pop with a filter may already have advanced the group's offset past those
        messages.
        """
        offsets = self._state.offsets
        for request in requests:
            for key, _batch, next_offset in request.opened:
                unlogged = offsets.unlogged(*key[:3])
                if next_offset != NO_OFFSET and unlogged is not None and unlogged > key.start:
                    offsets.update(*key[:3], key.start)

    def _propose(self, requests: list[_Request]) -> Failure | None:
        """Propose the requests as one entry. Return a failure if the proposal is rejected at once."""
        ops = [op for request in requests for op in request.operations]
        # Clients acknowledge one message at a time, and one row per batch is much cheaper to replicate and apply.
        closed: dict[BatchKey, int] = {}
        for request in requests:
            for key, bits in request.closed:
                closed[key] = closed.get(key, 0) | bits
        if closed:
            ops.append(("pop_done", [[*key, bits] for key, bits in closed.items()]))
        opened = [
            [*key[:3], next_offset, *key[3:], *batch]
            for request in requests
            for key, batch, next_offset in request.opened
        ]
        if opened:
            ops.append(("pop", opened))

        moved: list[QueueKey] = [(op[1], op[2], op[3]) for op in ops if op[0] == "pop_ordered"]
        moved += [key[:3] for request in requests for key, _batch, to in request.opened if to != NO_OFFSET]
        rejection: Failure | None = None

        def logged(failure: Failure | None) -> None:
            nonlocal rejection
            rejection = failure
            if failure is not None:
                self._rewind_offsets(requests)
            self._complete(requests, failure)

        self._state.proposer.propose_ops(ops, logged)
        if rejection is None:
            for where in moved:
                self._state.offsets.drop_unlogged(*where)
        return rejection

    def _complete(self, requests: list[_Request], failure: Failure | None) -> None:
        self._boundary.call_each([request.done for request in requests], failure)
