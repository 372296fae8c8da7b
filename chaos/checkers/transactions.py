"""Checks that half messages are invisible, and that each transaction is resolved once, as its producer decided."""

from __future__ import annotations

from typing import ClassVar

from chaos.checkers.locations import Locations
from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Decided, Deciding, Event, Overfull, Received, Removed, Sending, Sent, Stored


class TransactionsSettled(Checker):
    name: ClassVar[str] = "transactions"

    def __init__(self) -> None:
        super().__init__()
        self._open: dict[int, Sending] = {}
        """Transactions that no producer has committed or rolled back yet."""
        self._stored: dict[int, Sent] = {}
        """Undecided transactions whose half message the broker has stored.

        The broker must eventually ask the producer for the outcome of each (a check-back).
        """
        self._to_come: dict[int, Deciding] = {}
        """Committed transactions whose message has not been received yet."""
        self._never: dict[int, Event] = {}
        """Messages that must never be delivered, because they were rolled back or their send was rejected."""
        self._places = Locations()
        self._committed = 0

    def feed(self, event: Event) -> None:
        if isinstance(event, Sending) and event.is_half:
            self._open[event.message] = event
        elif isinstance(event, Sent) and event.message in self._open:
            if event.outcome == "done":
                self._stored[event.message] = event
            elif event.outcome == "refused":
                self._never[event.message] = event
        elif isinstance(event, Deciding):
            self._decides(event)
        elif isinstance(event, Decided) and event.outcome == "refused":
            self.fail(
                f"message {event.message}: a broker reports that its transaction was resolved the other way", event
            )
        elif isinstance(event, Received | Stored):
            self._arrives(event)
        elif isinstance(event, Removed):
            self._to_come.pop(event.message, None)
            self._places.removed(event.message)
        elif isinstance(event, Overfull):
            self._stored.clear()
            self._to_come.clear()

    def _decides(self, event: Deciding) -> None:
        self._open.pop(event.message, None)
        self._stored.pop(event.message, None)
        if event.decision == "commit":
            self._committed += 1
            self._to_come[event.message] = event
        else:
            self._never[event.message] = event

    def _arrives(self, event: Received | Stored) -> None:
        message = event.message
        if message in self._open:
            self.fail(f"message {message} was delivered before it was committed", self._open[message], event)
        elif message in self._never:
            before = self._never[message]
            how = "refused" if isinstance(before, Sent) else "rolled back"
            self.fail(f"message {message} was {how}, and is delivered", before, event)
        elif message in self._to_come or message in self._places:
            self._to_come.pop(message, None)
            if twice := self._places.second(event):
                self.fail(twice, event)

    def awaited(self) -> str | None:
        if self._to_come:
            return f"message {next(iter(self._to_come))} was committed and has not arrived"
        if self._stored:
            return f"no check-back came for message {next(iter(self._stored))}"
        return None

    def finish(self) -> Verdict:
        for message, committed in self._to_come.items():
            self.fail(f"message {message} was committed and never arrived", committed)
        for message, stored in self._stored.items():
            self.fail(f"message {message} is still unresolved: no check-back came for it", stored)
        numbers: dict[str, float] = {
            "committed": self._committed,
            "rolled back": len(self._never),
            "received": len(self._places),
        }
        sentence = f"{self._committed:,} transactions were committed, and each message arrived once"
        return self.verdict(sentence, numbers, has_evidence=len(self._places) > 0)
