"""Measurements over HTTP: what a scraper, a curious browser and a port scanner get."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from quorate.runtime import http as metrics
from quorate.runtime.env import Stream
from quorate.runtime.logs import get_logger
from tests.support.env import test_env as make_env

PAGE = b"dledger_term 7\n"


@asynccontextmanager
async def scraper() -> AsyncIterator[Stream]:
    env = make_env()
    listener = await env.net.listen("127.0.0.1", 0)
    async with trio.open_nursery() as nursery:
        await nursery.start(metrics.serve_metrics, env, listener, lambda: PAGE, get_logger("test"))
        stream = await env.net.dial(*listener.address)
        yield stream
        await stream.aclose()
        nursery.cancel_scope.cancel()


async def answer(stream: Stream, request: bytes, until: bytes) -> bytes:
    await stream.send_parts([request])
    received = b""
    with trio.fail_after(5):
        while not received.endswith(until):
            try:
                data = await stream.receive_some()
            except trio.BrokenResourceError:
                return received  # A server that closes before it has read everything resets the connection.
            received += data
            if not data:
                return received
    return received


async def test_two_scrapes_on_one_connection() -> None:
    async with scraper() as stream:
        for _ in range(2):
            got = await answer(stream, b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n", PAGE)
            assert got.startswith(b"HTTP/1.1 200")
            assert b"content-type: text/plain; version=0.0.4" in got
            assert got.endswith(b"\r\n\r\n" + PAGE)


async def test_an_empty_line_between_requests_is_ignored_also_in_pieces() -> None:
    request = b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n"
    async with scraper() as stream:
        for piece in (request + b"\r", b"\n" + request + b"\r\n", request):
            assert (await answer(stream, piece, PAGE)).startswith(b"HTTP/1.1 200")


async def test_head_has_the_length_and_no_body() -> None:
    async with scraper() as stream:
        got = await answer(stream, b"HEAD /metrics HTTP/1.1\r\nHost: here\r\n\r\n", b"\r\n\r\n")
        assert b"content-length: %d" % len(PAGE) in got


@pytest.mark.parametrize(
    ("request_line", "status"), [(b"GET / HTTP/1.1", b"404"), (b"DELETE /metrics HTTP/1.1", b"405")]
)
async def test_nothing_else_is_served(request_line: bytes, status: bytes) -> None:
    async with scraper() as stream:
        got = await answer(stream, request_line + b"\r\nHost: here\r\n\r\n", b"\n")
        assert got.split()[1] == status


async def test_a_connection_that_does_not_speak_http_is_closed() -> None:
    async with scraper() as stream:
        assert (await answer(stream, b"\x00\x01\x02garbage\r\n\r\n", b"never")).startswith(b"HTTP/1.1 400")


@pytest.mark.parametrize(
    ("request_text", "expected"),
    [
        (b"GET http://here:1/metrics?x HTTP/1.1\r\nHost: there", b"200 OK"),
        (b"GET /%6Detrics HTTP/1.0", b"200 OK"),
        (b"GET /metrics HTTP/1.0", b"date: "),
        (b"PUT /metrics HTTP/1.1\r\nHost: here", b"allow: GET, HEAD"),
        (b"GET /metrics HTTP/1.1\r\nHost: here\r\nContent-Length: 1\r\nExpect: 100-continue", b"HTTP/1.1 100"),
        (b"GET /metrics HTTP/1.1", b"400 Bad Request"),
        (b"\r\nGET /metrics HTTP/1.1\r\nHost: [::1]:1", b"200 OK"),
        (b"GET /metrics HTTP/1.1\r\nHost:", b"200 OK"),
        (b"\r\n" * 100 + b"GET /metrics HTTP/1.0", b"400 Bad Request"),
        (b"GET http://:80/metrics HTTP/1.1\r\nHost: here", b"400 Bad Request"),
        (b"GET /metrics HTTP/1.1\r\nHost: a b/c", b"400 Bad Request"),
        (b"GET http://here/metrics HTTP/1.1\r\nHost: here:port", b"400 Bad Request"),
        (b"GET http://user@here/metrics HTTP/1.1\r\nHost: here", b"400 Bad Request"),
        (b"GET /metrics HTTP/1.1\r\nHost: here\r\nContent-Length: 5\r\nTransfer-Encoding: chunked", b"400 Bad Request"),
    ],
)
async def test_requests_are_served_as_rfc_9110_and_9112_say(request_text: bytes, expected: bytes) -> None:
    async with scraper() as stream:
        assert expected in await answer(stream, request_text + b"\r\n\r\n", b"\n")


async def test_an_endless_header_is_not_kept() -> None:
    async with scraper() as stream:
        endless = b"GET /metrics HTTP/1.1\r\nX: " + b"y" * (metrics.REQUEST_BYTES_MAX + 8192)
        try:
            got = await answer(stream, endless, b"never")
        except trio.BrokenResourceError:
            return  # closed with bytes of ours unread: a reset
        assert got == b"" or got.startswith(b"HTTP/1.1 431")
