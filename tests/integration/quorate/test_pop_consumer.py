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
