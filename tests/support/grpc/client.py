"""A gRPC client for tests, on `Env` streams. It uses `h2`, so it shares no HTTP/2 code with the server."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any
from urllib.parse import unquote

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import trio
from hyperframe.frame import GoAwayFrame, PingFrame

from quorate.runtime.env import Env, Stream

HeaderMap = Mapping[Any, Any]
"""Header names and values, as text or bytes. A value of None removes a default header."""

CLIENT_ID = "tester@1@0@test"
CANCELLED, UNAVAILABLE = 1, 14


class GrpcError(Exception):
    """A call has ended with a gRPC status other than OK. A reset is CANCELLED, and a lost connection UNAVAILABLE."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"gRPC status {code}: {text}")
        self.code = code
        self.text = text


def framed(message: Any) -> bytes:
    """Return a protobuf message, or its bytes, with gRPC's length prefix."""
    data = message if isinstance(message, bytes) else message.SerializeToString()
    return b"\0" + len(data).to_bytes(4) + data


class ClientStream:
    """One call. If its request messages are protobuf objects, responses are decoded. Otherwise they are bytes."""

    def __init__(self, client: GrpcClient, stream_id: int, method: str) -> None:
        self.id = stream_id
        self.status: tuple[int, str] | None = None
        """The gRPC status code and text, once the call has ended."""
        self.unsent = bytearray()
        self.must_end = False
        self.received = bytearray()
        self._client = client
        self._method = method
        self._response_class: Any = None

    def send(self, message: Any, *, end: bool = False) -> None:
        """Queue a request message, which is a protobuf object or bytes."""
        if not isinstance(message, bytes):
            self._response_class = _response_class(self._method, message)
        self.send_raw(framed(message), end=end)

    def send_raw(self, data: bytes, *, end: bool = False) -> None:
        """Queue bytes without adding a length prefix."""
        self.unsent += data
        self.must_end = end
        self._client.notify()

    def end(self) -> None:
        """End the request."""
        self.send_raw(b"", end=True)

    def cancel(self) -> None:
        """Reset the stream."""
        if self.status is None:
            self.status = CANCELLED, "cancelled by the client"
            with suppress(h2.exceptions.ProtocolError):
                self._client.h2.reset_stream(self.id, 8)
            self._client.notify()

    async def receive(self) -> Any:
        """Return the next response message, or None once the call has ended with OK. Raises GrpcError."""
        while len(self.received) < (end := 5 + int.from_bytes(self.received[1:5])):
            if self.status is not None:
                if self.status[0]:
                    raise GrpcError(*self.status)
                return None
            await self._client.changed()
        data = bytes(self.received[5:end])
        del self.received[:end]
        return data if self._response_class is None else self._response_class.FromString(data)

    async def responses(self) -> list[Any]:
        """Wait for the end of the call, and return its remaining messages. Raises GrpcError."""
        messages = []
        while (message := await self.receive()) is not None:
            messages.append(message)
        return messages


def _response_class(method: str, request: Any) -> Any:
    from quorate.grpc import messages  # tests of the transport need no protobuf

    name = "ReceiveMessage" if method == "ConfirmReceive" else method
    return type(request) if method == "Telemetry" else getattr(messages, f"{name}Response")


class GrpcClient:
    """One connection to a gRPC server. Start `run` as a task, or use `connect`. `headers` are sent with every call."""

    def __init__(self, stream: Stream, headers: HeaderMap | None = None) -> None:
        self.stream = stream
        self.headers = {"x-mq-client-id": CLIENT_ID, "x-mq-language": "JAVA", **_as_text(headers)}
        self.is_closed = False
        self.goaways: list[int] = []
        """The error code of each GOAWAY frame received."""
        self.opens_window = True
        """Whether received data is acknowledged. If not, flow control soon stops the server."""
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(validate_outbound_headers=False))
        # h2 rejects every frame after a GOAWAY, although the calls in progress may continue.
        self.h2._frame_dispatch_table[GoAwayFrame] = self._on_goaway
        self.h2.initiate_connection()
        self._streams: dict[int, ClientStream] = {}
        self._changed = trio.Event()

    async def call(
        self, method: str, request: Any, *, headers: HeaderMap | None = None, timeout: float | None = None
    ) -> list[Any]:
        """Make a call, and return its response messages. Raises GrpcError. Cancelling the task resets the stream.

        `timeout` is sent as the call's deadline, which only the server enforces.
        """
        stream = self.start(method, request, headers=headers, timeout=timeout)
        try:
            return await stream.responses()
        finally:
            stream.cancel()

    def start(
        self, method: str, request: Any, *, headers: HeaderMap | None = None, timeout: float | None = None
    ) -> ClientStream:
        """Send a whole request without waiting. Calls that start without an await between them share one write."""
        stream = self.open(method, headers=headers, timeout=timeout)
        stream.send(request, end=True)
        return stream

    def open(self, method: str, *, headers: HeaderMap | None = None, timeout: float | None = None) -> ClientStream:
        """Start a call, and leave its request open."""
        if self.is_closed:
            raise GrpcError(UNAVAILABLE, "the connection is closed")
        fields = {
            ":method": "POST",
            ":scheme": "http",
            ":path": f"/apache.rocketmq.v2.MessagingService/{method}",
            ":authority": "test",
            "content-type": "application/grpc",
            "te": "trailers",
            "grpc-timeout": None if timeout is None else f"{round(timeout * 1000)}m",
            **_as_text(self.headers),
            **_as_text(headers),
        }
        stream = ClientStream(self, self.h2.get_next_available_stream_id(), method)
        self.h2.send_headers(stream.id, [(name, value) for name, value in fields.items() if value is not None])
        self._streams[stream.id] = stream
        self.notify()
        return stream

    def close(self) -> None:
        """Drop the connection. Open calls end with UNAVAILABLE."""
        self.is_closed = True
        self.stream.abort()
        for stream in self._streams.values():
            stream.status = stream.status or (UNAVAILABLE, "the connection is closed")
        self.notify()

    def notify(self) -> None:
        """Wake the tasks that wait in `changed`, including the one that writes."""
        self._changed.set()
        self._changed = trio.Event()

    async def changed(self) -> None:
        """Wait until something has been queued or received, or the connection has closed."""
        await self._changed.wait()

    def ignore_pings(self) -> None:
        """Make the server doubt that its responses arrive, as if a node on the way were frozen."""
        self.h2._frame_dispatch_table[PingFrame] = lambda _frame: ([], [])

    async def wait_closed(self) -> None:
        while not self.is_closed:
            await self.changed()

    async def run(self) -> None:
        """Send and receive until the connection closes."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write)
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    while data := await self.stream.receive_some():
                        for event in self.h2.receive_data(data):
                            self._on_event(event)
                        self.notify()
                nursery.cancel_scope.cancel()
        finally:
            self.close()

    async def _write(self) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                self._streams = {key: each for key, each in self._streams.items() if each.status is None}
                for stream in self._streams.values():
                    self._send_queued(stream)
                if data := self.h2.data_to_send():
                    await self.stream.send_parts([data])
                else:
                    await self.changed()

    def _send_queued(self, stream: ClientStream) -> None:
        while stream.unsent or stream.must_end:
            size = min(len(stream.unsent), self.h2.local_flow_control_window(stream.id), 16_384)
            if stream.unsent and size <= 0:
                return
            is_last = stream.must_end and size == len(stream.unsent)
            self.h2.send_data(stream.id, bytes(stream.unsent[:size]), end_stream=is_last)
            del stream.unsent[:size]
            stream.must_end = stream.must_end and not is_last

    def _on_goaway(self, frame: GoAwayFrame) -> tuple[list[Any], list[Any]]:
        self.goaways.append(frame.error_code)
        for stream in self._streams.values():
            if stream.id > frame.last_stream_id:
                stream.status = stream.status or (UNAVAILABLE, "refused after GOAWAY")
        return [], []

    def _on_event(self, event: Any) -> None:
        if isinstance(event, h2.events.DataReceived) and self.opens_window:
            self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        stream = self._streams.get(getattr(event, "stream_id", 0))
        if stream is None or stream.status is not None:
            return
        if isinstance(event, h2.events.DataReceived):
            stream.received += event.data
        elif isinstance(event, h2.events.StreamReset):
            stream.status = CANCELLED, f"reset with code {event.error_code}"
        elif isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
            fields: dict[Any, Any] = dict(event.headers)
            if b"grpc-status" in fields:
                stream.status = int(fields[b"grpc-status"]), unquote(fields.get(b"grpc-message", b""))


def _as_text(headers: HeaderMap | None) -> dict[str, Any]:
    return {name.decode() if isinstance(name, bytes) else name: value for name, value in (headers or {}).items()}


@asynccontextmanager
async def connect(env: Env, address: tuple[str, int], headers: HeaderMap | None = None) -> AsyncIterator[GrpcClient]:
    """Connect to a gRPC server for the duration of the block."""
    client = GrpcClient(await env.net.dial(*address), headers)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.run)
        try:
            yield client
        finally:
            client.close()
            nursery.cancel_scope.cancel()
