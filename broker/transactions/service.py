"""The transaction service: producers commit or roll back, and administrators restart check-backs.

A transaction begins with a send (`broker.produce`). Its id is the queue offset of its half message.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Final

from broker.access.service import real_topic
from broker.jobs import TOO_MANY_READS, Jobs
from broker.produce.destinations import HALF
from broker.produce.reappend import Reappend, propose_reappends
from broker.service import LOG_UNAVAILABLE, Caller, Done, ErrorCode, Failure, failure_of, ignore_result
from broker.shares import user_of
from broker.state.topics import HALF_TOPIC
from broker.storage.records import Record, decode_record, find_property
from broker.transactions.resolve import Decision, Resolution, TransactionResolver
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate._native import hot
from quorate.access.control import Principal
from quorate.access.model import Action
from quorate.remoting.codes import CHECK_MAX_TIME_TOPIC

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.produce.due_times import DueTimes
    from broker.state.machine import BrokerState

_GIVEN_UP: Final = CHECK_MAX_TIME_TOPIC.encode()
_NOT_FOUND: Final = Failure(ErrorCode.INVALID_TRANSACTION, "Find prepared transaction message failed")

_Claim = tuple[bytes, int, bytes]
"""The producer group, the log position and the topic of a half message."""
End = tuple[int, str, int, Decision]
"""A producer's decision: (transaction id, producer group, log position of the half message, decision)."""


class TransactionService:
    """Validates and carries out requests to commit, roll back or reopen a transaction."""

    def __init__(self, state: BrokerState, due_times: DueTimes, jobs: Jobs, access: AccessService) -> None:
        self._access = access
        self._state = state
        self._jobs = jobs
        self.resolver = TransactionResolver(state, due_times)

    def end_transaction(
        self,
        caller: Caller,
        group: str,
        transaction: int,
        position: int,
        decision: Decision,
        done: Done,
        topic: str | None = None,
    ) -> None:
        """Commit or roll back a transaction.

        `group` and `position` must be the producer group and the log position of the transaction's half message. If
        `topic` is given, the message must have been sent to that topic. Only the first decision takes effect. Repeating
        that decision succeeds, and requesting the opposite fails.
        """
        state = self._state

        def resolved(failure: Failure | None) -> None:
            done(failure or self._contradiction(transaction, decision))

        if not 0 <= transaction < state.queues.max_offset(HALF_TOPIC, 0):
            done(_NOT_FOUND)
            return
        is_open, is_secured = state.transactions.is_open(transaction), self._access.is_enforcing
        # Only the half message tells who may learn an outcome.
        if not is_open and not (is_secured and transaction in state.transactions.ends):
            state.proposer.after_in_flight(done if is_secured else resolved)
            return
        physical = self.resolver.position_of(transaction)
        # These requests take no turns, so one that is invalid or repeated must not cost a read of a large body.
        outline = None if physical is None else state.reader.read_without_large_body(physical)
        if physical is None or (data := outline or state.reader.read_at_once(physical)) is None:
            done(_NOT_FOUND if self.resolver.is_lost(transaction) else LOG_UNAVAILABLE)
        elif (failure := self._validate_end(caller, decode_record(data), group, position, topic)) is not None:
            done(failure)
        elif not is_open:
            state.proposer.after_in_flight(resolved)
        elif outline and not self.resolver.is_ending(transaction) and not (data := state.reader.read_at_once(physical)):
            done(LOG_UNAVAILABLE)
        else:
            self.resolver.settle(transaction, data, decision, resolved, user_of(caller.principal))

    def _validate_end(
        self, caller: Caller, half: Record, group: str, position: int, topic: str | None
    ) -> Failure | None:
        if (denied := self._access.check_stored(caller.principal, Action.PUB, half)) is not None:
            return denied
        if topic is not None and real_topic(half) != topic:
            return Failure(ErrorCode.INVALID_TRANSACTION, f"the transaction does not belong to topic {topic}")
        if find_property(half.properties, b"PGROUP\x01") != group.encode():
            return Failure(ErrorCode.INVALID_TRANSACTION, "The producer group wrong")
        if position != (half.prepared_offset or half.physical_offset):
            return Failure(ErrorCode.INVALID_TRANSACTION, "The commit log offset wrong")
        return None

    def end_unanswered(self, caller: Caller, ends: Sequence[End]) -> int:
        """Like `end_transaction`, for the first of several requests that await no response. Return how many it served.

        The C extension validates them together. Any request that it does not confirm is validated on its own.
        """
        halves: list[bytes | None] = [None] * len(ends)
        claims: Sequence[_Claim | None] = [None] * len(ends)
        if hot is not None:
            halves = self.resolver.read_cached([end[0] for end in ends])
            claims = hot.read_claims(halves)
        rows = zip(ends, halves, claims, strict=False)
        count = self._settle_confirmed(caller, rows if all(claims) else self._state.steps.one_step(rows))
        self.resolver.log_waiting()
        return count

    def _settle_confirmed(self, caller: Caller, rows: Iterable[tuple[End, bytes | None, _Claim | None]]) -> int:
        """End transactions, and count the rows. Each has a request, its half message, and what C has parsed of that."""
        valid: dict[int, Resolution] = {}
        access, count = self._access, 0

        @cache
        def is_allowed(topic: bytes) -> bool:
            rights = access.topic_rights(Action.PUB, topic.decode(errors="replace"))
            return not access.is_on or (bool(topic) and access.allows(caller.principal, rights))

        for (transaction, group, position, decision), half, claim in rows:
            count += 1
            if half and claim and claim[:2] == (group.encode(), position) and is_allowed(claim[2]):
                valid.setdefault(transaction, (decision, half))
                continue
            if valid:  # the decisions take effect in the order of their requests
                self.resolver.settle_unanswered(valid, user_of(caller.principal))
                valid = {}
            self.end_transaction(caller, group, transaction, position, decision, ignore_result)
        self.resolver.settle_unanswered(valid, user_of(caller.principal))
        return count

    def _contradiction(self, transaction: int, decision: Decision) -> Failure | None:
        """Return a failure if the transaction is known to have ended with the opposite decision."""
        was_committed = self._state.transactions.ends.get(transaction)
        if was_committed is None or was_committed is (decision is Decision.COMMIT):
            return None
        outcome = "committed" if was_committed else "rolled back or given up"
        return Failure(ErrorCode.INVALID_TRANSACTION, f"the transaction was {outcome} before")

    def resume_check_backs(self, caller: Caller, position: int, done: Done) -> None:
        """Restart the check-backs for the half message at log `position`, by resetting their count.

        If the broker had given up on the transaction after too many check-backs, the transaction is reopened.
        """
        job = partial(self._resume, caller.principal, position, done)
        if not self._jobs.start(job, done, caller.peer_text, user=user_of(caller.principal)):
            done(TOO_MANY_READS)

    async def _resume(self, principal: Principal | None, position: int, done: Done) -> None:
        state, table = self._state, self._state.transactions
        data = await state.reader.read_for_request(position, is_named=True)
        half = decode_record(data) if data is not None else None
        if half is None or half.topic not in (HALF, _GIVEN_UP):
            done(Failure(ErrorCode.FAILED, f"there is no half message at {position}"))
        elif (denied := self._access.check_stored(principal, Action.UPDATE, half)) is not None:
            done(denied)
        elif half.topic == HALF:
            transaction = table.transaction_of(half.queue_offset)
            if self.resolver.is_ending(transaction) or not table.is_open(transaction):
                done(Failure(ErrorCode.FAILED, "the transaction of this message has ended"))
            else:
                state.proposer.propose_op(("half_checked", [(transaction, 0)]), done)
        elif table.is_resumed(half.queue_offset):
            state.proposer.after_in_flight(done)
        elif (closed := state.check_open()) is not None:
            done(closed)
        else:
            copy = Reappend(half, HALF, 0, half.properties, half.sys_flag)
            try:
                propose_reappends(state, [copy], [("half_resumed", half.queue_offset)], done)
            except (NotLeader, Overloaded, TooLarge) as error:
                done(failure_of(error))
