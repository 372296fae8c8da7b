"""Planned leadership transfers on real brokers fail no send and reorder none."""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

import pytest
import trio

import quorate
from chaos.workloads.pipelines import TOPIC, RemotingPipeline, first_problem, read_back
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command
from quorate.remoting.pool import open_client
from quorate.runtime.logs import get_logger
from quorate.runtime.real import real_env
from tests.support.cluster.harness import BROKERS, Cluster, cluster, config_with

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

CONNECTIONS = 4
IN_FLIGHT = 1_000
"""Sends per connection."""
ONEWAY_EVERY = 10


async def transfer_under_load(running: Cluster, transfers: int) -> list[RemotingPipeline]:
    """Request each transfer somewhere in a burst of sends, of which none is awaited before all are written."""
    env, log, rng, leader = real_env(), get_logger("test"), Random(0), running.leader()
    addresses = {name: "{}:{}".format(*running.address(name)) for name in BROKERS}
    async with quorate.connect(running.namesrv) as client, AsyncExitStack() as pools:
        await client.admin.create_topic(TOPIC, queues=1)
        pipelines = []
        for number in range(CONNECTIONS):
            pool = await pools.enter_async_context(open_client(env, log=log))
            connection = await pool.connect(addresses[BROKERS[number % len(BROKERS)]])
            pipelines.append(RemotingPipeline(f"connection {number}", connection, has_keys=number % 2 == 0))
        operator = await pools.enter_async_context(open_client(env, log=log))
        for _ in range(transfers):
            connection = await operator.connect(addresses[leader])
            leader, at = rng.choice([name for name in BROKERS if name != leader]), rng.randrange(IN_FLIGHT)
            request = Command(RequestCode.RAFT_TRANSFER, 0, body=json.dumps({"target": leader}).encode())
            for number in range(IN_FLIGHT):
                if number == at:
                    asked = connection.ask(request, trio.Event())
                for pipeline in pipelines:
                    pipeline.send(is_oneway=number % ONEWAY_EVERY == 0)
            for pipeline in pipelines:
                await pipeline.wait()
            await asked.event.wait()
            assert asked.response is not None and not asked.response.remark
            assert json.loads(bytes(asked.response.body))["leader"] == leader
        await read_back(await operator.connect(addresses[leader]), pipelines, 0)
    return pipelines


@pytest.mark.parametrize("transfers", [5, pytest.param(200, marks=pytest.mark.slow)])
def test_transfers_with_4000_sends_in_flight(tmp_path: Path, transfers: int) -> None:
    # On a busy machine, a node may be judged slow, and a transfer to it would be rejected.
    with cluster(tmp_path, config=config_with(replace_slow_leader=False)) as running:
        pipelines = trio.run(transfer_under_load, running, transfers)
    print(f"{sum(each.stored for each in pipelines):,} sends stored in {transfers} transfers")
    assert first_problem(pipelines) is None
    assert all(each.stored == transfers * IN_FLIGHT for each in pipelines)
