"""Generates pull load on one connection. It uses little CPU, because it shares the machine with the brokers."""

from __future__ import annotations

import socket
import struct
from collections import Counter
from functools import lru_cache

import msgspec
from attrs import define

from benchmarks.harness import wire
from benchmarks.harness.tls import BufferedTls

_BUFFER_BYTES = 4 << 20
_CACHED_REQUESTS = 65_536
_MARK = 987_654_321
_LENGTH = struct.Struct(">I")
_PREFIX = struct.Struct(">II")


class _ExtFields(msgspec.Struct):
    next_begin: int = msgspec.field(name="nextBeginOffset", default=0)


class _Header(msgspec.Struct):
    code: int
    opaque: int
    ext: _ExtFields | None = msgspec.field(name="extFields", default=None)
    remark: str | None = None


_decode = msgspec.json.Decoder(_Header, strict=False).decode


@define
class PulledQueue:
    """A queue that holds the offsets from ``first`` up to ``end``. The next pull starts at offset ``at``."""

    queue_id: int
    first: int
    end: int
    at: int


class Puller:
    """Rereads a set of queues in a loop, keeping one pull in flight per queue after `start`.

    :param count: maximum number of messages per request
    :param keys: if given, sign every request
    """

    def __init__(
        self,
        connection: socket.socket | BufferedTls,
        topic: str,
        queues: list[PulledQueue],
        count: int,
        keys: wire.Keys | None = None,
    ) -> None:
        self.connection = connection
        self.queues = queues
        self.errors: Counter[str] = Counter()
        self._keys = keys
        self._requests = [_templates(topic, number, queue, count, keys) for number, queue in enumerate(queues)]
        # Each pass over a queue makes the same requests, so they are encoded and signed before the load starts.
        self._request_at = lru_cache(_CACHED_REQUESTS)(self._encode)
        for number, queue in enumerate(queues):
            for offset in range(queue.first, queue.end, count)[: _CACHED_REQUESTS // len(queues)]:
                self._request_at(number, offset)
        self._buffer = bytearray(_BUFFER_BYTES)
        self._view = memoryview(self._buffer)
        self._fill = 0

    def start(self) -> None:
        self.connection.sendall(b"".join(map(self._request, range(len(self.queues)))))

    def collect(self) -> int:
        """Read the available responses, send the next pull for each, and return the number of messages received.

        :raises wire.WireError: the connection was closed, or a response is truncated
        """
        got = self.connection.recv_into(self._view[self._fill :])
        if not got:
            raise wire.WireError("the broker closed the connection")
        end = self._fill + got
        at = 0
        messages = 0
        requests = []
        while end - at >= 4:
            following = at + 4 + _LENGTH.unpack_from(self._buffer, at)[0]
            if following > end:
                break
            number, count = self._take(at + 4, following)
            requests.append(self._request(number))
            messages += count
            at = following
        if requests:
            self.connection.sendall(b"".join(requests))
        self._fill = end - at
        if self._fill and at:
            self._buffer[: self._fill] = self._buffer[at:end]
        return messages

    def _request(self, number: int) -> bytes:
        return self._request_at(number, self.queues[number].at)

    def _encode(self, number: int, offset: int) -> bytes:
        header, signed_text = self._requests[number]
        header %= offset if self._keys is None else (offset, self._keys.signature(signed_text % offset))
        return _PREFIX.pack(4 + len(header), len(header)) + header

    def _take(self, begin: int, end: int) -> tuple[int, int]:
        """Process one response, and return the index of its queue and its number of messages."""
        header_end = begin + 4 + (_LENGTH.unpack_from(self._buffer, begin)[0] & 0xFFFFFF)
        header = _decode(self._view[begin + 4 : header_end])
        queue = self.queues[header.opaque]
        count = 0
        if header.code == wire.SUCCESS and header.ext is not None:
            count = header.ext.next_begin - queue.at
            # Messages of one benchmark run normally have equal length. Count them one by one only if they do not.
            if _LENGTH.unpack_from(self._buffer, header_end)[0] * count != end - header_end:
                count = self._count(header_end, end)
            queue.at = header.ext.next_begin
        elif header.code not in (wire.PULL_NOT_FOUND, wire.PULL_OFFSET_MOVED):
            self.errors[f"{header.code} {(header.remark or '')[:60]}"] += 1
        if count == 0 or queue.at >= queue.end:
            queue.at = queue.first
        return header.opaque, count

    def _count(self, at: int, end: int) -> int:
        count = 0
        while at < end:
            at += max(4, _LENGTH.unpack_from(self._buffer, at)[0])
            count += 1
        if at != end:
            raise wire.WireError("a pull response ends in the middle of a message")
        return count


def _templates(topic: str, number: int, queue: PulledQueue, count: int, keys: wire.Keys | None) -> tuple[bytes, bytes]:
    """Return format strings for a pull's header and its signed text.

    Both take the queue offset. With `keys`, the header also takes the signature.
    """
    fields = wire.pull_fields(topic, "quorate_bench_pull", queue.queue_id, _MARK, count)
    header, text = wire.encode_request(wire.PULL_MESSAGE, number, fields, keys=keys)[8:].replace(b"%", b"%%"), b""
    if keys is not None:
        text = keys.signed_text(fields)
        header = header.replace(keys.signature(text), b"%b")
    mark = b"%d" % _MARK
    return header.replace(mark, b"%d"), text.replace(b"%", b"%%").replace(mark, b"%d")
