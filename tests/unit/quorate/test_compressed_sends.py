"""Large bodies are compressed on their way, if that is worth it, and nobody has to know."""

from __future__ import annotations

import random
import tracemalloc
from pathlib import Path

import pytest

import quorate
from quorate.remoting.codes import RequestCode
from quorate.remoting.message_codec import decode_stored_many
from tests.support.client.whole_cluster import whole_cluster

TEXT = b"".join(b'{"id": %d, "shop": "north"}' % number for number in range(20_000))
NOISE = random.Random(1).randbytes(10_000)


async def stored_size(client: quorate.Client, receipt: quorate.SendReceipt) -> int:
    """How long the stored body is."""
    broker = client.routes.members_of(receipt.broker_name)[0]
    fields = {
        "consumerGroup": "g",
        "topic": receipt.topic,
        "queueId": receipt.queue_id,
        "queueOffset": receipt.queue_offset,
        "maxMsgNums": 1,
        "sysFlag": 4,
        "commitOffset": 0,
        "suspendTimeoutMillis": 0,
        "subscription": "*",
        "subVersion": 0,
    }
    answer = await client.remoting.invoke(broker, client.remoting.request(RequestCode.PULL_MESSAGE, fields), 3.0)
    return len(decode_stored_many(answer.body)[0].body)


@pytest.mark.parametrize(
    ("body", "is_shorter"),
    [(TEXT[:4095], False), (TEXT[:4096], True), (TEXT[: 256 * 1024], True), (TEXT[: 256 * 1024 + 1], False)],
    ids=["small", "large", "largest", "too large"],
)
async def test_text_is_compressed(body: bytes, is_shorter: bool, tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        receipt = await mq.send("orders", body)
        assert (await stored_size(mq, receipt) < len(body) / 2) is is_shorter
        assert (await mq.pull_consumer("g").pull(receipt.queue, 0)).messages[0].body == body
        async with quorate.connect(namesrv, compress=False) as plain:
            assert await stored_size(mq, await plain.send("orders", body)) == len(body)


async def test_an_incompressible_body_is_sent_unchanged(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        for body in (NOISE, TEXT[:512] + NOISE):
            receipt = await mq.send("orders", body)
            assert await stored_size(mq, receipt) == len(body)


async def test_a_consumer_decompresses_no_more_than_it_may_buffer(tmp_path: Path) -> None:
    size, limit = 250_000, 600_000
    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_topic("t", queues=1)
        for _ in range(100):
            await mq.send("t", bytes(size))
        tracemalloc.start()
        try:
            async with mq.subscribe("t", group="g", start="first", max_buffered_bytes=limit) as inbox:
                for _ in range(100):
                    message = await inbox.receive()
                    assert len(message.body) == size
                    message.ack()
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert peak < 16 * size, "one pull has 32 messages"
