"""The checker of handler calls on written histories, and the seeds that run its workload."""

from __future__ import annotations

from collections import Counter

import pytest

from chaos.checkers.handlers import MODES, Handled
from chaos.history import (
    Called,
    Consuming,
    DeadLettered,
    Event,
    MemberChange,
    MemberChanged,
    Returned,
    Sending,
    Sent,
    Warned,
)
from chaos.sim.full.plan import HANDLERS, draw_plan
from chaos.sim.full.run import FULL
from chaos.sim.scenario_file import read_scenario, write_scenario
from chaos.workloads.handlers import CHOICES

ORDERED = ["pull by key", "orderly", "pop by key", "orderly pop", "by key"]
STRICT = ["orderly", "orderly pop", "by key"]
KEYS = {1: "k", 2: "k", 3: "k", 4: "other"}


def checker_after(mode: str, *events: Event) -> Handled:
    """Feed a history in which the members a and b get the messages of `KEYS`, with one retry and a 100-byte buffer."""
    checker = Handled()
    checker.feed(Consuming(0, "G", mode, 1, 30.0 if "pop" in mode or mode == "by key" else 0.0, 100))
    for message, key in KEYS.items():
        checker.feed(Sending(0, key, message, "T", key=key))
        checker.feed(Sent(0, key, message, "done"))
    for event in (member(0, "a", "joined"), member(0, "b", "joined"), *events):
        checker.feed(event)
    return checker


def violations(mode: str, *events: Event) -> list[str]:
    return [each.sentence for each in checker_after(mode, *events).violations]


def member(at: float, name: str, what: MemberChange) -> MemberChanged:
    return MemberChanged(at, name, what)


def call(at: float, name: str, *messages: int, attempt: int = 0) -> Called:
    return Called(at, name, messages, (attempt,) * len(messages))


def handled(at: float, name: str, *messages: int, attempt: int = 0, fails: bool = False) -> tuple[Event, Event]:
    return call(at, name, *messages, attempt=attempt), Returned(at, name, messages, fails)


@pytest.mark.parametrize("mode", MODES)
def test_messages_that_are_handled_once_and_in_order_are_valid(mode: str) -> None:
    events = (*handled(1, "a", 4), *handled(2, "a", 1, 2), *handled(3, "a", 3), member(4, "b", "left"))
    assert checker_after(mode, *events).finish().outcome == "valid"


@pytest.mark.parametrize("mode", [*ORDERED, "broadcast"])
def test_a_skipped_message_is_reported(mode: str) -> None:
    assert violations(mode, *handled(1, "a", 1), call(2, "a", 3)) == ["k skips: a gets 3 before 2 is finished"]
    assert violations(mode, call(1, "a", 2, 1)) == ["k skips: a gets 2 before 1 is finished"]


@pytest.mark.parametrize("mode", ORDERED)
def test_only_calls_for_the_same_key_must_not_overlap(mode: str) -> None:
    assert violations(mode, call(1, "a", 1), call(2, "b", 1)) == ["k overlaps: b gets 1 while a has 1"]
    assert not violations(mode, call(1, "a", 1), call(2, "b", 4))


@pytest.mark.parametrize("mode", ["pull", "pop"])
def test_unordered_modes_may_skip_and_overlap(mode: str) -> None:
    assert not violations(mode, call(1, "a", 3), call(2, "b", 1))


@pytest.mark.parametrize(("text", "count"), [("order_by has no effect with pop=True", 0), ("pops are refused", 1)])
def test_pop_with_order_by_keeps_order_or_warns(text: str, count: int) -> None:
    assert len(violations("pop by key", Warned(1, "a", text), call(2, "a", 3))) == count


@pytest.mark.parametrize(("mode", "count"), [("pull by key", 0), *((mode, 1) for mode in STRICT)])
def test_only_some_modes_let_a_failed_message_be_overtaken(mode: str, count: int) -> None:
    assert len(violations(mode, *handled(1, "a", 1, fails=True), call(2, "a", 2))) == count


@pytest.mark.parametrize(
    ("what", "seconds", "count"),
    [("disconnected", 1, 1), ("disconnected", 7, 0), ("cut off", 7, 1), ("cut off", 16, 0)],
)
def test_a_call_may_overlap_only_after_its_lock_has_ended(what: MemberChange, seconds: float, count: int) -> None:
    events = call(1, "a", 1), member(2, "a", what), member(2 + seconds, "a", "back"), call(30, "b", 1)
    assert len(violations("by key", *events)) == count


def test_an_earlier_outage_excuses_no_overlap() -> None:
    assert violations("by key", member(1, "a", "cut off"), member(20, "a", "back"), call(30, "a", 1), call(31, "b", 1))


def test_a_member_that_is_cut_off_must_stop_starting_calls() -> None:
    assert not violations("by key", member(1, "a", "cut off"), call(4.5, "a", 1))
    assert not violations("by key", member(1, "a", "cut off"), member(2, "a", "leaderless"), call(7, "a", 1))
    assert violations("by key", member(1, "a", "cut off"), call(7, "a", 1)) == [
        "a starts a call more than 4 s after it was cut off"
    ]


@pytest.mark.parametrize("mode", [*STRICT, "pop"])
@pytest.mark.parametrize(("at", "what", "count"), [(1.1, "left", 1), (1.1, "killed", 0), (9, "killed", 1)])
def test_only_a_death_before_the_commit_excuses_a_repeat(mode: str, at: float, what: MemberChange, count: int) -> None:
    found = violations(mode, *handled(1, "a", 1), member(at, "a", what), call(20, "b", 1))
    assert len(found) == count and all("a had time to store the outcome" in each for each in found)


@pytest.mark.parametrize(("seconds", "count"), [(2, 1), (20, 0)])
def test_a_failover_repeats_nothing_unless_it_outlasts_the_lock(seconds: float, count: int) -> None:
    outage = member(1.1, "a", "leaderless"), member(1.1 + seconds, "a", "back")
    assert len(violations("by key", *handled(1, "a", 1), *outage, call(30, "b", 1))) == count


def test_repeats_after_a_kill_must_be_in_order() -> None:
    events = (*handled(1, "a", 1), *handled(1, "a", 2), member(1.1, "a", "killed"), *handled(9, "b", 1))
    assert not violations("by key", *events, *handled(9, "b", 2), call(10, "b", 3))
    assert violations("by key", *events, call(10, "b", 3)) == ["k skips: b gets 3 before 2 is finished"]


def test_a_failed_attempt_must_be_counted_after_a_clean_stop() -> None:
    events = (*handled(1, "a", 1, fails=True), member(2, "a", "left"))
    assert not violations("by key", *events, call(3, "b", 1, attempt=1))
    assert "had time to store the outcome" in violations("by key", *events, call(3, "b", 1))[0]


@pytest.mark.parametrize(("mode", "count"), [("by key", 1), ("pull", 1), ("pop", 0)])
def test_a_kill_costs_an_attempt_only_with_pop(mode: str, count: int) -> None:
    found = violations(mode, call(1, "a", 1), member(2, "a", "killed"), call(9, "b", 1, attempt=1))
    assert found == ["b gets message 1 with 1 earlier attempts, but it has failed 0 times"] * count


@pytest.mark.parametrize("mode", [*STRICT, "pull", "pop"])
def test_a_message_is_a_dead_letter_exactly_at_the_limit(mode: str) -> None:
    first, second = handled(1, "a", 1, fails=True), handled(2, "a", 1, attempt=1, fails=True)
    dead = DeadLettered(3, "operator", 1, "G")
    assert checker_after(mode, *first, *second, *handled(3, "a", 2, 3, 4), dead).finish().outcome == "valid"
    assert violations(mode, *first, dead) == ["message 1 is a dead letter before its last attempt"]
    assert "the limit is 1 retries" in violations(mode, *first, *second, call(3, "a", 1, attempt=2))[0]


@pytest.mark.parametrize("cause", [member(2, "a", "leaderless"), Warned(2.5, "a", "message kept for another try")])
def test_a_dead_letter_that_cannot_be_stored_is_tried_again(cause: Event) -> None:
    failures = (*handled(1, "a", 1, fails=True), *handled(2, "a", 1, attempt=1, fails=True))
    assert not violations("by key", *failures, cause, call(3, "a", 1, attempt=2))


@pytest.mark.parametrize(("mode", "count"), [("pop", 1), ("orderly pop", 0)])
def test_kills_alone_make_a_dead_letter_only_in_an_unordered_pop(mode: str, count: int) -> None:
    kills = member(1, "a", "killed"), member(2, "b", "killed")
    assert len(violations(mode, *kills, call(9, "c", 1, attempt=2))) == count


@pytest.mark.parametrize(("mode", "count"), [("pop", 0), ("orderly pop", 1)])
def test_only_an_unordered_member_may_start_a_message_that_it_has_lost(mode: str, count: int) -> None:
    events = member(1, "a", "disconnected"), *handled(4, "b", 1, attempt=1), call(5, "a", 1)
    assert len(violations(mode, *events)) == count


def test_concurrent_calls_for_copies_of_a_message_all_count() -> None:
    ends = Returned(2, "a", (1,)), Returned(2, "a", (1,), True)
    assert not violations("pull", call(1, "a", 1), call(1, "a", 1), *ends, call(3, "b", 1, attempt=1))


def test_a_buffer_above_its_limit_is_reported() -> None:
    assert not violations("pull", Called(1, "a", (1,), (0,), 100))
    assert violations("pull", Called(1, "a", (1,), (0,), 101)) == ["a buffers 101 bytes, and its limit is 100"]


def test_an_unfinished_message_is_awaited_and_then_reported() -> None:
    checker = checker_after("pull", *handled(1, "a", 1, 2, 4), *handled(2, "a", 3, fails=True))
    assert checker.awaited() == checker.finish().sentence == "the group has not finished 1 messages, first 3"


def test_each_member_of_a_broadcast_gets_each_message_once() -> None:
    checker = checker_after("broadcast", *handled(1, "a", 1, 2, 3, 4), *handled(1, "b", 1, fails=True))
    assert not checker.violations and checker.awaited() == "b has not finished 3 messages, first 2"
    assert violations("broadcast", *handled(1, "a", 1), member(1, "a", "cut off"), call(2, "a", 1))


def test_seeds_draw_every_mode_and_feature() -> None:
    plans = [draw_plan(seed) for seed in range(5, 3_000, 10)]
    drawn = Counter(feature for plan in plans for feature in plan.features)
    assert {plan.workloads for plan in plans} == {(HANDLERS,)} and drawn.keys() == {*CHOICES}
    assert 0.28 < drawn["by key"] / len(plans) < 0.4
    assert read_scenario(write_scenario(FULL.draw(5))) == FULL.draw(5)


@pytest.mark.parametrize("mode", STRICT)
def test_an_outage_excuses_a_late_return_but_no_skip_after_a_repeat(mode: str) -> None:
    cut_off = member(2.1, "a", "cut off")
    found = violations(mode, *handled(2, "a", 1, 2), cut_off, *handled(70, "b", 1), call(71, "b", 3))
    assert found == ["k skips: b gets 3 before 2 is finished"]
    late = Returned(71, "a", (1,), False)
    assert not violations(mode, call(1, "a", 1), cut_off, *handled(70, "b", 1, 2), late, call(72, "b", 3))
