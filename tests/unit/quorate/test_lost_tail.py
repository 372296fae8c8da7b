"""A consumer keeps running while the log loses its tail, and new messages reuse the offsets."""

import shutil

import pytest
import trio

import quorate
from dledger.driver.leader import Leadership
from dledger.errors import DiskFull
from quorate.pull import pull_from, subscription_of, update_offset
from quorate.remoting.message import MessageQueue
from tests.support.client.events import Link, send_events
from tests.support.client.jobs import finish_all
from tests.support.client.whole_cluster import whole_cluster

MODES = [{}, {"orderly": True}, {"order_by": "key"}, {"broadcast": True}, {"pop": True}]


@pytest.mark.parametrize("mode", MODES, ids=str)
@pytest.mark.parametrize(
    ("lost", "clock"),
    [(lost, "is right") for lost in ("nothing", "messages", "a term")]
    + [("a term", "falls behind"), ("a term", "was ahead"), ("a reset", "falls behind")],
)
async def test_a_running_consumer_receives_exactly_the_new_messages(tmp_path, monkeypatch, mode, lost, clock):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        wall_ms, error_ms = type(cluster.env.clock).wall_ms, 0
        monkeypatch.setattr(type(cluster.env.clock), "wall_ms", lambda of: wall_ms(of) + error_ms)
        if clock == "was ahead":
            error_ms = 3_600_000
            await restart(cluster)
        await send_events(mq, "a", 1)
        error_ms = 0
        link = Link(client)
        async with client.subscribe("events", group="g", start="first", **mode) as inbox:
            (await inbox.receive()).ack()
            assert await inbox.receive(timeout=6.1) is None
            shutil.copytree(tmp_path / "n0", tmp_path / "synced")
            if lost == "a term":
                await restart(cluster)
            elif lost == "a reset":
                await mq.admin.reset_offsets("g", "events", "latest")
            await send_events(mq, "a", 3, first=1)
            for _ in range(3):
                (await inbox.receive()).ack()
            link.kill()
            await cluster.kill("n0")
            if lost != "nothing":
                shutil.rmtree(tmp_path / "n0")
                shutil.copytree(tmp_path / "synced", tmp_path / "n0")
            await trio.sleep(1)  # the outage
            error_ms = -60_000 if clock == "falls behind" else 0
            await cluster.start("n0")
            await cluster.leader()
            await send_events(mq, "b", 5, first=1)
            link.resume()
            bodies = []
            while message := await inbox.receive(timeout=40):
                bodies.append(message.body)
                message.ack()
            assert bodies == [b"b1", b"b2", b"b3", b"b4", b"b5"]


async def restart(cluster):
    await cluster.kill("n0")
    await cluster.start("n0")
    await cluster.leader()


async def lose_tail(cluster, folder):
    await cluster.kill("n0")
    shutil.rmtree(folder / "n0")
    shutil.copytree(folder / "synced", folder / "n0")
    await cluster.start("n0")
    return cluster.nodes[await cluster.leader()]


async def test_a_commit_of_lost_messages_is_ignored(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await send_events(mq, "a", 1)
        async with mq.subscribe("events", group="g", start="first") as inbox:
            (await inbox.receive()).ack()
        shutil.copytree(tmp_path / "n0", tmp_path / "synced")
        await send_events(mq, "a", 1, first=1)
        node = await lose_tail(cluster, tmp_path)
        await send_events(mq, "b", 2)
        queue = MessageQueue(topic="events", broker_name=node.config.broker_name, queue_id=0)
        assert not await update_offset(mq._instance, "g", queue, 2, reset_id=0)
        assert await update_offset(mq._instance, "g", queue, 1, reset_id=0)


async def test_the_acknowledgement_of_a_lost_pop_finishes_no_new_message(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await send_events(mq, "a", 1)
        async with mq.subscribe("events", group="g", start="first", pop=True) as inbox:
            (await inbox.receive()).ack()
            assert await inbox.receive(timeout=1) is None
            shutil.copytree(tmp_path / "n0", tmp_path / "synced")
            await send_events(mq, "a", 1, first=1)
            lost = await inbox.receive()
            await lose_tail(cluster, tmp_path)
            await send_events(mq, "b", 1)
            assert (await inbox.receive()).body == b"b0"
            lost.ack()
        async with mq.subscribe("events", group="g", pop=True) as inbox:
            assert (await inbox.receive(timeout=120)).body == b"b0"


async def test_a_follower_serves_no_pull_of_an_epoch_that_it_lacks(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await send_events(mq, "a", 2)
        await finish_all(mq, "g", "events", start="first")
        follower = cluster.address(min(cluster.nodes.keys() - {await cluster.leader()}))
        queue, everything = MessageQueue("events", "broker-a", 0), subscription_of("events", "*", 0)
        with pytest.raises(quorate.RequestRefused, match="ask the leader"):
            await pull_from(mq._instance, follower, "g", queue, 1, everything, max_messages=1, suspend_s=0, reset_id=7)


@pytest.mark.parametrize("mode", MODES[:3], ids=str)
@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("pause_s", [0.2, 6], ids=["uncommitted", "committed"])
async def test_a_message_is_delivered_again_only_if_its_send_back_is_lost(tmp_path, mode, is_lost, pause_s):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await send_events(mq, "a", 1)
        async with mq.subscribe("events", group="g", start="first", max_reconsume_times=0, **mode) as inbox:
            message = await inbox.receive()
            await trio.sleep(6)
            shutil.copytree(tmp_path / "n0", tmp_path / "synced")
            await message.nak()
            await trio.sleep(pause_s)
            await (lose_tail(cluster, tmp_path) if is_lost else restart(cluster))
            if is_lost:
                (await inbox.receive(timeout=40)).ack()
            assert await inbox.receive(timeout=40) is None
        assert cluster.nodes["n0"].state.offsets.query("g", "events", 0) == 1


async def test_a_commit_that_relies_on_a_lost_send_back_is_ignored(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await send_events(mq, "a", 1)
        await mq.admin.create_group("g")
        end, queue = cluster.nodes["n0"].state.committed_position, MessageQueue("events", "broker-a", 0)
        await restart(cluster)
        assert not await update_offset(mq._instance, "g", queue, 1, reset_id=0, sent_back_at=end + 200)
        assert await update_offset(mq._instance, "g", queue, 1, reset_id=0, sent_back_at=end)


async def test_a_leader_that_begins_with_a_full_disk_still_ignores_a_commit_of_lost_messages(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await send_events(mq, "a", 1)
        await finish_all(mq, "g", "events", start="first")
        shutil.copytree(tmp_path / "n0", tmp_path / "synced")
        await send_events(mq, "a", 1, first=1)
        rejection = DiskFull("the disk is full")
        monkeypatch.setattr(Leadership, "check_capacity", lambda _: rejection)
        node = await lose_tail(cluster, tmp_path)
        rejection = None
        await send_events(mq, "b", 2)
        queue = MessageQueue(topic="events", broker_name=node.config.broker_name, queue_id=0)
        assert not await update_offset(mq._instance, "g", queue, 2, reset_id=0)
        assert await update_offset(mq._instance, "g", queue, 1, reset_id=0)
        assert len(node.state.tables.reset_ids.epochs) == 1
