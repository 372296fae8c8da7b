"""Checks that messages arrive on time in a cluster without outages."""

from __future__ import annotations

from typing import ClassVar, Final

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Event, Received, Sending

LATE_S: Final = 2.0


class Deadlines(Checker):
    """Each message of `topic` arrives when it is due, and once more when its first invisible time has ended."""

    name: ClassVar[str] = "deadlines"

    def __init__(self, topic: str) -> None:
        super().__init__()
        self._topic = topic
        self._due: dict[int, tuple[float, str]] = {}
        self._returned = 0

    def feed(self, event: Event) -> None:
        for message in [message for message, (at, _what) in self._due.items() if event.at > at + LATE_S]:
            self.fail(f"the {self._due.pop(message)[1]} of message {message} is over {LATE_S:g} s late", event)
        if type(event) is Sending and event.topic == self._topic:
            self._due[event.message] = event.at + event.due_in, "delivery"
        elif type(event) is Received and self._due.pop(event.message, None) is not None:
            if event.times:
                self._returned += 1
            else:
                self._due[event.message] = event.at + event.invisible_for, "redelivery"

    def awaited(self) -> str | None:
        return next((f"the {what} of message {message}" for message, (_at, what) in self._due.items()), None)

    def finish(self) -> Verdict:
        if (missing := self.awaited()) is not None:
            self.fail(f"{missing} is missing")
        return self.verdict("all messages were on time", {"returned": self._returned}, has_evidence=self._returned > 0)
