"""Moves the application data of an established TLS connection between OpenSSL's memory buffers and the socket.

`PythonRecordLayer` is the reference for the C extension's `RecordLayer`, which makes the same calls to the `ssl` module
without the interpreter's overhead. All cryptography and all parsing of records is OpenSSL's.
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from quorate._native import hot
from quorate.runtime.env import Buffer
from quorate.runtime.greenlets import original
from quorate.runtime.net import TlsError
from quorate.runtime.platforms import IS_POSIX

HEADER_BYTES: Final = 5
RECORD_BYTES_MAX: Final = HEADER_BYTES + 16_384 + 2_048
_STEP_BYTES: Final = 16_384
"""The most bytes that OpenSSL gets at once. Its buffers never shrink, so this bounds the memory of a connection."""
_READ_BYTES: Final = 65_536
_WRITE_BYTES: Final = 131_072
_OVERHEAD_SHARE: Final = 32
"""A call stops reading once more than this part of the bytes have yielded no data.

A record without data, such as a key update, can cost as much as 30 KiB of data.
"""
_REPLY_BYTES_MAX: Final = 4096


class PythonRecordLayer:
    """Encrypts and decrypts the data of one connection. Its methods raise OSError, which includes ssl.SSLError."""

    __slots__ = ("_check_replies", "_incoming", "_outgoing", "_tls", "_unreported", "_unsent", "has_ended")

    def __init__(
        self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, check_replies: Callable[[], None]
    ) -> None:
        """`check_replies` is called after a read that leaves bytes in `outgoing`."""
        self._tls, self._incoming, self._outgoing = tls, incoming, outgoing
        self._check_replies = check_replies
        self._unsent: Buffer = b""
        """Encrypted bytes that the socket has not accepted yet."""
        self._unreported = 0
        """The number of bytes that have been encrypted, but that `send` has not yet reported as sent."""
        self.has_ended = False
        """Whether the other side has sent TLS's closing alert."""

    def send(self, descriptor: int, parts: Sequence[Buffer], /) -> int:
        """Encrypt and send as much as the socket accepts. Return the number of bytes of `parts` sent.

        The next call must begin with the bytes that this call did not report as sent, because some of them may be
        encrypted already. Such bytes stay in the caller's send buffer, and so count towards its limits.

        `parts` must not refer to a memory-mapped file: an unreadable page would kill the process.
        """
        total = sum(map(len, parts))
        taken = 0
        if self._unreported:
            if self._unsent:
                self._unsent = self._unsent[_write(descriptor, [self._unsent]) :] or b""
            taken = self._report(total)
            if self._unreported:
                return taken
        records: list[bytes] = []
        size = 0
        for step in _steps(parts, taken):
            self._tls.write(step)
            records.append(self._outgoing.read())
            size += len(step)
            if size >= _WRITE_BYTES or taken + size == total:
                sent = _write(descriptor, records)
                if sent < sum(map(len, records)):
                    self._unsent, self._unreported = memoryview(b"".join(records))[sent:], size
                    return taken + self._report(size)
                taken += size
                records, size = [], 0
        return taken

    def _report(self, offered: int) -> int:
        """Return how many more bytes count as sent, which is at most the number that the caller has offered."""
        # While anything is unsent, at least one byte stays unreported, so that the caller calls again.
        done = min(offered, max(0, self._unreported - len(self._unsent)))
        self._unreported -= done
        return done

    def receive(self, descriptor: int, encrypted: memoryview, decrypted: memoryview, /) -> int | None:
        """Read from the socket into `encrypted`, and decrypt every complete record into `decrypted`.

        Returns the number of decrypted bytes, None if there are none, or 0 at end of stream. A read may complete a
        record that an earlier read began, so `decrypted` must be RECORD_BYTES_MAX longer than `encrypted`.
        """
        if not 0 < len(encrypted) <= len(decrypted) - RECORD_BYTES_MAX:
            raise ValueError("the buffers are too small")
        total, size, length = 0, 0, _READ_BYTES
        while (
            length == _READ_BYTES
            and total < len(encrypted)
            and total - total // _OVERHEAD_SHARE - size <= RECORD_BYTES_MAX
        ):
            try:
                length = 0 if self.has_ended else _read(descriptor, encrypted[total : total + _READ_BYTES])
            except OSError as error:
                if total:
                    break
                if isinstance(error, BlockingIOError):
                    return None
                raise
            if not length and not total:
                return 0
            for step in _steps([encrypted[total : total + length]], 0):
                size += self._decrypt(step, decrypted[size:])
                if self.has_ended:
                    return size
            total += length
        if self._outgoing.pending:
            self._check_replies()
        return size or None

    def _decrypt(self, data: Buffer, decrypted: memoryview) -> int:
        """Decrypt the records that `data` completes, and return the number of their bytes."""
        self._incoming.write(data)
        size = 0
        with suppress(ssl.SSLWantReadError):
            while self._incoming.pending and not self.has_ended:
                count: int = self._tls.read(RECORD_BYTES_MAX, decrypted[size:])  # type: ignore[assignment]
                self.has_ended = not count
                size += count
        return size


def record_layer(tls: ssl.SSLObject, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, peer: str) -> PythonRecordLayer:
    """Return the fastest available record layer for a connection to `peer`, on which `tls` uses these buffers."""
    check = partial(_check_replies, tls, outgoing, peer)
    if hot is None:
        return PythonRecordLayer(tls, incoming, outgoing, check)
    # SSLObject's `read` and `write` only delegate to this object, which has no public name.
    return hot.RecordLayer(getattr(tls, "_sslobj", tls), incoming, outgoing, check, ssl.SSLWantReadError)


def _check_replies(tls: ssl.SSLObject, outgoing: ssl.MemoryBIO, peer: str) -> None:
    """Check the TLS replies that OpenSSL has queued during a read. Raise TlsError if they cannot be postponed.

    A TLS 1.3 reply acknowledges a key update, and a limited number of those can wait for the next write. A TLS 1.2
    reply refuses a renegotiation, and the other side would hang waiting for it.
    """
    if tls.version() != "TLSv1.3" or outgoing.pending > _REPLY_BYTES_MAX:
        raise TlsError(f"{peer} asks for a TLS renegotiation, or for too many key updates")


@contextmanager
def _socket_of(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a descriptor without owning it. On Windows, the functions for files do not accept a socket's descriptor."""
    borrowed = original("socket", "socket")(fileno=descriptor)
    try:
        borrowed.setblocking(False)
        yield borrowed
    finally:
        borrowed.detach()


def _read(descriptor: int, buffer: memoryview) -> int:
    if IS_POSIX:
        return os.readv(descriptor, [buffer])
    with _socket_of(descriptor) as connected:
        return connected.recv_into(buffer)


def _write(descriptor: int, records: Sequence[Buffer]) -> int:
    try:
        if IS_POSIX:
            return os.writev(descriptor, records)
        with _socket_of(descriptor) as connected:
            return connected.send(b"".join(records))
    except BlockingIOError:
        return 0


def _steps(parts: Sequence[Buffer], skip: int) -> Iterator[Buffer]:
    """Yield the bytes of `parts` after the first `skip`, in pieces of at most _STEP_BYTES.

    Small parts are joined, because each call to OpenSSL begins a new record.
    """
    small = bytearray()
    for part in parts:
        view, skip = memoryview(part)[skip:], max(0, skip - len(part))
        if small and len(small) + len(view) > _STEP_BYTES:
            yield small
            small = bytearray()
        while len(view) >= _STEP_BYTES:
            yield view[:_STEP_BYTES]
            view = view[_STEP_BYTES:]
        small += view
    if small:
        yield small
