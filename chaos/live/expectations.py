"""Checks a scenario's `[expect]` section: limits on outages, failed sends and leader changes."""

from __future__ import annotations

import math
from typing import ClassVar

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Event, NodeChanged, Sent
from chaos.live.scenario import Expect


class ExpectationsMet(Checker):
    """Checks that outages, failed sends and leader changes stay within the limits that the scenario sets.

    Counting begins once the cluster is ready.
    """

    name: ClassVar[str] = "service"

    def __init__(self, expect: Expect, client_delay_s: float = 0.0) -> None:
        """Create a checker for the limits in `expect`.

        `client_delay_s` extends the longest allowed outage, for clients that are slow to notice a failover.
        """
        super().__init__()
        self._outage_max_s = math.inf if expect.outage_max is None else expect.outage_max.longest + client_delay_s
        self._expect = expect
        self._acknowledged = 0
        self._failed = 0
        self._retried = 0
        self._leader_changes = 0
        self._last: Sent | None = None
        self._longest_s = 0.0

    def feed(self, event: Event) -> None:
        match event:
            case Sent(outcome="done"):
                self._on_acknowledged(event)
            case Sent():
                self._failed += 1
                if self._expect.max_failed is not None and self._failed > self._expect.max_failed:
                    self.fail(f"{self._failures()}, and the scenario allows {self._expect.max_failed}", event)
            case NodeChanged(what="leader"):
                self._leader_changes += 1
                most = self._expect.max_leader_changes
                if most is not None and self._leader_changes > most:
                    self.fail(f"{self._elected()}, and the scenario allows {most}", event)
            case _:
                pass

    def _elected(self) -> str:
        return "1 leader was elected" if self._leader_changes == 1 else f"{self._leader_changes} leaders were elected"

    def _failures(self) -> str:
        return "1 send failed" if self._failed == 1 else f"{self._failed} sends failed"

    def _on_acknowledged(self, event: Sent) -> None:
        self._acknowledged += 1
        if event.attempts > 1:
            self._retried += 1
            if (most := self._expect.max_retried) is not None and self._retried > most:
                self.fail(f"{self._retried} of the sends needed a retry, and the scenario allows {most}", event)
        last, self._last = self._last, event
        if last is None:
            return
        seconds = event.at - last.at
        self._longest_s = max(self._longest_s, seconds)
        if seconds > self._outage_max_s:
            reason = f"nothing was acknowledged for {seconds:.1f} s, and the scenario allows {self._outage_max_s:g} s"
            self.fail(reason, last, event)

    def finish(self) -> Verdict:
        numbers = {
            "longest_outage_s": round(self._longest_s, 3),
            "leader_changes": self._leader_changes,
            "failed": self._failed,
            "retried": self._retried,
        }
        sentence = (
            f"{self._elected()}, {self._failures()}, "
            f"and the longest gap between acknowledgements was {self._longest_s:.2f} s"
        )
        expect = self._expect
        verdict = self.verdict(sentence, numbers, has_evidence=self._acknowledged >= expect.min_acknowledged)
        if verdict.outcome == "unknown":
            reason = (
                f"{self._acknowledged} messages were acknowledged, and the scenario requires {expect.min_acknowledged}"
            )
            return Verdict(self.name, "unknown", reason, numbers)
        if verdict.outcome == "valid" and self._leader_changes < expect.min_leader_changes:
            reason = f"{self._elected()}, and the scenario requires {expect.min_leader_changes}"
            return Verdict(self.name, "unknown", reason, numbers)
        return verdict
