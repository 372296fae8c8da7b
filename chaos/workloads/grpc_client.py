"""A small gRPC client that connects, signs and fails over as RocketMQ's stock gRPC clients do."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import trio
from attrs import Factory, define

from quorate import Credentials
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import CONFIRM
from quorate.grpc.clients import JAVA
from quorate.grpc.http2 import (
    SERVICE_PATH,
    BadMessage,
    GrpcCode,
    Headers,
    Http2,
    StreamListener,
    frame_message,
    take_message,
)
from quorate.grpc.routes import Address
from quorate.grpc.signature import AUTHORIZATION, CLIENT_ID, DATE, LANGUAGE, sign
from quorate.runtime.env import Env, Stream
from quorate.runtime.tls.net import client_net

TIMEOUT_S: Final = 3.0
"""The default deadline of a call in the stock clients."""
DIAL_S: Final = 1.0
_RESPONSES: Final = {"Telemetry": pb.TelemetryCommand, CONFIRM: pb.ReceiveMessageResponse}
RESPONSE_BYTES_MAX: Final = 32 << 20


class CallFailed(Exception):
    """A call has ended without a response. It may or may not have taken effect."""


class TimedOut(CallFailed):
    """A call has reached its deadline."""


@define(eq=False)
class _Call:
    """The state of a call whose response has not ended yet."""

    received: bytearray = Factory(bytearray)
    problem: str | None = "the stream was closed"
    """Why the call has failed, or None once it has ended with the gRPC status OK."""
    is_expired: bool = False
    ended: trio.Event = Factory(trio.Event)


class _Connection(StreamListener):
    """One HTTP/2 connection, which carries any number of calls at once."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._http2 = Http2(self, is_client=True)
        self._calls: dict[int, _Call] = {}
        self._has_output = trio.Event()
        self._is_closed = False

    @property
    def is_usable(self) -> bool:
        return not self._is_closed and self._http2.can_request

    async def call(self, headers: Headers, request: bytes) -> bytearray:
        """Make a call, and return the bytes of its response. Raises CallFailed. Cancelling resets the stream."""
        stream_id = self._http2.request(headers, frame_message(request))
        call = self._calls[stream_id] = _Call()
        self._has_output.set()
        try:
            await call.ended.wait()
        finally:
            del self._calls[stream_id]
            if not call.ended.is_set():
                self._http2.reset(stream_id)
                self._has_output.set()
        if call.problem is not None:
            raise (TimedOut if call.is_expired else CallFailed)(call.problem)
        return call.received

    def on_headers(self, stream_id: int, headers: Headers, is_last: bool, /) -> None:
        fields = dict(headers)
        if is_last and (call := self._calls.get(stream_id)) is not None:
            status = fields.get(b"grpc-status")
            call.is_expired = status == b"%d" % GrpcCode.DEADLINE_EXCEEDED
            call.problem = None if status == b"0" else f"gRPC status {status!r}: {fields.get(b'grpc-message')!r}"

    def on_data(self, stream_id: int, data: bytes, _is_last: bool, /) -> None:
        if (call := self._calls.get(stream_id)) is not None:
            call.received += data

    def on_stream_closed(self, stream_id: int, /) -> None:
        if (call := self._calls.get(stream_id)) is not None:
            call.ended.set()

    async def run(self) -> None:
        """Send and receive until the connection ends, and then fail the calls that are still open."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, nursery.cancel_scope)
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    while not self._http2.has_ended and (data := await self._stream.receive_some()):
                        self._http2.receive(data)
                        self._has_output.set()
                nursery.cancel_scope.cancel()
        finally:
            self._is_closed = True
            self._stream.abort()
            for call in self._calls.values():
                call.ended.set()

    async def _write(self, reading: trio.CancelScope) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while not self._http2.has_ended:
                await self._has_output.wait()
                self._has_output = trio.Event()
                if data := self._http2.output():
                    await self._stream.send_parts([data])
        reading.cancel()


class GrpcClient:
    """Makes calls under one client id. The tasks of its connections run in `nursery`.

    As in the stock clients, a set of endpoints has one connection, to the first of its addresses that accepts one. The
    client moves to another address only when that connection ends.
    """

    def __init__(self, env: Env, credentials: Credentials, name: str, nursery: trio.Nursery) -> None:
        self._clock = env.clock
        self._net = env.net if credentials.tls is None else client_net(env.net, credentials.tls)
        self._credentials = credentials
        self._nursery = nursery
        self._client_id = f"{env.ids.host}@{env.ids.pid}@{name}".encode()
        self._connections: dict[tuple[Address, ...], _Connection] = {}
        self._dialling = trio.Lock()
        self.language = JAVA
        self.failures = 0
        """The number of calls without a response, and of connections that had to be opened."""
        self.host = ""
        """The host of the newest connection."""

    async def call(
        self, endpoints: Sequence[Address], method: str, request: Any, timeout: float = TIMEOUT_S
    ) -> list[Any]:
        """Call the RPC `method`, and return its one or more response messages. Raises CallFailed."""
        with self._clock.move_on_after(timeout):
            connection = await self._connection_to(tuple(endpoints))
            received = await connection.call(self._headers(method, timeout), request.SerializeToString())
            responses, kind = [], _RESPONSES.get(method) or getattr(pb, f"{method}Response")
            try:
                while (message := take_message(received, RESPONSE_BYTES_MAX)) is not None:
                    responses.append(kind.FromString(message))
            except BadMessage as error:
                raise CallFailed(f"the response to {method} is invalid: {error}") from error
            if responses:
                return responses
        self.failures += 1
        raise TimedOut(f"{method} got no response within {timeout:g} s")

    async def _connection_to(self, endpoints: tuple[Address, ...]) -> _Connection:
        async with self._dialling:
            connection = self._connections.get(endpoints)
            if connection is not None and connection.is_usable:
                return connection
            self.failures += 1
            problems = []
            for host, port in endpoints:
                try:
                    stream = await self._net.dial(host, port, timeout=DIAL_S)
                except (OSError, trio.TooSlowError) as error:
                    problems.append(f"{host}:{port}: {error}")
                else:
                    connection = self._connections[endpoints] = _Connection(stream)
                    self._nursery.start_soon(connection.run)
                    self.host = host
                    return connection
        raise CallFailed(f"cannot connect to {'; '.join(problems)}")

    def _headers(self, method: str, timeout: float) -> Headers:
        keys = self._credentials
        date = pb.Timestamp(seconds=self._clock.wall_ms() // 1000).ToJsonString().encode()
        headers = [
            (b":method", b"POST"),
            (b":scheme", b"http" if keys.tls is None else b"https"),
            (b":path", SERVICE_PATH + method.encode()),
            (b":authority", b"chaos"),
            (b"content-type", b"application/grpc"),
            (b"te", b"trailers"),
            (b"grpc-timeout", b"%dm" % (timeout * 1000)),
            (CLIENT_ID, self._client_id),
            (LANGUAGE, self.language.encode()),
            (DATE, date),
        ]
        if keys.access_key is not None and keys.secret_key is not None:
            headers.append((AUTHORIZATION, sign(keys.access_key, keys.secret_key, date).authorization))
        return headers


def addresses_of(queue: Any) -> list[Address]:
    """Return the addresses that serve a `pb.MessageQueue`."""
    return [(address.host, address.port) for address in queue.broker.endpoints.addresses]
