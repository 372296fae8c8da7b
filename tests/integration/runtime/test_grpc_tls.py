"""gRPC and remoting on one real port: in plaintext, with the self-signed certificate, and with a configured one."""

from __future__ import annotations

import random
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from quorate.remoting.connection import NEW_BYTES
from quorate.remoting.pool import open_client
from quorate.runtime.net import TcpStream, address_text, negotiate
from quorate.runtime.tls.config import NodeTls, TlsMode
from quorate.runtime.tls.files import load_client_context
from quorate.runtime.tls.net import NodeSecurity
from quorate.runtime.tls.self_signed import protocols_in
from quorate.runtime.tls.stream import NotTls, ReceiveBuffers, TlsStream
from tests.support.certificates import Certificates
from tests.support.echo_server import ECHO
from tests.support.env import HANG_S, test_env, wait_until
from tests.support.grpc.client import UNAVAILABLE, GrpcClient, GrpcError, connect
from tests.support.grpc.echo import EchoServer, echo_server
from tests.support.logs import RecordingLog

LARGE = random.Random(0).randbytes(3_000_000)
SELF_SIGNED = "offering a self-signed certificate to gRPC clients"


def unverified(*protocols: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if protocols:
        context.set_alpn_protocols(protocols)
    return context


def security_of(config: NodeTls) -> NodeSecurity:
    log: Any = RecordingLog()
    return NodeSecurity(test_env(), config, log)


async def dial_tls(address: tuple[str, int], context: ssl.SSLContext) -> TlsStream:
    plain = await test_env().net.dial(*address, timeout=HANG_S)
    assert isinstance(plain, TcpStream)
    stream = TlsStream(plain.socket, ReceiveBuffers())
    try:
        await stream.handshake(context, address[0], trio.CapacityLimiter(1))
    except BaseException:
        stream.abort()
        raise
    return stream


async def check_echo(server: EchoServer, context: ssl.SSLContext) -> None:
    stream = await dial_tls(server.address, context)
    assert stream.protocol == "h2"
    client = GrpcClient(stream)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.run)
        assert await client.call("Echo", LARGE) == [LARGE]
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def server_with(config: NodeTls | None = None) -> AsyncIterator[EchoServer]:
    with trio.fail_after(HANG_S):
        async with echo_server(test_env(), net=security_of(config).clients if config else None) as server:
            yield server


async def test_a_first_record_that_is_larger_than_the_first_read_is_served_whole() -> None:
    async with server_with() as server, trio.open_nursery() as nursery:
        client = GrpcClient(await dial_tls(server.address, unverified("h2")))
        call = client.start("Echo", body := LARGE[: 2 * NEW_BYTES])  # in one write with the connection preface
        nursery.start_soon(client.run)
        assert await call.responses() == [body]
        nursery.cancel_scope.cancel()


async def test_one_port_serves_both_protocols() -> None:
    env = test_env()
    async with server_with() as server, open_client(env, log=RecordingLog()) as remoting:
        assert (await remoting.call(address_text(server.address), ECHO, {}, b"a", timeout=HANG_S)).body == b"a"
        assert server.loads == 0
        async with connect(env, server.address) as client:
            calls = [client.start("Echo", LARGE) for _ in range(4)]
            assert [await call.responses() for call in calls] == [[LARGE]] * 4
            client.start("Hold", b"")
            await wait_until(lambda: server.held)
        await wait_until(lambda: server.closed)
        assert server.cancelled == server.held
        assert server.log.lines == []


async def test_a_node_without_a_certificate_creates_one_and_reports_it_once() -> None:
    old = unverified("grpc-exp", "h2")
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    async with server_with() as server:
        async with trio.open_nursery() as nursery:
            for context in (unverified("h2"), unverified("h2"), old):
                nursery.start_soon(check_echo, server, context)
        assert [event for event, _ in server.log.lines] == [SELF_SIGNED]


@pytest.mark.parametrize("protocols", [(), ("http/1.1", "h2c")])
async def test_other_tls_clients_get_no_response(protocols: tuple[str, ...]) -> None:
    async with server_with() as server:
        with pytest.raises(NotTls):
            await dial_tls(server.address, unverified(*protocols))
        assert SELF_SIGNED not in dict(server.log.lines)


async def test_a_permissive_node_still_falls_back_to_plaintext(tmp_path: Path) -> None:
    net = security_of(Certificates(tmp_path).node(between_nodes=TlsMode.PERMISSIVE)).clients
    async with server_with() as server:
        stream = await net.dial(*server.address, timeout=HANG_S)
        stream.abort()
    assert isinstance(stream, TcpStream)


async def test_a_client_that_verifies_rejects_the_self_signed_certificate(tmp_path: Path) -> None:
    context = load_client_context(Certificates(tmp_path).client())
    context.set_alpn_protocols(["h2"])
    async with server_with() as server:
        with pytest.raises(ssl.SSLCertVerificationError):
            await dial_tls(server.address, context)
        await check_echo(server, unverified("h2"))


async def test_an_enforcing_node_serves_grpc_only_over_tls(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    context = load_client_context(certificates.client())
    context.set_alpn_protocols(["h2"])
    async with server_with(certificates.node(mode=TlsMode.ENFORCING)) as server:
        async with connect(test_env(), server.address) as plain:
            with pytest.raises(GrpcError) as raised:
                await plain.call("Echo", b"a")
        assert (raised.value.code, server.loads) == (UNAVAILABLE, 0)
        await check_echo(server, context)


async def test_a_node_with_tls_disabled_offers_no_certificate(tmp_path: Path) -> None:
    config = Certificates(tmp_path).node(mode=TlsMode.DISABLED, between_nodes=TlsMode.DISABLED)
    async with server_with(config) as server, connect(test_env(), server.address) as plain:
        with pytest.raises(NotTls):
            await dial_tls(server.address, unverified("h2"))
        assert await plain.call("Echo", b"a") == [b"a"]


async def test_the_metrics_port_does_not_offer_http2(tmp_path: Path) -> None:
    listener = await security_of(Certificates(tmp_path).node()).metrics.listen("127.0.0.1", 0)

    async def accept() -> None:
        (await negotiate(await listener.accept())).abort()

    with trio.fail_after(HANG_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            stream = await dial_tls(listener.address, unverified("h2", "http/1.1"))
    stream.abort()
    await listener.aclose()
    assert stream.protocol is None


def test_damaged_hellos_are_parsed_without_an_error() -> None:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        unverified("grpc-exp", "h2").wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="h2").do_handshake()
    hello = outgoing.read()[5:]
    assert protocols_in(hello) == [b"grpc-exp", b"h2"]
    rng = random.Random(0)
    for size in range(1, len(hello)):
        damaged = bytearray(hello[:size])
        damaged[rng.randrange(size)] = rng.randrange(256)
        assert sum(map(len, protocols_in(bytes(damaged)))) < size
