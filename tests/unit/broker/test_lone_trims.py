"""A node that has deleted old segments on its own makes no consumer skip messages unnoticed."""

import pytest
import trio

import quorate
from tests.support.broker.compaction import NO_WINDOW, after_scans
from tests.support.broker.small_disks import DELETING, fill_to, interleave, leader_and_follower, small_disks
from tests.support.broker.trims import SMALL
from tests.support.client.jobs import WORK, declare, finish_all
from tests.support.client.whole_cluster import whole_cluster


async def trim_alone(foreign, node):
    """Fill the disk of a node without a leader, as if its last segment were used up too, until it trims."""
    disk = node.group._driver.disk
    fill_to(foreign, node, 1)
    disk.uses_last_segment = disk.is_full = True
    await after_scans(lambda: node.group.first_position)
    disk.uses_last_segment = disk.is_full = False


async def test_it_moves_no_consumer_and_fetches_the_messages_again_once_it_has_room(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        node, others = cluster.nodes[name], [each for each in cluster.nodes if each != name]
        await declare(mq, 0, {}, "g")
        await interleave(leader, 20, jobs=10)
        for other in others:
            await cluster.kill(other)
        await trim_alone(foreign, node)
        with pytest.raises(quorate.QuorateError):
            await mq.pull_consumer("g").pull(quorate.MessageQueue("jobs", "broker-a", 0), 0)
        foreign.clear()
        for other in others:
            await cluster.start(other)
        await after_scans(lambda: node.group.is_serving and node.state.queues.offsets_of("jobs", 0) == (0, 200))
        await after_scans(lambda: node.group.statistics().disk_ok)


@pytest.mark.parametrize("missed", [1, 120], ids=["replication", "install"])
async def test_tasks_are_delivered_or_counted_if_it_is_elected(tmp_path, monkeypatch, missed):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, lagging = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, WORK, "g")
        await interleave(cluster.nodes[first], 12 - missed // 10, jobs=10)
        await cluster.kill(lagging)
        await interleave(cluster.nodes[first], missed // 10, jobs=10)
        await interleave(cluster.nodes[first], 1, jobs=1)
        await cluster.kill(first)
        await trim_alone(foreign, cluster.nodes[name])
        await trio.sleep(32)
        await cluster.start(lagging)
        await after_scans(lambda: any(node.group.is_ready_leader for node in cluster.nodes.values()), every=0.01)
        finished = len(await finish_all(mq, "g", pop=True))
        await trio.sleep(12)
        assert finished + cluster.nodes[await cluster.leader()].broker.expired.of("g", "jobs") >= 121
