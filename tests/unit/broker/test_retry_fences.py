"""No copy brings a purged or deleted task back to its queue, and no fence drops another one."""

import pytest
import trio

from quorate.remoting.codes import RequestCode
from tests.support.client.jobs import (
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
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import wait_until

HOUR_MS = 3_600_000


async def fail_once(mq, delay_s, **options):
    async with mq.subscribe("jobs", group="g", **options) as inbox:
        await (await receive(inbox)).nak(delay_s)


async def recreate(mq):
    await mq.admin.delete_topic("jobs")
    await trio.sleep(15)  # any claim ends
    await declare(mq, 0, WORK, "g")


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_later_claim_revives_no_retry_of_a_deleted_topic(tmp_path, is_restarted):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 1, WORK, "g")
        await fail_once(mq, 60)
        async with second_raft_group(tmp_path, namesrv):
            await wait_until(lambda: cluster.nodes["n0"].state.tables.raft_groups.names, limit=30, every=1)
            await recreate(mq)
            await send_retry(mq, cluster, body=b"new", level=3)
            if is_restarted:
                await cluster.kill("n0")
                await cluster.start("n0")
            await trio.sleep(60)
            assert await finish_all(mq, "g") == [b"new"]


async def test_a_claim_spares_the_retries_since_the_deletion_before_it(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 1, WORK, "g")
        await fail_once(mq, 120)
        async with second_raft_group(tmp_path, namesrv):
            await wait_until(lambda: cluster.nodes["n0"].state.tables.raft_groups.names, limit=30, every=1)
            await recreate(mq)
            await send_retry(mq, cluster, body=b"new", level=5)
            await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "jobs"})
            await trio.sleep(120)
            assert await finish_all(mq, "g") == [b"new"]


@pytest.mark.parametrize("copies", ["moved", "moved and expired", "moved and sent back"])
async def test_a_copied_retry_of_a_deleted_topic_stays_out_of_the_recreated_queue(tmp_path, copies):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        queues = cluster.nodes["n0"].state.queues
        await declare(mq, 1, WORK, "g")
        await fail_once(mq, 5)
        await wait_until(lambda: queues.max_offset("%RETRY%g", 0), limit=10)
        await recreate(mq)
        await abandon(mq, "g", 0)
        await wait_until(lambda: queues.max_offset("%RETRY%g+jobs", 0), limit=10)
        if copies == "moved and expired":
            await expire(mq, cluster, "g", 1)
        elif copies == "moved and sent back":
            await fail_once(mq, 5, pop=True)
        await mq.admin.delete_group("g")
        await trio.sleep(30)
        assert await finish_all(mq, "new") == []
        assert queues.max_offset("%DLQ%g", 0) == 1


async def test_a_transaction_that_commits_after_a_purge_keeps_its_retries(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        async with mq.transaction_producer("p", lambda _message: None).transaction("jobs", b"0"):
            await mq.admin.purge_topic("jobs")
        await fail_once(mq, 5)
        await mq.admin.delete_group("g")
        await trio.sleep(30)
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("pop", [False, True])
async def test_a_resent_dead_letter_that_has_outlasted_a_purge_keeps_its_retries(tmp_path, pop):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        await trio.sleep(70)  # the group no longer counts as popping
        assert await mq.admin.resend_dead_letters("g") == 1
        await mq.admin.purge_topic("jobs")
        await fail_once(mq, 5, pop=pop)
        await trio.sleep(10)
        assert await finish_all(mq, "g", pop=pop) == [b"0"]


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
