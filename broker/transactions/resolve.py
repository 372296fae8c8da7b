"""Writes transaction decisions (commit or rollback) to the Raft log.

One log entry both stores the message of a committed transaction and closes that transaction. While such an entry is
being replicated, further decisions are batched for the next entry.
"""

from __future__ import annotations

from collections import Counter
from enum import Enum
from errno import EIO
from typing import TYPE_CHECKING, Final

from attrs import Factory, define

from broker.errors import TRANSIENT_ERRNOS
from broker.produce.destinations import committed
from broker.produce.reappend import Reappend, propose_reappends
from broker.service import BUSY, DISK_FULL, TOPIC_DELETED, Done, Failure, failure_of
from broker.state.topics import CHECK_MAX_TIME_TOPIC, HALF_TOPIC
from broker.storage.records import SYS_TRANSACTION_MASK, UNIT, Record, decode_record
from dledger.errors import NotLeader, Overloaded, TooLarge

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

SYS_TRANSACTION_COMMITTED: Final = 8
_BATCH_BYTES: Final = 256 * 1024
_BATCH_ENDS: Final = 1_024
_GATHERED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Maximum total size of the half messages whose commit or rollback is waiting to be written to the log.

Beyond it, further commits and rollbacks are rejected. The transactions stay open, so a later check-back asks the
producer again.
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


@define
class _Resolution:
    """The decision for one transaction, and the callbacks that wait until the decision is committed to the Raft log."""

    half: Record | None
    """The half message. It may be None for a rollback."""
    decision: Decision
    waiting: list[Done] = Factory(list)


class TransactionResolver:
    """Writes transaction commits and rollbacks to the log in batches, on the leader.

    It also reads half messages, which works on any node.
    """

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._ends: dict[int, _Resolution] = {}
        """The commits and rollbacks that are waiting to be written to the log, by transaction id."""
        self._logged: dict[int, _Resolution] = {}
        """The commits and rollbacks in the log entry that is currently being replicated, by transaction id."""
        self._gathered_bytes = 0
        self.resolved: Counter[Decision] = Counter()
        """The number of transactions that this node has ended with each decision."""

    def position_of(self, transaction: int) -> int | None:
        """Return the log position of a transaction's half message, or None if it cannot be looked up right now.

        If the message was copied to the end of the log to escape retention, this is the position of the newest copy.
        """
        state = self._state
        try:
            units = state.queues.units(HALF_TOPIC, 0, state.transactions.copy_of(transaction), 1)
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS and error.errno != EIO:
                raise
            return None  # the queue is being rebuilt, or no file descriptor is left
        return UNIT.unpack(units)[0] if units else None

    def is_lost(self, transaction: int) -> bool:
        """Return whether the transaction's half message was deleted to free space on a full disk."""
        state = self._state
        return state.transactions.copy_of(transaction) < state.queues.min_offset(HALF_TOPIC, 0)

    async def read(self, transaction: int) -> Record | None:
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
        return decode_record(data) if data is not None else None

    def settle(self, transaction: int, half: Record | None, decision: Decision, done: Done) -> None:
        """End a transaction with `decision`, unless it already has a decision.

        `done` is called once the transaction's first decision is committed to the Raft log.
        """
        table = self._state.transactions
        end = self._ends.get(transaction) or self._logged.get(transaction)
        if end is not None:
            end.waiting.append(done)
        elif table.is_settling(transaction) or not table.is_open(transaction):
            self._state.proposer.after_in_flight(done)
        elif self._gathered_bytes > _GATHERED_BYTES_MAX:
            done(BUSY)
        else:
            self._ends[transaction] = _Resolution(half, decision, [done])
            self._gathered_bytes += half.size if half is not None else 0
            if not self._logged:
                self._log()

    def is_ending(self, transaction: int) -> bool:
        """Return whether the transaction has a decision that is not yet committed to the Raft log."""
        return (
            transaction in self._ends
            or transaction in self._logged
            or self._state.transactions.is_settling(transaction)
        )

    def _log(self) -> None:
        """Propose one log entry with as many of the waiting commits and rollbacks as fit."""
        messages: list[Reappend] = []
        total = 0
        while self._ends and len(self._logged) < _BATCH_ENDS:
            transaction, end = next(iter(self._ends.items()))
            message = self._message(end)
            if message is not None:
                nbytes = message.size(self._state)
                if self._logged and total + nbytes > _BATCH_BYTES:
                    break
                total += nbytes
                messages.append(message)
            del self._ends[transaction]
            self._gathered_bytes -= end.half.size if end.half is not None else 0
            if message is None and end.decision is not Decision.ROLL_BACK:
                _notify(end, TOPIC_DELETED)
            else:
                self._logged[transaction] = end
        if not self._logged:
            return
        commits = [transaction for transaction, end in self._logged.items() if end.decision is Decision.COMMIT]
        try:
            propose_reappends(self._state, messages, [("half_settled", list(self._logged), commits)], self._done)
        except (NotLeader, Overloaded, TooLarge) as error:
            self._done(failure_of(error))

    def _done(self, failure: Failure | None) -> None:
        ends, self._logged = self._logged, {}
        if failure is None:
            self.resolved.update(end.decision for end in ends.values())
        # The log would reject the waiting decisions too.
        if failure is not None and (failure in (BUSY, DISK_FULL) or not self._state.is_ready_leader):
            ends, self._ends, self._gathered_bytes = {**ends, **self._ends}, {}, 0
        for end in ends.values():
            _notify(end, failure)
        if self._ends and not self._logged:
            self._log()

    def _message(self, end: _Resolution) -> Reappend | None:
        """Return the message to append to the log when a transaction ends.

        A commit sends the message to its real topic. After too many check-backs, it goes to TRANS_CHECK_MAX_TIME_TOPIC
        instead. Returns None for a rollback, or if the destination topic does not exist.
        """
        half = end.half
        if half is None or end.decision is Decision.ROLL_BACK:
            return None
        if end.decision is Decision.GIVE_UP:
            if self._state.topics.get_pending(CHECK_MAX_TIME_TOPIC) is None:
                return None
            return Reappend(half, _CHECKED_TOO_OFTEN, 0, half.properties, half.sys_flag)
        target = committed(self._state, half)
        if target is None:
            return None
        sys_flag = half.sys_flag & ~SYS_TRANSACTION_MASK | SYS_TRANSACTION_COMMITTED
        position = half.prepared_offset or half.physical_offset
        return Reappend(half, target.topic, target.queue_id, target.properties, sys_flag, position)


def _notify(end: _Resolution, failure: Failure | None) -> None:
    for done in end.waiting:
        done(failure)
