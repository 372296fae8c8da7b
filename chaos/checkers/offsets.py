"""Checks that a consumer group resumes at its committed offsets, also after a failover."""

from __future__ import annotations

from typing import ClassVar, Final

from attrs import Factory, define

from chaos.checkers.readers import Queue, SequentialReadChecker
from chaos.checkers.verdict import Verdict
from chaos.history import Acknowledged, Acknowledging, Event, Received

REPEATED_S: Final = 0.1
"""An offset commit that took at least this many seconds may have been retried, and so may take effect twice."""


@define(eq=False)
class _Place:
    """The progress of a consumer group in one queue."""

    received: Received
    """The last message that the group received."""
    committed: Received | None = None
    """The last message whose offset was definitely committed."""
    late: dict[int, Received] = Factory(dict)
    """The commits that were retried or got no response, as {committed offset: last message before that offset}.

    Such a commit may still take effect after a later one, and so move the group's offset back.
    """
    begun_at: float = 0.0


class OffsetsKept(SequentialReadChecker):
    """Checks that a consumer group skips no message, and never receives a message below its committed offset.

    Each queue must have a single consumer. An `Acknowledged` event counts as an offset commit.
    """

    name: ClassVar[str] = "offsets"

    def __init__(self, group: str) -> None:
        super().__init__(group)
        self._places: dict[Queue, _Place] = {}
        self._queue_of: dict[str, Queue] = {}
        """The queue that each consumer reads, by consumer name."""
        self._commits = 0
        self._again = 0

    def feed(self, event: Event) -> None:
        match event:
            case Received(group=self._group):
                self._received(event)
            case Acknowledging(group=self._group):
                self._places[self._queue_of[event.by]].begun_at = event.at
            case Acknowledged(group=self._group):
                place = self._places[self._queue_of[event.by]]
                if event.outcome != "done" or event.at - place.begun_at >= REPEATED_S:
                    place.late[place.received.offset + 1] = place.received
                if event.outcome == "done":
                    place.committed = place.received
                    self._commits += 1
            case _:
                super().feed(event)

    def _received(self, event: Received) -> None:
        queue = event.topic, event.queue
        self._queue_of[event.by] = queue
        place = self._places.get(queue)
        highest = self.reads_on(event)
        if place is None:
            place = self._places[queue] = _Place(event)
        elif event.offset in place.late:
            place.committed = place.late[event.offset]
        elif place.committed is not None and event.offset <= place.committed.offset:
            sentence = (
                f"offset {event.offset} of queue {event.queue} is redelivered after commit {place.committed.offset}"
            )
            self.fail(sentence, place.committed, event)
        self._again += event.offset <= highest
        place.received = event

    def finish(self) -> Verdict:
        sentence = f"none of {self._commits:,} committed offsets went back; {self._again:,} messages were redelivered"
        return self.verdict(
            sentence, {"commits": self._commits, "redelivered": self._again}, has_evidence=self._commits > 0
        )
