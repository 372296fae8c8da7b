"""The remoting client: a pool of outgoing connections, which reconnect with backoff.

It also handles the requests that brokers send to the client over these connections.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio
from attrs import frozen

from quorate.remoting.codes import VERSION, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Asked, Connection, Limits, Log
from quorate.remoting.errors import ConnectFailed, ConnectionLost, RemoteProtocolError, RemotingError, ResponseError
from quorate.remoting.frames import FrameReader, RefusedFrame, decode_frame
from quorate.runtime.env import Env, Stream
from quorate.runtime.hosts import is_host, split_address
from quorate.runtime.net import CONNECT_TIMEOUT_S, HandshakeRefused

InboundHandler = Callable[[Connection, Command], bytes | None]
"""The type of a callback that handles a request sent by a broker to this client.

It returns the encoded response, or None if no response is to be sent now.
"""


def parse_address(address: str) -> tuple[str, int]:
    """Split "host:port" or "[IPv6]:port" into host and port. Raises ValueError."""
    host, port = split_address(address)
    if not is_host(host) or not port.isdecimal() or not 0 < int(port) < 65_536:
        raise ValueError(f"an address is host:port, not {address!r}")
    return host, int(port)


@frozen
class DialFailure:
    """Records why and since when an address is unreachable. Times are monotonic seconds."""

    reason: str
    since: float
    """Time of the first failure after the last success."""
    at: float
    """Time of the most recent failure."""
    is_certificate: bool = False
    """Whether the TLS handshake failed because of a certificate, so that retrying soon will not help."""


class _Slot:
    """The pool's state for one address: the open connection, a connection attempt in progress, or the last failure."""

    __slots__ = ("connection", "dialling", "failure", "key", "pause_s")

    def __init__(self, key: str) -> None:
        self.key = key
        self.connection: Connection | None = None
        self.dialling: trio.Event | None = None
        self.failure: DialFailure | None = None
        self.pause_s = 0.0


class RemotingClient:
    """Sends requests to any number of servers, over one connection each. Use `open_client`, or start `run` as a task.

    After a failed dial, requests to that address fail immediately for a backoff period that doubles from
    `backoff_min_s` to `backoff_max_s`. This keeps a retry loop from causing a reconnect storm.

    `sign` is called with each outgoing request, and adds a signature to its header fields. `on_connect` is awaited with
    the address and each new connection, before anyone else may use that connection. If it raises RemotingError, the
    dial fails.

    If a server closes a connection without ever responding, the text `silence_hint` is added to the error message.
    """

    def __init__(
        self,
        env: Env,
        *,
        log: Log,
        on_request: InboundHandler | None = None,
        on_lost: Callable[[str, Connection], None] | None = None,
        sign: Callable[[Command], None] | None = None,
        on_connect: Callable[[str, Connection], Awaitable[None]] | None = None,
        silence_hint: str | None = None,
        limits: Limits | None = None,
        language: str = "PYTHON",
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        backoff_min_s: float = 0.02,
        backoff_max_s: float = 1.0,
        addresses_limit: int = 1_000,
    ) -> None:
        self._env = env
        self.net = env.net
        self._log = log
        self._on_request = on_request
        self._on_lost = on_lost
        self.sign = sign
        self._on_connect = on_connect
        self._closed_unheard = "closed by peer" + (f" without any response ({silence_hint})" if silence_hint else "")
        self._limits = limits or Limits()
        self._language = language
        self._connect_timeout_s = connect_timeout_s
        self._backoff_min_s = backoff_min_s
        self._backoff_max_s = backoff_max_s
        self._addresses_limit = addresses_limit
        self._slots: dict[str, _Slot] = {}
        self._background_dials: set[str] = set()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Run the connections' tasks until cancelled, then close all connections."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await self._close_idle()
            finally:
                self._nursery = None
                for address in list(self._slots):
                    self.close(address, "client stopped")

    def sibling(self, on_lost: Callable[[str, Connection], None], limits: Limits) -> RemotingClient:
        """Return a new pool with the same keys and TLS settings, whose connections are separate from this one's."""
        return RemotingClient(self._env, log=self._log, on_lost=on_lost, sign=self.sign, limits=limits)

    def connection(self, address: str, owner: str = "") -> Connection | None:
        """Return the open connection to `address`, if there is one."""
        slot = self._slots.get(_key(address, owner))
        return slot.connection if slot is not None else None

    def failure(self, address: str) -> DialFailure | None:
        """Return why `address` is unreachable, or None if it is reachable or has not been dialled."""
        slot = self._slots.get(address)
        return slot.failure if slot is not None else None

    def connected_addresses(self) -> list[str]:
        return [address for address, slot in self._slots.items() if slot.connection is not None]

    def close(self, address: str, reason: str = "closed here") -> None:
        """Close the connection to `address`. Requests in flight raise ConnectionLost."""
        slot = self._slots.pop(address, None)
        if slot is not None and slot.connection is not None:
            slot.connection.close(reason)

    def set_aside(self, address: str) -> Connection | None:
        """Make the next request to `address` dial again. Return the present connection, which the caller must close."""
        slot = self._slots.pop(address, None)
        return slot.connection if slot is not None else None

    async def connect(self, address: str, *, timeout: float | None = None, owner: str = "") -> Connection:
        """Return the connection to "host:port", dialling for at most `timeout` seconds (default 3) if necessary.

        Each `owner` gets a connection of its own. Raises ConnectFailed. Cancel-safe.
        """
        slot = self._slots.get(key := _key(address, owner))
        if slot is not None and slot.connection is not None and not slot.connection.is_closed:
            return slot.connection
        deadline = self._env.clock.monotonic() + (self._connect_timeout_s if timeout is None else timeout)
        while True:
            slot = self._slots.get(key)
            if slot is None:
                slot = self._new_slot(key)
            if slot.connection is not None and not slot.connection.is_closed:
                return slot.connection
            if slot.dialling is None:
                return await self._dial(address, slot, deadline)
            with self._env.clock.move_on_at(deadline):
                await slot.dialling.wait()
                continue
            raise ConnectFailed(f"cannot connect to {address} in time")

    def dial_in_background(self, address: str) -> None:
        """Try to reconnect to an unreachable address in a background task. Call `failure` later to see the outcome."""
        if self._nursery is not None and address not in self._background_dials:
            self._background_dials.add(address)
            self._nursery.start_soon(self._dial_in_background, address)

    async def _dial_in_background(self, address: str) -> None:
        with suppress(ConnectFailed):
            await self.connect(address)
        self._background_dials.discard(address)

    def _new_slot(self, key: str) -> _Slot:
        if len(self._slots) >= self._addresses_limit:
            for other, slot in list(self._slots.items()):
                if slot.connection is None and slot.dialling is None:
                    del self._slots[other]
        slot = self._slots[key] = _Slot(key)
        return slot

    async def _dial(self, address: str, slot: _Slot, deadline: float) -> Connection:
        clock = self._env.clock
        if self._nursery is None:
            raise ConnectFailed(f"cannot connect to {address}: the client is not running")
        now = clock.monotonic()
        if slot.failure is not None and now < slot.failure.at + slot.pause_s:
            await trio.lowlevel.checkpoint()
            raise ConnectFailed(slot.failure.reason)
        try:
            host, port = parse_address(address)
        except ValueError as error:
            raise ConnectFailed(str(error)) from error
        slot.dialling = trio.Event()
        try:
            stream = await self._env.net.dial(host, port, timeout=max(0.001, deadline - now))
        except (OSError, trio.TooSlowError) as error:
            # The errors of `dial` already name the address.
            detail = None if isinstance(error, trio.TooSlowError) else error.strerror
            reason = detail or f"cannot connect to {address}: timed out"
            self._back_off(slot, reason, is_certificate=isinstance(error, HandshakeRefused))
            raise ConnectFailed(reason) from error
        finally:
            slot.dialling.set()
            slot.dialling = None
        if self._nursery is None or self._slots.get(slot.key) is not slot:
            stream.abort()
            raise ConnectFailed(f"cannot connect to {address}: closed meanwhile")
        connection = Connection(self._env, stream, self._limits)
        self._nursery.start_soon(self._run_connection, address, slot, connection, stream)
        if self._on_connect is not None:
            await self._prepare(self._on_connect, address, slot, connection, deadline)
        slot.failure = None
        slot.pause_s = 0.0
        slot.connection = connection
        return connection

    def _back_off(self, slot: _Slot, reason: str, *, is_certificate: bool = False) -> None:
        """Record a failed dial, and double the pause before the next one."""
        failed_at = self._env.clock.monotonic()
        since = slot.failure.since if slot.failure is not None else failed_at
        slot.failure = DialFailure(reason, since, failed_at, is_certificate)
        slot.pause_s = min(self._backoff_max_s, max(self._backoff_min_s, slot.pause_s * 2))

    async def _prepare(
        self,
        on_connect: Callable[[str, Connection], Awaitable[None]],
        address: str,
        slot: _Slot,
        connection: Connection,
        deadline: float,
    ) -> None:
        """Run `on_connect` while other callers wait. On failure, close the connection and raise ConnectFailed."""
        slot.dialling = trio.Event()
        is_ready, detail = False, "timed out"
        try:
            with self._env.clock.move_on_at(deadline):
                await on_connect(address, connection)
                is_ready, detail = self._slots.get(slot.key) is slot and not connection.is_closed, "closed meanwhile"
        except RemotingError as error:
            detail = str(error)
        finally:
            slot.dialling.set()
            slot.dialling = None
            if not is_ready:
                connection.close(detail)
        if not is_ready:
            reason = f"cannot connect to {address}: {detail}"
            self._back_off(slot, reason)
            raise ConnectFailed(reason)

    async def invoke(self, address: str, command: Command, timeout: float) -> Command:
        """Send a request to "host:port" and return the response, even if it has an error code.

        `timeout` includes the time to connect. Raises ConnectFailed if the request was certainly not executed. Raises
        ConnectionLost or RequestTimeout if it may have been executed. Cancel-safe, but the server may still execute a
        cancelled request.
        """
        slot = self._slots.get(address)
        connection = slot.connection if slot is not None else None
        if connection is None or connection.closed_reason is not None:
            started = self._env.clock.monotonic()
            connection = await self.connect(address, timeout=min(timeout, self._connect_timeout_s))
            timeout = max(0.001, timeout - (self._env.clock.monotonic() - started))
        if self.sign is not None:
            self.sign(command)
        return await connection.request(command, timeout)

    async def ask(self, address: str, command: Command, timeout: float, event: trio.Event) -> Asked:
        """Send a request without waiting for its response, and return a handle for the pending request.

        `event` is set when the response arrives or the connection closes. The caller must call `drop` on the handle
        when it stops waiting.

        If a connection is already open, this returns without letting other tasks run. Otherwise it first connects,
        within `timeout` seconds. Raises ConnectFailed or ConnectionLost, in which case nothing was sent. Cancel-safe.
        """
        slot = self._slots.get(address)
        connection = slot.connection if slot is not None else None
        if connection is None or connection.closed_reason is not None:
            connection = await self.connect(address, timeout=min(timeout, self._connect_timeout_s))
        if self.sign is not None:
            self.sign(command)
        return connection.ask(command, event)

    async def invoke_oneway(self, address: str, command: Command, timeout: float = 3.0) -> None:
        """Send a one-way request. Raises ConnectFailed or ConnectionLost. Cancel-safe."""
        connection = await self.connect(address, timeout=timeout)
        await connection.wait_writable()
        if self.sign is not None:
            self.sign(command)
        connection.send_oneway(command)

    def request(self, code: int, ext: Mapping[str, object] | None = None, body: bytes = b"") -> Command:
        """Build a request with the request code `code` and the header fields `ext`.

        Field values are converted to strings, and fields that are None are omitted.
        """
        fields = {
            name: value if isinstance(value, str) else _text(value)
            for name, value in (ext or {}).items()
            if value is not None
        }
        return Command(int(code), 0, 0, VERSION, self._language, None, fields, body)

    async def call(
        self,
        address: str,
        code: int,
        ext: Mapping[str, object] | None = None,
        body: bytes = b"",
        *,
        timeout: float = 3.0,
        accept: tuple[int, ...] = (ResponseCode.SUCCESS,),
    ) -> Command:
        """Build a request, send it and return the response. Raises ResponseError if the response code is not in
        `accept`."""
        response = await self.invoke(address, self.request(code, ext, body), timeout)
        if response.code not in accept:
            raise ResponseError(response.code, response.remark, address)
        return response

    async def _run_connection(self, address: str, slot: _Slot, connection: Connection, stream: Stream) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(connection.run_writer)
                await self._read(slot, connection)
                nursery.cancel_scope.cancel()
        finally:
            connection.close("client stopped")
            if slot.connection is connection:
                slot.connection = None
            if self._on_lost is not None:
                self._on_lost(address, connection)

    async def _read(self, slot: _Slot, connection: Connection) -> None:
        reader = FrameReader(self._limits.frame_bytes)
        monotonic = self._env.clock.monotonic
        has_heard = False
        while True:
            data = await connection.receive()
            if not data:
                # With TLS 1.3, a server rejects a client's certificate only after the client's handshake has ended.
                if not has_heard and "certificate" in (reason := connection.closed_reason or ""):
                    self._back_off(slot, f"cannot connect to {connection.peer_text}: {reason}", is_certificate=True)
                connection.close("closed by peer" if has_heard else self._closed_unheard)
                return
            has_heard = True
            connection.last_activity = connection.heard_at = monotonic()
            try:
                try:
                    frames = reader.parse(data)
                except RefusedFrame as error:
                    for frame in error.frames:
                        self._take(connection, decode_frame(frame))
                    raise
                for frame in frames:
                    self._take(connection, decode_frame(frame))
            except RemoteProtocolError as error:
                self._log.warning("connection closed: bad bytes", peer=connection.peer_text, reason=str(error))
                connection.close(str(error))
                return
            connection.flush()
            if connection.outbox_bytes > self._limits.outbox_bytes:
                await connection.wait_writable()

    def _take(self, connection: Connection, command: Command) -> None:
        if command.is_response:
            connection.deliver(command)
            return
        response: bytes | None = None
        if self._on_request is not None:
            response = self._on_request(connection, command)
        elif not command.is_oneway:
            response = encode_response(
                command,
                ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
                remark=f" request type {command.code} not supported",
            )
        if response is not None and not command.is_oneway:
            connection.write(response)

    async def _close_idle(self) -> None:
        idle_s = self._limits.idle_s
        while True:
            await self._env.clock.sleep(min(5.0, idle_s / 4))
            oldest = self._env.clock.monotonic() - idle_s
            for slot in list(self._slots.values()):
                if slot.connection is not None and slot.connection.last_activity < oldest:
                    slot.connection.close(f"idle for {idle_s:g} s")


def _key(address: str, owner: str) -> str:
    return f"{address} {owner}" if owner else address


def _text(value: object) -> str:
    if value is True:
        return "true"
    if value is False:
        return "false"
    return str(value)


@asynccontextmanager
async def open_client(env: Env, *, log: Log, **options: Any) -> AsyncIterator[RemotingClient]:
    """Run a `RemotingClient` for the duration of an `async with` block. `options` are passed to `RemotingClient`."""
    client = RemotingClient(env, log=log, **options)
    async with trio.open_nursery() as nursery:
        await nursery.start(client.run)
        try:
            yield client
        finally:
            nursery.cancel_scope.cancel()


Client = RemotingClient  # released names
Failure = DialFailure
__all__ = [
    "Client",
    "ConnectFailed",
    "ConnectionLost",
    "InboundHandler",
    "RemotingClient",
    "open_client",
    "parse_address",
]
