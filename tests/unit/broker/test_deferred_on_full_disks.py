"""Copies of messages wait for disk space, and cancelled delayed messages give theirs up."""

import random
from contextlib import AsyncExitStack, ExitStack, suppress

import pytest
import trio

import quorate
from quorate.remoting.codes import TIMER_TOPIC
from tests.support.broker.compaction import NO_WINDOW
from tests.support.broker.small_disks import DELETING, PART, fill_to, interleave, no_space, small_disks
from tests.support.broker.trims import SEGMENT_BYTES, SMALL
from tests.support.client.jobs import WORK, declare, expire, finish_all, out, receive
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

BODY = random.Random(0).randbytes(PART)
ONE_CHECK = {"transaction_check_interval_ms": 2_000, "transaction_timeout_ms": 1_000, "transaction_check_max": 1}
LIMITED = {**SMALL, "retention_bytes": 12 * SEGMENT_BYTES}


async def abandon_transaction(mq, listener=lambda _: True):
    """Leave a transaction open, so that only a check-back can end it."""
    with trio.CancelScope() as scope:
        async with mq.transaction_producer("shop", listener).transaction("jobs", b"paid", max_duration=1):
            scope.cancel()
            await trio.sleep_forever()


async def test_a_commit_waits_for_space_without_further_check_backs(tmp_path):
    async with whole_cluster(tmp_path, **ONE_CHECK) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        table = node.state.transactions
        await declare(mq, 0, WORK, "g")
        await abandon_transaction(mq)
        with no_space(node) as rejected:
            await wait_until(lambda: rejected)
            await trio.sleep(20)  # beyond the producer's own retries, and the work queue's first scans
            end = node.group.end_position
            await trio.sleep(6)
            assert (table.rounds, table.times_checked(0), node.group.end_position) == (1, 0, end)
        await wait_until(lambda: not table.is_open(0))
        assert await finish_all(mq, "g") == [b"paid"]


async def test_a_new_leader_asks_again_for_an_answer_that_was_not_stored(tmp_path):
    async with whole_cluster(tmp_path, 3, **ONE_CHECK) as (mq, _, cluster):
        leader = await cluster.leader()
        await declare(mq, 0, WORK, "g")
        await abandon_transaction(mq)
        with no_space(cluster.nodes[leader]) as rejected:
            await wait_until(lambda: rejected)
            await trio.sleep(20)  # beyond the producer's own retries
            await cluster.kill(leader)
        table = cluster.nodes[await cluster.leader()].state.transactions
        await wait_until(lambda: not table.is_open(0), limit=40)
        assert table.ends == {0: True}


async def test_a_new_leader_repeats_the_last_check_back_before_it_gives_up(tmp_path):
    async with whole_cluster(tmp_path, 3, **ONE_CHECK) as (mq, _, cluster):
        leader, answers = await cluster.leader(), iter([None, True])
        await declare(mq, 0, WORK, "g")
        await abandon_transaction(mq, lambda _: next(answers))
        await wait_until(lambda: cluster.nodes[leader].state.transactions.times_checked(0))
        await cluster.kill(leader)
        table = cluster.nodes[await cluster.leader()].state.transactions
        await wait_until(lambda: not table.is_open(0), limit=40)
        assert table.ends == {0: True}


@pytest.mark.parametrize("delay", [{"delay": 1.5}, {"delay_level": 1}], ids=["timer", "level"])
async def test_a_due_message_waits_for_space_without_spinning(tmp_path, delay):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await mq.send("jobs", b"due", **delay)
        with no_space(cluster.nodes["n0"]) as rejected:
            await trio.sleep(6)
        assert 0 < len(rejected) <= 6
        await trio.sleep(2)
        assert await finish_all(mq, "g") == [b"due"]


async def test_an_expired_pop_waits_for_space_and_costs_one_attempt(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await mq.send("jobs", BODY)
        async with trio.open_nursery() as nursery:
            with no_space(cluster.nodes["n0"]) as rejected:
                nursery.start_soon(expire, mq, cluster, "g", 1)
                await trio.sleep(4)
                assert out(cluster) == 1
        assert 0 < len(rejected) <= 4
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            assert (await receive(inbox)).reconsume_times == 1


@pytest.mark.parametrize(
    ("how", "delay"),
    [("purge_topic", {"delay": 86_400}), ("delete_topic", {"delay_level": 18})],
    ids=["timer", "level"],
)
async def test_cancelled_messages_free_a_disk_that_has_no_room_for_copies(tmp_path, monkeypatch, how, delay):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("reminders", queues=1)
        fill_to(foreign, node, 0.55)
        with suppress(quorate.SendFailed):
            while True:
                await mq.send("reminders", BODY, **delay)
        with no_space(node):
            await getattr(mq.admin, how)("reminders")
            await trio.sleep(20)
        await mq.send("jobs", BODY)


async def cancel_behind_waiting(mq, node, how):
    """Store visible messages, and then cancelled timer messages between four that are due in 70 s."""
    await declare(mq, 0, WORK, "g")
    for topic in ("events", "reminders"):
        await mq.admin.create_topic(topic, queues=1)
    await interleave(node, 1, events=10)
    for number in range(4):
        await mq.send("jobs", b"%d" % number, delay=70)
        for _ in range(15):
            receipt = await mq.send("reminders", BODY, delay=86_400)
            assert how != "recall" or await mq.recall(receipt)
    if how == "delete":
        await mq.admin.delete_topic("reminders")


@pytest.mark.parametrize(("how", "group"), [("delete", SMALL), ("recall", LIMITED)], ids=["disk", "retention_bytes"])
async def test_cancelled_messages_behind_waiting_ones_go_before_visible_ones(tmp_path, monkeypatch, how, group):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=group, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await cancel_behind_waiting(mq, node, how)
        await interleave(node, 5, events=10)
        if group is SMALL:
            fill_to(foreign, node, 0.91)
        await trio.sleep(20)
        assert node.state.queues.min_offset(TIMER_TOPIC, 0) == 64
        assert node.state.queues.min_offset("events", 0) == 0
        await mq.send("events", BODY)
        await trio.sleep(50)
        assert await finish_all(mq, "g") == [b"0", b"1", b"2", b"3"]


async def test_a_rotation_without_space_does_not_block_deletion(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await cancel_behind_waiting(mq, node, "delete")
        with no_space(node):
            fill_to(foreign, node, 0.91)
            await wait_until(lambda: node.state.queues.min_offset("events", 0), limit=45)


async def test_a_rotation_keeps_waiting_timers(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("events", queues=1)
        for _ in range(15):
            await mq.send("jobs", BODY, delay=55)
        for _ in range(30):
            await mq.send("events", BODY, delay=2.5)
        await trio.sleep(70)
        assert (len(await finish_all(mq, "g")), cluster.nodes["n0"].broker.expired.of("g", "jobs")) == (15, 0)


async def test_deleting_the_topic_of_the_timers_ends_the_rejection(tmp_path, monkeypatch):
    small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("reminders", queues=1)
        with suppress(quorate.SendFailed):
            while True:
                await mq.send("reminders", BODY, delay=86_400)
                await trio.sleep(0.05)
        await mq.admin.delete_topic("reminders")
        await wait_until(lambda: not node.group.statistics().disk_rejection, limit=60, every=1)


async def test_delivered_timers_go_before_tasks(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("soon", queues=1, attributes=WORK)
        await mq.admin.create_group("h", topics=["soon"])
        await interleave(node, 3, jobs=10)
        for number in range(130):
            await (mq.send("jobs", BODY, delay=86_400) if number < 70 else mq.send("soon", BODY, delay=2.5))
        assert len(await finish_all(mq, "h", "soon")) == 60
        await trio.sleep(45)
        fill_to(foreign, node, 0.88)
        await trio.sleep(45)
        assert node.broker.expired.of("g", "jobs") == 0


@pytest.mark.parametrize(("wait_s", "is_transferred"), [(0, False), (1, False), (2, False), (0, True)])
@pytest.mark.parametrize(("bodies", "expected"), [("321", b"1234"), ("11", b"14")], ids=["commits", "then a rollback"])
async def test_a_postponed_commit_keeps_its_place_and_is_final(tmp_path, wait_s, is_transferred, bodies, expected):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        for _ in range(2):  # the topic now takes the fast path
            await mq.send("jobs", "0", order_key="k")
        producer = mq.transaction_producer("p", lambda _: True)
        with ExitStack() as full:
            async with AsyncExitStack() as blocks:
                outer, *_ = [
                    await blocks.enter_async_context(producer.transaction("jobs", each, order_key="k", message_id=each))
                    for each in bodies
                ]
                if bodies == "11":
                    outer.roll_back()
                full.enter_context(no_space(*cluster.nodes.values()))
            await trio.sleep(wait_s)
            if is_transferred:
                leader = await cluster.leader()
                await mq.admin.raft.transfer_leadership(cluster.address(leader), min(cluster.nodes.keys() - {leader}))
        await mq.send("jobs", "4", order_key="k")
        await trio.sleep(5)
        assert b"".join(await finish_all(mq, "g", orderly=True)) == b"00" + expected


async def test_a_postponed_commit_outlasts_a_failed_transfer(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        leader = await cluster.leader()
        await cluster.kill(target := next(name for name in cluster.nodes if name != leader))
        with ExitStack() as full:
            async with mq.transaction_producer("p", lambda _: True).transaction("jobs", "1", order_key="k"):
                full.enter_context(no_space(*cluster.nodes.values()))
            resolver = cluster.nodes[leader].broker.transactions.resolver
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail_to_transfer, mq, cluster.address(leader), target)
                for _ in range(20):
                    await trio.sleep(0.05)
                    await resolver.settle_postponed(str, 1.0)
        await mq.send("jobs", "2", order_key="k")
        assert await finish_all(mq, "g", orderly=True) == [b"1", b"2"]


async def fail_to_transfer(mq, address, target):
    with pytest.raises(quorate.QuorateError):
        await mq.admin.raft.transfer_leadership(address, target)
