"""The asyncio and blocking clients have the trio client's options for services."""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar

import pytest
import trio

from quorate import FlushFailed, aio, blocking
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.messages import fill
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import HANG_S, wait_until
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


async def test_a_timeout_and_a_context_of_its_own_for_each_call_under_asyncio_and_in_threads(caplog):
    tenant, before = ContextVar("tenant", default=None), []

    def begin(inbox, message):
        """Return whether this call is the one that hangs."""
        before.append(tenant.get())
        tenant.set(message.body)
        if len(before) % 3 == 0:
            inbox.stop()
        return len(before) % 3 == 1

    async def with_asyncio():
        async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:

            async def handle(message):
                if begin(inbox, message):
                    await asyncio.Event().wait()

            await inbox.run_handler(handle, concurrency=1, timeout=0.05)

    def with_threads():
        with blocking.connect(cluster.namesrv) as mq, mq.subscribe("t", group="h", start="first") as inbox:

            def handle(message):
                if begin(inbox, message):
                    while f"cannot be cancelled (group='h', message_id='{message.message_id}')" not in caplog.text:
                        threading.Event().wait(0.01)

            inbox.run_handler(handle, concurrency=1, timeout=0.05)

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 3, queues=1)
        await run_in_asyncio(with_asyncio)
        await run_in_thread(with_threads)
        (sent_back,) = cluster.groups["broker-a"].sent_back
    assert (sent_back["errorType"], sent_back["errorText"]) == (
        "TimeoutError",
        "the handler did not return within 0.05 s",
    )
    assert before == [None] * 6


async def test_a_queue_moves_although_a_busy_thread_has_prefetched_from_it():
    busy = set()

    def split(client_id, queues, members):
        return [queue for queue in queues if len(members) == 1 or (queue in busy) == (client_id == "first")]

    def program():
        options = {"group": "g", "start": "first", "order_by": "key", "strategy": split}
        with (
            blocking.connect(cluster.namesrv, client_id="first") as first,
            blocking.connect(cluster.namesrv, client_id="second") as second,
            first.subscribe("t", **options) as inbox,
        ):
            # A loop that keeps up with the pulls may never prefetch from both queues at once.
            trio.from_thread.run(wait_until, lambda: inbox.buffered_bytes == sum(len(str(n)) for n in range(400)))
            for message in inbox:
                if prefetched := {each.source.queue for each in inbox._prefetch._items} - {message.queue}:
                    busy.add(message.queue)
                    with second.subscribe("t", **options) as other:
                        return other.receive(timeout=HANG_S).queue in prefetched
        return False

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 400, queues=2)
        assert await run_in_thread(program)
