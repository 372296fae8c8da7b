"""Messages are deleted by age, and only time that has really passed counts. Setting a clock deletes nothing."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest

from dledger.ages import DOUBT_SECONDS, SKEW_MS, LogAges
from quorate.runtime.logs import get_logger
from tests.support.broker.clocks import with_wrong_clock
from tests.support.dledger.retention import HOUR_MS, SEGMENT, cluster, decided, fill
from tests.support.env import wait_until

YEAR_MS = 365 * 24 * HOUR_MS


class Clock:
    """Both clocks are moved by hand."""

    def __init__(self) -> None:
        self.seconds = 1000.0
        self.ahead_ms = 0

    def monotonic(self) -> float:
        return self.seconds

    def wall_ms(self) -> int:
        return int(self.seconds * 1000) + self.ahead_ms


def some_ages() -> tuple[LogAges, Clock]:
    clock = Clock()
    return LogAges(cast(Any, clock), get_logger("test")), clock


def test_a_jump_ahead_is_taken_off_until_the_clock_is_set_back() -> None:
    ages, clock = some_ages()
    for ahead_ms in (0, YEAR_MS, YEAR_MS + HOUR_MS, HOUR_MS, 0):
        clock.ahead_ms = ahead_ms
        clock.seconds += 10
        assert ages.now_ms() == clock.seconds * 1000
    clock.ahead_ms = -HOUR_MS
    assert ages.now_ms() == clock.seconds * 1000 - HOUR_MS, "it was ahead before this process began"
    for _ in range(10):
        clock.seconds += 10
        clock.ahead_ms += 20
        now_ms = ages.now_ms()
    assert now_ms == clock.wall_ms(), "what a time server corrects is no jump"


def test_a_segment_stamped_in_the_future_ages_from_when_it_was_first_seen() -> None:
    ages, clock = some_ages()
    began_ms = ages.now_ms()
    assert ages.closed_ms(0, began_ms + YEAR_MS) == began_ms
    clock.seconds += 3600
    ages.now_ms()
    assert ages.closed_ms(0, began_ms + YEAR_MS) == began_ms
    assert ages.closed_ms(1, began_ms - 5) == began_ms - 5
    assert ages.closed_ms(2, None) is None
    ages.forget_before(1)
    assert ages.closed_ms(0, began_ms + YEAR_MS) == began_ms + HOUR_MS


def test_a_clock_that_was_behind_for_a_while_keeps_nothing_longer() -> None:
    ages, clock = some_ages()
    stored_ms = ages.now_ms()
    ages.closed_ms(0, stored_ms)
    for ahead_ms in (-YEAR_MS, 0):
        clock.ahead_ms = ahead_ms
        clock.seconds += 10
        ages.now_ms()
    clock.seconds += 72 * 3600
    now_ms, closed_ms = ages.now_ms(), ages.closed_ms(0, stored_ms)
    assert closed_ms is not None and now_ms - closed_ms >= 72 * HOUR_MS


def test_a_start_with_a_wrong_wall_clock_deletes_nothing_for_an_hour() -> None:
    ages, clock = some_ages()
    now_ms = ages.now_ms()
    assert ages.are_certain(None, HOUR_MS), "there is nothing to go by"
    assert not ages.are_certain(now_ms - 2 * HOUR_MS, HOUR_MS)
    clock.seconds += DOUBT_SECONDS - 1
    ages.now_ms()
    assert not ages.are_certain(now_ms, HOUR_MS)
    clock.seconds += 1
    ages.now_ms()
    assert ages.are_certain(now_ms - 2 * HOUR_MS, HOUR_MS)


@pytest.mark.parametrize(
    ("own", "peers", "counted", "stamped"),
    [
        (0, [0, 0], 0, 0),
        (2, [0, 0], 0, 2),
        (-2, [0, 0], 0, 0),
        (0, [2, 0], 0, 0),
        (0, [-2, 0], 0, 0),
        (2, [0], 0, 2),
        (-2, [0], -2, -2),
        (0, [2], 0, 0),
        (2, [], None, 2),
    ],
)
def test_a_majority_of_the_voters_bounds_ages_and_store_times(
    own: int, peers: list[int], counted: int | None, stamped: int
) -> None:
    """The numbers are errors in hours."""
    ages, clock = some_ages()
    ages.voters = lambda: ("", "n0", "n1")
    clock.seconds = 1e9
    ages.heard("learner", clock.wall_ms() + YEAR_MS)
    for number, hours in enumerate(peers):
        ages.heard(f"n{number}", clock.wall_ms() + hours * HOUR_MS)
    clock.seconds += 2 * DOUBT_SECONDS
    right_ms, clock.ahead_ms = clock.wall_ms(), own * HOUR_MS
    assert ages.now_ms() == (0 if counted is None else right_ms + counted * HOUR_MS)
    assert 0 <= right_ms + stamped * HOUR_MS - ages.stamp_ms() <= SKEW_MS


def test_a_message_from_a_slightly_slow_leader_has_no_age_when_it_is_stored() -> None:
    ages, clock = some_ages()
    ages.voters = lambda: ("", "n0", "n1")
    for peer in ("n0", "n1"):
        ages.heard(peer, clock.wall_ms() + 2 * SKEW_MS)
    assert ages.now_ms() - ages.lag_ms(HOUR_MS) <= ages.stamp_ms()


async def test_a_leader_whose_clock_is_ahead_trims_only_expired_segments(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3, retention_hours=1.0) as toy:
        right, wrong = toy.env, toy.nodes["n1"]
        await fill(toy, 2, right.clock.wall_ms() - 2 * HOUR_MS)
        await fill(toy, 5, right.clock.wall_ms())
        await decided(toy, await toy.leader())
        await wrong.stop()
        toy.env = with_wrong_clock(right, 2 * HOUR_MS)
        await wrong.start()
        await toy.put(b"caught up")
        await toy.level()
        if (leader := await toy.leader()) is not wrong:
            leader.running.transfer_leadership("n1")
        await wait_until(lambda: wrong.running.is_ready_leader, what="the transfer")
        await fill(toy, 2, toy.env.clock.wall_ms())
        await decided(toy, wrong)
        assert 0 < max(toy.nodes["n0"].machine.trims) <= 2 * SEGMENT


async def test_a_clock_set_a_year_ahead_trims_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster(tmp_path, 1, retention_hours=72.0) as toy:
        await fill(toy, 5, toy.env.clock.wall_ms())
        leader = await toy.leader()
        await decided(toy, leader)
        wall_ms = toy.env.clock.wall_ms
        monkeypatch.setattr(type(toy.env.clock), "wall_ms", lambda clock: wall_ms() + YEAR_MS)
        await decided(toy, leader)
        assert not leader.machine.trims
