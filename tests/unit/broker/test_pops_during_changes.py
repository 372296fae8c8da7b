"""Pops keep their tasks and their order while filters, leaders and retry topics change."""

import pytest
import trio

import quorate
from broker.pop.service import FILTERS_AT_ONCE
from quorate._consume.pop import acknowledge, pop
from quorate.pull import subscription_of
from tests.support.client.jobs import WORK, declare, expire, send_tagged
from tests.support.client.whole_cluster import whole_cluster


async def take(mq, cluster, tags, invisible_ms=60_000, attempt=None):
    """Pop as a stock client does. An `attempt` makes the pop ordered."""
    await mq._instance.routes.get("jobs")
    where = cluster.address(await cluster.leader()), "g", "jobs", "broker-a", subscription_of("jobs", tags, 0)
    return await pop(mq._instance, *where, max_messages=32, invisible_ms=invisible_ms, suspend_s=1, attempt_id=attempt)


@pytest.mark.parametrize("former", [["video"], ["*"], ["*", "mail"], ["video", "mail"]], ids="+".join)
async def test_a_new_leader_keeps_the_tasks_of_a_former_filter(tmp_path, former):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        for tags in former:
            assert await take(mq, cluster, tags) == []
        await send_tagged(mq, "video", "video", "mail")
        await cluster.kill(await cluster.leader())
        got = [each.message.body for tags in ("mail", former[0], "mail") for each in await take(mq, cluster, tags)]
        assert got == [b"video", b"video", b"mail"]


async def test_no_task_is_skipped_among_many_filters(tmp_path):
    tags = [f"t{number}" for number in range(FILTERS_AT_ONCE + 1)]
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        for tag in tags:
            assert await take(mq, cluster, tag) == []
        await send_tagged(mq, *tags)
        got = [each.message.body for tag in (tags[-1], *tags) for each in await take(mq, cluster, tag)]
        assert got == [tag.encode() for tag in tags]


async def test_no_ordered_task_overtakes_one_that_waits_for_another_filter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "create", "pay")
        got = []
        for attempt, tags in enumerate(("create || pay", "pay || ship", "create || pay")):
            got.append([each.message.body for each in await take(mq, cluster, tags, 1_000, str(attempt))])
            await trio.sleep(2)
        assert got == [[b"create", b"pay"], [], [b"create", b"pay"]]


async def test_an_ordered_task_is_not_redelivered_while_its_acknowledgement_is_replicated(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster), trio.open_nursery() as nursery:
        await declare(mq, 1, WORK, "g")
        taken = await take(mq, cluster, "*", 1_000, "a")
        await trio.sleep(0.8)
        peers, delayed = cluster.nodes[await cluster.leader()].group._driver.peers, []
        monkeypatch.setattr(peers, "send", lambda *message: delayed.append(message))

        async def replicate_after_the_invisible_time():
            await trio.sleep(0.4)
            monkeypatch.undo()
            for message in delayed:
                peers.send(*message)

        nursery.start_soon(acknowledge, mq._instance, "g", "jobs", taken)
        nursery.start_soon(replicate_after_the_invisible_time)
        assert await take(mq, cluster, "*", attempt="b") == []


async def test_a_retry_stays_with_its_ordered_pop(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 2, WORK)
        await expire(mq, cluster, "g", 2)
        calls = []

        async def work():
            async with (
                quorate.connect(namesrv, env=mq._instance.env) as own,
                own.subscribe("jobs", group="g", pop=True, orderly=True) as inbox,
            ):
                async for message in inbox:
                    calls.append(message.body)
                    await trio.sleep(10)
                    await message.ack()
                    calls.append(message.body)

        with trio.move_on_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(work)
                nursery.start_soon(work)
        assert calls == [b"0", b"0", b"1", b"1"]


async def test_a_member_without_a_filter_keeps_its_tasks_after_a_minute_without_pops(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        assert [await take(mq, cluster, tags) for tags in ("*", "mail")] == [[], []]
        await send_tagged(mq, "video", "mail")
        await trio.sleep(100)
        got = [each.message.body for tags in ("mail", "*") for each in await take(mq, cluster, tags)]
        assert got == [b"video", b"mail"]


async def test_a_former_filter_does_not_block_a_periodic_worker_for_ever(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        assert [await take(mq, cluster, tags) for tags in ("*", "mail")] == [[], []]
        await send_tagged(mq, "video", "mail")
        counts = []
        for _ in range(2):
            await trio.sleep(100)
            counts.append(len(await take(mq, cluster, "mail")))
        assert counts == [0, 1]
