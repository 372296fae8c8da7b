"""A bidirectional remoting connection: buffered writes with backpressure, and matching of responses to requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

import trio
from attrs import frozen

from quorate._limits import CONNECTIONS, POSTPONED_BYTES, UNAUTHENTICATED_BYTES, UNFINISHED_BYTES, UNSENT_BYTES
from quorate.remoting.codes import FLAG_RESPONSE, FRAME_LIMIT_BYTES
from quorate.remoting.command import Command, encode_command
from quorate.remoting.errors import ConnectionLost, RequestTimeout
from quorate.remoting.frames import Frame, decode_frame, peek_strict_head
from quorate.remoting.outbox import (
    STORED_STEP_BYTES,
    Backlog,
    Mapped,
    Outbox,
    Stored,
    first_parts,
    read_all,
    stored_bytes,
    without_sent,
)
from quorate.remoting.time_slices import HARD_LIMIT_S, TimeSlices
from quorate.runtime.env import Buffer, Env, Stream
from quorate.runtime.net import SocketStream, TcpStream, TlsError, address_text, channel_binding, give_up_after, send_by

NEW_BYTES: Final = 4_096
"""Enough for the first request of a stock client, unless that is a large send."""
NEW_TURN: Final = " "
"""The turn that new connections share. No user's name has a space."""
_JOIN_BELOW_BYTES: Final = 65_536
_STEP_BYTES: Final = 262_144
"""Maximum bytes per write of the background task. Small writes show whether a slow peer is still reading."""
_OPAQUE_MASK: Final = 0x7FFFFFFF


class Log(Protocol):
    """The part of a logger's interface that this package needs."""

    def debug(self, event: str, **fields: Any) -> None: ...
    def info(self, event: str, **fields: Any) -> None: ...
    def warning(self, event: str, **fields: Any) -> None: ...
    def exception(self, event: str, **fields: Any) -> None: ...


@frozen
class Limits:
    """Resource limits for each connection, and for all connections of a server together."""

    frame_bytes: int = FRAME_LIMIT_BYTES
    outbox_bytes: int = 4 * 1024 * 1024
    """Reading from a connection pauses while it has more unsent bytes than this.

    A lower limit applies while the server's connections together hold a lot of unsent data.
    """
    outbox_close_bytes: int = 64 * 1024 * 1024
    """A connection is closed if it has more unsent bytes than this, because its peer reads too slowly."""
    backlog_bytes: int = UNSENT_BYTES
    """Maximum unsent bytes for all connections together.

    Above this limit, the server closes connections, starting with the one whose peer has gone longest without reading.
    """
    unsent_bytes: int = 65_536
    """Maximum unsent bytes in the kernel's socket buffer. Bytes still buffered in this process are not counted."""
    unauthenticated_bytes: int = UNAUTHENTICATED_BYTES
    """Maximum bytes of incomplete frames for all connections together whose `is_authenticated` is False.

    Above this limit, the server closes connections, starting with the one whose frame has been incomplete the longest.
    """
    read_bytes: int = 1_048_576
    idle_s: float = 120.0
    connections: int = CONNECTIONS
    """Above this number, a new connection evicts another (see `quorate.runtime.slots`)."""
    connections_per_address: int | None = None
    """Maximum connections from one IP address. With None, only `connections` applies."""
    unfinished_bytes: int = UNFINISHED_BYTES
    """Like `unauthenticated_bytes`, for the other connections. The one that has been silent the longest is closed."""
    postponed_bytes: int = POSTPONED_BYTES
    """Above this many bytes of requests that wait for the server, it reads less from the users that have many."""


class Asked:
    """A handle for a request that has been sent and awaits its response.

    The caller waits on `event`. It can wait for several requests at once by giving them the same event.
    """

    __slots__ = ("_connection", "_opaque", "event", "response")

    def __init__(self, connection: Connection, opaque: int, event: trio.Event) -> None:
        self._connection = connection
        self._opaque = opaque
        self.event = event
        """Set when the response arrives or the connection closes."""
        self.response: Command | None = None

    @property
    def lost(self) -> str | None:
        """An error message if the connection has closed, otherwise None."""
        reason = self._connection.closed_reason
        return None if reason is None else f"connection to {self._connection.peer_text} ended: {reason}"

    def drop(self) -> None:
        """Stop waiting for the response. If it arrives later, it is discarded."""
        self._connection.forget(self._opaque)


peer_text = address_text  # a released name


class Connection:
    """One connection of the remoting protocol, on the client or server side. Use it from one event loop only.

    `write` appends to a bounded send buffer, called the outbox. `flush` sends as much of the outbox as the socket
    accepts without blocking. A background task (`run_writer`) sends the rest.
    """

    __slots__ = (
        "_backlog",
        "_clock",
        "_drained",
        "_limits",
        "_mapped",
        "_next_opaque",
        "_outbox",
        "_sending",
        "_slices",
        "_stored_bytes",
        "_stream",
        "_waiters",
        "_wake",
        "attributes",
        "channel_binding",
        "closed_reason",
        "direct",
        "has_sent_request",
        "heard_at",
        "is_authenticated",
        "is_kept_open",
        "is_scheduled",
        "last_activity",
        "outbox_bytes",
        "paused_until",
        "peer",
        "peer_text",
        "principal",
        "received_bytes",
        "release_address",
        "user",
    )

    is_forwarded = False
    """Always False: requests on this connection come directly from a client, and were not forwarded by another node."""

    def __init__(
        self,
        env: Env,
        stream: Stream,
        limits: Limits,
        backlog: Backlog | None = None,
        slices: TimeSlices | None = None,
    ) -> None:
        """Wrap a stream.

        A server passes two objects that all of its connections share: `backlog` limits the memory of unsent responses,
        and `slices` limits the event loop time spent on clients.
        """
        self._stream = stream
        self._clock = env.clock
        self._limits = limits
        self._backlog = backlog if backlog is not None else Backlog(limits.backlog_bytes)
        self._slices = slices
        self.is_scheduled = False
        """True while the server is retrying this connection's postponed requests.

        The connection has already waited for other clients, so even expensive requests (pulls) are served now.
        """
        self.paused_until = 0.0
        """Monotonic time before which the server does not retry this connection's postponed requests. Set by
        `pause`."""
        self._outbox: Outbox = []
        self.outbox_bytes = 0
        """Number of bytes in the send buffer that the socket has not accepted yet."""
        self._stored_bytes = 0
        """Number of unsent bytes that are still in the commit log rather than in memory. Included in `outbox_bytes`."""
        self._mapped: Mapped | None = None
        """An object that sends queued log data straight from a memory-mapped file, or None if the data is not
        mapped."""
        self._sending = False
        self._wake = trio.Event()
        self._drained = trio.Event()
        self._waiters: dict[int, Asked] = {}
        self._next_opaque = 0
        self.peer = stream.peer
        self.peer_text = peer_text(stream.peer)
        self.channel_binding = channel_binding(stream)
        """A hash of the server's TLS certificate, which is equal on both ends of the connection, or b"" without TLS."""
        self.received_bytes = 0
        """What Python code has read, which is everything until the connection has authenticated."""
        self.is_authenticated = True
        """False while a server that enforces access control has seen no valid signature on this connection.

        A request handler clears the flag in `on_open`, and sets it later. See `Limits.unauthenticated_bytes`.
        """
        self.user = ""
        """The user whose valid signature a server has last seen on this connection. Its connections share its turns."""
        self.release_address: Callable[[], None] | None = None
        """Exempts an accepted connection from `Limits.connections_per_address`."""
        self.attributes: dict[str, Any] = {}
        """Free-form state that request handlers keep about this connection, such as the client id and group."""
        self.principal: Any = None
        """The authenticated sender of the request that a broker is handling, or None with access control off."""
        self.closed_reason: str | None = None
        self.direct: tuple[int, Any] | None = None
        """(descriptor, TLS record layer or None), to which the C extension may write while the outbox is empty.

        It is None before `enable_fast_path`, and after `close`, because the kernel reuses descriptors.
        """
        self.is_kept_open = False
        """Whether the server sends probes over this connection while it is idle, and so never closes it."""
        self.has_sent_request = False
        """Whether this side has ever sent a request. Until it has, no incoming frame can be a response."""
        self.last_activity = env.clock.monotonic()
        self.heard_at = self.last_activity
        """Monotonic time at which bytes last arrived. Only the client side of a connection updates this."""

    def __repr__(self) -> str:
        return f"<Connection {self.peer_text}{' closed' if self.closed_reason else ''}>"

    @property
    def local(self) -> tuple[str, int]:
        return self._stream.local

    @property
    def is_closed(self) -> bool:
        return self.closed_reason is not None

    # --------------------------------------------------------------------------------------------------------- writing

    def write(self, data: Buffer) -> None:
        """Append a frame, or part of one, to the send buffer. Does nothing if the connection is closed."""
        if self.closed_reason is None:
            self._outbox.append(data)
            self.outbox_bytes += len(data)

    def write_stored(self, part: Stored) -> None:
        """Queue `part`, a range of the commit log, for sending. The range is not read until the socket is writable."""
        if self.closed_reason is None:
            size = len(part)  # `__len__` is a Python call, so call it once
            self._outbox.append(part)
            self.outbox_bytes += size
            self._stored_bytes += size
            self._mapped = part.mapped

    def flush(self) -> None:
        """Send as much buffered data as the socket accepts now. A background task sends the rest. Never blocks or
        raises."""
        outbox = self._outbox
        if not outbox or self.closed_reason is not None:
            return
        if self._sending:
            self._track_backlog(made_progress=False)
            return
        if self._stored_bytes and self.channel_binding:
            self._copy_stored()
            outbox = self._outbox
        if self._stored_bytes:
            if self._mapped is not None:
                self._flush_mapped(self._mapped)
            else:
                self._flush_stored()
            if self._outbox:
                self._wake.set()
            return
        total = self.outbox_bytes
        # Joining copies, but for many small responses that is cheaper than sendmsg.
        parts: Any = outbox
        if len(parts) > 1 and total <= _JOIN_BELOW_BYTES:
            parts = [b"".join(parts)]
        try:
            taken = self._stream.send_nowait(parts)
        except trio.BrokenResourceError:
            self.close("connection broken while sending")
            return
        self.last_activity = self._clock.monotonic()
        if taken == total:
            self._outbox = []
            self.outbox_bytes = 0
            return
        self._drop_sent(parts, taken)
        self._track_backlog(made_progress=taken > 0)
        self._wake.set()

    def _copy_stored(self) -> None:
        """Replace the send buffer's references to log data with the data itself, if the server has memory to spare.

        TLS can then encrypt all responses in one step. A TLS connection cannot use zero-copy sends, because the kernel
        would send the data unencrypted.
        """
        mapped, self._mapped = self._mapped, None
        if not self.has_memory:
            return
        data = b"" if mapped is None else mapped.copy(self._outbox)
        if len(data) == self.outbox_bytes:
            self._outbox, self._stored_bytes = [data], 0
        else:
            self._outbox = read_all([data, *without_sent(self._outbox, len(data))])
            self._stored_bytes = stored_bytes(self._outbox)

    def _flush_mapped(self, mapped: Mapped) -> None:
        """Send buffered output that includes memory-mapped log data, without copying that data."""
        self._mapped = None
        try:
            taken = send_by(self._stream, mapped.send, self._outbox)
        except trio.BrokenResourceError:
            self.close("connection broken while sending")
            return
        self.last_activity = self._clock.monotonic()
        if taken == self.outbox_bytes:
            self._outbox = []
            self.outbox_bytes = self._stored_bytes = 0
            return
        self._drop_sent(self._outbox, taken)
        if self.has_memory:
            # Copy the rest into memory, so that it can still be sent if the log is truncated or trimmed.
            self._outbox = read_all(self._outbox)
            self._stored_bytes = stored_bytes(self._outbox)
        self._track_backlog(made_progress=taken > 0)

    def _flush_stored(self) -> bool:
        """Flush a send buffer in which some items are references to data in the commit log.

        Never waits for the disk: stops and returns False if the next item's data is not in the page cache.
        """
        made_progress = False
        is_read = True
        while self._outbox:
            parts, size = first_parts(self._outbox, _STEP_BYTES)
            if not parts:
                is_read = False
                break
            try:
                taken = self._stream.send_nowait(parts)
            except trio.BrokenResourceError:
                self.close("connection broken while sending")
                return True
            made_progress = made_progress or taken > 0
            self._drop_sent(self._outbox, taken)
            if taken < size:
                break
        self.last_activity = self._clock.monotonic()
        if self._outbox:
            self._track_backlog(made_progress=made_progress)
        return is_read

    def _track_backlog(self, *, made_progress: bool) -> None:
        """Update the server-wide count of unsent bytes, or close this connection if its send buffer is too large.

        `made_progress` means that the socket has just accepted some bytes.
        """
        if self.outbox_bytes > self._limits.outbox_close_bytes:
            self.close(f"peer does not read: {self.outbox_bytes} bytes wait for it")
        else:
            in_memory = self.outbox_bytes - self._stored_bytes
            self._backlog.hold(self, in_memory, self._clock.monotonic(), made_progress=made_progress, user=self.user)

    def _drop_sent(self, parts: Outbox, taken: int) -> None:
        self.outbox_bytes -= taken
        self._outbox = without_sent(parts, taken)
        if self._stored_bytes:
            self._stored_bytes = stored_bytes(self._outbox)

    async def run_writer(self) -> None:
        """Send, in the background, whatever `flush` left in the send buffer. Runs until the connection closes.

        Run exactly one such task per connection.
        """
        while self.closed_reason is None:
            await self._wake.wait()
            self._wake = trio.Event()
            while self._outbox and self.closed_reason is None:
                self._sending = True
                try:
                    if self._stored_bytes:
                        await self._send_stored()
                    else:
                        parts, size = first_parts(self._outbox, _STEP_BYTES)
                        await self._stream.send_parts(parts)
                        del parts  # or an idle connection would keep all of its last response
                        self._step_sent(size)
                except trio.BrokenResourceError:
                    self.close("connection broken while sending")
                    return
                finally:
                    self._sending = False
            self._backlog.release(self)
            self._drained.set()
            self._drained = trio.Event()

    async def _send_stored(self) -> None:
        """Wait until the socket is writable, then send more of a response whose data must be read from the commit
        log."""
        await self._stream.wait_writable()
        if self._slices is not None and self._slices.spent > HARD_LIMIT_S:
            await self._slices.wait(self.turn)
        if self.closed_reason is not None:
            return
        if self._flush_stored():
            self._notify_drained()
            return
        part: Any = self._outbox[0]
        data = await part.read(STORED_STEP_BYTES)
        if data is None:
            self.close("the messages of a response are no longer stored")
        elif self.closed_reason is None:
            await self._stream.send_parts([data])
            self._step_sent(len(data))

    def _step_sent(self, size: int) -> None:
        if self.closed_reason is not None:
            return
        self._drop_sent(self._outbox, size)
        self.last_activity = self._clock.monotonic()
        self._track_backlog(made_progress=True)
        self._notify_drained()

    def _notify_drained(self) -> None:
        if not self.is_behind:
            self._drained.set()
            self._drained = trio.Event()

    def authenticated_as(self, user: str) -> None:
        """Note that a request has passed authentication."""
        self.is_authenticated, self.user = True, user

    @property
    def turn(self) -> str:
        """Whose turns the connection shares: its user's, or else those of all new connections, and later its host's."""
        return self.user if self.is_authenticated else NEW_TURN if self.is_new else self.host_turn

    @property
    def host_turn(self) -> str:
        return f"{NEW_TURN}{self.peer[0]}"

    @property
    def is_new(self) -> bool:
        """Whether the peer has neither authenticated nor sent `NEW_BYTES`, so that serving it takes little time."""
        return not self.is_authenticated and self.received_bytes < NEW_BYTES

    @property
    def has_time_slice(self) -> bool:
        """Whether an expensive request, such as a pull, may be served now.

        False if the request must be postponed so that other clients and tasks get to run first.
        """
        return self.is_scheduled or self._slices is None or self._slices.has_budget

    @property
    def has_memory(self) -> bool:
        """Whether the server has enough buffer space to load a large response into memory.

        If not, the caller should stream the response from the commit log with `write_stored`.
        """
        return self._backlog.is_small

    @property
    def is_behind(self) -> bool:
        """Whether so many bytes are unsent that the server must stop reading this peer's requests (backpressure)."""
        return self.outbox_bytes > min(self._limits.outbox_bytes, self._backlog.share)

    def is_half_full(self, blocked_bytes: int = 0) -> bool:
        """Return whether the unsent bytes, with those that wait elsewhere, are half of what closes the connection."""
        return 2 * (self.outbox_bytes + blocked_bytes) > self._limits.outbox_close_bytes

    async def wait_writable(self) -> None:
        """Wait until the send buffer has drained below its backpressure limit, or the connection has closed.
        Cancel-safe."""
        await trio.lowlevel.checkpoint()
        while self.is_behind and self.closed_reason is None:
            await self._wait_for_writer()

    async def wait_flushed(self) -> None:
        """Wait until the send buffer is empty or the connection has closed. Cancel-safe."""
        await trio.lowlevel.checkpoint()
        while self.outbox_bytes and self.closed_reason is None:
            await self._wait_for_writer()

    async def _wait_for_writer(self) -> None:
        # The data may not have been flushed yet, and a `flush` that sends all of it wakes no task.
        if not self._sending:
            self._wake.set()
        await self._drained.wait()

    # -------------------------------------------------------------------------------------------------------- requests

    def enable_fast_path(self, pulls: Any = None) -> None:
        """Let the C extension read this connection's requests, so that sends and repeated pulls bypass `on_frames`.

        `pulls` replaces the cache of its earlier pulls. The extension uses a plaintext socket directly, and any other
        socket only through its record layer. Backpressure or an incomplete frame ends this fast path.
        """
        stream = self._stream
        if isinstance(stream, SocketStream) and stream.watched_by is not None:
            known = stream.watched_by.known
            descriptor, tls = self.direct = stream.descriptor, None if isinstance(stream, TcpStream) else stream.records
            if pulls is not None or descriptor not in known:
                known[descriptor] = self, pulls, tls

    def pause(self, seconds: float) -> None:
        """Apply backpressure: delay the retry of this connection's postponed requests by `seconds`.

        A request is postponed when `FrameHandler.on_frames` returns it unhandled. Until all such requests are handled,
        the server reads no new ones from the connection.
        """
        self.paused_until = self._clock.monotonic() + seconds

    def keep_open(self, unreachable_s: float | None) -> None:
        """Keep this connection open while it is idle, until the peer's host has not responded for `unreachable_s`.

        With None, the server closes it again when it is idle.
        """
        self.is_kept_open = unreachable_s is not None
        if unreachable_s is not None:
            give_up_after(self._stream, unreachable_s)

    def next_opaque(self) -> int:
        """Return the next request id (opaque) of this connection."""
        opaque = self._next_opaque
        self._next_opaque = (opaque + 1) & _OPAQUE_MASK
        return opaque

    def send_oneway(self, command: Command) -> None:
        """Send a one-way request without blocking. Sets the command's `opaque` and one-way flag.

        Raises ConnectionLost if the connection is closed.
        """
        if self.closed_reason is not None:
            raise ConnectionLost(f"connection to {self.peer_text} is closed: {self.closed_reason}")
        command.opaque = self.next_opaque()
        command.flag |= 2
        self.write(encode_command(command))
        self.flush()

    async def request(self, command: Command, timeout: float) -> Command:
        """Send a request, wait up to `timeout` seconds, and return the response, even if it has an error code.

        This method assigns the command's request id (`opaque`). Raises RequestTimeout or ConnectionLost.

        Cancel-safe: a response that arrives after the cancellation is discarded. The peer may still execute the
        request.
        """
        if self.closed_reason is not None:
            await trio.lowlevel.checkpoint()
        pending = self.ask(command, trio.Event())
        try:
            with self._clock.move_on_after(timeout):
                await pending.event.wait()
        finally:
            pending.drop()
        if pending.response is not None:
            return pending.response
        if pending.lost is not None:
            raise ConnectionLost(pending.lost)
        raise RequestTimeout(f"no response from {self.peer_text} to code {command.code} within {timeout:g} s")

    def ask(self, command: Command, event: trio.Event) -> Asked:
        """Send a request without waiting for the response, and return a handle for the pending request.

        `event` is set when the response arrives or the connection closes. The caller must call `drop` on the handle
        when it stops waiting. This method assigns the command's request id (`opaque`).

        Raises ConnectionLost if the connection is closed, in which case nothing was sent. Raises RemoteProtocolError if
        the command cannot be encoded.
        """
        if self.closed_reason is not None:
            raise ConnectionLost(f"connection to {self.peer_text} is closed: {self.closed_reason}")
        opaque = self.next_opaque()
        command.opaque = opaque
        data = encode_command(command)
        pending = self._waiters[opaque] = Asked(self, opaque, event)
        self.has_sent_request = True
        self.write(data)
        self.flush()
        return pending

    def forget(self, opaque: int) -> None:
        """Stop waiting for the response to the request whose id is `opaque`."""
        self._waiters.pop(opaque, None)

    def deliver_responses(self, frames: list[Frame]) -> list[Frame]:
        """Deliver the responses among `frames` to their waiters, and return the remaining frames (the requests).

        Raises RemoteProtocolError if an awaited response has a malformed header.
        """
        others: list[Frame] = []
        for frame in frames:
            # No string value can contain this pattern, because its quotes would be escaped.
            if frame[0] == 0 and b'"flag":0' in frame[1] and b'"flag":1' not in frame[1]:
                others.append(frame)
                continue
            head = peek_strict_head(frame)
            if head is None or not head.flag & FLAG_RESPONSE:
                others.append(frame)
            elif head.opaque in self._waiters:
                self.deliver(decode_frame(frame))
        return others

    def deliver(self, command: Command) -> None:
        """Wake the task that waits for this response. If there is none, the response is discarded."""
        waiter = self._waiters.get(command.opaque)
        if waiter is not None:
            waiter.response = command
            waiter.event.set()

    # --------------------------------------------------------------------------------------------------------- closing

    def close(self, reason: str) -> None:
        """Close the connection immediately, discarding any unsent data. Idempotent."""
        if self.closed_reason is not None:
            return
        self.closed_reason = reason
        self.direct = None
        self._stream.abort()
        self._outbox = []
        self.outbox_bytes = 0
        self._stored_bytes = 0
        self._backlog.release(self)
        for waiter in self._waiters.values():
            waiter.event.set()
        self._wake.set()
        self._drained.set()

    async def receive(self, nbytes: int | None = None) -> bytes:
        """Return the next bytes from the peer, or b"" once the connection has closed. Cancel-safe."""
        try:
            return await self._stream.receive_some(nbytes or self._limits.read_bytes)
        except TlsError as error:
            self.close(str(error))
            return b""
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return b""


__all__ = ["Asked", "Connection", "Limits", "Log", "peer_text"]
