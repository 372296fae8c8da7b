"""A ConsumeQueue is repaired while the log that the repair reads is trimmed or reopened."""

from pathlib import Path

import pytest
import trio

from broker.storage.queue_repair import LostFiles, UnitsLost
from dledger.errors import LogDamaged
from tests.support.broker.compaction import (
    NO_WINDOW,
    flip_byte,
)
from tests.support.broker.small_disks import interleave, leader_and_follower
from tests.support.broker.trims import SEGMENT_BYTES, SMALL
from tests.support.client.jobs import declare
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


async def test_a_trim_during_a_queue_repair_does_not_stop_the_node(tmp_path, monkeypatch):
    scan, scanning = LostFiles._units_of, trio.Event()

    async def slow(*arguments):
        found = await scan(*arguments)
        scanning.set()
        await trio.sleep(8)  # the scan's last read; a rarely used queue's block spans gigabytes
        return found

    monkeypatch.setattr(LostFiles, "_units_of", staticmethod(slow))
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        node = cluster.nodes[name]
        await declare(mq, 0, {}, "g")
        await interleave(leader, 12, jobs=10)
        await trio.sleep(2.3)
        await node.state.checkpoints.save()
        await node.state.checkpoints.save()
        flip_byte(Path(node.config.data_dir, "consumequeue/jobs/0", "0" * 20), 39)
        leader.group.trim_to(2 * SEGMENT_BYTES, is_forced=False)
        await scanning.wait()
        leader.group.trim_to(3 * SEGMENT_BYTES, is_forced=False)
        await trio.sleep(20)
        assert node.state.queues.offsets_of("jobs", 0) == leader.state.queues.offsets_of("jobs", 0)


async def test_a_log_that_is_reopened_during_a_queue_repair_does_not_stop_the_node(tmp_path, monkeypatch):
    salvage, closed = LostFiles._salvage, trio.Event()

    async def then_close(*arguments):
        found = await salvage(*arguments)
        if not closed.is_set():
            node.group._driver.damaged(LogDamaged("a read failed"))
            while node.group.is_serving:
                await trio.lowlevel.checkpoint()
            closed.set()
        return found

    monkeypatch.setattr(LostFiles, "_salvage", then_close)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        node = cluster.nodes[name]
        queues = node.state.queues
        await declare(mq, 10, {}, "g")
        await wait_until(lambda: not any(queue.tail for queue in queues))
        queues.files._open.drop_all()
        (tmp_path / name / "consumequeue/jobs/0" / ("0" * 20)).unlink()
        with pytest.raises(UnitsLost):
            queues.files.unit(queues.get("jobs", 0), 0)
        await closed.wait()
        await wait_until(lambda: node.group.is_serving and not queues.files.lost)
        await wait_until(lambda: queues.offsets_of("jobs", 0) == leader.state.queues.offsets_of("jobs", 0))
