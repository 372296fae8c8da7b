"""The remoting server. It accepts connections, and passes all frames from one socket read to a handler as a batch."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import trio

from quorate.remoting.connection import Connection, Limits, Log
from quorate.remoting.frames import CutFrames, FrameReader
from quorate.remoting.outbox import Backlog
from quorate.remoting.requests import FrameHandler, Requests
from quorate.remoting.shared_reader import SharedReader, ShortCut
from quorate.remoting.time_slices import HARD_LIMIT_S, TimeSlices
from quorate.runtime.env import Env, Listener, Stream
from quorate.runtime.limits import clients_max
from quorate.runtime.net import SocketStream, negotiate
from quorate.runtime.readable import CAN_WATCH

REFUSALS_TOLD_EVERY_S = 60.0
PARTIAL_FRAMES_REASON = "not authenticated, and such connections hold {} bytes of incomplete requests"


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
    task_status: Any = trio.TASK_STATUS_IGNORED,
) -> None:
    """Accept connections on `listener` and serve them until cancelled, then close them all.

    The listener's address is passed to `task_status.started`. `further` lists additional listeners, which share the
    handler and the connection limit.

    Two optional functions from the C extension speed the server up. `cut_frames` parses frames (see `FrameReader`).
    `fast_path` serves repeated requests without calling `handler` (see `shared_reader.ShortCut`).

    Any exception from `handler` other than RemoteProtocolError is a bug and stops the server.
    """
    server = _Server(env, handler, log, limits or Limits(), cut_frames, fast_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.close_idle)
        nursery.start_soon(server.slices.run)
        if server.reader is not None:
            nursery.start_soon(server.reader.run)
        for each in further:
            nursery.start_soon(server.accept_from, each, nursery)
        task_status.started(listener.address)
        await server.accept_from(listener, nursery)


class _Server:
    def __init__(
        self,
        env: Env,
        handler: FrameHandler,
        log: Log,
        limits: Limits,
        cut_frames: CutFrames | None,
        fast_path: ShortCut | None,
    ) -> None:
        self._env = env
        self._handler = handler
        self._log = log
        self._limits = limits
        self._cut_frames = cut_frames
        self._connections: dict[int, Connection] = {}
        self._accepted = 0
        """Number of open connections, including those that have not finished their TLS handshake."""
        self._connections_max = min(limits.connections, clients_max())
        self._by_address: dict[str, int] = {}
        """Number of open connections per IP address."""
        self._per_address_max = limits.connections_per_address or self._connections_max
        self._backlog = Backlog(limits.backlog_bytes)
        self._partial = Backlog(limits.unauthenticated_bytes, PARTIAL_FRAMES_REASON)
        self.slices = TimeSlices()
        self.reader = (
            SharedReader(self.slices, env.clock, limits.read_bytes, handler.on_read_done, fast_path)
            if CAN_WATCH
            else None
        )
        self._rejected = _RejectionLog(env, log, "connections refused: too many")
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
        if self._accepted >= self._connections_max:
            stream.abort()
            self._rejected.count(self._connections_max, stream.peer)
            await trio.lowlevel.checkpoint()
            return
        if of_address >= self._per_address_max:
            stream.abort()
            self._rejected_per_address.count(self._per_address_max, stream.peer)
            await trio.lowlevel.checkpoint()
            return
        self._accepted += 1
        self._by_address[address] = of_address + 1
        try:
            negotiated = None
            with self._env.clock.move_on_after(self._limits.idle_s), suppress(trio.BrokenResourceError):
                negotiated = await negotiate(stream)
            if negotiated is not None:
                await self._serve(negotiated)
        finally:
            stream.abort()
            self._accepted -= 1
            self._release_address(address)

    async def _serve(self, stream: Stream) -> None:
        stream.limit_unsent(self._limits.unsent_bytes)
        connection = Connection(self._env, stream, self._limits, self._backlog, self.slices)
        self._connections[id(connection)] = connection
        self._handler.on_open(connection)
        frames = FrameReader(self._limits.frame_bytes, self._cut_frames)
        requests = Requests(connection, frames, self._handler, self.slices, self._env.clock, self._log, self._partial)
        try:
            if self.reader is not None and isinstance(stream, SocketStream):
                self.reader.add(stream, requests)
                await connection.run_writer()
            else:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(connection.run_writer)
                    await self._read(requests)
                    nursery.cancel_scope.cancel()
        finally:
            requests.close("server stopped")
            del self._connections[id(connection)]
            self._handler.on_close(connection)

    def _release_address(self, address: str) -> None:
        remaining = self._by_address[address] - 1
        if remaining:
            self._by_address[address] = remaining
        else:
            del self._by_address[address]

    async def _read(self, requests: Requests) -> None:
        """Read and dispatch one connection's requests. Used for streams that epoll cannot watch, such as simulated
        ones."""
        connection = requests.connection
        monotonic = self._env.clock.monotonic
        slices = self.slices
        while not connection.is_closed:
            data = await connection.receive()
            began = connection.last_activity = monotonic()
            slices.begin(began)
            if slices.spent > HARD_LIMIT_S:
                await slices.wait()
                began = monotonic()
            if requests.take(data):
                self._handler.on_read_done()
            connection.flush()
            slices.spent += monotonic() - began
            if requests.must_wait:
                await requests.catch_up()

    async def close_idle(self) -> None:
        """Periodically close the connections that are idle, or whose peer has stopped reading.

        Other tasks get to run after each close, so that closing many connections does not block the event loop.
        """
        idle_s = self._limits.idle_s
        while True:
            await self._env.clock.sleep(min(5.0, idle_s / 4))
            oldest = self._env.clock.monotonic() - idle_s
            for connection in list(self._connections.values()):
                if connection.last_activity < oldest:
                    self._log.info("connection closed: idle", peer=connection.peer_text, idle_s=idle_s)
                    connection.close(f"idle for {idle_s:g} s")
                    await trio.lowlevel.checkpoint()
            for stalled in self._backlog.stalled_since(oldest):
                stalled.close(f"peer has read nothing for {idle_s:g} s")
                await trio.lowlevel.checkpoint()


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
