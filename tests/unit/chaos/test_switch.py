"""The switch between the machines of a live cluster drops, delays and duplicates packets."""

from __future__ import annotations

import pytest

from chaos.live.links import Shape
from chaos.live.switch import BUFFERED_S, Switch
from tests.support.env import test_env

OUT, BACK = ("n0", "n1"), ("n1", "n0")
PACKET = 1000


@pytest.fixture
def switch() -> Switch:
    env = test_env()
    return Switch(env, env.rng("links"))


def test_a_packet_arrives_at_once_unless_its_link_is_cut(switch: Switch) -> None:
    switch.shape(OUT, Shape(is_cut=True))
    assert switch.arrivals(OUT, PACKET, 1.0) == []
    assert switch.arrivals(BACK, PACKET, 1.0) == [1.0]
    assert (switch.counts(OUT).held, switch.counts(BACK).held) == (1, 0)
    switch.heal(OUT)
    assert switch.arrivals(OUT, PACKET, 2.0) == [2.0]


def test_a_black_hole_drops_only_packets_above_its_mtu(switch: Switch) -> None:
    switch.shape(OUT, Shape(mtu=PACKET))
    assert [switch.arrivals(OUT, nbytes, 1.0) for nbytes in (PACKET + 1, PACKET)] == [[], [1.0]]
    assert switch.counts(OUT).held == 1


def test_delayed_packets_keep_their_order_also_when_the_delay_ends(switch: Switch) -> None:
    switch.shape(OUT, Shape(delay_s=0.1, jitter_s=0.2))
    arrived = [time for number in range(50) for time in switch.arrivals(OUT, PACKET, 1.0 + number / 100)]
    switch.heal(OUT)
    arrived += switch.arrivals(OUT, PACKET, 1.5)
    assert arrived == sorted(arrived) and 1.1 <= arrived[0] <= 1.3 and switch.counts(OUT).slowed == 51


def test_a_slow_link_takes_one_packet_after_the_other_and_loses_what_would_wait_too_long(switch: Switch) -> None:
    switch.shape(OUT, Shape(bytes_per_second=10 * PACKET))
    arrivals = [switch.arrivals(OUT, PACKET, 1.0) for _ in range(20)]
    there = [time for times in arrivals for time in times]
    assert there == pytest.approx([1.1 + number / 10 for number in range(len(there))])
    assert there[-1] - 1.0 <= BUFFERED_S + 0.2 and not arrivals[-1]
    assert switch.arrivals(OUT, PACKET, 3.0) == pytest.approx([3.1])


def test_packets_are_lost_doubled_and_overtaken_as_often_as_the_link_says(switch: Switch) -> None:
    switch.shape(OUT, Shape(loss=0.2, doubled=0.1, overtaken=0.1))
    arrivals = [switch.arrivals(OUT, PACKET, float(number)) for number in range(2000)]
    assert 300 < sum(not times for times in arrivals) < 500
    assert 100 < sum(len(times) == 2 for times in arrivals) < 200
    assert 100 < sum(times[:1] > [float(number)] for number, times in enumerate(arrivals)) < 220
