"""Recalling delayed messages with the trio, asyncio and blocking clients."""

from __future__ import annotations

from pathlib import Path

from broker.storage.records import UNIT
from quorate import aio, blocking
from quorate.remoting.codes import TIMER_TOPIC
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.client.whole_cluster import whole_cluster


async def test_any_client_can_recall_a_message(tmp_path: Path) -> None:
    """That it then never comes is shown on virtual time, in tests/unit/broker/test_timers.py."""
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        by_receipt = await mq.send("orders", "by receipt", delay=3600)
        kept = (await mq.send("orders", "by handle", delay=3600)).recall_handle
        soon = await (await mq.send_soon("orders", "soon", delay=3600))
        await mq.send("orders", "not recalled", delay=3600)
        assert await mq.recall(by_receipt)

        async def in_asyncio() -> None:
            async with aio.connect(namesrv) as other:
                assert await other.recall(kept), "another client, which has no route yet"

        def without_loop() -> None:
            with blocking.connect(namesrv) as other:
                assert other.recall(soon)

        await run_in_asyncio(in_asyncio)
        await run_in_thread(without_loop)
        state = cluster.nodes[await cluster.leader()].state
        units = state.queues.units(TIMER_TOPIC, 0, 0, 9)
        waiting = [state.reader.read_outline(position) for position, _, _ in UNIT.iter_unpack(units)]
        recalled = {record.body: state.timers.is_recalled(b"orders", record.properties) for record in waiting}
        assert recalled == {b"by receipt": True, b"by handle": True, b"soon": True, b"not recalled": False}
