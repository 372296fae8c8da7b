"""The gRPC server on simulated streams: framing, deadlines, cancellation, flow control, limits and GOAWAY."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from hyperframe.frame import PingFrame

from quorate.grpc import server as grpc_server
from quorate.grpc.http2 import HEADER_BYTES_MAX, RESETS_MAX, STREAM_WINDOW_BYTES, UNANSWERED_PINGS_MAX, GrpcCode
from quorate.grpc.server import DEADLINE_STEP_S, STREAMED_AT_ONCE
from quorate.remoting.connection import NEW_BYTES, Limits
from quorate.remoting.pool import open_client
from quorate.runtime.env import Env
from quorate.runtime.net import address_text
from tests.support.echo_server import ECHO
from tests.support.env import test_env, wait_until
from tests.support.grpc.client import ClientStream, GrpcClient, GrpcError, connect, framed
from tests.support.grpc.echo import EchoServer, echo_server

SIGNED = {"authorization": "valid"}


@asynccontextmanager
async def connected(**limits: Any) -> AsyncIterator[tuple[EchoServer, GrpcClient]]:
    env = test_env()
    with trio.fail_after(1000):
        async with echo_server(env, Limits(**limits)) as server, connect(env, server.address) as client:
            assert await client.call("Echo", b"") == [b""]
            yield server, client


async def error_of(stream: ClientStream) -> GrpcError:
    with pytest.raises(GrpcError) as raised:
        await stream.responses()
    return raised.value


async def hold(server: EchoServer, client: GrpcClient, timeout: float | None = None) -> ClientStream:
    """Start a call, and wait until the handler has it in `server.held`."""
    count = len(server.held)
    stream = client.start("Hold", b"", timeout=timeout)
    await wait_until(lambda: len(server.held) > count)
    return stream


async def test_the_calls_of_one_read_are_one_batch() -> None:
    async with connected() as (server, client):
        streams = [client.start("Echo", b"%d" % n) for n in range(10)]
        assert [await stream.responses() for stream in streams] == [[b"%d" % n] for n in range(10)]
        assert (server.batches, server.reads_done) == ([1, 10], 2)


async def test_the_first_read_of_a_connection_is_short(env: Env) -> None:
    async with echo_server(env, is_enforcing=True) as server, connect(env, server.address) as client:
        streams = [client.start("Echo", bytes(NEW_BYTES // 10)) for _ in range(100)]
        assert len([await stream.responses() for stream in streams]) == 100
        assert server.batches[0] < 10


async def test_the_handler_is_loaded_once_and_only_for_grpc(env: Env) -> None:
    async with echo_server(env) as server, open_client(env, log=server.log) as remoting:
        assert (await remoting.call(address_text(server.address), ECHO, {}, b"a")).body == b"a"
        assert server.loads == 0
        async with connect(env, server.address) as first, connect(env, server.address) as second:
            assert await first.call("Echo", b"a") == await second.call("Echo", b"a")
        await wait_until(lambda: len(server.closed) == 2)
        assert (server.loads, len(server.remoting.opened)) == (1, 1)


async def test_a_client_may_send_one_byte_at_a_time(env: Env) -> None:
    async with echo_server(env) as server:
        client = GrpcClient(await env.net.dial(*server.address))
        stream = client.open("Hold")
        client.h2.send_data(stream.id, framed(b"abc"), end_stream=True)
        for byte in client.h2.data_to_send():
            await client.stream.send_parts([bytes([byte])])
            await trio.sleep(0.01)
        await wait_until(lambda: server.held)
        assert server.held[0].body == b"abc"


async def test_both_protocols_share_the_connection_limit() -> None:
    async with connected(connections=1) as (server, first), connect(test_env(), server.address):
        await first.wait_closed()
        assert [event for event, _ in server.log.lines] == ["connections evicted: too many"]


async def test_incomplete_requests_share_a_budget_that_evicts_the_silent_connection() -> None:
    async with connected(unfinished_bytes=50_000) as (server, first), connect(test_env(), server.address) as second:
        for client in (first, second):
            client.open("Echo").send_raw(framed(bytes(30_000))[:-1])
            await trio.sleep(0.1)
        assert (first.is_closed, second.is_closed) == (True, False)


async def test_a_deferred_response_may_have_several_messages_and_is_sent_once() -> None:
    async with connected() as (server, client):
        stream = await hold(server, client)
        call = server.held[0]
        call.write(b"a")
        call.respond(b"", b"c")
        call.respond(b"late")
        call.write(b"late")
        call.finish(GrpcCode.INTERNAL)
        call.connection.flush()
        assert await stream.responses() == [b"a", b"", b"c"]
        assert (server.cancelled, call.connection.open_calls) == ([], 0)


@pytest.mark.parametrize("is_started", [False, True])
async def test_an_error_text_stays_text(is_started: bool) -> None:
    text = "100% \u00e9\r\ngrpc-status: 0\0" + "x" * 100_000
    async with connected() as (server, client):
        stream = await hold(server, client)
        if is_started:
            server.held[0].write(b"a")
        server.held[0].finish(GrpcCode.INVALID_ARGUMENT, text)
        server.opened[0].flush()
        error = await error_of(stream)
        assert (error.code, error.text) == (GrpcCode.INVALID_ARGUMENT, text[:512])


async def test_a_streaming_request_delivers_every_message_and_then_ends() -> None:
    async with connected() as (server, client):
        stream = client.open("Chat")
        stream.send_raw(framed(b"a") + framed(b"") + framed(b"cd")[:-1])
        assert [await stream.receive(), await stream.receive()] == [b"a", b""]
        stream.send_raw(b"d", end=True)
        assert await stream.responses() == [b"cd"]
        assert [call.method for call in server.cancelled] == ["Chat"]


# ------------------------------------------------------------------------------------------- deadlines and cancellation


async def test_each_call_ends_at_its_own_deadline() -> None:
    async with connected() as (server, client):
        streams = {timeout: await hold(server, client, timeout) for timeout in (50, 1, 3)}
        began = trio.current_time()
        for timeout in sorted(streams):
            assert (await error_of(streams[timeout])).code == GrpcCode.DEADLINE_EXCEEDED
            assert trio.current_time() - began == pytest.approx(timeout, abs=2 * DEADLINE_STEP_S)
        assert server.cancelled == [server.held[1], server.held[2], server.held[0]]
        assert server.reads_done == len(server.batches) + 3


@pytest.mark.parametrize(("text", "seconds"), [("2H", 7200), ("2M", 120), ("2S", 2), ("2000000u", 2), ("0n", 0)])
async def test_the_units_of_a_timeout(text: str, seconds: float) -> None:
    async with connected() as (server, client):
        client.start("Hold", b"", headers={"grpc-timeout": text})
        await wait_until(lambda: server.held)
        assert server.held[0].deadline == pytest.approx(test_env().clock.monotonic() + seconds, abs=0.01)


async def test_a_reset_and_a_closed_connection_cancel_their_calls() -> None:
    async with connected() as (server, client):
        (await hold(server, client)).cancel()
        await hold(server, client)
        assert server.cancelled == server.held[:1]
        client.close()
        await wait_until(lambda: server.closed)
        assert server.cancelled == server.held
        assert all(call.is_done for call in server.held)


async def test_a_connection_is_idle_only_without_open_calls() -> None:
    async with connected(idle_s=10) as (_server, client):
        stream = client.open("Chat")
        await trio.sleep(100)
        stream.end()
        assert await stream.responses() == []
        client.open("Echo")  # an unfinished request does not keep the connection open
        await client.wait_closed()


async def test_calls_in_progress_finish_after_goaway() -> None:
    async with connected() as (server, client):
        stream = await hold(server, client)
        server.opened[0].go_away()
        assert await client.call("Echo", b"in flight") == [b"in flight"]
        await wait_until(lambda: client.goaways == [0, 0])
        server.held[0].respond(b"a")
        server.opened[0].flush()
        assert await stream.responses() == [b"a"]
        assert server.log.lines == []


# ------------------------------------------------------------------------------------------------------------ bad input


@pytest.mark.parametrize(
    ("method", "headers", "data", "is_ended", "code"),
    [
        ("Echo", {":path": "/other.Service/Echo"}, framed(b""), True, GrpcCode.UNIMPLEMENTED),
        ("Echo?a=b", {}, framed(b""), True, GrpcCode.UNIMPLEMENTED),
        ("Echo", {":method": "PUT"}, framed(b""), True, GrpcCode.UNIMPLEMENTED),
        ("Echo", {"content-type": "text/plain"}, b"", False, GrpcCode.UNIMPLEMENTED),
        ("Echo", {"grpc-timeout": "-1S"}, framed(b""), True, GrpcCode.INTERNAL),
        ("Echo", {"grpc-timeout": "9" * 400 + "S"}, framed(b""), True, GrpcCode.INTERNAL),
        ("Echo", {}, b"", True, GrpcCode.INTERNAL),
        ("Echo", {}, framed(b"ab")[:-1], True, GrpcCode.INTERNAL),
        ("Echo", {}, framed(b"a") * 2, False, GrpcCode.INTERNAL),
        ("Echo", {}, b"\1\0\0\0\0", True, GrpcCode.UNIMPLEMENTED),
        ("Echo", {}, b"\0\xff\xff\xff\xff", False, GrpcCode.RESOURCE_EXHAUSTED),
        ("Chat", {}, b"\0\xff\xff\xff\xff", False, GrpcCode.RESOURCE_EXHAUSTED),
        ("Chat", {}, framed(b"ab")[:-1], True, GrpcCode.INTERNAL),
        ("Chat", {}, framed(b"") * 3 * STREAMED_AT_ONCE, False, GrpcCode.RESOURCE_EXHAUSTED),
    ],
    ids=range(14),
)
async def test_a_bad_request_ends_only_its_call(
    method: str, headers: dict[str, str], data: bytes, is_ended: bool, code: GrpcCode
) -> None:
    async with connected() as (server, client):
        stream = client.open(method, headers=headers)
        stream.send_raw(data, end=is_ended)
        assert (await error_of(stream)).code == code
        assert await client.call("Echo", b"a") == [b"a"]
        assert (server.opened[0].open_calls, client.h2.open_outbound_streams) == (0, 0)


async def test_oversized_headers_never_reach_the_handler() -> None:
    async with connected() as (server, client):
        await error_of(client.start("Hold", b"", headers={"x": "0" * HEADER_BYTES_MAX}))
        assert server.held == []


async def test_too_many_pings_close_the_connection() -> None:
    async with connected() as (server, client):
        client.h2.ping(b"12345678")
        assert await client.call("Echo", b"a") == [b"a"]
        await client.stream.send_parts([PingFrame().serialize() * 4 * UNANSWERED_PINGS_MAX])
        await client.wait_closed()
        assert [event for event, _ in server.log.lines] == ["connection closed: bad bytes"]


async def test_too_many_resets_end_the_connection() -> None:
    async with connected() as (_server, client):
        stream = client.open("Hold")
        client.h2.data_to_send()
        reset = b"\0\0\4\3\0" + (stream.id - 2).to_bytes(4) + b"\0\0\0\x08"
        await client.stream.send_parts([reset * 2 * RESETS_MAX[0]])
        await client.wait_closed()


# --------------------------------------------------------------------------------------------------------------- memory


async def test_large_requests_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    body = bytes(8 * STREAM_WINDOW_BYTES)
    monkeypatch.setattr(grpc_server, "LARGE_BYTES_AT_ONCE", len(body))
    monkeypatch.setattr(grpc_server, "INCOMPLETE_BYTES_MAX", 2 * len(body))
    async with connected() as (server, client):
        stalled = client.open("Hold")
        stalled.send_raw(framed(body)[:100])
        streams = [client.start("Hold", body) for _ in range(3)]
        await trio.sleep(1)
        assert all(len(stream.unsent) > len(body) // 2 for stream in streams)
        assert await client.call("Echo", b"small") == [b"small"]
        stalled.cancel()
        await wait_until(lambda: len(server.held) == 3)
        assert all(call.body == body for call in server.held)


async def test_the_incomplete_requests_of_a_connection_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_server, "INCOMPLETE_BYTES_MAX", 2500)
    async with connected() as (_server, client):
        streams = [client.open("Echo") for _ in range(3)]
        for stream in streams:
            stream.send_raw(framed(bytes(1000))[:-1])
        assert (await error_of(streams[2])).code == GrpcCode.RESOURCE_EXHAUSTED
        streams[0].send_raw(b"\0", end=True)
        assert await streams[0].responses() == [bytes(1000)]


@pytest.mark.parametrize(("method", "count", "size"), [("Echo", 1, 50_000), ("Chat", 1, 50_000), ("Echo", 4, 0)])
async def test_the_oldest_unauthenticated_request_is_closed(env: Env, method: str, count: int, size: int) -> None:
    async with (
        echo_server(env, Limits(unauthenticated_bytes=100_000), is_enforcing=True) as server,
        connect(env, server.address, SIGNED) as signed,
        connect(env, server.address) as oldest,
        connect(env, server.address) as newest,
    ):
        await signed.call("Echo", b"")
        for client in (signed, oldest, newest):
            for _ in range(count):
                client.open(method).send_raw(framed(bytes(60_000))[:size])
            await trio.sleep(1)
        assert [client.is_closed for client in (signed, oldest, newest)] == [False, True, False]


async def test_an_open_stream_does_not_keep_an_unauthenticated_connection(env: Env) -> None:
    async with echo_server(env, Limits(idle_s=10), is_enforcing=True) as server, connect(env, server.address) as client:
        client.open("Chat")
        await trio.sleep(20)
        assert client.is_closed


@pytest.mark.parametrize("limit", [{"outbox_close_bytes": 50_000}, {"backlog_bytes": 50_000}, {"idle_s": 10}])
async def test_a_client_that_keeps_its_window_closed_is_disconnected(limit: dict[str, int]) -> None:
    async with connected(**limit) as (server, client):
        client.opens_window = False
        await hold(server, client)
        for _ in range(4):
            server.held[0].write(bytes(40_000))
            server.opened[0].flush()
        await trio.sleep(20)
        assert client.is_closed
        assert server.cancelled == server.held


async def test_a_response_larger_than_the_window_precedes_the_reset_of_its_request() -> None:
    async with connected() as (server, client):
        stream = client.open("Chat")
        stream.send(b"a")
        await stream.receive()
        (call,) = server.opened[0]._calls.values()
        call.respond(bytes(200_000))
        server.opened[0].flush()
        assert await stream.responses() == [bytes(200_000)]
        await wait_until(lambda: client.h2.open_outbound_streams == 0)
