"""The bytes that the fault `bad-input` sends. Each is meant for one protocol, and every port gets all of them."""

from __future__ import annotations

import json
import struct
from collections.abc import Iterator
from random import Random
from typing import Final

from quorate import Credentials
from quorate.grpc.http2 import SERVICE_PATH, frame_message
from quorate.remoting.codes import SERIALIZE_JSON, SERIALIZE_ROCKETMQ, RequestCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.frames import encode_frames
from quorate.remoting.signature import sign

MIB: Final = 1 << 20
NAME: Final = "chaos-bad-input"
"""The topic and the consumer group that the requests name, so that none can affect a workload."""
_HTTP2_START: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
_DATA, _HEADERS, _RESET, _PING, _CONTINUATION = 0, 1, 3, 6, 9
_END_STREAM, _END_HEADERS = 1, 4
_HELLO: Final = 32
_WITH_BODY: Final = (RequestCode.HEART_BEAT, RequestCode.LOCK_BATCH_MQ, RequestCode.REGISTER_BROKER)


def stalled() -> list[tuple[int, bytes]]:
    """Return (number of connections, bytes) for clients that begin a request and then stay silent.

    The numbers exceed the pools of a node's ports, and the large frames together exceed its memory.
    """
    return [
        (600, b"\x16\x03\x01\x02\x00\x01"),  # the start of a TLS hello
        (150, b""),
        (10, b"POST /health/alive HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\nabc"),
        (10, _HTTP2_START + _call_headers(1, "SendMessage")),
        (10, _peer_hello(bytes(40))[:-1]),
        (40, encode_frames([(SERIALIZE_JSON, b'{"code":310,"opaque":1}', bytes(15 * MIB))])[:-1]),
    ]


def malformed(rng: Random, credentials: Credentials) -> Iterator[bytes]:
    """Yield malformed and oversized input, each for a connection of its own. Requests are signed if there are keys."""
    yield from (rng.randbytes(size) for size in (1, 7, 300, 70_000))
    yield from _frames(rng)
    yield from _requests(credentials)
    yield from _http(rng)
    for header in (rng.randbytes(40), b"\x81" * 900, b"\x9b" + b"\xff" * 8, b"\x81\xd8\x1c\x81\xd8\x1d\x00"):  # CBOR
        yield _peer_hello(header)
    yield b"\x16\x03\x01\x01\x00" + rng.randbytes(256)  # a TLS handshake record


def _peer_hello(header: bytes) -> bytes:
    """Frame `header` as the first message of the protocol between brokers."""
    return struct.pack("<IBH", 3 + len(header), _HELLO, len(header)) + header


def _bad_json(start: bytes) -> Iterator[bytes]:
    """Yield JSON that is slow or large to parse. Single quotes in `start` demand the parser of fastjson's dialect."""
    yield b"{{1:2,a:3}:4}"
    yield from (start + b"[" + b"0," * count + b"0]}" for count in (30_000, MIB // 2))
    yield start + b"[" * 50_000
    yield start + b'"' + b"x" * (15 * MIB) + b'"}'


def _frames(rng: Random) -> Iterator[bytes]:
    for header in _bad_json(b"{'code':105,'x':"):
        yield encode_frames([(SERIALIZE_JSON, header, b"")])
    for kind, header in ((SERIALIZE_ROCKETMQ, b"\0\x69" + b"\xff" * 30), (SERIALIZE_ROCKETMQ, b""), (7, b"{}")):
        yield encode_frames([(kind, header, rng.randbytes(10))])
    yield b"\x7f\xff\xff\xff" * 2
    yield b"\0\0\0\4\0\xff\xff\xff"


def _requests(credentials: Credentials) -> Iterator[bytes]:
    def request(code: int, body: bytes = b"", **fields: str) -> bytes:
        command = Command(code, 1, ext={"topic": NAME, "consumerGroup": NAME, **fields}, body=body)
        if credentials.access_key and credentials.secret_key:
            sign(command, credentials.access_key, credentials.secret_key)
        return encode_command(command)

    def heartbeat(client_id: str) -> bytes:
        body = {"clientID": client_id, "consumerDataSet": [{"groupName": NAME, "consumeType": "CONSUME_ACTIVELY"}]}
        return request(RequestCode.HEART_BEAT, json.dumps(body).encode())

    for number, body in enumerate([*_bad_json(b"{'x':"), *_bad_json(b'{"x":')]):
        yield request(_WITH_BODY[number % len(_WITH_BODY)], body)
    listings = request(RequestCode.GROUP_DETAILS) + request(RequestCode.GET_CONSUMER_LIST_BY_GROUP)
    yield from (heartbeat(name) + listings for name in ("a" * (9 * MIB), "b" * (9 * MIB), "\x1b]0;title\x07"))
    yield request(RequestCode.SEND_BATCH_MESSAGE, b"\xff" * 100, b=NAME, e="9" * 5000)
    yield request(RequestCode.PULL_MESSAGE, queueId="-1", queueOffset="1e999", maxMsgNums="")


def _http(rng: Random) -> Iterator[bytes]:
    yield b"GET /" + b"a" * MIB + b" HTTP/1.1\r\n\r\n"
    yield b"GET /metrics HTTP/1.1\r\nHost: a\r\n" + b"a: b\r\n" * 100_000
    yield b"POST //[/\xff HTTP/1.1\r\nContent-Length: -1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n"
    streams = range(1, 4000, 2)
    for frames in (
        [rng.randbytes(500)],
        [_frame(_HEADERS, _END_HEADERS, 1, rng.randbytes(100))],
        [_frame(_HEADERS, 0, 1, b""), *[_frame(_CONTINUATION, 0, 1, b"\0\1a\x7e" + b"b" * 126)] * 5000],
        [_frame(_PING, 0, 0, bytes(8))] * 20_000,
        [_call_headers(stream, "QueryRoute") + _frame(_RESET, 0, stream, bytes(4)) for stream in streams],
    ):
        yield _HTTP2_START + b"".join(frames)
    for method in ("QueryRoute", "SendMessage", "ReceiveMessage", "Telemetry"):
        for data in (frame_message(rng.randbytes(200)), b"\0\xff\xff\xff\xff"):
            yield _HTTP2_START + _call_headers(1, method) + _frame(_DATA, _END_STREAM, 1, data)


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """Encode an HTTP/2 frame by hand, because a library would refuse to write most of these."""
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def _call_headers(stream: int, method: str) -> bytes:
    fields = {
        b":method": b"POST",
        b":scheme": b"http",
        b":authority": b"a",
        b":path": SERVICE_PATH + method.encode(),
        b"content-type": b"application/grpc",
        b"x-mq-client-id": NAME.encode(),
    }
    block = b"".join(b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in fields.items())
    return _frame(_HEADERS, _END_HEADERS, stream, block)
