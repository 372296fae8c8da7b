"""A work queue forgets what all groups have finished, and the log is trimmed up to what a topic still keeps."""

import pytest
import trio

import quorate
from broker.retention.expired import SCAN_INTERVAL_S
from broker.state.holds import STEPS_AT_ONCE
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig
from tests.support.broker.trims import SEGMENT_BYTES, SHORT, SMALL, fill_segments, log, pass_traffic, store
from tests.support.client.jobs import WORK, declare, expire, fill, finish_all, receive
from tests.support.client.whole_cluster import whole_cluster

LARGE = SEGMENT_BYTES * 3 // 4


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
@pytest.mark.parametrize("clean", [False, True], ids=["offsets kept", "offsets deleted"])
async def test_finished_messages_are_not_delivered_again_after_their_group_is_deleted(tmp_path, pop, clean):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 20, WORK)
        async with mq.subscribe("jobs", group="g", pop=pop) as inbox:
            for _ in range(20):
                await (await receive(inbox)).ack()
        await mq.send("jobs", "waiting")
        await mq.admin.delete_group("g", clean_offsets=clean)
        assert await finish_all(mq, "g" if clean else "other", start="first", pop=pop) == [b"waiting"]


async def test_neither_a_new_group_nor_a_reset_goes_back_to_what_all_groups_have_finished(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 3, WORK, "quick", "slow")
        queue = quorate.MessageQueue("jobs", "broker-a", 0)
        await mq.pull_consumer("quick").commit(queue, 3)
        await mq.pull_consumer("slow").commit(queue, 1)
        assert [each.to_offset for each in await mq.admin.reset_offsets("quick", "jobs", "earliest")] == [1]
        assert await finish_all(mq, "new", start="first", pop=True) == [b"1", b"2"]


async def test_only_unfinished_messages_stay_visible_on_all_members(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 3, WORK, "g")
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            first, second, third = [await receive(inbox) for _ in range(3)]
            for acknowledged, pinned in (([first, third], [1]), ([second], [])):
                for message in acknowledged:
                    await message.ack()
                await trio.sleep(3 * SCAN_INTERVAL_S)
                for queues in (node.state.queues for node in cluster.nodes.values()):
                    assert (queues.min_offset("jobs", 0), list(queues.pinned("jobs", 0))) == (3, pinned)
        assert [(each.lag, each.expired) for each in await mq.admin.groups()] == [(0, 0)]


@pytest.mark.parametrize("how", ["finished", "purged", "deleted", "expired", "only held"])
async def test_segments_are_deleted_once_no_topic_keeps_their_messages(tmp_path, how):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        attributes = {"finished": WORK, "expired": {"reserve.time": 0.01}, "only held": {"hold.unread": True}}
        await mq.admin.create_topic("jobs", queues=1, attributes=attributes.get(how, {}))
        await store(node, "jobs", 8, nbytes=LARGE)
        kept = node.group.end_position
        await mq.send("other", "stays")
        await store(node, "jobs", 8, nbytes=LARGE)
        await trio.sleep(2 * SCAN_INTERVAL_S)
        assert node.group.first_position == 0
        if how in ("purged", "deleted"):
            await (mq.admin.purge_topic if how == "purged" else mq.admin.delete_topic)("jobs")
        else:
            await finish_all(mq, "g", start="first")
        await trio.sleep(3 * SCAN_INTERVAL_S)
        assert node.group.first_position == (0 if how == "only held" else kept - kept % SEGMENT_BYTES)
        assert await finish_all(mq, "reader", "other", start="first") == [b"stays"]


async def test_sends_resume_when_a_full_disk_has_been_consumed_and_purged(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, group={**SMALL, "delete_when_full": False}) as (mq, _, cluster):
        node, total = cluster.nodes["n0"], 32 * SEGMENT_BYTES
        await mq.admin.create_topic("jobs", queues=1, attributes={"hold.unread": True})
        await store(node, "jobs", 30, nbytes=LARGE)

        def free_space(_files, _path):
            return total - node.group.end_position + node.group.first_position, total

        monkeypatch.setattr(type(cluster.env.files), "free_space", free_space)
        await trio.sleep(SCAN_INTERVAL_S)
        with pytest.raises(quorate.SendFailed, match="disk"):
            await mq.send("jobs", "rejected")
        assert len(await finish_all(mq, "g", pop=True)) == 30
        await mq.admin.purge_topic("jobs")
        await trio.sleep(30)
        assert (await mq.send("jobs", "accepted")).queue_offset == 30


async def test_an_older_member_prevents_a_work_queue(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        monkeypatch.setattr(cluster.nodes["n0"].group, "older_members", lambda version: ["n1"] * (version >= 6))
        with pytest.raises(quorate.QuorateError, match=r"n1 cannot honour work\.queue"):
            await mq.admin.create_topic("jobs", attributes=WORK)


async def many_holds(node, topics, groups):
    ops = [("topic_put", TopicConfig(topic_name=f"t{n}", attributes={"hold.unread": "true"})) for n in range(topics)]
    ops += [("group_put", SubscriptionGroupConfig(group_name=f"g{n}")) for n in range(groups)]
    for op in ops:
        await log(node, *op)
    for number in range(topics):
        await store(node, f"t{number}", 1)
    rows = [[f"g{group}", f"t{topic}", 0, 1] for group in range(groups) for topic in range(topics)]
    await log(node, "offsets", rows)


@pytest.mark.parametrize(("topics", "groups"), [(600, 1), (1, 600)], ids=["many topics", "many groups"])
async def test_a_retention_check_examines_a_bounded_number_of_offsets(tmp_path, monkeypatch, topics, groups):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node, offsets = cluster.nodes["n0"], type(cluster.nodes["n0"].state.offsets)
        await many_holds(node, topics, groups)
        await mq.admin.create_group("unrelated")
        await pass_traffic(node)
        await mq.admin.delete_group("unrelated")
        queries, query = [], offsets.query
        monkeypatch.setattr(offsets, "query", lambda *key: queries.append(key) or query(*key))
        assert node.state.trim_floor() >= node.state.queues.trimmed_to > 0
        assert len(queries) <= STEPS_AT_ONCE


@pytest.mark.parametrize("change", ["reset", "pop", "hold"])
async def test_what_becomes_needed_after_a_long_search_is_kept(tmp_path, monkeypatch, change):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await many_holds(node, 1, STEPS_AT_ONCE)
        await fill(mq, 1)
        end = node.group.end_position
        await fill_segments(node)
        await trio.sleep(2 * SCAN_INTERVAL_S)
        monkeypatch.setattr(node.state.holds, "refresh", trio.lowlevel.checkpoint)
        assert node.state.trim_floor() > end
        if change == "reset":
            await mq.admin.reset_offsets("g0", "t0", "earliest")
        elif change == "hold":
            await mq.admin.create_topic("jobs", attributes={"hold.unread": True})
        else:
            await finish_all(mq, "new", start="first", pop=True)
        assert node.state.trim_floor() < end


@pytest.mark.parametrize("has_other_topic", [False, True])
async def test_the_last_group_of_a_work_queue_leaves_its_retries_to_its_successor(tmp_path, has_other_topic):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 4, WORK, "g")
        await expire(mq, cluster, "g", 1)
        await log(cluster.nodes["n0"], "pop", [["g", "jobs", 0, 3, 1, 1, 3_000, 0b1]])
        if has_other_topic:
            await mq.send("other", "x")
            await mq.admin.create_group("g", topics=["other"])
        assert [each.keeps_progress for each in await mq.admin.group_lags()] == [not has_other_topic]
        await mq.admin.delete_group("g")
        assert await mq.admin.groups() == []
        assert sorted(await finish_all(mq, "g", pop=True)) == [b"0", b"1", b"3"]


async def test_a_new_group_gets_the_tasks_that_only_one_of_many_subscribers_has_left(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.state.holds.READERS_MAX", 2)
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "a", "b", "c", "old")
        await mq.send("jobs", "task")
        for group in "abc":
            assert await finish_all(mq, group) == [b"task"]
        await trio.sleep(60)
        await mq.admin.create_group("new", topics=["jobs"])
        await mq.admin.delete_group("old")
        await trio.sleep(60)
        assert await finish_all(mq, "new") == [b"task"]
