"""A running client learns of new queues and new Raft groups from its route poll, without any request failing."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import quorate
from quorate._session import routes as route_cache
from quorate._session.routes import MISSING_POLL_S, POLL_S
from tests.support.broker.node_rig import cluster_of
from tests.support.client.fake_cluster import fake_client
from tests.support.client.whole_cluster import whole_cluster

ONE_POLL_S = POLL_S + 1.5
"""The poll checks once a second which routes are due."""


async def test_a_producer_uses_new_queues_and_groups_after_one_poll() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 1
        await mq.send("t", b"x")
        cluster.topics["t"] = 2
        await cluster.start_node("broker-b", 0)
        await trio.sleep(ONE_POLL_S)
        used = {(await mq.send("t", b"x")).queue for _ in range(4)}
    assert used == {quorate.MessageQueue("t", name, number) for name in cluster.groups for number in range(2)}


async def test_a_producer_leaves_a_former_leader_that_forwards_slowly() -> None:
    async with fake_client() as (cluster, mq), trio.open_nursery() as nursery:
        cluster.topics["t"] = 1
        group = cluster.groups["broker-a"]
        await mq.send("t", b"x")
        group.nodes[1].lead()
        group.nodes[0].is_frozen = True

        async def respond_slowly() -> None:
            while True:
                await trio.sleep(0.08)
                group.nodes[0].respond_later()

        nursery.start_soon(respond_slowly)
        began = trio.current_time()
        while (await mq.send("t", b"x")).elapsed_ms > 20:
            assert trio.current_time() - began < 4
        assert group.requests[-1][0] == 1 and cluster.route_requests == 2
        nursery.cancel_scope.cancel()


async def test_quick_sends_cause_no_route_requests() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 1
        for _ in range(10):
            await mq.send("t", b"x")
            await trio.sleep(1)
        assert cluster.route_requests == 1


async def test_each_poll_is_one_request() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 1
        await mq.routes.get("t")
        await trio.sleep(3 * ONE_POLL_S)
        assert cluster.route_requests == 1 + 3


async def test_a_route_that_the_name_servers_have_lost_is_dropped_and_found_again() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 1
        await mq.routes.get("t")
        del cluster.topics["t"]
        await trio.sleep(ONE_POLL_S + route_cache.KEPT_S + MISSING_POLL_S + 1)
        assert mq.routes.known("t") is None
        cluster.topics["t"] = 1
        await trio.sleep(MISSING_POLL_S + 1)
        assert mq.routes.known("t") is not None


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
@pytest.mark.parametrize("growth", ["queues", "group"])
async def test_a_consumer_gets_messages_from_new_queues_and_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, growth: str, pop: bool
) -> None:
    monkeypatch.setattr(route_cache, "POLL_S", 3.0)
    monkeypatch.setattr("quorate._session.hedging.PATIENT_ASK_EVERY_S", 3600.0)  # only the poll may find the new route
    async with whole_cluster(tmp_path / "a") as (mq, namesrv, cluster):
        await mq.admin.create_topic("t", queues=1)
        async with mq.subscribe("t", group="g", pop=pop) as inbox, quorate.connect(namesrv, env=cluster.env) as other:
            assert await inbox.receive(timeout=1.5) is None
            async with cluster_of(int(growth == "group"), tmp_path / "b", (namesrv,), broker_name="broker-b"):
                await trio.sleep(1)
                await other.admin.create_topic("t", queues=2)
                queue = quorate.MessageQueue("t", "broker-b" if growth == "group" else "broker-a", 1)
                await other.send("t", b"new", queue=queue)
                message = await inbox.receive(timeout=route_cache.POLL_S + 1.5)
                assert message.body == b"new"
                message.ack()
