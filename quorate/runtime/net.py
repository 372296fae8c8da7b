"""TCP on non-blocking sockets, as a thin layer over trio's readiness calls.

trio's SocketStream is too slow for a broker: each call costs a lock, a conflict check and several coroutine frames.
`TcpStream` tries the system call first, and involves trio only if the socket is not ready. See
docs/decisions/0005-custom-socket-stream.md.
"""

from __future__ import annotations

import errno
import math
import os
import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import trio

from quorate.runtime.env import Buffer, File, Listener, Stream
from quorate.runtime.files import PARTS_PER_CALL, RealFile
from quorate.runtime.forks import is_uwsgi_parent, private_socket
from quorate.runtime.greenlets import original
from quorate.runtime.logs import get_logger
from quorate.runtime.platforms import IS_POSIX
from quorate.runtime.poller import notify_closing, read_while

_BACKLOG = 1024
_RECEIVE_BUFFER = 1_048_576
_AWAITED_BYTES_MAX = 524_288
"""`receive_into` waits for at most this many bytes before it returns, so that callers see progress on a slow
network."""
_MORE_FOLLOWS: int = getattr(socket, "MSG_MORE", 0)
_SMALL_READ = 4096
"""If a read returns at most this many bytes, the socket is assumed to have no more data."""
_ABORTED_IN_BACKLOG = frozenset({errno.ECONNABORTED, errno.EPROTO, errno.EINTR})
"""The errno values with which `accept` reports that a client closed its connection before it was accepted."""
_CONNECTING = errno.EINPROGRESS if IS_POSIX else errno.EWOULDBLOCK
_OVERLOAD_PAUSE_S = 0.1
CONNECT_TIMEOUT_S = 3.0
"""How long a client waits for a connection by default."""
SILENT_S_MAX = 6.0
"""By default, an outgoing connection is dropped when the remote host has been unresponsive for this long."""
_ACCEPTED_AT_ONCE = 64

type SendItems = Callable[[int, list[Any]], int]
"""The type of a function `f(descriptor, items)` that writes `items` to a socket without blocking.

It returns the number of bytes sent, or raises OSError.
"""

type SocketAddress = tuple[Any, ...]
"""A (host, port) tuple. For IPv6 it may also carry the scope id, which link-local addresses need."""

_log = get_logger("net")
_checkpoint = trio.lowlevel.checkpoint
_checkpoint_if_cancelled = trio.lowlevel.checkpoint_if_cancelled
_cancel_shielded_checkpoint = trio.lowlevel.cancel_shielded_checkpoint
_wait_readable = trio.lowlevel.wait_readable
_wait_writable = trio.lowlevel.wait_writable


class Watcher(Protocol):
    """The interface of an object that polls many streams for readability. `ReadableStreams` implements it.

    A `SocketStream` calls its watcher's `remove` method before closing.
    """

    known: dict[int, Any]
    """Maps a stream's descriptor to the request cache of the server's C fast path. Removing a stream drops its
    entry."""

    def remove(self, stream: SocketStream) -> None:
        """Stop polling a stream. This must happen before it closes, because the kernel may reuse its descriptor."""


class TlsError(OSError, trio.BrokenResourceError):
    """A TLS handshake or connection has failed. The message gives the reason, and is suitable for showing to users."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.strerror = text


class HandshakeRefused(TlsError):
    """One side has rejected the other's certificate or TLS settings, so that dialling again will not help."""


class SocketStream:
    """Implements `quorate.runtime.env.Stream` on a connected socket. One task may send while another receives.

    This is the base class of `TcpStream` and `tls_stream.TlsStream`.
    """

    __slots__ = ("_buffer", "_is_drained", "_local", "_peer", "_socket", "watched_by")

    channel_binding = b""
    records: Any
    """The TLS record layer (see `tls_records`). A `TcpStream` has none."""

    def __init__(self, connected: socket.socket, buffer: memoryview) -> None:
        connected.setblocking(False)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = connected
        self._buffer = buffer  # shared by all streams of one event loop; nothing stays in it across an await
        self._is_drained = False
        self._peer = _pair(connected.getpeername())
        self._local = _pair(connected.getsockname())
        self.watched_by: Watcher | None = None

    @property
    def peer(self) -> tuple[str, int]:
        return self._peer

    @property
    def local(self) -> tuple[str, int]:
        return self._local

    @property
    def descriptor(self) -> int:
        """The socket's file descriptor, or -1 once it is closed."""
        return self._socket.fileno()

    async def negotiate(self) -> SocketStream:
        """Return this stream unchanged. A port with TLS overrides this method to perform the handshake."""
        return self

    def send_nowait(self, parts: Sequence[Buffer]) -> int:
        """Send as much as the socket accepts in one non-blocking call. Return the number of bytes sent, which may be 0.

        Must not be called while `send_parts` is running. Raises trio.BrokenResourceError.
        """
        try:
            if len(parts) == 1:
                return self._socket.send(parts[0])
            if not IS_POSIX:
                return self._socket.send(b"".join(parts[:PARTS_PER_CALL]))
            return self._socket.sendmsg(parts[:PARTS_PER_CALL])
        except BlockingIOError:
            return 0
        except OSError as error:
            raise trio.BrokenResourceError(f"{address_text(self._peer)}: {error.strerror}") from error

    def limit_unsent(self, nbytes: int) -> None:
        option = getattr(socket, "TCP_NOTSENT_LOWAT", None)
        if option is not None:
            with suppress(OSError):  # an old kernel, or a closed connection
                self._socket.setsockopt(socket.IPPROTO_TCP, option, nbytes)

    async def wait_writable(self) -> None:
        """Wait until the socket can accept more data. Raises trio.BrokenResourceError."""
        try:
            await _wait_writable(self._socket)
        except (trio.ClosedResourceError, OSError, ValueError) as error:
            raise trio.BrokenResourceError(f"{address_text(self._peer)}: closed") from error

    async def send_parts(self, parts: Sequence[Buffer]) -> None:
        """Send all parts in order. After a cancellation, an unknown amount has been sent.

        Raises trio.BrokenResourceError.
        """
        await _checkpoint()
        waiting = [view for view in map(_bytes_view, parts) if view.nbytes]
        while waiting:
            taken = self.send_nowait(waiting)
            if taken == 0:
                await self.wait_writable()
                continue
            done = 0
            while done < len(waiting) and taken >= waiting[done].nbytes:
                taken -= waiting[done].nbytes
                done += 1
            del waiting[:done]
            if taken:
                waiting[0] = waiting[0][taken:]

    async def receive_some(self, max_bytes: int = _RECEIVE_BUFFER) -> bytes:
        """Wait for data and return up to `max_bytes`, or b"" at end of stream or after `abort`.

        Cancel-safe. Raises trio.BrokenResourceError.
        """
        # Yield to the scheduler exactly once: either while waiting for readiness, or after the read. The latter is
        # shielded, because a cancellation must not lose data that was already read.
        is_waiting = self._is_drained
        if not is_waiting:
            await _checkpoint_if_cancelled()
        waited = False
        while True:
            if is_waiting:
                waited = True
                try:
                    await _wait_readable(self._socket)
                except trio.ClosedResourceError:
                    return b""
            view = self.receive_nowait(max_bytes)
            if view is None:
                is_waiting = True
                continue
            data = view.tobytes()
            self._is_drained = len(data) <= min(_SMALL_READ, max_bytes - 1)
            if not waited:
                await _cancel_shielded_checkpoint()
            return data

    def receive_nowait(self, max_bytes: int) -> memoryview | None:
        """Return received data without blocking, or None if there is none. An empty result means end of stream.

        The result is a view of a buffer that all streams of this event loop share. Use or copy it before the next
        receive on any of them.
        """
        try:
            taken = self._socket.recv_into(self._buffer, min(max_bytes, _RECEIVE_BUFFER))
        except BlockingIOError:
            return None
        except OSError as error:
            if self._socket.fileno() < 0:
                return self._buffer[:0]
            raise trio.BrokenResourceError(f"{address_text(self._peer)}: {error.strerror}") from error
        return self._buffer[:taken]

    def take_surplus(self) -> bytes:
        """Return what `receive_some` has read beyond its limit. Polling the socket would not report that."""
        return b""

    async def receive_while(self, take: Callable[[bytes], bool], max_bytes: int) -> None:
        """Call `take` with each chunk of received data, until `take` returns False or the stream ends.

        `take` may run in the task that polls all sockets (see `poller`) rather than in the calling task. That saves an
        event loop iteration per read. Cancel-safe. Raises trio.BrokenResourceError, or any exception from `take`.
        """

        def read() -> bool:
            view = self.receive_nowait(max_bytes)
            return view is None or (len(view) > 0 and take(view.tobytes()) and self._socket.fileno() >= 0)

        if self._socket.fileno() >= 0:
            await read_while(self._socket.fileno(), read)
        else:
            await _checkpoint()

    async def receive_into(self, buffer: memoryview) -> int:
        """Receive directly into the given buffer. Return the number of bytes, or 0 at end of stream.

        This yields to other tasks only if no data is available yet.
        """
        while True:
            try:
                return self._socket.recv_into(buffer)
            except BlockingIOError:
                pass
            except OSError as error:
                if self._socket.fileno() < 0:
                    return 0
                raise trio.BrokenResourceError(f"{address_text(self._peer)}: {error.strerror}") from error
            if not await self._wait_for(min(len(buffer), _AWAITED_BYTES_MAX)):
                return 0

    async def wait_readable(self) -> None:
        """Wait until `receive_nowait` is worth calling, which includes the end of the stream."""
        with suppress(trio.ClosedResourceError):
            await _wait_readable(self._socket)

    async def _wait_for(self, nbytes: int) -> bool:
        """Wait until the socket has received about `nbytes`. Return False if the stream was closed meanwhile."""
        with suppress(OSError):  # a closed connection is reported by the next read
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, nbytes)
        try:
            await _wait_readable(self._socket)
        except trio.ClosedResourceError:
            return False
        finally:
            with suppress(OSError):
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        return True

    async def send_eof(self) -> None:
        """Shut down the sending side of the connection. Receiving continues to work."""
        await _checkpoint()
        try:
            self._socket.shutdown(socket.SHUT_WR)
        except OSError as error:
            raise trio.BrokenResourceError(f"{address_text(self._peer)}: {error.strerror}") from error

    async def aclose(self) -> None:
        """Close the stream, even if the task is cancelled. The kernel still delivers data that was already sent."""
        self.abort()
        await _checkpoint()

    def abort(self) -> None:
        """Close the stream from synchronous code. A pending receive returns b"". Idempotent."""
        self._is_drained = False
        if self._socket.fileno() >= 0:
            if self.watched_by is not None:
                self.watched_by.remove(self)
            notify_closing(self._socket.fileno())
            self._socket.close()

    def use_own_buffers(self, nbytes: int) -> None:
        """Stop sharing the event loop's buffers, so that another thread may call `receive_nowait` for `nbytes`."""
        self._buffer = memoryview(bytearray(nbytes))

    def close_unwatched(self) -> None:
        """Close a stream that no task is waiting for. Any thread may call this."""
        self._socket.close()

    def reset_on_close(self) -> None:
        """Make closing the socket send a TCP reset."""
        with suppress(OSError):  # the connection has already ended
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def give_up_after(self, seconds: float) -> None:
        """Set TCP keepalive and user timeout, so that the connection fails if the peer is unresponsive for
        `seconds`."""
        options = [(socket.SOL_SOCKET, "SO_KEEPALIVE", 1)]
        tcp = socket.IPPROTO_TCP
        # The time counts from the last probe that got a response, so rare probes would make a shorter outage fatal.
        every = max(1 if seconds < SILENT_S_MAX else 2, int(seconds / 30))
        options += [(tcp, "TCP_KEEPIDLE", every), (tcp, "TCP_KEEPINTVL", every)]
        options.append((tcp, "TCP_KEEPCNT", max(1, int(seconds / every))))
        options.append((tcp, "TCP_USER_TIMEOUT", int(seconds * 1000)))
        for level, name, value in options:
            option = getattr(socket, name, None)  # macOS does not have all of them
            if option is not None:
                try:
                    self._socket.setsockopt(level, option, value)
                except OSError:
                    return  # already gone; the next send or receive reports it


class TcpStream(SocketStream):
    """A plaintext TCP stream. Unlike an encrypted stream, it lets other code write directly to its socket."""

    __slots__ = ()

    @property
    def socket(self) -> socket.socket:
        """The underlying socket, on which a TLS stream can be built."""
        return self._socket

    async def peek(self, nbytes: int) -> bytes:
        """Wait for the next `nbytes` bytes, and return them without consuming them.

        Raises trio.BrokenResourceError if the stream ends first.
        """
        with suppress(OSError, ValueError):  # ValueError: the socket is closed
            if await self._wait_for(nbytes) and len(data := self._socket.recv(nbytes, socket.MSG_PEEK)) == nbytes:
                return data
        raise trio.BrokenResourceError(f"{address_text(self._peer)}: closed")

    def send_by(self, send: SendItems, items: list[Any]) -> int:
        """Send `items` by calling the non-blocking function `send` with this socket's descriptor and `items`.

        Returns the number of bytes sent.
        """
        try:
            return send(self._socket.fileno(), items)
        except OSError as error:
            raise trio.BrokenResourceError(f"{address_text(self._peer)}: {error.strerror}") from error

    def send_file(self, head: Buffer, file: RealFile, offset: int, nbytes: int) -> int:
        """Send `head` and then a range of `file` with sendfile, without blocking. Return the number of bytes sent."""
        try:
            taken = self._socket.send(head, _MORE_FOLLOWS)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise trio.BrokenResourceError(f"{address_text(self._peer)}: {error.strerror}") from error
        if taken == len(head):
            # Not every file system supports sendfile. A connection error shows when the caller sends the rest itself.
            with suppress(OSError):
                taken += file.send_to(self._socket.fileno(), offset, nbytes)
        return taken


async def negotiate(stream: Stream) -> Stream:
    """Return the stream on which to serve a connection that a listener has just accepted.

    On a port with TLS, this waits for the first byte, and performs the handshake if the client starts one. On other
    ports, it returns `stream` at once. Raises trio.BrokenResourceError, after which the caller must close `stream`.
    """
    return await stream.negotiate() if isinstance(stream, SocketStream) else stream


def channel_binding(stream: Stream) -> bytes:
    """Return a hash of the server's TLS certificate, or b"" without TLS. Both ends of a stream get the same value."""
    return stream.channel_binding if isinstance(stream, SocketStream) else b""


def send_by(stream: Stream, send: SendItems, items: list[Any]) -> int:
    """Send `items` by calling the non-blocking function `send` with the stream's descriptor and `items`.

    Returns the number of bytes sent. If `stream` is not a `TcpStream`, nothing is sent and the result is 0.
    """
    return stream.send_by(send, items) if isinstance(stream, TcpStream) else 0


def send_written(stream: Stream, head: Buffer, body: Buffer, file: File, offset: int) -> int:
    """Send `head` followed by `body` without blocking, and return the number of bytes sent.

    The caller must have just written `body` to `file` at `offset`. Where possible the body is sent from that file with
    sendfile, which takes half the time of sending it from memory. That range of the file must stay unchanged while the
    data is in flight.
    """
    if _MORE_FOLLOWS and isinstance(stream, TcpStream) and isinstance(file, RealFile):
        return stream.send_file(head, file, offset, len(body))
    return stream.send_nowait([head, body])


async def receive_while(stream: Stream, take: Callable[[bytes], bool], max_bytes: int) -> None:
    """Pass each chunk of received data to `take`, until `take` returns False or the stream ends.

    This works only on a `SocketStream`. For any other stream, it returns immediately.
    """
    if isinstance(stream, SocketStream):
        await stream.receive_while(take, max_bytes)


async def receive_into(stream: Stream, buffer: memoryview) -> int:
    """Receive from any stream into the given buffer, without a copy for TCP. Return the byte count, or 0 at end of
    stream."""
    if isinstance(stream, SocketStream):
        return await stream.receive_into(buffer)
    data = await stream.receive_some(len(buffer))
    buffer[: len(data)] = data
    return len(data)


def give_up_after(stream: Stream, seconds: float) -> None:
    """Make a TCP connection fail if sent data or keepalive probes stay unacknowledged for about `seconds`.

    This detects a host that lost power and so never closed its connections. Other kinds of stream are unaffected.
    """
    if isinstance(stream, SocketStream):
        stream.give_up_after(seconds)


def reset_on_close(stream: Stream) -> None:
    """Make closing a TCP or TLS connection send a reset and discard unsent data. Other streams are unaffected."""
    if isinstance(stream, SocketStream):
        stream.reset_on_close()


class TcpListener:
    """Implements `quorate.runtime.env.Listener` on a listening socket."""

    __slots__ = ("_accepted", "_address", "_buffer", "_socket")

    def __init__(self, listening: socket.socket, buffer: memoryview) -> None:
        self._socket = listening
        self._buffer = buffer
        self._address = _pair(listening.getsockname())
        self._accepted = 0

    @property
    def address(self) -> tuple[str, int]:
        return self._address

    async def accept(self) -> Stream:
        """Return the next incoming connection. Cancel-safe. Raises trio.ClosedResourceError after `aclose`.

        During a burst of connections, only an occasional call yields to other tasks. Yielding on every call would make
        a thousand clients wait for seconds.

        Connections that closed before they were accepted are skipped. Other errors, such as running out of descriptors
        or memory, are logged once and retried.
        """
        self._accepted += 1
        if self._accepted % _ACCEPTED_AT_ONCE:
            await _checkpoint_if_cancelled()
        else:
            await _checkpoint()
        is_logged = False
        while True:
            try:
                connected, _ = self._socket.accept()
            except BlockingIOError:
                await _wait_readable(self._socket)
                continue
            except OSError as error:
                if self._socket.fileno() < 0:
                    raise trio.ClosedResourceError(f"listener {address_text(self._address)} is closed") from None
                if error.errno in _ABORTED_IN_BACKLOG:
                    await _checkpoint()
                    continue
                if not is_logged:
                    is_logged = True
                    _log.warning("cannot accept connections", address=self._address, reason=error.strerror)
                await trio.sleep(_OVERLOAD_PAUSE_S)
                continue
            try:
                return TcpStream(connected, self._buffer)
            except OSError:  # the connection ended between accept and here
                connected.close()
                await _checkpoint()

    async def aclose(self) -> None:
        """Stop listening, even if the task is cancelled. A pending `accept` raises trio.ClosedResourceError."""
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
        await _checkpoint()


class TcpNet:
    """Implements `quorate.runtime.env.Net` with TCP over IPv4 and IPv6. Use one instance per trio event loop."""

    def __init__(self) -> None:
        self._buffer = memoryview(bytearray(_RECEIVE_BUFFER))

    async def dial(self, host: str, port: int, *, timeout: float = 3.0) -> Stream:
        """Connect to `host`, trying each of its IP addresses in turn. Cancel-safe.

        `timeout` is divided among the addresses, so that one unresponsive address cannot use all the time. Raises
        trio.TooSlowError, or an OSError such as ConnectionRefusedError. The OSError's message includes host:port.
        """
        problem: OSError | None = None
        with trio.fail_after(timeout) as scope:
            try:
                found = await _resolve(host, port)
            except OSError as error:
                found, problem = [], error
            for left, (family, address) in zip(range(len(found), 0, -1), found, strict=True):
                now = trio.current_time()
                try:
                    with trio.move_on_at(now + (scope.deadline - now) / left if left > 1 else math.inf):
                        return await self._connect(family, address)
                except OSError as error:
                    problem = error
                else:
                    problem = TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        code = problem.errno if problem is not None and problem.errno is not None else errno.EADDRNOTAVAIL
        reason = problem.strerror if problem is not None else "no address"
        # OSError chooses the matching subclass (ConnectionRefusedError ...) from the code by itself.
        raise OSError(code, f"cannot connect to {address_text((host, port))}: {reason}") from problem

    async def _connect(self, family: int, address: SocketAddress) -> Stream:
        connecting = private_socket(family)
        try:
            connecting.setblocking(False)
            code = connecting.connect_ex(address)
            if code == _CONNECTING:
                await _wait_writable(connecting)
                code = connecting.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            else:
                await _checkpoint()
            if code:
                raise OSError(code, os.strerror(code))
            if connecting.getsockname() == connecting.getpeername():
                # TCP may connect an ephemeral port to itself if nobody listens there.
                raise ConnectionRefusedError(errno.ECONNREFUSED, "connected to itself: nothing is listening there")
            stream = TcpStream(connecting, self._buffer)
            # Without this, TCP's exponential backoff would keep the connection stalled after a partition for about as
            # long as the partition lasted, although a new connection would work at once.
            stream.give_up_after(SILENT_S_MAX)
            return stream
        except BaseException:  # including cancellation: the descriptor must not leak
            connecting.close()
            raise

    async def listen(self, host: str, port: int) -> Listener:
        """Listen on the first address of `host`. Port 0 selects a free port.

        Raises OSError, with host:port in its message, if the address is not available.
        """
        try:
            family, address = (await _resolve(host or "0.0.0.0", port))[0]
            listening = socket.socket(family, socket.SOCK_STREAM)
        except OSError as error:
            raise OSError(error.errno, f"cannot listen on {address_text((host, port))}: {error.strerror}") from error
        try:
            listening.setblocking(False)
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listening.bind(address)
            listening.listen(_BACKLOG)
        except OSError as error:
            listening.close()
            raise OSError(error.errno, f"cannot listen on {address_text((host, port))}: {error.strerror}") from error
        return TcpListener(listening, self._buffer)


async def _resolve(host: str, port: int) -> list[tuple[int, SocketAddress]]:
    """Resolve a host to (family, socket address) pairs, IPv4 first. Raises OSError.

    A host name is looked up in a worker thread, unless uWSGI may fork: that thread would then wait for a lock. An IP
    address needs no lookup.
    """
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
        except OSError:
            continue
        await _checkpoint()
        return [(family, (host, port))]
    look_up = partial(original("socket", "getaddrinfo"), host, port, socket.AF_UNSPEC, socket.SOCK_STREAM)
    try:
        found = look_up() if is_uwsgi_parent() else await trio.to_thread.run_sync(look_up, abandon_on_cancel=True)
    except UnicodeError:  # a label of the name is empty or too long
        raise socket.gaierror(socket.EAI_NONAME, "invalid host name") from None
    wanted: list[tuple[int, SocketAddress]] = [
        (int(family), address) for family, _, _, _, address in found if family in (socket.AF_INET, socket.AF_INET6)
    ]
    return sorted(wanted, key=lambda pair: pair[0] != socket.AF_INET)


def numeric_host(host: str) -> str | None:
    """Resolve a host to one IP address, preferring IPv4, or return None. Blocks, so use it only at startup and in
    tools."""
    try:
        found = socket.getaddrinfo(host, None, socket.AF_UNSPEC, socket.SOCK_STREAM)
    except OSError, UnicodeError:  # UnicodeError: the text cannot be a name
        return None
    addresses = sorted((family != socket.AF_INET, str(address[0])) for family, _, _, _, address in found)
    return addresses[0][1] if addresses else None


def _bytes_view(part: Buffer) -> memoryview:
    return memoryview(part).cast("B")


def _pair(address: tuple[str, int] | tuple[str, int, int, int]) -> tuple[str, int]:
    return address[0], address[1]


def address_text(address: tuple[str, int]) -> str:
    """Format an address as "host:port", with IPv6 addresses in brackets."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
