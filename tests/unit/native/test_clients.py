"""The C extension reads and writes the sockets of many clients in one call."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.remoting import pull_native
from quorate._native import hot
from quorate.remoting.codes import RequestCode
from tests.support.broker.native_rig import Client, FakeRecordLayer, gather, mapped_rig, written_out
from tests.support.env import needs_extension

pytestmark = needs_extension


@pytest.fixture
def clients() -> Iterator[list[Client]]:
    """Five connections to whose sockets the C extension may write."""
    opened = [Client() for _ in range(5)]
    for client in opened:
        client.direct = client.served.fileno(), None
    yield opened
    for client in opened:
        client.disconnect()


def test_the_responses_of_a_connection_are_sent_in_order_with_one_write(clients: list[Client]) -> None:
    first, second = clients[:2]
    first.disconnect()
    first.socket, first.served = socket.socketpair(type=socket.SOCK_SEQPACKET)  # which keeps writes apart
    first.direct = first.served.fileno(), None
    assert hot.send_responses([(first, b"a", b""), (second, b"b", b""), (first, b"c", b"")]) == []
    assert (first.socket.recv(9), second.arrived()) == (b"ac", b"b")


@pytest.mark.parametrize(("name", "value"), [("outbox_bytes", 1), ("direct", None)])
def test_nothing_is_sent_past_an_outbox_or_to_a_closed_connection(
    name: str, value: object, clients: list[Client]
) -> None:
    client = clients[0]
    setattr(client, name, value)
    assert hot.send_responses([(client, b"a", b""), (client, b"b", b"")]) == [(client, b"ab")]
    assert client.arrived() == b""


def test_what_a_full_or_broken_socket_does_not_accept_is_returned(clients: list[Client]) -> None:
    full, broken, data = clients[0], clients[1], bytes(range(251)) * 20_000
    broken.socket.close()
    (_, rest), whole = hot.send_responses([(full, data, b""), (broken, b"a", b"")])
    assert 0 < len(rest) < len(data)
    assert (full.arrived() + rest, whole) == (data, (broken, b"a"))


@pytest.mark.parametrize(("room", "sent"), [(9, b"abc"), (2, b"ab"), (0, b""), (OSError(), b"")])
def test_with_tls_responses_go_only_through_the_record_layer(
    room: int | Exception, sent: bytes, clients: list[Client]
) -> None:
    client = clients[0]
    client.direct = client.served.fileno(), FakeRecordLayer(client, None, room)
    rest = b"".join(data for _, data in hot.send_responses([(client, b"abc", b"")]))
    assert (client.take(), sent + rest, client.arrived()) == (sent, b"abc", b"")


async def test_clients_beyond_the_buffer_and_bytes_after_the_sends_are_left_to_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clients: list[Client]
) -> None:
    monkeypatch.setattr(pull_native, "READ_BYTES", 120_000)
    rig = mapped_rig(tmp_path)
    rig.create_topic("T")
    rig.send("T", b"first")
    send = written_out(rig.frame(RequestCode.SEND_MESSAGE_V2, rig.send_ext("T") | {"i": ""}, bytes(20_000)))
    other = written_out(rig.frame(RequestCode.HEART_BEAT, {}))
    sent = [other + send[:9], send + other, send + send[:9], send, send]
    for client, data in zip(clients, sent, strict=True):
        client.socket.sendall(data)
    left = gather(rig, clients)
    assert [left.get(client) for client in clients] == [sent[0], other, send[:9], None, send]
    assert not any(client.arrived() for client in clients)
    rig.group.commit()
    assert [bool(client.arrived()) for client in clients] == [False, True, True, True, False]
