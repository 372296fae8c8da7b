"""The checkers of POP, on histories of a few events."""

from __future__ import annotations

from typing import Any

from chaos.checkers.delivery import PopDelivery
from chaos.checkers.pop_order import PopOrder
from chaos.checkers.pop_visibility import PopVisibility
from chaos.checkers.verdict import Checker
from chaos.history import (
    Acknowledged,
    Acknowledging,
    Event,
    Outcome,
    Overfull,
    Prolonged,
    Prolonging,
    Received,
    Removed,
    Sending,
    Sent,
)


def got(at: float, message: int = 1, by: str = "c1", **changes: Any) -> Received:
    """Return a delivery with an invisible time of two seconds."""
    fields = {"topic": "T", "queue": 0, "offset": message, "invisible_for": 2.0, **changes}
    return Received(at, by, message, "G", **fields)


def acknowledge(at: float, message: int = 1, by: str = "c1", outcome: Outcome = "done") -> tuple[Event, ...]:
    """Return an acknowledgement whose response arrives after 0.1 s."""
    return Acknowledging(at, by, message, "G"), Acknowledged(at + 0.1, by, message, "G", outcome)


def prolong(at: float, seconds: float, outcome: Outcome = "done") -> tuple[Event, ...]:
    return Prolonging(at, "c1", 1, "G"), Prolonged(at, "c1", 1, "G", outcome, seconds)


def broken(checker: Checker, *events: Event | tuple[Event, ...]) -> list[str]:
    """Feed a history to the checker and return its result."""
    for each in events:
        for event in each if isinstance(each, tuple) else (each,):
            checker.feed(event)
    verdict = checker.finish()
    assert (verdict.outcome == "broken") == bool(verdict.violations)
    return [violation.sentence for violation in verdict.violations]


# Visibility


def seen(*events: Event | tuple[Event, ...]) -> list[str]:
    return broken(PopVisibility("G"), *events)


def test_a_message_is_redelivered_after_its_invisible_time() -> None:
    assert seen(got(0), got(2.0, times=1, by="c2"), acknowledge(2.5, by="c2")) == []
    assert seen(got(0), got(1.9, times=1, by="c2")) == [
        "message 1 is redelivered 0.100 s before its invisible time ends"
    ]


def test_a_return_is_counted_unless_a_smaller_ordered_pop_came_between() -> None:
    again = got(0), got(2.0, times=0, by="c2")
    assert seen(*again) == ["message 1 had redelivery count 0, and next 0"]
    assert broken(PopVisibility("G", is_ordered=True), *again) == []


def test_a_retried_send_may_be_stored_again_once_retention_has_deleted_it() -> None:
    once, retried = Sent(0, "p", 1, "done"), Sent(0, "p", 1, "done", attempts=2)
    finished, copy = (got(0), *acknowledge(1)), got(9, offset=6)
    assert seen(retried, finished, Removed(5, "all", 1), copy) == []
    assert seen(once, finished, Removed(5, "all", 1), copy)
    assert seen(retried, finished, copy)


def test_an_acknowledged_message_is_never_redelivered() -> None:
    assert seen(got(0), acknowledge(1), got(9, times=1)) == [
        "message 1 is redelivered, although it was acknowledged in time at 1.100 s"
    ]


def test_an_acknowledgement_without_success_in_time_proves_nothing() -> None:
    for ending in (acknowledge(1, outcome="unknown"), acknowledge(1.95), acknowledge(1, by="c2")):
        assert seen(got(0), ending, got(2.5, times=1)) == []
    assert PopVisibility("G").finish().outcome == "unknown"


def test_a_late_response_proves_nothing() -> None:
    assert seen(got(0), acknowledge(1), got(9, invisible_for=0)) == []


def test_clocks_may_differ() -> None:
    checker = PopVisibility("G")
    checker.clocks_differ, checker.early_seconds = 0.1, 0.2
    assert broken(checker, got(0), got(1.65, times=1), got(3.2, times=2)) == [
        "message 1 is redelivered 0.050 s before its invisible time ends"
    ]


def test_each_return_is_counted_once() -> None:
    assert seen(got(0), got(3, times=0)) == ["message 1 had redelivery count 0, and next 0"]
    assert seen(got(0), got(3, times=2)) == ["message 1 had redelivery count 0, and next 2"]
    assert seen(got(0), got(4.5, times=2)) == [], "the answer to another pop may have got lost"


def test_the_time_can_be_prolonged_and_cut_short() -> None:
    assert seen(got(0), prolong(1, 5), got(3, times=1)) == [
        "message 1 is redelivered 3.000 s before its invisible time ends"
    ]
    assert seen(got(0), prolong(1, 0.1), got(1.2, times=1)) == []
    assert seen(got(0), prolong(1, 5, "unknown"), got(1.2, times=1)) == []
    assert seen(got(0), prolong(1, 5), acknowledge(4), got(9, times=1)) != []


# Order


def ordered(*events: Event | tuple[Event, ...]) -> list[str]:
    return broken(PopOrder("G"), *events)


def test_a_queue_waits_for_what_is_out() -> None:
    assert ordered(got(0), got(1, 2, "c2")) == [
        "queue 0 gives message 2 at offset 2 while message 1 at offset 1 is in flight"
    ]
    assert ordered(got(0), got(1, 2, "c2", queue=1)) == []
    assert ordered(got(0), got(0, 2), acknowledge(1), got(1.5, 3, "c2")) == [
        "queue 0 gives message 3 at offset 3 while message 2 at offset 2 is in flight"
    ]
    assert ordered(got(0), got(0, 2), acknowledge(1), acknowledge(1, 2), got(1.5, 3, "c2")) == []
    assert ordered(got(0), got(2, 1, "c2", times=1), acknowledge(3, by="c2"), got(4, 2)) == []


def test_no_message_is_passed_over() -> None:
    assert ordered(got(0, 2), acknowledge(1, 2), got(1.5, 1)) == [
        "message 1 at offset 1 comes after the one at offset 2"
    ]
    assert ordered(got(0, 2), acknowledge(1, 2), got(1.5, 1, times=1)) == [], "the first answer may have got lost"
    both = got(0), got(0, 2), got(0, 3)
    assert ordered(*both, got(3, 1, "c2", times=1), acknowledge(4, by="c2"), got(5, 2)) == [], "it had come before"


def test_an_ordered_message_can_be_held_longer() -> None:
    assert ordered(got(0), prolong(1, 5), got(3, 2, "c2")) != []
    assert ordered(got(0), prolong(1, 0.5), got(1.6, 2, "c2")) == []


# Delivery


LOST = "message 1 was neither acknowledged nor redelivered"


def delivered(*events: Event | tuple[Event, ...]) -> list[str]:
    return broken(PopDelivery("G", "T"), *events)


def send(outcome: Outcome = "done") -> tuple[Event, ...]:
    return Sending(0, "p", 1, "T"), Sent(0, "p", 1, outcome, 0, 1)


def test_a_stored_message_must_arrive() -> None:
    assert delivered(send()) == ["message 1 has never reached the group"]
    assert delivered(send("unknown")) == delivered(send("refused")) == []
    assert delivered(send(), got(1), acknowledge(1)) == []
    sending, sent = send()
    assert delivered(sending, got(1), acknowledge(1), sent) == [], "the consumer was faster than the answer"


def test_an_unacknowledged_message_must_be_redelivered() -> None:
    assert delivered(send(), got(1)) == [LOST]
    assert delivered(send("unknown"), got(1), acknowledge(1, outcome="refused")) == [LOST]
    assert delivered(send(), got(1), acknowledge(1, outcome="unknown")) == []
    assert delivered(send(), got(1), acknowledge(1, outcome="unknown"), got(3)) == [LOST]


def test_retention_is_an_excuse() -> None:
    assert delivered(send(), Removed(1, "all", 1)) == []
    assert delivered(send(), Removed(1, "all", 2)) != []
    assert delivered(send(), Overfull(1, "all")) == []


def test_a_message_that_was_handed_out_outlives_its_first_copy() -> None:
    assert delivered(send(), got(1), Removed(2, "all", 1)) == [LOST]
    assert broken(PopDelivery("G", "T", is_ordered=True), *send(), got(1), Removed(2, "all", 1)) == []
    later = Sending(2, "p", 2, "T")
    assert delivered(send(), got(1), later, Removed(9, "all", 1), Removed(9, "all", 2)) == []


def test_a_run_can_wait_for_what_is_missing() -> None:
    checker = PopDelivery("G", "T")
    sending, sent = send()
    checker.feed(sending)
    assert checker.awaited() == "the send of message 1 has no outcome yet"
    checker.feed(sent)
    assert checker.awaited() == "message 1 has never reached the group"
    for event in (got(1), *acknowledge(1)):
        checker.feed(event)
    assert checker.awaited() is None
