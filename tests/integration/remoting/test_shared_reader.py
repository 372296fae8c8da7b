"""One task that reads for many connections: what they share, and how it lets others go on."""

from __future__ import annotations

import select
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from itertools import pairwise

import pytest
import trio
from attrs import evolve
from trio.testing import wait_all_tasks_blocked

from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.connection import Connection
from quorate.remoting.frames import Frame
from quorate.remoting.requests import AT_ONCE, UNPARSED_FROM_BYTES, TakeUnparsed, Unparsed
from quorate.remoting.server import serve
from quorate.remoting.shared_reader import AGAIN_S
from quorate.remoting.time_slices import HARD_LIMIT_S, RESET_AFTER_S, SOFT_LIMIT_S, WAKEUPS_PER_PASS
from quorate.runtime.clock import RealClock
from quorate.runtime.env import Env, Stream
from quorate.runtime.logs import get_logger
from quorate.runtime.readable import CAN_WATCH
from tests.support.env import HANG_S, test_env, wait_until

pytestmark = pytest.mark.skipif(not CAN_WATCH, reason="this system cannot watch many sockets through one descriptor")

REQUEST = encode_command(Command(RequestCode.QUERY_MESSAGE, 1))


class Busy:
    """Counts, and pretends that a read takes `seconds`."""

    def __init__(self, seconds: float = 0.0) -> None:
        self.seconds = seconds
        self.now = 0.0
        self.opened: list[Connection] = []
        self.closed: list[Connection] = []
        self.reads = 0
        self.most = 0
        """Requests at once."""
        self.requests = 0
        self.reads_done = 0

    def on_open(self, connection: Connection) -> None:
        self.opened.append(connection)

    def on_frames(self, connection: Connection, frames: list[Frame]) -> None:
        assert connection not in self.closed
        self.reads += 1
        self.most = max(self.most, len(frames))
        self.requests += len(frames)
        self.now += self.seconds

    def on_read_done(self) -> None:
        self.reads_done += 1

    def on_close(self, connection: Connection) -> None:
        self.closed.append(connection)


@asynccontextmanager
async def clients_of(handler: Busy, count: int, take: TakeUnparsed | None = None) -> AsyncIterator[list[Stream]]:
    env: Env = evolve(test_env(), clock=RealClock(lambda: handler.now))
    listener = await env.net.listen("127.0.0.1", 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: serve(env, listener, handler, log=get_logger("test"), take_unparsed=take))
        streams = [await env.net.dial(*listener.address, timeout=HANG_S) for _ in range(count)]
        await wait_until(lambda: len(handler.opened) == count, what="all connections")
        yield streams
        for stream in streams:
            await stream.aclose()
        nursery.cancel_scope.cancel()


def send_from_all(handler: Busy, streams: list[Stream]) -> None:
    """Send a request on each stream, and block the event loop until all of them have reached the server's sockets."""
    for stream in streams:
        stream.send_nowait([REQUEST])
    for connection in handler.opened:
        poll = select.poll()
        poll.register(connection._stream.descriptor, select.POLLIN)
        assert poll.poll(HANG_S * 1000)


async def test_concurrent_sends_of_many_clients_are_submitted_together() -> None:
    handler = Busy()
    async with clients_of(handler, 8) as streams:
        send_from_all(handler, streams)
        await wait_until(lambda: handler.reads == 8, what="all requests")
        assert handler.reads_done == 1


async def test_other_tasks_continue_before_all_clients_are_served() -> None:
    handler = Busy(seconds=HARD_LIMIT_S * 0.6)
    async with clients_of(handler, 10) as streams:
        send_from_all(handler, streams)
        seen = [0]
        with trio.fail_after(HANG_S):
            while seen[-1] < 10:
                await trio.lowlevel.checkpoint()
                seen.append(handler.reads)
        assert max(after - before for before, after in pairwise(seen)) <= 4, "two passes, at most"
        assert handler.reads_done == 5, "what was read is submitted before others go on"


@pytest.mark.parametrize("pipelined", [1, 3])
async def test_a_user_gains_nothing_from_many_connections(pipelined: int) -> None:
    served: list[str] = []

    class Costly(Busy):
        def on_frames(self, connection: Connection, frames: list[Frame]) -> list[Frame]:
            served.append(connection.user)
            self.now += 2 * HARD_LIMIT_S * (connection.user == "careless")
            return frames[1:]

    handler = Costly()
    async with clients_of(handler, 60) as streams:
        for connection in handler.opened:
            connection.authenticated_as("other" if connection.peer == streams[-1].local else "careless")
        for stream in streams:
            stream.send_nowait([REQUEST * pipelined])
        await wait_until(lambda: len(served) == 60 * pipelined, what="all requests")
    assert "other" not in served[6 * pipelined :]


async def test_the_postponed_connections_of_a_user_share_one_task() -> None:
    tasks: set[trio.lowlevel.Task] = set()

    class Costly(Busy):
        def on_frames(self, connection: Connection, frames: list[Frame]) -> None:
            super().on_frames(connection, frames)
            tasks.update([trio.lowlevel.current_task()] if self.requests > 1 else [])
            self.now += 2 * HARD_LIMIT_S

    handler = Costly()
    async with clients_of(handler, 12) as streams:
        for connection, stream in zip(handler.opened, streams, strict=True):
            connection.authenticated_as("careless")
            stream.send_nowait([REQUEST])
        await wait_until(lambda: handler.requests == 12, what="all requests")
    assert len(tasks) == 1


async def test_reading_keeps_up_with_other_tasks_that_take_whole_time_slices() -> None:
    class Cheap(Busy):
        def on_frames(self, connection: Connection, frames: list[Frame]) -> None:
            self.requests += 1
            self.now += AGAIN_S / 16

    handler, passes = Cheap(), 0
    async with clients_of(handler, 320) as streams:
        for stream in streams:
            stream.send_nowait([REQUEST])
        while handler.requests < 320:
            passes += handler.requests > 0
            handler.now += SOFT_LIMIT_S
            await trio.lowlevel.checkpoint()
    assert passes <= 4, "16 connections in each pass would take 20"


async def test_other_tasks_get_many_passes_between_the_steps_of_one_connection() -> None:
    handler, passes = Busy(SOFT_LIMIT_S / 2), 0
    async with clients_of(handler, 1) as [stream]:
        stream.send_nowait([REQUEST * (4 * AT_ONCE)])
        while handler.requests < 4 * AT_ONCE:
            passes += handler.reads > 0
            await trio.lowlevel.checkpoint()
    assert passes >= 4 * handler.reads


async def test_thousands_of_requests_in_one_read_are_handled_in_steps() -> None:
    handler = Busy()
    async with clients_of(handler, 1) as [stream]:
        sent = REQUEST * (2 * AT_ONCE + 5)
        assert stream.send_nowait([sent]) == len(sent)
        await wait_until(lambda: handler.requests == 2 * AT_ONCE + 5, what="all requests")
        assert (handler.reads, handler.most) == (3, AT_ONCE)


@pytest.mark.parametrize("is_large", [True, False])
async def test_a_large_read_is_offered_unparsed_and_its_rest_is_parsed(is_large: bool) -> None:
    handler, count = Busy(), UNPARSED_FROM_BYTES // len(REQUEST) + is_large

    def take_one(reads: list[Unparsed]) -> list[Unparsed]:
        return [(connection, data, start + len(REQUEST)) for connection, data, start in reads]

    async with clients_of(handler, 1, take_one) as [stream]:
        stream.send_nowait([REQUEST * count])
        await wait_until(lambda: handler.reads_done, what="the end of the read")
    assert handler.requests == count - is_large


async def test_a_connection_that_ends_in_the_same_pass_is_read_no_more() -> None:
    class Jealous(Busy):
        """Closes all connections but the first that asks."""

        def on_frames(self, connection: Connection, frames: list[Frame]) -> None:
            super().on_frames(connection, frames)
            for other in self.opened:
                if other is not connection:
                    other.close("only one is served")

    handler = Jealous()
    async with clients_of(handler, 5) as streams:
        send_from_all(handler, streams)
        await wait_until(lambda: len(handler.closed) == 4, what="the end of the others")
        assert handler.reads == 1


async def test_a_reset_in_the_middle_of_a_frame_closes_only_that_connection() -> None:
    handler = Busy()
    async with clients_of(handler, 2) as [broken, other]:
        broken.send_nowait([REQUEST, REQUEST[:6]])
        await wait_until(lambda: handler.requests == 1, what="the complete request")
        broken._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        broken.abort()
        await wait_until(lambda: handler.closed, what="the end of the connection")
        other.send_nowait([REQUEST])
        await wait_until(lambda: handler.requests == 2, what="the other client's request")
        assert len(handler.closed) == 1


async def test_setting_up_connections_does_not_renew_the_time_slice_of_their_first_requests() -> None:
    class SlowToOpen(Busy):
        def on_open(self, connection: Connection) -> None:
            super().on_open(connection)
            self.now += 2 * RESET_AFTER_S

    handler, seen = SlowToOpen(seconds=HARD_LIMIT_S * 0.6), [0]
    env: Env = evolve(test_env(), clock=RealClock(lambda: handler.now))
    listener = await env.net.listen("127.0.0.1", 0)
    with ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(listener.address)) for _ in range(40)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: serve(env, listener, handler, log=get_logger("test"), grpc=pytest.fail))
            await wait_all_tasks_blocked()
            for client in clients:
                client.sendall(REQUEST)
            with trio.fail_after(HANG_S):
                while seen[-1] < len(clients):
                    await trio.lowlevel.checkpoint()
                    seen.append(handler.reads)
            nursery.cancel_scope.cancel()
    assert max(after - before for before, after in pairwise(seen)) <= 2 * WAKEUPS_PER_PASS
