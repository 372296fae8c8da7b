"""Checks that a consumer group resumes at its committed offsets, also after a failover."""

from __future__ import annotations

from typing import ClassVar

from attrs import Factory, define

from chaos.checkers.column import EMPTY, Column
from chaos.checkers.readers import Queue, SequentialReadChecker
from chaos.checkers.verdict import Verdict
from chaos.history import Acknowledged, Event, Received, Removed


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
        self._previous = Column()
        """For each message, the one that the group received before it from the same queue."""
        self._removed = Column()
        self._commits = 0
        self._again = 0

    def feed(self, event: Event) -> None:
        super().feed(event)
        match event:
            case Received(group=self._group):
                self._received(event)
            case Acknowledged(group=self._group):
                place = self._places[self._queue_of[event.by]]
                if event.outcome != "done" or event.is_retried:
                    place.late[place.received.offset + 1] = place.received
                if event.outcome == "done":
                    place.committed = place.received
                    self._commits += 1
            case Removed():
                self._removed[event.message] = 1

    def _received(self, event: Received) -> None:
        queue = event.topic, event.queue
        self._queue_of[event.by] = queue
        place = self._places.get(queue)
        highest = self.reads_on(event)
        if place is None:
            place = self._places[queue] = _Place(event)
        elif (late := self._late_commit_before(event, place)) is not None:
            place.committed = late
        elif place.committed is not None and event.offset <= place.committed.offset:
            sentence = (
                f"offset {event.offset} of queue {event.queue} is redelivered after commit {place.committed.offset}"
            )
            self.fail(sentence, place.committed, event)
        if event.offset > highest >= 0:
            self._previous[event.message] = place.received.message
        self._again += event.offset <= highest
        place.received = event

    def _late_commit_before(self, event: Received, place: _Place) -> Received | None:
        """Return the late commit, if any, after which the group would resume at this message."""
        previous = self._previous[event.message]
        if previous == EMPTY or self._removed[previous] == EMPTY:
            return place.late.get(event.offset)
        # Retention has deleted the messages before this one, so a pull from any of their offsets moves on to it.
        offsets = [offset for offset in place.late if offset <= event.offset]
        return place.late[max(offsets)] if offsets else None

    def finish(self) -> Verdict:
        sentence = f"none of {self._commits:,} committed offsets went back; {self._again:,} messages were redelivered"
        return self.verdict(
            sentence, {"commits": self._commits, "redelivered": self._again}, has_evidence=self._commits > 0
        )
