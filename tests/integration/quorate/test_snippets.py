"""The Python programs in the README and the pages run as pasted; only the name server's address changes.

Here a fake cluster serves them. `tests/cluster/test_python_page.py` has those that need more of a cluster.
"""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

import quorate
from tests.support.client.fake_cluster import FakeCluster, fake_cluster
from tests.support.env import HANG_S
from tests.support.env import test_env as make_env
from tests.support.procedures.guides import PYTHON_GUIDES
from tests.support.trees import ROOT

ADDRESS = "127.0.0.1:9876"


def programs(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)


def name_of(program: str) -> str:
    """The name of the file, which the first line says."""
    return re.split(r"[ ,\n]", program)[1]


IN_A_MODULE_OR_README = [
    pytest.param(program, id=f"{page}-{number}")
    for page in ("README.md", "quorate/__init__.py", "quorate/aio.py", "quorate/blocking.py")
    for number, program in enumerate(programs(page))
    if "celery" not in program  # test_celery_example.py runs that one
]
PAGES = ("README.md", *PYTHON_GUIDES, "docs/reference/python-api.md")
PAGE = {name_of(program): program for page in PAGES[1:] for program in programs(page)}


class Program:
    """A running program, and what it has printed."""

    def __init__(self, process: trio.Process, output: trio.abc.ReceiveStream) -> None:
        self._process = process
        self._output = output
        self.printed = ""

    async def print_out(self, pattern: str) -> str:
        """Wait until something that it has printed matches, and return that."""
        while (found := re.search(pattern, self.printed)) is None:
            some = await self._output.receive_some()
            assert some, f"it ended without {pattern!r}: {self.printed}"
            self.printed += some.decode()
        return found[0]

    async def stop(self, code: int = 0) -> None:
        """As an init system does. It must end with this code."""
        self._process.send_signal(signal.SIGTERM)
        await self.end(code)

    async def end(self, code: int = 0) -> None:
        """Wait for its end."""
        async for some in self._output:
            self.printed += some.decode()
        assert await self._process.wait() == code, self.printed


@asynccontextmanager
async def run(cluster: FakeCluster, folder: Path, *arguments: str) -> AsyncIterator[Program]:
    """Python with these arguments, in a folder that has all programs of the page."""
    for name, text in PAGE.items():
        (folder / name).write_text(text.replace(ADDRESS, cluster.namesrv))
    command = [sys.executable, "-u", *arguments]
    with trio.fail_after(HANG_S):
        process = await trio.lowlevel.open_process(
            command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        assert process.stdout is not None
        try:
            yield Program(process, process.stdout)
        finally:
            process.kill()
            await process.wait()


@pytest.mark.parametrize("program", IN_A_MODULE_OR_README)
async def test_a_program_gets_what_it_sends(program: str, tmp_path: Path) -> None:
    async with fake_cluster(make_env()) as cluster:
        text = program.replace(ADDRESS, cluster.namesrv)
        assert text != program
        async with run(cluster, tmp_path, "-c", text) as running:
            await running.print_out("b'hello'")


@pytest.mark.parametrize(
    ("worker", "printed"),
    [
        ("worker.py", r"got three apples \['42'\]"),
        ("loop.py", "got three apples"),
        ("bill.py", "billed three apples"),
    ],
)
async def test_a_worker_gets_what_is_sent_and_ends_well(worker: str, printed: str, tmp_path: Path) -> None:
    async with fake_cluster(make_env()) as cluster:
        async with run(cluster, tmp_path, "send.py") as sender:
            await sender.print_out("stored as .+")
            await sender.end()
        async with run(cluster, tmp_path, worker) as running:
            await running.print_out(printed)
            await running.stop()


async def test_a_broadcast_reaches_its_sender(tmp_path: Path) -> None:
    async with fake_cluster(make_env()) as cluster, run(cluster, tmp_path, "invalidate.py") as running:
        await running.print_out("forget the price of apples")
        await running.end()


async def test_many_messages_are_counted(tmp_path: Path) -> None:
    async with fake_cluster(make_env()) as cluster:
        async with run(cluster, tmp_path, "many.py") as sender:
            await sender.print_out("all are stored")
            await sender.end()
        async with run(cluster, tmp_path, "count.py") as running:
            while sum(map(int, re.findall(r"got (\d+)\n", running.printed))) < 10_000:
                await running.print_out(re.escape(running.printed) + r"got \d+\n")
            await running.stop()


async def test_a_web_application_sends_and_works(tmp_path: Path) -> None:
    uvicorn = ("-m", "uvicorn", "app:app", "--port", "0")
    async with fake_cluster(make_env()) as cluster, run(cluster, tmp_path, *uvicorn) as server:
        port = (await server.print_out(r"running on http://127.0.0.1:\d+")).rpartition(":")[2]
        async with await trio.open_tcp_stream("127.0.0.1", int(port)) as stream:
            head = "POST /orders HTTP/1.1\r\nHost: here\r\nConnection: close\r\nContent-Length: 6\r\n\r\n"
            await stream.send_all(head.encode() + b"a pear")
            answer = b"".join([some async for some in stream])
        assert b"200 OK" in answer and b"message_id" in answer
        await server.print_out("got a pear")
        await server.stop(-signal.SIGTERM)  # uvicorn shuts down, and then lets the signal have its way
        assert "shutdown complete" in server.printed


DJANGO = """
import django
from django.conf import settings
from django.test import RequestFactory

settings.configure()
django.setup()
from views import order

print(order(RequestFactory().post("/orders", b"a pear", "text/plain")).content)
"""


async def test_a_django_view_sends(tmp_path: Path) -> None:
    async with fake_cluster(make_env()) as cluster:
        async with run(cluster, tmp_path, "-c", DJANGO) as running:
            await running.print_out('"message_id"')
            await running.end()
        assert await bodies(cluster, "orders") == [b"a pear"]


async def bodies(cluster: FakeCluster, topic: str) -> list[bytes]:
    async with quorate.connect(cluster.namesrv, env=cluster.env) as mq:
        consumer = mq.pull_consumer("test")
        pulls = [await consumer.pull(queue, 0) for queue in await consumer.queues(topic)]
        return [message.body for pull in pulls for message in pull.messages]


def test_every_program_of_the_pages_is_run() -> None:
    tests = [Path(__file__), ROOT / "tests" / "cluster" / "test_python_page.py"]
    words = set(re.findall(r"\w+", "".join(test.read_text(encoding="utf-8") for test in tests)))
    assert sorted({name.removesuffix(".py") for name in PAGE} - words) == []
