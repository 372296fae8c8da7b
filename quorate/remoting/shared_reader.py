"""A single task that reads from all TCP connections of a server.

With one task per connection, switching tasks would cost more than handling a small request. The single task instead
polls for readable connections and serves them in sequence. A connection gets a task of its own only while backpressure
pauses it. A user whose connections have kept the server busy gets one task, which serves them in the user's turns.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

import trio

from quorate.remoting.connection import NEW_BYTES, Connection
from quorate.remoting.requests import TakeUnparsed, Unparsed
from quorate.remoting.time_slices import HARD_LIMIT_S, SOFT_LIMIT_S, USER_WAKEUPS_MAX, TimeSlices
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Buffer, Clock
from quorate.runtime.net import SocketStream
from quorate.runtime.poller import read_while
from quorate.runtime.readable import ReadableStreams

AGAIN_S: Final = 0.001
"""How many seconds the reading task may keep polling for new requests, while several connections have some."""
FEW: Final = 8
"""A poll that finds fewer connections has missed none, so it ends a round in which every client has had a turn."""

type Gathered = tuple[list[Unparsed], list[tuple[int, memoryview | None]]]
"""The reads for the server's `TakeUnparsed` function, and (descriptor, bytes) for the other readable connections.

The bytes are empty at end of stream, and None if the socket has not been read. They are valid until the next call.
"""
type ShortCut = Callable[[int, dict[int, Any]], Gathered | None]
"""The type of the C function `f(epoll, known)` that reads many connections, and serves repeated requests from a cache.

`epoll` is the epoll descriptor that watches all client sockets. `known` maps a socket descriptor to its connection and
its request cache (see `Connection.enable_fast_path`). The function returns what is left, or None if it has not polled.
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

    @property
    def read_bytes(self) -> int | None:
        """How much the server may read at once while a pool of requests is full, or None for the usual amount."""

    def take(self, data: Buffer) -> bool:
        """Process received bytes, or the end of the stream if `data` is empty. Return True if there were requests."""

    async def catch_up(self) -> None: ...


type _Ready = tuple[SocketStream, Receiver, Buffer | None]


class SharedReader:
    """Reads and dispatches the requests of many connections until they close. Start `run` as a task."""

    def __init__(
        self,
        slices: TimeSlices,
        clock: Clock,
        read_bytes: int,
        on_read_done: Callable[[], None],
        boundaries: Boundaries,
        fast_path: ShortCut | None,
        take_unparsed: TakeUnparsed | None,
    ) -> None:
        self._slices = slices
        self._clock = clock
        self._read_bytes = read_bytes
        self._on_read_done = on_read_done
        self._fast_path = fast_path
        self._take_unparsed = take_unparsed
        self._is_taken = False
        """Whether the handler has got requests since the last call of `on_read_done`."""
        self._boundaries = boundaries
        self._fast_path_boundary = boundaries.connection("-", self._close_cached)
        self._offered: list[Unparsed] = []
        self._offer_boundary = boundaries.connection("-", self._close_offered)
        self._receive_boundary = boundaries.connection("-")
        self._streams = ReadableStreams[Receiver]()
        self._ready: list[_Ready] = []
        """The connections that are served next, with the bytes that the fast path has left, if it has read them.

        Nothing is polled until this list is empty, so those bytes stay valid, and later ones cannot overtake them.
        """
        self._nursery: trio.Nursery
        self._spent: dict[str, float] = {}
        """The seconds that each user's connections have taken in this round."""
        self._behind_since: float | None = None
        """When this task last stopped reading, if connections may have been left."""
        self._postponed: dict[str, deque[_Ready]] = {}

    def add(self, stream: SocketStream, requests: Receiver) -> None:
        """Start reading from `stream`."""
        self._streams.add(stream, requests)

    async def run(self) -> None:
        """Serve readable connections until cancelled."""
        async with trio.open_nursery() as self._nursery:
            while True:
                await read_while(self._streams.descriptor, self._read, can_wait=True)
                while self._ready:
                    await trio.lowlevel.checkpoint()
                    self._read()
                await trio.lowlevel.checkpoint()  # otherwise clients could get two time slices in one pass

    def _read(self) -> bool:
        """Serve the readable connections. Return False if this stopped early to let other tasks run."""
        self._slices.reset()
        again_s = AGAIN_S
        if self._behind_since is not None:
            # Other tasks may take whole time slices, and thousands of connections may still be readable.
            again_s = min(max(again_s, self._clock.monotonic() - self._behind_since), SOFT_LIMIT_S)
        if not self._ready:
            self._poll()
        count = 0
        while self._ready or self._is_taken:
            count = len(self._ready)
            self._serve()
            if self._ready:
                return False
            if count > 1 and self._slices.spent < again_s:
                self._poll()
                count = len(self._ready)
        self._behind_since = self._clock.monotonic() if count >= FEW else None
        return True

    def _poll(self) -> None:
        """Find the connections that Python code must serve, after the fast path has handled what it can."""
        streams, slices, monotonic = self._streams, self._slices, self._clock.monotonic
        gathered = None
        if self._fast_path is not None and streams.known and slices.has_budget:
            began = monotonic()
            with self._fast_path_boundary:
                if (gathered := self._fast_path(streams.descriptor, streams.known)) is not None:
                    self._take_gathered(*gathered, began)
                    slices.spent += monotonic() - began
        if gathered is None:
            self._ready = [(stream, requests, None) for stream, requests in streams.ready()]
        if self._spent and len(self._ready) < FEW:
            self._spent.clear()

    def _take_gathered(self, reads: list[Unparsed], others: list[tuple[int, memoryview | None]], now: float) -> None:
        """Pass all `reads` to the handler at once. What it leaves is served later, like the `others`."""
        if reads:
            assert self._take_unparsed is not None
            self._is_taken = True
            for connection, _data, _start in reads:
                connection.last_activity = now
            self._offered = reads
            with self._offer_boundary:
                for connection, data, start in self._take_unparsed(reads):
                    if connection.direct is not None:
                        others.append((connection.direct[0], data[start:]))
            self._offered = []
        for descriptor, rest in others:
            if (watched := self._streams.get(descriptor)) is not None:
                self._ready.append((*watched, rest))

    def _close_offered(self, reason: str) -> None:
        for connection, _data, _start in self._offered:
            connection.close(reason)

    def _close_cached(self, reason: str) -> None:
        """Close the connections of the fast path, which may have read a request from any of them before it failed."""
        for connection, *_cache in list(self._streams.known.values()):
            connection.close(reason)

    def _serve(self) -> None:
        """Serve the ready connections one by one, with one read for each, and then call `on_read_done`.

        Stops early if the time budget for client requests runs out, so that other tasks are not starved.
        """
        ready, slices, monotonic = self._ready, self._slices, self._clock.monotonic
        now = monotonic()
        while ready and slices.spent <= HARD_LIMIT_S:
            stream, requests, data = ready.pop()
            user = requests.connection.turn
            if user and self._spent.get(user, 0) > HARD_LIMIT_S:
                self._postpone(user, stream, requests, data)
            else:
                self._take(stream, requests, data, now)
            began, now = now, monotonic()
            slices.spent += now - began
            if user:
                self._spent[user] = self._spent.get(user, 0) + now - began
        self._end_read(now)

    def _end_read(self, since: float) -> None:
        if self._is_taken:
            self._is_taken = False
            self._on_read_done()
        self._slices.spent += self._clock.monotonic() - since

    def _postpone(self, user: str, stream: SocketStream, requests: Receiver, data: Buffer | None) -> None:
        """This must cost little, because another user's connection may be readable behind thousands of these."""
        self._streams.remove(stream)
        if user not in self._postponed:
            self._postponed[user] = deque()
            self._nursery.start_soon(self._serve_in_turns, user)
        self._postponed[user].append((stream, requests, None if data is None else bytes(data)))

    async def _serve_in_turns(self, user: str) -> None:
        waiting, monotonic = self._postponed[user], self._clock.monotonic
        while waiting:
            await self._slices.wait(user)
            began = now = monotonic()
            # Their number is limited too, because a connection that has ended causes more work in its own tasks.
            for _ in range(min(len(waiting), USER_WAKEUPS_MAX)):
                stream, requests, data = waiting.popleft()
                if not requests.connection.is_closed:
                    self.add(stream, requests)
                    self._take(stream, requests, data, now)
                if self._slices.spent + (now := monotonic()) - began >= SOFT_LIMIT_S:
                    break
            self._end_read(began)
        del self._postponed[user]

    def _take(self, stream: SocketStream, requests: Receiver, data: Buffer | None, now: float) -> None:
        """Pass a connection's `data`, or else its next read, to the request handler, and flush the responses."""
        connection, is_taken, most = requests.connection, True, self._read_bytes
        if data is None or connection.is_closed:
            data = b""
            with self._receive_boundary:
                nbytes = NEW_BYTES if connection.is_new else min(requests.read_bytes or most, most)
                try:
                    data = stream.receive_nowait(nbytes)
                except trio.BrokenResourceError:
                    pass
        if data is None:
            return
        connection.last_activity = now
        connection.received_bytes += len(data)
        with self._boundaries.connection(connection.peer_text, connection.close):
            is_taken = requests.take(data)
            connection.flush()
        self._is_taken |= is_taken
        if requests.must_wait:
            self._streams.remove(stream)
            self._nursery.start_soon(self._catch_up, stream, requests)
        elif requests.has_partial_frame:
            self._streams.known.pop(stream.descriptor, None)

    async def _catch_up(self, stream: SocketStream, requests: Receiver) -> None:
        connection = requests.connection
        with self._boundaries.connection(connection.peer_text, connection.close):
            await requests.catch_up()
        if not connection.is_closed:
            self.add(stream, requests)
