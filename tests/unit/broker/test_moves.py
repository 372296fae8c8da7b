"""A few old held messages are moved to the end of the log, and no consumer notices."""

import shutil

import pytest
import trio

import quorate
from broker.pop import mover
from broker.state.moves import MOVES_KEPT
from quorate._admin.search import MessageQuery, MessageSearch
from tests.support.broker.trims import SEGMENT_BYTES, SHORT, SMALL, log, pass_traffic, store
from tests.support.client.jobs import expire, fill, finish_all, receive, reject
from tests.support.client.whole_cluster import now, whole_cluster
from tests.support.env import wait_until

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)
NEAR_LIMIT = 6
"""The largest size in segments of a log that `SHORT` limits, while messages are moved."""


async def held(mq, count, *groups):
    await fill(mq, count)
    await mq.admin.create_topic("jobs", attributes={"hold.unread": True})
    for group in groups:
        await mq.admin.create_group(group, topics=["jobs"])


@pytest.mark.parametrize("old", ["unread", "dead"])
async def test_one_old_message_pins_neither_the_log_nor_delayed_messages(tmp_path, old):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await held(mq, 1)
        if old == "dead":
            await reject(mq, "g")
        await mq.admin.create_topic("later", attributes={"hold.unread": True})
        for number in range(3):
            await mq.send("later", str(number), delay=101)
        assert await pass_traffic(cluster.nodes["n0"], 40) <= NEAR_LIMIT
        await trio.sleep(30)
        if old == "dead":
            assert await mq.admin.resend_dead_letters("g") == 1
        assert await finish_all(mq, "g") == [b"0"]
        assert sorted(await finish_all(mq, "h", "later")) == [b"0", b"1", b"2"]


async def test_a_backlog_stays_but_does_not_stop_other_messages_from_being_moved(tmp_path, monkeypatch):
    monkeypatch.setattr(mover, "MESSAGES_MAX", 2)
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        state = cluster.nodes["n0"].state
        await held(mq, 3)
        await mq.admin.create_topic("few", attributes={"hold.unread": True})
        await mq.send("few", "unread")
        await mq.send("few", "delayed", delay=1001)
        await pass_traffic(cluster.nodes["n0"])
        assert state.queues.trimmed_to == 0 and "backlog of more than 2" in state.holds.obstacles["jobs", 0]
        moved = [hold.position for hold in state.holds.found.values() if hold.topic == "few"]
        assert min(*moved, state.timers.oldest_position(state.queues)) > 5 * SEGMENT_BYTES


async def test_a_moved_message_keeps_its_identity_priority_attempts_and_time(tmp_path):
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
        await held(mq, 3, "slow")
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


async def test_a_pull_consumer_finishes_what_it_received_before_a_move(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await held(mq, 3)
        async with mq.subscribe("jobs", group="g") as inbox:
            messages = [await receive(inbox) for _ in range(3)]
            assert await pass_traffic(cluster.nodes["n0"]) <= NEAR_LIMIT
            for message in messages[:2]:
                await message.ack()
            assert await inbox.receive(timeout=10) is None
        assert await finish_all(mq, "g") == [b"2"]


async def test_a_message_in_flight_stays_where_it_is(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await held(mq, 2, "g")
        await log(node, "pop", [["g", "jobs", 0, 1, 0, 1, 40_000, 0b1]])
        assert await pass_traffic(node) > 10
        assert "has not acknowledged" in node.state.holds.obstacles["jobs", 0]
        await pass_traffic(node)
        assert node.state.queues.trimmed_to > 20 * SEGMENT_BYTES
        assert sorted(await finish_all(mq, "g", pop=True)) == [b"0", b"1"]


async def test_a_pop_waits_for_an_uncommitted_move(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await held(mq, 1, "g")
        moves = cluster.nodes["n0"].state.tables.moves
        moves.stage(("jobs", 0), ())
        assert await finish_all(mq, "g", pop=True) == []
        moves.discard(("jobs", 0))
        assert await finish_all(mq, "g", pop=True) == [b"0"]


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_a_dead_letter_stays_until_it_is_resent_whoever_else_reads_it(tmp_path, pop):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await held(mq, 3)
        await reject(mq, "g", 3)
        letters = await mq.admin.dead_letters("g")
        async with mq.subscribe("%DLQ%g", group="alerts", start="first", pop=pop) as alerts:
            for _ in letters:
                await (await receive(alerts)).ack()
            assert await mq.admin.resend_dead_letters("g", letters[1]) == 1
            assert await finish_all(mq, "g") == [letters[1].body]
            await pass_traffic(cluster.nodes["n0"])
            assert await alerts.receive(timeout=1) is None
        left = await mq.admin.dead_letters("g")
        assert [(each.body, each.died_at) for each in left] == [(each.body, each.died_at) for each in letters[::2]]
        assert await mq.admin.resend_dead_letters("g", letters[2]) == 1, "a listing from before the move"
        assert await mq.admin.resend_dead_letters("g") == 1
        await pass_traffic(cluster.nodes["n0"])
        assert await mq.admin.dead_letters("g") == []
        assert sorted(await finish_all(mq, "g")) == sorted(each.body for each in left)


async def test_a_work_queue_frees_the_log_beside_old_messages_without_any_limit(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await held(mq, 1)
        await mq.send("jobs", "next month", delay=30 * 86_400)
        await mq.admin.create_topic("filler", queues=1, attributes={"work.queue": True})

        async def work():
            async with mq.subscribe("filler", group="workers", pop=True) as inbox:
                async for message in inbox:
                    await message.ack()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            assert await pass_traffic(node, 30) <= NEAR_LIMIT
            nursery.cancel_scope.cancel()
        assert node.broker.timers.waiting and await finish_all(mq, "g") == [b"0"]
        end = node.group.end_position
        await trio.sleep(100)
        assert node.group.end_position < end + 2_000, "an idle group stops writing"


async def test_a_replaced_node_knows_the_moves_and_their_history_is_bounded(tmp_path):
    async with whole_cluster(tmp_path, 3, group=SHORT) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await held(mq, 2, "g")
        await pass_traffic(leader, 5 * MOVES_KEPT)
        assert len(leader.state.tables.moves.get(("jobs", 0))) == MOVES_KEPT
        name = next(name for name, node in cluster.nodes.items() if node is not leader)
        await cluster.kill(name)
        shutil.rmtree(tmp_path / name)
        state = (await cluster.start(name)).state
        await wait_until(lambda: state.tables.moves.committed == leader.state.tables.moves.committed)
        assert state.queues.offsets_of("jobs", 0) == leader.state.queues.offsets_of("jobs", 0)
        await mq.admin.delete_topic("jobs")
        assert not leader.state.tables.moves.committed


async def test_an_older_member_prevents_moves(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        monkeypatch.setattr(node.group, "older_members", lambda version: ["n1"] * (version >= 6))
        await held(mq, 1)
        assert await pass_traffic(node) > 10
        assert node.state.holds.obstacles["jobs", 0].startswith("n1 cannot move messages")
        assert not node.state.tables.known.topics


async def test_a_search_by_time_finds_messages_on_both_sides_of_a_move(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("jobs", queues=2, attributes={"hold.unread": True})
        await store(node, "jobs", 1)
        await pass_traffic(node, 2)
        middle = mq.clock.wall_ms()
        await trio.sleep(1)
        await store(node, "jobs", 1, queue_id=1, nbytes=2)
        while not node.state.tables.moves.committed:
            await pass_traffic(node, 1)
        assert node.state.queues.first_position("jobs", 0, 0) > node.state.queues.first_position("jobs", 1, 0)
        for period, sizes in (({"begin_ms": middle}, [2]), ({"end_ms": middle}, [1]), ({}, [1, 2])):
            page = await MessageSearch(mq.admin, None).page(MessageQuery(topic="jobs", **period), 10)
            assert sorted(len(each.body) for each in page.messages) == sizes
