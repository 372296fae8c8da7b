"""Checks POP's invisible time: a popped message stays hidden, and is not redelivered if acknowledged while hidden."""

from __future__ import annotations

from typing import ClassVar, Final

from attrs import define

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Acknowledged, Event, Prolonged, Prolonging, Received, Removed, Sent

SHORTEST_S: Final = 0.001


@define(eq=False)
class _Delivery:
    """The latest delivery of a message."""

    received: Received
    since: float
    invisible_for: float
    """The message's invisible time in seconds, counted from the time `since`. An earlier redelivery is a violation."""


class PopVisibility(Checker):
    """Checks that a message is never redelivered if it was acknowledged within its invisible time.

    Other messages may be redelivered once their invisible time has ended. Their redelivery counts are checked too.
    """

    name: ClassVar[str] = "pop-visibility"

    def __init__(self, group: str, *, is_ordered: bool = False) -> None:
        """Create a checker for the consumer group `group`. Set `is_ordered` if the group uses ordered POP.

        All consumers in the group must use the same invisible time.
        """
        super().__init__()
        self._group = group
        self._returns_min = 0 if is_ordered else 1
        """The minimum by which a redelivery must raise the redelivery count. It is 0 for ordered pops, which can reset
        the count."""
        self._deliveries: dict[int, _Delivery] = {}
        """The latest delivery of each message that may still be redelivered."""
        self._done_at: dict[int, float] = {}
        """For each message that was acknowledged within its invisible time, the time of the acknowledgement."""
        self._retried: set[int] = set()
        """The messages whose send may have been retried."""
        self._ambiguous: set[int] = set()
        """Those of them that retention has deleted. A late retry is then stored again, and looks like a redelivery."""
        self._returns = 0

    def feed(self, event: Event) -> None:
        match event:
            case Sent() if event.may_be_retried:
                self._retried.add(event.message)
            case Removed() if event.message in self._retried:
                self._ambiguous.add(event.message)
            case Received() if event.message in self._ambiguous:
                pass
            case Received(group=self._group) if self.shortest(event.invisible_for) > 0:
                self._received(event)
            case Prolonging(group=self._group):
                # Until the response arrives, either the old or the new invisible time may apply.
                self._prolong(event, 0.0)
            case Prolonged(group=self._group, outcome="done"):
                self._prolong(event, event.invisible_for)
            case Acknowledged(group=self._group, outcome="done"):
                delivery = self._deliveries.get(event.message)
                if delivery is not None and delivery.received.by == event.by and event.at <= self._until(delivery):
                    del self._deliveries[event.message]
                    self._done_at[event.message] = event.at
            case _:
                pass

    def _until(self, delivery: _Delivery) -> float:
        """Return the earliest time at which the message may be redelivered."""
        return delivery.since + self.shortest(delivery.invisible_for)

    def _prolong(self, event: Prolonging | Prolonged, seconds: float) -> None:
        delivery = self._deliveries.get(event.message)
        if delivery is not None and delivery.received.by == event.by:
            delivery.since, delivery.invisible_for = event.at, seconds

    def _received(self, event: Received) -> None:
        done_at = self._done_at.pop(event.message, None)
        if done_at is not None:
            sentence = (
                f"message {event.message} is redelivered, although it was acknowledged in time at {done_at:.3f} s"
            )
            self.fail(sentence, event)
        before = self._deliveries.get(event.message)
        if before is not None:
            self._returns += 1
            self._compare(before, event)
        self._deliveries[event.message] = _Delivery(event, event.at, event.invisible_for)

    def _compare(self, before: _Delivery, event: Received) -> None:
        """Check that the redelivery `event` is not early and has a plausible redelivery count.

        `before` is the previous delivery. The count may rise by more than one, since POP responses can be lost.
        """
        first = before.received
        late = event.at - self._until(before)
        if late < 0:
            self.fail(
                f"message {event.message} is redelivered {-late:.3f} s before its invisible time ends", first, event
            )
            return
        returns = event.times - first.times
        lost_max = late / max(self.shortest(first.invisible_for), SHORTEST_S)
        if not self._returns_min <= returns <= 1 + lost_max:
            sentence = f"message {event.message} had redelivery count {first.times}, and next {event.times}"
            self.fail(sentence, first, event)

    def finish(self) -> Verdict:
        done = len(self._done_at)
        sentence = (
            f"{done} messages acknowledged in time were not redelivered; {self._returns} redeliveries, none early"
        )
        return self.verdict(sentence, {"acknowledged": done, "returns": self._returns}, has_evidence=bool(done))
