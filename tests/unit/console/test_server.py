"""The console's HTTP server on in-memory streams: early rejections, malformed requests and stalled peers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from quorate import _limits as limits
from quorate._admin.access import AccessAdmin, Identity
from quorate.client import background_nursery
from quorate.console import server
from quorate.console.page import Area, Download, Visit
from quorate.console.server import Server
from quorate.runtime.boundaries import observe_contained
from tests.support.console.web import console_of
from tests.support.env import test_env

GET = b"GET /metrics HTTP/1.1\r\nhost: localhost\r\n\r\n"
POST = b"POST /login HTTP/1.1\r\nhost: localhost\r\ncontent-length: %d\r\n\r\n"
Connect = Callable[[], trio.abc.Stream]

area = Area()


@area.page("/slow", every_s=1)
async def slow(visit: Visit) -> Download:
    await trio.sleep(10)
    return Download("slow", b"finished")


@pytest.fixture(autouse=True)
def open_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    async def identify(_self: AccessAdmin) -> Identity:
        return Identity()

    monkeypatch.setattr(AccessAdmin, "identify", identify)


@asynccontextmanager
async def port() -> AsyncIterator[Connect]:
    """Yield a function that opens a connection. It has no buffers, so a sender waits until its peer reads."""
    async with console_of(test_env(), "127.0.0.1:9876", [area]) as web, background_nursery() as nursery:
        serving = Server(web.app, "http")

        async def serve(stream: trio.abc.Stream) -> None:
            async with stream:
                await serving.serve(stream, ("127.0.0.1", 1))

        def connect() -> trio.abc.Stream:
            ours, theirs = trio.testing.lockstep_stream_pair()
            nursery.start_soon(serve, theirs)
            return ours

        yield connect


async def exchange(stream: trio.abc.Stream, request: bytes) -> bytes:
    """Send a request, and return what arrives within a virtual second."""
    response = b""
    with trio.move_on_after(1):
        await stream.send_all(request)
        async for data in stream:
            response += data
    return response


@pytest.mark.parametrize("path", [b"/events?page=/slow", b"/metrics"])
async def test_a_head_request_ends_with_its_headers_even_for_a_stream(path: bytes) -> None:
    async with port() as connect:
        stream = connect()
        head = await exchange(stream, b"HEAD %s HTTP/1.1\r\nhost: localhost\r\n\r\n" % path)
        assert head.startswith(b"HTTP/1.1 200") and head.partition(b"\r\n\r\n")[2] == b""
        assert (await exchange(stream, GET)).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    ("target", "host", "is_served"),
    [
        (b"HTTP://localhost:1/metrics?a", b"foreign.example", True),
        (b"http://foreign.example/about", b"localhost", False),
    ],
)
async def test_a_target_in_absolute_form_names_the_host(target: bytes, host: bytes, is_served: bool) -> None:
    async with port() as connect:
        response = await exchange(connect(), b"GET %s HTTP/1.1\r\nhost: %s\r\n\r\n" % (target, host))
        assert response.startswith(b"HTTP/1.1 200" if is_served else b"HTTP/1.1 421")


async def test_an_empty_line_before_a_request_is_ignored() -> None:
    async with port() as connect:
        assert (await exchange(connect(), (b"\r\n" + GET) * 3)).count(b"HTTP/1.1 200") == 3


async def test_a_request_with_two_lengths_ends_its_connection() -> None:
    async with port() as connect:
        request = (POST % 5).replace(b"host", b"transfer-encoding: chunked\r\nhost") + b"0\r\n\r\n" + GET
        response = await exchange(connect(), request)
        assert response.startswith(b"HTTP/1.1 400") and response.count(b"HTTP/1.1 ") == 1


async def test_a_connection_outlives_rejected_and_oversized_forms() -> None:
    async with port() as connect:
        stream = connect()
        assert await exchange(stream, POST % 3) == b""
        assert (await exchange(stream, b"a=b")).startswith(b"HTTP/1.1 403")
        assert (await exchange(stream, POST % 3_000_000 + bytes(3_000_000))).startswith(b"HTTP/1.1 413")
        expecting = POST.replace(b"content", b"expect: 100-continue\r\ncontent") % 1
        assert (await exchange(stream, expecting)).startswith(b"HTTP/1.1 100")
        assert (await exchange(stream, b"a")).startswith(b"HTTP/1.1 403")
        both = await exchange(stream, GET.replace(b"GET", b"HEAD") + GET)
        assert (both.count(b"HTTP/1.1 200"), both.count(b"# TYPE")) == (2, 1)


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 421),
        (b"GET /\xff HTTP/1.1\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01", 400),
        (GET[:-2] + b"cookie: ".ljust(limits.CONSOLE_HEADER_BYTES, b"x"), 431),
        (GET[:-2] + b"transfer-encoding: chunked\r\n\r\nnot a length\r\n", 400),
        (GET[:-2] + b"connection: upgrade\r\nupgrade: h2c\r\n\r\n", 200),
        (GET.replace(b"GET /metrics", b"CONNECT localhost:1"), 405),
        (GET.replace(b"metrics", b"%ff%00?%ff=%00"), 404),
    ],
    ids=["HTTP/2", "target", "TLS", "long header", "chunk", "upgrade", "CONNECT", "escapes"],
)
async def test_an_unusual_request_gets_a_response(request_bytes: bytes, status: int) -> None:
    async with port() as connect:
        assert (await exchange(connect(), request_bytes)).startswith(b"HTTP/1.1 %d" % status)


@pytest.mark.parametrize(
    "sent",
    [b"", GET[:6], POST % 100, POST % 100_000 + bytes(50_000), GET],
    ids=["idle", "headers", "form", "large form", "response not read"],
)
async def test_stalled_peers_delay_no_request_and_evict_no_slow_one(sent: bytes) -> None:
    async with port() as connect:
        working = connect()
        assert await exchange(working, GET.replace(b"metrics", b"slow")) == b""
        stalled = []
        for _ in range(260):
            stalled.append(connect())
            await stalled[-1].send_all(sent)
        await trio.sleep(0.1)
        assert (await exchange(connect(), GET)).startswith(b"HTTP/1.1 200")
        assert (await exchange(connect(), POST % 50_000 + bytes(50_000))).startswith(b"HTTP/1.1 403")
        with trio.fail_after(1):
            assert b"TYPE" not in b"".join([data async for data in stalled[0]])  # it was closed, so this ends
        await trio.sleep(10)
        assert (await exchange(working, b"")).endswith(b"finished")


async def test_a_peer_that_trickles_is_closed_at_the_deadline() -> None:
    async with port() as connect:
        stream, began = connect(), trio.current_time()
        with pytest.raises(trio.BrokenResourceError):
            for byte in GET:
                await stream.send_all(bytes([byte]))
                await trio.sleep(4)
        assert trio.current_time() - began == pytest.approx(server.RECEIVE_WITHIN_S, abs=4)


async def test_an_exception_in_a_connection_closes_only_that_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async with port() as connect:
        other, failing = connect(), connect()
        with observe_contained() as contained, monkeypatch.context() as patch:
            patch.setattr(server, "unquote", lambda _: {}["injected"])
            await failing.send_all(GET)
            assert await failing.receive_some() == b""
        assert len(contained) == 1
        assert b'quorate_contained_exceptions_total{scope="connection"} 1.0' in await exchange(other, GET)
