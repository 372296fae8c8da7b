"""The delivery checker on hand-written histories of a group that an operator observes."""

from __future__ import annotations

from chaos.checkers.delivery import Delivery
from chaos.history import (
    Acknowledged,
    Acknowledging,
    Configured,
    DeadLettered,
    Event,
    Expired,
    Failed,
    Hidden,
    Interrupted,
    Joined,
    LagSeen,
    Limited,
    Overfull,
    Purged,
    Purging,
    Received,
    Removed,
    Resent,
    Rewound,
    Sending,
    Sent,
    Settled,
    Subscribed,
    Unsubscribed,
)

BEGIN = Limited(0, "operator", "G", 1), Subscribed(0, "c", "G")
END = LagSeen(99, "operator", "G", 0)
FAILED, DEAD = Failed(1, "c", 1, "G"), DeadLettered(2, "operator", 1, "G")


def send(message: int = 1, tag: str = "red") -> tuple[Event, ...]:
    return Sending(0, "p", message, "T", tag=tag), Sent(0, "p", message, "done", 0, message)


def consume(at: float, message: int = 1, group: str = "G", topic: str = "T") -> tuple[Event, ...]:
    return (
        Received(at, "c", message, group, topic, -1, -1),
        Acknowledging(at, "c", message, group),
        Acknowledged(at, "c", message, group, "done"),
    )


def violations(*events: Event, tag: str = "") -> list[str]:
    checker = Delivery("G", "T", tag=tag, is_ordered=True, is_operated=True)
    for event in events:
        checker.feed(event)
    return [violation.sentence.removesuffix(" (G)") for violation in checker.finish().violations]


def test_matching_messages_are_due_from_the_first_request_on() -> None:
    assert violations(*send(), *BEGIN, END) == []
    assert violations(*BEGIN, *send(tag="blue"), END, tag="red") == []
    assert violations(*BEGIN, *send(), *consume(1, group="other"), END) == ["message 1 has never reached the group"]
    assert violations(*BEGIN, *send(), FAILED, END) == ["message 1 was neither acknowledged nor redelivered"]


def test_one_of_two_acknowledgements_finishes_a_message() -> None:
    both = [Acknowledging(1, name, 1, "G") for name in "ab"]
    outcomes = Acknowledged(2, "a", 1, "G", "refused"), Acknowledged(2, "b", 1, "G", "done")
    assert violations(*BEGIN, *send(), *both, *outcomes, END) == []


def test_a_dead_letter_needs_enough_real_failures() -> None:
    crash = Interrupted(1, "c", "G")
    too_soon = ["message 1 is a dead letter after at most 1 failures, with 1 retries"]
    assert violations(*BEGIN, *send(), FAILED, FAILED, DEAD, END) == []
    assert violations(*BEGIN, *send(), FAILED, crash, DEAD, END) == []
    assert violations(*BEGIN, *send(), FAILED, DEAD, END) == too_soon
    assert violations(*BEGIN, crash, *send(), FAILED, DEAD, END) == too_soon, "the crash was before the send"


def test_a_resent_message_is_due_again() -> None:
    dead, resent = (*BEGIN, *send(), FAILED, FAILED, DEAD), Resent(5, "operator", 1, "G", since=3)
    assert violations(*dead, resent, END) == ["message 1 was resent but has not arrived"]
    assert violations(*dead, resent, *consume(6), END) == violations(*dead, *consume(4), resent, END) == []


def test_a_reset_makes_the_retained_messages_from_its_offset_due_again() -> None:
    consumed = *BEGIN, *send(1), *send(2), *consume(1, 1), *consume(1, 2)
    reset = Rewound(5, "operator", "G", queue=0, offset=2, since=3)
    assert violations(*consumed, reset, END) == ["message 2 has not arrived after a reset"]
    assert violations(*consumed, reset, *consume(6, 2), END) == []
    assert violations(*consumed, Removed(2, "all", 2), reset, END) == []


def test_the_lag_of_an_idle_group_equals_what_then_arrives() -> None:
    def after(lag: int, tag: str = "") -> list[str]:
        idle = LagSeen(1, "operator", "G", lag, is_idle=True)
        return violations(*BEGIN, *send(1), *send(2), idle, *consume(2, 1), *consume(2, 2), END, tag=tag)

    assert after(2) == []
    assert after(1) == ["the lag was 1, and then 2 unfinished messages arrived"]
    assert after(3) == ["the lag was 3, and then only 2 messages arrived"]
    assert after(3, tag="red") == [], "the lag includes the messages that do not match"


def test_a_message_that_expires_unread_must_be_counted() -> None:
    deleted = *BEGIN, *send(1), *send(2), *consume(1, 1), Removed(2, "all", 1), Removed(2, "all", 2), END
    assert violations(*deleted, Expired(99, "all", "G", 1)) == []
    assert violations(*deleted, Expired(99, "all", "G", 0)) == ["1 messages expired unread, and 0 were counted"]


def test_the_lag_must_end_at_zero() -> None:
    assert violations(*BEGIN, LagSeen(1, "operator", "G", 4)) == ["the lag stays at 4"]
    assert violations(*BEGIN) == ["no lag was reported"]


def test_a_held_message_stays_due_unless_it_is_purged_or_the_disk_is_full() -> None:
    held = Configured(0, "operator", True, 1.0, 0), *BEGIN, *send()
    for gone in (Removed(5, "all", 1), Hidden(5, "all", 1, False)):
        assert violations(*held, gone, END) == ["message 1 has never reached the group"]
    assert violations(*held, Overfull(4, "all"), Removed(5, "all", 1), END) == []
    assert violations(*held, Removed(4, "all", 1), Overfull(5, "all"), END) == []
    assert violations(*held, Purging(4, "operator"), Hidden(5, "all", 1, True), Expired(9, "all", "G", 0), END) == []


def test_only_old_or_purged_messages_are_hidden_and_they_stay_hidden() -> None:
    sent = Configured(0, "operator", False, 4.0, 0), *BEGIN, *send()
    for is_purged in (False, True):
        early = Hidden(3, "all", 1, is_purged)
        assert violations(*sent, early, END) == ["message 1 is hidden after 3.00 s, without a purge"]
    hidden = Hidden(5, "all", 1, False)
    assert violations(*sent, Joined(4, "c", "G"), hidden, *consume(7), END) == []
    again = ["message 1 was hidden before c started, which has received it"]
    assert violations(*sent, hidden, Joined(6, "c", "G"), *consume(7), END) == again
    assert violations(*sent, Interrupted(2, "b", "G"), hidden, Joined(6, "c", "G"), *consume(7), END) == again
    trimmed = hidden, Removed(5, "all", 1), Joined(6, "c", "G"), *consume(7), END
    repeated = Sent(1, "p", 1, "done", attempts=2)
    assert violations(*sent, *trimmed) == again
    assert violations(*sent, repeated, hidden, Joined(6, "c", "G"), *consume(7), END) == again
    assert violations(*sent, repeated, *trimmed) == []
    returned = Joined(6, "c", "G"), *consume(7, topic="%RETRY%G"), END
    assert violations(*sent, hidden, *returned) == []
    assert violations(*sent, Purging(4, "operator"), Hidden(5, "all", 1, True), *returned) == again
    assert violations(*sent, *consume(1), Purged(3, "operator", 2), END) == ["message 1 has survived a purge"]
    elsewhere = Sending(1, "p", 1, "other"), Sent(1, "p", 1, "done")
    assert violations(*BEGIN, *elsewhere, Purged(3, "operator", 2), END) == []


def test_a_group_keeps_its_rate() -> None:
    def arriving_at(at: float) -> list[str]:
        events = [event for number in range(1, 11) for event in (*send(number), *consume(at, number))]
        return violations(Configured(0, "operator", False, 0.0, 2), *BEGIN, *events, END)

    assert arriving_at(2.0) == []
    assert arriving_at(1.5) == ["10 messages have arrived in 1.5 s, at a rate of 2"]


def test_a_deleted_group_is_due_only_what_is_sent_after_it_is_made_again() -> None:
    deleted = *BEGIN, *send(1), Unsubscribed(1, "operator", "G"), *send(2)
    assert violations(*deleted, *BEGIN, END) == []
    assert violations(*deleted, *BEGIN, *send(3), END) == ["message 3 has never reached the group"]


def test_messages_after_a_group_has_caught_up_are_not_part_of_its_idle_lag() -> None:
    idle = *BEGIN, *send(1), LagSeen(1, "operator", "G", 1, True), *consume(2, 1)
    later = *send(2), *consume(4, 2), END
    assert violations(*idle, Settled(3, "operator", False), *later) == []
    assert violations(*idle, *later) == ["the lag was 1, and then 2 unfinished messages arrived"]
