"""Buffered sending under asyncio and from threads, whose messages cross over to trio's thread and back."""

from __future__ import annotations

import asyncio
import sys
import threading

import pytest
import trio

import quorate
from quorate import aio, blocking
from quorate._produce import intake
from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.client.fake_cluster import FakeCluster, fake_cluster
from tests.support.client.messages import in_queue, sizes
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.env import HANG_S, wait_until
from tests.support.env import test_env as make_env


def refuse_bad_ones(cluster: FakeCluster) -> None:
    cluster.groups["broker-a"].refuse = lambda request: (
        (ResponseCode.MESSAGE_ILLEGAL, "the message is illegal")
        if request.code in (RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE) and b"bad" in request.body
        else None
    )


async def test_tasks_of_asyncio() -> None:
    async with fake_cluster(make_env()) as cluster:
        refuse_bad_ones(cluster)

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                pending = [await mq.send_soon("t", f"{n}", order_key=n % 5) for n in range(1000)]
                bad = [await mq.send_soon("t", b"bad") for _ in range(2)]
                with pytest.raises(quorate.SendRefused, match="illegal"):
                    await bad[0]
                with pytest.raises(quorate.FlushFailed, match="a buffered message was not"):
                    await mq.flush()
                await mq.flush()
                assert all(each.is_stored for each in pending)
                receipts = await asyncio.gather(*pending[:100])
                assert len({receipt.message_id for receipt in receipts}) == 100
                assert await pending[7] == receipts[7]
                assert (await mq.send("t", b"5", order_key=0)).queue == receipts[0].queue

        await run_in_asyncio(program)
        assert len(cluster.groups["broker-a"].stored("t")) == 1001
        assert len(sizes(cluster)) < 100
        places: dict[int, list[int]] = {}
        for queue_id in range(4):
            for body in in_queue(cluster.groups["broker-a"], "t", queue_id):
                places.setdefault(int(body) % 5, []).append(int(body))
        assert places.pop(0) == [*range(0, 1000, 5), 5]
        assert places == {key: list(range(key, 1000, 5)) for key in range(1, 5)}


async def test_a_full_buffer_makes_tasks_of_asyncio_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "MESSAGES", 10)
    async with fake_cluster(make_env()) as cluster:
        node = cluster.groups["broker-a"].nodes[0]
        node.is_frozen = True

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                for _ in range(10):
                    await mq.send_soon("t", b"x")
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.05):
                        await mq.send_soon("t", b"cancelled")
                others = [asyncio.create_task(mq.send_soon("t", b"x")) for _ in range(30)]
                await asyncio.sleep(0.01)
                assert not any(task.done() for task in others)
                node.is_frozen = False
                trio.from_thread.run_sync(node.respond_later)
                await asyncio.gather(*others)

        await run_in_asyncio(program)
        assert cluster.groups["broker-a"].stored("t") == [b"x"] * 40, "leaving flushes"


async def test_several_threads_share_one_send_buffer() -> None:
    async with fake_cluster(make_env()) as cluster:
        refuse_bad_ones(cluster)

        def program() -> None:
            with blocking.connect(cluster.namesrv) as mq:

                def send(first: int) -> None:
                    pending = [mq.send_soon("t", f"{first} {n}", order_key=first) for n in range(300)]
                    assert pending[-1].result().queue_offset >= pending[0].result(timeout=HANG_S).queue_offset

                threads = [threading.Thread(target=send, args=(first,)) for first in range(8)]
                for thread in threads:
                    thread.start()
                for thread in threads:
                    thread.join()
                bad = mq.send_soon("t", b"bad")
                with pytest.raises(quorate.SendRefused, match="illegal"):
                    bad.result()
                mq.flush()
                assert mq.send("t", b"8 0", order_key=8).queue_offset >= 0
                mq.send_soon("t", b"8 1", order_key=8)
            with pytest.raises(RuntimeError, match="closed"):
                mq.send_soon("t", b"late")

        await run_in_thread(program)
        found: dict[bytes, list[int]] = {}
        for queue_id in range(4):
            for body in in_queue(cluster.groups["broker-a"], "t", queue_id):
                first, number = body.split()
                found.setdefault(first, []).append(int(number))
        assert found == {b"%d" % first: list(range(300)) for first in range(8)} | {b"8": [0, 1]}


async def test_threads_that_wait_are_told_when_the_client_closes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "MESSAGES", 3)
    monkeypatch.setattr("quorate._session.shutdown.LEAVE_S", 0.2)
    async with fake_cluster(make_env()) as cluster:
        node = cluster.groups["broker-a"].nodes[0]
        node.is_frozen = True

        def program() -> None:
            pending: list[blocking.PendingReceipt] = []
            ended: list[BaseException] = []

            def send(mq: blocking.Client) -> None:
                with pytest.raises(RuntimeError, match="closed") as closed:
                    for _ in range(10):
                        pending.append(mq.send_soon("t", b"x"))
                ended.append(closed.value)

            with pytest.raises(KeyError), blocking.connect(cluster.namesrv) as mq:
                thread = threading.Thread(target=send, args=(mq,))
                thread.start()
                trio.from_thread.run(wait_until, lambda: node.unanswered and pending)
                with pytest.raises(TimeoutError, match="still in flight"):
                    pending[0].result(timeout=0.01)
                raise KeyError
            thread.join()
            assert len(ended) == 1
            for each in pending:
                with pytest.raises(quorate.SendFailed, match="closed"):
                    each.result()

        await run_in_thread(program)


async def test_the_end_of_a_script_sends_the_rest_also_in_a_forked_child() -> None:
    async with fake_cluster(make_env()) as cluster:
        text = f"""
import os, quorate.blocking
mq = quorate.blocking.connect({cluster.namesrv!r})
mq.send_soon("t", "first").result()
if (child := os.fork()) == 0:
    mq.send_soon("t", "child")
    raise SystemExit
os.waitpid(child, 0)
for _ in range(1000):
    mq.send_soon("t", "x")
"""
        await trio.run_process([sys.executable, "-c", text])
        assert cluster.groups["broker-a"].stored("t") == [b"first", b"child", *[b"x"] * 1000]


async def test_a_forked_child_does_not_wait_for_the_sends_of_its_parent() -> None:
    async with fake_cluster(make_env()) as cluster:
        text = f"""
import os, signal, quorate.blocking, quorate.intake
quorate.intake.MESSAGES = 1
mq = quorate.blocking.connect({cluster.namesrv!r})
on_its_way = mq.send_soon("t", "x")
if (child := os.fork()) == 0:
    signal.alarm({HANG_S:.0f})
    mq.send_soon("t", "there is room")
    try:
        on_its_way.result()
    except RuntimeError as error:
        print(error, flush=True)
    os._exit(0)
os.waitpid(child, 0)
os._exit(0)
"""
        cluster.groups["broker-a"].nodes[0].is_frozen = True
        done = await trio.run_process([sys.executable, "-c", text], capture_stdout=True)
        assert done.stdout.count(b"before the process forked: open it again") == 1
