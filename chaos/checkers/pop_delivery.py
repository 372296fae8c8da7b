"""Checks at-least-once delivery for consumer groups that use POP."""

from __future__ import annotations

from typing import ClassVar

from attrs import define

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Acknowledged, Acknowledging, Event, Overfull, Received, Removed, Sending, Sent


@define(eq=False)
class _Open:
    """A message that no consumer has acknowledged yet."""

    event: Event
    """The latest event about the message."""
    since: int
    """The number of the most recently sent message at the time of `event`. Messages are numbered in send order."""
    is_stored: bool = False
    is_ending: bool = False
    """Whether an acknowledgement is in flight."""


class PopDelivery(Checker):
    """Checks that a POP consumer group receives every stored message, and receives it again until it is acknowledged.

    Messages that retention has deleted are exempt. The check assumes that, at the end of a run, the consumers
    acknowledge every message that they receive.
    """

    name: ClassVar[str] = "pop-delivery"

    def __init__(self, group: str, topic: str, *, is_ordered: bool = False) -> None:
        """Create a checker for the messages that `group` pops from `topic`.

        Set `is_ordered` if the group uses ordered POP, which redelivers from the original queue instead of a retry
        topic.
        """
        super().__init__()
        self._is_ordered = is_ordered
        self._group = group
        self._topic = topic
        self._open: dict[int, _Open] = {}
        self._newest = 0
        self._newest_removed = 0
        self._done = 0

    def feed(self, event: Event) -> None:
        match event:
            case Sending(topic=self._topic):
                self._newest = max(self._newest, event.message)
                self._open[event.message] = _Open(event, self._newest)
            case Sent():
                self._sent(event)
            case Received(group=self._group) if self.shortest(event.invisible_for) > 0:
                # Track it even if it was acknowledged before, since that acknowledgement may have been lost.
                self._open[event.message] = _Open(event, self._newest, is_stored=True)
            case Acknowledging(group=self._group) | Acknowledged(group=self._group):
                self._acknowledge(event)
            case Removed():
                self._remove(event.message)
            case Overfull():
                self._open.clear()
            case _:
                pass

    def _sent(self, event: Sent) -> None:
        message = self._open.get(event.message)
        if message is None or message.is_stored:
            return  # it belongs to another topic, or was received before the send returned
        message.event, message.is_stored = event, event.outcome == "done"
        if event.outcome == "refused":
            del self._open[event.message]

    def _acknowledge(self, event: Acknowledging | Acknowledged) -> None:
        message = self._open.get(event.message)
        if message is None:
            return
        if isinstance(event, Acknowledging):
            message.is_ending = True
        elif event.outcome == "refused":
            message.is_ending = False
        elif message.is_ending:
            del self._open[event.message]
            self._done += 1

    def _remove(self, number: int) -> None:
        message = self._open.get(number)
        if message is not None and (self._is_ordered or not isinstance(message.event, Received)):
            del self._open[number]
        self._newest_removed = max(self._newest_removed, number)

    def _is_due(self, message: _Open) -> bool:
        # A message is re-appended for redelivery after its last receipt. Retention may have deleted that copy too, if
        # it has deleted a message that was sent later.
        is_removed = isinstance(message.event, Received) and self._newest_removed > message.since
        return message.is_stored and not message.is_ending and not is_removed

    def awaited(self) -> str | None:
        for number, message in self._open.items():
            if isinstance(message.event, Sending):
                return f"the send of message {number} has no outcome yet"
            if self._is_due(message):
                return _lost(number, message)
        return None

    def finish(self) -> Verdict:
        for number, message in self._open.items():
            if self._is_due(message):
                self.fail(_lost(number, message), message.event)
        sentence = f"{self._done} messages were received and acknowledged, and none is missing"
        return self.verdict(sentence, {"acknowledged": self._done}, has_evidence=bool(self._done))


def _lost(number: int, message: _Open) -> str:
    if isinstance(message.event, Received):
        return f"message {number} was neither acknowledged nor redelivered"
    return f"message {number} has never reached the group"
