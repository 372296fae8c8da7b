"""A server with echo handlers for both gRPC and remoting, for tests of the transport."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from quorate.grpc.server import Call, GrpcConnection, GrpcServer
from quorate.remoting.connection import Limits
from quorate.remoting.server import ServerResources, serve
from quorate.runtime.env import Env, Net
from tests.support.echo_server import Handler
from tests.support.logs import RecordingLog


class EchoServer:
    """Echoes the messages of `Echo` and of the streaming `Chat`, and keeps every other call open in `held`."""

    streaming_methods = frozenset({"Chat"})

    def __init__(self, address: tuple[str, int], *, is_enforcing: bool) -> None:
        self.address = address
        self.log = RecordingLog()
        self.remoting = Handler()
        self.loads = 0
        self.opened: list[GrpcConnection] = []
        self.closed: list[GrpcConnection] = []
        self.batches: list[int] = []
        self.reads_done = 0
        self.held: list[Call] = []
        self.cancelled: list[Call] = []
        self._is_enforcing = is_enforcing

    async def load(self, resources: ServerResources) -> GrpcServer:
        self.loads += 1
        await trio.lowlevel.checkpoint()
        return GrpcServer(self, resources)

    def on_open(self, connection: GrpcConnection) -> None:
        connection.is_authenticated = not self._is_enforcing
        self.opened.append(connection)

    def on_calls(self, connection: GrpcConnection, calls: list[Call]) -> None:
        self.batches.append(len(calls))
        for call in calls:
            connection.is_authenticated |= b"authorization" in call.headers
            call.on_cancel = partial(self.cancelled.append, call)
            if call.method == "Echo":
                call.respond(call.body)
            elif call.method == "Chat":
                call.on_message = call.write
            else:
                self.held.append(call)

    def on_read_done(self) -> None:
        self.reads_done += 1

    def on_close(self, connection: GrpcConnection) -> None:
        self.closed.append(connection)


@asynccontextmanager
async def echo_server(
    env: Env, limits: Limits | None = None, *, net: Net | None = None, is_enforcing: bool = False
) -> AsyncIterator[EchoServer]:
    listener = await (net or env.net).listen("127.0.0.1", 0)
    server = EchoServer(listener.address, is_enforcing=is_enforcing)
    async with trio.open_nursery() as nursery:
        await nursery.start(
            partial(serve, env, listener, server.remoting, log=server.log, limits=limits, grpc=server.load)
        )
        yield server
        nursery.cancel_scope.cancel()
