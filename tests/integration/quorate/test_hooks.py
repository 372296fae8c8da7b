"""Hooks run in the program's context under asyncio and in threads."""

from __future__ import annotations

import threading

from quorate import aio, blocking
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.hooks import EXPECTED, SPAN, Seen, Spans, chain, deal_with, message
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.env import test_env as make_env


def test_without_a_block_the_program_keeps_its_own_context_variables() -> None:
    spans = Spans("send")
    token = SPAN.set("request")
    try:
        around = chain(spans).sending("orders", [message()]).begin()
        assert SPAN.get() == "request"
        assert around.context is not None and around.context[SPAN] == "send"
        thread = threading.Thread(target=around.end)
        thread.start()
        thread.join()
        around.end()
    finally:
        SPAN.reset(token)
    assert spans.seen == ["send in request", "send left, request"]


async def test_hooks_see_a_program_under_asyncio() -> None:
    seen = Seen()
    async with fake_cluster(make_env()) as cluster:

        async def program() -> None:
            async with aio.connect(cluster.namesrv, hooks=[seen]) as mq:
                SPAN.set("request")
                await mq.send("t", b"1")
                await (await mq.send_soon("t", b"2"))
                await mq.send_batch("t", [b"3", b"4", b"5"])
                SPAN.set("worker")
                async with mq.subscribe("t", group="g", start="first") as inbox:
                    message = await inbox.receive()
                    assert message is not None and SPAN.get() == "worker"
                    await message.ack()
                    async for _message in inbox:
                        assert SPAN.get() == "worker"
                        break

                    async def handler(message: aio.ReceivedMessage) -> None:
                        assert SPAN.get() == "handler"
                        deal_with(seen, inbox, message)

                    await inbox.run_handler(handler, concurrency=1)

        await run_in_asyncio(program)
    assert sorted(seen.events) == sorted(EXPECTED)


async def test_hooks_see_a_program_of_threads() -> None:
    seen = Seen()
    async with fake_cluster(make_env()) as cluster:

        def program() -> None:
            with blocking.connect(cluster.namesrv, hooks=[seen]) as mq:
                SPAN.set("request")
                mq.send("t", b"1")
                mq.send_soon("t", b"2").result()
                mq.send_batch("t", [b"3", b"4", b"5"])
                SPAN.set("worker")
                with mq.subscribe("t", group="g", start="first") as inbox:
                    message = inbox.receive()
                    assert message is not None and SPAN.get() == "worker"
                    message.ack()
                    for _message in inbox:
                        assert SPAN.get() == "worker"
                        break

                    def handler(message: blocking.ReceivedMessage) -> None:
                        assert SPAN.get() == "handler"
                        deal_with(seen, inbox, message)

                    inbox.run_handler(handler, concurrency=1)

        await run_in_thread(program)
    assert sorted(seen.events) == sorted(EXPECTED)
