"""Both TLS record layers deliver exactly the bytes that were sent, however the socket splits or delays them."""

from __future__ import annotations

import random
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace

import pytest

from quorate._native import hot
from quorate.runtime.net import TlsError
from quorate.runtime.tls import records as tls_records
from quorate.runtime.tls.records import RECORD_BYTES_MAX
from tests.support.certificates import Certificates
from tests.support.tls_ends import End, complete_handshake

SIZES = (0, 1, 100, 16_383, 16_384, 40_000, 65_535, 65_536, 65_537, 200_000)


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda version: version.name)
def contexts(request, tmp_path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    certificates = Certificates(tmp_path)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(*certificates.issue("node"))
    server.maximum_version = request.param
    return ssl.create_default_context(cafile=certificates.ca), server


@pytest.fixture(params=["python", *["c"] * (hot is not None)])
def ends(request, contexts, monkeypatch) -> Iterator[tuple[End, End]]:
    """Yield a client and a server that have completed their handshake."""
    if request.param == "python":
        monkeypatch.setattr(tls_records, "hot", None)
    one, other = socket.socketpair()
    with one, other:
        client, server = End(one, contexts[0], "127.0.0.1"), End(other, contexts[1], None)
        complete_handshake(client, server)
        assert isinstance(client.records, tls_records.PythonRecordLayer) == (request.param == "python")
        yield client, server


def test_a_read_ends_after_one_step_of_records_with_little_data(ends) -> None:
    client, server = ends
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
    for _ in range(6_000):
        client.tls.write(b"x")
    client.socket.sendall(client.outgoing.read())
    sizes = [len(data) for data in iter(lambda: server.receive(200_000), None)]
    assert sum(sizes) == 6_000 and max(sizes) < 3_000


def test_openssl_never_holds_more_than_one_record(ends) -> None:
    client, server = ends
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
    held = []

    def watched(end: End):
        def read(*arguments):
            held.append(end.incoming.pending)
            return end.tls.read(*arguments)

        def write(data):
            end.tls.write(data)
            held.append(end.outgoing.pending)

        tls = SimpleNamespace(read=read, write=write)
        return tls_records.record_layer(tls, end.incoming, end.outgoing, "the peer")

    client.records, server.records = watched(client), watched(server)
    assert client.send(bytes(100_000), *[bytes(5_000)] * 10) == len(server.receive(200_000)) == 150_000
    assert 16_384 <= max(held) <= RECORD_BYTES_MAX


@pytest.mark.parametrize("send_buffer", [4096, 1 << 20])
def test_any_parts_arrive_whole_through_a_socket_that_fills_up(ends, send_buffer) -> None:
    client, server = ends
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, send_buffer)
    rng = random.Random(send_buffer)
    data, received, at = rng.randbytes(3_000_000), bytearray(), 0
    while at < len(data):
        parts, end = [], at
        for _ in range(rng.choice((0, 1, 2, 20))):  # a retry may offer fewer bytes than the call before
            parts.append(rng.choice((bytes, bytearray, memoryview))(memoryview(data)[end : end + rng.choice(SIZES)]))
            end += len(parts[-1])
        taken = client.send(*parts)
        assert 0 <= taken <= end - at
        at += taken
        received += server.receive(rng.choice(SIZES[1:])) or b""
    while len(received) < len(data):
        chunk = server.receive()
        assert chunk, "bytes were reported as sent before the socket had accepted them"
        received += chunk
    assert received == data


def test_a_peer_that_does_not_read_holds_back_the_sender(ends) -> None:
    client, _server = ends
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    data = memoryview(bytes(1 << 20))
    taken = client.send(data)
    assert 0 < taken < 16_384
    assert client.send(data[taken:]) == 0


def test_a_record_is_delivered_by_the_read_that_completes_it(ends) -> None:
    client, server = ends
    assert server.receive() is None
    data = random.Random(0).randbytes(16_384)
    record = client.encrypted(data)
    client.socket.sendall(record[:-1])
    assert server.receive() is None
    client.socket.sendall(record[-1:])
    assert server.receive(1) == data


def test_data_before_the_closing_alert_is_delivered(ends) -> None:
    client, server = ends
    data = client.encrypted(b"last words")
    with suppress(ssl.SSLWantReadError):
        client.tls.unwrap()
    client.socket.sendall(data + client.outgoing.read() + b"ignored")
    assert (server.receive(), server.records.has_ended, server.receive()) == (b"last words", True, b"")


@pytest.mark.parametrize("place", [0, 5, -1])
def test_a_changed_record_is_an_error(ends, place) -> None:
    client, server = ends
    record = bytearray(client.encrypted(b"secret"))
    record[place] ^= 0x40
    client.socket.sendall(record)
    with pytest.raises(ssl.SSLError):
        server.receive()


def test_a_closed_socket_ends_reads_and_fails_writes(ends) -> None:
    client, server = ends
    client.socket.close()
    assert server.receive() == b""
    for end in ends:
        with pytest.raises(OSError, match=r"Broken pipe|Bad file descriptor"):
            end.send(b"data")


def test_replies_that_pile_up_during_reads_are_an_error(ends) -> None:
    client, server = ends
    server.outgoing.write(bytes(5000))  # Python's `ssl` cannot request the key updates that would cause this
    client.send(b"data")
    with pytest.raises(TlsError, match="the peer asks for a TLS renegotiation"):
        server.receive()


@pytest.mark.parametrize(("encrypted", "decrypted"), [(0, 100_000), (10, 9 + RECORD_BYTES_MAX)])
def test_buffers_that_could_lose_data_are_rejected(ends, encrypted, decrypted) -> None:
    _client, server = ends
    with pytest.raises(ValueError, match="too small"):
        server.records.receive(server.socket.fileno(), *(memoryview(bytearray(n)) for n in (encrypted, decrypted)))
