"""Sending with priorities, and receiving in their order."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import trio

import quorate
from quorate.cli.outgoing import Given, Outgoing, message_in
from quorate.cli.produce import Sending
from tests.support.client.whole_cluster import whole_cluster


async def test_pop_consumers_get_the_highest_priority_first(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_topic("jobs", queues=8, message_type="priority")
        assert (await mq.send("jobs", "alone", priority=5)).queue_id == 5
        queue = quorate.MessageQueue("jobs", "broker-a", 0)
        pending = [
            await mq.send_soon("jobs", str(number), priority=number % 8, queue=queue if number < 16 else None)
            for number in range(80)
        ]
        assert [(await each).queue_id for each in pending] == [number % 8 for number in range(80)]
        found: list[int | None] = []
        async with mq.subscribe("jobs", group="g", start="first", pop=True) as inbox:
            async for message in inbox:
                found.append(message.priority)
                if len(found) == 81:
                    break
        assert found == sorted([5, *(number % 8 for number in range(80))], reverse=True)


JOBS: dict[str, Any] = {"group": "g", "start": "first", "pop": True}


@pytest.mark.parametrize("delay", [None, 0, 3.5])
async def test_a_retry_keeps_its_priority(tmp_path: Path, delay: float | None) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_topic("jobs", queues=3, message_type="priority")
        found = []
        async with mq.subscribe("jobs", **JOBS) as inbox:
            failed = []
            for priority in (0, 2):
                await mq.send("jobs", "retry", priority=priority)
                failed.append(await inbox.receive())
            for _ in range(20):
                await mq.send("jobs", "new", priority=1)
            for message in failed:
                await message.nak(delay)
            await trio.sleep(15)
            while (message := await inbox.receive(5)) is not None:
                found.append((message.priority, message.reconsume_times))
                await trio.sleep(1)
                message.ack()
        assert found.index((2, 1)) <= 2, "only what the worker had popped before"
        assert found[-1] == (0, 1) and len(found) == 22


@pytest.mark.parametrize(
    ("group_limit", "options", "expected"),
    [(2, {}, [10, 30]), (1, {"max_reconsume_times": 3, "backoff": [2, 7]}, [2, 7, 7])],
)
async def test_retries_with_a_priority_keep_their_delays_their_limit_and_their_error(
    tmp_path: Path, group_limit: int, options: dict[str, Any], expected: list[int]
) -> None:
    calls = []

    async def fail(_message: quorate.ReceivedMessage) -> None:
        calls.append(trio.current_time())
        raise OSError("no mail server")

    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_topic("jobs", queues=3, message_type="priority")
        await mq.admin.create_group("g", max_reconsume_times=group_limit)
        await mq.send("jobs", "x", priority=1)
        async with mq.subscribe("jobs", **JOBS, **options) as inbox:
            with trio.move_on_after(200):
                await inbox.run_handler(fail)
        (letter,) = await mq.admin.dead_letters("g")
    assert [round(later - earlier) for earlier, later in pairwise(calls)] == expected
    assert letter.error_text == "no mail server"


@pytest.mark.parametrize("delay", [100, 50_000], ids=["invisible", "beyond the longest invisible time"])
async def test_a_retry_with_a_priority_is_not_early_after_its_worker_has_left(tmp_path: Path, delay: int) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("jobs", queues=3, message_type="priority")
        await mq.send("jobs", "x", priority=1)
        async with quorate.connect(namesrv) as other, other.subscribe("jobs", **JOBS) as inbox:
            await (await inbox.receive()).nak(delay)
        async with mq.subscribe("jobs", **JOBS) as inbox:
            assert await inbox.receive(95) is None
            assert (await inbox.receive(10) is not None) == (delay == 100)


async def test_a_worker_without_retries_gets_none_with_a_priority(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_topic("jobs", queues=3, message_type="priority")
        await mq.send("jobs", "x", priority=1)
        async with mq.subscribe("jobs", **JOBS, consume_retries=False) as inbox:
            await (await inbox.receive()).nak(1)
            assert await inbox.receive(60) is None


async def test_an_invalid_priority_or_type_is_rejected(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        invalid: list[Any] = [-1, 2**31, "1", 1.5, True]
        for priority in invalid:
            for send in (mq.send, mq.send_soon, mq.send_oneway):
                with pytest.raises(quorate.InvalidArgument, match="priority must be a whole number"):
                    await send("jobs", "x", priority=priority)
        with pytest.raises(quorate.InvalidArgument, match="priority and order_key"):
            await mq.send("jobs", "x", priority=1, order_key="customer")
        with pytest.raises(quorate.InvalidArgument, match="is not a topic type"):
            await mq.admin.create_topic("jobs", message_type="fifo,+reserve.time=1")


async def test_input_lines_keep_their_order_within_a_priority(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("jobs", queues=4, message_type="priority")
        lines = [b'{"body": "%d"%b}' % (number, b', "priority": 0' * (number % 2)) for number in range(20)]
        messages = (Outgoing(body, line, fields) for line, (body, fields) in enumerate(map(message_in, lines)))
        await Sending("jobs", {"priority": 9}, None, None, as_json=False).run(
            mq, Given(messages), (namesrv, None, None)
        )
        reader = mq.pull_consumer("g")
        for queue_id, first in ((3, 0), (0, 1)):
            pulled = await reader.pull(quorate.MessageQueue("jobs", "broker-a", queue_id), 0)
            assert [int(message.body) for message in pulled.messages] == list(range(first, 20, 2))
