"""The base class of all checkers, and the verdict that a checker returns."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import ClassVar, Final, Literal

from attrs import field, frozen

from chaos.history import Event

VIOLATIONS_MAX: Final = 10


@frozen
class Violation:
    """One violation of an invariant: its description, and the few events that show it."""

    sentence: str
    events: tuple[Event, ...]
    detail: str = ""
    """Lines that show it, such as a difference. They have no control characters."""


@frozen
class Verdict:
    checker: str
    outcome: Literal["valid", "broken", "unknown"]
    """"valid" if the invariant held, "broken" if it was violated, and "unknown" if the run was inconclusive."""
    sentence: str
    numbers: Mapping[str, float] = field(factory=dict)
    violations: tuple[Violation, ...] = ()


class Checker(ABC):
    """Checks one invariant against a stream of events.

    A checker may use at most a few tens of bytes per message, so that a run can last for hours.
    """

    name: ClassVar[str]

    def __init__(self) -> None:
        self.broken = 0
        """The number of violations."""
        self.violations: list[Violation] = []
        """The first VIOLATIONS_MAX violations."""
        self.clocks_differ = 0.0
        """The tolerated clock drift, as a fraction of a duration."""
        self.early_seconds = 0.0
        """How many seconds early a delayed message or a redelivery may come, on top of the tolerance for clock
        drift."""

    @abstractmethod
    def feed(self, event: Event) -> None:
        """Process the next event of the history. Called for every kind of event."""

    def awaited(self) -> str | None:
        """Describe an event that this checker is still waiting for, such as a delivery, or return None.

        A run waits for these events before it ends. It polls this method often, so the method must be cheap.
        """
        return None

    @abstractmethod
    def finish(self) -> Verdict:
        """Return the verdict. Called after all faults have ended and consumers had time to receive everything."""

    def shortest(self, seconds: float) -> float:
        """Return the shortest wait that still counts as a delay of `seconds`, allowing for inaccurate clocks."""
        return seconds * (1 - self.clocks_differ) - self.early_seconds

    def verdict(self, sentence: str, numbers: dict[str, float], *, has_evidence: bool) -> Verdict:
        """Build the verdict: "broken" if a violation was recorded, and otherwise "valid" with the text `sentence`.

        `numbers` are statistics for the report. `has_evidence` says whether the run exercised the invariant. If it did
        not, the verdict is "unknown" instead of "valid".
        """
        if self.broken:
            return Verdict(self.name, "broken", self.violations[0].sentence, numbers, tuple(self.violations))
        if not has_evidence:
            return Verdict(self.name, "unknown", "the run did not exercise this invariant", numbers)
        return Verdict(self.name, "valid", sentence, numbers)

    def fail(self, sentence: str, *events: Event) -> None:
        """Record a violation and the events that show it."""
        self.broken += 1
        if len(self.violations) < VIOLATIONS_MAX:
            self.violations.append(Violation(sentence, events))
