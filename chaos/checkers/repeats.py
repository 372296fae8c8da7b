"""Checks that a group of push consumers receives a message again only after a failure."""

from __future__ import annotations

from typing import ClassVar, Final

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Event, Interrupted, Received, Sending, Sent

CALL_S: Final = 5.0
"""The longest receive call. A failure during the call that delivers a message can also cause its repeat."""


class RepeatsExplained(Checker):
    """Requires an `Interrupted` event for each repeat in a group whose listeners never fail."""

    name: ClassVar[str] = "repeats"

    def __init__(self, group: str, topic: str) -> None:
        super().__init__()
        self._group = group
        self._topic = topic
        self._uncertain: set[int] = set()
        """The messages whose send is in flight or was retried, so that they may be stored twice."""
        self._first: dict[int, Received] = {}
        self._interrupted_at = -CALL_S
        self._explained = 0

    def feed(self, event: Event) -> None:
        match event:
            case Sending(topic=self._topic):
                self._uncertain.add(event.message)
            case Sent() if not event.may_be_retried:
                self._uncertain.discard(event.message)
            case Interrupted(group=self._group):
                self._interrupted_at = event.at
            case Received(group=self._group):
                first = self._first.setdefault(event.message, event)
                if first is event:
                    return
                if event.message in self._uncertain or self._interrupted_at > first.at - CALL_S:
                    self._explained += 1
                else:
                    self.fail(f"message {event.message} is repeated, although nothing has failed", first, event)
            case _:
                pass

    def finish(self) -> Verdict:
        sentence = f"{len(self._first)} messages arrived, and a failure explains each of {self._explained} repeats"
        numbers: dict[str, float] = {"received": len(self._first), "repeats": self._explained}
        return self.verdict(sentence, numbers, has_evidence=bool(self._first))
