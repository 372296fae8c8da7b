"""A few old held messages are moved to the end of the log, and no consumer notices."""

import random
import shutil

import pytest
import trio
from attrs import evolve

import quorate
from broker.pop import mover
from broker.state.moves import MOVES_KEPT
from quorate._admin.search import MessageQuery, MessageSearch
from quorate.runtime.clock import next_tick
from tests.support.broker.trims import SEGMENT_BYTES, SHORT, SMALL, fill_segments, log, pass_traffic, store
from tests.support.client.jobs import HELD, WORK, declare, expire, finish_all, receive, reject
from tests.support.client.whole_cluster import now, whole_cluster
from tests.support.env import wait_until

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)
NEAR_LIMIT = 6
"""The largest size in segments of a log that `SHORT` limits, while messages are moved."""


@pytest.mark.parametrize("old", ["unread", "dead"])
async def test_one_old_message_pins_neither_the_log_nor_delayed_messages(tmp_path, old):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, HELD)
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
        await declare(mq, 3, HELD)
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


async def test_offsets_from_before_a_move_are_translated_in_pulls_and_commits(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 3, HELD, "g")
        assert await pass_traffic(cluster.nodes["n0"]) <= NEAR_LIMIT
        consumer = mq.pull_consumer("g")
        redirected = await consumer.pull(QUEUE, 1)
        assert [each.body for each in (await consumer.pull(QUEUE, redirected.next_offset)).messages] == [b"1", b"2"]
        await consumer.commit(QUEUE, 2)
        assert await finish_all(mq, "g") == [b"2"]


async def test_behind_a_group_address_commits_show_that_a_pull_consumer_runs(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, HELD, "g")
        node.state.config = evolve(node.config, group_address=node.config.listen)
        for _ in range(5):
            await mq.pull_consumer("g").commit(QUEUE, 0)
            await pass_traffic(node, 3)
        assert node.state.queues.trimmed_to == 0
        await pass_traffic(node)
        assert node.state.queues.trimmed_to > 0


async def test_a_message_in_flight_stays_where_it_is(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 2, HELD, "g")
        await log(node, "pop", [["g", "jobs", 0, 1, 0, 1, 40_000, 0b1]])
        assert await pass_traffic(node) > 10
        assert "may be processing" in node.state.holds.obstacles["jobs", 0]
        await pass_traffic(node)
        assert node.state.queues.trimmed_to > 20 * SEGMENT_BYTES
        assert sorted(await finish_all(mq, "g", pop=True)) == [b"0", b"1"]


async def test_a_pop_waits_for_an_uncommitted_move(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, HELD, "g")
        moves = cluster.nodes["n0"].state.tables.moves
        moves.stage(("jobs", 0), ())
        assert await finish_all(mq, "g", pop=True) == []
        moves.discard(("jobs", 0))
        assert await finish_all(mq, "g", pop=True) == [b"0"]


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
        await declare(mq, 1, HELD)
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
        await declare(mq, 2, HELD, "g")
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
        await declare(mq, 1, HELD)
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
        size = await pass_traffic(node, 40)
        assert size <= 12, (size, node.state.holds.obstacles)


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
async def test_a_message_that_a_running_pull_consumer_may_send_back_stays_where_it_is(tmp_path, how):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, HELD, "g")
        async with mq.subscribe("jobs", group="g") as inbox:
            message = await receive(inbox)
            await pass_traffic(cluster.nodes["n0"])
            assert cluster.nodes["n0"].state.queues.trimmed_to == 0
            await inbox.send_back(message, -1 if how == "reject" else 1)
            again = await inbox.receive(timeout=60)
            if how == "reject":
                assert again is None and len(await mq.admin.dead_letters("g")) == 1
            else:
                assert (again.message_id, again.reconsume_times, again.topic) == (message.message_id, 1, "jobs")


async def test_a_query_by_key_and_time_finds_a_moved_message(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 0, HELD, "g")
        await mq.send("jobs", "x", keys="k")
        end = mq.clock.wall_ms() + 2000
        assert len(await mq.admin.query_by_key("jobs", "k", end_ms=end)) == 1
        await pass_traffic(cluster.nodes["n0"])
        assert len(await mq.admin.query_by_key("jobs", "k")) == 1
        assert len(await mq.admin.query_by_key("jobs", "k", end_ms=end)) == 1


async def test_a_listing_of_dead_letters_continues_after_a_move(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 4, HELD, "g")
        await reject(mq, "g", 4)
        everything = [e.body for e in await mq.admin.dead_letters("g")]
        page = await mq.admin.dead_letters("g", max_messages=2)
        await pass_traffic(cluster.nodes["n0"])
        assert [e.body for e in await mq.admin.dead_letters("g", after=page[-1])] == everything[2:]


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
        size = await pass_traffic(node, 30)
        assert size <= 6, (size, node.state.holds.obstacles)


@pytest.mark.parametrize("move", [False, True])
@pytest.mark.parametrize("kind", ["dead", "no group"])
async def test_a_forced_loss_is_counted_although_the_rest_is_moved(tmp_path, kind, move):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        name, group = ("%DLQ%g", "g") if kind == "dead" else ("jobs", "")
        await declare(mq, 0, WORK, *filter(None, [group]))
        await mq.admin.create_topic("filler", queues=1)
        await mq.send("pin", "an ordinary message")
        ends = []
        for _ in range(2):
            await mq.send("jobs", "x")
            if group:
                await reject(mq, "g")
            ends.append(node.group.end_position)
            await fill_segments(node)
        await trio.sleep(25)
        await trio.sleep_until(next_tick(node.state.env.clock, 10) + 1.5)
        node.group.trim_to(ends[0] + SEGMENT_BYTES, is_forced=True)
        await wait_until(lambda: node.state.queues.offsets_of(name, 0) == (1, 2))
        if move:
            await mq.admin.purge_topic("filler")
            await fill_segments(node)
        await trio.sleep(30)
        assert bool(node.state.tables.moves.committed) == move
        assert node.broker.expired.of(group, name) == 1


async def test_a_resend_is_not_cut_short_by_a_move(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 40, HELD, "g")
        await reject(mq, "g", 40)
        assert len(await mq.admin.dead_letters("g")) == 40
        kind, calls = type(mq.admin), []
        resend = kind._resend

        async def slow(*arguments):  # only delays the client, while the log is busy
            calls.append(0)
            if len(calls) == 1:
                await pass_traffic(node)
            return await resend(*arguments)

        monkeypatch.setattr(kind, "_resend", slow)
        assert await mq.admin.resend_dead_letters("g") == 40


async def test_an_ordered_pop_keeps_its_attempts_and_acknowledgements_through_a_move(tmp_path):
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


async def test_short_lived_broadcasts_are_moved_until_they_expire(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("events", queues=1, attributes={"reserve.time": 0.02})
        await mq.admin.create_topic("filler", queues=1)
        async with mq.subscribe("events", group="listeners", broadcast=True) as inbox:
            await mq.send("events", "hello")
            await (await receive(inbox)).ack()
            for _ in range(3):
                await pass_traffic(node, 5)
                await mq.admin.purge_topic("filler")
            assert node.state.queues.trimmed_to > 5 * SEGMENT_BYTES
            assert await inbox.receive(timeout=1) is None
        for count, wait_s in ((1, 0), (0, 60)):
            await trio.sleep(wait_s)
            low, high = node.state.queues.offsets_of("events", 0)
            assert high - low == count


async def test_a_running_push_consumer_does_not_keep_its_dead_letters_from_being_moved(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, HELD, "g")
        await reject(mq, "g")
        async with mq.subscribe("jobs", group="g"):
            assert await pass_traffic(cluster.nodes["n0"]) <= NEAR_LIMIT
        assert len(await mq.admin.dead_letters("g")) == 1
