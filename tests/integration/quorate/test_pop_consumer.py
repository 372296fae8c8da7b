"""Popping with the asyncio and blocking clients, against a whole broker."""

from __future__ import annotations

from pathlib import Path

from quorate import aio, blocking
from tests.support.client.jobs import fill, out
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.client.whole_cluster import whole_cluster


async def test_the_other_two_ways_in(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await fill(mq, 200, queues=4)
        found: list[bytes] = []

        async def in_asyncio() -> None:
            async def work(message: aio.ReceivedMessage) -> None:
                found.append(message.body)
                if len(found) == 100:
                    inbox.stop()

            async with (
                aio.connect(namesrv) as other,
                other.subscribe("jobs", group="g", start="first", pop=True) as inbox,
            ):
                await inbox.run_handler(work)

        def without_loop() -> None:
            with (
                blocking.connect(namesrv) as other,
                other.subscribe("jobs", group="g", start="first", pop=True) as inbox,
            ):
                for message in inbox:
                    found.append(message.body)
                    if len(set(found)) == 200:
                        break

        await run_in_asyncio(in_asyncio)
        assert len(found) < 200
        await run_in_thread(without_loop)
        assert sorted(found, key=int) == [b"%d" % number for number in range(200)]
        assert out(cluster) == 0


async def test_the_other_two_ways_send_and_receive_by_priority(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("jobs", queues=3, message_type="priority")
        found: dict[str, list[int | None]] = {"asyncio": [], "blocking": []}

        def send_without_loop() -> None:
            with blocking.connect(namesrv) as other:
                other.send("jobs", "x", priority=1)
                for number in range(29):
                    other.send_soon("jobs", "x", priority=number % 3)

        async def in_asyncio() -> None:
            async with aio.connect(namesrv) as other:
                await other.send("jobs", "x", priority=1)
                for number in range(29):
                    await other.send_soon("jobs", "x", priority=number % 3)
                await other.flush()
                async with other.subscribe("jobs", group="a", start="first", pop=True) as inbox:
                    async for message in inbox:
                        found["asyncio"].append(message.priority)
                        if len(found["asyncio"]) == 60:
                            break

        def receive_without_loop() -> None:
            with (
                blocking.connect(namesrv) as other,
                other.subscribe("jobs", group="b", start="first", pop=True) as inbox,
            ):
                for message in inbox:
                    found["blocking"].append(message.priority)
                    if len(found["blocking"]) == 60:
                        break

        await run_in_thread(send_without_loop)
        await run_in_asyncio(in_asyncio)
        await run_in_thread(receive_without_loop)
        assert found["asyncio"] == found["blocking"] == [2] * 18 + [1] * 22 + [0] * 20
