"""The asyncio and blocking clients have the trio client's options for services."""

from __future__ import annotations

import pytest

from quorate import FlushFailed, aio, blocking
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import HANG_S
from tests.support.env import test_env as make_env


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


@pytest.mark.parametrize("loop", ["asyncio", "none"])
async def test_a_frozen_cluster_is_not_ready_and_delays_the_exit_only_until_the_deadline(loop):
    """The message's own timeout would let the test hang."""

    def freeze():
        for node in cluster.groups["broker-a"].nodes.values():
            node.is_frozen = True

    async def with_asyncio():
        async with aio.connect(cluster.namesrv, shutdown_timeout=0.1) as mq, mq.subscribe("t", group="g") as inbox:
            assert await mq.is_ready("t")
            inbox.stop()
            assert not await mq.is_ready()
            freeze()
            await mq.send_soon("t", "buffered", timeout=2 * HANG_S)

    def with_threads():
        with blocking.connect(cluster.namesrv, shutdown_timeout=0.1) as mq, mq.subscribe("t", group="g"):
            assert mq.is_ready("t")
            freeze()
            assert not mq.is_ready(timeout=0.05)
            mq.send_soon("t", "buffered", timeout=2 * HANG_S)

    async with fake_cluster(make_env(), nodes=1) as cluster:
        cluster.topics["t"] = 1
        with pytest.raises(FlushFailed, match="the client was closed"):
            await (run_in_thread(with_threads) if loop == "none" else run_in_asyncio(with_asyncio))
