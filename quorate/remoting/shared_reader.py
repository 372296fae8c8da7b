"""A single task that reads from all TCP connections of a server.

With one task per connection, switching tasks would cost more than handling a small request. The single task instead
polls for readable connections and serves them in sequence. A connection gets a task of its own only while backpressure
pauses it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol, TypeAlias

import trio

from quorate.remoting.connection import Connection
from quorate.remoting.time_slices import HARD_LIMIT_S, TimeSlices
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Buffer, Clock
from quorate.runtime.net import SocketStream
from quorate.runtime.poller import read_while
from quorate.runtime.readable import ReadableStreams

AGAIN_S: Final = 0.001
"""How many seconds the reading task may keep polling for new requests, while several connections have some."""

ShortCut: TypeAlias = Callable[[int, dict[int, Any]], tuple[list[int], tuple[int, Buffer | None] | None] | None]
"""The type of the C function `f(epoll, known)` that reads repeated requests and serves them from a cache.

`epoll` is the epoll descriptor that watches all client sockets. `known` maps a socket descriptor to its connection and
its request cache (see `Connection.enable_fast_path`).

The function returns None if it served nothing. Otherwise it returns `(readable, rest)`:

- `readable` lists the socket descriptors that Python still has to read.
- `rest` is None, or `(descriptor, data)` for a socket that was served only in part. `data` holds the bytes that were
  read but not handled. It is b"" at end of stream, and None if the connection only needs a flush.
"""


class Receiver(Protocol):
    """Turns the bytes of one connection into requests, and passes them to a handler. Each protocol has its own."""

    @property
    def connection(self) -> Connection: ...

    @property
    def has_partial_frame(self) -> bool:
        """Whether the C fast path must leave this connection alone, because its next bytes continue a frame."""

    @property
    def must_wait(self) -> bool:
        """Whether the server must await `catch_up` before it reads from this connection again."""

    def take(self, data: Buffer) -> bool:
        """Process received bytes, or the end of the stream if `data` is empty. Return True if there were requests."""

    async def catch_up(self) -> None: ...


class SharedReader:
    """Reads and dispatches the requests of many connections until they close. Start `run` as a task."""

    def __init__(
        self,
        slices: TimeSlices,
        clock: Clock,
        read_bytes: int,
        on_read_done: Callable[[], None],
        boundaries: Boundaries,
        fast_path: ShortCut | None = None,
    ) -> None:
        self._slices = slices
        self._clock = clock
        self._read_bytes = read_bytes
        self._on_read_done = on_read_done
        self._fast_path = fast_path
        self._boundaries = boundaries
        self._fast_path_boundary = boundaries.connection("-", self._close_cached)
        self._receive_boundary = boundaries.connection("-")
        self._streams = ReadableStreams[Receiver]()
        self._ready: list[tuple[SocketStream, Receiver]] = []
        """Readable connections, which are served next."""
        self._blocked: list[tuple[SocketStream, Receiver]] = []
        """Connections paused by backpressure. Each is read again only after its `Receiver.catch_up` has finished."""

    def add(self, stream: SocketStream, requests: Receiver) -> None:
        """Start reading from `stream`."""
        self._streams.add(stream, requests)

    async def run(self) -> None:
        """Serve readable connections until cancelled."""
        async with trio.open_nursery() as nursery:
            read = partial(self._read, nursery)
            while True:
                await read_while(self._streams.descriptor, read)
                while self._ready:
                    await trio.lowlevel.checkpoint()
                    read()
                await trio.lowlevel.checkpoint()  # otherwise clients could get two time slices in one pass

    def _read(self, nursery: trio.Nursery) -> bool:
        """Serve the readable connections. Return False if this stopped early to let other tasks run."""
        self._slices.reset()
        self._ready = self._ready or self._poll()
        while self._ready or self._blocked:
            is_busy = len(self._ready) > 1
            self._serve(self._ready)
            for stream, requests in self._blocked:
                self._streams.remove(stream)
                nursery.start_soon(self._catch_up, stream, requests)
            self._blocked = []
            if self._ready:
                return False
            if is_busy and self._slices.spent < AGAIN_S:
                self._ready = self._poll()
        return True

    def _poll(self) -> list[tuple[SocketStream, Receiver]]:
        """Return the readable connections that Python code must serve.

        The fast path in the C extension, if enabled, first serves the requests that it can.
        """
        streams, slices, monotonic = self._streams, self._slices, self._clock.monotonic
        if self._fast_path is None or not streams.known or not slices.has_budget:
            return streams.ready()
        began = monotonic()
        done = None
        with self._fast_path_boundary:
            done = self._fast_path(streams.descriptor, streams.known)
        if done is None:
            return streams.ready()
        others, rest = done
        ready = [streams[descriptor] for descriptor in others]
        if rest is not None:
            descriptor, data = rest
            if self._take(*streams[descriptor], data):
                self._on_read_done()
        slices.spent += monotonic() - began
        return ready

    def _close_cached(self, reason: str) -> None:
        """Close the connections of the fast path, which may have read a request from any of them before it failed."""
        for connection, *_cache in list(self._streams.known.values()):
            connection.close(reason)

    def _serve(self, ready: list[tuple[SocketStream, Receiver]]) -> None:
        """Remove connections from `ready` one by one, reading once from each and handling the requests received.

        Stops early if the time budget for client requests runs out, so that other tasks are not starved.
        """
        slices, monotonic = self._slices, self._clock.monotonic
        is_taken = False
        now = monotonic()
        while ready and slices.spent <= HARD_LIMIT_S:
            stream, requests = ready.pop()
            data: Buffer | None = b""
            with self._receive_boundary:
                try:
                    data = stream.receive_nowait(self._read_bytes)
                except trio.BrokenResourceError:
                    pass
            if data is not None:
                requests.connection.last_activity = now
                is_taken = self._take(stream, requests, data) or is_taken
            began, now = now, monotonic()
            slices.spent += now - began
        if is_taken:
            self._on_read_done()
            slices.spent += monotonic() - now

    def _take(self, stream: SocketStream, requests: Receiver, data: Buffer | None) -> bool:
        """Pass `data`, just read from a connection, to the request handler, and flush the responses.

        Return True if the handler got any requests. The caller must then call `self._on_read_done`.
        """
        connection, is_taken = requests.connection, True
        with self._boundaries.connection(connection.peer_text, connection.close):
            is_taken = data is not None and requests.take(data)
            connection.flush()
        if requests.must_wait:
            self._blocked.append((stream, requests))
        elif requests.has_partial_frame:
            self._streams.known.pop(stream.descriptor, None)
        return is_taken

    async def _catch_up(self, stream: SocketStream, requests: Receiver) -> None:
        connection = requests.connection
        with self._boundaries.connection(connection.peer_text, connection.close):
            await requests.catch_up()
        if not connection.is_closed:
            self.add(stream, requests)
