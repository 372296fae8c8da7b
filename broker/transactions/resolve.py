"""Writes transaction decisions (commit or rollback) to the Raft log.

One log entry both stores the message of a committed transaction and closes that transaction. While such an entry is
being replicated, further decisions are batched for the next entry, unless their producer awaits no response.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import Enum
from errno import EIO
from functools import partial
from itertools import islice, takewhile
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from broker.access.service import real_topic
from broker.errors import TRANSIENT_ERRNOS
from broker.produce.destinations import committed
from broker.produce.reappend import Reappend, count_fitting, count_in_step, release
from broker.service import BUSY, TOO_LARGE, TOPIC_DELETED, Done, Failure, failure_of, ignore_result, is_backpressure
from broker.shares import Reserve
from broker.state.reader import LARGE_RECORD_BYTES
from broker.state.topics import HALF_TOPIC
from broker.steps import PART_CALLS
from broker.storage.records import (
    SYS_TRANSACTION_MASK,
    UNIT,
    UNIT_BYTES,
    Record,
    decode_record,
    find_property,
    properties_start,
    without_body,
)
from broker.transactions.postponed import PostponedDecisions
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.access.config import AccessMode
from quorate.remoting.codes import CHECK_MAX_TIME_TOPIC

if TYPE_CHECKING:
    from broker.produce.due_times import DueTimes
    from broker.state.machine import BrokerState
    from broker.state.staging import Draft

SYS_TRANSACTION_COMMITTED: Final = 8
_BATCH_ENDS: Final = 1_024
_SPAN_UNITS_MAX: Final = 8_192
_CALL_BYTES: Final = 128
"""This much of a half message, which may consist of properties, costs about as much as a small request."""
_SMALL_BYTES: Final = 16 * 1024
_QUEUED_BYTES_MAX: Final = 128 * 1024
"""More is logged at once, in the time slice of its sender, so that no other decision queues behind that work."""
_GATHERED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Maximum total size of the half messages whose commit or rollback waits to be written to the log or replicated.

Beyond it, further commits and rollbacks are postponed.
"""
_CHECKED_TOO_OFTEN: Final = CHECK_MAX_TIME_TOPIC.encode()


class Decision(Enum):
    """The outcome of a transaction."""

    COMMIT = "commit"
    ROLL_BACK = "roll back"
    GIVE_UP = "give up"
    """The producer did not decide within the allowed number of check-backs.

    The message is moved to TRANS_CHECK_MAX_TIME_TOPIC. The caller must create that topic first.
    """


Resolution = tuple[Decision, bytes]
"""A transaction's decision and the record of its half message. The record may be empty for a rollback."""
_half_of: Final = itemgetter(1)


def _topic_of(end: Resolution) -> str | None:
    """Return the topic to which a commit sends its message, or None for any other decision."""
    return real_topic(decode_record(end[1])) if end[0] is Decision.COMMIT else None


class TransactionResolver:
    """Writes transaction commits and rollbacks to the log in batches, on the leader.

    It also reads half messages, which works on any node.
    """

    def __init__(self, state: BrokerState, due_times: DueTimes) -> None:
        self._state = state
        self._due_times = due_times
        self._ends: dict[int, Resolution] = {}
        """The commits and rollbacks that are waiting to be written to the log, by transaction id."""
        self._logged: set[int] = set()
        """The transactions whose decision is being replicated."""
        self._waiting: dict[int, list[Done]] = {}
        """The callbacks that wait until a transaction's decision is committed to the Raft log, by transaction id."""
        self._gathered_bytes = 0
        self._queued_bytes = 0
        """The size of the half messages that were added to `_ends` since it was last empty."""
        self._large_share = 0.375 if state.config.access.mode is not AccessMode.OFF else 0.75
        self._reserve = Reserve()
        self._postponed = PostponedDecisions(state)
        self.postponed: Mapping[int, str | None] = self._postponed.topics
        self._rejections = 0
        """How often the log has failed to store decisions."""
        self.resolved: Counter[Decision] = Counter()
        """The number of transactions that this node has ended with each decision."""

    def position_of(self, transaction: int) -> int | None:
        """Return the log position of a transaction's half message, or None if it cannot be looked up right now.

        If an earlier release copied the message to the end of the log, this is the position of the newest copy.
        """
        units = self._units(self._state.transactions.copy_of(transaction), 1)
        return UNIT.unpack(units)[0] if units else None

    def _units(self, offset: int, count: int) -> bytes:
        try:
            return self._state.queues.units(HALF_TOPIC, 0, offset, count)
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS and error.errno != EIO:
                raise
            return b""  # the queue is being rebuilt, or no file descriptor is left

    def is_lost(self, transaction: int) -> bool:
        """Return whether the transaction's half message was deleted to free space on a full disk."""
        state = self._state
        return state.queues.is_removed(HALF_TOPIC, 0, state.transactions.copy_of(transaction))

    def read_cached(self, transactions: Sequence[int]) -> list[bytes | None]:
        """Return the half message of each transaction, or None for one that cannot be read along with the others.

        That is the case unless the transactions began at about the same time, and the messages are in the page cache.
        The result ends early if the messages exceed one log entry or step.
        """
        state = self._state
        missing: list[bytes | None] = [None] * len(transactions)
        moved = state.transactions.moved
        offsets = list(map(moved.get, transactions, transactions, strict=True))
        first = min(offsets)
        count = max(offsets) + 1 - first
        if first < 0 or count > _SPAN_UNITS_MAX:
            return missing
        units = self._units(first, count)
        if len(units) != count * UNIT_BYTES:
            return missing
        unpack = UNIT.unpack_from
        wanted = [unpack(units, (offset - first) * UNIT_BYTES) for offset in offsets]
        wanted = list(takewhile(lambda unit: unit[1] <= LARGE_RECORD_BYTES, wanted))
        if not wanted:
            return [None]  # it is read only once its request has been validated
        del wanted[count_fitting(state, [unit[1] for unit in wanted]) :]
        halves = state.reader.read_cached(wanted)
        return halves[: count_in_step(halves)]

    async def read(self, transaction: int) -> Record | None:
        """Return a transaction's decoded half message, or None if it cannot be read right now."""
        data = await self.read_encoded(transaction)
        return decode_record(data) if data is not None else None

    async def topic_of(self, transaction: int) -> str:
        """Return the unverified topic of a transaction, or "". A body is read only if the message is not in memory."""
        position, read = self.position_of(transaction), self._state.raft.read
        data = None if position is None else without_body(lambda at, size: bytes(read(position + at, size) or b""))
        half = await self.read(transaction) if data is None else decode_record(data)
        return "" if half is None else real_topic(half)

    def cached_topics(self, transactions: Sequence[int]) -> tuple[list[str | None], int]:
        """Return the topics of the half messages that `read_cached` returns, and the number of bytes read."""
        halves = self.read_cached(transactions)
        names = (data and find_property(data, b"REAL_TOPIC\x01", properties_start(data, 0)) for data in halves)
        return [name.decode(errors="replace") if name else None for name in names], sum(map(len, filter(None, halves)))

    async def read_encoded(self, transaction: int) -> bytes | None:
        """Return a transaction's half message, or None if it cannot be read right now.

        Yields to the event loop only if the message must be read from disk.
        """
        state = self._state
        physical = self.position_of(transaction)
        if physical is None:
            return None
        data: bytes | memoryview | None = state.reader.read_message(physical)
        if data is None and state.reader.is_cold(physical):
            data = await state.reader.read_message_cold(physical)
        return bytes(data) if data is not None else None

    def settle(self, transaction: int, half: bytes, decision: Decision, done: Done, user: str = "") -> None:
        """End a transaction with `decision`, unless it already has a decision.

        `done` is called once the transaction's first decision is committed to the Raft log.
        """
        table = self._state.transactions
        if transaction in self._ends or transaction in self._logged:
            self._waiting.setdefault(transaction, []).append(done)
        elif table.is_settling(transaction) or not table.is_open(transaction):
            self._state.proposer.after_in_flight(done)
        elif (reason := self._reason_to_wait(transaction, (decision, half), user)) is not None:
            self._postpone({transaction: (decision, half)}, reason)
            done(reason)
        else:
            self._waiting[transaction] = [done]
            self._gather({transaction: (decision, half)})

    def settle_unanswered(self, ends: dict[int, Resolution], user: str = "") -> None:
        """Like `settle` for several transactions, whose producers expect no response."""
        undecided = self._state.transactions.undecided(ends)
        if len(undecided) < len(ends) or not self._ends.keys().isdisjoint(undecided):
            ends = {each: end for each, end in ends.items() if each in undecided and each not in self._ends}
        if self.postponed or self._is_full(_SMALL_BYTES + 1):
            for transaction, (decision, half) in ends.items():
                self.settle(transaction, half, decision, ignore_result, user)
        else:
            self._gather(ends)

    def _is_full(self, nbytes: int) -> bool:
        """Return whether a half message of this size cannot wait in memory. Large ones leave room for small ones."""
        return self._gathered_bytes > _GATHERED_BYTES_MAX * (1 if nbytes <= _SMALL_BYTES else self._large_share)

    def _reason_to_wait(self, transaction: int, end: Resolution, user: str) -> Failure | None:
        """Return why a decision must not be logged now: it would overtake a postponed one, or there is no memory."""
        if self.postponed:
            reason = self._state.awaiting_commits.get(self.postponed.get(transaction) or _topic_of(end) or "")
            if reason is not None or transaction in self.postponed:
                return reason or BUSY
        if not self._is_full(nbytes := len(end[1])):
            return None
        is_held = partial(self._waiting.__contains__, transaction)
        return None if self._reserve.take(user, _GATHERED_BYTES_MAX, transaction, is_held, nbytes) else BUSY

    def _postpone(self, ends: dict[int, Resolution], reason: Failure) -> None:
        for transaction, end in ends.items():
            if end[0] is not Decision.GIVE_UP:
                self._postponed.add(transaction, _topic_of(end), reason)
        self._postponed.log()

    async def settle_postponed(self, users_of: Callable[[str], str], seconds: float) -> None:
        """Propose the postponed decisions again, until one is rejected or the time is up. `users_of` takes a topic."""
        self._postponed.log()
        rejections, unreadable, pacer = self._rejections, set(), self._state.steps.pacer(PART_CALLS)
        transactions, monotonic = await self._postponed.in_order(users_of), self._state.env.clock.monotonic
        until = monotonic() + seconds
        for transaction in transactions:
            await pacer.add()
            topic = self.postponed.get(transaction)
            if monotonic() >= until:
                return
            if topic in unreadable or transaction in self._ends or transaction in self._logged:
                continue
            half = b"" if topic is None else await self.read_encoded(transaction)
            if self._rejections != rejections or self._is_full(len(half or b"")):
                return
            if not self._state.transactions.undecided([transaction]) or (half is None and self.is_lost(transaction)):
                self._postponed.discard(transaction)
            elif half is None:
                unreadable.add(topic)
            elif transaction in self.postponed:
                self._gather({transaction: (Decision.ROLL_BACK if topic is None else Decision.COMMIT, half)})
            await pacer.add(len(half or b"") // _CALL_BYTES)

    def _gather(self, ends: dict[int, Resolution]) -> None:
        self._ends.update(ends)
        nbytes = sum(map(len, map(_half_of, ends.values())))
        self._gathered_bytes += nbytes
        self._queued_bytes = nbytes + (self._queued_bytes if len(self._ends) > len(ends) else 0)
        if self._queued_bytes > _QUEUED_BYTES_MAX:
            self.log_waiting()
        self._log()

    def _release(self, ends: Iterable[Resolution]) -> None:
        self._gathered_bytes -= sum(map(len, map(_half_of, ends)))

    def is_ending(self, transaction: int) -> bool:
        """Return whether the transaction has a decision that is not yet committed to the Raft log."""
        return (
            transaction in self._ends
            or transaction in self._logged
            or transaction in self.postponed
            or self._state.transactions.is_settling(transaction)
        )

    def log_waiting(self) -> None:
        """Propose all waiting decisions now. A producer that awaits no response may send its next message at once."""
        while self._ends:
            self._log_next()

    def _log(self) -> None:
        while self._ends and not self._logged:
            self._log_next()

    def _log_next(self) -> None:
        """Propose one log entry with as many of the waiting commits and rollbacks as fit."""
        halves = list(map(_half_of, islice(self._ends.values(), _BATCH_ENDS)))
        count = count_in_step(halves[: count_fitting(self._state, map(len, halves))])
        if count == len(self._ends):
            ends, self._ends = self._ends, {}
        else:
            ends = {each: self._ends.pop(each) for each in list(islice(self._ends, count))}
        drafts, without_topic = self._draft(ends)
        self._release([ends.pop(transaction) for transaction in without_topic])
        if ends:
            self._propose(drafts, ends)
        self._notify(without_topic, TOPIC_DELETED)

    def _draft(self, ends: dict[int, Resolution]) -> tuple[list[Draft], list[int]]:
        """Return the messages of the transactions, and the transactions whose topic does not exist."""
        rows, commit = list(ends.values()), Decision.COMMIT
        halves = [half if decision is commit else None for decision, half in rows]
        drafts = release(self._state, halves, lambda number: self._message(*rows[number]), is_commit=True)
        if all(drafts):
            return list(filter(None, drafts)), []
        without_topic = [
            transaction
            for transaction, end, draft in zip(ends, rows, drafts, strict=True)
            if draft is None and end[0] is not Decision.ROLL_BACK
        ]
        return list(filter(None, drafts)), without_topic

    def _propose(self, drafts: list[Draft], ends: dict[int, Resolution]) -> None:
        commit, done = Decision.COMMIT, partial(self._done, ends)
        commits = [transaction for transaction, end in ends.items() if end[0] is commit]
        self._logged.update(ends)
        try:
            self._state.proposer.propose_drafts(drafts, [("half_settled", list(ends), commits)], done)
        except (NotLeader, Overloaded, TooLarge) as error:
            done(failure_of(error))

    def _done(self, ends: dict[int, Resolution], failure: Failure | None) -> None:
        self._logged.difference_update(ends)
        self._release(ends.values())
        if failure is None:
            decisions = [end[0] for end in ends.values()]
            self.resolved += Counter({decision: decisions.count(decision) for decision in Decision})
        # The log would reject the waiting decisions too.
        if failure is not None and (is_backpressure(failure) or not self._state.is_ready_leader):
            self._release(self._ends.values())
            ends, self._ends = {**ends, **self._ends}, {}
        self._rejections += failure is not None
        if failure is not None and is_backpressure(failure):
            self._postpone(ends, failure)
        self._notify(ends, failure)
        self._log()

    def _notify(self, transactions: Collection[int], failure: Failure | None) -> None:
        for transaction in transactions if self.postponed and failure in (None, TOPIC_DELETED, TOO_LARGE) else ():
            self._postponed.discard(transaction)
        waiting = self._waiting
        for done in [done for each in filter(waiting.__contains__, transactions) for done in waiting.pop(each)]:
            done(failure)

    def _message(self, decision: Decision, encoded: bytes) -> Reappend | None:
        """Return the message to append to the log when the transaction with the half message `encoded` ends.

        A commit sends the message to its real topic. After too many check-backs, it goes to TRANS_CHECK_MAX_TIME_TOPIC
        instead. Returns None for a rollback, or if the destination topic does not exist.
        """
        if not encoded or decision is Decision.ROLL_BACK:
            return None
        half = decode_record(encoded)
        if decision is Decision.GIVE_UP:
            if self._state.topics.get_pending(CHECK_MAX_TIME_TOPIC) is None:
                return None
            return Reappend(half, _CHECKED_TOO_OFTEN, 0, half.properties, half.sys_flag)
        target = committed(self._state, self._due_times, half)
        if target is None:
            return None
        sys_flag = half.sys_flag & ~SYS_TRANSACTION_MASK | SYS_TRANSACTION_COMMITTED
        position = half.prepared_offset or half.physical_offset
        return Reappend(half, target.topic, target.queue_id, target.properties, sys_flag, position)
