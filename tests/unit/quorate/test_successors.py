"""Nothing of a deleted group or topic reaches a later one of the same name."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
import trio

from quorate.remoting.codes import TIMER_TOPIC, RequestCode
from tests.support.broker.trims import SEGMENT_BYTES, SMALL
from tests.support.client.jobs import expire, fill, receive
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


@pytest.mark.parametrize("is_pop", [False, True], ids=["pull", "pop"])
@pytest.mark.parametrize("settings", [{}, {"delay_levels": "2s"}], ids=["schedule topic", "timer topic"])
async def test_a_new_group_gets_its_own_retries_and_not_its_predecessors(
    tmp_path: Path, is_pop: bool, settings: dict[str, Any]
) -> None:
    async with whole_cluster(tmp_path, **settings) as (mq, _, _):
        await fill(mq, 2)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop) as inbox:
            for _ in range(2):
                await inbox.send_back(await receive(inbox), 1)
        await mq.admin.delete_group("g")
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop) as inbox:
            (await receive(inbox)).ack()
            await inbox.send_back(await receive(inbox), 1)
            retry = await receive(inbox)
            assert (retry.body, retry.reconsume_times) == (b"1", 1)
            assert await inbox.receive(timeout=1) is None


@pytest.mark.parametrize("delay", [{"delay": 2}, {"delay_level": 1}], ids=["timer", "level"])
async def test_a_new_topic_gets_no_delayed_message_of_its_predecessor(tmp_path: Path, delay: dict[str, Any]) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 0)
        await mq.send("jobs", "old", **delay)
        await mq.admin.delete_topic("jobs")
        await fill(mq, 0)
        await mq.send("jobs", "new", **delay)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            assert (await receive(inbox)).body == b"new"


async def test_a_rotation_does_not_carry_a_timer_message_past_the_deletion(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        state = cluster.nodes["n0"].broker.state
        await fill(mq, 0)
        await mq.send("jobs", "old", delay=8)
        await mq.admin.delete_topic("jobs")
        await fill(mq, 0)
        await mq.send("jobs", "new", delay=8)
        await mq.send("bulk", random.Random(0).randbytes(SEGMENT_BYTES * 3 // 4), delay=2)
        await wait_until(lambda: state.timers.begin[0] == 3, what="the rotation")
        assert state.queues.max_offset(TIMER_TOPIC, 0) == 4
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            assert (await receive(inbox)).body == b"new"


async def test_messages_of_a_deleted_topic_are_not_retried(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 2)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            before, after = await receive(inbox), await receive(inbox)
            await before.nak(delay=1)
            await mq.admin.delete_topic("jobs")
            await fill(mq, 0)
            await after.nak(delay=1)
        await trio.sleep(2)
        assert (await mq.admin.describe_group("g")).retries == 0


async def test_the_requests_of_mqadmin_delete_the_pop_retries_of_a_group(tmp_path: Path) -> None:
    """`deleteSubGroup` keeps the offsets by default, and then deletes the group's retry topic."""
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 1)
        cluster.nodes["n0"].broker.consumers.ensure("g")
        await expire(mq, cluster, "g", 1)
        await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"})
        await mq.admin.delete_topic("%RETRY%g")
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            assert await inbox.receive(timeout=1) is None


async def test_deleting_a_group_ends_its_waiting_pops(tmp_path: Path) -> None:
    """One of them would take the next message, and leave an offset for the successor."""
    async with whole_cluster(tmp_path, auto_create_group=False) as (mq, _, cluster):
        broker = cluster.nodes["n0"].broker
        await mq.admin.create_group("g")
        await fill(mq, 0)
        async with mq.subscribe("jobs", group="g", start="first", pop=True, consume_retries=False) as inbox:
            assert await inbox.receive(timeout=0.5) is None
            await wait_until(lambda: len(broker.pop_waits) == 1)
            await mq.admin.delete_group("g")
            await mq.send("jobs", "x")
            assert await inbox.receive(timeout=0.5) is None
        assert broker.state.offsets.topics_of("g") == []


async def test_dead_letters_outlive_their_group(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            await inbox.send_back(await receive(inbox), -1)
        await mq.admin.delete_group("g")
        assert [letter.body for letter in await mq.admin.dead_letters("g")] == [b"0"]
