"""Requests and their replies, between programs of all three kinds, against a whole broker."""

from __future__ import annotations

import asyncio
import zlib
from pathlib import Path

import pytest
import trio

import quorate
from quorate import aio, blocking
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command
from quorate.replies import _Asked
from tests.support.client.whole_cluster import whole_cluster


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
                return other.request("prices", "pear", timeout=20).body

        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, lambda: asyncio.run(answer_in_asyncio()))
            nursery.start_soon(trio.to_thread.run_sync, answer_without_loop)
            replies: dict[str, bytes] = {}

            async def ask(body: str) -> None:
                replies[body] = (await mq.request("prices", body, timeout=20)).body

            async with trio.open_nursery() as asking:
                for number in range(20):
                    asking.start_soon(ask, str(number))
            assert replies == {str(number): b"asyncio: %d" % number for number in range(20)}
            assert await trio.to_thread.run_sync(ask_without_loop) == b"asyncio: pear"
            assert (await mq.request("more", "plum", timeout=20)).body == b"blocking: plum"
            assert (await mq.request("prices", "last", timeout=20)).body == b"asyncio: last"


async def test_a_reply_that_comes_too_late(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        async with quorate.connect(namesrv) as other:
            with pytest.raises(TimeoutError, match="nobody has replied to the request on topic prices within"):
                await other.request("prices", "apple", timeout=0.5)
        async with mq.subscribe("prices", group="g", start="first") as inbox:
            message = await inbox.receive()
            assert message is not None
            with pytest.raises(quorate.InvalidArgument, match="no empty body"):
                await message.reply("")
            assert not await message.reply("30 cents")
            message.ack()


async def test_a_compressed_reply_is_read() -> None:
    async with quorate.connect("127.0.0.1:1") as mq:
        requests = mq._requests
        asked = requests._asked["1"] = _Asked()
        ext = {"properties": "CORRELATION_ID\x011\x02", "sysFlag": "1"}
        for text in (b"first", b"second"):
            pushed = Command(RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT, 0, ext=ext, body=zlib.compress(text))
            assert requests._take_reply(pushed)
        assert asked.reply is not None and asked.reply.body == b"first"
