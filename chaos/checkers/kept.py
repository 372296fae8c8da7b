"""Checks that held topics keep their dead letters, repeat nothing that is finished, and do not pin the log."""

from __future__ import annotations

from typing import ClassVar, Final

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import (
    Acknowledging,
    DeadLettered,
    Dismissed,
    Ended,
    Event,
    Failed,
    LogSeen,
    Received,
    Resent,
    Sent,
    Settled,
    Unsubscribed,
)

SHORTEN_S: Final = 25.0
"""How long a log may stay too long once only a few messages are needed. Retention decides every 10 s."""


class Kept(Checker):
    """Checks what `Delivery` leaves open for held topics. The run must end by resending or dismissing dead letters."""

    name: ClassVar[str] = "kept"

    def __init__(self, shorten_s: float = SHORTEN_S) -> None:
        super().__init__()
        self._shorten_s = shorten_s
        self._settled: Settled | None = None
        self._has_ended = False
        self._dead: dict[tuple[str, int], DeadLettered] = {}
        self._finished: set[tuple[str, int]] = set()
        self._repeatable: set[tuple[str, int]] = set()
        """What a new group replays, and what has failed: a fault can store a retry or a dead letter twice."""
        self._retried: set[int] = set()
        """The messages whose send was retried. An attempt that arrives after the deduplication window is stored too."""

    def feed(self, event: Event) -> None:
        settled = self._settled
        match event:
            case Settled():
                self._settled = event
            case Sent() if event.may_be_retried:
                self._retried.add(event.message)
            case Acknowledging():
                self._finished.add((event.group, event.message))
            case Unsubscribed() if settled is None or not settled.is_work_queue:
                self._repeatable |= {each for each in self._finished if each[0] == event.group}
            case Received() if settled is not None and (event.group, event.message) not in self._repeatable:
                if (event.group, event.message) in self._finished and event.message not in self._retried:
                    self.fail(f"message {event.message} was finished, and is delivered again ({event.group})", event)
            case Failed():
                self._repeatable.add((event.group, event.message))
            case DeadLettered():
                self._dead[event.group, event.message] = event
                self._repeatable.add((event.group, event.message))
            case Resent() | Dismissed():
                self._dead.pop((event.group, event.message), None)
            case LogSeen() if event.excess and settled is not None:
                if event.at > settled.at + self._shorten_s:
                    self.fail(f"a log stays {event.excess} bytes too long, although few messages are needed", event)
            case Ended():
                self._has_ended = True
                for (group, number), letter in self._dead.items():
                    self.fail(f"dead letter {number} is gone, and was neither resent nor dismissed ({group})", letter)
            case _:
                pass

    def awaited(self) -> str | None:
        return None if self._has_ended else "the operator has not finished"

    def finish(self) -> Verdict:
        return self.verdict("what was needed was kept, and nothing else", {}, has_evidence=self._has_ended)
