"""Checks that a delayed message is delivered once, never early, and never after it was recalled."""

from __future__ import annotations

from typing import ClassVar

from chaos.checkers.locations import Locations
from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Event, Misdated, Overfull, Recalled, Recalling, Received, Removed, Sending, Sent, Stored


class DueTimesKept(Checker):
    name: ClassVar[str] = "due times"

    def __init__(self) -> None:
        super().__init__()
        self._waiting: dict[int, Sending] = {}
        """Delayed messages that were sent and not yet received."""
        self._to_come: dict[int, Sent] = {}
        """Acknowledged messages that must still be delivered."""
        self._recalling: dict[int, Sent] = {}
        """Messages whose recall (cancellation) has been requested but has no response yet.

        Such a message may or may not be delivered. If the recall is rejected, it must be delivered.
        """
        self._never: dict[int, Event] = {}
        """Messages that must never be delivered, because they were recalled or their send was rejected."""
        self._unsure_before = -1.0
        """Messages sent before this time may be delivered early, because a leader's wall clock was stepped."""
        self._places = Locations()
        self._latest_s = 0.0

    def feed(self, event: Event) -> None:
        if isinstance(event, Sending) and event.due_in:
            self._waiting[event.message] = event
        elif isinstance(event, Sent) and event.message in self._waiting:
            if event.outcome == "done":
                self._to_come[event.message] = event
            elif event.outcome == "refused":
                self._never[event.message] = event
        elif isinstance(event, Recalling) and event.message in self._to_come:
            self._recalling[event.message] = self._to_come.pop(event.message)
        elif isinstance(event, Recalled):
            self._is_recalled(event)
        elif isinstance(event, Received | Stored):
            self._arrives(event)
        elif isinstance(event, Removed):
            self._is_there(event.message)
            self._places.removed(event.message)
        elif isinstance(event, Overfull):
            self._to_come.clear()
            self._recalling.clear()
        elif isinstance(event, Misdated):
            self._unsure_before = event.before

    def _is_recalled(self, event: Recalled) -> None:
        sent = self._recalling.pop(event.message, None)
        if event.outcome == "refused" and sent is not None:
            self._to_come[event.message] = sent
        if event.outcome != "done":
            return
        self._never[event.message] = event
        if event.message in self._places:
            self.fail(f"message {event.message} was delivered, but a broker reported it as recalled", event)

    def _is_there(self, message: int) -> None:
        self._to_come.pop(message, None)
        self._recalling.pop(message, None)

    def _arrives(self, event: Received | Stored) -> None:
        message = event.message
        sending = self._waiting.pop(message, None)
        if message in self._never:
            before = self._never[message]
            how = "refused" if isinstance(before, Sent) else "recalled"
            self.fail(f"message {message} was {how}, and is delivered", before, event)
        elif sending is not None:
            self._is_there(message)
            waited = event.at - sending.at
            self._latest_s = max(self._latest_s, waited - sending.due_in)
            if waited < self.shortest(sending.due_in) and sending.at > self._unsure_before:
                sentence = f"message {message} had a delay of {sending.due_in:.2f} s but arrived after {waited:.2f} s"
                self.fail(sentence, sending, event)
        elif message not in self._places:
            return  # the message belongs to another workload
        if twice := self._places.second(event):
            self.fail(twice, event)

    def awaited(self) -> str | None:
        return f"message {next(iter(self._to_come))} has not arrived" if self._to_come else None

    def finish(self) -> Verdict:
        for message, sent in self._to_come.items():
            self.fail(f"message {message} was acknowledged and never arrived", sent)
        numbers = {"received": len(self._places), "recalled": len(self._never), "latest_s": self._latest_s}
        sentence = f"{len(self._places):,} messages arrived once each, none early, max {self._latest_s:.1f} s late"
        return self.verdict(sentence, numbers, has_evidence=len(self._places) > 0)
