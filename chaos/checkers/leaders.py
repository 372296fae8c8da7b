"""Checks that each Raft term has at most one leader, and that routes point only to nodes that have been leader."""

from __future__ import annotations

from typing import ClassVar

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Event, RoleSeen, RouteSeen


class OneLeaderPerTerm(Checker):
    name: ClassVar[str] = "leaders"

    def __init__(self, first: str | None) -> None:
        """`first` is the leader at the start of the run, if there is one."""
        super().__init__()
        self._leaders: dict[int, RoleSeen] = {}
        """The leader of each term."""
        self._have_led = set() if first is None else {first}
        self._unproved: dict[str, RouteSeen] = {}
        """Name server routes that point to a node that has not yet been seen as leader.

        Such a route is not a violation yet, because the node's own report that it leads may arrive later.
        """

    def feed(self, event: Event) -> None:
        match event:
            case RoleSeen(role="leader"):
                first = self._leaders.setdefault(event.term, event)
                if first.by != event.by:
                    self.fail(f"{first.by} and {event.by} both lead in term {event.term}", first, event)
                self._have_led.add(event.by)
                self._unproved.pop(event.by, None)
            case RouteSeen() if event.leader and event.leader not in self._have_led:
                self._unproved.setdefault(event.leader, event)
            case _:
                pass

    def finish(self) -> Verdict:
        for node, route in self._unproved.items():
            self.fail(f"{route.by} sends clients to {node}, which never led", route)
        sentence = "no term had two leaders, and name servers routed only to nodes that had led"
        return self.verdict(sentence, {"new terms": len(self._leaders)}, has_evidence=bool(self._have_led))
