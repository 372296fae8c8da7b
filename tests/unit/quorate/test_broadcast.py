"""Broadcast consumption, and the strategies that divide the queues otherwise."""

from __future__ import annotations

import logging
import shutil

import pytest
import trio
from attrs import evolve

import quorate
from quorate import rebalance
from quorate._consume.queue_puller import QueuePuller
from quorate._session.arguments import strategy_of
from tests.support.client.fake_cluster import fake_client
from tests.support.client.jobs import fill, receive
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


async def bodies(inbox, count):
    found = [await receive(inbox) for _ in range(count)]
    for message in found:
        message.ack()
    return sorted(message.body for message in found)


@pytest.mark.parametrize("exists", [True, False], ids=["old topic", "new topic"])
async def test_every_member_gets_what_is_sent_after_it_has_joined(tmp_path, exists):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv, env=cluster.env) as other:
        if exists:
            await fill(mq, 4, queues=4)
        async with (
            mq.subscribe("jobs", group="g", broadcast=True) as first,
            other.subscribe("jobs", group="g", broadcast=True) as second,
        ):
            for body in "abcd":
                await other.send("jobs", body)
            assert await bodies(first, 4) == await bodies(second, 4) == [b"a", b"b", b"c", b"d"]
            assert await first.receive(timeout=6) is None
            (row,) = await mq.admin.group_lags(["g"])
            assert (row.is_broadcast, row.members, row.lag) == (True, 2, None)
        assert not cluster.nodes["n0"].state.offsets.topics_of("g")


async def test_each_subscription_begins_at_start(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 2)
        for _ in range(2):
            async with mq.subscribe("jobs", group="g", broadcast=True, start="earliest") as inbox:
                assert await bodies(inbox, 2) == [b"0", b"1"]


async def test_a_failed_message_is_skipped(tmp_path, caplog):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 2)
        async with mq.subscribe("jobs", group="g", broadcast=True, start="earliest") as inbox:
            await (await receive(inbox)).nak(delay=1)
            await inbox.send_back(await receive(inbox), -1)
            assert await inbox.receive(timeout=6) is None
        assert cluster.nodes["n0"].state.queues.max_offset("%RETRY%g", 0) == 0
        assert not await mq.admin.dead_letters("g")
    assert sum("skipped" in each.message for each in caplog.records if each.levelno == logging.WARNING) == 2


async def test_orderly_members_need_no_locks_and_retry_locally(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv, env=cluster.env) as other:
        await fill(mq, 2)
        options = {"group": "g", "broadcast": True, "orderly": True, "start": "earliest"}
        async with mq.subscribe("jobs", **options) as first, other.subscribe("jobs", **options) as second:
            for inbox in (first, second):
                await (await receive(inbox)).nak()
                assert [*await bodies(inbox, 1), *await bodies(inbox, 1)] == [b"0", b"1"]


async def test_a_queue_that_returns_to_the_route_continues_at_its_offset(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 2)
        async with mq.subscribe("jobs", group="g", broadcast=True, start="earliest") as inbox:
            await bodies(inbox, 2)
            await mq.admin.create_topic("jobs", queues=1, perm=2)
            await wait_until(lambda: not inbox.queues, limit=31)
            await mq.send("jobs", "new")
            await mq.admin.create_topic("jobs", queues=1)
            assert (await receive(inbox, within_s=31)).body == b"new"


async def test_a_member_continues_after_the_leader_has_stopped(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await fill(mq, 4)
        async with mq.subscribe("jobs", group="g", broadcast=True, start="earliest") as inbox:
            await bodies(inbox, 4)
            await cluster.kill(await cluster.leader())
            await mq.send("jobs", "later", timeout=10)
            assert await bodies(inbox, 1) == [b"later"]


@pytest.mark.parametrize("strategy", ["average_by_circle", "consistent_hash", rebalance.average_by_circle])
async def test_a_strategy_divides_the_queues(tmp_path, strategy):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv, env=cluster.env) as other:
        await mq.admin.create_topic("jobs", queues=8)
        queues, members = (await mq.admin.route("jobs")).readable, [mq.client_id, other.client_id]
        divide = strategy if callable(strategy) else getattr(rebalance, strategy)
        options = {"group": "g", "strategy": strategy, "consume_retries": False}
        async with mq.subscribe("jobs", **options) as first, other.subscribe("jobs", **options) as second:
            wanted = [divide(member, queues, members) for member in members]
            await wait_until(lambda: [first.queues, second.queues] == wanted)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"broadcast": True, "pop": True}, "choose one"),
        ({"strategy": "average", "pop": True}, "leave out strategy"),
        ({"strategy": "average", "broadcast": True}, "leave out strategy"),
        ({"strategy": "sticky"}, "average, average_by_circle, consistent_hash or a function"),
    ],
)
async def test_options_that_contradict_each_other_are_rejected(options, text):
    async with fake_client() as (_, mq):
        with pytest.raises(quorate.InvalidArgument, match=text):
            async with mq.subscribe("t", group="g", **options):
                pass


@pytest.mark.parametrize("result", [None, [0, 1]])
def test_a_strategy_must_return_some_of_its_queues(result):
    strategy = strategy_of(lambda *_: result, broadcast=False, pop=False)
    with pytest.raises(quorate.InvalidArgument, match="a strategy must return"):
        strategy("me", [quorate.MessageQueue("jobs", "broker-a", 0)], ["me"])


@pytest.mark.parametrize("later", [20, 120], ids=["shorter than before", "longer than before"])
@pytest.mark.parametrize("seen", [0, 60], ids=["nothing seen", "seen"])
@pytest.mark.parametrize("event", ["restored", "restored after a long outage", "created again"])
async def test_a_member_gets_all_later_messages_of_a_queue_that_was_set_back(tmp_path, event, seen, later):
    async def send(prefix, count):
        for number in range(count):
            await mq.send_soon("jobs", f"{prefix} {number}")
        await mq.flush()

    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv, env=cluster.env) as reader:
        await fill(mq, 10)
        await cluster.kill("n0")
        shutil.copytree(tmp_path / "n0", tmp_path / "backup")
        await cluster.start("n0")
        await cluster.nodes["n0"].registration.routed.wait()
        await send("before joining", 60 - seen)
        async with reader.subscribe("jobs", group="g", broadcast=True) as inbox:
            await trio.sleep(0.1)
            await send("lost", seen)
            await bodies(inbox, seen)
            if event == "created again":
                await mq.admin.delete_topic("jobs")
                await mq.admin.create_topic("jobs", queues=1)
            else:
                await cluster.kill("n0")
                shutil.rmtree(tmp_path / "n0")
                (tmp_path / "backup").rename(tmp_path / "n0")
                await trio.sleep(40 if "long" in event else 0.1)
                await cluster.start("n0")
            await send("later", later)
            assert await bodies(inbox, later) == sorted(b"later %d" % number for number in range(later))
            assert await inbox.receive(timeout=2) is None


async def test_a_member_whose_buffer_was_full_notices_a_topic_that_was_created_again(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await fill(mq, 3)
        async with mq.subscribe("jobs", group="g", broadcast=True, start="first", max_buffered_bytes=1) as inbox:
            held = await receive(inbox)
            await trio.sleep(2)
            await mq.admin.delete_topic("jobs")
            await mq.admin.create_topic("jobs", queues=1)
            await mq.send_batch("jobs", list("abcde"))
            held.ack()
            assert [(await bodies(inbox, 1))[0] for _ in range(5)] == [b"a", b"b", b"c", b"d", b"e"]


async def test_a_restart_repeats_and_drops_nothing_of_a_member_with_a_filter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1)
        await mq.send("jobs", "before joining", tag="mine")
        async with mq.subscribe("jobs", group="g", broadcast=True, filter="mine") as inbox:
            for body, tag in (("a", "mine"), ("b", "mine"), ("c", "other")):
                await mq.send("jobs", body, tag=tag)
            assert await bodies(inbox, 1) == [b"a"]
            await trio.sleep(20)
            await cluster.kill("n0")
            await cluster.start("n0")
            await mq.send("jobs", "d", tag="mine", timeout=10)
            await trio.sleep(2)
            assert await bodies(inbox, 2) == [b"b", b"d"]
            assert await inbox.receive(timeout=2) is None


async def test_a_restart_does_not_undo_a_reset_to_the_end(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 3)
        async with mq.subscribe("jobs", group="g", broadcast=True, start="first", max_buffered_bytes=1) as inbox:
            held = await receive(inbox)
            await mq.admin.reset_offsets("g", "jobs", "latest")
            held.ack()
            assert await inbox.receive(timeout=2) is None
            await cluster.kill("n0")
            await cluster.start("n0")
            await mq.send("jobs", "new", timeout=10)
            assert await bodies(inbox, 1) == [b"new"]


async def test_a_member_reads_its_backlog_without_a_leader(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await fill(mq, 1500)
        async with mq.subscribe("jobs", group="g", broadcast=True, start="first") as inbox:
            await trio.sleep(3)  # its buffer is full
            leader = await cluster.leader()
            for name in (leader, next(name for name in cluster.nodes if name != leader)):
                await cluster.kill(name)
            for number in range(1500):
                message = await receive(inbox, within_s=30)
                assert message.body == b"%d" % number
                message.ack()


@pytest.mark.parametrize(("start", "target", "expected"), [("first", "latest", b"0"), ("last", "earliest", b"new")])
@pytest.mark.parametrize("is_behind_group_address", [False, True])
async def test_a_subscription_begins_at_its_start_after_a_reset(
    tmp_path, monkeypatch, start, target, expected, is_behind_group_address
):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        if is_behind_group_address:
            follower = min(cluster.nodes.keys() - {await cluster.leader()})
            state = cluster.nodes[follower].broker.state
            monkeypatch.setattr(state, "config", evolve(state.config, group_address="127.0.0.1:1"))
            monkeypatch.setattr(QueuePuller, "_address", lambda _: cluster.address(follower))
        await fill(mq, 3)
        await mq.admin.create_group("g")
        await mq.admin.reset_offsets("g", "jobs", target)
        async with mq.subscribe("jobs", group="g", broadcast=True, start=start) as inbox:
            await mq.send("jobs", "new")
            assert await bodies(inbox, 1) == [expected]
