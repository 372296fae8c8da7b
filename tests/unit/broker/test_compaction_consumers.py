"""Old held messages do not keep the log, and no consumer notices that the segments around them are compacted."""

import random

import pytest
import trio

import quorate
from tests.support.broker.compaction import NO_WINDOW, read_all, working
from tests.support.broker.trims import SEGMENT_BYTES, SHORT, SMALL, log, pass_traffic, store
from tests.support.client.jobs import HELD, WORK, declare, expire, finish_all, receive, reject
from tests.support.client.whole_cluster import now, whole_cluster

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)
NEAR_LIMIT = 6
"""The largest size in segments of the files of a log that `SHORT` limits."""
WITHOUT_LIMIT = 8
"""The same if no limit hurries compaction: the newest 3 segments, and the 4.5 that two rounds of 6 s each let pass."""


async def test_a_retained_message_keeps_its_identity_priority_attempts_and_time(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=3, message_type="priority", attributes={"work.queue": True})
        retried = await mq.send("jobs", "retried", priority=1, keys="k", tag="t", properties={"own": "value"})
        await expire(mq, cluster, "g", 1)
        for body, priority in (("low", 0), ("high", 2), ("low too", 0)):
            await mq.send("jobs", body, priority=priority)
        before = now(mq)
        await trio.sleep(1)
        assert await pass_traffic(cluster.nodes["n0"]) <= NEAR_LIMIT
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            messages = [await receive(inbox) for _ in range(4)]
        assert [each.body for each in messages] == [b"high", b"retried", b"low", b"low too"]
        assert [each.reconsume_times for each in messages] == [0, 1, 0, 0]
        found = messages[1]
        assert (found.message_id, found.keys, found.tag) == (retried.message_id, ["k"], "t")
        assert found.properties["own"] == "value"
        assert max(each.raw.store_timestamp for each in messages) <= before.timestamp() * 1000 + 1


@pytest.mark.parametrize("options", [{}, {"pop": True}, {"orderly": True}, {"broadcast": True}], ids=str)
async def test_a_running_consumer_receives_nothing_again_and_a_slow_group_misses_nothing(tmp_path, options):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 3, HELD, "slow")
        await mq.pull_consumer("slow").commit(QUEUE, 1)
        async with mq.subscribe("jobs", group="quick", start="first", **options) as inbox:
            for _ in range(3):
                await (await receive(inbox)).ack()
            assert await pass_traffic(cluster.nodes["n0"]) <= NEAR_LIMIT
            await mq.send("jobs", "3")
            message = await receive(inbox)
            assert message.body == b"3"
            await message.ack()
        assert await finish_all(mq, "slow", orderly=True) == [b"1", b"2", b"3"]
        assert {each.expired or 0 for each in await mq.admin.groups()} == {0}


async def test_a_message_in_flight_does_not_keep_the_log_and_is_redelivered(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 2, HELD, "g")
        await log(node, "pop", [["g", "jobs", 0, 1, 0, 1, 40_000, 0b1]])
        assert await pass_traffic(node, 30) <= NEAR_LIMIT
        assert sorted(await finish_all(mq, "g", pop=True)) == [b"0", b"1"]


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_a_dead_letter_stays_until_it_is_resent_whoever_else_reads_it(tmp_path, pop):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 3, HELD)
        await reject(mq, "g", 3)
        letters = await mq.admin.dead_letters("g")
        async with mq.subscribe("%DLQ%g", group="alerts", start="first", pop=pop) as alerts:
            for _ in letters:
                await (await receive(alerts)).ack()
            assert await mq.admin.resend_dead_letters("g", letters[1]) == 1
            assert await finish_all(mq, "g") == [letters[1].body]
            await pass_traffic(cluster.nodes["n0"])
            assert await alerts.receive(timeout=1) is None
        left = await mq.admin.dead_letters("g", unsent=True)
        assert [(each.body, each.died_at) for each in left] == [(each.body, each.died_at) for each in letters[::2]]
        assert await mq.admin.resend_dead_letters("g", letters[2]) == 1
        assert await mq.admin.resend_dead_letters("g") == 1
        await pass_traffic(cluster.nodes["n0"])
        assert await mq.admin.dead_letters("g") == []
        assert sorted(await finish_all(mq, "g")) == sorted(each.body for each in left)


@pytest.mark.parametrize("named", [None, "event"], ids=["all", "by id"])
async def test_many_dead_letters_with_one_id_are_resent_once_and_then_hidden(tmp_path, named):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 0, HELD)
        for number in range(120):
            await mq.send("jobs", str(number), message_id="event")
        await reject(mq, "g", 120)
        assert [await mq.admin.resend_dead_letters("g", named) for _ in range(2)] == [120, 0]
        await pass_traffic(cluster.nodes["n0"])
        assert await mq.admin.dead_letters("g") == []


async def test_a_work_queue_frees_the_log_beside_old_messages_without_any_limit(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, HELD)
        await mq.send("jobs", "next month", delay=30 * 86_400)
        await mq.admin.create_topic("filler", queues=1, attributes={"work.queue": True})
        async with working(mq, "filler", "workers"):
            assert await pass_traffic(node, 30) <= WITHOUT_LIMIT
        assert node.broker.timers.waiting and await finish_all(mq, "g") == [b"0"]
        end = node.group.end_position
        await trio.sleep(100)
        assert node.group.end_position < end + 2_000, "an idle group stops writing"


async def test_a_backlog_of_resent_dead_letters_does_not_keep_the_log(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, HELD, "g")
        for n in range(10):
            await mq.send("jobs", random.Random(n).randbytes(node.config.group.entry_bytes_max // 8))
        await reject(mq, "g", 10)
        assert await mq.admin.resend_dead_letters("g") == 10
        assert len(await finish_all(mq, "g")) == 10
        assert await mq.admin.dead_letters("g", unsent=True) == []
        assert await pass_traffic(node, 40) <= 12
        assert await mq.admin.dead_letters("g") == []


@pytest.mark.parametrize("attributes", [HELD, WORK], ids=["held", "work"])
async def test_a_held_dead_letter_topic_keeps_a_resent_letter_for_its_subscriber(tmp_path, attributes):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 2, HELD, "g")
        await reject(mq, "g", 2)
        await mq.admin.create_topic("%DLQ%g", attributes=attributes)
        await mq.admin.create_group("audit", topics=["%DLQ%g"])
        assert await mq.admin.resend_dead_letters("g") == 2
        assert {e.group: e.lag for e in await mq.admin.groups()}["audit"] == 2
        await pass_traffic(cluster.nodes["n0"])
        expired = {e.group: e.expired for e in await mq.admin.groups()}["audit"]
        assert len(await finish_all(mq, "audit", "%DLQ%g")) == 2, f"expired={expired}"


@pytest.mark.parametrize("how", ["nack", "reject"])
async def test_a_pull_consumer_sends_back_a_message_from_a_retained_file(tmp_path, how):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, HELD, "g")
        async with mq.subscribe("jobs", group="g") as inbox:
            message = await receive(inbox)
            assert await pass_traffic(cluster.nodes["n0"]) <= NEAR_LIMIT
            await inbox.send_back(message, -1 if how == "reject" else 1)
            again = await inbox.receive(timeout=60)
            if how == "reject":
                assert again is None and len(await mq.admin.dead_letters("g")) == 1
            else:
                assert (again.message_id, again.reconsume_times, again.topic) == (message.message_id, 1, "jobs")


@pytest.mark.parametrize("purge", [False, True])
async def test_an_ordered_pop_consumer_that_has_shut_down_does_not_keep_the_log(tmp_path, purge):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 2, WORK, "g")
        async with mq.subscribe("jobs", group="g", pop=True, orderly=True) as inbox:
            await (await receive(inbox)).ack()
        if purge:
            await mq.admin.purge_topic("jobs")
            await mq.send("jobs", "never received")
        await trio.sleep(600)
        assert await pass_traffic(node, 30) <= NEAR_LIMIT


async def test_an_ordered_pop_keeps_its_attempts_and_acknowledgements(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 3, WORK, "g")
        await log(node, "pop_ordered", "g", "jobs", 0, 0, 1, "a", [[0, 2, 1_000, False], [1, 0, 1_000, True]])
        assert await pass_traffic(node) <= NEAR_LIMIT
        async with mq.subscribe("jobs", group="g", pop=True, orderly=True) as inbox:
            for expected in ((b"0", 3), (b"2", 0)):
                message = await receive(inbox)
                assert (message.body, message.reconsume_times) == expected
                await message.ack()


async def test_short_lived_broadcasts_are_retained_until_they_expire(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("events", queues=1, attributes={"reserve.time": 0.02})
        await mq.admin.create_topic("filler", queues=1)
        async with mq.subscribe("events", group="listeners", broadcast=True) as inbox:
            await mq.send("events", "hello")
            await (await receive(inbox)).ack()
            for _ in range(3):
                await pass_traffic(node, 5)
                await mq.admin.purge_topic("filler")
            assert node.group.log_position > 5 * SEGMENT_BYTES
            assert await inbox.receive(timeout=1) is None
        for count, wait_s in ((1, 0), (0, 60)):
            await trio.sleep(wait_s)
            low, high = node.state.queues.offsets_of("events", 0)
            assert high - low == count


async def test_a_running_push_consumer_with_dead_letters_does_not_keep_the_log(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, HELD, "g")
        await reject(mq, "g")
        async with mq.subscribe("jobs", group="g"):
            assert await pass_traffic(cluster.nodes["n0"]) <= NEAR_LIMIT
        assert len(await mq.admin.dead_letters("g")) == 1


async def test_a_topic_that_is_no_longer_a_work_queue_keeps_its_unfinished_tasks(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await store(cluster.nodes["n0"], "jobs", 8, nbytes=SEGMENT_BYTES * 3 // 4)
        await trio.sleep(25)
        await mq.admin.create_topic("jobs", attributes={"work.queue": None})
        await trio.sleep(25)
        assert cluster.nodes["n0"].state.queues.offsets_of("jobs", 0) == (0, 8)


async def test_a_dead_letter_that_is_not_held_stays_resent(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        await declare(mq, 1, {}, "g")
        await mq.admin.create_topic("tasks", attributes=WORK)
        await mq.send("jobs", "fails")
        await reject(mq, "g")
        assert await mq.admin.resend_dead_letters("g") == 1
        assert await finish_all(mq, "g") == [b"fails"]
        await pass_traffic(cluster.nodes["n0"])
        assert await mq.admin.resend_dead_letters("g") == 0


async def test_a_purged_ordered_pop_does_not_suspend_the_limits_of_its_topic(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, {"reserve.time": 0.002}, "g")
        await log(cluster.nodes["n0"], "pop_ordered", "g", "jobs", 0, 0, 1, "a", [[0, 0, 1_000, False]])
        await mq.admin.purge_topic("jobs")
        await mq.send("jobs", "expires")
        await trio.sleep(30)
        assert await read_all(mq, "jobs") == []
