"""A topic that a Raft group gains without a hold takes the one that it has in the others."""

from contextlib import asynccontextmanager, nullcontext

import pytest
import trio

import quorate
from broker.cluster.subscription_list import NAMES_PER_REQUEST
from broker.cluster.subscriptions import POLL_S
from broker.consume.task_audit import INTERVAL_S, SUCCESSOR_WAIT_MS
from quorate._admin.drain import DrainAdmin
from quorate.remoting.codes import RequestCode
from tests.support.broker.processor_rig import heartbeat
from tests.support.broker.trims import SHORT, log, pass_traffic
from tests.support.client.drains import release
from tests.support.client.jobs import HELD, WORK, declare, expired, finish_all, receive
from tests.support.client.whole_cluster import second_raft_group, unreachable, whole_cluster
from tests.support.console.web import console_of
from tests.support.env import wait_until


async def update_topic(mq, cluster, topic, attributes=None):
    """Create or change a topic in one Raft group, as `mqadmin updateTopic -b` does."""
    fields = {"topic": topic, "readQueueNums": 1, "writeQueueNums": 1, "perm": 6, "attributes": attributes}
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
            await wait_until(lambda: not b.nodes["n0"].state.tables.inheriting.topics, limit=6 * POLL_S)
            await trio.sleep(3 * POLL_S)  # a work queue hides what counts as finished

        async with quorate.connect(namesrv, env=a.env) as other:
            assert (await other.send("jobs", "task")).broker_name == "broker-b"
            yield other, b.nodes["n0"], end_outage


@pytest.mark.parametrize("attributes", [WORK, HELD], ids=["work queue", "held"])
async def test_no_limit_takes_a_task_whose_send_has_created_its_topic(tmp_path, attributes):
    async with sent_during_outage(tmp_path, attributes, "g") as (mq, node, end_outage):
        for limit in (999, None):
            await mq.admin.create_topic("jobs", attributes={"max.message.bytes": limit}, raft_groups=["broker-b"])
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


@pytest.mark.parametrize("pop", [False, True])
async def test_a_task_that_a_filter_skips_before_the_work_queue_is_inherited_is_counted(tmp_path, pop):
    async with sent_during_outage(tmp_path, WORK, "g") as (mq, _node, end_outage):
        await mq.send("jobs", "mail", tag="mail")
        assert await finish_all(mq, "g", filter="mail", pop=pop) == [b"mail"]
        await end_outage()
        assert await expired(mq) == {"g": 2}, "the received task cannot be told from the skipped one"


async def test_an_ordinary_topic_forgets_the_filters_that_were_recorded_while_it_was_new(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await trio.sleep(POLL_S)
        await b.kill("n0")
        await trio.sleep(5)
        await mq.send("jobs", "mail", tag="mail")
        await finish_all(mq, "g", filter="mail")
        readers = a.nodes["n0"].state.tables.task_readers
        assert readers.has_had_filter("g", "jobs")
        await b.start("n0")
        await wait_until(lambda: not readers.has_had_filter("g", "jobs"), limit=3 * POLL_S)


@pytest.mark.parametrize("attributes", [HELD, {"reserve.time": 8760}], ids=["held", "longer time"])
@pytest.mark.parametrize("hosts", [[], ["broker-a"], ["broker-a", "broker-b"]], ids=["none", "one", "both"])
async def test_a_hold_is_declared_in_an_outage_only_if_the_absent_raft_group_has_it(tmp_path, attributes, hosts):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1, raft_groups=["broker-b"])
        await trio.sleep(POLL_S)
        if hosts:  # with one, as after a call that has failed in the other
            await mq.admin.create_topic("jobs", attributes=attributes, raft_groups=hosts)
        await trio.sleep(2 * POLL_S)
        await b.kill("n0")
        await trio.sleep(5)
        with nullcontext() if "broker-b" in hosts else pytest.raises(quorate.QuorateError, match="broker-b is down"):
            await mq.admin.create_topic("jobs", attributes=attributes)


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


async def test_more_topics_than_one_request_covers_inherit_and_ordinary_ones_are_released(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        state = b.nodes["n0"].state
        await mq.admin.create_topic("z", attributes={**HELD, "reserve.time": 1}, raft_groups=["broker-a"])
        async with trio.open_nursery() as nursery:
            for name in (*(f"t{number}" for number in range(NAMES_PER_REQUEST)), "z"):
                nursery.start_soon(update_topic, mq, b, name)
        await wait_until(lambda: not state.tables.inheriting.topics, limit=3 * POLL_S)
        assert state.topics.attributes_of("z") == {"hold.unread": "true"}, "a limit is not inherited"
        assert list(state.holds.topics) == ["z"]


async def test_a_hold_that_is_removed_in_one_raft_group_after_the_other_stays_removed(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs")
        await mq.admin.create_topic("jobs", attributes=HELD)
        for cluster in (a, b):
            await update_topic(mq, cluster, "jobs", "-hold.unread")
            await trio.sleep(3 * POLL_S)
            assert "jobs" not in cluster.nodes["n0"].state.holds


async def test_a_topic_is_not_deleted_while_a_raft_group_would_miss_that(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
        await trio.sleep(POLL_S)
        await b.kill("n0")
        await trio.sleep(5)
        with pytest.raises(quorate.QuorateError, match="broker-b is down, and would bring back topic jobs"):
            await mq.admin.delete_topic("jobs")
        assert "jobs" in a.nodes["n0"].state.holds


async def test_a_topic_that_a_send_recreates_just_after_its_deletion_in_one_raft_group_inherits(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
        await trio.sleep(3 * POLL_S + 4)
        await mq.send("jobs", "first")
        await mq.admin.call(b.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "jobs"})
        await mq.send("jobs", "task", queue=quorate.MessageQueue("jobs", "broker-b", 0))
        await trio.sleep(3 * POLL_S)
        assert b"task" in await finish_all(mq, "g")


async def test_a_heartbeat_subscribes_before_the_hold_is_inherited(tmp_path):
    async with sent_during_outage(tmp_path, WORK, "g") as (mq, _node, end_outage):
        body = heartbeat("audit").replace(b'"T"', b'"jobs"')
        await mq.admin._call_group("broker-b", RequestCode.HEART_BEAT, body=body)
        await end_outage()
        assert await finish_all(mq, "g") == [b"task"]
        await trio.sleep(6 * POLL_S)
        assert await finish_all(mq, "audit") == [b"task"]


async def test_a_longer_retention_time_is_inherited(tmp_path):
    async with sent_during_outage(tmp_path, {"reserve.time": 8760}) as (_mq, node, end_outage):
        await end_outage()
        assert node.state.topics.attributes_of("jobs") == {"reserve.time": "8760"}


@pytest.mark.parametrize("is_finished", [False, True])
async def test_an_added_raft_group_expects_a_draining_one_until_its_drain_has_finished(tmp_path, is_finished):
    async with whole_cluster(tmp_path) as (mq, namesrv, a):
        drain = DrainAdmin(mq._instance)
        await drain.set_draining("broker-a", True)
        if is_finished:
            await release(drain, "broker-a")
        async with second_raft_group(tmp_path, namesrv, other_groups=frozenset({"broker-a"})) as b:
            holds = b.nodes["n0"].state.holds
            await trio.sleep(2 * POLL_S)
            await a.kill("n0")
            await trio.sleep(2 * POLL_S)
            assert holds.is_poll_failing is not is_finished


async def test_a_deleted_group_whose_successor_has_finished_does_not_stall_a_drain(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv):
        await mq.admin.create_topic("jobs", queues=1, attributes=HELD)
        await mq.admin.create_group("old", topics=["jobs"])
        await mq.send("jobs", "task", queue=quorate.MessageQueue("jobs", "broker-b", 0))
        async with mq.subscribe("jobs", group="old") as inbox:
            await (await receive(inbox)).nak(delay=10)
        await mq.admin.delete_group("old")
        await mq.admin.create_group("new", topics=["jobs"])
        drain = DrainAdmin(mq._instance)
        await drain.change("broker-b", True)
        await trio.sleep(90)
        assert not (await drain.report("broker-b")).is_finished
        assert b"task" in await finish_all(mq, "new")
        await trio.sleep(120)
        assert (await drain.report("broker-b")).remaining == ()


async def test_a_drain_waits_for_a_task_that_waits_for_a_deleted_groups_successor(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, WORK, "video", "mail")
        await mq.send("jobs", "task", tag="video", queue=quorate.MessageQueue("jobs", "broker-b", 0))
        assert await finish_all(mq, "mail", filter="mail") == []
        drain = DrainAdmin(mq._instance)
        await drain.change("broker-b", True)
        await trio.sleep(120)
        await mq.admin.delete_group("video")
        assert not (await drain.report("broker-b")).is_finished


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_drain_waits_until_skipped_tasks_are_counted(tmp_path, is_awaited):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, WORK, "g", *["h"] * is_awaited)
        queue, drain = quorate.MessageQueue("jobs", "broker-b", 0), DrainAdmin(mq._instance)
        await mq.send("jobs", "task", tag="video", queue=queue)
        await drain.change("broker-b", True)
        await trio.sleep(60)
        if is_awaited:
            for expression in ("mail", "video"):
                assert await finish_all(mq, "h", filter=expression) == []
            await mq.admin.delete_group("h", clean_offsets=False)
        consumer = mq.pull_consumer("g")
        await consumer.commit(queue, (await consumer.pull(queue, 0, filter="mail")).next_offset)
        assert not (await drain.report("broker-b")).is_finished
        await trio.sleep(3 * INTERVAL_S + is_awaited * SUCCESSOR_WAIT_MS / 1000)
        assert (await drain.report("broker-b")).is_finished
        assert [each.expired for each in await mq.admin.groups()] == [1]


async def test_a_drained_raft_group_is_not_forgotten_before_its_hold_and_subscribers_are_learned(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        node, drain = b.nodes["n0"], DrainAdmin(mq._instance)
        await trio.sleep(POLL_S)
        node.registration.invoke = unreachable
        await mq.admin.create_topic("jobs", attributes=WORK, raft_groups=["broker-a"])
        await mq.admin.create_group("g", topics=["jobs"])
        await update_topic(mq, b, "jobs")
        await drain.change("broker-a", True)
        with pytest.raises(quorate.QuorateError, match="broker-b has yet to learn the holds"):
            await release(drain, "broker-a")
        del node.registration.invoke
        await release(drain, "broker-a")
        assert node.state.holds.is_work_queue("jobs")
        assert list(node.state.holds.subscribers("jobs")) == ["g"]


async def test_a_hold_that_another_raft_group_has_lost_is_not_declared_while_that_is_down(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1, attributes=HELD)
        await trio.sleep(2 * POLL_S)
        await update_topic(mq, b, "jobs", "-hold.unread")
        await trio.sleep(2 * POLL_S)
        await b.kill("n0")
        await trio.sleep(5)
        with pytest.raises(quorate.QuorateError, match="broker-b is down"):
            await mq.admin.create_topic("jobs", attributes=HELD)


async def test_a_finished_drain_is_undone_only_when_the_others_expect_the_raft_group_again(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv):
        drain = DrainAdmin(mq._instance)
        await trio.sleep(2 * POLL_S)
        await drain.set_draining("broker-b", True)
        await release(drain, "broker-b")
        await a.kill("n0")
        await trio.sleep(5)
        with pytest.raises(quorate.QuorateError, match="broker-a is down"):
            await drain.set_draining("broker-b", False)
        await a.start("n0")
        await trio.sleep(POLL_S + 3)
        await drain.set_draining("broker-b", False)
        assert a.nodes["n0"].state.tables.raft_groups.names == {"broker-b"}


async def test_a_deleted_groups_retry_returns_to_a_topic_that_has_yet_to_inherit(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK, raft_groups=["broker-a"])
        await trio.sleep(2 * POLL_S)
        with monkeypatch.context() as patch:
            patch.setattr(b.nodes["n0"].registration, "invoke", unreachable)
            await update_topic(mq, b, "jobs")
            await trio.sleep(1)
            await mq.send("jobs", "task", queue=quorate.MessageQueue("jobs", "broker-b", 0))
            async with mq.subscribe("jobs", group="old") as inbox:
                await (await receive(inbox)).nak(delay=10)
            await mq.admin.create_group("new")
            await mq.admin.call(
                b.address("n0"), RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "old", "destGroup": "new"}
            )
            await mq.admin.delete_group("old")
        await trio.sleep(9 * POLL_S)
        assert await finish_all(mq, "new") == [b"task"]


async def test_a_drained_raft_group_returns_only_when_it_has_the_changes_that_it_has_missed(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.admin.create_topic("gone", queues=1)
        await mq.admin.create_group("old", topics=["jobs"])
        await trio.sleep(2 * POLL_S)
        drain = DrainAdmin(mq._instance)
        await drain.set_draining("broker-b", True)
        await release(drain, "broker-b")
        await b.kill("n0")
        await trio.sleep(5)
        await mq.admin.create_topic("jobs", attributes=WORK)
        await mq.admin.delete_topic("gone")
        await mq.admin.delete_group("old")
        await b.start("n0")
        await trio.sleep(9 * POLL_S)
        assert a.nodes["n0"].state.groups.get("old") is None
        with pytest.raises(quorate.QuorateError, match="give topic jobs the same attributes"):
            await drain.set_draining("broker-b", False)
        await mq.admin.create_topic("jobs", attributes=WORK)
        with pytest.raises(quorate.QuorateError, match="delete topic gone"):
            await drain.set_draining("broker-b", False)
        await mq.admin.delete_topic("gone")
        with pytest.raises(quorate.QuorateError, match="delete or create consumer group old"):
            await drain.set_draining("broker-b", False)
        await mq.admin.delete_group("old")
        await drain.set_draining("broker-b", False)
        assert not b.nodes["n0"].state.topics.is_draining


async def test_the_console_adds_no_hold_while_a_raft_group_would_miss_it(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1)
        await trio.sleep(2 * POLL_S)
        await b.kill("n0")
        await trio.sleep(5)
        async with console_of(mq.env, namesrv) as web:
            fields = {"name": "jobs", "queues": 1, "type": "mixed", "permission": 6, "work.queue": "true"}
            reply = await web.confirm(await web.post("/topic/change", fields, page="/topic?name=jobs&tab=settings"))
        assert "broker-b is down" in reply.text
        assert "jobs" not in a.nodes["n0"].state.holds


@pytest.mark.parametrize("hosts", [["broker-b"], ["broker-a", "broker-b"]], ids=["only there", "after a failed call"])
@pytest.mark.parametrize("has_send", [False, True])
async def test_a_limit_is_not_removed_while_a_raft_group_would_keep_it(tmp_path, hosts, has_send):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.bytes": 1 << 20}, raft_groups=hosts)
        await trio.sleep(2 * POLL_S)
        await b.kill("n0")
        await trio.sleep(5)
        if has_send:
            async with quorate.connect(namesrv, env=mq.env) as other:
                await other.send("jobs", "x")
        if "broker-a" in hosts:
            await mq.admin.create_topic("jobs", attributes={"reserve.bytes": None}, raft_groups=["broker-a"])
        with pytest.raises(quorate.QuorateError, match="broker-b is down"):
            await mq.admin.create_topic("jobs", attributes={"reserve.bytes": None})


async def test_a_follower_holds_a_new_topic_once_the_log_names_another_raft_group(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.cluster.registration.Registration.cluster", unreachable)
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await mq.send("jobs", "task")
        await log(cluster.nodes[await cluster.leader()], "raft_group_put", "broker-b")
        await trio.sleep(1)
        assert ["jobs" in each.state.holds for each in cluster.nodes.values()] == [True] * 3


async def test_a_raft_group_that_was_listed_is_expected_although_it_never_responded(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.cluster.subscriptions.SubscriptionExchange._learn_from", unreachable)
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await trio.sleep(2 * POLL_S)
        await update_topic(mq, a, "jobs")
        await b.kill("n0")
        await trio.sleep(3 * POLL_S)
        assert "jobs" in a.nodes["n0"].state.holds


async def test_a_failed_poll_does_not_make_a_drained_raft_group_expected_again(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv):
        await trio.sleep(2 * POLL_S)
        drain = DrainAdmin(mq._instance)
        await drain.set_draining("broker-b", True)
        await release(drain, "broker-b")
        monkeypatch.setattr("broker.cluster.subscriptions.SubscriptionExchange._learn_from", unreachable)
        await trio.sleep(2 * POLL_S)
        assert not a.nodes["n0"].state.tables.raft_groups.names
