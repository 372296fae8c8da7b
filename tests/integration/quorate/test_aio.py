"""The client under asyncio. The in-memory cluster runs under trio, and each program in a thread with its own loop."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest
import trio

import quorate
from quorate import aio
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.messages import fill, offsets
from tests.support.client.programs import run_in_asyncio
from tests.support.env import HANG_S, wait_until
from tests.support.env import test_env as make_env


async def take(inbox: aio.Inbox, count: int) -> list[bytes]:
    bodies: list[bytes] = []
    async for message in inbox:
        bodies.append(message.body)
        if len(bodies) == count:
            break
    return bodies


async def test_sends_and_consumes() -> None:
    async with fake_cluster(make_env()) as cluster:

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                receipts = await asyncio.gather(*(mq.send("t", f"{number}", key=f"k{number}") for number in range(100)))
                assert all(isinstance(receipt, quorate.SendReceipt) for receipt in receipts)
                async with mq.subscribe("t", group="g", start="first") as inbox:
                    assert sorted(await take(inbox, 100), key=int) == [b"%d" % number for number in range(100)]
                    assert inbox.assigned.is_set()
                    assert len(inbox.queues) == 4

        await run_in_asyncio(program)
        assert sum(offsets(cluster).values()) == 100
        assert not any(node.members["g"] for node in cluster.groups["broker-a"].nodes.values()), "left everywhere"


async def test_only_steps_that_were_left_are_acknowledged() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 10, queues=1)

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:
                seen = 0
                async for _message in inbox:
                    seen += 1
                    if seen == 4:
                        raise LookupError("mine")

        with pytest.raises(LookupError, match="mine"):
            await run_in_asyncio(program)
        assert offsets(cluster) == {0: 4}, "three acknowledged, the fourth handed back to the broker"
        assert len(cluster.groups["broker-a"].sent_back) == 1, "what the program never saw was not tried"


async def test_an_error_that_left_the_loop_has_its_message_delivered_again_wherever_it_is_caught() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 6, queues=1)

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:
                assert await take(inbox, 2) == [b"0", b"1"]
                with pytest.raises(LookupError):
                    async for _message in inbox:
                        raise LookupError("mine")
                assert await take(inbox, 3) == [b"3", b"4", b"5"]

        await run_in_asyncio(program)
        assert offsets(cluster) == {0: 6}
        assert len(cluster.groups["broker-a"].sent_back) == 1


async def test_unacknowledged_messages_are_redelivered() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 5, queues=1)

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                async with mq.subscribe("t", group="g", start="first") as inbox:
                    received = [await inbox.receive(timeout=HANG_S) for _ in range(3)]
                    assert received[0] is not None
                    received[0].ack()
                    with pytest.raises(ValueError, match="already acknowledged"):
                        received[0].ack()
                async with mq.subscribe("t", group="g") as inbox:
                    assert await take(inbox, 4) == [b"1", b"2", b"3", b"4"]
                    assert await inbox.receive(timeout=0.01) is None

        await run_in_asyncio(program)


@pytest.mark.parametrize("way", ["task", "handler", "timeout"])
async def test_a_cancelled_worker_does_not_acknowledge_its_open_message(way: str) -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 5, queues=1)

        async def program() -> None:
            working, limit = asyncio.Event(), asyncio.timeout(None)

            async def work(message: aio.ReceivedMessage) -> None:
                if message.body == b"2":
                    if way == "timeout":
                        limit.reschedule(asyncio.get_running_loop().time())
                    working.set()
                    await asyncio.Event().wait()

            async def loop(inbox: aio.Inbox) -> None:
                async for message in inbox:
                    await work(message)

            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:
                if way == "timeout":
                    with pytest.raises(TimeoutError):
                        async with limit:
                            await loop(inbox)
                    return
                task = asyncio.create_task(loop(inbox) if way == "task" else inbox.run_handler(work, concurrency=1))
                await working.wait()
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task

        await run_in_asyncio(program)
        assert offsets(cluster) == {0: 2}


async def test_a_message_in_work_elsewhere_is_not_acknowledged_by_leaving_the_block() -> None:
    """Asyncio lets tasks outlive the block that gave them their messages."""
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 5, queues=1)

        async def program() -> None:
            working = asyncio.Event()

            async def loop(inbox: aio.Inbox) -> None:
                async for message in inbox:
                    if message.body == b"2":
                        working.set()
                        await asyncio.Event().wait()

            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:
                task = asyncio.create_task(loop(inbox))
                await working.wait()
            task.cancel()

        await run_in_asyncio(program)
        assert offsets(cluster) == {0: 2}


async def test_the_whole_program_is_cancelled() -> None:
    """What a SIGTERM handler does."""
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 20, queues=2)

        async def program() -> None:
            async def consume() -> None:
                async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:
                    await take(inbox, 12)
                    async for _message in inbox:
                        ready.set()
                        await asyncio.Event().wait()

            ready = asyncio.Event()
            task = asyncio.create_task(consume())
            await ready.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

        await run_in_asyncio(program)
        assert sum(offsets(cluster).values()) == 12
        assert cluster.groups["broker-a"].sent_back == []


async def test_handlers_run_in_the_programs_loop() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 40)

        async def program() -> int:
            loop, done, together, most = asyncio.get_running_loop(), 0, 0, 0
            finished, overlapped = asyncio.Event(), asyncio.Event()

            async def handle(message: aio.ReceivedMessage) -> None:
                nonlocal done, together, most
                assert asyncio.get_running_loop() is loop
                together += 1
                most = max(most, together)
                if together > 1:
                    overlapped.set()
                await overlapped.wait()
                await asyncio.sleep(0.01)
                together -= 1
                done += 1
                if done == 40:
                    finished.set()
                if message.body == b"7":
                    raise LookupError("mine")

            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:
                task = asyncio.create_task(inbox.run_handler(handle, concurrency=8))
                await finished.wait()
                inbox.stop()
                await task
            return most

        assert 1 < await run_in_asyncio(program) <= 8
        assert [back["originTopic"] for back in cluster.groups["broker-a"].sent_back] == ["t"]
        assert sum(offsets(cluster).values()) == 40


async def test_nak_has_the_message_delivered_again() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 3, queues=1)

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:
                first = await inbox.receive()
                assert first is not None
                await first.nak(delay=30)
                assert len(cluster.groups["broker-a"].sent_back) == 1
                second = await inbox.receive()
                assert second is not None
                with pytest.raises(ValueError, match="delay"):
                    second.nak(delay=-1)
                second.nak()  # nobody waits for it, but it is back before the block is left
                async for message in inbox:
                    message.reject()
                    break

        await run_in_asyncio(program)
        assert [back["delayLevel"] for back in cluster.groups["broker-a"].sent_back] == ["4", "0", "-1"]
        assert offsets(cluster) == {0: 3}


async def test_a_cancelled_send_leaves_the_client_in_order() -> None:
    async with fake_cluster(make_env()) as cluster:

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                await mq.send("t", b"first")
                cluster.groups["broker-a"].swallow = lambda request: request.body == b"swallowed"
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.1):
                        await mq.send("t", b"swallowed", timeout=2 * HANG_S)
                await mq.send("t", b"last")

        await run_in_asyncio(program)
        assert cluster.groups["broker-a"].stored("t") == [b"first", b"last"]


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_cancelled_send_to_a_queue_is_not_overtaken(is_batch: bool) -> None:
    async with fake_cluster(make_env(), nodes=1) as cluster:
        group = cluster.groups["broker-a"]
        group.swallow = lambda request: b"swallowed" in request.body

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                queue = (await mq.send("t", b"first")).queue
                send, body = (mq.send_batch, [b"swallowed"]) if is_batch else (mq.send, b"swallowed")
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.1):
                        await send("t", body, queue=queue, timeout=2 * HANG_S)
                with pytest.raises(quorate.SendFailed, match="an earlier message"):
                    await mq.send("t", b"last", queue=queue, timeout=0.1)

        await run_in_asyncio(program)
        assert group.stored("t") == [b"first"]


async def test_errors_come_as_they_are_with_the_place_where_they_arose() -> None:
    async with fake_cluster(make_env()) as cluster:

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                with pytest.raises(quorate.InvalidArgument, match="needs a topic") as caught:
                    await mq.send("", b"")
                names = [entry.name for entry in caught.traceback]
                assert names[0] == "program"
                assert names[-1] == "message"
                assert "serve_call" not in names
                with pytest.raises(aio.QuorateError):
                    async with mq.subscribe("t", group=""):
                        raise AssertionError("not reached")

        await run_in_asyncio(program)


async def test_a_busy_loop_does_not_stop_the_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate._session.heartbeats.HEARTBEAT_S", 0.05)
    async with fake_cluster(make_env()) as cluster:
        node = cluster.groups["broker-a"].nodes[0]

        async def program() -> int:
            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g") as inbox:
                await inbox.assigned.wait()
                before = len(node.heartbeats)
                deadline = time.monotonic() + HANG_S
                while len(node.heartbeats) < before + 3 and time.monotonic() < deadline:
                    time.sleep(0.01)  # noqa: ASYNC251 - as programs do by mistake
                return len(node.heartbeats) - before

        fill(cluster, 1)
        assert await run_in_asyncio(program) >= 3


async def test_a_client_ends_with_its_loop_and_belongs_to_it() -> None:
    async with fake_cluster(make_env()) as cluster:
        kept: list[aio.Client] = []

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                kept.append(mq)
                async with mq.subscribe("t", group="g") as inbox:
                    for use in (
                        mq.send("t", b""),
                        mq.send("t", b"", order_key=1),
                        mq.send_soon("t", b"x"),
                        inbox.receive(),
                    ):
                        with pytest.raises(RuntimeError, match="another event loop"):
                            await asyncio.to_thread(asyncio.run, use)
            with pytest.raises(RuntimeError, match="the client is closed"):
                await mq.send("t", b"")

        await run_in_asyncio(program)


async def test_a_wrong_address_is_refused_at_once() -> None:
    async def program() -> None:
        async with aio.connect("127.0.0.1"):
            raise AssertionError("not reached")

    with pytest.raises(quorate.InvalidArgument):
        await run_in_asyncio(program)


async def test_the_wrong_client_for_the_loop_names_the_right_one() -> None:
    with pytest.raises(RuntimeError, match=r"use quorate\.connect"):
        async with aio.connect("127.0.0.1:1"):
            raise AssertionError("not reached")


async def test_a_background_failure_is_raised_in_waiting_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(self: Any) -> None:
        await wait_until(lambda: cluster.groups["broker-a"].requests, what="the send to be in flight")
        raise ZeroDivisionError("a fault of ours")

    monkeypatch.setattr("quorate._session.heartbeats.Heartbeats.run", fail)
    async with fake_cluster(make_env()) as cluster:
        cluster.groups["broker-a"].swallow = lambda request: True

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                await mq.send("t", b"", timeout=2 * HANG_S)

        with pytest.raises(ZeroDivisionError, match="a fault of ours"):
            await run_in_asyncio(program)


async def test_the_leader_dies_while_many_send() -> None:
    async with fake_cluster(make_env()) as cluster:
        state = cluster.groups["broker-a"]

        async def program() -> None:
            async with aio.connect(cluster.namesrv) as mq:
                await asyncio.gather(*(mq.send("t", f"{number}", timeout=HANG_S) for number in range(300)))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_in_asyncio, program)
            await wait_until(lambda: len(state.stored("t")) > 50, what="some messages")
            await cluster.kill(state.nodes[0])
            state.nodes[1].lead()
        assert sorted({int(body) for body in state.stored("t")}) == list(range(300))
