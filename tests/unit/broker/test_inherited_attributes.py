"""A topic that a Raft group gains without a hold takes the one that it has in the others."""

from contextlib import asynccontextmanager

import pytest
import trio

import quorate
from broker.cluster.subscriptions import CLAIMS_PER_POLL, POLL_S
from quorate.remoting.codes import RequestCode
from tests.support.broker.trims import SHORT, pass_traffic
from tests.support.client.jobs import HELD, WORK, finish_all, receive
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import wait_until


async def update_topic(mq, cluster, topic):
    """Create a topic in one Raft group, as `mqadmin updateTopic -b` does."""
    fields = {"topic": topic, "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
    await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)


@asynccontextmanager
async def sent_during_outage(tmp_path, attributes, *groups):
    """Send a task while the only Raft group of `jobs` is down. Yield a client, its node, and the outage's end."""
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv, group=SHORT) as b:
        await mq.admin.create_topic("jobs", queues=1, attributes=attributes, raft_groups=["broker-a"])
        for group in groups:
            await mq.admin.create_group(group, topics=["jobs"])
        await trio.sleep(POLL_S)
        await a.kill("n0")
        await trio.sleep(5)

        async def end_outage():
            await a.start("n0")
            await wait_until(lambda: "jobs" in b.nodes["n0"].state.holds, limit=6 * POLL_S)
            await trio.sleep(3 * POLL_S)  # a work queue hides what counts as finished

        async with quorate.connect(namesrv, env=a.env) as other:
            assert (await other.send("jobs", "task")).broker_name == "broker-b"
            yield other, b.nodes["n0"], end_outage


@pytest.mark.parametrize("attributes", [WORK, HELD], ids=["work queue", "held"])
async def test_no_limit_takes_a_task_whose_send_has_created_its_topic(tmp_path, attributes):
    async with sent_during_outage(tmp_path, attributes, "g") as (mq, node, end_outage):
        await mq.admin.create_topic("jobs", attributes={"max.message.bytes": 999}, raft_groups=["broker-b"])
        await pass_traffic(node)
        await end_outage()
        await pass_traffic(node)
        assert await finish_all(mq, "g") == [b"task"]


@pytest.mark.parametrize("is_declared", [False, True])
async def test_the_first_group_gets_a_task_whose_send_has_created_its_topic(tmp_path, is_declared):
    async with sent_during_outage(tmp_path, WORK) as (mq, _node, end_outage):
        if is_declared:
            await mq.admin.create_group("g", topics=["jobs"])
        await end_outage()
        assert await finish_all(mq, "g") == [b"task"]


@pytest.mark.parametrize("pop", [False, True])
async def test_no_limit_takes_a_retry_before_the_hold_is_inherited(tmp_path, pop):
    async with sent_during_outage(tmp_path, WORK, "g") as (mq, node, end_outage):
        async with mq.subscribe("jobs", group="g", start="first", pop=pop) as inbox:
            await (await receive(inbox, within_s=60)).nak(delay=10)
        await trio.sleep(20)
        await pass_traffic(node)
        await end_outage()
        assert await finish_all(mq, "g", pop=pop) == [b"task"]


async def test_a_retry_outlasts_a_change_of_filter_before_the_hold_is_inherited(tmp_path):
    async with sent_during_outage(tmp_path, WORK, "g") as (mq, _node, _end_outage):
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            await (await receive(inbox, within_s=60)).nak(delay=10)
        await trio.sleep(60)
        assert await finish_all(mq, "g", filter="mail", pop=True) == [b"task"]


async def test_attributes_do_not_change_while_a_raft_group_would_miss_that(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1)
        await trio.sleep(POLL_S)
        await b.kill("n0")
        await trio.sleep(5)
        with pytest.raises(quorate.QuorateError, match="broker-b is down, and would keep the former attributes"):
            await mq.admin.create_topic("jobs", attributes=HELD)
        assert "jobs" not in a.nodes["n0"].state.holds
        await mq.admin.create_topic("jobs", attributes={})  # as an application does at its start
        await mq.admin.create_topic("jobs", attributes=HELD, raft_groups=["broker-a"])
        assert "jobs" in a.nodes["n0"].state.holds


@pytest.mark.parametrize("pop", [False, True])
async def test_a_dead_letter_topic_is_a_work_queue_in_an_added_raft_group_too(tmp_path, pop):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("%DLQ%g", queues=1, attributes=WORK)
        await mq.admin.create_group("audit", topics=["%DLQ%g"])
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as b:
            await mq.admin.create_topic("jobs", queues=1, raft_groups=["broker-b"])
            await mq.admin.create_group("g", max_reconsume_times=0)
            await mq.send("jobs", "x")
            async with mq.subscribe("jobs", group="g", start="first", pop=pop) as inbox:
                await (await receive(inbox)).nak(delay=1)
            await trio.sleep(3 * POLL_S)
            await pass_traffic(b.nodes["n0"])
            assert await finish_all(mq, "audit", "%DLQ%g") == [b"x"]


async def test_more_topics_than_one_poll_covers_inherit_and_ordinary_ones_are_released(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        state = b.nodes["n0"].state
        await mq.admin.create_topic("z", attributes={**HELD, "reserve.time": 999}, raft_groups=["broker-a"])
        async with trio.open_nursery() as nursery:
            for name in (*(f"t{number}" for number in range(CLAIMS_PER_POLL)), "z"):
                nursery.start_soon(update_topic, mq, b, name)
        await wait_until(lambda: not state.holds.maybe_held, limit=3 * POLL_S)
        assert state.topics.attributes_of("z") == {"hold.unread": "true"}, "a limit is not inherited"
        assert list(state.holds.topics) == ["z"]


async def test_a_hold_that_is_removed_in_one_raft_group_after_the_other_stays_removed(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs")
        await mq.admin.create_topic("jobs", attributes=HELD)
        fields = {"topic": "jobs", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6, "attributes": "-hold.unread"}
        for cluster in (a, b):
            await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
            await trio.sleep(3 * POLL_S)
            assert "jobs" not in cluster.nodes["n0"].state.holds


async def test_a_recreated_topic_inherits_nothing_from_a_raft_group_that_missed_its_deletion(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
        await trio.sleep(POLL_S)
        await b.kill("n0")
        await trio.sleep(5)
        await mq.admin.delete_topic("jobs")
        await mq.admin.create_topic("jobs", queues=1)
        await b.start("n0")
        await trio.sleep(6 * POLL_S)
        assert a.nodes["n0"].state.topics.attributes_of("jobs") == {}
