"""A blocking send makes its first attempt in the calling thread, and the producer takes over any that is not stored."""

from __future__ import annotations

import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest
import trio

import quorate
from quorate import blocking
from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.client.fake_cluster import GroupState, fake_cluster
from tests.support.client.programs import run_in_thread
from tests.support.env import HANG_S, wait_until
from tests.support.env import test_env as make_env


@asynccontextmanager
async def connected(**options) -> AsyncIterator[tuple[blocking.Client, GroupState]]:
    """Yield a client that has sent two messages, and whose next send will begin in the calling thread."""
    async with fake_cluster(make_env()) as cluster:
        cluster.topics["t"] = 1
        mq = blocking.connect(cluster.namesrv, **options)
        try:
            for _ in range(2):
                await send(mq, "early")
            await wait_until(lambda: mq._portal._idle)
            cluster.groups["broker-a"].requests.clear()
            yield mq, cluster.groups["broker-a"]
        finally:
            await run_in_thread(mq.close)


async def send(mq: blocking.Client, body: str | bytes, **options) -> quorate.SendReceipt:
    return await run_in_thread(partial(mq.send, "t", body, **{"timeout": HANG_S} | options))


def sends(group: GroupState) -> list:
    return [request for _, request in group.requests if request.code == RequestCode.SEND_MESSAGE_V2]


async def test_a_send_needs_no_other_thread_for_hooks_a_delay_or_compression(monkeypatch) -> None:
    seen = []

    class Recorder(quorate.Hooks):
        @contextmanager
        def sending(self, sending):
            yield
            seen.append(sending.receipt)

    async with connected(hooks=[Recorder()]) as (mq, group):
        monkeypatch.setattr(mq._portal, "call", None)
        receipts = [await send(mq, "late", delay=60, tag="a"), await send(mq, b"x" * 16_384)]
        assert seen[2:] == receipts and [each.queue_offset for each in receipts] == [2, 3]
        delayed, large = sends(group)
        assert "TIMER_DELAY_MS\x0160000" in delayed.ext["i"] and receipts[0].message_id in delayed.ext["i"]
        assert zlib.decompress(large.body) == b"x" * 16_384


async def test_a_slow_response_is_awaited_without_a_second_request() -> None:
    async with connected() as (mq, group), trio.open_nursery() as nursery:
        leader = group.nodes[0]
        leader.is_frozen = True

        async def respond_after_the_handover() -> None:
            await wait_until(lambda: mq._portal.value.attempts._in_flight)
            leader.is_frozen = False
            leader.respond_later()

        nursery.start_soon(respond_after_the_handover)
        assert (await send(mq, "slow")).attempts == len(sends(group)) == 1


async def test_a_message_whose_response_is_lost_is_stored_once() -> None:
    async with connected() as (mq, group), trio.open_nursery() as nursery:
        leader = group.nodes[0]
        leader.is_frozen = True

        async def store_and_disconnect() -> None:
            await wait_until(lambda: leader.unanswered)
            for connection, _ in leader.unanswered:
                connection.close("killed")
            leader.respond_later()

        nursery.start_soon(store_and_disconnect)
        assert (await send(mq, "once")).attempts == len(sends(group)) == 2
        assert group.stored("t") == [b"early", b"early", b"once"]


async def test_a_frozen_leader_is_left_for_the_new_one() -> None:
    async with connected() as (mq, group):
        group.nodes[0].is_frozen = True
        group.nodes[1].lead()
        assert [(await send(mq, body)).attempts for body in "ab"] == [2, 1]
        assert group.stored("t")[2:] == [b"a", b"b"]


async def test_a_refusal_is_raised_without_a_retry() -> None:
    async with connected() as (mq, group):
        group.refuse = lambda request: (ResponseCode.MESSAGE_ILLEGAL, "not this one")
        with pytest.raises(quorate.SendRefused, match="not this one"):
            await send(mq, "bad")
        assert len(sends(group)) == 1


async def test_a_connection_that_was_closed_while_idle_costs_no_attempt() -> None:
    async with connected() as (mq, group):
        leader = group.nodes[0]
        local = mq._portal._idle[leader.address].stream.local
        await wait_until(lambda: any(each.peer == local for each in leader.connections))
        next(each for each in leader.connections if each.peer == local).close("idle")
        assert (await send(mq, "later")).attempts == 1


async def test_a_slow_response_makes_the_client_look_for_a_new_leader(monkeypatch) -> None:
    async with connected() as (mq, group):
        monkeypatch.setattr("quorate._bridge.first_attempt.SLOW_S", 0.0)
        monkeypatch.setattr("quorate.producer.SLOW_POLL_S", 0.0)
        monkeypatch.setattr("quorate._session.routes.COALESCE_S", 0.0)
        monkeypatch.setattr("quorate._session.routes.POLL_S", 3600.0)
        group.nodes[1].lead()
        await send(mq, "forwarded")
        await wait_until(lambda: mq._portal.value.routes.known("t").leader("broker-a") == group.nodes[1].address)
