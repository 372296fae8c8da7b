"""Encrypts one TCP connection with TLS.

OpenSSL works on memory buffers (`ssl.MemoryBIO`) and never sees the socket. A TLS stream therefore has the same
non-blocking methods as a plaintext one, and one task can poll both kinds.
"""

from __future__ import annotations

import hashlib
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import trio

from quorate.runtime.env import Buffer
from quorate.runtime.net import SocketStream, TlsError, address_text

HANDSHAKE_BYTES_MAX: Final = 65_536
"""The most bytes that the other side may send during a handshake."""
_CHANGE_CIPHER_RECORD: Final = 0x14
_RECORD_TYPES: Final = range(0x14, 0x18)
_HEADER_BYTES: Final = 5
_RECORD_BYTES_MAX: Final = _HEADER_BYTES + 16_384 + 2_048
_STEP_BYTES: Final = 65_536
"""The most bytes that OpenSSL gets at once. Its buffers never shrink, so this bounds the memory of a connection."""
_JOIN_BELOW_BYTES: Final = 16_384
"""Smaller buffers are joined before they are encrypted, because each call to OpenSSL begins a new record."""
_READ_BYTES: Final = 524_288
_REPLY_BYTES_MAX: Final = 4096

_send_bare = SocketStream.send_nowait
_receive_bare = SocketStream.receive_nowait


class NotTls(TlsError):
    """The other side closed the connection before it sent a TLS record, or sent something else."""


class ReceiveBuffers:
    """The memory into which the TLS streams of one event loop receive and decrypt."""

    def __init__(self) -> None:
        self.encrypted = memoryview(bytearray(_READ_BYTES))
        # A read may complete a record that an earlier read began.
        self.decrypted = memoryview(bytearray(_READ_BYTES + 2 * _RECORD_BYTES_MAX))


def binding_of(certificate: bytes) -> bytes:
    """Return the channel binding of connections whose server presents `certificate`, which is in DER format."""
    return hashlib.sha256(certificate).digest()


def reason_of(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason for an error as lowercase words, without source locations."""
    return (getattr(error, "reason", None) or "invalid data").replace("_", " ").lower()


class TlsStream(SocketStream):
    """Implements `quorate.runtime.env.Stream` with TLS on a connected socket. Call `handshake` before any other I/O."""

    __slots__ = (
        "_decrypted",
        "_has_ended",
        "_incoming",
        "_outgoing",
        "_surplus",
        "_tls",
        "_unreported",
        "_unsent",
        "channel_binding",
    )

    def __init__(self, connected: socket.socket, buffers: ReceiveBuffers) -> None:
        super().__init__(connected, buffers.encrypted)
        self._decrypted = buffers.decrypted
        self._has_ended = False
        self._surplus = b""
        """Decrypted bytes that did not fit into the caller's last read."""
        self._unsent: Buffer = b""
        """Encrypted bytes that the socket has not accepted yet."""
        self._unreported = 0
        """The number of bytes that have been encrypted, but that `send_nowait` has not yet reported as sent."""
        self.channel_binding = b""

    @property
    def protocol(self) -> str | None:
        """The application protocol that both sides agreed on with ALPN, or None."""
        return self._tls.selected_alpn_protocol()

    # ------------------------------------------------------------------------------------------------------- handshake

    async def handshake(self, context: ssl.SSLContext, host: str | None, steps: trio.CapacityLimiter) -> None:
        """Perform the TLS handshake: as a client of `host`, or as a server if `host` is None.

        `steps` limits how many handshake steps all connections together run in one event loop iteration, so that
        handshakes cannot starve other tasks.

        Raises ssl.SSLError, or trio.BrokenResourceError (NotTls if the other side does not speak TLS).
        """
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        if host is not None:
            await self._advance(steps)
        received = 0
        while True:
            record = await self._receive_record(is_first=not received)
            received += len(record)
            if received > HANDSHAKE_BYTES_MAX:
                raise TlsError(f"the handshake is longer than {HANDSHAKE_BYTES_MAX} bytes")
            self._incoming.write(record)
            if record[0] != _CHANGE_CIPHER_RECORD and await self._advance(steps):
                break
        if host is not None:
            self.channel_binding = binding_of(self._tls.getpeercert(binary_form=True) or b"")

    async def _advance(self, steps: trio.CapacityLimiter) -> bool:
        """Process the handshake records received so far, and send the response. Return True if the handshake is
        done."""
        try:
            async with steps:
                self._tls.do_handshake()
        except ssl.SSLWantReadError:
            is_done = False
        except ssl.SSLError:
            with suppress(trio.BrokenResourceError):
                _send_bare(self, [self._outgoing.read()])  # the alert tells the other side what is wrong
            raise
        else:
            is_done = True
        data = self._outgoing.read()
        while data and (data := data[_send_bare(self, [data]) :]):
            await self.wait_writable()
        return is_done

    async def _receive_record(self, *, is_first: bool) -> bytearray:
        """Receive exactly one TLS record of the handshake.

        Reading further could move application data into OpenSSL's buffer, where polling the socket would not find it.
        """
        header = bytearray(_HEADER_BYTES)
        is_whole = await self._fill(memoryview(header))
        size = int.from_bytes(header[3:])
        if not is_whole or header[0] not in _RECORD_TYPES or _HEADER_BYTES + size > _RECORD_BYTES_MAX:
            if is_first and header[0] not in _RECORD_TYPES:
                raise NotTls("the other side does not speak TLS")
            raise TlsError("a record is malformed" if is_whole else "the connection closed during the handshake")
        body = bytearray(size)
        if not await self._fill(memoryview(body)):
            raise TlsError("the connection closed during the handshake")
        return header + body

    async def _fill(self, buffer: memoryview) -> bool:
        """Fill `buffer` with bytes from the socket, without decrypting. Return False if the connection ends first."""
        with suppress(trio.BrokenResourceError):
            while buffer and (taken := await super().receive_into(buffer)):
                buffer = buffer[taken:]
        return not buffer

    # --------------------------------------------------------------------------------------------------------- sending

    def send_nowait(self, parts: Sequence[Buffer]) -> int:
        """Encrypt and send as much as the socket accepts without blocking. Return the number of bytes of `parts` sent.

        The next call must begin with the bytes that this call did not report as sent, because some of them may be
        encrypted already. Such bytes stay in the caller's send buffer, and so count towards its limits.

        `parts` must not refer to a memory-mapped file: an unreadable page would kill the process. Raises
        trio.BrokenResourceError.
        """
        total = len(parts[0]) if len(parts) == 1 else sum(map(len, parts))
        taken = 0
        if self._unreported:
            taken = self._send_encrypted(total)
            if self._unreported:
                return taken
        elif 0 < total <= _STEP_BYTES:
            return self._encrypt_and_send([parts[0] if len(parts) == 1 else b"".join(parts)], total)
        batch: list[Buffer] = []
        size = 0
        for step in _steps(parts, taken):
            batch.append(step)
            size += len(step)
            if size > _STEP_BYTES or taken + size == total:
                taken += self._encrypt_and_send(batch, size)
                if self._unreported:
                    break
                batch, size = [], 0
        return taken

    def _encrypt_and_send(self, steps: list[Buffer], size: int) -> int:
        """Encrypt `steps`, which have `size` bytes in total, and send them with one system call."""
        records = []
        try:
            for step in steps:
                self._tls.write(step)
                records.append(self._outgoing.read())
        except ssl.SSLError as error:
            raise self._failure(error) from error
        sent = _send_bare(self, records)
        if sent == sum(map(len, records)):
            return size
        self._unsent, self._unreported = memoryview(b"".join(records))[sent:], size
        return self._report(size)

    def _send_encrypted(self, offered: int) -> int:
        """Send the pending encrypted bytes, and return how many plaintext bytes now count as sent.

        The result is at most `offered`, the number of bytes that were passed to `send_nowait`.
        """
        if self._unsent:
            self._unsent = self._unsent[_send_bare(self, (self._unsent,)) :] or b""
        return self._report(offered)

    def _report(self, offered: int) -> int:
        # While anything is unsent, at least one byte stays unreported, so that the caller calls again.
        done = min(offered, max(0, self._unreported - len(self._unsent)))
        self._unreported -= done
        return done

    # ------------------------------------------------------------------------------------------------------- receiving

    def receive_nowait(self, max_bytes: int) -> memoryview | None:
        """Return decrypted data without blocking, or None if there is none. An empty result means end of stream.

        Every complete record is decrypted, because polling the socket does not report data that OpenSSL holds. The
        result may therefore exceed `max_bytes`. It is a view of a shared buffer: use or copy it before the next receive
        on any stream. Raises trio.BrokenResourceError.
        """
        decrypted = self._decrypted
        if self._has_ended:
            return decrypted[:0]
        data = _receive_bare(self, _READ_BYTES if max_bytes >= _READ_BYTES else max(max_bytes, _RECORD_BYTES_MAX))
        if not data:
            return data
        incoming, read = self._incoming, self._tls.read
        size = 0
        while data:
            incoming.write(data[:_STEP_BYTES])
            data = data[_STEP_BYTES:]
            try:
                while incoming.pending:
                    count: int = read(_RECORD_BYTES_MAX, decrypted[size:])  # type: ignore[assignment]
                    if not count:
                        self._has_ended = True
                        return decrypted[:size]
                    size += count
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                raise self._failure(error) from error
        if self._outgoing.pending:
            self._check_replies()
        return decrypted[:size] if size else None

    def _check_replies(self) -> None:
        """Check the TLS replies that OpenSSL has queued during a read. Raise TlsError if they cannot be postponed.

        A TLS 1.3 reply acknowledges a key update, and a limited number of those can wait for the next write. A TLS 1.2
        reply refuses a renegotiation, and the other side would hang waiting for it.
        """
        if self._tls.version() != "TLSv1.3" or self._outgoing.pending > _REPLY_BYTES_MAX:
            raise TlsError(f"{address_text(self.peer)} asks for a TLS renegotiation, or for too many key updates")

    async def receive_some(self, max_bytes: int = _READ_BYTES) -> bytes:
        """Wait for data and return up to `max_bytes`, or b"" at end of stream. Cancel-safe."""
        if self._surplus or self._has_ended:
            await trio.lowlevel.checkpoint()
            data = self._surplus
        else:
            data = await super().receive_some(max_bytes)
        self._surplus = data[max_bytes:]
        return data[:max_bytes]

    async def receive_while(self, take: Callable[[bytes], bool], max_bytes: int) -> None:
        """Call `take` with each chunk of decrypted data, until `take` returns False or the stream ends.

        A chunk may exceed `max_bytes`.
        """
        surplus, self._surplus = self._surplus, b""
        if not surplus or take(surplus):
            await super().receive_while(take, max_bytes)

    async def receive_into(self, buffer: memoryview) -> int:
        """Receive decrypted data into the given buffer. Return the number of bytes, or 0 at end of stream."""
        data: Buffer | None = self._surplus or self.receive_nowait(len(buffer))
        while data is None:
            if not await self._wait_for(max(1, min(len(buffer), _READ_BYTES) - _RECORD_BYTES_MAX)):
                return 0
            data = self.receive_nowait(len(buffer))
        size = min(len(data), len(buffer))
        buffer[:size] = data[:size]
        self._surplus = bytes(data[size:])
        return size

    def _failure(self, error: ssl.SSLError) -> TlsError:
        # In TLS 1.3, a client learns only after its handshake that the server has rejected its certificate.
        return TlsError(f"TLS with {address_text(self.peer)} failed: {explain(error)}")


def explain(error: ssl.SSLError) -> str:
    """Describe a TLS error. If the other side has rejected this side's certificate, add what to do about it."""
    reason = reason_of(error)
    if "alert" not in reason:
        return reason
    if "certificate required" in reason:
        return "the server requires a client certificate; set cert and key"
    if "certificate expired" in reason:
        return "the other side reports that our certificate has expired; renew it"
    if "certificate" in reason or "unknown ca" in reason or "decrypt error" in reason:
        return f"the other side rejects our certificate ({reason}); check its host names, and the other side's CA file"
    return reason


def _steps(parts: Sequence[Buffer], skip: int) -> Iterator[Buffer]:
    """Yield the bytes of `parts` after the first `skip`, in pieces of at most _STEP_BYTES. Small parts are joined."""
    small = bytearray()
    for part in parts:
        if skip:
            part, skip = memoryview(part)[skip:], max(0, skip - len(part))
        is_small = len(part) < _JOIN_BELOW_BYTES
        if small and (not is_small or len(small) + len(part) > _STEP_BYTES):
            yield small
            small = bytearray()
        if is_small:
            small += part
            continue
        view = memoryview(part)
        for start in range(0, len(view), _STEP_BYTES):
            yield view[start : start + _STEP_BYTES]
    if small:
        yield small
