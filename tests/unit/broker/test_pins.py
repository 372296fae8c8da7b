"""A pinned task lies below its queue's minimum offset. Admin operations must not take such a queue for empty."""

import trio

import quorate
from quorate._admin.drain import DrainAdmin
from tests.support.broker.compaction import after_scans, working
from tests.support.client.jobs import WORK, declare, out
from tests.support.client.whole_cluster import now, whole_cluster


async def pin(mq, cluster, task, queue_id=0):
    """Send a task and then a short one to a running worker, and wait until the floor has passed both."""
    queues = cluster.nodes["n0"].state.queues
    for body in (task, "short"):
        await mq.send("jobs", body, queue=quorate.MessageQueue("jobs", "broker-a", queue_id))
    await after_scans(lambda: queues.min_offset("jobs", queue_id) == queues.max_offset("jobs", queue_id))
    assert queues.pinned("jobs", queue_id)


async def test_a_drain_waits_for_a_pinned_task(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        async with working(mq, "jobs", "g"):
            await pin(mq, cluster, "long")
            report = await DrainAdmin(mq.admin._client).report("broker-a")
            assert [(each.kind, each.topic, each.messages) for each in report.remaining] == [("lag", "jobs", 1)]


async def test_a_pinned_task_can_be_finished_after_its_queue_is_removed(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g", queues=2)
        async with working(mq, "jobs", "g") as received:
            await pin(mq, cluster, "long", queue_id=1)
            await mq.admin.create_topic("jobs", queues=1)
            await received[0].ack()
            await trio.sleep(60)
            assert [each.body for each in received] == [b"long", b"short"] and out(cluster) == 0


async def test_a_purge_by_time_takes_the_older_pinned_tasks(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        async with working(mq, "jobs", "g"):
            times = [now(mq)]
            for body in ("long and old", "long and new"):
                await trio.sleep(1)
                await pin(mq, cluster, body)
                times.append(now(mq))
            for before, count, left in zip(times, (0, 1, 1), ([0, 2], [2], []), strict=True):
                assert await mq.admin.purge_topic("jobs", before=before) == count
                assert list(cluster.nodes["n0"].state.queues.pinned("jobs", 0)) == left
