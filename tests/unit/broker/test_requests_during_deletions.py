"""A request that overlaps a deletion, or precedes a subscription, loses no task."""

import pytest
import trio

import quorate
from quorate.remoting.codes import RequestCode
from quorate.remoting.message_codec import decode_stored_many
from tests.support.broker.node_rig import send_ext
from tests.support.broker.trims import SHORT, pass_traffic
from tests.support.client.jobs import (
    HELD,
    WORK,
    declare,
    expire,
    expired,
    finish_all,
    request_at_once,
    send_tagged,
    uncommitted,
)
from tests.support.client.whole_cluster import whole_cluster

QUEUE = {"consumerGroup": "g", "topic": "jobs", "queueId": 0}
POP = RequestCode.POP_MESSAGE, QUEUE | {"invisibleTime": 3_000, "maxMsgNums": 1}
PULL = QUEUE | {"queueOffset": 0, "maxMsgNums": 1, "sysFlag": 4, "subscription": "*", "subVersion": 0}
PULL |= {"commitOffset": 0, "suspendTimeoutMillis": 0}
COMMIT = RequestCode.PULL_MESSAGE, PULL | {"queueOffset": 1, "commitOffset": 1, "sysFlag": 5}
DELETE_GROUP = RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"}


async def fail_by_hand(mq, cluster):
    """Pull the first job and send it back, as a program does that sends no heartbeats."""
    pulled = await mq.admin.call(cluster.address("n0"), RequestCode.PULL_MESSAGE, PULL)
    (task,) = decode_stored_many(pulled.body)
    failed = {"group": "g", "offset": task.physical_offset, "delayLevel": 1}
    await mq.admin.call(cluster.address("n0"), RequestCode.CONSUMER_SEND_MSG_BACK, failed)


async def test_a_first_pop_during_its_groups_deletion_loses_no_task(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 1, WORK)
        await mq.admin.create_group("g")
        async with trio.open_nursery() as nursery, uncommitted(mq, cluster, *DELETE_GROUP, is_lost=False):
            nursery.start_soon(request_at_once, mq, cluster, POP)
            await trio.sleep(0.1)
        await trio.sleep(10)
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("after_s", [1e-4, 6e-4])
async def test_a_group_that_is_deleted_behind_its_first_pop_leaves_its_task(tmp_path, after_s):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await request_at_once(mq, cluster, (POP[0], POP[1] | {"pollTime": 20_000}))
        await mq.admin.delete_topic("jobs")  # the pop keeps waiting
        await declare(mq, 0, WORK)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request_at_once, mq, cluster, DELETE_GROUP)
            await trio.sleep(after_s)
            await request_at_once(mq, cluster, (RequestCode.SEND_MESSAGE_V2, send_ext(topic="jobs"), b"0"))
        await trio.sleep(10)
        assert await finish_all(mq, "new") == [b"0"]


async def test_a_first_commit_during_its_groups_deletion_loses_no_retry(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK)
        await fail_by_hand(mq, cluster)
        await request_at_once(mq, cluster, COMMIT, DELETE_GROUP)
        await trio.sleep(10)
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("by", ["limit", "deletion"])
async def test_a_retry_is_held_before_its_groups_first_commit(tmp_path, by):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, WORK)
        await fail_by_hand(mq, cluster)
        if by == "limit":
            await pass_traffic(cluster.nodes["n0"])
        else:
            await mq.admin.delete_group("g", clean_offsets=True)
        await request_at_once(mq, cluster, COMMIT)
        assert (await finish_all(mq, "g"), await expired(mq)) == ([b"0"], {"g": 0})


async def test_a_repeated_renewal_does_not_finish_a_task_whose_first_renewal_is_rejected(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        popped = await mq.admin.call(cluster.address(await cluster.leader()), *POP)
        receipt = {"extraInfo": f"0 {popped.ext['popTime']} 3000 0 0 broker-a 0 0", "offset": 0}
        renewal = RequestCode.CHANGE_MESSAGE_INVISIBLETIME, QUEUE | receipt | {"invisibleTime": 1_000}
        await request_at_once(mq, cluster, DELETE_GROUP, renewal, renewal)
        await trio.sleep(10)
        assert await finish_all(mq, "new") == [b"0"]


async def test_deleting_a_retry_topic_skips_no_task_that_was_popped_along_with_a_retry(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await expire(mq, cluster, "g", 1)
        await send_tagged(mq, "a", "b")
        cluster.nodes["n0"].broker.pops._rng.random = lambda: 0  # the pop reads its retries first
        deletion = RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "%RETRY%g+jobs"}
        with monkeypatch.context() as patch:  # forwarded and woken pops wait for the next driver iteration too
            flush = (batcher := cluster.nodes["n0"].broker.pop_batcher).flush
            patch.setattr(batcher, "flush", lambda *before_append: before_append and flush(*before_append))
            await request_at_once(mq, cluster, (POP[0], POP[1] | {"maxMsgNums": 2}), POP, deletion)
        await trio.sleep(10)
        assert sorted(await finish_all(mq, "g", pop=True)) == [b"a", b"b"]


async def test_a_pop_that_waits_for_the_disk_skips_nothing_in_a_recreated_topic(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, HELD, "g")
        await send_tagged(mq, "video")
        group, recreated = cluster.nodes["n0"].group, trio.Event()
        read_cold = group.read_cold

        async def slow(*part):
            data = await read_cold(*part)
            await recreated.wait()
            return data

        with monkeypatch.context() as patch:
            patch.setattr(group, "read_cached", lambda *_: None)  # the backlog is not in the page cache
            patch.setattr(group, "read_cold", slow)
            await request_at_once(mq, cluster, (POP[0], POP[1] | {"expType": "SQL92", "exp": "kind = 'mail'"}))
        await mq.admin.delete_topic("jobs")
        await declare(mq, 0, HELD, "g")
        await send_tagged(mq, "mail")
        recreated.set()
        await trio.sleep(10)
        assert await finish_all(mq, "g", pop=True, filter=quorate.Sql("kind = 'mail'")) == [b"mail"]
