"""Cancelled messages with a due time are deleted before visible ones."""

import pytest
import trio

from broker.storage.records import UNIT
from quorate.remoting.codes import TIMER_TOPIC
from tests.support.broker.compaction import NO_WINDOW
from tests.support.broker.small_disks import (
    BODY,
    PART,
    before_each_decision,
    interleave,
    run_short,
    small_disks,
)
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, store
from tests.support.client.whole_cluster import whole_cluster


async def start_with_a_waiting_timer(mq):
    for topic in ("events", "waiting", "later"):
        await mq.admin.create_topic(topic, queues=1)
    await mq.send("waiting", b"0", delay=7000)


async def mix_events_with_timers(mq, node):
    receipts = []
    for _ in range(23):
        await store(node, "events", 6, nbytes=PART)
        receipts += [await mq.send("later", BODY, delay=7000) for _ in range(4)]
    return receipts


@pytest.mark.parametrize("earlier", ["control", "rotation"])
async def test_cancelled_timers_go_first_in_a_second_shortage_too(tmp_path, monkeypatch, earlier):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        for topic in ("events", "waiting", "later"):
            await mq.admin.create_topic(topic, queues=1)
        await mq.send("waiting", b"0", delay=7000)
        if earlier == "rotation":
            for _ in range(8):
                await mq.send("later", BODY, delay=7000)
            await mq.admin.purge_topic("later")
            assert await node.broker.topic_retention._drop_cancelled() == "working"  # a brief shortage
            await trio.sleep(60)
        for _ in range(23):
            await interleave(node, 1, events=6)
            for _ in range(4):
                await mq.send("later", BODY, delay=7000)
        await mq.admin.purge_topic("later")
        await trio.sleep(22)
        await run_short(foreign, node)
        assert node.state.queues.offsets_of("events", 0) == (0, 138)


async def test_one_rotation_after_another_does_not_suspend_the_size_limit(tmp_path, monkeypatch):
    group = {**SMALL, "retention_bytes": 16 * SEGMENT_BYTES}
    async with whole_cluster(tmp_path, group=group, **NO_WINDOW) as (mq, _, cluster):
        node, is_over = cluster.nodes["n0"], False
        for topic in ("events", "waiting", "later"):
            await mq.admin.create_topic(topic, queues=1)
        await mq.send("waiting", b"0", delay=7000)

        async def cancel_some():
            await trio.sleep(3)  # the previous rotation ends
            if not is_over:
                for _ in range(8):
                    await mq.send("later", BODY, delay=7000)
                await mq.admin.purge_topic("later")

        before_each_decision(monkeypatch, node, cancel_some)
        await interleave(node, 24, events=10)
        await trio.sleep(150)
        hidden, is_over = node.state.queues.min_offset("events", 0), True
        await trio.sleep(5)
        assert hidden > 0


@pytest.mark.parametrize("pause_s", [60, 2], ids=["control", "soon"])
async def test_cancelled_timers_go_first_soon_after_a_rotation(tmp_path, monkeypatch, pause_s):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await start_with_a_waiting_timer(mq)
        for _ in range(8):
            await mq.send("later", BODY, delay=7000)
        await mq.admin.purge_topic("later")
        assert await node.broker.topic_retention._drop_cancelled() == "working"  # a brief shortage
        begun_s = trio.current_time()
        await trio.sleep(pause_s)
        await mix_events_with_timers(mq, node)
        await mq.admin.purge_topic("later")
        await trio.sleep(12)
        assert trio.current_time() - begun_s < pause_s + 22
        await run_short(foreign, node)
        assert node.state.queues.offsets_of("events", 0) == (0, 138)


@pytest.mark.parametrize("pause_s", [60, 0], ids=["control", "soon"])
async def test_recalled_timers_go_first_soon_after_a_sample(tmp_path, monkeypatch, pause_s):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await start_with_a_waiting_timer(mq)
        receipts = await mix_events_with_timers(mq, node)
        await trio.sleep(22)
        cancelled = node.broker.topic_retention._drop_cancelled.__self__

        async def slow_once(*arguments):
            del cancelled._is_worthwhile
            await trio.sleep(1)  # a long queue, or a cold disk
            return await cancelled._is_worthwhile(*arguments)

        cancelled._is_worthwhile = slow_once
        assert await cancelled.drop() == "done"  # an earlier shortage
        for receipt in receipts:
            assert await mq.recall(receipt)
        await trio.sleep(pause_s)
        await run_short(foreign, node)
        assert node.state.queues.offsets_of("events", 0) == (0, 138)


@pytest.mark.parametrize("phase", [2000, 0], ids=["control", "in step with the sample"])
async def test_cancelled_timers_go_first_whatever_their_sizes(tmp_path, monkeypatch, phase):
    foreign, stride = small_disks(monkeypatch), SEGMENT_BYTES // 16
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        for topic in ("events", "waiting", "later"):
            await mq.admin.create_topic(topic, queues=1)
        queues, total = node.state.queues, phase

        async def send(topic, nbytes):
            await mq.send(topic, BODY[:nbytes], delay=7000)
            return UNIT.unpack(queues.units(TIMER_TOPIC, 0, queues.max_offset(TIMER_TOPIC, 0) - 1, 1))[1]

        total += (overhead := await send("waiting", 1))
        for _ in range(23):
            await store(node, "events", 6, nbytes=PART)
            for _ in range(6):  # each pair takes one stride, and about 85 % of it will be cancelled
                total += await send("later", stride - total % stride - overhead - 150)
                total += await send("waiting", 200)
        await mq.admin.purge_topic("later")
        await trio.sleep(22)
        await run_short(foreign, node)
        assert queues.offsets_of("events", 0) == (0, 138)
