"""A minimal gRPC client connection for the load generator, which writes requests as the stock Java client does.

It shares no HTTP/2 code with Quorate's server. It saves CPU by encoding request headers ahead of time, and by decoding
each distinct block of response headers only once.
"""

from __future__ import annotations

import itertools
import os
import struct
import time
import uuid
from collections import deque
from collections.abc import Iterator

import hpack

from benchmarks.harness import wire
from quorate.grpc import messages as pb

CLIENT_VERSION = "5.2.2"
HOST_NAME = "benchmark-host"
TELEMETRY = "Telemetry"
TIMEOUT_S = 15.0
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GO_AWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4
_MAX_STREAMS, _INITIAL_WINDOW = 3, 4
_DEFAULT_WINDOW = 65_535
_WINDOW = 1 << 20
"""The flow control window that the Java client starts with."""
_FRAME = struct.Struct(">IBI")
"""A frame header: the length and the type in one number, then the flags and the stream id."""
_DATA_FRAME = struct.Struct(">IBIxI")
"""A frame header followed by gRPC's message prefix."""
_HEADER_CYCLE = 1024
_DATE_FORMAT = "%Y%m%dT%H%M%SZ"

Completed = tuple[str, bytes, str]
"""A finished call: its method, its response messages with their prefixes, and its gRPC error or an empty string."""


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload


def split_messages(body: bytes) -> Iterator[bytes]:
    """Yield the protobuf messages in the body of a gRPC response."""
    at = 0
    while at < len(body):
        end = at + 5 + int.from_bytes(body[at + 1 : at + 5], "big")
        yield body[at + 5 : end]
        at = end


class RequestHeaders:
    """Encodes the headers of one client's calls. Like the Java client, it uses no Huffman coding."""

    def __init__(self) -> None:
        self._client_id = f"{HOST_NAME}@{os.getpid()}@0@{uuid.uuid4().hex[:10]}"

    def _fields(self, method: str, timeout_s: float, date: str) -> list[tuple[str, str]]:
        request_id = uuid.uuid4()
        # The Java client sends the time that is left of the deadline, so the value differs in every call.
        left_us = int(timeout_s * 1e6) - 100 - request_id.int % 900
        return [
            (":authority", "IPAuthority"),
            (":path", f"/{pb.PACKAGE}.MessagingService/{method}"),
            (":method", "POST"),
            (":scheme", "http"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("user-agent", "grpc-java-netty/1.50.0"),
            ("x-mq-language", "JAVA"),
            ("x-mq-protocol", "v2"),
            ("x-mq-client-version", CLIENT_VERSION),
            ("x-mq-date-time", date),
            ("x-mq-request-id", str(request_id)),
            ("x-mq-client-id", self._client_id),
            ("x-mq-namespace", ""),
            ("grpc-accept-encoding", "gzip"),
            ("grpc-timeout", f"{left_us}u" if left_us < 10**8 else f"{left_us // 10**6}S"),
        ]

    def literal(self, method: str, timeout_s: float) -> bytes:
        """Return a header block that neither reads nor changes the HPACK table, so that it can be sent at any time."""
        fields = self._fields(method, timeout_s, time.strftime(_DATE_FORMAT))
        return b"".join(
            b"\0%c%b%c%b" % (len(name), name.encode(), len(value), value.encode()) for name, value in fields
        )

    def indexed(self, method: str, timeout_s: float) -> Iterator[bytes]:
        """Return endless header blocks that use the HPACK table. A connection must send all of them, in order.

        The blocks form a cycle. The cycle can repeat because its first block refers to no earlier table entry.
        """
        encoder = hpack.Encoder()
        date = time.strftime(_DATE_FORMAT)
        cycle = [encoder.encode(self._fields(method, timeout_s, date), huffman=False) for _ in range(_HEADER_CYCLE)]

        def with_current_date() -> list[bytes]:
            old, new = date.encode(), time.strftime(_DATE_FORMAT).encode()
            return [block.replace(old, new) for block in cycle]

        return itertools.chain.from_iterable(iter(with_current_date, None))


class Channel:
    """One plaintext HTTP/2 connection. Calls are queued until `flush`, and `receive` returns the finished ones.

    :param window: the maximum number of calls in flight; the server's own limit also applies
    """

    def __init__(self, address: str, window: int) -> None:
        self.socket = wire.connect(address, TIMEOUT_S)
        self.unfinished = 0
        """The number of calls that are queued or in flight, not counting the Telemetry stream."""
        self._address = address
        self._window = self._max_streams = window
        self._queued: deque[tuple[str, bytes, bytes]] = deque()
        self._methods: dict[int, str] = {}
        self._bodies: dict[int, bytes] = {}
        self._next_stream = 1
        self._may_send = _DEFAULT_WINDOW
        self._consumed = 0
        self._unparsed = b""
        self._decoder = hpack.Decoder()
        self._errors: dict[bytes, str] = {}
        self._control = [
            _PREFACE,
            _frame(_SETTINGS, 0, 0, struct.pack(">HI", _INITIAL_WINDOW, _WINDOW)),
            _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _WINDOW - _DEFAULT_WINDOW)),
        ]

    def close(self) -> None:
        self.socket.close()

    def open_telemetry(self, headers: bytes, command: bytes) -> bytes:
        """Open the Telemetry stream as the connection's first call, and return the server's reply to `command`.

        :raises wire.WireError: the server ended the stream or the connection
        """
        stream = self._next_stream
        self._next_stream += 2
        self._methods[stream] = TELEMETRY
        self._may_send -= len(command) + 5
        data = _frame(_DATA, 0, stream, struct.pack(">xI", len(command)) + command)
        self._control += [_frame(_HEADERS, _END_HEADERS, stream, headers), data]
        while len(body := self._bodies.get(stream, b"")) < 5 + int.from_bytes(body[1:5], "big"):
            self.flush()
            self.receive()
        return next(split_messages(body))

    def call(self, method: str, headers: bytes, request: bytes) -> None:
        """Queue a call whose request fits into one frame of 16 KiB."""
        self.unfinished += 1
        self._queued.append((method, headers, request))

    def flush(self) -> None:
        """Send as many queued calls as the window and flow control allow, with one write."""
        parts, self._control = self._control, []
        queued, methods, stream, may_send = self._queued, self._methods, self._next_stream, self._may_send
        for _ in range(min(len(queued), self._max_streams - len(methods))):
            size = len(queued[0][2]) + 5
            if size > may_send:
                break
            may_send -= size
            methods[stream], headers, request = queued.popleft()
            head = _FRAME.pack(len(headers) << 8 | _HEADERS, _END_HEADERS, stream)
            parts += (head, headers, _DATA_FRAME.pack(size << 8, _END_STREAM, stream, size - 5), request)
            stream += 2
        self._next_stream, self._may_send = stream, may_send
        if parts:
            self.socket.sendall(b"".join(parts))

    def receive(self) -> list[Completed]:
        """Read from the socket once and return the calls that have finished.

        :raises wire.WireError: the server ended the connection or the Telemetry stream
        """
        data = self.socket.recv(_WINDOW)
        if not data:
            raise wire.WireError(f"{self._address} closed the connection")
        data = self._unparsed + data
        completed: list[Completed] = []
        bodies, methods, errors, unpack = self._bodies, self._methods, self._errors, _FRAME.unpack_from
        at, end, consumed = 0, len(data), self._consumed
        while at + 9 <= end:
            head, flags, stream = unpack(data, at)
            following = at + 9 + (head >> 8)
            if following > end:
                break
            payload = data[at + 9 : following]
            at = following
            kind = head & 255
            if kind == _HEADERS:
                error = errors.get(payload)
                if error is None:
                    error = self._decode_error(payload)
                if flags & _END_STREAM and stream in methods:  # Apache may still respond after a reset.
                    completed.append((methods.pop(stream), bodies.pop(stream, b""), error))
            elif kind == _DATA:
                consumed += head >> 8
                bodies[stream] = bodies[stream] + payload if stream in bodies else payload
            elif kind != _RESET:
                self._on_control(kind, flags, stream, payload)
            elif stream in methods:
                completed.append((methods.pop(stream), bodies.pop(stream, b""), f"stream reset {payload.hex()}"))
        self._unparsed = data[at:]
        if consumed >= _WINDOW // 2:
            self._control.append(_frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", consumed)))
            consumed = 0
        self._consumed = consumed
        if methods.get(1) != TELEMETRY:
            reason = next(error for method, _, error in completed if method == TELEMETRY)
            raise wire.WireError(f"{self._address} ended the Telemetry stream: {reason}")
        self.unfinished -= len(completed)
        return completed

    def _decode_error(self, block: bytes) -> str:
        """Decode a header block, and return an empty string only if it has the gRPC status OK."""
        table = self._decoder.header_table.dynamic_entries
        before = list(table)
        fields = {name.decode(): value.decode() for name, value in self._decoder.decode(block, raw=True)}
        status = fields.get("grpc-status")
        error = "" if status == "0" else f"gRPC status {status!r} {fields.get('grpc-message', '')[:60]!r}"
        if list(table) == before:
            self._errors[block] = error
        else:
            self._errors.clear()  # The same bytes now refer to other table entries.
        return error

    def _on_control(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _WINDOW_UPDATE and stream == 0:
            self._may_send += int.from_bytes(payload, "big")
        elif kind == _SETTINGS and not flags & _ACK:
            settings = dict(struct.iter_unpack(">HI", payload))
            # The Telemetry stream counts against the server's limit, but not against the window.
            self._max_streams = min(self._window + 1, settings.get(_MAX_STREAMS, self._window + 1))
            self._control.append(_frame(_SETTINGS, _ACK, 0, b""))
        elif kind == _PING and not flags & _ACK:
            self._control.append(_frame(_PING, _ACK, 0, payload))
        elif kind == _GO_AWAY:
            raise wire.WireError(f"{self._address} sent GOAWAY {payload[4:8].hex()} {payload[8:100]!r}")
