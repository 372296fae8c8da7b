"""The asyncio and blocking clients have the trio client's options for services."""

from __future__ import annotations

from quorate import aio, blocking
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.client.whole_cluster import whole_cluster


async def test_a_chosen_id_is_stored_once_by_every_client(tmp_path):
    receipts = []

    async def with_asyncio():
        async with aio.connect(namesrv) as mq:
            receipts.append(await mq.send("t", "once", message_id="row-1"))
            receipts.append(await (await mq.send_soon("t", "once", message_id="row-1")))

    def with_threads():
        with blocking.connect(namesrv) as mq:
            for _ in range(3):
                mq.send("other", "later sends begin in the calling thread")
                receipts.append(mq.send("t", "once", message_id="row-1"))
            receipts.append(mq.send_soon("t", "once", message_id="row-1").result())

    async with whole_cluster(tmp_path) as (_, namesrv, _cluster):
        await run_in_asyncio(with_asyncio)
        await run_in_thread(with_threads)
    assert {(each.message_id, each.offset_message_id) for each in receipts} == {
        ("row-1", receipts[0].offset_message_id)
    }
