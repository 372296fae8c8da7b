"""Handlers with an order by key, handlers of batches, and messages taken many at a time."""

from __future__ import annotations

import pytest
import trio

import quorate
from quorate._consume.process_queue import CACHE_MESSAGES
from quorate.runtime.env import Env
from tests.support.client.fake_cluster import fake_client, fake_cluster
from tests.support.client.keyed_work import KEYS, Work, fill_keys
from tests.support.client.messages import fill, offsets
from tests.support.env import wait_until


async def test_equal_keys_keep_their_order() -> None:
    work = Work(len(KEYS))
    async with fake_client() as (cluster, mq):
        fill_keys(cluster, KEYS)
        async with mq.subscribe("t", group="g", start="first") as inbox:

            async def handle(message: quorate.ReceivedMessage) -> None:
                work.begin(message.body)
                await trio.sleep(0.001)
                if work.end(message.body):
                    inbox.stop()

            await inbox.run_handler(handle, order_by=lambda message: message.keys[0])
        work.check()
        assert offsets(cluster) == {0: len(KEYS)}


async def test_a_slow_key_delays_only_itself_and_never_more_than_the_cache() -> None:
    async with fake_client() as (cluster, mq):
        fill_keys(cluster, "a" + "abcde" * 400)
        go_on = trio.Event()
        done = []

        async def handle(message: quorate.ReceivedMessage) -> None:
            if message.body == b"a0":
                await go_on.wait()
            done.append(message.body)

        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_handler(handle, order_by="key"))
            await wait_until(lambda: len(done) >= CACHE_MESSAGES * 4 // 5 - 1, what="the other keys")
            assert not any(body.startswith(b"a") for body in done)
            assert len(done) < CACHE_MESSAGES + 50
            go_on.set()
            await wait_until(lambda: len(done) == 2001, what="all messages")
            inbox.stop()
        assert [body for body in done if body.startswith(b"a")][:3] == [b"a0", b"a1", b"a6"]


async def test_after_a_stop_only_what_was_overtaken_is_handled() -> None:
    """Else the later ones, which are done, would come again with it."""
    async with fake_client() as (cluster, mq):
        fill_keys(cluster, "aabcaab")
        go_on = trio.Event()
        done = []

        async def handle(message: quorate.ReceivedMessage) -> None:
            if message.body == b"a0":
                await go_on.wait()
            done.append(message.body)

        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_handler(handle, order_by="key", concurrency=2))
            await wait_until(lambda: len(done) == 3, what="the other keys")
            cluster.groups["broker-a"].append("t", 0, b"unseen", "")
            inbox.stop()
            go_on.set()
        assert done == [b"b2", b"c3", b"b6", b"a0", b"a1", b"a4", b"a5"]
        assert offsets(cluster) == {0: 7}


async def test_a_cancelled_run_leaves_each_key_in_its_order() -> None:
    async with fake_client() as (cluster, mq):
        fill_keys(cluster, "ababab")
        begun = []

        async def handle(message: quorate.ReceivedMessage) -> None:
            begun.append(message.body)
            await trio.sleep_forever()

        async with mq.subscribe("t", group="g", start="first") as inbox:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: inbox.run_handler(handle, order_by="key"))
                await wait_until(lambda: len(begun) == 2, what="both keys")
                nursery.cancel_scope.cancel()
            bodies = [message.body for message in await inbox.receive_batch(10)]
            assert bodies == [b"a0", b"b1", b"a2", b"b3", b"a4", b"b5"]
        assert cluster.groups["broker-a"].sent_back == []


async def test_messages_waiting_for_their_key_move_with_their_queue_to_another_member() -> None:
    async with fake_client() as (cluster, mq), quorate.connect(cluster.namesrv, env=cluster.env) as other:
        fill_keys(cluster, "aabbaabb", queues=2)
        go_on = trio.Event()
        started, done, theirs = set(), [], []

        async def handle(message: quorate.ReceivedMessage) -> None:
            if not go_on.is_set():
                started.add(message.body)  # from whichever queue was read first
            await go_on.wait()
            done.append(message.body)

        async with trio.open_nursery() as nursery, mq.subscribe("t", group="g", start="first") as inbox:
            nursery.start_soon(lambda: inbox.run_handler(handle, order_by="key"))
            await wait_until(lambda: len(inbox._subscription.dispatcher.tickets) == 8, what="all to be taken")
            async with other.subscribe("t", group="g", start="first") as second:
                nursery.start_soon(lambda: second.run_handler(theirs.append, order_by="key"))
                await trio.sleep(10)
                busy = {int(body[1:]) % 2 for body in started}
                assert not busy & {each.queue.queue_id for each in theirs}, "a queue stays while a call is running"
                go_on.set()
                await wait_until(lambda: len(done) + len(theirs) == 8, what="all messages")
                inbox.stop()
                second.stop()
        moved = {message.body for message in theirs}
        queues = (
            {b"a0", b"b2", b"a4", b"b6"},
            {b"a1", b"b3", b"a5", b"b7"},
        )  # the members' random ids decide which moves
        assert len(started) == 2 and moved in [queue - started for queue in queues] and not moved & set(done)


async def test_a_message_without_the_key_goes_back_as_if_its_handler_had_failed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 3, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_handler(_unexpected, order_by=lambda message: message.keys[0]))
            await wait_until(lambda: len(cluster.groups["broker-a"].sent_back) == 3, what="all to go back")
            inbox.stop()
            with pytest.raises(quorate.InvalidArgument, match="order_by must be"):
                await inbox.run_handler(_unexpected, order_by="tag")  # type: ignore[arg-type]
    assert "or become dead letters after the last attempt" in caplog.text
    assert "tries=1" in caplog.text


async def _unexpected(message: quorate.ReceivedMessage) -> None:
    raise AssertionError(message)


async def test_batches_are_acknowledged_or_given_back_as_a_whole() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 25, queues=1)
        sizes = []

        async def store(messages: list[quorate.ReceivedMessage]) -> None:
            sizes.append(len(messages))
            if len(sizes) == 1:
                messages[3].nak(delay=30)
            if len(sizes) == 2:
                messages[0].ack()
                raise LookupError("mine")

        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_batches(store, max_messages=10, max_wait=0.1))
            await wait_until(lambda: len(sizes) == 3, what="three batches")
            inbox.stop()
        assert sizes == [10, 10, 5]
        assert len(cluster.groups["broker-a"].sent_back) == 1 + 9
        assert offsets(cluster) == {0: 25}


async def test_a_batch_that_was_not_full_before_the_stop_was_not_tried() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 5, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_batches(_unexpected, max_wait=60))  # type: ignore[arg-type]
            await wait_until(lambda: len(inbox._subscription.dispatcher.tickets) == 5, what="the batch to grow")
            inbox.stop()
        assert offsets(cluster) in ({}, {0: 0})
        assert cluster.groups["broker-a"].sent_back == []


async def test_no_handler_at_all_is_a_mistake(env: Env) -> None:
    """`concurrency=os.cpu_count() // 2` on a small machine: the program would end at once, without a word."""
    async with fake_cluster(env) as cluster:
        with pytest.raises(quorate.InvalidArgument, match="concurrency must be a whole number of at least 1, not 0"):
            async with quorate.connect(cluster.namesrv, env=env) as mq, mq.subscribe("t", group="g") as inbox:
                await inbox.run_handler(print, concurrency=0)
