"""Floors and deletions that coincide with pops, starts and a returning group."""

from unittest.mock import Mock

import pytest
import trio

import quorate
from broker.consume.offsets import ResetRequest
from broker.service import ignore_result
from broker.state.holds import STEPS_AT_ONCE
from tests.support.broker.compaction import KEPT, after_scans, read_all
from tests.support.broker.trims import SEGMENT_BYTES, SHORT, fill_segments, log, store
from tests.support.client.jobs import HELD, WORK, declare, expire, finish_all, reject
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


async def test_inherited_tasks_survive_a_stray_return_of_the_deleted_group(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await log(cluster.nodes["n0"], "pop", [["g", "jobs", 0, 1, 0, 1, 20_000, 0b1]])
        await mq.admin.delete_group("g")
        await mq.admin.create_group("next", topics=["jobs"])
        await mq.admin.create_group("g")  # as the heartbeat of a forgotten worker does
        await mq.admin.delete_group("g")
        await trio.sleep(30)
        assert await finish_all(mq, "next", pop=True) == [b"0"]


async def test_a_limit_spares_a_pop_that_is_being_replicated(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        node = cluster.nodes[await cluster.leader()]
        await declare(mq, 0, {}, "g")
        await store(node, "jobs", 3)
        await log(node, "compaction")
        retention = node.broker.topic_retention

        async def ends(topic):
            return retention._hider.ends(topic)

        node.state.holds.needed_again.clear()
        node.state.proposer.propose_op(("pop", [["g", "jobs", 0, 1, 0, 1, 5_000, 0b1]]), ignore_result)
        await retention._raise(["jobs"], ends)
        await trio.sleep(30)
        assert len(await finish_all(mq, "g", pop=True)) == 3


async def test_polling_the_offset_of_another_group_does_not_keep_finished_tasks(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await declare(mq, 2, WORK, "g")
        assert len(await finish_all(mq, "g", pop=True)) == 2
        await mq.send("jobs", "x")
        for number in range(14):
            await mq.pull_consumer("watcher").query(quorate.MessageQueue("jobs", "broker-a", 0))
            if number == 3:
                assert len(await finish_all(mq, "g", pop=True)) == 1
            await trio.sleep(4)
        assert await read_all(mq, "jobs") == []


@pytest.mark.parametrize("limit", ["age", "size"])
@pytest.mark.parametrize("change", ["longer retention", "reset", "new subscriber"])
async def test_a_limit_spares_what_becomes_needed_while_it_is_being_applied(tmp_path, monkeypatch, limit, change):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        topics = ["other", "jobs"] if change == "longer retention" else ["jobs", "other"]
        await declare(mq, 2, HELD, "g")
        await mq.send("other", "x")
        await log(node, "compaction")
        await log(node, "offsets", [["g", "jobs", 0, 2]])
        retention = node.broker.topic_retention
        operations, rounds = retention._hider.operations, ["measured"] * (limit == "size")

        async def slow(topic, *rest, **options):
            if topic != "other" or (rounds and rounds.pop()):
                pass
            elif change == "reset":
                await mq.admin.reset_offsets("g", "jobs", "earliest")
            elif change == "new subscriber":
                await mq.admin.create_group("new", topics=["jobs"])
            else:
                await mq.admin.create_topic("jobs", attributes=KEPT)
            return await operations(topic, *rest, **options)

        async with retention._hiding:
            node.state.holds.needed_again.clear()
            monkeypatch.setattr(retention._hider, "operations", slow)
            monkeypatch.setattr(type(node.state.queues), "topics", lambda _: topics)
            monkeypatch.setattr(type(node.group), "trim_limit", lambda group: group.committed_position)
            await (retention._apply_age_limit(1 << 40, 1 << 60) if limit == "age" else retention._hide_oldest(0))
            assert (node.state.queues.min_offset("jobs", 0), "other" in node.state.queues.floors) == (0, True)


async def test_a_limit_spares_the_messages_of_a_reset_that_is_being_replicated(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        node = cluster.nodes[await cluster.leader()]
        await declare(mq, 2, HELD, "g")
        await log(node, "offsets", [["g", "jobs", 0, 2]])
        retention = node.broker.topic_retention

        async def ends(topic):
            node.state.holds.needed_again.clear()
            node.broker.offsets.reset(Mock(), ResetRequest("g", "jobs", offset=0), ignore_result)
            assert node.state.holds.floor() == 0
            return retention._hider.ends(topic)

        await retention._raise(["jobs"], ends)
        assert await finish_all(mq, "g") == [b"0", b"1"]


async def test_a_limit_spares_the_retries_and_dead_letters_of_a_topic_that_becomes_held(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, {})
        await reject(mq, "g")
        await mq.send("jobs", "retried")
        await expire(mq, cluster, "g", 1)
        retention = node.broker.topic_retention
        operations = retention._hider.operations

        async def slow(topic, *rest, **options):
            if topic == "jobs":
                await mq.admin.create_topic("jobs", attributes=HELD)
            return await operations(topic, *rest, **options)

        async with retention._hiding:
            await retention._scan()
            monkeypatch.setattr(retention._hider, "operations", slow)
            await retention._apply_age_limit(1 << 40, 1 << 60)
        assert (len(await mq.admin.dead_letters("g")), await finish_all(mq, "g", pop=True)) == (1, [b"retried"])


async def test_a_trim_spares_the_dead_letters_of_a_new_subscriber_of_a_large_held_topic(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, {})
        await reject(mq, "g")
        await store(node, "filler", 2, nbytes=SEGMENT_BYTES * 3 // 4)
        await mq.admin.create_topic("large", queues=STEPS_AT_ONCE, attributes=HELD)
        for queue_id in range(STEPS_AT_ONCE):
            await store(node, "large", 1, queue_id=queue_id)
        await wait_until(lambda: node.state.holds.found, limit=30)
        await mq.pull_consumer("g").commit(quorate.MessageQueue("large", "broker-a", 0), 0)
        await fill_segments(node)
        await trio.sleep(5)
        assert len(await mq.admin.dead_letters("g")) == 1


async def test_a_trim_spares_a_large_held_topics_closed_queue_in_which_no_group_has_an_offset(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("jobs", queues=STEPS_AT_ONCE + 1)
        await store(node, "jobs", 1, queue_id=STEPS_AT_ONCE)
        await mq.admin.create_group("old", topics=["jobs"])  # it starts at the end, so the queue can be closed
        await mq.admin.create_topic("jobs", write_queues=STEPS_AT_ONCE)
        await mq.admin.create_topic("jobs", read_queues=STEPS_AT_ONCE)
        await mq.admin.delete_group("old")
        await mq.admin.create_group("g", topics=["jobs"])  # after the hold, it would get the closed queue
        await mq.admin.create_topic("jobs", attributes=HELD)
        await store(node, "filler", 2, nbytes=SEGMENT_BYTES * 3 // 4)
        for queue_id in range(STEPS_AT_ONCE):
            await store(node, "jobs", 1, queue_id=queue_id)
        await fill_segments(node)
        await after_scans(lambda: node.state.queues.min_offset("filler", 0))
        assert node.state.queues.offsets_of("jobs", STEPS_AT_ONCE) == (0, 1)
