"""How long a stopping broker stays: for the routes of its clients, and for the quorum."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
import trio
from attrs import evolve

from broker.cluster.drain import ROUTE_LIFETIME_S
from quorate.cli.serve import Assignment, StopPlan, stop_plan
from quorate.cluster.config import default_text, parse
from quorate.cluster.layout import Layout
from quorate.remoting.codes import RequestCode
from tests.support.broker.node_rig import Cluster, cluster_of, roles, send_ext
from tests.support.env import wait_until

DRAIN_S = 1.0
SLOW = {"heartbeat_ms": 400, "election_timeout_ms_min": 2000, "election_timeout_ms_max": 4000}
"""Fewer heartbeats make the long waits cheaper."""


async def stop(cluster: Cluster, name: str, wait_s: float = 60, *, awaits_routes: bool = True) -> float:
    """Stop a node as SIGTERM does, and return how long that took."""
    started = cluster.env.clock.monotonic()
    await cluster.nodes[name].stop(DRAIN_S, wait_s=wait_s, awaits_routes=awaits_routes)
    del cluster.nodes[name]
    return cluster.env.clock.monotonic() - started


@pytest.mark.slow
async def test_a_preferred_leader_forwards_until_routes_are_refreshed_and_does_not_lead_again(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path, group={**SLOW, "priorities": {"n0": 1}}) as (cluster, client):
        if (leader := (await roles(cluster))[0]) != "n0":
            await cluster.nodes[leader].group.transfer_and_wait("n0")
        node, clock = cluster.nodes["n0"], cluster.env.clock
        await wait_until(lambda: node.group.is_ready_leader)
        term, started = node.group.term, clock.monotonic()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop, cluster, "n0")
            for _ in range(8):
                await client.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, send_ext(), b"m")
                await clock.sleep(4)
            assert not (await node.broker.health.check("ready")).ok
        assert ROUTE_LIFETIME_S <= clock.monotonic() - started < ROUTE_LIFETIME_S + 2
        assert cluster.nodes["n1"].group.term == term + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "place", "has_client", "awaits_routes"),
    [(3, 1, True, True), (3, 0, False, True), (3, 0, True, False), (2, 0, True, True), (1, 0, True, True)],
    ids=["follower", "no client", "drain_s is set", "two nodes", "one node"],
)
async def test_a_node_without_clients_leaves_after_the_drain_period(
    tmp_path: Path, count: int, place: int, has_client: bool, awaits_routes: bool
) -> None:
    async with cluster_of(count, tmp_path) as (cluster, client):
        name = (await roles(cluster))[place]
        if has_client:
            await client.connect(cluster.address(name))
        assert await stop(cluster, name, awaits_routes=awaits_routes) < (DRAIN_S + 1 if count > 1 else 0.5)


async def test_a_leader_behind_a_group_address_does_not_wait_for_routes(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path, group=SLOW, group_address="127.0.0.1:1") as (cluster, client):
        leader = (await roles(cluster))[0]
        await client.connect(cluster.address(leader))
        assert await stop(cluster, leader) < DRAIN_S + 1


@pytest.mark.parametrize("places", [(0, 1), pytest.param((1, 2), marks=pytest.mark.slow)])
async def test_of_two_nodes_that_stop_together_one_waits_for_the_other_to_return(
    tmp_path: Path, places: tuple[int, int]
) -> None:
    async with cluster_of(3, tmp_path, group=SLOW) as (cluster, client), trio.open_nursery() as nursery:
        names = await roles(cluster)
        stopping = [names[place] for place in places]
        (third,) = set(names) - set(stopping)
        for name in stopping:
            nursery.start_soon(stop, cluster, name)
        await cluster.env.clock.sleep(5)
        (gone,) = set(names) - set(cluster.nodes)
        await client.call(cluster.address(third), RequestCode.SEND_MESSAGE_V2, send_ext(), b"m")
        await cluster.start(gone)
        await wait_until(lambda: len(cluster.nodes) == 2, limit=10)
        assert set(cluster.nodes) == {gone, third}
        assert (await cluster.nodes[gone].broker.health.check("ready")).ok


async def test_the_wait_for_the_quorum_is_bounded(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path, group=SLOW) as (cluster, _client):
        _, first, second = await roles(cluster)
        await cluster.kill(first)
        assert 4 <= await stop(cluster, second, wait_s=4) < 5


async def test_a_whole_group_stops_after_the_drain_period(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path) as (cluster, client):
        names = await roles(cluster)
        await client.connect(cluster.address(names[0]))
        with cluster.env.clock.fail_after(DRAIN_S + 1):
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(stop, cluster, name)


def test_the_signal_and_the_settings_choose_the_drain() -> None:
    config = parse(default_text(), "cluster.toml")
    plain = Assignment(config=config, node=config.find("n0"), layout=Layout("/data"), is_format_allowed=False)
    configured = evolve(plain, config=evolve(config, groups=(evolve(config.groups[0], drain_s=3.0),)))
    managed = evolve(configured, supervisor_pid=1)
    assert stop_plan(plain, signal.SIGTERM) == stop_plan(managed, signal.SIGUSR1) == StopPlan(5, 60, True)
    assert stop_plan(plain, signal.SIGINT) == stop_plan(evolve(plain, drain_s=0), signal.SIGTERM) == StopPlan(0)
    assert stop_plan(configured, signal.SIGTERM) == StopPlan(3, 60)
    assert stop_plan(evolve(configured, drain_s=7), signal.SIGTERM) == StopPlan(7, 60)
    assert stop_plan(managed, signal.SIGTERM) == StopPlan(2, 15)
