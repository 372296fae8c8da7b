"""The rule that compares a member's delays with those of the other voters."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from dledger.health import KEPT_SECONDS, PAUSE_SECONDS_MAX, RECOVERY_SECONDS, Delay, HealthRule, attribute
from dledger.transport.probes import FASTEST_KEPT_SECONDS, PROBE, Prober
from quorate.runtime.node_health import Health
from tests.support.env import test_env


def health(*, is_busy: bool = False, is_slow: bool = False, **delays: float | None) -> Health:
    usual = {"write": 0.0001, "sync": 0.002, "loop": 0.0005, "network": 0.0002}
    return Health(**{**usual, **delays}, is_busy=is_busy, is_slow=is_slow)


def verdicts(rule: HealthRule, own: Health, other: Health, start: int = 0, rounds: int = 10) -> list[bool]:
    return [rule.update(now, own, {"n1": other}) for now in range(start, start + rounds)]


@pytest.mark.parametrize("cause", ["write", "sync", "loop", "network"])
def test_any_lasting_delay_makes_a_member_slow(cause: str) -> None:
    own = health(is_busy=False, is_slow=False, **{cause: 0.04})
    assert verdicts(HealthRule(is_sync=True), own, health()) == [False] * 4 + [True] * 6


@pytest.mark.parametrize(
    ("own", "other"),
    [
        pytest.param(health(write=0.1), health(write=0.06), id="all are slow"),
        pytest.param(health(write=0.05), health(network=0.05), id="the other is as slow for another reason"),
        pytest.param(health(write=0.008), health(), id="the difference is small"),
        pytest.param(health(sync=3.0), health(), id="no send waits for a sync"),
        pytest.param(health(loop=0.1, network=0.1, is_busy=True), health(), id="it is the busiest"),
        pytest.param(health(write=0.1), health(write=None), id="the other's delay is unknown"),
        pytest.param(health(write=0.1), health(is_slow=True), id="the other was slow just now"),
    ],
)
def test_a_member_is_not_slow_if(own: Health, other: Health) -> None:
    assert not any(verdicts(HealthRule(is_sync=False), own, other))


@pytest.mark.parametrize("own", [health(write=0.1, is_busy=True), health(network=0.5, is_busy=True)])
def test_load_excuses_neither_a_slow_disk_nor_a_black_hole(own: Health) -> None:
    assert verdicts(HealthRule(is_sync=False), own, health())[-1]


def test_a_delay_that_all_share_hides_no_other() -> None:
    assert verdicts(HealthRule(is_sync=True), health(sync=0.02, network=0.04), health(sync=0.02))[-1]


def test_a_slow_member_recovers_only_well_below_the_limit_and_after_a_while() -> None:
    rule = HealthRule(is_sync=False)
    verdicts(rule, health(write=0.1), health())
    assert all(verdicts(rule, health(write=0.009), health(), 10, 90))
    assert rule.take_successor(100, {"n1": 0}) is None
    assert verdicts(rule, health(), health(), 100, 30).index(False) == RECOVERY_SECONDS


def test_the_successor_is_the_best_available_voter() -> None:
    rule, voters = HealthRule(is_sync=False), {"n1": health(write=0.01), "n2": health(), "n3": health(write=0.09)}
    for now in range(5):
        rule.update(now, health(write=0.1), voters)
    assert rule.take_successor(5, {"n3": 0}) is None
    assert rule.take_successor(5, {"n1": 0, "n2": 0, "n3": 0}) == "n2"
    assert rule.take_successor(10, {"n1": 0, "n3": 0}) == "n1"


def test_a_near_voter_is_preferred_to_a_distant_one() -> None:
    rule, voters = HealthRule(is_sync=False), {"far": health(), "near": health(write=0.001)}
    for now in range(5):
        rule.update(now, health(write=0.1), voters)
    assert rule.take_successor(5, {"far": 0.08, "near": 0.001}) == "near"


def test_a_member_that_is_slow_only_as_leader_stays_slow_until_it_may_act_again() -> None:
    rule, now, waits = HealthRule(is_sync=False), 0, []
    for _ in range(10):
        verdicts(rule, health(write=0.1), health(), now, 5)
        assert rule.take_successor(now + 5, {"n1": 0}) == "n1"
        waits.append(verdicts(rule, health(), health(), now + 5, 700).index(False))
        now += 5 + waits[-1]
    assert waits == [32, 64, 128, 256, 512, *[PAUSE_SECONDS_MAX] * 5]


def test_attempts_back_off_until_there_has_been_none_for_long() -> None:
    rule = HealthRule(is_sync=False)
    verdicts(rule, health(write=0.1), health())
    attempts = [now for now in range(3000) if rule.take_successor(now, {"n1": 0})]
    pauses = [later - earlier for earlier, later in pairwise(attempts)]
    assert pauses == [4, 8, 16, 32, 64, 128, 256, 512, *[PAUSE_SECONDS_MAX] * 3]
    assert [now for now in range(9000, 9006) if rule.take_successor(now, {"n1": 0})] == [9000, 9004]


def test_a_delay_ignores_short_stalls_and_is_unknown_without_recent_samples() -> None:
    delay, estimates = Delay(), []
    for now, sample in enumerate([0.001, 0.001, 0.001, 5.0, 5.0, 0.001]):
        delay.samples.append(sample)
        estimates.append(delay.end_round(now))
    assert estimates == [None, None, 0.001, 0.001, 0.001, 0.001]
    assert delay.end_round(KEPT_SECONDS + 4) is None


class Echo:
    """A connection whose peer returns each probe after `seconds`."""

    seconds = 0.001

    async def connect(self) -> Echo:
        return self

    async def send_parts(self, _parts: list[bytes]) -> None:
        await trio.sleep(self.seconds)

    async def receive_some(self, _nbytes: int) -> bytes:
        return PROBE

    def abort(self) -> None:
        pass


async def test_a_path_that_becomes_longer_for_good_counts_as_a_delay_only_for_a_while(tmp_path) -> None:
    clock, echo, delays_ms = test_env(tmp_path).clock, Echo(), []
    prober = Prober(clock, echo.connect)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(prober.run)
        for second in range(int(FASTEST_KEPT_SECONDS) + 20):
            echo.seconds = 0.001 if second < 5 else 0.017
            prober.probe()
            await clock.sleep(1)
            delays_ms.append(round(1000 * (prober.delay.end_round(second) or 0.0)))
        nursery.cancel_scope.cancel()
    assert set(delays_ms[10 : int(FASTEST_KEPT_SECONDS)]) == {16} and set(delays_ms[-10:]) == {0}
    assert prober.fastest == pytest.approx(0.017, abs=0.0005)


def test_a_delay_is_blamed_on_its_cause_alone() -> None:
    assert attribute(0.06, 0.07, 0.04, 0.05, writes_block=False).causes == ["loop"]
    assert attribute(0.02, 0.03, 0.035, 0.05, writes_block=True).causes == ["write"]


def test_an_unknown_delay_is_shown_as_unknown() -> None:
    assert Health(loop=0.0012).text == "disk writes unknown, disk syncs unknown, event loop 1.2 ms, network unknown"


def test_a_distant_voter_is_not_chosen_because_its_estimate_is_the_first_to_be_clearly_faster() -> None:
    rule, own, distances = HealthRule(is_sync=False), health(write=0.1, commit=0.145), {"far": 0.08, "near": 0.001}
    for now in range(5):
        rule.update(now, own, {"far": health(commit=0.108), "near": health(commit=0.113)})
    assert rule.take_successor(5, distances) is None
    rule.update(6, own, {"far": health(commit=0.108), "near": health(commit=0.110)})
    assert rule.take_successor(6, distances) == "near"
