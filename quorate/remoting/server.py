"""The remoting server. It accepts connections, and passes all frames from one socket read to a handler as a batch."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import trio
from attrs import frozen

from quorate.remoting.codes import FLAG_RESPONSE, SERIALIZE_ROCKETMQ, ResponseCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.connection import NEW_BYTES, NEW_TURN, Connection, Limits, Log, peer_text
from quorate.remoting.frames import CutFrames, FrameReader
from quorate.remoting.outbox import Backlog
from quorate.remoting.postponed import Postponed
from quorate.remoting.requests import FrameHandler, Requests, TakeUnparsed
from quorate.remoting.shared_reader import Gathered, Receiver, SharedReader, ShortCut
from quorate.remoting.time_slices import HARD_LIMIT_S, TimeSlices
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Clock, Env, Listener, Stream
from quorate.runtime.limits import clients_max
from quorate.runtime.net import SocketStream, TcpStream, give_up_after, negotiate, reset_on_close
from quorate.runtime.readable import CAN_WATCH
from quorate.runtime.slots import Slot, Slots

if TYPE_CHECKING:
    from quorate.runtime.tls.self_signed import SelfSignedTls

HTTP2_START = b"PRI "
"""The first bytes of an HTTP/2 client. As the length of a remoting frame, they would exceed the limit."""
TLS_START = b"\x16"
REFUSALS_TOLD_EVERY_S = 60.0
PARTIAL_FRAMES_REASON = "not authenticated, and such connections hold {} bytes of incomplete requests"
UNFINISHED_REASON = "silent, and all connections hold {} bytes of unfinished requests"


@frozen
class ServerResources:
    """What the gRPC connections of a server share with its remoting connections."""

    clock: Clock
    log: Log
    limits: Limits
    backlog: Backlog
    """Limits the memory of unsent responses."""
    unauthenticated: Backlog
    """Limits the memory of unauthenticated connections' incomplete requests."""
    unfinished: Backlog
    """The same for authenticated connections."""
    boundaries: Boundaries
    slices: TimeSlices


class GrpcService(Protocol):
    """Serves a server's HTTP/2 connections. `quorate.grpc.server.GrpcServer` implements it."""

    def open(self, connection: Connection) -> AbstractAsyncContextManager[Receiver]: ...

    def on_read_done(self) -> None: ...

    async def run(self) -> None: ...


type LoadGrpc = Callable[[ServerResources], Awaitable[GrpcService]]
_PROBE = encode_command(Command(ResponseCode.SUCCESS, -1, FLAG_RESPONSE, serialize=SERIALIZE_ROCKETMQ))
"""A response to no request, which clients ignore. It keeps load balancers from closing a connection as idle."""


async def serve(
    env: Env,
    listener: Listener,
    handler: FrameHandler,
    *,
    log: Log,
    limits: Limits | None = None,
    further: Sequence[Listener] = (),
    cut_frames: CutFrames | None = None,
    fast_path: ShortCut | None = None,
    take_unparsed: TakeUnparsed | None = None,
    grpc: LoadGrpc | None = None,
    closes_with_reset: bool = False,
    boundaries: Boundaries | None = None,
    backlog: Backlog | None = None,
    task_status: Any = trio.TASK_STATUS_IGNORED,
) -> None:
    """Accept connections on `listener` and serve them until cancelled, then close them all.

    The listener's address is passed to `task_status.started`. `further` lists additional listeners, which share the
    handler and the connection limit. A handler that watches the pool of unsent responses passes it as `backlog`.

    Three optional functions from the C extension speed the server up. `cut_frames` parses frames (see `FrameReader`).
    `fast_path` reads known clients, and serves their repeated requests (see `shared_reader.ShortCut`). It needs
    `take_unparsed`, which handles requests before their frames are parsed (see `requests.TakeUnparsed`).

    With `grpc`, connections that begin as HTTP/2 are served as gRPC, under the same limits. The function is called
    once, for the first such connection, and returns their server. If the listener has no TLS of its own, gRPC clients
    that ask for TLS get a self-signed certificate.

    With `closes_with_reset`, remoting connections end with a TCP reset, also if the process is killed. The Java 4.9
    client then retries its requests in flight at once. After an orderly close, it lets them time out.

    An exception in the handling of a connection closes that connection, and is counted in `boundaries`. Only a
    `FailStop` stops the server.
    """
    async with trio.open_nursery() as nursery:
        boundaries = boundaries or Boundaries(env.clock, log)
        limits = limits or Limits()
        server = _Server(env, nursery, handler, log, boundaries, limits, cut_frames, fast_path, take_unparsed, grpc)
        server.backlog = backlog or server.backlog
        server.closes_with_reset = closes_with_reset
        boundaries.start_soon(nursery, server.close_idle)
        nursery.start_soon(server.slices.run, env.clock.monotonic)
        for each in further:
            nursery.start_soon(server.accept_from, each, nursery)
        task_status.started(listener.address)
        await server.accept_from(listener, nursery)


class _Server:
    def __init__(
        self,
        env: Env,
        nursery: trio.Nursery,
        handler: FrameHandler,
        log: Log,
        boundaries: Boundaries,
        limits: Limits,
        cut_frames: CutFrames | None,
        fast_path: ShortCut | None,
        take_unparsed: TakeUnparsed | None,
        load_grpc: LoadGrpc | None,
    ) -> None:
        self._env = env
        self._nursery = nursery
        self._load_grpc = load_grpc
        self._grpc: tuple[GrpcService, SharedReader | None] | None = None
        self._grpc_lock = trio.Lock()
        self._self_signed: SelfSignedTls | None = None
        self._handler = handler
        self._log = log
        self._boundaries = boundaries
        self._read_done_boundary = boundaries.request("end of a read")
        self._limits = limits
        self._cut_frames = cut_frames
        self._connections: dict[int, Connection] = {}
        self._slots = Slots(min(limits.connections, clients_max()))
        """A slot for each open connection, including those that have not finished their TLS handshake."""
        self._by_address: dict[str, int] = {}
        """Number of open connections per IP address."""
        self._per_address_max = limits.connections_per_address
        self.backlog = Backlog(limits.backlog_bytes)
        self._partial = Backlog(limits.unauthenticated_bytes, PARTIAL_FRAMES_REASON)
        self._unfinished = Backlog(limits.unfinished_bytes, UNFINISHED_REASON)
        self._postponed = Postponed(env.clock, self._unfinished, limits.postponed_bytes)
        self.closes_with_reset = False
        self._take_unparsed = take_unparsed
        self.slices = TimeSlices()
        self.reader = self._start_reader(handler.on_read_done, fast_path)
        self._evicted = _RejectionLog(env, log, "connections evicted: too many")
        self._rejected_per_address = _RejectionLog(env, log, "connections refused: too many from one address")

    async def accept_from(self, listener: Listener, nursery: trio.Nursery) -> None:
        """Accept connections until the listener is closed, and then stop the server."""
        try:
            while True:
                stream = await listener.accept()
                nursery.start_soon(self.run_connection, stream)
        except trio.ClosedResourceError:
            nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                await listener.aclose()

    async def run_connection(self, stream: Stream) -> None:
        address = stream.peer[0]
        of_address = self._by_address.get(address, 0)
        if self._per_address_max is not None and of_address >= self._per_address_max:
            stream.abort()
            self._rejected_per_address.count(self._per_address_max, stream.peer)
            await trio.lowlevel.checkpoint()
            return
        self._by_address[address] = of_address + 1
        (counted := ExitStack()).callback(self._release_address, address)
        try:
            with self._boundaries.connection(peer_text(stream.peer)), self._slots.hold() as slot:
                negotiated = None
                with self._env.clock.move_on_after(self._limits.idle_s), suppress(trio.BrokenResourceError):
                    negotiated = await self._negotiate(stream)
                if negotiated is not None:
                    await self._serve(negotiated, slot, counted.close)
            if slot.is_evicted:
                self._evicted.count(self._slots.capacity, stream.peer)
        finally:
            stream.abort()
            counted.close()

    async def _negotiate(self, accepted: Stream) -> Stream:
        """Return the stream on which to serve a new connection, after its TLS handshake if there is one."""
        stream = await negotiate(accepted)
        if self._load_grpc is None or not isinstance(accepted, TcpStream) or await accepted.peek(1) != TLS_START:
            return stream
        if self._self_signed is None:
            from quorate.runtime.tls.self_signed import SelfSignedTls

            self._self_signed = SelfSignedTls(self._env, self._log)
        return await self._self_signed.admit(accepted)

    async def _serve(self, stream: Stream, slot: Slot, release_address: Callable[[], None]) -> None:
        stream.limit_unsent(self._limits.unsent_bytes)
        connection = Connection(self._env, stream, self._limits, self.backlog, self.slices)
        self._connections[id(connection)] = connection
        connection.release_address, opened = release_address, connection.last_activity
        # A connection that has sent nothing yet is evicted before one whose sender is known.
        slot.freshness = lambda: (
            connection.is_authenticated and connection.last_activity > opened,
            connection.last_activity,
        )
        slot.user = lambda: connection.user
        try:
            first = b"" if self._load_grpc is None else await self._first_bytes(stream, connection)
            first += stream.take_surplus() if isinstance(stream, SocketStream) else b""
            if first.startswith(HTTP2_START):
                await self._serve_grpc(stream, connection, first)
            elif not connection.is_closed:
                await self._serve_remoting(stream, connection, first)
        finally:
            connection.close("server stopped")
            del self._connections[id(connection)]

    async def _serve_remoting(self, stream: Stream, connection: Connection, first: bytes) -> None:
        if self.closes_with_reset:
            reset_on_close(stream)
        self._handler.on_open(connection)
        frames = FrameReader(self._limits.frame_bytes, self._cut_frames)
        requests = Requests(
            connection,
            frames,
            self._handler,
            self.slices,
            self._env.clock,
            self._log,
            self._partial,
            self._unfinished,
            self._take_unparsed,
            self._postponed,
        )
        try:
            await self._exchange(stream, requests, first, self.reader, self._handler.on_read_done)
        finally:
            requests.close("server stopped")
            self._handler.on_close(connection)

    async def _serve_grpc(self, stream: Stream, connection: Connection, first: bytes) -> None:
        async with self._grpc_lock:
            self._grpc = server, reader = self._grpc or await self._start_grpc()
        # A connection with an open call is never closed as idle, so TCP has to detect a client host that has died.
        give_up_after(stream, self._limits.idle_s)
        async with server.open(connection) as calls:
            await self._exchange(stream, calls, first, reader, server.on_read_done)

    async def _start_grpc(self) -> tuple[GrpcService, SharedReader | None]:
        """Load the gRPC server, and start the tasks that serve all gRPC connections."""
        assert self._load_grpc is not None
        budgets = self.backlog, self._partial, self._unfinished
        resources = ServerResources(self._env.clock, self._log, self._limits, *budgets, self._boundaries, self.slices)
        server = await self._load_grpc(resources)
        self._boundaries.start_soon(self._nursery, server.run)
        return server, self._start_reader(server.on_read_done, None)

    def _start_reader(self, on_read_done: Callable[[], None], fast_path: ShortCut | None) -> SharedReader | None:
        def unless_full(epoll: int, known: dict[int, Any]) -> Gathered | None:  # the C function throttles nobody
            return None if fast_path is None or self._postponed.is_full else fast_path(epoll, known)

        if not CAN_WATCH:
            return None
        clock, read_done = self._env.clock, partial(self._end_read, on_read_done)
        reader = SharedReader(
            self.slices, clock, self._limits.read_bytes, read_done, self._boundaries, unless_full, self._take_unparsed
        )
        self._nursery.start_soon(reader.run)
        return reader

    def _end_read(self, on_read_done: Callable[[], None]) -> None:
        with self._read_done_boundary:
            on_read_done()

    async def _exchange(
        self,
        stream: Stream,
        requests: Receiver,
        first: bytes,
        reader: SharedReader | None,
        on_read_done: Callable[[], None],
    ) -> None:
        """Read requests and send responses until the connection closes. `first` holds the bytes read so far."""
        connection = requests.connection
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.run_writer)
            if first:  # this renews no time slice, because setting up many connections would look like a break
                await self._take(requests, first, on_read_done)
            if reader is not None and isinstance(stream, SocketStream) and not connection.is_closed:
                reader.add(stream, requests)
                return
            # epoll cannot watch this stream, which may be a simulated one.
            most = self._limits.read_bytes
            while not connection.is_closed:
                data = await connection.receive(min(requests.read_bytes or most, most))
                self.slices.begin(self._env.clock.monotonic())
                await self._take(requests, data, on_read_done)
            nursery.cancel_scope.cancel()

    async def _take(self, requests: Receiver, data: bytes, on_read_done: Callable[[], None]) -> None:
        """Dispatch the requests of one read in the connection's own task, and wait out any backpressure."""
        connection = requests.connection
        monotonic = self._env.clock.monotonic
        slices = self.slices
        began = connection.last_activity = monotonic()
        connection.received_bytes += len(data)
        if slices.spent > HARD_LIMIT_S:
            await slices.wait("" if connection.is_new else connection.turn)  # a first read goes ahead of other new ones
            began = monotonic()
        is_taken = True
        with self._boundaries.connection(connection.peer_text, connection.close):
            is_taken = requests.take(b"" if connection.is_closed else data)  # an eviction discards its frame
        if is_taken:
            self._end_read(on_read_done)
        connection.flush()
        slices.spent += monotonic() - began
        if requests.must_wait:
            await requests.catch_up()

    def _release_address(self, address: str) -> None:
        remaining = self._by_address[address] - 1
        if remaining:
            self._by_address[address] = remaining
        else:
            del self._by_address[address]

    async def close_idle(self) -> None:
        """Periodically close the connections that are idle, or whose peer has stopped reading.

        Other tasks get to run after each close, so that closing many connections does not block the event loop.
        """
        idle_s = self._limits.idle_s
        while True:
            await self._env.clock.sleep(min(5.0, idle_s / 4))
            now = self._env.clock.monotonic()
            oldest = now - idle_s
            for connection in list(self._connections.values()):
                if connection.is_kept_open and connection.last_activity < now - idle_s / 4:
                    connection.write(_PROBE)
                    connection.flush()
                elif connection.last_activity < oldest and connection not in self._postponed.waiting:
                    self._log.info("connection closed: idle", peer=connection.peer_text, idle_s=idle_s)
                    connection.close(f"idle for {idle_s:g} s")
                    await trio.lowlevel.checkpoint()
            for stalled in self.backlog.stalled_since(oldest):
                stalled.close(f"peer has read nothing for {idle_s:g} s")
                await trio.lowlevel.checkpoint()

    async def _first_bytes(self, stream: Stream, connection: Connection) -> bytes:
        """Receive enough bytes to tell HTTP/2 from remoting. Closes the connection if the stream ends first."""
        first = b""
        while len(first) < len(HTTP2_START) and HTTP2_START.startswith(first):
            if isinstance(stream, SocketStream) and not isinstance(stream, TcpStream):
                data = stream.take_surplus() or await self._decrypt_in_turn(stream, connection)
            else:
                data = await connection.receive(NEW_BYTES)
            if not data:
                connection.close("closed by peer")
                break
            first += data
        return first

    async def _decrypt_in_turn(self, stream: SocketStream, connection: Connection) -> bytes:
        """Like `Connection.receive`, within the time slices, because TLS records without data are costly too."""
        slices, monotonic, turn = self.slices, self._env.clock.monotonic, NEW_TURN
        while not connection.is_closed:
            await stream.wait_readable()
            slices.begin(monotonic())
            if slices.spent > HARD_LIMIT_S:
                await slices.wait(turn)
            began = monotonic()
            try:
                if (data := stream.receive_nowait(NEW_BYTES)) is not None:
                    return bytes(data)
            except trio.BrokenResourceError as error:
                connection.close(str(error))
            finally:
                slices.spent += monotonic() - began
            turn = connection.host_turn
        return b""


class _RejectionLog:
    """Rate-limits the log messages about rejected connections, because clients keep retrying."""

    def __init__(self, env: Env, log: Log, event: str) -> None:
        self._clock = env.clock
        self._log = log
        self._event = event
        self._rejected = 0
        """Number of connections rejected since the last log message."""
        self._next_log_at = 0.0

    def count(self, limit: int, peer: tuple[str, int]) -> None:
        self._rejected += 1
        now = self._clock.monotonic()
        if now >= self._next_log_at:
            self._log.warning(self._event, limit=limit, refused=self._rejected, last_peer=peer)
            self._rejected = 0
            self._next_log_at = now + REFUSALS_TOLD_EVERY_S
