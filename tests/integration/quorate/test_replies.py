"""Requests and replies between trio, asyncio and blocking programs, against a whole broker."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import quorate
from quorate import aio, blocking
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import HANG_S


async def test_each_request_gets_its_reply(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.send("prices", "no request")

        async def answer_in_asyncio() -> None:
            async with aio.connect(namesrv) as other, other.subscribe("prices", group="g", start="first") as inbox:
                async for message in inbox:
                    if message.body == b"no request":
                        with pytest.raises(quorate.InvalidArgument, match="send it with `request`"):
                            await message.reply("x")
                    else:
                        assert await message.reply(b"asyncio: " + message.body)
                    if message.body == b"last":
                        break

        def answer_without_loop() -> None:
            with blocking.connect(namesrv) as other, other.subscribe("more", group="g2", start="first") as inbox:
                for message in inbox:
                    assert message.reply(b"blocking: " + message.body)
                    break

        def ask_without_loop() -> bytes:
            with blocking.connect(namesrv) as other:
                return other.request("prices", "pear", timeout=HANG_S).body

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_in_asyncio, answer_in_asyncio)
            nursery.start_soon(run_in_thread, answer_without_loop)
            replies: dict[str, bytes] = {}

            async def ask(body: str) -> None:
                replies[body] = (await mq.request("prices", body, timeout=HANG_S)).body

            async with trio.open_nursery() as asking:
                for number in range(20):
                    asking.start_soon(ask, str(number))
            assert replies == {str(number): b"asyncio: %d" % number for number in range(20)}
            assert await run_in_thread(ask_without_loop) == b"asyncio: pear"
            assert (await mq.request("more", "plum", timeout=HANG_S)).body == b"blocking: plum"
            assert (await mq.request("prices", "last", timeout=HANG_S)).body == b"asyncio: last"
