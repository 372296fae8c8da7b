"""A consumer that meets an operator's uncommitted change neither acts on it nor undoes it."""

from contextlib import ExitStack, suppress
from functools import partial

import pytest
import trio

import quorate
from broker.service import BUSY
from broker.steps import PART_ROWS
from quorate.remoting.codes import FLAG_ONEWAY, RequestCode
from quorate.remoting.command import encode_command
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.message import PROPERTY_CHOSEN_ID
from tests.support.broker.secured import T, end_transaction, secured, send
from tests.support.broker.trims import SHORT, pass_traffic
from tests.support.client.jobs import (
    DISCARDING,
    WORK,
    abandon,
    declare,
    finish_all,
    isolated,
    successor_of,
    uncommitted,
)
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)


def send_back(state, level):
    fields = {"group": "g", "offset": state.queues.first_position("jobs", 0, 0), "delayLevel": level}
    return RequestCode.CONSUMER_SEND_MSG_BACK, fields


def put_topic(topic, queues, attributes=""):
    fields = {"topic": topic, "readQueueNums": queues, "writeQueueNums": queues, "perm": 6, "attributes": attributes}
    return RequestCode.UPDATE_AND_CREATE_TOPIC, fields


@pytest.mark.parametrize("change", ["purge", "delete"])
async def test_a_failed_task_outlasts_a_removal_that_is_never_committed(tmp_path, change):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        offset = 0
        async with uncommitted(mq, cluster, *DISCARDING[change], is_lost=True) as leader:
            with suppress(quorate.QuorateError):
                await mq.admin.call(cluster.address(leader), *send_back(cluster.nodes[leader].state, 1))
                offset = 1
        await mq.pull_consumer("g").commit(QUEUE, offset)
        assert await finish_all(mq, "g") == [b"0"]


async def test_a_pull_skips_nothing_for_a_reset_that_is_never_committed(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 3, WORK, "g")
        consumer = mq.pull_consumer("g")
        await consumer.pull(QUEUE, 0)
        async with uncommitted(mq, cluster, *DISCARDING["reset"], is_lost=True):
            result = await consumer.pull(QUEUE, 0, max_messages=1)
        await consumer.commit(QUEUE, result.next_offset)
        assert [each.body for each in result.messages] + await finish_all(mq, "g") == [b"0", b"1", b"2"]


async def request_behind(mq, cluster, change, request):
    """Let the leader handle `request` while `change` is uncommitted. Both succeed."""
    async with trio.open_nursery() as nursery, uncommitted(mq, cluster, *change, is_lost=False) as leader:
        nursery.start_soon(mq.admin.call, cluster.address(leader), *request)
        await trio.sleep(0.1)


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("attributes", ["+work.queue=true", "+hold.unread=true"])
async def test_a_dead_letter_does_not_undo_a_change_of_its_topic(tmp_path, exists, attributes):
    async with whole_cluster(tmp_path, 3, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes[await cluster.leader()]
        await declare(mq, 1, {}, "g")
        if exists:
            await mq.admin.create_topic("%DLQ%g", queues=1)
        await request_behind(mq, cluster, put_topic("%DLQ%g", 1, attributes), send_back(node.state, -1))
        await pass_traffic(node)
        assert node.state.queues.offsets_of("%DLQ%g", 0) == (0, 1)


async def test_a_send_back_closes_no_queue_of_a_retry_topic_that_is_being_changed(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        state = cluster.nodes[await cluster.leader()].state
        await declare(mq, 1, WORK, "g")
        await request_behind(mq, cluster, put_topic("%RETRY%g", 3), send_back(state, 1))
        assert state.topics.get("%RETRY%g").read_queue_nums == 3


async def test_a_pull_does_not_undo_the_settings_of_a_group_that_is_being_created(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 1, {})
        create = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName": "g", "retryMaxTimes": 99}'
        async with uncommitted(mq, cluster, *create, is_lost=False) as leader:
            await mq.pull_consumer("g").pull(QUEUE, 0)
        assert cluster.nodes[leader].state.groups.get_pending("g").retry_max_times == 99


@pytest.mark.parametrize("change", ["purge", "delete"])
async def test_a_slow_redelivery_outlasts_a_removal_that_is_never_committed(tmp_path, change):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 2, WORK, "g")
        old, may_read, partition = await cluster.leader(), trio.Event(), ExitStack()
        state = cluster.nodes[old].state

        async def read_slowly(name, read, queues, topic, queue_id, offset):
            if offset == 1 or name != old:
                await may_read.wait()
            return await read(queues, topic, queue_id, offset)

        def propose_alone(*arguments):
            del state.proposer.propose_ops
            partition.enter_context(isolated(cluster, old))
            state.proposer.propose_ops(*arguments)

        assert await abandon(mq, "g", 2, invisible_ms=20_000) == 2
        await trio.sleep(19.9)
        state.proposer.propose_ops = propose_alone
        for name, node in cluster.nodes.items():
            node.state.reader.read_queued = partial(read_slowly, name, node.state.reader.read_queued)
        with partition, pytest.raises(quorate.QuorateError):
            await mq.admin.call(cluster.address(old), *DISCARDING[change])
        new = await successor_of(cluster, old)
        await wait_until(lambda: state.raft.leader_id == new and not state.in_flight)
        assert await cluster.nodes[new].group.transfer_and_wait(old) is None
        await wait_until(lambda: state.is_ready_leader)
        may_read.set()
        assert sorted(await finish_all(mq, "g", pop=True)) == [b"0", b"1"]


async def test_a_deposed_leader_acknowledges_no_rewind_to_its_outdated_offset(tmp_path):
    def commit(node, offset):
        fields = {"consumerGroup": "g", "topic": "jobs", "queueId": 0, "commitOffset": offset}
        return mq.admin.call(cluster.address(node), RequestCode.UPDATE_CONSUMER_OFFSET, fields)

    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 3, {}, "g")
        await commit(old := await cluster.leader(), 1)
        with isolated(cluster, old):
            await commit(await successor_of(cluster, old), 3)
            with pytest.raises(quorate.QuorateError):
                await commit(old, 1)


async def test_a_rejected_reset_leaves_an_earlier_one_in_force(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 3, {}, "g")
        consumer, proposer = mq.pull_consumer("g"), cluster.nodes["n0"].state.proposer
        await consumer.commit(QUEUE, 3)
        code, fields = DISCARDING["reset"]
        await mq.admin.call(cluster.address("n0"), code, {**fields, "timestamp": 0})
        proposer.propose_ops = lambda _ops, done: done(BUSY)
        with pytest.raises(quorate.QuorateError):
            await mq.admin.call(cluster.address("n0"), code, fields)
        del proposer.propose_ops
        assert (await consumer.pull(QUEUE, 3)).next_offset == 0


async def test_a_repeat_does_not_join_a_transaction_that_is_being_rolled_back(tmp_path):
    half = send(T, f"TRAN_MSG\x01true\x02UNIQ_KEY\x01id\x02{PROPERTY_CHOSEN_ID}\x01true\x02", f=4)
    async with secured(tmp_path) as rig:
        first = await rig.ok("root", half)
        rollback = await rig.signed("root", end_transaction(first, commitOrRollback=12))
        rollback.flag |= FLAG_ONEWAY
        stream = await rig.cluster.env.net.dial(*rig.broker().config.listen)
        await stream.send_parts([encode_command(rollback) + encode_command(await rig.signed("root", half))])
        reader, frames = FrameReader(), []
        while not frames:
            frames = reader.parse(await stream.receive_some())
        await rig.ok("root", end_transaction(decode_frame(frames[0])))


async def test_a_dead_letter_is_resent_after_its_first_copy_was_purged(tmp_path):
    async with whole_cluster(tmp_path) as (mq, servers, cluster), quorate.connect(servers) as other:
        await declare(mq, 1, WORK, "g")
        state = cluster.nodes["n0"].state
        await mq.admin.call(cluster.address("n0"), *send_back(state, -1))
        assert await mq.admin.resend_dead_letters("g") == await mq.admin.purge_topic("%RETRY%g") == 1
        assert await other.admin.resend_dead_letters("g") == 1
        assert state.queues.offsets_of("%RETRY%g", 0) == (1, 2)


async def test_a_buffered_offset_beyond_the_end_skips_nothing_in_a_topic_that_becomes_held(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, {}, "g")
        cluster.nodes["n0"].state.offsets.update("g", "jobs", 0, 1)  # as by a one-way commit
        await mq.admin.call(cluster.address("n0"), *put_topic("jobs", 1, "+hold.unread=true"))
        await mq.send("jobs", "0")
        await trio.sleep(1)
        assert await finish_all(mq, "g") == [b"0"]


async def test_a_subscription_in_steps_stores_no_start_in_a_recreated_topic(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, {}, queues=PART_ROWS + 1)
        await mq.admin.create_group("g")
        steps = cluster.nodes["n0"].broker.subscribers.declare("g", "jobs")
        assert [next(steps), next(steps), next(steps)] == [None] * 3
        await mq.admin.delete_topic("jobs")
        await mq.admin.create_topic("jobs", queues=1)
        assert list(steps) == []
        assert not cluster.nodes["n0"].state.offsets.has_unlogged("g", "jobs", 0)
