"""The switch between the machines of a live cluster: what it does to packets, and what TCP makes of that."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from chaos.live.cluster import shape_config
from chaos.live.links import CLIENTS, Shape
from chaos.live.scenario import Topology
from chaos.live.switch import BUFFERED_S, Switch
from quorate.runtime import namespaces
from tests.support.env import test_env as make_env

OUT, BACK = ("n0", "n1"), ("n1", "n0")
PACKET = 1000


@pytest.fixture
def switch() -> Switch:
    env = make_env()
    return Switch(env, env.rng("links"))


def test_a_packet_arrives_at_once_unless_its_way_is_cut(switch: Switch) -> None:
    switch.shape(OUT, Shape(is_cut=True))
    assert switch.arrivals(OUT, PACKET, 1.0) == []
    assert switch.arrivals(BACK, PACKET, 1.0) == [1.0]
    assert (switch.counts(OUT).held, switch.counts(BACK).held) == (1, 0)
    switch.heal(OUT)
    assert switch.arrivals(OUT, PACKET, 2.0) == [2.0]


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


needs_namespaces = pytest.mark.skipif(
    (why_not := namespaces.why_not()) is not None, reason=f"this machine has no network namespaces: {why_not}"
)


def own_namespace() -> str:
    return str(Path("/proc/thread-self/ns/net").readlink())


@needs_namespaces
async def test_clients_that_outlast_the_switch_do_not_get_into_the_network_of_this_machine(switch: Switch) -> None:
    before = own_namespace()
    with switch.returning():
        async with trio.open_nursery() as nursery:
            config = await switch.put_between(shape_config(Topology(), 10_000), nursery)
            nursery.cancel_scope.cancel()
        assert own_namespace() != before
        with pytest.raises(OSError, match="unreachable"):
            await make_env().net.dial(*config.groups[0].nodes[0].listen.pair)
    assert own_namespace() == before


@needs_namespaces
async def test_nobody_answers_over_a_cut_link_until_it_heals(switch: Switch) -> None:
    with switch.returning():
        async with trio.open_nursery() as nursery:
            await talk_over_a_cut_link(switch, nursery)


async def talk_over_a_cut_link(switch: Switch, nursery: trio.Nursery) -> None:
    config = await switch.put_between(shape_config(Topology(), 10_000), nursery)
    net, address = make_env().net, config.groups[0].nodes[0].listen
    with switch.enter_machine("n0"):
        listener = await net.listen(*address.pair)
    near = await net.dial(*address.pair)
    far = await listener.accept()

    switch.shape(("n0", CLIENTS), Shape(is_cut=True))
    with pytest.raises(trio.TooSlowError):
        await net.dial(*address.pair, timeout=0.1)
    await near.send_parts([b"heard"])
    assert await far.receive_some() == b"heard"
    await far.aclose()
    with trio.move_on_after(0.1) as waiting:
        await near.receive_some()
    assert waiting.cancelled_caught

    switch.heal(("n0", CLIENTS))
    with trio.fail_after(10):
        assert await near.receive_some() == b""
    near.abort()
    await listener.aclose()
    nursery.cancel_scope.cancel()
