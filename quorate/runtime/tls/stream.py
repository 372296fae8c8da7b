"""Encrypts one TCP connection with TLS.

OpenSSL works on memory buffers (`ssl.MemoryBIO`) and never sees the socket. A TLS stream therefore has the same
non-blocking methods as a plaintext one, and one task can poll both kinds.
"""

from __future__ import annotations

import hashlib
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from quorate.runtime.env import Buffer
from quorate.runtime.net import SocketStream, TlsError, address_text
from quorate.runtime.tls.records import HEADER_BYTES, RECORD_BYTES_MAX, PythonRecordLayer, record_layer

HANDSHAKE_BYTES_MAX: Final = 65_536
"""The most bytes that the other side may send during a handshake."""
_CHANGE_CIPHER_RECORD: Final = 0x14
_RECORD_TYPES: Final = range(0x14, 0x18)
_READ_BYTES: Final = 524_288
_READ_BYTES_MIN: Final = 4_096

_send_bare = SocketStream.send_nowait


class NotTls(TlsError):
    """The other side closed the connection before it sent a TLS record, or sent something else."""


class ReceiveBuffers:
    """The memory into which the TLS streams of one event loop receive and decrypt."""

    def __init__(self) -> None:
        self.encrypted = memoryview(bytearray(_READ_BYTES))
        # A read may complete a record that an earlier read began.
        self.decrypted = memoryview(bytearray(_READ_BYTES + RECORD_BYTES_MAX))


def binding_of(certificate: bytes) -> bytes:
    """Return the channel binding of connections whose server presents `certificate`, which is in DER format."""
    return hashlib.sha256(certificate).digest()


def reason_of(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason for an error as lowercase words, without source locations."""
    return (getattr(error, "reason", None) or "invalid data").replace("_", " ").lower()


class TlsStream(SocketStream):
    """Implements `quorate.runtime.env.Stream` with TLS on a connected socket. Call `handshake` before any other I/O."""

    __slots__ = ("_decrypted", "_incoming", "_outgoing", "_surplus", "_tls", "channel_binding", "records")

    records: PythonRecordLayer

    def __init__(self, connected: socket.socket, buffers: ReceiveBuffers) -> None:
        super().__init__(connected, buffers.encrypted)
        self._decrypted = buffers.decrypted
        self._surplus = b""
        """Decrypted bytes that did not fit into the caller's last read."""
        self.channel_binding = b""

    @property
    def protocol(self) -> str | None:
        """The application protocol that both sides agreed on with ALPN, or None."""
        return self._tls.selected_alpn_protocol()

    def use_own_buffers(self, nbytes: int) -> None:
        super().use_own_buffers(nbytes)
        self._decrypted = memoryview(bytearray(nbytes + RECORD_BYTES_MAX))

    # ------------------------------------------------------------------------------------------------------- handshake

    async def handshake(self, context: ssl.SSLContext, host: str | None, steps: trio.CapacityLimiter) -> None:
        """Perform the TLS handshake: as a client of `host`, or as a server if `host` is None.

        `steps` limits how many handshake steps all connections together run in one event loop iteration, so that
        handshakes cannot starve other tasks.

        Raises ssl.SSLError, or trio.BrokenResourceError (NotTls if the other side does not speak TLS).
        """
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)
        self.records = record_layer(self._tls, self._incoming, self._outgoing, address_text(self.peer))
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
        header = bytearray(HEADER_BYTES)
        is_whole = await self._fill(memoryview(header))
        size = int.from_bytes(header[3:])
        if not is_whole or header[0] not in _RECORD_TYPES or HEADER_BYTES + size > RECORD_BYTES_MAX:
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

        See `PythonRecordLayer.send` for the caller's duties. Raises trio.BrokenResourceError.
        """
        try:
            return self.records.send(self._socket.fileno(), parts)
        except OSError as error:
            raise self._failure(error) from error

    # ------------------------------------------------------------------------------------------------------- receiving

    def receive_nowait(self, max_bytes: int) -> memoryview | None:
        """Return decrypted data without blocking, or None if there is none. An empty result means end of stream.

        Every complete record is decrypted, because polling the socket does not report data that OpenSSL holds. The
        result may therefore exceed `max_bytes`. It is a view of a shared buffer: use or copy it before the next receive
        on any stream. Raises trio.BrokenResourceError.
        """
        size = self._decrypt_into(self._decrypted, max(max_bytes, _READ_BYTES_MIN))
        return None if size is None else self._decrypted[:size]

    def _decrypt_into(self, target: memoryview, encrypted_max: int) -> int | None:
        try:
            return self.records.receive(self._socket.fileno(), self._buffer[:encrypted_max], target)
        except OSError as error:
            if self._socket.fileno() < 0:
                return 0
            raise self._failure(error) from error

    async def receive_some(self, max_bytes: int = _READ_BYTES) -> bytes:
        """Wait for data and return up to `max_bytes`, or b"" at end of stream. Cancel-safe."""
        if self._surplus or self.records.has_ended:
            await trio.lowlevel.checkpoint()
            data = self._surplus
        else:
            data = await super().receive_some(max_bytes)
        self._surplus = data[max_bytes:]
        return data[:max_bytes]

    async def wait_readable(self) -> None:
        if self.records.has_ended:
            await trio.lowlevel.checkpoint()
        else:
            await super().wait_readable()

    def take_surplus(self) -> bytes:
        surplus, self._surplus = self._surplus, b""
        return surplus

    async def receive_while(self, take: Callable[[bytes], bool], max_bytes: int) -> None:
        """Call `take` with each chunk of decrypted data, until `take` returns False or the stream ends.

        A chunk may exceed `max_bytes`.
        """
        if not (surplus := self.take_surplus()) or take(surplus):
            await super().receive_while(take, max_bytes)

    async def receive_into(self, buffer: memoryview) -> int:
        """Receive decrypted data into the given buffer. Return the number of bytes, or 0 at end of stream."""
        if len(buffer) > 2 * RECORD_BYTES_MAX and not self._surplus:
            # The buffer has room for every record that this read can complete, so no copy is needed.
            encrypted_max = min(len(buffer) - RECORD_BYTES_MAX, _READ_BYTES)
            while (size := self._decrypt_into(buffer, encrypted_max)) is None:
                if not await self._wait_for(encrypted_max - RECORD_BYTES_MAX):
                    return 0
            return size
        data: Buffer | None = self._surplus or self.receive_nowait(len(buffer))
        while data is None:
            if not await self._wait_for(max(1, len(buffer) - RECORD_BYTES_MAX)):
                return 0
            data = self.receive_nowait(len(buffer))
        size = min(len(data), len(buffer))
        buffer[:size] = data[:size]
        self._surplus = bytes(data[size:])
        return size

    def _failure(self, error: OSError) -> trio.BrokenResourceError:
        if isinstance(error, ssl.SSLError):
            # In TLS 1.3, a client learns only after its handshake that the server has rejected its certificate.
            return TlsError(f"TLS with {address_text(self.peer)} failed: {explain(error)}")
        if isinstance(error, TlsError):
            return TlsError(error.strerror or "")
        return trio.BrokenResourceError(f"{address_text(self.peer)}: {error.strerror}")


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
