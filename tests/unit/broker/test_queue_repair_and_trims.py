"""A ConsumeQueue is repaired while retention deletes the log that the repair reads."""

from pathlib import Path

import trio

from broker.storage.queue_repair import LostFiles
from tests.support.broker.compaction import (
    NO_WINDOW,
    flip_byte,
)
from tests.support.broker.small_disks import interleave, leader_and_follower
from tests.support.broker.trims import SEGMENT_BYTES, SMALL
from tests.support.client.jobs import declare
from tests.support.client.whole_cluster import whole_cluster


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
