"""The TLS client of the load generator."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress

from benchmarks.harness import wire

_READ_BYTES = 256 << 10


class BufferedTls:
    """Performs a TLS handshake on a blocking socket, which may be made non-blocking afterwards.

    Like Java's client, this class transfers many records per system call. `ssl.SSLSocket` makes at least one call for
    each record.
    """

    def __init__(self, connection: socket.socket, host: str, ca: str) -> None:
        self._connection = connection
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._encrypted = memoryview(bytearray(_READ_BYTES))
        self._unsent = memoryview(b"")
        context = ssl.create_default_context(cafile=ca)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while True:
            try:
                self._tls.do_handshake()
                connection.sendall(self._outgoing.read())
                return
            except ssl.SSLWantReadError:
                connection.sendall(self._outgoing.read())
                if not self._fill():
                    raise wire.WireError("the broker closed the connection during the TLS handshake") from None

    def _fill(self) -> int:
        return self._incoming.write(self._encrypted[: self._connection.recv_into(self._encrypted)])

    def send(self, data: memoryview) -> int:
        """Return the size of `data` once all of it is sent. Until then, return 0, and expect the same data again."""
        if not self._unsent:
            self._tls.write(data)
            self._unsent = memoryview(self._outgoing.read())
        self._unsent = self._unsent[self._connection.send(self._unsent) :]
        return 0 if self._unsent else len(data)

    def sendall(self, data: bytes | memoryview) -> None:
        self._tls.write(data)
        self._connection.sendall(self._outgoing.read())

    def recv_into(self, buffer: memoryview) -> int:
        """Decrypt at least one record into `buffer`. Return the number of bytes, or 0 at end of stream."""
        size = 0
        while not size and self._fill():
            with suppress(ssl.SSLWantReadError):
                while self._incoming.pending:
                    count: int = self._tls.read(_READ_BYTES, buffer[size:])  # type: ignore[assignment]
                    if not count:
                        return size
                    size += count
        return size
