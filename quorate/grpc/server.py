"""The gRPC server. It turns the bytes of a connection into calls, and passes the calls of one read to a handler.

`quorate.remoting.server` accepts and reads the connections. No call has a task or timer of its own: one task ends the
calls whose deadline has passed.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Container, Mapping
from contextlib import asynccontextmanager
from itertools import accumulate
from typing import Any, Final, Protocol
from urllib.parse import quote

import trio

from quorate._limits import GRPC_METADATA_BYTES
from quorate._native import hot
from quorate.grpc.arrivals import CONFIRM, PING_AFTER_S, RECEIVE, Arrivals
from quorate.grpc.http2 import (
    HEADER_BYTES_MAX,
    MESSAGE_PREFIX,
    PREFIX_BYTES,
    SERVICE_PATH,
    STREAM_WINDOW_BYTES,
    BadMessage,
    GrpcCode,
    Headers,
    Http2,
    frame_message,
    message_size,
    take_message,
)
from quorate.grpc.signature import SENDER_HEADERS, sender_headers
from quorate.remoting.connection import Connection
from quorate.remoting.outbox import Backlog
from quorate.remoting.server import ServerResources
from quorate.remoting.time_slices import HARD_LIMIT_S, SOFT_LIMIT_S
from quorate.runtime.env import Buffer

LARGE_BYTES_AT_ONCE: Final = 16 * 1024 * 1024
"""The total size of the large requests that one connection may be sending. Flow control pauses further ones."""
INCOMPLETE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The most bytes of incomplete messages on one connection. A call that exceeds this ends with RESOURCE_EXHAUSTED."""
STREAMED_AT_ONCE: Final = 1024
"""The most messages of streaming requests in one read. A call that exceeds this ends with RESOURCE_EXHAUSTED."""
STREAMED_BYTES_AT_ONCE: Final = 128 * 1024
"""After this many bytes of such messages, the others wait for the connection's next turn."""
ENDING_BYTES: Final = 2_048
"""The memory of a stream whose response waits for flow control, without its messages."""
_READY_BYTES: Final = 512
"""The memory of a call that waits for its turn, besides its body and the headers that it may share."""
DEADLINE_STEP_S: Final = 0.05
"""The shortest time between two searches for expired calls, and so the most by which a call outlives its deadline."""
_TEXT_CHARS_MAX: Final = 512
_METHODS_CACHED: Final = 32
_METHOD_BYTES_MAX: Final = 64
_TIMEOUT_DIGITS_MAX: Final = 20
_TIMEOUT_UNITS: Final = dict(zip(b"HMSmun", (3600.0, 60.0, 1.0, 1e-3, 1e-6, 1e-9), strict=True))
_CONTENT_TYPES: Final = frozenset({b"application/grpc", b"application/grpc+proto"})
_RESPONSE_HEADERS: Final = ((b":status", b"200"), (b"content-type", b"application/grpc"))
_OK_TRAILERS: Final = ((b"grpc-status", b"0"),)
_UNESCAPED: Final = bytes(range(0x20, 0x7F)).replace(b"%", b"")
_HEADERS: Final = b"content-type", b":method", b":path", b"grpc-timeout", *SENDER_HEADERS

_pick_headers = (lambda fields, names: tuple(map(dict(fields).get, names))) if hot is None else hot.pick_headers
_pack_prefix = MESSAGE_PREFIX.pack
_unpack_prefix = MESSAGE_PREFIX.unpack_from


class CallHandler(Protocol):
    """The callbacks through which a server handles calls. All are synchronous and must not block.

    The server calls `on_calls` for each read from a socket, and then flushes that connection. After one or more such
    reads, and after it has cancelled calls, it calls `on_read_done` once. Code that responds outside `on_calls` must
    flush the connection itself.
    """

    @property
    def streaming_methods(self) -> Container[str]:
        """The RPCs whose request is a stream of messages."""

    def on_open(self, connection: GrpcConnection) -> None:
        """Prepare a new connection. A node that enforces access control clears `connection.is_authenticated` here."""

    def on_calls(self, connection: GrpcConnection, calls: list[Call]) -> list[Call] | None:
        """Handle the new calls of one read, in order. The handler must reject methods that it does not know.

        Return any calls that are left. The server passes them again once other clients have been served.
        """

    def on_read_done(self) -> None:
        """Process, as one batch, whatever the preceding `on_calls` have collected."""

    def on_close(self, connection: GrpcConnection) -> None:
        """Called exactly once when a connection has closed, after its open calls have been cancelled."""


class Call:
    """One gRPC call. Responses are buffered until the connection is flushed, and are dropped once `is_done` is set.

    A call with a streaming request reaches the handler as soon as its headers arrive, with an empty `body`. The
    handler sets `on_message` in `on_calls`, and then receives every message there, including the first.
    """

    __slots__ = (
        "_buffer",
        "_headers_to_send",
        "_id",
        "body",
        "connection",
        "deadline",
        "headers",
        "is_done",
        "method",
        "on_cancel",
        "on_message",
    )

    def __init__(self, connection: GrpcConnection, stream_id: int, headers: Mapping[bytes, bytes]) -> None:
        self.connection = connection
        self._id = stream_id
        self.headers = headers
        """The `SENDER_HEADERS` that the call has."""
        self.method = ""
        """The name of the RPC, such as "SendMessage"."""
        self.body = b""
        """The encoded request message."""
        self.deadline: float | None = None
        """The monotonic time at which the client stops waiting."""
        self.is_done = False
        self.on_cancel: Callable[[], None] | None = None
        """Called once if the call ends without the handler: by a reset, its deadline, a closed connection, bad input,
        or the end of a streaming request."""
        self.on_message: Callable[[bytes], None] | None = None
        self._buffer: bytearray | None = None
        """Received bytes that are not a whole request yet."""
        self._headers_to_send: Headers | None = _RESPONSE_HEADERS

    @property
    def header_bytes(self) -> int:
        return sum(map(len, self.headers.values()))

    def respond(self, *messages: bytes) -> None:
        """Write the response messages, and end the call with the gRPC status OK."""
        if self.is_done:
            return
        if len(messages) == 1:
            data = _pack_prefix(0, len(messages[0])) + messages[0]
        else:
            data = b"".join([part for message in messages for part in (_pack_prefix(0, len(message)), message)])
            if messages and self.method == RECEIVE:
                self.connection.await_arrival(self, messages[1])
        connection = self.connection
        connection.http2.respond(self._id, self._headers_to_send, data, _OK_TRAILERS)
        connection.forget(self)

    def write(self, message: bytes) -> None:
        """Write one response message, and leave the call open."""
        if not self.is_done:
            self.connection.http2.respond(self._id, self._headers_to_send, frame_message(message), None)
            self._headers_to_send = None

    def finish(self, grpc_code: int = GrpcCode.OK, text: str = "") -> None:
        """End the call with a gRPC status. The client sees at most the first 512 characters of `text`."""
        if self.is_done:
            return
        trailers = [(b"grpc-status", b"%d" % grpc_code)]
        if text := text[:_TEXT_CHARS_MAX].strip():
            trailers.append((b"grpc-message", quote(text, _UNESCAPED, errors="replace").encode()))
        if self._headers_to_send is None:
            self.connection.http2.respond(self._id, None, b"", trailers)
        else:
            self.connection.http2.respond_without_body(self._id, [*self._headers_to_send, *trailers])
        self.connection.forget(self)

    def cancel(self, grpc_code: int, text: str = "") -> None:
        """End the call with a gRPC status, and notify the handler through `on_cancel`."""
        if not self.is_done:
            on_cancel = self.on_cancel
            self.connection.has_cancelled = True
            self.finish(grpc_code, text)
            if on_cancel is not None:
                on_cancel()


class _Confirmation(Call):
    """A call that the server makes in its client's name (`quorate.grpc.arrivals`). The client gets no response."""

    __slots__ = ()

    def respond(self, *_messages: bytes) -> None:
        self.finish()

    def finish(self, grpc_code: int = GrpcCode.OK, text: str = "") -> None:
        self.is_done, self.on_cancel = True, None


class GrpcConnection:
    """The server side of one gRPC connection. It implements `shared_reader.Receiver` and `http2.StreamListener`."""

    is_forwarded = False
    has_partial_frame = False

    def __init__(self, server: GrpcServer, connection: Connection) -> None:
        self.connection = connection
        """The underlying connection, which buffers and sends the bytes."""
        self.peer = connection.peer
        self.peer_text = connection.peer_text
        self.local = connection.local
        self.attributes: dict[str, Any] = {}
        """Free-form state that the handler and the services keep about this connection."""
        self.principal: Any = None
        """The authenticated sender of the call that is being handled, or None with access control off."""
        self.has_cancelled = False
        """Whether a call has been cancelled during the current read."""
        self.lost_responses = 0
        """How many responses to receives may not have reached the client. See `Rpc.path`."""
        self.http2 = Http2(self)
        self._server = server
        self._message_bytes_max = server.limits.frame_bytes
        self._large = _LargeRequests(self.http2)
        self._arrivals = Arrivals(self.http2)
        self._methods: dict[bytes | None, str] = {}
        """The name of the RPC for each path that this client has used."""
        self._sender: list[bytes | None] = []
        self._headers: Mapping[bytes, bytes] = {}
        """The `SENDER_HEADERS` of the last call, which the next one usually shares. `_sender` has their values."""
        self._calls: dict[int, Call] = {}
        """The calls that have not ended, by stream id."""
        self._receiving: dict[int, Call] = {}
        """The calls with a single request message that the client has not finished sending."""
        self._streaming: dict[int, Call] = {}
        """The calls with a streaming request that the client has not ended."""
        self._ready: list[Call] = []
        self._streamed: list[tuple[Call, bytes | None]] = []
        """The messages of streaming requests in the current read. None marks the end of a request."""
        self._ended_early: set[int] = set()
        """The streams whose response has ended before their request. They are reset once the response is sent."""
        self._ending: set[int] = set()
        """The streams whose call has ended, and whose response is not sent yet."""
        self._incomplete_bytes = 0
        self._unauthenticated = _Share(self, server.unauthenticated)
        self._unfinished = _Share(self, server.unfinished)
        self._blocked = _Share(self, server.backlog)
        self._next_deadline = math.inf
        """No call of this connection expires before this time."""

    @property
    def is_authenticated(self) -> bool:
        """See `Connection.is_authenticated`."""
        return self.connection.is_authenticated

    @is_authenticated.setter
    def is_authenticated(self, value: bool) -> None:
        self.connection.is_authenticated = value

    @property
    def is_closed(self) -> bool:
        return self.connection.closed_reason is not None

    @property
    def open_calls(self) -> int:
        return len(self._calls)

    # ------------------------------------------------------------------------------------------------------- receiving

    @property
    def must_wait(self) -> bool:
        """Whether the server must await `catch_up` before it reads again: calls are left, or much is unsent."""
        return bool(self._ready or self._streamed) or (self.connection.outbox_bytes > 0 and self.connection.is_behind)

    @property
    def read_bytes(self) -> int | None:
        return None  # calls that wait count as unfinished, and a client sees their failure

    async def catch_up(self) -> None:
        slices, monotonic = self._server.slices, self._server.monotonic
        while self._ready or self._streamed:
            await slices.wait(self.connection.turn)
            if self.is_closed:
                return
            began, self.has_cancelled = monotonic(), True  # deadlines may have passed meanwhile
            try:
                self._dispatch()
            finally:
                self._server.on_read_done()
            slices.spent += monotonic() - began
        await self.connection.wait_writable()

    def take(self, data: Buffer) -> bool:
        """Process received bytes, and pass the new calls to the handler. Empty `data` means end of stream.

        Returns True if the caller must call the handler's `on_read_done`.
        """
        if not data or self.is_closed:
            self.close("closed by peer")
            return False
        self.has_cancelled = False
        self.http2.receive(data)
        # One read can complete many large requests. If a receive is not noted, a PING checks the response before it.
        room = GRPC_METADATA_BYTES
        for call in self._ready if self._arrivals.unread else ():
            if call.method == RECEIVE and not call.is_done and (room := room - len(call.body)) >= 0:
                self._arrivals.note_request(call.headers, call.body)
        return self._dispatch()

    def _dispatch(self) -> bool:
        calls, self._ready = self._ready, []
        if self.has_cancelled:
            calls = [call for call in calls if not call.is_done]
        if calls:
            self._ready = self._server.handler.on_calls(self, calls) or []
        streamed = self._streamed
        if streamed and not self._ready:  # their call may be among those that are left
            sizes = accumulate(len(message or b"") for _call, message in streamed)
            count = 1 + sum(size < STREAMED_BYTES_AT_ONCE for size in sizes)
            self._streamed = streamed[count:]
            for call, message in streamed[:count]:
                if message is None:
                    call.cancel(GrpcCode.OK)
                elif call.on_message is not None:
                    call.on_message(message)
        self.flush()
        is_holding = self._receiving or self._streaming or self._ready or self._streamed
        if is_holding or self._unauthenticated.nbytes or self._unfinished.nbytes:
            self._count_memory()
        return bool(calls or streamed or self.has_cancelled)

    def _count_memory(self) -> None:
        """Report the memory of the unfinished requests to the server's budget for this kind of connection."""
        calls, is_known = len(self._receiving) + len(self._streaming), self.is_authenticated
        # A client's one Telemetry stream is silent for hours, and must not make it the first to be closed.
        held = self._incomplete_bytes + max(0, calls - is_known) * HEADER_BYTES_MAX
        held += sum(len(each or b"") for _call, each in self._streamed)
        if ready := self._ready:
            held += sum(len(call.body) + _READY_BYTES for call in ready)
            held += sum(call.header_bytes for call in {id(call.headers): call for call in ready}.values())
        self._unauthenticated.update(0 if is_known else held, made_progress=False)
        self._unfinished.update(held if is_known else 0, made_progress=True)

    def on_headers(self, stream_id: int, fields: Headers, is_last: bool) -> None:
        content_type, http_method, path, timeout, *sender = _pick_headers(fields, _HEADERS)
        if sender != self._sender:
            self._sender = sender
            self._headers = sender_headers(sender)
        call = self._calls[stream_id] = self._receiving[stream_id] = Call(self, stream_id, self._headers)
        try:
            if content_type not in _CONTENT_TYPES or http_method != b"POST":
                raise BadMessage(GrpcCode.UNIMPLEMENTED, "this port serves only RocketMQ clients")
            call.method = method = self._methods.get(path) or self._method_of(path)
            if timeout is not None:
                call.deadline = deadline = self.connection.last_activity + _seconds_of(timeout)
                if deadline < self._next_deadline:
                    self._next_deadline = deadline
                    self._server.wake_by(deadline)
        except BadMessage as error:
            call.finish(error.code, str(error))
            return
        if method in self._server.streaming_methods:
            self._streaming[stream_id] = self._receiving.pop(stream_id)
            self._ready.append(call)
        if is_last:
            self.on_data(stream_id, b"", True)

    def _method_of(self, path: bytes | None) -> str:
        name = path[len(SERVICE_PATH) :] if path is not None and path.startswith(SERVICE_PATH) else b""
        if not name.isalnum() or len(name) > _METHOD_BYTES_MAX:
            raise BadMessage(GrpcCode.UNIMPLEMENTED, f"this port serves only the RPCs under {SERVICE_PATH.decode()}")
        if len(self._methods) < _METHODS_CACHED:
            self._methods[path] = name.decode()
        return name.decode()

    def on_data(self, stream_id: int, data: bytes, is_last: bool) -> None:
        call = self._receiving.get(stream_id)
        if is_last and call is not None:
            # The last frame usually holds the whole request. A malformed one is diagnosed below.
            whole = data if call._buffer is None else b"".join((call._buffer, data))
            size = len(whole) - PREFIX_BYTES
            if 0 <= size <= self._message_bytes_max and _unpack_prefix(whole) == (0, size):
                if call._buffer is not None:
                    self._drop_buffer(call)
                del self._receiving[stream_id]
                call.body = whole[PREFIX_BYTES:]
                self._ready.append(call)
                return
        call = call or self._streaming.get(stream_id)
        if call is None:
            return
        if call._buffer is None:
            call._buffer = bytearray()
        call._buffer += data
        self._incomplete_bytes += len(data)
        try:
            if stream_id in self._streaming:
                self._take_streamed(call, call._buffer, is_last)
            else:
                self._check_unfinished(call, call._buffer, is_last)
            if call._buffer and self._incomplete_bytes > INCOMPLETE_BYTES_MAX:
                raise BadMessage(
                    GrpcCode.RESOURCE_EXHAUSTED,
                    f"this connection has over {INCOMPLETE_BYTES_MAX} bytes of incomplete requests; send fewer at once",
                )
        except BadMessage as error:
            call.cancel(error.code, str(error))

    def _check_unfinished(self, call: Call, buffer: bytearray, is_last: bool) -> None:
        """Raise BadMessage unless `buffer` can still become a request with one message."""
        size = message_size(buffer, self._message_bytes_max)
        if is_last or (size is not None and len(buffer) > PREFIX_BYTES + size):
            raise BadMessage(GrpcCode.INTERNAL, f"a {call.method} request must consist of exactly one message")
        if size is not None and size > STREAM_WINDOW_BYTES:
            self._large.add(call._id, PREFIX_BYTES + size)

    def _take_streamed(self, call: Call, buffer: bytearray, is_last: bool) -> None:
        """Queue the complete messages of a streaming request."""
        while (message := take_message(buffer, self._message_bytes_max)) is not None:
            self._incomplete_bytes -= PREFIX_BYTES + len(message)
            if len(self._streamed) >= STREAMED_AT_ONCE:
                raise BadMessage(GrpcCode.RESOURCE_EXHAUSTED, f"more than {STREAMED_AT_ONCE} messages arrived at once")
            self._streamed.append((call, message))
        if is_last:
            if buffer:
                raise BadMessage(GrpcCode.INTERNAL, f"the last message of the {call.method} request is incomplete")
            del self._streaming[call._id]
            self._streamed.append((call, None))

    def _drop_buffer(self, call: Call) -> None:
        if call._buffer is not None:
            self._incomplete_bytes -= len(call._buffer)
            call._buffer = None
            self._large.remove(call._id)

    # ---------------------------------------------------------------------------------------------------- ending calls

    def forget(self, call: Call) -> None:
        """Mark a call as done, and release what it holds."""
        call.is_done = True
        call.on_cancel = call.on_message = None  # they usually refer back to the call, which would need the collector
        stream_id = call._id
        del self._calls[stream_id]
        self._ending.add(stream_id)
        if stream_id in self._receiving or stream_id in self._streaming:
            self._receiving.pop(stream_id, None)
            self._streaming.pop(stream_id, None)
            self._drop_buffer(call)
            self._ended_early.add(stream_id)

    def on_stream_closed(self, stream_id: int) -> None:
        if stream_id in self._calls:
            self._calls[stream_id].cancel(GrpcCode.CANCELLED)
        self._ending.discard(stream_id)
        if self._ended_early:
            self._ended_early.discard(stream_id)

    def await_arrival(self, call: Call, first_message: bytes) -> None:
        arrivals = self._arrivals
        arrivals.note_response(call._id, call.headers, call.body, first_message, call.deadline or math.inf)
        if arrivals.unread and arrivals.ping_at == math.inf:
            arrivals.ping_at = self._server.monotonic() + PING_AFTER_S
            self._server.wake_by(arrivals.ping_at)

    def on_reset(self, stream_id: int) -> None:
        self.lost_responses += self._arrivals.note_reset(stream_id)

    def on_ping_answered(self) -> None:
        for headers, request in self._arrivals.answered(self.connection.last_activity):
            call = _Confirmation(self, 0, headers)
            call.method, call.body = CONFIRM, request
            self._ready.append(call)

    def expire(self, now: float) -> float:
        """End the calls whose deadline has passed, send any PING that is due, and return when to check again."""
        if self._arrivals.ping_at <= now:
            self.flush()
            self._arrivals.ping(now)
            self.flush()
        if self.is_authenticated and len(self._calls) > len(self._receiving):
            self.connection.last_activity = now  # a client that waits for a response is not idle
        if self._next_deadline <= now:
            deadlines = [(call, call.deadline) for call in self._calls.values() if call.deadline is not None]
            self._next_deadline = min((deadline for _, deadline in deadlines if deadline > now), default=math.inf)
            for call, deadline in deadlines:
                if deadline <= now:
                    call.cancel(GrpcCode.DEADLINE_EXCEEDED, f"the deadline of the {call.method} call has passed")
            self.flush()
            if any(deadline <= now for _, deadline in deadlines):
                self._server.on_read_done()
        return min(self._next_deadline, self._arrivals.ping_at)

    # --------------------------------------------------------------------------------------------- sending and closing

    def flush(self) -> None:
        """Send the buffered responses, as far as flow control and the socket allow. Never blocks or raises."""
        connection, http2 = self.connection, self.http2
        if connection.closed_reason is not None:
            return
        data = http2.output()
        if self._ended_early:
            for stream_id in [each for each in self._ended_early if not http2.blocked_bytes(each)]:
                self._ended_early.discard(stream_id)
                http2.reset(stream_id)
            data += http2.output()
        if data:
            connection.write(data)
            connection.flush()
        if http2.error is not None:
            self._server.log.warning("connection closed: bad bytes", peer=self.peer_text, reason=http2.error)
            self.close(http2.error)
        elif (blocked := http2.blocked_bytes()) > self._server.limits.outbox_close_bytes:
            self.close(f"peer does not read: {blocked} bytes wait for it")
        elif blocked or self._blocked.nbytes:
            blocked += blocked and ENDING_BYTES * len(self._ending)
            self._blocked.update(blocked, made_progress=blocked < self._blocked.nbytes)

    def go_away(self) -> None:
        """Tell the client to use another connection for new calls. Calls in progress continue."""
        self.http2.go_away()
        self.flush()

    def close(self, reason: str) -> None:
        """Close the connection immediately. Its calls are cancelled afterwards, in the connection's own task."""
        self.connection.close(reason)
        for share in (self._unauthenticated, self._unfinished, self._blocked):
            share.update(0, made_progress=False)
        for call in self._receiving.values():
            call._buffer = None

    def cancel_calls(self) -> None:
        """Cancel every call of a closed connection, and free its requests and responses."""
        self.http2.release()
        for call in list(self._calls.values()):
            call.cancel(GrpcCode.CANCELLED)
        self._ready, self._streamed, self._ending, self._ended_early = [], [], set(), set()


class _LargeRequests:
    """Lets a few large requests of one connection arrive at full speed, and pauses the others with flow control.

    Clients interleave their streams, so that otherwise all of their large requests would be in memory at once.
    """

    __slots__ = ("_arriving", "_http2", "_paused")

    def __init__(self, http2: Http2) -> None:
        self._http2 = http2
        self._arriving: dict[int, int] = {}
        """The size of each request that may continue, by stream id."""
        self._paused: dict[int, int] = {}

    def add(self, stream_id: int, size: int) -> None:
        if stream_id not in self._arriving and stream_id not in self._paused:
            self._paused[stream_id] = size
            self._resume()
            if stream_id in self._paused:
                self._http2.set_window(stream_id, 0)

    def remove(self, stream_id: int) -> None:
        if self._arriving.pop(stream_id, 0) or self._paused.pop(stream_id, 0):
            self._resume()

    def _resume(self) -> None:
        while self._paused and sum(self._arriving.values()) < LARGE_BYTES_AT_ONCE:
            stream_id = next(iter(self._paused))
            size = self._arriving[stream_id] = self._paused.pop(stream_id)
            self._http2.set_window(stream_id, size)


class _Share:
    """The bytes that one connection holds of a server-wide memory budget. The budget may close the connection."""

    __slots__ = ("_budget", "_owner", "nbytes")

    def __init__(self, owner: GrpcConnection, budget: Backlog) -> None:
        self._owner = owner
        self._budget = budget
        self.nbytes = 0

    @property
    def turn(self) -> str:
        return self._owner.connection.turn

    def update(self, nbytes: int, *, made_progress: bool) -> None:
        self.nbytes = 0 if self._owner.is_closed else nbytes
        if self.nbytes:
            connection = self._owner.connection
            self._budget.hold(self, nbytes, connection.last_activity, made_progress=made_progress, user=connection.user)
        else:
            self._budget.release(self)

    def close(self, reason: str) -> None:
        self._owner.close(reason)


def _seconds_of(timeout: bytes) -> float:
    """Parse the value of a grpc-timeout header. Raises BadMessage."""
    digits = timeout[:-1]
    if digits.isdigit() and len(digits) <= _TIMEOUT_DIGITS_MAX and timeout[-1] in _TIMEOUT_UNITS:
        return int(digits) * _TIMEOUT_UNITS[timeout[-1]]
    raise BadMessage(GrpcCode.INTERNAL, "the grpc-timeout header must be a number followed by H, M, S, m, u or n")


class GrpcServer:
    """Serves the gRPC connections that `quorate.remoting.server.serve` hands over, and enforces their deadlines."""

    def __init__(self, handler: CallHandler, resources: ServerResources) -> None:
        self.handler = handler
        self.on_read_done = handler.on_read_done
        self.streaming_methods = handler.streaming_methods
        self.log = resources.log
        self.limits = resources.limits
        self.backlog = resources.backlog
        self.unauthenticated = resources.unauthenticated
        self.unfinished = resources.unfinished
        self.slices = resources.slices
        self.monotonic = resources.clock.monotonic
        self._clock = resources.clock
        self._boundaries = resources.boundaries
        self._connections: dict[GrpcConnection, None] = {}
        self._wake_at = self._clock.monotonic()
        self._woken = trio.Event()

    @asynccontextmanager
    async def open(self, connection: Connection) -> AsyncIterator[GrpcConnection]:
        """Serve gRPC on `connection` while the caller reads from it. Afterwards, close it and cancel its calls."""
        opened = GrpcConnection(self, connection)
        self.handler.on_open(opened)
        self._connections[opened] = None
        try:
            yield opened
            self.slices.begin(self.monotonic())
            if opened.open_calls and self.slices.spent > HARD_LIMIT_S:  # a process closes all its connections at once
                await self.slices.wait(connection.turn)
        finally:
            began = self.monotonic()
            del self._connections[opened]
            opened.close("server stopped")
            opened.cancel_calls()
            self.handler.on_close(opened)
            self.slices.spent += self.monotonic() - began

    def wake_by(self, deadline: float) -> None:
        """Make sure that the server looks for expired calls at the monotonic time `deadline`."""
        if deadline < self._wake_at:
            self._wake_at = deadline
            self._woken.set()

    async def run(self) -> None:
        """End the calls whose deadline has passed, until cancelled."""
        clock = self._clock
        while True:
            now = clock.monotonic()
            if now >= self._wake_at:
                self._wake_at = now + self.limits.idle_s / 4
                for connection in list(self._connections):
                    if clock.monotonic() - now > SOFT_LIMIT_S:
                        await trio.lowlevel.checkpoint()
                        now = clock.monotonic()
                    if connection in self._connections:
                        with self._boundaries.connection(connection.peer_text, connection.close):
                            self.wake_by(connection.expire(now))
                await clock.sleep(DEADLINE_STEP_S)
            self._woken = trio.Event()
            with clock.move_on_at(max(self._wake_at, now + DEADLINE_STEP_S)):
                await self._woken.wait()
