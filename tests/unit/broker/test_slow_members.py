"""A slow member is the last choice for leadership, but never keeps a leader in place."""

from __future__ import annotations

import pytest
import trio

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
