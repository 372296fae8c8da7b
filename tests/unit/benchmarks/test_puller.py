"""Tests that `Puller` rereads each queue and counts the messages it receives."""

from __future__ import annotations

import json
import socket
import struct
from collections.abc import Iterator
from typing import Any

import pytest

from benchmarks.harness import wire
from benchmarks.harness.puller import PulledQueue, Puller
from quorate.remoting.codes import ResponseCode
from quorate.remoting.frames import FrameReader
from quorate.remoting.signature import signature_of


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield ours, theirs


def requests(broker: socket.socket) -> list[tuple[int, dict[str, str]]]:
    """Return the request id and header fields of each request that has arrived."""
    headers: list[dict[str, Any]] = [json.loads(header) for _, header, _ in FrameReader().parse(broker.recv(1 << 20))]
    return [(header["opaque"], header["extFields"]) for header in headers]


def respond(broker: socket.socket, opaque: int, code: int, following: int, sizes: list[int]) -> None:
    body = b"".join(struct.pack(">I", size) + bytes(size - 4) for size in sizes)
    header = json.dumps({"code": code, "opaque": opaque, "extFields": {"nextBeginOffset": str(following)}}).encode()
    broker.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)


def test_each_queue_is_reread_in_a_loop(pair: tuple[socket.socket, socket.socket]) -> None:
    ours, broker = pair
    puller = Puller(ours, "t", [PulledQueue(3, 5, 11, 5), PulledQueue(4, 0, 9, 0)], 32)
    puller.start()
    (first, ext), (second, other) = requests(broker)
    assert ext == wire.pull_fields("t", "quorate_bench_pull", 3, 5, 32)
    assert (other["queueId"], other["queueOffset"]) == ("4", "0")
    respond(broker, first, wire.SUCCESS, 8, [100, 100, 100])
    respond(broker, second, wire.SUCCESS, 2, [100, 60])
    assert puller.collect() == 5
    assert [ext["queueOffset"] for _, ext in requests(broker)] == ["8", "2"]
    respond(broker, first, wire.SUCCESS, 11, [90, 90, 90])
    assert puller.collect() == 3
    assert [ext["queueOffset"] for _, ext in requests(broker)] == ["5"], "from the beginning again"
    respond(broker, second, ResponseCode.SYSTEM_ERROR, 0, [])
    assert puller.collect() == 0 and puller.errors == {"1 ": 1}


def test_a_truncated_response_is_an_error(pair: tuple[socket.socket, socket.socket]) -> None:
    ours, broker = pair
    puller = Puller(ours, "t", [PulledQueue(0, 0, 9, 0)], 32)
    body = struct.pack(">I", 100) + bytes(50)
    header = b'{"code":0,"opaque":0,"extFields":{"nextBeginOffset":"1"}}'
    broker.sendall(struct.pack(">II", 4 + len(header) + len(body), len(header)) + header + body)
    with pytest.raises(wire.WireError):
        puller.collect()


def test_a_signed_pull_has_the_signature_of_its_offset(pair: tuple[socket.socket, socket.socket]) -> None:
    ours, broker = pair
    Puller(ours, "%RETRY%t", [PulledQueue(0, 0, 99, 12)], 32, wire.Keys("alice", "secret")).start()
    ((_, ext),) = requests(broker)
    assert (ext["topic"], ext["queueOffset"], ext["Signature"]) == ("%RETRY%t", "12", signature_of("secret", ext, b""))
