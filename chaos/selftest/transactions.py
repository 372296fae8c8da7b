"""Injected bugs in the broker's transactions and delayed messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from broker.cluster.group_clock import GroupClock
from broker.produce import destinations
from broker.produce.deferral import Deferral
from broker.service import Done, Failure
from broker.state.proposer import Proposer
from broker.state.staging import Draft
from broker.state.timers import TimerTable
from broker.state.transactions import TransactionTable
from broker.timers.service import TimerService
from broker.transactions.checkback import CheckBackScheduler
from broker.transactions.resolve import Decision, TransactionResolver
from chaos.selftest.injection import InjectedBug
from quorate.remoting.codes import TIMER_TOPIC


def halves_delivered(patch: Any) -> None:
    """Injected bug: A half message is delivered to its topic at once."""
    patch.setattr(destinations, "is_half", lambda _send: False)
    patch.setattr(Deferral, "terms", lambda *_: None)  # the C extension would hold the message itself


def rollbacks_delivered(patch: Any) -> None:
    """Injected bug: A rollback delivers the message as if it were a commit."""
    message_of = TransactionResolver._message

    def always(self: TransactionResolver, _decision: Decision, half: bytes) -> Any:
        return message_of(self, Decision.COMMIT, half)

    patch.setattr(TransactionResolver, "_message", always)


def ends_forgotten(patch: Any) -> None:
    """Injected bug: A resolved transaction can be resolved again."""
    patch.setattr(TransactionTable, "is_open", lambda *_: True)


def nobody_asked(patch: Any) -> None:
    """Injected bug: The broker sends no check-backs, so a transaction without a decision stays open."""

    async def nothing(*_: object) -> None:
        pass

    patch.setattr(CheckBackScheduler, "_check_all", nothing)


def due_by_date(patch: Any) -> None:
    """Injected bug: The leader uses its own wall clock, not the Raft group's shared clock, for delayed messages."""
    patch.setattr(GroupClock, "now_ms", lambda self: self._clock.wall_ms())


def deliveries_forgotten(patch: Any) -> None:
    """Injected bug: A new leader does not know which delayed messages were already delivered."""
    patch.setattr(TimerTable, "delivered", (0, -1))
    patch.setattr(TimerTable, "delivering", (0, -1))


def waiting_forgotten(patch: Any) -> None:
    """Injected bug: A restarted node does not reload the pending delayed messages."""
    forget = TimerService._forget

    def forgetful(self: TimerService) -> None:
        forget(self)
        self._read_to = self._state.queues.max_offset(TIMER_TOPIC, 0)

    patch.setattr(TimerService, "_forget", forgetful)


def recalls_ignored(patch: Any) -> None:
    """Injected bug: A delayed message is delivered although its producer has recalled (cancelled) it."""
    patch.setattr(TimerTable, "is_recalled", lambda *_: False)


def commits_in_two_steps(patch: Any) -> None:
    """Injected bug: A transaction's outcome and its message are logged as two entries, so a failover can lose the
    message."""
    propose = Proposer.propose_drafts

    def in_two_steps(self: Proposer, drafts: Sequence[Draft], ops: Sequence[Any], done: Done) -> None:
        def ended(failure: Failure | None) -> None:
            if failure is None and drafts and self._raft.is_ready_leader:
                propose(self, drafts, (), done)
            else:
                done(failure)

        if ops and ops[0][0] == "half_settled":
            propose(self, (), ops, ended)
        else:
            propose(self, drafts, ops, done)

    patch.setattr(Proposer, "propose_drafts", in_two_steps)


TRANSACTIONS = {"workloads": ("transactions",), "rate": 100.0}
DUE_TIMES = {"workloads": ("due times",), "rate": 100.0}
INJECTED = (
    InjectedBug(halves_delivered, 0, "before it was committed", {"kinds": ("kill",), **TRANSACTIONS}),
    InjectedBug(rollbacks_delivered, 0, "was rolled back, and is delivered", {"kinds": ("kill",), **TRANSACTIONS}),
    InjectedBug(ends_forgotten, 0, "is stored twice", {"kinds": ("reset",), "fault_interval": 0.03, **TRANSACTIONS}),
    InjectedBug(commits_in_two_steps, 9, "transactions", {"kinds": ("kill",), "fault_interval": 0.2, **TRANSACTIONS}),
    InjectedBug(nobody_asked, 0, "no check-back came for", {"kinds": ("kill",), **TRANSACTIONS}),
    InjectedBug(due_by_date, 0, "had a delay of", {"kinds": ("all clocks",), **DUE_TIMES}),
    InjectedBug(deliveries_forgotten, 0, "is stored twice", {"kinds": ("kill", "transfer"), **DUE_TIMES}),
    InjectedBug(waiting_forgotten, 0, "has not arrived", {"kinds": ("kill",), **DUE_TIMES}),
    InjectedBug(recalls_ignored, 0, "was recalled, and is delivered", {"kinds": ("kill",), **DUE_TIMES}),
)
