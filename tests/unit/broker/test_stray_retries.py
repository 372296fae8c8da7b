"""A task's retry is kept even if its topic's name, its queue or its origin is unusual."""

from contextlib import suppress
from functools import partial

import pytest
import trio

import quorate
from quorate.remoting.codes import RequestCode
from quorate.remoting.message_codec import encode_batch_item
from quorate.remoting.pop_info import PROPERTIES_MAX
from tests.support.broker.node_rig import send_ext
from tests.support.broker.trims import SHORT, pass_traffic
from tests.support.client.jobs import HELD, WORK, declare, finish_all, receive, send_retry
from tests.support.client.whole_cluster import second_raft_group, whole_cluster

RETURN_S = 40
"""Covers the fourth delay level, and the return of the retry to its queue."""


async def take(mq, group, topic="jobs"):
    """Pull the first task and commit it, as a consumer does that sends it back."""
    consumer, queue = mq.pull_consumer(group), quorate.MessageQueue(topic, "broker-a", 0)
    await consumer.commit(queue, (await consumer.pull(queue, 0)).next_offset)


@pytest.mark.parametrize("change", ["delete_group", "delete_topic"])
async def test_a_deleted_groups_retry_topic_is_not_taken_for_another_groups_pop_retries(tmp_path, change):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "shop_mails")
        await mq.admin.create_topic("mails")
        await mq.admin.create_group("shop", topics=["mails"])
        await take(mq, "shop_mails")
        await send_retry(mq, cluster, level=4, group="shop_mails")
        await mq.admin.delete_group("shop_mails")
        await getattr(mq.admin, change)("shop" if change == "delete_group" else "mails")
        await trio.sleep(RETURN_S)
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("change", ["purge", "pop"])
async def test_a_claimed_retry_topic_is_not_taken_for_another_groups_pop_retries(tmp_path, change):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 1, WORK, "shop_mails")
        async with second_raft_group(tmp_path, namesrv) as second:
            await mq.admin.create_topic("mails")
            await mq.admin.create_group("shop", topics=["mails"])
            await take(mq, "shop_mails")
            await send_retry(mq, second, group="shop_mails")
            await mq.admin.delete_group("shop_mails")
            if change == "purge":
                await mq.admin.purge_topic("mails")
            else:
                assert await finish_all(mq, "shop", "mails", pop=True) == []
            assert second.nodes["n0"].state.queues.offsets_of("%RETRY%shop_mails", 0) == (0, 1)


async def test_a_retry_stays_in_a_queue_that_is_closed_before_its_group_has_read_any_retry(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):

        async def resize(count):
            fields = {"topic": "%RETRY%g", "readQueueNums": count, "writeQueueNums": count, "perm": 6}
            await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)

        await declare(mq, 1, WORK, "g")
        await resize(2)
        await take(mq, "g")
        await send_retry(mq, cluster, queue_id=1)
        await resize(1)
        await pass_traffic(cluster.nodes["n0"])
        await resize(2)
        assert await finish_all(mq, "g") == [b"0"]


@pytest.mark.parametrize("namesake", [None, {}, WORK])
async def test_a_dead_letter_whose_origin_lacks_its_namespace_returns_to_its_queue(tmp_path, namesake):
    """Java's orderly consumer names the topic as its listener has seen it."""
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        if namesake is not None:
            await declare(mq, 0, namesake)
        await mq.admin.create_topic("ns%jobs", queues=1, attributes=WORK)
        await mq.admin.create_group("ns%g", topics=["ns%jobs"])
        await mq.send("ns%jobs", "0")
        await take(mq, "ns%g", "ns%jobs")
        await send_retry(mq, cluster, attempts=4, group="ns%g")
        assert len(await mq.admin.dead_letters("ns%g", topic="ns%jobs")) == 1
        assert await mq.admin.resend_dead_letters("ns%g", topic="ns%jobs") == 1
        await trio.sleep(RETURN_S)
        await mq.admin.delete_group("ns%g")
        await trio.sleep(RETURN_S)
        assert await finish_all(mq, "ns%new", "ns%jobs") == [b"0"]


async def test_a_deleted_groups_retry_without_its_namespace_becomes_a_dead_letter_elsewhere(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("ns%mails", attributes=WORK)
        await mq.admin.create_group("ns%g", topics=["ns%mails"])
        async with second_raft_group(tmp_path, namesrv) as second:
            await mq.admin.create_topic("ns%jobs", attributes=WORK)
            await mq.admin.create_group("ns%g", topics=["ns%jobs"])
            await send_retry(mq, second, level=4, group="ns%g", origin="mails")
            await mq.admin.delete_group("ns%g")
            await trio.sleep(RETURN_S)
            assert second.nodes["n0"].state.queues.offsets_of("%DLQ%ns%g", 0) == (0, 1)


@pytest.mark.parametrize("change", ["purge_topic", "delete_topic"])
async def test_a_topic_outside_a_groups_namespace_cancels_none_of_its_retries(tmp_path, change):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, {})
        await mq.admin.create_topic("ns%jobs", attributes=WORK)
        await mq.admin.create_group("ns%g", topics=["ns%jobs"])
        await send_retry(mq, cluster, level=4, group="ns%g")
        await getattr(mq.admin, change)("jobs")
        await trio.sleep(RETURN_S)
        assert await finish_all(mq, "ns%g", "ns%jobs") == [b"0"]


async def test_a_deleted_groups_retry_without_room_for_its_origin_becomes_a_dead_letter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.admin.create_topic(topic := "jobs" * 25, attributes=WORK)
        for size in range(PROPERTIES_MAX, 0, -8):
            with suppress(quorate.QuorateError):
                await mq.send(topic, "0", properties={"trace": "x" * size})
                break
        async with mq.subscribe(topic, group="g", pop=True) as inbox:
            (await receive(inbox)).nak(delay=5)
        async with mq.subscribe(topic, group="g") as inbox:
            await receive(inbox, within_s=RETURN_S)
        await mq.admin.delete_group("g")
        await trio.sleep(RETURN_S)
        assert await finish_all(mq, "new", topic) or cluster.nodes["n0"].state.queues.offsets_of("%DLQ%g", 0) == (0, 1)


async def test_a_task_that_a_stock_worker_requeues_in_a_batch_is_stored(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv, env=cluster.env) as worker:
        await declare(mq, 1, WORK, "g")
        (task,) = (await mq.pull_consumer("g").pull(quorate.MessageQueue("jobs", "broker-a", 0), 0)).messages
        properties = "".join(f"{name}\x01{value}\x02" for name, value in task.properties.items())
        batch = encode_batch_item(0, task.body, properties.encode())
        fields = send_ext(topic="jobs") | {"m": True}
        await worker.admin.call(cluster.address("n0"), RequestCode.SEND_BATCH_MESSAGE, fields, batch)
        assert await finish_all(mq, "g") == [b"0", b"0"]


@pytest.mark.parametrize("recalled", range(4))
async def test_a_recall_spares_what_others_have_sent_with_the_same_id_and_due_time(tmp_path, recalled):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        (task,) = (await mq.pull_consumer("g").pull(quorate.MessageQueue("jobs", "broker-a", 0), 0)).messages
        call, due_ms = partial(mq.admin.call, cluster.address("n0")), mq.clock.wall_ms() + 10_000
        sends = {
            b"worker": task.properties,
            b"another worker": task.properties,
            b"producer": {"UNIQ_KEY": task.message_id},
            b"copied properties": {"UNIQ_KEY": "other", "__RECALL": "@recall-1-0"},
        }
        handles = []
        for body, pairs in sends.items():
            text = "".join(f"{name}\x01{value}\x02" for name, value in (pairs | {"TIMER_DELIVER_MS": due_ms}).items())
            response = await call(RequestCode.SEND_MESSAGE_V2, send_ext(topic="jobs") | {"i": text}, body)
            handles.append(response.ext["recallHandle"])
        fields = {"topic": "jobs", "recallHandle": handles[recalled], "producerGroup": "PG"}
        response = await call(RequestCode.RECALL_MESSAGE, fields)
        assert response.ext["msgId"] == sends.pop(list(sends)[recalled])["UNIQ_KEY"]
        await trio.sleep(15)
        assert await finish_all(mq, "g") == [b"0", *sends]


async def test_a_claimed_retry_outlasts_a_change_of_filter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv):
        await mq.admin.create_topic("jobs", queues=1, attributes=HELD)
        await mq.admin.create_group("g", topics=["jobs"])
        await trio.sleep(30)
        await mq.send("jobs", "task", tag="mail", queue=quorate.MessageQueue("jobs", "broker-b", 0))
        async with mq.subscribe("jobs", group="g", pop=True, filter="mail") as inbox:
            (await receive(inbox)).nak(delay=30)
        await mq.admin.create_topic("jobs", attributes={"hold.unread": False}, raft_groups=["broker-b"])
        await trio.sleep(RETURN_S)
        assert await finish_all(mq, "g", pop=True, filter="video") == [b"task"]


async def test_a_dead_letter_is_resent_from_the_same_offset_of_a_recreated_topic(tmp_path):
    async def reject_next():
        message = await receive(inbox)
        message.reject()
        await message.ack()

    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv, env=cluster.env) as other:
        await declare(mq, 1, WORK, "g")
        async with mq.subscribe("jobs", group="g") as inbox:
            await reject_next()
            assert await mq.admin.resend_dead_letters("g") == 1
            await mq.admin.dismiss_dead_letters("g")
            await mq.admin.delete_topic("%DLQ%g")
            await reject_next()
            assert await other.admin.resend_dead_letters("g") == 1
            assert (await receive(inbox)).body == b"0"
