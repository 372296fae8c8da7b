"""Deciding a message's fate where it is known, and not only by leaving the step."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio

import quorate
from quorate._session.arguments import level_of
from tests.support.client.fake_cluster import fake_client
from tests.support.client.messages import fill, offsets
from tests.support.env import wait_until


async def test_messages_are_acknowledged_or_given_back_by_themselves() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 6, queues=1)
        sent_back = cluster.groups["broker-a"].sent_back
        async with mq.subscribe("t", group="g", start="first") as inbox:
            seen = []
            async for message in inbox:
                seen.append(message)
                match len(seen):
                    case 1:
                        message.ack()
                    case 2:
                        await message.nak(delay=30)
                        assert [ext["delayLevel"] for ext in sent_back] == ["4"]
                    case 3:
                        message.nak(delay=timedelta(minutes=1))
                    case 4:
                        await message.ack()
                        break
            received = await inbox.receive(timeout=5)
            received.nak()
            with pytest.raises(ValueError, match="already acknowledged"):
                received.ack()
            with pytest.raises(ValueError, match="already acknowledged"):
                received.nak()
            last = await inbox.receive(timeout=5)
            assert last is not None
        with pytest.raises(ValueError, match="is closed"):
            last.nak()
        assert sorted(ext["delayLevel"] for ext in sent_back) == ["0", "4", "5"]
        assert offsets(cluster) == {0: 5}


async def test_an_orderly_queue_waits_as_long_as_it_is_reported() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 2, queues=1)
        async with mq.subscribe("t", group="g", start="first", orderly=True, consume_retries=False) as inbox:
            message = await inbox.receive(timeout=5)
            assert message is not None
            before = cluster.env.clock.monotonic()
            message.nak(delay=0.2)
            again = await inbox.receive(timeout=5)
            assert (again.body, again.reconsume_times) == (b"0", 1)
            assert 0.2 <= cluster.env.clock.monotonic() - before < 1
        assert cluster.groups["broker-a"].sent_back == []


async def test_a_handler_may_fail_after_it_has_decided() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 3, queues=1)
        handled = []

        async def handle(message: quorate.ReceivedMessage) -> None:
            handled.append(message.body)
            message.ack()
            raise RuntimeError("afterwards")

        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_handler(handle, concurrency=1))
            await wait_until(lambda: len(handled) == 3, what="all messages")
            nursery.cancel_scope.cancel()
        assert offsets(cluster) == {0: 3}
        assert cluster.groups["broker-a"].sent_back == []


def test_a_delay_is_never_shorter_than_asked_for() -> None:
    assert [level_of(each) for each in (0, 1, 1.5, 5, 31, 7200, timedelta(hours=1))] == [1, 1, 2, 2, 5, 18, 17]
    for wrong in (-1, timedelta(days=40, seconds=1), "5", float("nan")):
        with pytest.raises(quorate.InvalidArgument, match="a delay must be"):
            level_of(wrong)
