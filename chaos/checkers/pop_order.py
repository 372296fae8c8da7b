"""Checks that ordered POP delivers no further message from a queue while an earlier one is unacknowledged."""

from __future__ import annotations

from typing import ClassVar

from attrs import define

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Acknowledging, Event, Prolonged, Prolonging, Received

Queue = tuple[str, int]


@define(eq=False)
class _InFlight:
    received: Received
    since: float
    invisible_for: float
    """The message's invisible time in seconds, counted from the time `since`."""


class PopOrder(Checker):
    """Checks that ordered POP delivers the messages of each queue in order.

    Two messages of a queue may be in flight (delivered but unacknowledged) together only if the same POP response
    contained both. First deliveries must come in offset order.
    """

    name: ClassVar[str] = "pop-order"

    def __init__(self, group: str) -> None:
        super().__init__()
        self._group = group
        self._in_flight: dict[Queue, dict[int, _InFlight]] = {}
        """The in-flight messages of each queue, by message number."""
        self._queues: dict[int, Queue] = {}
        """The queue of each in-flight message."""
        self._latest: dict[Queue, Received] = {}
        """The delivery with the highest offset in each queue."""
        self._received = 0
        self._given: set[int] = set()
        """The numbers of the messages that the group has received at least once.

        This set tells first deliveries from redeliveries. The redelivery count cannot, because ordered POP may reset it
        to 0.
        """

    def feed(self, event: Event) -> None:
        match event:
            case Received(group=self._group) if self.shortest(event.invisible_for) > 0:
                self._take(event)
            case Acknowledging(group=self._group):
                # From here on, only the broker knows whether the message is still in flight.
                held = self._find(event)
                if held is not None:
                    self._remove(event.message)
            case Prolonging(group=self._group):
                self._prolong(event, 0.0)
            case Prolonged(group=self._group, outcome="done"):
                self._prolong(event, event.invisible_for)
            case _:
                pass

    def _find(self, event: Acknowledging | Prolonging | Prolonged) -> _InFlight | None:
        queue = self._queues.get(event.message)
        held = None if queue is None else self._in_flight[queue][event.message]
        return held if held is not None and held.received.by == event.by else None

    def _remove(self, message: int) -> None:
        del self._in_flight[self._queues.pop(message)][message]

    def _prolong(self, event: Prolonging | Prolonged, seconds: float) -> None:
        held = self._find(event)
        if held is not None:
            held.since, held.invisible_for = event.at, seconds

    def _take(self, event: Received) -> None:
        queue = event.topic, event.queue
        others = self._in_flight.setdefault(queue, {})
        for message, other in list(others.items()):
            first = other.received
            if (first.by, first.at) == (event.by, event.at):
                continue
            if event.at < other.since + self.shortest(other.invisible_for):
                self.fail(
                    f"queue {event.queue} gives message {event.message} at offset {event.offset} while message "
                    f"{message} at offset {first.offset} is in flight",
                    first,
                    event,
                )
            self._remove(message)
        latest = self._latest.get(queue)
        if latest is None or event.offset > latest.offset:
            self._latest[queue] = event
        elif not event.times and event.message not in self._given and event.offset < latest.offset:
            sentence = f"message {event.message} at offset {event.offset} comes after the one at offset {latest.offset}"
            self.fail(sentence, latest, event)
        others[event.message] = _InFlight(event, event.at, event.invisible_for)
        self._queues[event.message] = queue
        self._given.add(event.message)
        self._received += 1

    def finish(self) -> Verdict:
        sentence = f"{self._received} messages arrived in queue order"
        return self.verdict(sentence, {"received": self._received}, has_evidence=bool(self._received))
