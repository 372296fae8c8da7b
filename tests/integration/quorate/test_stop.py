"""Stopping an inbox by a signal, or by closing an asyncio or blocking client."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

import quorate
from quorate import aio, blocking
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.messages import fill, offsets
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.env import HANG_S
from tests.support.env import test_env as make_env

IN_TRIO = """
import signal, trio, quorate

async def consume(mq, topic, group):
    async with mq.subscribe(topic, group=group, start="first", stop_on_signals=True) as inbox:
        print("joined", group, flush=True)
        async for message in inbox:
            print("begins", flush=True)
            await trio.to_thread.run_sync(input)
            print("ends", flush=True)
    print("left", group, flush=True)

async def main():
    async with quorate.connect(NAMESRV) as mq, trio.open_nursery() as nursery:
        nursery.start_soon(consume, mq, "t", "g")
        nursery.start_soon(consume, mq, "u", "idle")

before = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)
trio.run(main)
assert before == (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT))
print("bye", flush=True)
"""
IN_ASYNCIO = """
import asyncio, signal, quorate.aio

async def consume(mq, topic, group):
    async with mq.subscribe(topic, group=group, start="first", stop_on_signals=True) as inbox:
        print("joined", group, flush=True)
        async for message in inbox:
            print("begins", flush=True)
            await asyncio.to_thread(input)
            print("ends", flush=True)
    print("left", group, flush=True)

async def main():
    before = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)
    async with quorate.aio.connect(NAMESRV) as mq:
        await asyncio.gather(consume(mq, "t", "g"), consume(mq, "u", "idle"))
    assert before == (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT))

asyncio.run(main())
print("bye", flush=True)
"""
IN_THREADS = r"""
# Each line is one write, so that two threads cannot mix theirs.
import signal, threading, quorate.blocking

def handle(message):
    print("begins\n", end="", flush=True)
    input()
    print("ends\n", end="", flush=True)

before = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)
with quorate.blocking.connect(NAMESRV) as mq:
    with mq.subscribe("t", group="g", start="first", stop_on_signals=True) as inbox:
        thread = threading.Thread(target=inbox.run_handler, args=(handle,), kwargs={"concurrency": 1})
        thread.start()
        with mq.subscribe("u", group="idle", start="first", stop_on_signals=True) as waiting:
            print("joined idle\n", end="", flush=True)
            for message in waiting:
                raise AssertionError(message)
        print("left idle\n", end="", flush=True)
    thread.join()
    print("left g\n", end="", flush=True)
assert before == (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT))
print("bye\n", end="", flush=True)
"""
PROGRAMS = {"trio": IN_TRIO, "asyncio": IN_ASYNCIO, "threads": IN_THREADS}


class Worker:
    """A program in a process of its own."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self.printed = b""

    async def says(self, text: bytes) -> None:
        """Wait until it has printed that."""
        assert self.process.stdout is not None
        with trio.fail_after(HANG_S):
            while text not in self.printed:
                new = await self.process.stdout.receive_some()
                assert new, f"ended after {self.printed!r}"
                self.printed += new

    async def finish_message(self) -> None:
        assert self.process.stdin is not None
        await self.process.stdin.send_all(b"\n")


@asynccontextmanager
async def running(program: str, namesrv: str) -> AsyncIterator[Worker]:
    process = await trio.lowlevel.open_process(
        [sys.executable, "-c", program.replace("NAMESRV", repr(namesrv))],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        yield Worker(process)
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


@pytest.mark.parametrize("way", PROGRAMS)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_signal_lets_the_program_finish_what_it_is_at(way: str, number: signal.Signals) -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 5, queues=1)
        cluster.topics["u"] = 1
        async with running(PROGRAMS[way], cluster.namesrv) as worker:
            await worker.says(b"joined idle")
            await worker.says(b"begins")
            worker.process.send_signal(number)
            await worker.says(b"left idle")
            assert b"ends" not in worker.printed
            await worker.finish_message()
            await worker.says(b"ends\nleft g\nbye")
            assert await worker.process.wait() == 0
        assert offsets(cluster) == {0: 1}
        assert cluster.groups["broker-a"].sent_back == []


@pytest.mark.parametrize("way", PROGRAMS)
async def test_a_signal_that_does_not_interrupt_the_main_thread_stops_the_program(way: str) -> None:
    """The kernel may deliver a signal to any thread, and one may arrive just before the main thread blocks."""
    in_another_thread = """
import signal, threading
threading.Thread(target=threading.Event().wait, daemon=True).start()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
"""
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 5, queues=1)
        cluster.topics["u"] = 1
        async with running(in_another_thread + PROGRAMS[way], cluster.namesrv) as worker:
            await worker.says(b"joined idle")
            await worker.says(b"begins")
            worker.process.send_signal(signal.SIGTERM)
            await worker.says(b"left idle")


@pytest.mark.parametrize("way", PROGRAMS)
async def test_a_second_signal_does_what_it_would_have_done(way: str) -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 5, queues=1)
        cluster.topics["u"] = 1
        async with running(PROGRAMS[way], cluster.namesrv) as worker:
            await worker.says(b"joined idle")
            await worker.says(b"begins")
            worker.process.send_signal(signal.SIGINT)
            await worker.says(b"left idle")
            worker.process.send_signal(signal.SIGTERM)
            with trio.fail_after(HANG_S):
                assert await worker.process.wait() == -signal.SIGTERM


async def test_only_the_main_thread_hears_signals() -> None:
    env = make_env()
    async with fake_cluster(env) as cluster:

        async def program() -> None:
            async with quorate.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", stop_on_signals=True):
                raise AssertionError("not reached")

        with pytest.raises(RuntimeError, match=r"main thread only: call inbox\.stop\(\)"):
            await trio.to_thread.run_sync(trio.run, program)
        assert not any(node.heartbeats for node in cluster.groups["broker-a"].nodes.values())


async def test_ctrl_c_lets_the_handlers_of_threads_finish() -> None:
    program = """
import time, quorate.blocking

def handle(message):
    print("begins", flush=True)
    while not inbox.is_stopped:
        time.sleep(0.01)
    print("stopped", flush=True)
    input()

with quorate.blocking.connect(NAMESRV) as mq, mq.subscribe("t", group="g", start="first") as inbox:
    inbox.run_handler(handle, concurrency=1)
"""
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 5, queues=1)
        async with running(program, cluster.namesrv) as worker:
            await worker.says(b"begins")
            worker.process.send_signal(signal.SIGINT)
            await worker.says(b"stopped")
            with trio.move_on_after(0.3):
                await worker.process.wait()
                raise AssertionError("it did not wait for its handler")
            await worker.finish_message()
            with trio.fail_after(HANG_S):
                assert await worker.process.wait() == -signal.SIGINT
        assert offsets(cluster) == {0: 1}
        assert cluster.groups["broker-a"].sent_back == []


async def test_workers_end_in_order_when_the_client_closes() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 1)

        async def in_asyncio() -> None:
            async def work() -> None:
                async with mq.subscribe("t", group="tasks", start="first") as inbox:
                    async for _ in inbox:
                        has_begun.set()

            has_begun = asyncio.Event()
            async with aio.connect(cluster.namesrv) as mq:
                worker = asyncio.create_task(work())
                await has_begun.wait()
            await worker

        def in_threads() -> None:
            def work() -> None:
                with mq.subscribe("t", group="threads", start="first") as inbox:
                    for _ in inbox:
                        has_begun.set()

            has_begun = threading.Event()
            with ThreadPoolExecutor() as pool, blocking.connect(cluster.namesrv) as mq:
                worker = pool.submit(work)
                assert has_begun.wait(HANG_S)
                mq.close()
                worker.result()

        await run_in_asyncio(in_asyncio)
        await run_in_thread(in_threads)


async def test_handlers_of_asyncio_end_when_another_task_closes_the_client() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 1, queues=1)

        async def program() -> None:
            async def work() -> None:
                async with mq.subscribe("t", group="g", start="first") as inbox:
                    await inbox.run_handler(handle)

            async def handle(message: aio.ReceivedMessage) -> None:
                has_begun.set()

            has_begun = asyncio.Event()
            async with aio.connect(cluster.namesrv) as mq:
                worker = asyncio.create_task(work())
                await has_begun.wait()
            await worker

        await run_in_asyncio(program)
        assert offsets(cluster) == {0: 1}


async def test_a_handler_of_messages_may_close_the_client_of_threads() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 1, queues=1)

        def program() -> None:
            mq = blocking.connect(cluster.namesrv)
            with mq.subscribe("t", group="g", start="first") as inbox:
                inbox.run_handler(lambda message: mq.close())
            mq.close()

        await run_in_thread(program)
        assert offsets(cluster) == {0: 1}


async def test_a_signal_handler_may_close_the_client_of_threads() -> None:
    """Also while the main thread holds a lock that the client needs for its end."""
    program = """
import signal, sys, quorate.blocking
from quorate._produce.window import InFlight

def interrupted(self, nbytes, enter_now=InFlight.enter_now):
    signal.raise_signal(signal.SIGTERM)
    return enter_now(self, nbytes)

mq = quorate.blocking.connect(sys.argv[1])
signal.signal(signal.SIGTERM, lambda *_: mq.close())
for _ in range(1000):
    mq.send_soon("t", "x")
InFlight.enter_now = interrupted
try:
    while True:
        mq.send_soon("t", "y")
except RuntimeError as error:
    print(error)
"""
    async with fake_cluster(make_env()) as cluster:
        with trio.fail_after(HANG_S):
            done = await trio.run_process([sys.executable, "-c", program, cluster.namesrv], capture_stdout=True)
        assert done.stdout == b"the client is closed\n"
        assert cluster.groups["broker-a"].stored("t").count(b"x") == 1000
