"""Once its drain has ended, a Raft group has no effect on the cluster, whatever it misses and whenever it runs."""

import json
import random
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext

import pytest
import trio

import quorate
from broker.cluster.subscription_list import SubscribedList
from broker.cluster.subscriptions import JUST_DELETED_S, POLL_S
from quorate._admin.drain import DrainAdmin
from quorate.cli.exits import CHECK_FAILED, GAVE_UP_WAITING
from quorate.remoting.bodies import decode_body
from quorate.remoting.codes import RequestCode
from tests.support.broker.node_rig import cluster_of, send_ext
from tests.support.broker.secured import heartbeat
from tests.support.broker.task_model import seeds
from tests.support.broker.trims import SHORT, pass_traffic
from tests.support.client.drains import drain_command, release
from tests.support.client.jobs import HELD, WORK, declare, expired, finish_all, receive, reject
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import wait_until

ATTRIBUTES = [WORK, HELD, {"reserve.bytes": 1000}]


def queue_of(letter):
    return quorate.MessageQueue("jobs", f"broker-{letter}", 0)


async def remove(mq, *names):
    drain = DrainAdmin(mq._instance)
    for name in names:
        await drain.set_draining(name, True)
        await release(drain, name)


async def listed_since(mq, cluster, since):
    response = await mq.admin.call(cluster.address("n0"), RequestCode.LIST_SUBSCRIPTIONS, {"since": since})
    return {each.config.group_name: each.topics for each in decode_body(response.body, SubscribedList).groups}


async def restart(cluster):
    await cluster.kill("n0")
    await cluster.start("n0")
    await cluster.leader()


@pytest.mark.parametrize("seed", seeds(40, 0, 1, 2))
async def test_a_deletion_that_released_raft_groups_have_missed_stays_in_effect(tmp_path, seed):
    rng = random.Random(seed)
    async with (
        whole_cluster(tmp_path, other_groups=("broker-b",)) as (mq, namesrv, a),
        second_raft_group(tmp_path, namesrv) as b,
        cluster_of(1, tmp_path / "c", (namesrv,), broker_name="broker-c") as (c, _),
    ):
        await c.leader()
        await trio.sleep(POLL_S)
        await declare(mq, 0, rng.choice(ATTRIBUTES), "old")
        await remove(mq, "broker-b", "broker-c")
        for cluster in (b, c):
            await cluster.kill("n0")
        await trio.sleep(POLL_S)
        await mq.admin.delete_group("old", clean_offsets=rng.random() < 0.5)
        await mq.admin.delete_topic("jobs")
        await trio.sleep(JUST_DELETED_S)

        async def undo():
            with pytest.raises(quorate.QuorateError):
                await DrainAdmin(mq._instance).set_draining("broker-b", False)

        async def create():
            if rng.random() < 0.5:
                await mq.admin.create_topic("jobs", queues=1, raft_groups=rng.choice([None, ["broker-a"]]))
            else:
                await mq.admin.call(a.address("n0"), RequestCode.SEND_MESSAGE_V2, send_ext(topic="jobs"), b"task")

        steps = [lambda: b.start("n0"), lambda: c.start("n0"), lambda: restart(a), create, undo, undo]
        for step in rng.sample(steps, len(steps)):
            await step()
            await trio.sleep(rng.choice([1, 2 * POLL_S]))
        await trio.sleep(5 * POLL_S)
        state = a.nodes["n0"].state
        assert (state.groups.get("old"), state.topics.get("jobs").attributes) == (None, {})
        assert not state.tables.raft_groups.names
        assert set((await mq.admin.route("jobs")).members) == {"broker-a"}


@pytest.mark.parametrize("has_old_route", [False, True])
async def test_a_subscription_does_not_succeed_in_a_released_raft_group_alone(tmp_path, monkeypatch, has_old_route):
    if has_old_route:  # as from an earlier release's name server
        monkeypatch.setattr("namesrv.processors.DROP_MISSING", "unknown")
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, WORK, "workers")
        await remove(mq, "broker-b")
        await a.kill("n0")
        await trio.sleep(2 * POLL_S)
        with pytest.raises(quorate.QuorateError):
            await mq.admin.create_group("audit", topics=["jobs"])


async def test_a_consumer_with_an_old_route_stores_no_dead_letter_in_a_released_raft_group(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await declare(mq, 0, HELD, "g")
        await mq.send("jobs", "task", queue=queue_of("b"))
        async with mq.subscribe("jobs", group="g") as inbox:
            message = await receive(inbox)
            await remove(mq, "broker-b")
            stored = b.nodes["n0"].state.tables.put_messages
            message.reject()
            await trio.sleep(POLL_S)
        assert b.nodes["n0"].state.tables.put_messages == stored


async def test_a_subscription_from_between_two_closings_is_learned(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, WORK, "workers")
        drain = DrainAdmin(mq._instance)
        await drain.set_draining("broker-b", True)
        await drain.close("broker-b")
        await trio.sleep(2 * POLL_S)
        await drain.set_draining("broker-b", True)
        await mq.admin._declare_group("broker-b", "audit")
        await mq.admin._subscribe("broker-b", "audit", "jobs")
        await release(drain, "broker-b")
        await mq.send("jobs", "task", queue=queue_of("a"))
        assert await finish_all(mq, "workers") == [b"task"]
        await trio.sleep(3 * POLL_S)
        assert await finish_all(mq, "audit") == [b"task"]


async def test_a_running_raft_group_cannot_be_forgotten_while_it_drains(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, WORK, "g")
        await mq.send("jobs", "task", queue=queue_of("b"))
        drain = DrainAdmin(mq._instance)
        await drain.set_draining("broker-b", True)
        with pytest.raises(quorate.QuorateError, match="broker-b is running"):
            await drain.forget("broker-b")
        assert await finish_all(mq, "g") == [b"task"]


@pytest.mark.parametrize("is_closed_again", [False, True])
async def test_a_report_from_before_a_reopening_releases_nothing(tmp_path, is_closed_again):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await declare(mq, 0, WORK, "g")
        drain = DrainAdmin(mq._instance)
        await drain.set_draining("broker-b", True)
        report = await drain.close("broker-b")
        await trio.sleep(2 * POLL_S)
        await drain.set_draining("broker-b", True)  # as a second command does
        if is_closed_again:
            await drain.close("broker-b")
        with pytest.raises(quorate.QuorateError, match="opened again"):
            await drain.release("broker-b", report)
        assert not b.nodes["n0"].state.topics.is_released


async def test_a_late_request_to_drain_does_not_open_a_released_raft_group(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await remove(mq, "broker-b")
        await mq.admin.call(b.address("n0"), RequestCode.RAFT_DRAIN, {}, b'{"draining": true}')
        assert b.nodes["n0"].state.topics.is_released


@asynccontextmanager
async def subscribed_only_in_c(folder, **settings):
    """Run three Raft groups with a topic that has a history, of which the group h has read only broker-c's part."""
    async with (
        whole_cluster(folder, **settings) as (mq, namesrv, a),
        second_raft_group(folder, namesrv),
        cluster_of(1, folder / "c", (namesrv,), broker_name="broker-c") as (c, _),
    ):
        await c.leader()
        await trio.sleep(POLL_S)
        await mq.admin.create_topic("jobs", queues=1)
        await mq.admin.create_group("g", topics=["jobs"])
        for name in "abc":
            await mq.send("jobs", "history", queue=queue_of(name))
        await mq.admin.purge_topic("jobs")
        await trio.sleep(3 * POLL_S)
        await mq.pull_consumer("h").commit(queue_of("c"), 1)
        await trio.sleep(3 * POLL_S)
        yield mq, namesrv, a, c


@pytest.mark.parametrize("c_is", ["up", "down", "removed"])
async def test_a_drain_waits_for_a_group_that_has_begun_in_another_raft_group(tmp_path, monkeypatch, c_is):
    async with subscribed_only_in_c(tmp_path) as (mq, namesrv, a, c):
        drain = drain_command(monkeypatch, namesrv, a.env)
        await mq.send("jobs", "owed", queue=queue_of("b"))
        await finish_all(mq, "g")
        if c_is == "removed":
            assert await drain("broker-c") == 0
        if c_is != "up":
            await c.kill("n0")
            await trio.sleep(3 * POLL_S)
        assert await drain(wait_s=40) == GAVE_UP_WAITING
        if c_is == "down":
            await c.start("n0")
        await trio.sleep(3 * POLL_S)
        async with quorate.connect(namesrv, env=a.env) as fresh:
            assert await finish_all(fresh, "h") == [b"owed"]
        assert await drain() == 0


async def test_a_raft_group_is_not_closed_while_another_is_down(tmp_path):
    async with subscribed_only_in_c(tmp_path) as (mq, _, _, c):
        drain = DrainAdmin(mq._instance)
        await drain.set_draining("broker-b", True)
        await c.kill("n0")
        await trio.sleep(POLL_S)
        with pytest.raises(quorate.QuorateError, match="broker-c is down"):
            await drain.close("broker-b")


@pytest.mark.parametrize("then", [HELD, WORK, "broker-d"], ids=["held", "work queue", "new Raft group"])
async def test_a_subscription_outlasts_the_only_raft_group_that_has_offsets_for_it(tmp_path, then):
    async with subscribed_only_in_c(tmp_path) as (mq, namesrv, a, c), AsyncExitStack() as stack:
        await remove(mq, "broker-c")
        await c.kill("n0")
        await trio.sleep(POLL_S)
        if then == "broker-d":
            d, _ = await stack.enter_async_context(cluster_of(1, tmp_path / "d", (namesrv,), broker_name=then))
            await d.leader()
            await trio.sleep(POLL_S)
            await mq.admin.create_topic("jobs", queues=1, raft_groups=[then])
        else:
            await mq.admin.create_topic("jobs", attributes=then)
        await trio.sleep(3 * POLL_S)
        async with quorate.connect(namesrv, env=a.env) as fresh:
            await fresh.send("jobs", "owed", queue=queue_of("d" if then == "broker-d" else "a"))
            assert await finish_all(fresh, "g") == [b"owed"]
            await trio.sleep(6 * POLL_S)
            assert await finish_all(fresh, "h") == [b"owed"]


@pytest.mark.parametrize("attributes", [{}, WORK], ids=["ordinary", "work queue"])
async def test_a_dead_letter_topic_with_a_reader_must_be_in_another_raft_group_first(tmp_path, monkeypatch, attributes):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("%DLQ%g", queues=1, attributes=attributes, raft_groups=["broker-b"])
        await mq.admin.create_group("triage", topics=["%DLQ%g"])
        drain = drain_command(monkeypatch, namesrv, a.env)
        assert await drain() == CHECK_FAILED
        await mq.admin.create_topic("%DLQ%g", queues=1, raft_groups=["broker-a"])
        assert await drain() == 0
        await mq.send("jobs", "owed", queue=queue_of("a"))
        async with quorate.connect(namesrv, env=a.env) as fresh:
            await reject(fresh, "g")
            assert await finish_all(fresh, "triage", "%DLQ%g") == [b"owed"]
        assert a.nodes["n0"].state.holds.is_work_queue("%DLQ%g") == bool(attributes)


async def test_a_learned_subscription_of_an_existing_group_is_in_the_next_listing_of_changes(tmp_path):
    async with subscribed_only_in_c(tmp_path) as (mq, _, a, _):
        await mq.admin.create_group("late")
        await trio.sleep(2 * POLL_S)
        since = a.nodes["n0"].broker.subscriptions.lister.version
        await mq.pull_consumer("late").commit(queue_of("c"), 1)
        await trio.sleep(2 * POLL_S)
        assert await listed_since(mq, a, since) == {"late": ["jobs"]}


async def test_a_listing_is_whole_if_its_version_is_from_a_term_that_a_restore_has_repeated(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, a):
        await declare(mq, 0, WORK, "g")
        since, term = a.nodes["n0"].broker.subscriptions.lister.version, a.nodes["n0"].state.term
        await restart(a)
        node = a.nodes["n0"]
        await wait_until(lambda: node.state.is_ready_leader)
        uuid, _term, *rest = since.split()
        assert term < node.state.term
        assert await listed_since(mq, a, " ".join([uuid, str(node.state.term), *rest])) == {"g": ["jobs"]}


@pytest.mark.parametrize("then", ["clone", "expiry"])
async def test_a_group_that_has_begun_elsewhere_is_cloned_and_has_its_losses_counted(tmp_path, then):
    async with subscribed_only_in_c(tmp_path, group=SHORT) as (mq, _, a, _):
        await mq.admin.create_topic("filler", queues=1)
        await mq.send("jobs", "owed", queue=queue_of("a"))
        await trio.sleep(3 * POLL_S)
        if then == "clone":
            await mq.admin.create_group("copy")
            clone = {"srcGroup": "h", "destGroup": "copy", "topic": "jobs"}
            await mq.admin.call(a.address("n0"), RequestCode.CLONE_GROUP_OFFSET, clone)
            assert await finish_all(mq, "copy") == [b"owed"]
        else:
            await pass_traffic(a.nodes["n0"])
            assert (await expired(mq))["h"] == 1


async def test_a_reader_of_dead_letters_that_has_begun_elsewhere_keeps_their_topic_from_being_removed(tmp_path):
    async with subscribed_only_in_c(tmp_path) as (mq, _, _, _):
        await mq.admin.create_topic("%DLQ%g", queues=1, raft_groups=["broker-b", "broker-c"])
        for name in "bc":
            await mq.send("%DLQ%g", "history", queue=quorate.MessageQueue("%DLQ%g", f"broker-{name}", 0))
        await mq.admin.purge_topic("%DLQ%g")
        await trio.sleep(3 * POLL_S)
        await mq.pull_consumer("triage").commit(quorate.MessageQueue("%DLQ%g", "broker-c", 0), 1)
        await remove(mq, "broker-c")
        assert (await DrainAdmin(mq._instance).report("broker-b")).only_here == ("%DLQ%g",)


@pytest.mark.parametrize("how", ["commit", "first commit", "reset", "clone", "heartbeat"])
async def test_no_request_subscribes_a_group_in_a_closed_raft_group(tmp_path, how):
    key = {"consumerGroup": "new", "topic": "jobs", "queueId": 0, "commitOffset": 0}
    request = {
        "commit": (RequestCode.UPDATE_CONSUMER_OFFSET, key),
        "first commit": (RequestCode.UPDATE_CONSUMER_OFFSET, key | {"isFirst": "true"}),
        "reset": (RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"topic": "jobs", "group": "new", "timestamp": 0}),
        "clone": (RequestCode.CLONE_GROUP_OFFSET, {"topic": "jobs", "srcGroup": "g", "destGroup": "new"}),
        "heartbeat": (RequestCode.HEART_BEAT, {}, json.dumps(heartbeat("c", {"new": ["jobs"]}).body).encode()),
    }[how]
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_group("new")
        await remove(mq, "broker-b")
        with nullcontext() if how == "heartbeat" else pytest.raises(quorate.RequestRefused, match="is drained"):
            await mq.admin.call(b.address("n0"), *request)
        await trio.sleep(POLL_S)
        assert list(b.nodes["n0"].state.holds.subscribers("jobs")) == ["g"]


@pytest.mark.parametrize("is_learned", [False, True])
async def test_closing_a_queue_keeps_the_lag_of_a_group_that_has_begun_elsewhere(tmp_path, is_learned):
    narrow = {"topic": "jobs", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await declare(mq, 0, {}, queues=2)
        for name in "ab":
            await mq.send("jobs", "history", queue=queue_of(name))
        await mq.admin.purge_topic("jobs")
        await trio.sleep(3 * POLL_S)
        await mq.pull_consumer("h").commit(queue_of("a"), 1)
        await trio.sleep(2 * POLL_S * is_learned)
        await mq.send("jobs", "owed", queue=quorate.MessageQueue("jobs", "broker-b", 1))
        await mq.admin.call(b.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, narrow)
        await trio.sleep(3 * POLL_S)
        report = await DrainAdmin(mq._instance).report("broker-b")
        assert [(each.consumer_group, each.messages) for each in report.remaining] == [("h", 1)]
