"""Parts of answers that stay stored until the socket can take them."""

from __future__ import annotations

import errno
import os
import random
from functools import partial
from typing import Any

import trio
import trio.testing

from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.connection import Connection
from quorate.remoting.frames import Frame
from quorate.remoting.outbox import Outbox, first_parts, read_all, stored_bytes, without_sent
from quorate.remoting.server import serve
from quorate.runtime.model import Buffer
from tests.support.env import test_env as make_env
from tests.support.env import wait_until
from tests.support.logs import RecordingLog


class SomeMapped:
    """Sends `limit` bytes of an outbox at once."""

    def __init__(self, limit: int) -> None:
        self.limit = limit

    def send(self, descriptor: int, items: list[Any], /) -> int:
        if self.limit < 0:
            raise BrokenPipeError(errno.EPIPE, "gone")
        data = b"".join(item.data if isinstance(item, Kept) else item for item in items)
        return os.write(descriptor, data[: self.limit])


class Kept:
    """Bytes that are stored elsewhere. Two of three reads have to wait for the disk if `is_cold`."""

    mapped: SomeMapped | None = None

    def __init__(self, data: bytes, *, is_cold: bool = False) -> None:
        self.data = data
        self.is_cold = is_cold
        self.is_lost = False
        self.read_bytes = 0
        self._reads = 0

    def __len__(self) -> int:
        return len(self.data)

    def read_now(self, nbytes: int) -> Buffer | None:
        self._reads += 1
        if self.is_cold and self._reads % 3:
            return None
        self.read_bytes += nbytes
        return self.data[:nbytes]

    async def read(self, nbytes: int) -> Buffer | None:
        await trio.lowlevel.checkpoint()
        return None if self.is_lost else self.data[:nbytes]

    def skip(self, nbytes: int) -> None:
        self.data = self.data[nbytes:]


def test_everything_is_sent_in_its_order_whatever_the_socket_takes() -> None:
    rng = random.Random(7)
    for _ in range(200):
        texts = [rng.randbytes(rng.randrange(1, 90)) for _ in range(rng.randrange(1, 8))]
        outbox: Outbox = [Kept(text) if rng.random() < 0.4 else text for text in texts]
        sent = b""
        while outbox:
            parts, size = first_parts(outbox, rng.randrange(1, 100))
            data = b"".join(parts)
            assert len(data) == size > 0
            taken = rng.randrange(size + 1)
            sent += data[:taken]
            outbox = without_sent(outbox, taken)
            assert stored_bytes(outbox) <= sum(map(len, outbox)) == sum(map(len, texts)) - len(sent)
        assert sent == b"".join(texts)


def test_everything_but_what_is_on_the_disk_can_be_read_at_once() -> None:
    cold = Kept(b"cold", is_cold=True)
    cold._reads = 1
    outbox = read_all([b"a", Kept(b"bc"), cold, memoryview(b"d")])
    assert outbox == [b"a", b"bc", cold, b"d"] and stored_bytes(outbox) == 4


async def _serve_stored(part: Kept, nursery: trio.Nursery, opened: list[Connection]) -> tuple[str, int]:
    class Giving:
        def on_open(self, connection: Connection) -> None:
            opened.append(connection)

        def on_close(self, connection: Connection) -> None: ...

        def on_read_done(self) -> None: ...

        def on_frames(self, connection: Connection, _frames: list[Frame]) -> None:
            connection.write(b"before")
            connection.write_stored(part)
            connection.write(b"behind")

    env = make_env()
    listener = await env.net.listen("127.0.0.1", 0)
    nursery.start_soon(partial(serve, env, listener, Giving(), log=RecordingLog()))
    return listener.address


async def test_little_is_read_for_a_client_that_does_not_read() -> None:
    for is_cold in (False, True):
        data = random.Random(1).randbytes(16 << 20)
        part = Kept(data, is_cold=is_cold)
        opened: list[Connection] = []
        async with trio.open_nursery() as nursery:
            stream = await make_env().net.dial(*await _serve_stored(part, nursery, opened))
            await stream.send_parts([encode_command(Command(RequestCode.PULL_MESSAGE, 1))])
            await wait_until(lambda opened=opened: bool(opened) and opened[0].outbox_bytes > 0)
            await trio.testing.wait_all_tasks_blocked(0.05)
            assert part.read_bytes < 8 << 20, "the rest stays where it is"
            received = b""
            with trio.fail_after(20):
                while len(received) < len(data) + 12:
                    received += await stream.receive_some()
            assert received == b"before" + data + b"behind"
            await wait_until(lambda opened=opened: opened[0].outbox_bytes == 0)
            await stream.aclose()
            nursery.cancel_scope.cancel()


async def test_the_connection_ends_if_what_is_promised_is_lost() -> None:
    part = Kept(bytes(16 << 20), is_cold=True)
    part.is_lost = True
    opened: list[Connection] = []
    async with trio.open_nursery() as nursery:
        stream = await make_env().net.dial(*await _serve_stored(part, nursery, opened))
        await stream.send_parts([encode_command(Command(RequestCode.PULL_MESSAGE, 1))])
        with trio.fail_after(20):
            while await stream.receive_some():
                pass
        assert "no longer stored" in (opened[0].closed_reason or "")
        await stream.aclose()
        nursery.cancel_scope.cancel()


async def test_what_the_socket_takes_at_once_is_never_read() -> None:
    for limit, is_read in ((0, True), (3, True), (6, True), (900, True), (1 << 20, False)):
        part = Kept(random.Random(2).randbytes(1_000))
        part.mapped = SomeMapped(limit)
        wanted = b"before" + part.data + b"behind"
        opened: list[Connection] = []
        async with trio.open_nursery() as nursery:
            stream = await make_env().net.dial(*await _serve_stored(part, nursery, opened))
            await stream.send_parts([encode_command(Command(RequestCode.PULL_MESSAGE, 1))])
            received = b""
            with trio.fail_after(20):
                while len(received) < len(wanted):
                    received += await stream.receive_some()
            assert received == wanted
            await wait_until(lambda opened=opened: opened[0].outbox_bytes == 0)
            assert (part.read_bytes > 0) == is_read
            await stream.aclose()
            nursery.cancel_scope.cancel()


async def test_a_connection_that_broke_is_closed() -> None:
    part = Kept(b"x")
    part.mapped = SomeMapped(-1)
    opened: list[Connection] = []
    async with trio.open_nursery() as nursery:
        stream = await make_env().net.dial(*await _serve_stored(part, nursery, opened))
        await stream.send_parts([encode_command(Command(RequestCode.PULL_MESSAGE, 1))])
        with trio.fail_after(20):
            assert await stream.receive_some() == b""
        assert "broken" in (opened[0].closed_reason or "")
        await stream.aclose()
        nursery.cancel_scope.cancel()
