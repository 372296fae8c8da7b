"""No copy brings a purged or deleted task back to its queue, and no fence drops another one."""

import random

import pytest
import trio

import quorate
from broker.delay_levels import MAX_LEVEL
from broker.storage.records import decode_record
from quorate.remoting.codes import SCHEDULE_TOPIC, RequestCode, ResponseCode
from quorate.remoting.pop_info import PROPERTIES_MAX
from tests.support.broker.node_rig import send_ext
from tests.support.broker.task_model import seeds
from tests.support.client.jobs import (
    HELD,
    WORK,
    abandon,
    declare,
    expire,
    finish_all,
    out,
    receive,
    reject,
    send_retry,
)
from tests.support.client.whole_cluster import second_raft_group, secured_cluster, whole_cluster
from tests.support.env import wait_until

HOUR_MS = 3_600_000


async def fail_once(mq, delay_s, **options):
    async with mq.subscribe("jobs", group="g", **options) as inbox:
        await (await receive(inbox)).nak(delay_s)


async def recreate(mq, cluster):
    await mq.admin.delete_topic("jobs")
    await wait_until(lambda: not cluster.nodes["n0"].state.tables.claims.covers("g", "jobs"), limit=15)
    await declare(mq, 0, WORK, "g")


async def delays_end(cluster):
    """Wait until every delayed message has been delivered or dropped."""
    state = cluster.nodes["n0"].state

    def has_ended():
        ends = ((level, state.queues.max_offset(SCHEDULE_TOPIC, level - 1)) for level in range(1, MAX_LEVEL + 1))
        has_levels = any((state.delay.get(level) or 0) < end for level, end in ends)
        return not has_levels and state.timers.oldest_position(state.queues) is None

    await wait_until(has_ended, limit=180)


async def delete_group(mq, cluster):
    """Delete the group, and wait until all of its retries have been moved or dropped."""
    state = cluster.nodes["n0"].state

    def are_moved():
        names = ("%RETRY%g", "%RETRY%g+jobs", "%RETRY%g_jobs")
        return all((state.offsets.query("g", name, 0) or 0) >= state.queues.max_offset(name, 0) for name in names)

    await mq.admin.delete_group("g")
    await delays_end(cluster)
    await wait_until(lambda: not out(cluster) and are_moved(), limit=30)


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_later_claim_revives_no_retry_of_a_deleted_topic(tmp_path, is_restarted):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 1, WORK, "g")
        await fail_once(mq, 60)
        async with second_raft_group(tmp_path, namesrv):
            await wait_until(lambda: cluster.nodes["n0"].state.tables.raft_groups.names, limit=30, every=1)
            await recreate(mq, cluster)
            await send_retry(mq, cluster, body=b"new", level=3)
            if is_restarted:
                await cluster.kill("n0")
                await cluster.start("n0")
            await delays_end(cluster)
            assert await finish_all(mq, "g") == [b"new"]


async def test_a_claim_spares_the_retries_since_the_deletion_before_it(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 1, WORK, "g")
        await fail_once(mq, 120)
        async with second_raft_group(tmp_path, namesrv):
            await wait_until(lambda: cluster.nodes["n0"].state.tables.raft_groups.names, limit=30, every=1)
            await recreate(mq, cluster)
            await send_retry(mq, cluster, body=b"new", level=5)
            await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "jobs"})
            await delays_end(cluster)
            assert await finish_all(mq, "g") == [b"new"]


@pytest.mark.parametrize("copies", ["moved", "moved and expired", "moved and sent back"])
async def test_a_copied_retry_of_a_deleted_topic_stays_out_of_the_recreated_queue(tmp_path, copies):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        queues = cluster.nodes["n0"].state.queues
        await declare(mq, 1, WORK, "g")
        await fail_once(mq, 5)
        await wait_until(lambda: queues.max_offset("%RETRY%g", 0), limit=10)
        await recreate(mq, cluster)
        await abandon(mq, "g", 0)
        await wait_until(lambda: queues.max_offset("%RETRY%g+jobs", 0), limit=10)
        if copies == "moved and expired":
            await expire(mq, cluster, "g", 1)
        elif copies == "moved and sent back":
            await fail_once(mq, 5, pop=True)
        await delete_group(mq, cluster)
        assert await finish_all(mq, "new") == []
        assert queues.max_offset("%DLQ%g", 0) == 1


async def test_a_transaction_that_commits_after_a_purge_keeps_its_retries(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        async with mq.transaction_producer("p", lambda _message: None).transaction("jobs", b"0"):
            await mq.admin.purge_topic("jobs")
        await fail_once(mq, 5)
        await delete_group(mq, cluster)
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("pop", [False, True])
async def test_a_resent_dead_letter_that_has_outlasted_a_purge_keeps_its_retries(tmp_path, pop):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        await trio.sleep(70)  # the group no longer counts as popping
        assert await mq.admin.resend_dead_letters("g") == 1
        await mq.admin.purge_topic("jobs")
        await fail_once(mq, 5, pop=pop)
        await delays_end(cluster)
        assert await finish_all(mq, "g", pop=pop) == [b"0"]


async def purge_in(mq, cluster):
    accept = (ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST)
    response = await mq.admin.call(cluster.address("n0"), RequestCode.PURGE_TOPIC, {"topic": "jobs"}, accept=accept)
    return response.code == ResponseCode.SUCCESS


async def test_a_raft_group_without_the_work_queue_purges_its_retries(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            assert not await purge_in(mq, second)
            await wait_until(lambda: second.nodes["n0"].state.tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_group("g")
            await send_retry(mq, second, body=b"old", level=3)
            await mq.admin.purge_topic("jobs")
            await send_retry(mq, second, body=b"new", level=3)
            await delays_end(second)
            assert await finish_all(mq, "g") == [b"new"]


@pytest.mark.parametrize("attributes", [{}, WORK], ids=["ordinary", "work queue"])
async def test_a_purge_opens_an_ordered_queue(tmp_path, attributes):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, attributes, "g")
        await mq.send("jobs", b"old")
        assert await abandon(mq, "g", 1, HOUR_MS, attempt_id="first") == 1
        await mq.admin.purge_topic("jobs")
        assert not cluster.nodes["n0"].state.tables.pop_order.shares.total
        await mq.send("jobs", b"new")
        assert await finish_all(mq, "g", pop=True, orderly=True) == [b"new"]


async def test_purged_pops_and_their_retries_are_no_longer_in_flight(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 3, WORK, "g")
        await expire(mq, cluster, "g", 1)
        assert await abandon(mq, "g", 3, HOUR_MS) == 3
        await mq.admin.purge_topic("jobs")
        assert out(cluster) == 0


@pytest.mark.parametrize("attempt_id", [None, "first"], ids=["unordered", "ordered"])
async def test_a_purge_before_a_time_finishes_no_later_pop(tmp_path, attempt_id):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        before = mq.clock.wall_ms()
        await mq.send("jobs", b"new")
        assert await abandon(mq, "g", 2, 60_000, attempt_id) == 2
        await trio.sleep(30)  # the floor passes unordered pops, and pins them
        await mq.admin.purge_topic("jobs", before=before)
        assert out(cluster) == (attempt_id is None)
        assert await finish_all(mq, "g", pop=True, orderly=bool(attempt_id)) == []
        await trio.sleep(30)
        assert await finish_all(mq, "g", pop=True, orderly=bool(attempt_id)) == [b"new"]


@pytest.mark.parametrize("attributes", [WORK, HELD], ids=["work queue", "held"])
@pytest.mark.parametrize("path", ["due", "delayed", "sent back", "moved"])
@pytest.mark.parametrize("may_send", [False, True])
async def test_a_retry_that_a_user_sends_enters_the_queue_only_with_pub(tmp_path, attributes, path, may_send):
    async with secured_cluster(tmp_path) as (mq, namesrv, cluster):
        queues = cluster.nodes["n0"].state.queues
        await declare(mq, 0, attributes, "g")
        secret = await mq.admin.access.create_user("u", consume=["jobs"], groups=["g"], produce=["jobs"] * may_send)
        async with quorate.connect(namesrv, access_key="u", secret_key=secret, env=cluster.env) as worker:
            origin = "jobs\x02RETRY_RETURNS_TO\x01jobs"
            await send_retry(worker, cluster, level=2 * (path == "delayed"), origin=origin)
            if path in ("sent back", "moved"):
                await fail_once(worker, 5, pop=path == "moved")
        await delete_group(mq, cluster)
        assert (queues.max_offset("jobs", 0), queues.max_offset("%DLQ%g", 0)) == (may_send, not may_send)


async def test_a_task_that_a_user_without_pub_sends_back_returns_to_its_queue(tmp_path):
    async with secured_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g")
        await mq.send("jobs", b"0", properties={"RETRY_RETURNS_TO": "mails"})
        secret = await mq.admin.access.create_user("u", consume=["jobs"], groups=["g"])
        async with quorate.connect(namesrv, access_key="u", secret_key=secret, env=cluster.env) as worker:
            await fail_once(worker, 5)
        await delete_group(mq, cluster)
        assert await finish_all(mq, "new") == [b"0"]


async def test_a_retry_that_a_user_without_pub_sends_reaches_its_group_and_can_be_resent(tmp_path):
    async with secured_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g")
        secret = await mq.admin.access.create_user("u", consume=["jobs"], groups=["g"])
        async with quorate.connect(namesrv, access_key="u", secret_key=secret, env=cluster.env) as worker:
            await send_retry(worker, cluster)
            await reject(worker, "g")
        assert await mq.admin.resend_dead_letters("g") == 1
        await delete_group(mq, cluster)
        assert await finish_all(mq, "new") == [b"0"]


async def test_a_message_whose_properties_are_full_names_no_other_queue_in_its_retry(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        state = cluster.nodes["n0"].state
        await declare(mq, 0, WORK, "g")
        accept = (ResponseCode.SUCCESS, ResponseCode.MESSAGE_ILLEGAL)
        for size in range(PROPERTIES_MAX, 0, -1):  # a delay adds the properties that use up the reserve
            fields = send_ext(topic="jobs") | {"i": "RETRY_TOPIC\x01m\x02DELAY\x011\x02p\x01".ljust(size, "x")}
            sent = await mq.admin.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, fields, b"0", accept=accept)
            if sent.code == ResponseCode.SUCCESS:
                break
        await wait_until(lambda: state.queues.max_offset("jobs", 0))
        await expire(mq, cluster, "g", 1)
        retry = decode_record(await state.reader.read_queued(state.queues, "%RETRY%g+jobs", 0, 0))
        assert b"RETRY_TOPIC" not in retry.properties


@pytest.mark.parametrize("is_moved", [False, True])
async def test_a_retry_of_another_topic_enters_no_queue_through_an_ambiguous_retry_topic(tmp_path, is_moved):
    async with secured_cluster(tmp_path) as (mq, _, cluster):
        queues = cluster.nodes["n0"].state.queues
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("mails", queues=1)
        await mq.admin.create_group("g_jobs")
        await mq.send("mails", b"0")
        fields = {"group": "g_jobs", "offset": queues.first_position("mails", 0, 0), "delayLevel": 1}
        await mq.admin.call(cluster.address("n0"), RequestCode.CONSUMER_SEND_MSG_BACK, fields)
        await delays_end(cluster)
        await mq.admin.delete_group("g_jobs", clean_offsets=False)
        fields = {"consumerGroup": "g", "topic": "%RETRY%g_jobs", "queueId": 0, "commitOffset": 0}
        await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_CONSUMER_OFFSET, fields)  # as 0.7.0 let `g` do
        await wait_until(lambda: cluster.nodes["n0"].state.offsets.are_logged)
        if is_moved:
            async with mq.subscribe("jobs", group="g") as inbox:
                await (await receive(inbox, within_s=30)).nak(5)
        await delete_group(mq, cluster)
        assert (queues.max_offset("jobs", 0), queues.max_offset("%DLQ%g", 0)) == (0, 1)


@pytest.mark.parametrize("seed", seeds(40, 0))
async def test_only_tasks_of_a_user_with_pub_are_in_the_queue_after_random_copies(tmp_path, seed):
    rng = random.Random(seed)
    async with secured_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 1, WORK, "g")
        await send_retry(mq, cluster, level=rng.choice([0, 1]), body=b"1")
        secret = await mq.admin.access.create_user("u", consume=["jobs"], groups=["g"])
        async with quorate.connect(namesrv, access_key="u", secret_key=secret, env=cluster.env) as worker:
            await send_retry(worker, cluster, level=rng.choice([0, 1]), body=b"foreign")
            for step in rng.choices(["pull", "pop", "abandon"], k=rng.randint(1, 6)):
                await trio.sleep(rng.choice([1, 6]))
                if step == "abandon":
                    await abandon(worker, "g", rng.randint(1, 3))
                    continue
                async with worker.subscribe("jobs", group="g", pop=step == "pop") as inbox:
                    if (message := await inbox.receive(timeout=5)) is not None:
                        await message.nak(rng.choice([1, 2.5]))
        await delete_group(mq, cluster)
        assert {*await finish_all(mq, "new")} == {b"0", b"1"}
        assert {each.body for each in await mq.admin.dead_letters("g")} == {b"foreign"}
