"""HTTP/2 without I/O, and gRPC's message framing on top of it. No other module imports `ngh2`."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum
from typing import Any, Final, Protocol

import ngh2
from ngh2 import DataReceived, RequestReceived, StreamClosed

from quorate._limits import GRPC_READ_EVENTS
from quorate.runtime.env import Buffer

SERVICE_PATH: Final = b"/apache.rocketmq.v2.MessagingService/"
"""The path of a call is this prefix followed by the name of the RPC."""
STREAMS_MAX: Final = 1024
"""The most calls in progress on one connection. Clients queue further calls."""
HEADER_BYTES_MAX: Final = 16_384
HEADERS_MAX: Final = 128
STREAM_WINDOW_BYTES: Final = 131_072
"""The initial flow-control window of a stream. The server widens it for a larger request, as memory allows."""
CONNECTION_WINDOW_BYTES: Final = 16 * 1_048_576
"""HTTP/2's default of 64 KiB would let a client send only that much per round trip."""
RESETS_MAX: Final = (2 * STREAMS_MAX, 256)
"""How many streams a client may reset at once, and per second after that."""
UNANSWERED_PINGS_MAX: Final = 256
"""The most PING and SETTINGS frames in one read. Each needs an acknowledgement."""

MESSAGE_PREFIX: Final = struct.Struct(">BI")
"""The bytes before each gRPC message: a flag for compression, and the message's length."""
PREFIX_BYTES: Final = MESSAGE_PREFIX.size

type Headers = Sequence[tuple[bytes, bytes]]

_CONFIGURATION: Final = ngh2.Configuration(
    max_inbound_header_list_size=HEADER_BYTES_MAX,
    max_inbound_header_count=HEADERS_MAX,
    max_outbound_ack=UNANSWERED_PINGS_MAX,
    stream_reset_rate_limit=RESETS_MAX,
)
_UNSTARTED: Final = ngh2.Connection(ngh2.Role.SERVER)
_PIECE_BYTES: Final = 65_536
_READ_PING: Final = b"has read"
_SETTINGS: Final = {
    ngh2.Setting.MAX_CONCURRENT_STREAMS: STREAMS_MAX,
    ngh2.Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW_BYTES,
    ngh2.Setting.MAX_HEADER_LIST_SIZE: HEADER_BYTES_MAX,
}


class GrpcCode(IntEnum):
    """The gRPC status codes with which a call can end. RocketMQ's own status is a field of the response message."""

    OK = 0
    CANCELLED = 1
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class BadMessage(Exception):
    """The bytes of one stream are not acceptable gRPC messages. The call must end with `code`."""

    def __init__(self, code: GrpcCode, text: str) -> None:
        super().__init__(text)
        self.code = code


def frame_message(message: bytes) -> bytes:
    """Return `message` with gRPC's length prefix."""
    return MESSAGE_PREFIX.pack(0, len(message)) + message


def message_size(buffer: bytearray, bytes_max: int) -> int | None:
    """Return the length of the gRPC message with which `buffer` begins, or None if its prefix is incomplete.

    Raises BadMessage if the message is compressed or longer than `bytes_max`.
    """
    if len(buffer) < PREFIX_BYTES:
        return None
    is_compressed, size = MESSAGE_PREFIX.unpack_from(buffer)
    if is_compressed:
        raise BadMessage(GrpcCode.UNIMPLEMENTED, "compressed gRPC messages are not supported; turn compression off")
    if size > bytes_max:
        raise BadMessage(GrpcCode.RESOURCE_EXHAUSTED, f"the message has {size} bytes, and the limit is {bytes_max}")
    return int(size)


def take_message(buffer: bytearray, bytes_max: int) -> bytes | None:
    """Remove the first gRPC message from `buffer` and return it, or None if it is incomplete. Raises BadMessage."""
    size = message_size(buffer, bytes_max)
    if size is None or len(buffer) < PREFIX_BYTES + size:
        return None
    message = bytes(memoryview(buffer)[PREFIX_BYTES : PREFIX_BYTES + size])
    del buffer[: PREFIX_BYTES + size]
    return message


class StreamListener(Protocol):
    """Receives what arrives on the streams of one connection. `is_last` means that the peer has ended its side."""

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool, /) -> None:
        """Handle the headers of a request or response. A client also receives the trailers here."""

    def on_data(self, stream_id: int, data: bytes, is_last: bool, /) -> None: ...

    def on_stream_closed(self, stream_id: int, /) -> None:
        """Forget a stream that both sides have ended, or that either side has reset or refused."""

    def on_reset(self, stream_id: int, /) -> None:
        """Note that the peer has reset a stream, which this side may have ended before."""
        return

    def on_ping_answered(self) -> None:
        """Note that the peer has read everything that was sent before `Http2.ping`."""
        return


class Http2:
    """One side of an HTTP/2 connection. Pass received bytes to `receive`, and send what `output` returns.

    Sending on a stream that has closed does nothing, because the peer may reset a stream at any time.
    """

    __slots__ = ("_engine", "_is_client", "_is_going_away", "_listener", "error", "has_ended")

    def __init__(self, listener: StreamListener, *, is_client: bool = False) -> None:
        self._listener = listener
        self._is_client = is_client
        self._is_going_away = False
        self.has_ended = False
        """True once the connection is over: after an error, or after GOAWAY and the end of the last stream."""
        self.error: str | None = None
        """Why the connection has failed, or None. The caller sends the last `output` and closes the connection."""
        self._engine = ngh2.Connection(ngh2.Role.CLIENT if is_client else ngh2.Role.SERVER, _CONFIGURATION)
        self._engine.initiate_connection(_SETTINGS)
        self._engine.set_local_window_size(CONNECTION_WINDOW_BYTES)

    def receive(self, data: Buffer) -> None:
        """Process bytes from the peer, and call the listener. Bad input sets `error`."""
        view, events = memoryview(data), 0
        for start in range(0, len(view), _PIECE_BYTES):
            if events > GRPC_READ_EVENTS and not self._is_client:
                self._fail(f"more frames at once than the limit of {GRPC_READ_EVENTS}")
            if self.has_ended:
                return
            try:
                self._engine.receive_data(view[start : start + _PIECE_BYTES])
            except ngh2.NGH2Error as error:
                self._fail(str(error))
            else:
                events += self._dispatch()

    def output(self) -> bytes:
        """Return the bytes to send to the peer now. This may call the listener's `on_stream_closed`."""
        if self.has_ended:
            return b""
        try:
            data = self._engine.data_to_send()
        except ngh2.NGH2Error as error:
            self._fail(str(error))
            return b""
        self._dispatch()
        return data

    def _dispatch(self) -> int:
        """Pass the new events to the listener, and return their number."""
        listener, events = self._listener, self._engine.events()
        event: Any
        for event in events:
            kind = type(event)
            if kind is StreamClosed:
                listener.on_stream_closed(event.stream_id)
            elif kind is DataReceived:
                listener.on_data(event.stream_id, event.data, event.end_stream)
            elif kind is RequestReceived or kind is ngh2.ResponseReceived:
                listener.on_headers(event.stream_id, event.headers, event.end_stream)
            elif kind is ngh2.TrailersReceived:
                if self._is_client:
                    listener.on_headers(event.stream_id, event.headers, True)
                else:
                    listener.on_data(event.stream_id, b"", True)
            elif kind is ngh2.StreamReset:
                listener.on_reset(event.stream_id)
            elif kind is ngh2.PingAcknowledged and event.opaque_data == _READ_PING:
                listener.on_ping_answered()
            elif kind is ngh2.PingAcknowledged and self._is_going_away:
                self._is_going_away = False
                with suppress(ngh2.NGH2Error):
                    self._engine.send_goaway()
            elif kind is ngh2.ConnectionClosed:
                self.has_ended = True
                if event.error_code:
                    self._fail(f"error {event.error_code} {event.debug_data[:100].decode('ascii', 'replace')}".strip())
        return len(events)

    def _fail(self, reason: str) -> None:
        self.has_ended = True
        self.error = f"HTTP/2: {reason}"

    def release(self) -> None:
        """Free the streams of a closed connection now. Its listener refers back to it, so it is freed much later."""
        self.has_ended, self._engine = True, _UNSTARTED

    def blocked_bytes(self, stream_id: int | None = None) -> int:
        """Return how many bytes of one stream, or of all, wait for the peer to open its flow-control window."""
        return self._engine.queued_body_size(stream_id)

    def set_window(self, stream_id: int, nbytes: int) -> None:
        """Set a stream's receive window. With 0, the peer must pause once it has used the credit that it has."""
        with suppress(ngh2.StreamUnavailableError, ngh2.ConnectionStateError):
            self._engine.set_local_window_size(nbytes, stream_id=stream_id)

    def respond(self, stream_id: int, headers: Headers | None, data: bytes, trailers: Headers | None) -> None:
        """Queue the given parts of a response. `trailers` end the stream."""
        engine = self._engine
        try:
            if headers is not None:
                engine.send_response(stream_id, headers)
            if data:
                engine.send_data(stream_id, data)
            if trailers is not None:
                engine.send_trailers(stream_id, trailers)
        except ngh2.StreamProtocolError, ngh2.ConnectionStateError:
            return

    def respond_without_body(self, stream_id: int, headers: Headers) -> None:
        """Queue a response that consists only of headers, and end the stream."""
        with suppress(ngh2.StreamProtocolError, ngh2.ConnectionStateError):
            self._engine.send_response(stream_id, headers, end_stream=True)

    @property
    def can_request(self) -> bool:
        """Whether a client can start another request. False after GOAWAY or an error."""
        return not self.has_ended and self._engine.can_send_request

    def request(self, headers: Headers, data: bytes) -> int:
        """Queue a client's whole request, and return its stream id. Check `can_request` first."""
        stream_id = self._engine.send_request(headers)
        self._engine.send_data(stream_id, data, end_stream=True)
        return stream_id

    def reset(self, stream_id: int) -> None:
        """Close a stream, and drop its unsent data. A client thereby cancels its call, and a server stops a request."""
        with suppress(ngh2.ConnectionStateError):
            self._engine.reset_stream(stream_id, ngh2.ErrorCode.CANCEL if self._is_client else ngh2.ErrorCode.NO_ERROR)

    def ping(self) -> None:
        """Queue a PING. It overtakes the responses that `output` has not returned yet."""
        with suppress(ngh2.ConnectionStateError):
            self._engine.ping(_READ_PING)

    def go_away(self) -> None:
        """Tell the client to start no more streams. Those that it has started are still served.

        The final GOAWAY follows one round trip later, so that requests which are already in flight are not refused.
        """
        with suppress(ngh2.ConnectionStateError):
            self._engine.send_shutdown_notice()
            self._engine.ping()
            self._is_going_away = True
