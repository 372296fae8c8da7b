"""TLS streams on real sockets: modes, verification, limits on handshakes, and damaged input."""

from __future__ import annotations

import random
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import evolve

from quorate.runtime.env import Buffer, Net, Stream
from quorate.runtime.net import TcpNet, TcpStream, negotiate, receive_into, receive_while, send_by
from quorate.runtime.tls import net as tls
from quorate.runtime.tls.config import ClientTls, NodeTls, TlsMode
from quorate.runtime.tls.files import load_client_context
from quorate.runtime.tls.net import NodeSecurity, TlsError, channel_binding, client_net
from quorate.runtime.tls.stream import TlsStream
from tests.support.certificates import Certificates
from tests.support.env import HANG_S, test_env, wait_until
from tests.support.logs import RecordingLog

DISABLED, PERMISSIVE, ENFORCING = TlsMode


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "ours")


@pytest.fixture
def foreign(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "foreign")


def node_of(config: NodeTls) -> NodeSecurity:
    log: Any = RecordingLog()
    return NodeSecurity(test_env(), config, log)


def dialler(config: ClientTls) -> Net:
    return client_net(TcpNet(), config)


class Echo:
    """A server that returns whatever it receives, and records its streams and their data."""

    def __init__(self, address: tuple[str, int]) -> None:
        self.address = address
        self.streams: list[Stream] = []
        self.received = bytearray()
        self.ended = 0

    async def serve(self, stream: Stream) -> None:
        try:
            with suppress(trio.BrokenResourceError):
                stream = await negotiate(stream)
                self.streams.append(stream)
                while data := await stream.receive_some():
                    self.received += data
                    await stream.send_parts([data])
        finally:
            stream.abort()
            self.ended += 1

    async def is_served(self, net: Net, data: bytes = b"ping") -> bool:
        """Return whether a new connection gets its data back. Raises TlsError."""
        stream = await net.dial(*self.address, timeout=HANG_S)
        try:
            await stream.send_parts([data])
            return await stream.receive_some() == data
        except TlsError:
            raise
        except trio.BrokenResourceError:
            return False
        finally:
            stream.abort()


@asynccontextmanager
async def echo_on(net: Net) -> AsyncIterator[Echo]:
    listener = await net.listen("127.0.0.1", 0)
    echo = Echo(listener.address)

    async def accept() -> None:
        while True:
            nursery.start_soon(echo.serve, await listener.accept())

    with trio.fail_after(HANG_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            yield echo
            nursery.cancel_scope.cancel()
    await listener.aclose()


@asynccontextmanager
async def pair_of(certificates: Certificates) -> AsyncIterator[tuple[Stream, Stream]]:
    """Yield the client's and the server's end of a TLS connection."""
    listener = await node_of(certificates.node()).clients.listen("127.0.0.1", 0)
    accepted: list[Stream] = []

    async def accept() -> None:
        accepted.append(await negotiate(await listener.accept()))

    with trio.fail_after(HANG_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            client = await dialler(certificates.client()).dial(*listener.address, timeout=HANG_S)
        yield client, accepted[0]
    for each in (client, accepted[0], listener):
        await each.aclose()


class ManualClient:
    """A TLS client whose encrypted bytes a test can split, change or withhold."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname="127.0.0.1")

    def step(self) -> bool:
        with suppress(ssl.SSLWantReadError):
            self.tls.do_handshake()
            return True
        return False

    def hello(self) -> bytes:
        self.step()
        return self.outgoing.read()

    async def connect(self, address: tuple[str, int]) -> Stream:
        """Perform the handshake. Its last records, if any, stay in `outgoing`."""
        stream = await TcpNet().dial(*address, timeout=HANG_S)
        while not self.step():
            await stream.send_parts([self.outgoing.read()])
            data = await stream.receive_some()
            assert data
            self.incoming.write(data)
        return stream


async def send_and_wait_for_close(stream: Stream, data: bytes) -> None:
    with suppress(trio.BrokenResourceError):
        await stream.send_parts([data])
        await stream.send_eof()
        while await stream.receive_some():
            pass
    stream.abort()


# ---------------------------------------------------------------------------------------------------------------- modes


async def test_a_permissive_port_serves_and_counts_both(certificates: Certificates) -> None:
    node = node_of(certificates.node(mode=PERMISSIVE))
    async with echo_on(node.clients) as echo:
        assert await echo.is_served(TcpNet())
        assert await echo.is_served(TcpNet(), b"\x16\x03\x00\x00"), "a peer's first message may have 790 bytes"
        secure = await dialler(certificates.client()).dial("localhost", echo.address[1], timeout=HANG_S)
        await wait_until(lambda: len(echo.streams) == 3 and echo.ended == 2)
        assert node.clients.accepted == {"tls": 1, "plaintext": 2}
        assert node.describe()["connections"]["client"] == {"tls": 1, "plaintext": 0}
        secure.abort()
    assert type(echo.streams[0]) is TcpStream, "the fast paths need the bare stream"
    assert channel_binding(echo.streams[0]) == b""
    assert channel_binding(secure) == channel_binding(echo.streams[2]) != b""


async def test_an_enforcing_port_closes_plaintext_and_logs_once(certificates: Certificates) -> None:
    node = node_of(certificates.node())
    async with echo_on(node.clients) as echo:
        assert [await echo.is_served(TcpNet()) for _ in range(3)] == [False] * 3
        assert await echo.is_served(dialler(certificates.client()))
    log: Any = node.log
    assert [fields["reason"] for _, fields in log.lines] == ["it uses plaintext, and the mode is enforcing"]
    assert node.clients.rejected == 3


async def test_only_a_permissive_node_falls_back_to_plaintext(certificates: Certificates) -> None:
    async with echo_on(node_of(certificates.node(mode=DISABLED)).peers) as echo:
        assert await echo.is_served(node_of(certificates.node(mode=PERMISSIVE)).peers)
        for net in (node_of(certificates.node()).peers, dialler(certificates.client())):
            with pytest.raises(TlsError, match="does not offer TLS"):
                await echo.is_served(net)


async def test_a_bad_certificate_is_no_reason_to_fall_back(certificates: Certificates, foreign: Certificates) -> None:
    async with echo_on(node_of(foreign.node(mode=PERMISSIVE)).peers) as echo:
        with pytest.raises(TlsError, match="not signed by a CA in"):
            await echo.is_served(node_of(certificates.node(mode=PERMISSIVE)).peers)


# --------------------------------------------------------------------------------------------------------- verification


async def test_a_dial_verifies_the_ca_and_the_host(certificates: Certificates, foreign: Certificates) -> None:
    async with echo_on(node_of(certificates.node(hosts=["broker.example"])).clients) as echo:
        with pytest.raises(TlsError, match=f"{echo.address[1]} with TLS: .* not signed by a CA in {foreign.ca}"):
            await echo.is_served(dialler(foreign.client()))
        for host in ("127.0.0.1", "localhost"):
            with pytest.raises(TlsError, match=f"not valid for {host}"):
                await dialler(certificates.client()).dial(host, echo.address[1], timeout=HANG_S)


@pytest.mark.parametrize("port", ["peers", "required", "optional"])
async def test_a_port_can_require_client_certificates(
    certificates: Certificates, foreign: Certificates, port: str
) -> None:
    node = node_of(certificates.node(client_certificates="none" if port == "peers" else port))
    async with echo_on(node.peers if port == "peers" else node.clients) as echo:
        assert await echo.is_served(dialler(certificates.client("alice")))
        with pytest.raises(TlsError, match="rejects our certificate"):
            await echo.is_served(dialler(evolve(foreign.client("bob"), ca=certificates.ca)))
        if port == "optional":
            assert await echo.is_served(dialler(certificates.client()))
        else:
            with pytest.raises(TlsError, match="requires a client certificate"):
                await echo.is_served(dialler(certificates.client()))


def overwrite(target: str, *sources: str) -> None:
    Path(target).write_bytes(b"".join(Path(source).read_bytes() for source in sources))


async def test_a_ca_is_rotated_without_a_restart(
    certificates: Certificates, foreign: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "RELOAD_POLL_S", 0.01)
    config, renewed = certificates.node(), foreign.node()
    node, client = node_of(config), dialler(certificates.client("alice"))
    async with echo_on(node.peers) as echo, trio.open_nursery() as nursery:
        nursery.start_soon(node.run)
        old = await client.dial(*echo.address, timeout=HANG_S)
        overwrite(config.ca, config.ca, renewed.ca)
        overwrite(config.key, renewed.key)
        await wait_until(lambda: node.reload_error)
        assert await echo.is_served(client)
        overwrite(config.cert, renewed.cert)
        await wait_until(lambda: node.contexts.channel_binding != channel_binding(old))
        assert await echo.is_served(client)
        assert await echo.is_served(dialler(foreign.client("bob")))
        await old.send_parts([b"still open"])
        assert await old.receive_some() == b"still open"
        old.abort()
        nursery.cancel_scope.cancel()


async def test_tls_1_2_and_alpn(certificates: Certificates) -> None:
    context = load_client_context(certificates.client())
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["h2"])
    async with echo_on(node_of(certificates.node()).clients) as echo:
        client = ManualClient(context)
        stream = await client.connect(echo.address)
        client.tls.write(b"ping")
        await send_and_wait_for_close(stream, client.outgoing.read())
    assert echo.received == b"ping"
    assert isinstance(echo.streams[0], TlsStream)
    assert echo.streams[0].protocol == "h2"


# --------------------------------------------------------------------------------------------------------------- limits


async def dial_and_send(echo: Echo, start: bytes) -> Stream:
    """Open a plain connection and send `start`, such as the beginning of a handshake."""
    stream = await TcpNet().dial(*echo.address, timeout=HANG_S)
    await stream.send_parts([start])
    return stream


async def test_a_stalled_handshake_is_closed(certificates: Certificates, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "HANDSHAKE_S_MAX", 0)
    node = node_of(certificates.node())
    async with echo_on(node.clients) as echo:
        with pytest.raises(TlsError):
            await echo.is_served(dialler(certificates.client()))
        monkeypatch.setattr(tls, "HANDSHAKE_S_MAX", 0.01)
        stream = await dial_and_send(echo, b"\x16\x03\x01")
        await wait_until(lambda: echo.ended == 2)
        stream.abort()
    assert node.clients.rejected == 2


async def test_a_handshake_evicts_the_stalest_one_of_its_own_port(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls, "HANDSHAKES_MAX", 1)
    monkeypatch.setattr(tls, "HANDSHAKE_S_MAX", HANG_S)
    node, context = node_of(certificates.node()), load_client_context(certificates.client())
    async with echo_on(node.clients) as clients, echo_on(node.peers) as peers:
        first = await dial_and_send(clients, ManualClient(context).hello())
        assert await first.receive_some()
        assert await peers.is_served(node.peers)
        assert clients.ended == 0
        assert await clients.is_served(dialler(certificates.client()))
        assert node.clients.rejected == 1
        first.abort()


async def test_incomplete_hellos_take_no_slot(certificates: Certificates, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "HANDSHAKES_MAX", 4)
    monkeypatch.setattr(tls, "HANDSHAKE_S_MAX", 2 * HANG_S)
    node = node_of(certificates.node())
    async with echo_on(node.clients) as echo:
        stalled = [await dial_and_send(echo, b"\x16\x03\x01\x02\x00\x01") for _ in range(20)]
        assert await echo.is_served(dialler(certificates.client()))
        assert node.clients.rejected == 0
        for stream in stalled:
            stream.abort()


async def test_hosts_take_turns_to_start_a_handshake() -> None:
    starts, order = tls._NewestFirst(), []

    async def start(host: str) -> None:
        await starts.wait_for_turn(host)
        order.append(host)

    async with trio.open_nursery() as nursery:
        for number in range(30):
            for _ in range(10):
                nursery.start_soon(start, "flooding")
            await trio.lowlevel.checkpoint()
            if number == 3:
                nursery.start_soon(start, "other")
    assert len(order) == 301 and order.index("other") < 10


async def test_the_newest_hello_is_served_first() -> None:
    starts, order = tls._NewestFirst(), []

    async def start(number: int, task_status: Any) -> None:
        task_status.started()
        await starts.wait_for_turn("host")
        order.append(number)

    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(start, 0, trio.TASK_STATUS_IGNORED)
        await trio.lowlevel.checkpoint()
        await nursery.start(start, 1)
    assert len(order) == 51 and order.index(1) < 10


async def test_handshakes_share_each_loop_iteration(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Iterations(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            steps.append(0)

    def count(self: ssl.SSLObject) -> None:
        steps[-1] += 1
        do_handshake(self)

    steps, do_handshake = [0], ssl.SSLObject.do_handshake
    context = load_client_context(certificates.client())
    clients = [ManualClient(context) for _ in range(30)]
    async with echo_on(node_of(certificates.node()).clients) as echo:
        streams = [await client.connect(echo.address) for client in clients]
        monkeypatch.setattr(ssl.SSLObject, "do_handshake", count)
        trio.lowlevel.add_instrument(Iterations())
        for stream, client in zip(streams, clients, strict=True):
            stream.send_nowait([client.outgoing.read()])
        await wait_until(lambda: sum(steps) >= len(streams))
        for stream in streams:
            stream.abort()
    assert max(steps) <= tls.STEPS_PER_ITERATION


async def test_a_long_handshake_is_rejected(certificates: Certificates) -> None:
    node = node_of(certificates.node())
    start = b"\x01" + (120_000).to_bytes(3)  # a ClientHello that OpenSSL would buffer
    async with echo_on(node.clients) as echo:
        records = (b"\x16\x03\x01\x40\x00" + start.ljust(16_384, b"\0")) * 5
        await send_and_wait_for_close(await dial_and_send(echo, b""), records)
    log: Any = node.log
    assert "longer than" in log.lines[0][1]["reason"]


# ----------------------------------------------------------------------------------------------------------------- data


async def test_nothing_writes_past_the_encryption(certificates: Certificates) -> None:
    async with pair_of(certificates) as (_client, server):
        assert send_by(server, lambda _descriptor, _items: 1, [b"x"]) == 0
        assert not hasattr(server, "send_file")


@pytest.mark.parametrize("seed", range(3))
async def test_all_ways_of_sending_and_receiving_keep_the_bytes(certificates: Certificates, seed: int) -> None:
    rng = random.Random(seed)
    data, received = rng.randbytes(6_000_000), bytearray()
    sizes = (0, 1, 100, 16_384, 65_535, 65_536, 65_537, 400_000)

    async def send(stream: Stream) -> None:
        stream.limit_unsent(4096)
        at = 0
        while at < len(data):
            parts: list[Buffer] = []
            end = at
            for _ in range(rng.choice((1, 1, 2, 20))):  # a retry may offer fewer bytes than the call before
                parts.append(memoryview(data)[end : end + rng.choice(sizes)])
                end += len(parts[-1])
            taken = stream.send_nowait(parts)
            assert taken <= end - at
            at += taken
            if at < end and rng.random() < 0.5:
                await stream.wait_writable()

    def take(chunk: bytes) -> bool:
        received.extend(chunk)
        return len(received) < len(data) and rng.random() < 0.5

    async with pair_of(certificates) as (client, server), trio.open_nursery() as nursery:
        nursery.start_soon(send, client)
        while len(received) < len(data):
            way, size = rng.randrange(3), min(rng.choice(sizes[1:]), len(data) - len(received))
            if way == 0:
                chunk = await server.receive_some(size)
                assert 0 < len(chunk) <= size
                received += chunk
            elif way == 1:
                buffer = memoryview(bytearray(size))
                received += buffer[: await receive_into(server, buffer)]
            else:
                await receive_while(server, take, size)
    assert received == data


async def test_data_next_to_the_handshake_and_the_close_is_delivered(certificates: Certificates) -> None:
    async with echo_on(node_of(certificates.node()).clients) as echo:
        client = ManualClient(load_client_context(certificates.client()))
        stream = await client.connect(echo.address)
        for part in (b"one", b"two", b"three"):
            client.tls.write(part)
        with suppress(ssl.SSLWantReadError):
            client.tls.unwrap()
        await stream.send_parts([client.outgoing.read()])
        await wait_until(lambda: echo.ended)
        stream.abort()
    assert echo.received == b"onetwothree"


def damaged(rng: random.Random, data: bytes) -> bytes:
    """Return `data` truncated, with a changed byte, or with garbage in place of its end."""
    at = rng.choice((rng.randrange(8), rng.randrange(len(data))))
    changed = bytes([data[at] ^ rng.randrange(1, 256)]) + data[at + 1 :]
    return data[:at] + rng.choice((b"", changed, rng.randbytes(rng.choice((1, 5, 300, 20_000)))))


async def test_damaged_hellos_are_closed(certificates: Certificates) -> None:
    rng = random.Random(1)
    hello = ManualClient(load_client_context(certificates.client())).hello()
    async with echo_on(node_of(certificates.node()).clients) as echo:
        for _ in range(200):
            await send_and_wait_for_close(await dial_and_send(echo, b""), damaged(rng, hello))
        await wait_until(lambda: echo.ended == 200)  # a client sees the end of the stream before the server closes
        assert echo.streams == []
        assert await echo.is_served(dialler(certificates.client()))


async def test_damaged_records_deliver_nothing_false(certificates: Certificates) -> None:
    rng, context = random.Random(2), load_client_context(certificates.client())
    async with echo_on(node_of(certificates.node()).clients) as echo:
        for number in range(80):
            client = ManualClient(context)
            stream = await client.connect(echo.address)
            parts = [rng.randbytes(rng.choice((1, 50, 20_000))) for _ in range(3)]
            for part in parts:
                client.tls.write(part)
            data = damaged(rng, client.outgoing.read())
            split = rng.randrange(len(data) + 1)
            await stream.send_parts([data[:split]])
            await send_and_wait_for_close(stream, data[split:])
            await wait_until(lambda ended=number + 1: echo.ended == ended)  # type: ignore[misc]
            assert b"".join(parts).startswith(echo.received)
            echo.received.clear()
