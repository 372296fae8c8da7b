"""Sending with priorities, and receiving in their order."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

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
