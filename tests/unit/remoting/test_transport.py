"""Timeouts, back-off and idle connections of the remoting server and client."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.connection import Limits
from quorate.remoting.errors import ConnectFailed, RequestTimeout, ResponseError
from quorate.remoting.pool import open_client, parse_address
from quorate.remoting.server import serve
from quorate.runtime.env import Env
from tests.support.echo_server import ECHO, Handler, ask, running_server
from tests.support.env import HANG_S, wait_until
from tests.support.logs import RecordingLog


async def test_answer_codes_timeouts_and_refused_addresses_are_distinguished(env: Env) -> None:
    async with running_server(env) as (_handler, address, _log, _stop), open_client(env, log=RecordingLog()) as client:
        with pytest.raises(ResponseError) as refused:
            await client.call(address, RequestCode.GET_MAX_OFFSET)
        assert refused.value.code == ResponseCode.SYSTEM_ERROR
        assert "no such queue" in str(refused.value)
        with pytest.raises(RequestTimeout):
            await client.invoke(address, ask(client, RequestCode.GET_CONSUMER_LIST_BY_GROUP), 0.05)
        # The connection is still good, and the late answer would be dropped.
        assert (await client.call(address, ECHO, {"n": True})).ext["n"] == "true"
        with pytest.raises(ConnectFailed):
            await client.invoke("127.0.0.1:1", ask(client), 1.0)
        with pytest.raises(ConnectFailed):
            await client.invoke("nonsense", ask(client), 1.0)


async def test_failed_dials_back_off_and_success_resets_them(env: Env) -> None:
    listener = await env.net.listen("127.0.0.1", 0)
    port = listener.address[1]
    await listener.aclose()
    async with open_client(env, log=RecordingLog(), backoff_min_s=5.0, backoff_max_s=5.0) as client:
        with pytest.raises(ConnectFailed) as first:
            await client.connect(f"127.0.0.1:{port}")
        assert str(first.value) == f"cannot connect to 127.0.0.1:{port}: Connection refused"
        listener = await env.net.listen("127.0.0.1", port)
        with pytest.raises(ConnectFailed) as second:
            await client.connect(f"127.0.0.1:{port}")
        assert str(second.value) == str(first.value), "within the pause the old failure is repeated without a dial"
        await listener.aclose()


async def test_idle_connections_do_not_all_end_in_one_pass(env: Env) -> None:
    async with running_server(env, Limits(idle_s=0.2)) as (handler, address, _log, _stop):
        streams = [await env.net.dial(*parse_address(address)) for _ in range(30)]
        await wait_until(lambda: len(handler.opened) == 30)
        first_closed = trio.Event()
        handler.on_close = lambda connection: (handler.closed.append(connection), first_closed.set())
        await first_closed.wait()  # Virtual time stands still in the loop below.
        closed = most = 0
        with trio.fail_after(20):
            while closed < 30:
                await trio.lowlevel.checkpoint()
                most = max(most, len(handler.closed) - closed)
                closed = len(handler.closed)
        assert most <= 5
        for stream in streams:
            await stream.aclose()


async def test_a_peer_that_sends_but_takes_nothing_is_closed(env: Env) -> None:
    async with running_server(env, Limits(idle_s=0.4)) as (handler, address, _log, _stop):
        stream = await env.net.dial(*parse_address(address))
        request = encode_command(Command(RequestCode.GET_BROKER_RUNTIME_INFO, 1))
        while not handler.opened or not handler.opened[0].outbox_bytes:
            await stream.send_parts([request])
            await trio.sleep(0.001)
        heartbeat = encode_command(Command(RequestCode.GET_CONSUMER_LIST_BY_GROUP, 2))
        with trio.fail_after(10):
            while not handler.closed:
                with suppress(trio.BrokenResourceError):
                    await stream.send_parts([heartbeat])
                await trio.sleep(0.01)
        assert "read nothing" in (handler.closed[0].closed_reason or "")
        await stream.aclose()


@pytest.mark.parametrize("wait", ["wait_flushed", "wait_writable"])
async def test_a_wait_for_the_send_buffer_ends_when_another_task_flushes_it(env: Env, wait: str) -> None:
    """A server reads nothing from a connection during this wait, and a broker flushes its responses later."""
    async with running_server(env, Limits(outbox_bytes=100)) as (handler, address, _log, _stop):
        stream = await env.net.dial(*parse_address(address))
        await wait_until(lambda: handler.opened)
        connection = handler.opened[0]
        connection.write(bytes(200))
        with trio.fail_after(HANG_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(getattr(connection, wait))
                await wait_all_tasks_blocked()
                connection.flush()
        assert not connection.is_closed and not connection.outbox_bytes
        await stream.aclose()


async def test_a_second_listener_leads_to_the_same_clients(env: Env) -> None:
    handler, log = Handler(), RecordingLog()
    main, other = [await env.net.listen("127.0.0.1", 0) for _ in range(2)]
    async with trio.open_nursery() as nursery:

        async def run(task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
            limits = Limits(connections=2)
            await serve(env, main, handler, log=log, limits=limits, further=[other], task_status=task_status)

        await nursery.start(run)
        dialled = [await env.net.dial(*listener.address) for listener in (main, other, main)]
        await trio.sleep(1)
        assert sorted(connection.is_closed for connection in handler.opened) == [False, False, True]
        for stream in dialled:
            await stream.aclose()
        nursery.cancel_scope.cancel()
    for listener in (main, other):
        with pytest.raises(OSError, match="refused"):
            await env.net.dial(*listener.address)


async def test_cancelled_request_leaves_the_connection_usable(env: Env) -> None:
    async with running_server(env) as (_handler, address, _log, _stop), open_client(env, log=RecordingLog()) as client:
        with trio.move_on_after(0.02) as scope:
            await client.invoke(address, ask(client, RequestCode.GET_CONSUMER_LIST_BY_GROUP), 30.0)
        assert scope.cancelled_caught
        assert (await client.call(address, ECHO, {"n": 3})).ext == {"n": "3"}


@pytest.mark.parametrize("text", ["", "host", ":1", "host:", "host:0", "host:65536", "host:x", "h:1:2", "http://h:1"])
def test_addresses_that_are_none(text: str) -> None:
    with pytest.raises(ValueError, match="host:port"):
        parse_address(text)


def test_addresses_are_parsed() -> None:
    assert parse_address("10.0.0.1:9876") == ("10.0.0.1", 9876)
    assert parse_address("[::1]:9876") == ("::1", 9876)
