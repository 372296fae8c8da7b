"""Measures the outage that follows each fault on the leader, and how long each stage of the failover took."""

from __future__ import annotations

import math
from typing import Final

from attrs import define, field, frozen

from chaos.history import Event, FaultBegan, FaultEnded, RoleSeen, RouteSeen, Sent

STAGES: Final = ("detect", "elect", "ready", "route", "client")
SHOWN_FROM_S: Final = 0.05
"""The shortest gap between two acknowledged sends, in seconds, that counts as an outage."""


@frozen
class Recovery:
    """An outage that began with a fault."""

    at: float
    fault: str
    node: str
    seconds: float
    """The time from the last acknowledgement before the outage to the first one after it."""
    stages: dict[str, float]
    """The seconds spent in each stage of the failover.

    The stages end, in order, when a node starts an election, wins it, begins to serve requests and appears in the name
    server's route. The last stage ends when a producer gets a response.
    """


@define
class _PendingRecovery:
    """An outage that is still being measured. It began with a fault on the leader."""

    fault: FaultBegan
    leader: str
    term: int
    marks: dict[str, float] = field(factory=dict)
    """The time at which each failover stage was reached."""
    gap: tuple[float, float] = (0.0, 0.0)
    """The start and end of the longest gap between acknowledgements so far."""
    is_over: bool = False


class Recoveries:
    """Reads the events of a run, and finds the outage that follows each fault on the leader."""

    def __init__(self) -> None:
        self.found: list[Recovery] = []
        self._leader = ""
        self._term = 0
        self._last_ack_at = 0.0
        self._pending: _PendingRecovery | None = None

    def feed(self, event: Event) -> None:
        match event:
            case FaultBegan() if self._leader in event.targets:
                self._pending = _PendingRecovery(event, self._leader, self._term)
            case FaultEnded() if self._pending is not None and self._pending.fault.number == event.number:
                self._pending.is_over = True
            case RoleSeen():
                self._role(event)
            case RouteSeen() if event.leader:
                if self._pending is not None and event.leader != self._pending.leader:
                    self._pending.marks.setdefault("route", event.at)
            case Sent(outcome="done"):
                self._on_acknowledged(event.at)
            case _:
                pass

    def _role(self, event: RoleSeen) -> None:
        if event.role == "leader" and event.is_ready:
            self._leader, self._term = event.by, event.term
        pending = self._pending
        # The faulty node may return and lead again, but only in a later term.
        if pending is None or (event.by == pending.leader and event.term <= pending.term):
            return
        if event.role in ("pre_candidate", "candidate"):
            pending.marks.setdefault("detect", event.at)
        elif event.role == "leader":
            pending.marks.setdefault("elect", event.at)
            if event.is_ready:
                pending.marks.setdefault("ready", event.at)

    def _on_acknowledged(self, at: float) -> None:
        before, self._last_ack_at = self._last_ack_at, at
        pending = self._pending
        if pending is None:
            return
        if at - before > pending.gap[1] - pending.gap[0]:
            pending.gap = before, at
        # Responses that were already in flight when the fault began do not end the outage.
        if pending.is_over or at >= pending.marks.get("ready", math.inf):
            self._pending = None
            if pending.gap[1] - pending.gap[0] >= SHOWN_FROM_S:
                self.found.append(_recovery(pending))


def _recovery(pending: _PendingRecovery) -> Recovery:
    begin, end = pending.gap
    stages, since = {}, max(pending.fault.at, begin)
    for stage in STAGES:
        reached = end if stage == "client" else min(end, pending.marks.get(stage, since))
        stages[stage], since = max(0.0, reached - since), max(since, reached)
    return Recovery(pending.fault.at, pending.fault.by, pending.leader, end - begin, stages)
