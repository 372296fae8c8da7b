"""Once its drain has ended, a Raft group has no effect on the cluster, whatever it misses and whenever it runs."""

import random

import pytest
import trio

import quorate
from broker.cluster.subscriptions import JUST_DELETED_S, POLL_S
from quorate._admin.drain import DrainAdmin
from quorate.remoting.codes import RequestCode
from tests.support.broker.node_rig import cluster_of, send_ext
from tests.support.broker.task_model import seeds
from tests.support.client.jobs import HELD, WORK, declare, finish_all, receive
from tests.support.client.whole_cluster import second_raft_group, whole_cluster

ATTRIBUTES = [WORK, HELD, {"reserve.bytes": 1000}]


async def release(mq, *names):
    drain = DrainAdmin(mq._instance)
    for name in names:
        await drain.set_draining(name, True)
        await drain.forget(name)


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
        await release(mq, "broker-b", "broker-c")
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
        await release(mq, "broker-b")
        await a.kill("n0")
        await trio.sleep(2 * POLL_S)
        with pytest.raises(quorate.QuorateError):
            await mq.admin.create_group("audit", topics=["jobs"])


async def test_a_consumer_with_an_old_route_stores_no_dead_letter_in_a_released_raft_group(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as b:
        await declare(mq, 0, HELD, "g")
        await mq.send("jobs", "task", queue=quorate.MessageQueue("jobs", "broker-b", 0))
        async with mq.subscribe("jobs", group="g") as inbox:
            message = await receive(inbox)
            await release(mq, "broker-b")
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
        await drain.forget("broker-b")
        await mq.send("jobs", "task", queue=quorate.MessageQueue("jobs", "broker-a", 0))
        assert await finish_all(mq, "workers") == [b"task"]
        await trio.sleep(3 * POLL_S)
        assert await finish_all(mq, "audit") == [b"task"]
