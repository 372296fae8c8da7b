"""A slow member is the last choice for leadership, but never keeps a leader in place."""

from __future__ import annotations

import re
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from broker.monitoring.metrics import metrics_page
from dledger.driver.health_monitor import WRITE_BYTES
from dledger.health import ROUNDS_MAX
from quorate.runtime.node_health import Health
from tests.support.broker.node_rig import cluster_of, roles
from tests.support.env import wait_until


async def make_slow(cluster, leader, names):
    for name in names:
        cluster.nodes[name].group._driver._health._rule.update = lambda *_: True
    await wait_until(lambda: all(map(cluster.nodes[leader].group.is_slow, names)))


@pytest.mark.parametrize("slow", [[0], [1], [0, 1]])
async def test_a_stopping_leader_hands_over_to_the_healthiest_follower(tmp_path, slow):
    async with cluster_of(3, tmp_path) as (cluster, _client):
        leader, *followers = await roles(cluster)
        names = [followers[index] for index in slow]
        await make_slow(cluster, leader, names)
        group = cluster.nodes[leader].group
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: cluster.nodes.pop(leader).stop(1.0, wait_s=60, awaits_routes=False))
            await wait_until(lambda: group.leader_id in followers)
            assert group.leader_id in (set(followers) - set(names) or names)


async def test_an_operator_can_name_a_slow_member_only_if_no_other_is_healthy(tmp_path):
    async with cluster_of(3, tmp_path) as (cluster, _client):
        leader, first, second = await roles(cluster)
        group = cluster.nodes[leader].group
        await make_slow(cluster, leader, [first])
        assert "much slower" in await group.transfer_and_wait(first)
        await make_slow(cluster, leader, [second])
        assert await group.transfer_and_wait(first) is None


async def test_a_leader_without_space_hands_over_although_all_followers_are_slow(tmp_path, monkeypatch):
    async with cluster_of(3, tmp_path) as (cluster, _client):
        leader, *followers = await roles(cluster)
        await make_slow(cluster, leader, followers)
        group = cluster.nodes[leader].group
        monkeypatch.setattr(group._driver.disk, "is_stable", lambda: False)
        await wait_until(lambda: group.leader_id in followers)


@pytest.mark.parametrize(("mib", "entries", "seconds"), [(1, 99, 0.2), (4, 1, 0.2), (40, 10, 0.02), (40, 99, 0.005)])
async def test_a_write_of_a_whole_backlog_does_not_make_a_disk_seem_slow(tmp_path, mib, entries, seconds):
    async with cluster_of(1, tmp_path) as (cluster, _client):
        driver = cluster.nodes["n0"].group._driver
        store = SimpleNamespace(written_index=0, last_write_seconds=0.2, last_write_bytes=mib * WRITE_BYTES)
        store.last_write_entries, store.is_slow, store.position_end = entries, True, 0
        with patch.object(driver._health, "_store", store):
            while driver.peers.health.write is None:
                store.written_index += 1
                await trio.sleep(0.5)
        assert driver.peers.health.write == pytest.approx(seconds, abs=0.001)


async def test_a_late_event_loop_is_not_blamed_on_the_disk_once_the_writes_have_stopped(tmp_path):
    async with cluster_of(1, tmp_path) as (cluster, _client):
        driver = cluster.nodes["n0"].group._driver
        health = driver._health
        health._store.is_slow = True  # writes are awaited, so they include the event loop's delay
        for writes, late_s in [([0.2], 0.1)] * ROUNDS_MAX + [([], 0.0)] * ROUNDS_MAX:
            health._write.samples, health._sync.samples, health._loop.samples = [*writes], [*writes], [late_s]
            health._end_round(trio.current_time())
        assert driver.peers.health.delays() == {"write": 0.0, "sync": 0.0, "loop": 0.0}


async def test_the_metrics_show_the_verdict_and_each_known_delay(tmp_path):
    def health_metrics(node):
        families = text_string_to_metric_families(metrics_page(node.broker).decode())
        samples = (each for family in families for each in family.samples)
        wanted = ("dledger_slow", "dledger_delay_seconds")
        return {each.labels.get("cause", "slow"): each.value for each in samples if each.name in wanted}

    async with cluster_of(3, tmp_path) as (cluster, _client):
        leader, name, _other = await roles(cluster)
        await make_slow(cluster, leader, [name])
        assert [health_metrics(cluster.nodes[each])["slow"] for each in (leader, name)] == [0, 1]
        cluster.nodes[name].group._driver.peers.health = Health(write=0.1, loop=0.0, network=0.02)
        assert health_metrics(cluster.nodes[name]) == {"slow": 0, "write": 0.1, "loop": 0.0, "network": 0.02}
        cluster.nodes[name].group._driver._health._metrics.counters["slow_transfers"] += 1
        assert re.search(rb"\ndledger_slow_transfers_total{.*} 1.0\n", metrics_page(cluster.nodes[name].broker))
