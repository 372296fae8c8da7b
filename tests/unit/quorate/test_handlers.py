"""Handlers with an order by key, handlers of batches, and messages taken many at a time: in all three ways in."""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict
from typing import Any

import pytest
import trio
from test_blocking import run as run_in_thread
from test_consumer import fill, offsets

import quorate
from quorate import aio, blocking
from quorate.process_queue import CACHE_MESSAGES
from tests.support.client.fake_cluster import FakeCluster, fake_cluster
from tests.support.env import test_env as make_env
from tests.support.env import wait_until


def fill_keys(cluster: FakeCluster, keys: str, *, queues: int = 1) -> None:
    """A message for each letter, with that as its key."""
    cluster.topics["t"] = queues
    for number, key in enumerate(keys):
        properties = f"KEYS\x01{key}\x02UNIQ_KEY\x01id{number}\x02"
        cluster.groups["broker-a"].append("t", number % queues, f"{key}{number}".encode(), properties)


class Work:
    """Notes what handlers do: equal keys must neither meet nor change their order."""

    def __init__(self, count: int) -> None:
        self.at_work: set[bytes] = set()
        self.most_at_work = 0
        self.done: dict[bytes, list[int]] = defaultdict(list)
        self.left = count

    def begin(self, body: bytes) -> None:
        assert body[:1] not in self.at_work
        self.at_work.add(body[:1])
        self.most_at_work = max(self.most_at_work, len(self.at_work))

    def end(self, body: bytes) -> bool:
        """Whether it was the last."""
        self.at_work.discard(body[:1])
        self.done[body[:1]].append(int(body[1:]))
        self.left -= 1
        return self.left == 0

    def check(self) -> None:
        assert self.left == 0
        assert self.most_at_work > 1
        for numbers in self.done.values():
            assert numbers == sorted(numbers)


KEYS = "aabcabcaadacbabbbcda" * 4


async def test_equal_keys_keep_their_order() -> None:
    env = make_env()
    work = Work(len(KEYS))
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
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


async def test_equal_keys_keep_their_order_under_asyncio() -> None:
    work = Work(len(KEYS))

    async def program(namesrv: str) -> None:
        async with aio.connect(namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:

            async def handle(message: aio.ReceivedMessage) -> None:
                work.begin(message.body)
                await asyncio.sleep(0.001)
                if work.end(message.body):
                    inbox.stop()

            async with asyncio.timeout(20):
                await inbox.run_handler(handle, order_by="key")

    async with fake_cluster(make_env()) as cluster:
        fill_keys(cluster, KEYS)
        await trio.to_thread.run_sync(asyncio.run, program(cluster.namesrv))
        work.check()
        assert offsets(cluster) == {0: len(KEYS)}


async def test_equal_keys_keep_their_order_in_threads() -> None:
    work = Work(len(KEYS))

    async with fake_cluster(make_env()) as cluster:
        fill_keys(cluster, KEYS)

        def program() -> None:
            lock, pause = threading.Lock(), threading.Event()
            with blocking.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:

                def handle(message: blocking.ReceivedMessage) -> None:
                    with lock:
                        work.begin(message.body)
                    pause.wait(0.001)
                    with lock:
                        if work.end(message.body):
                            inbox.stop()

                inbox.run_handler(handle, order_by="key")

        await run_in_thread(program)
        work.check()
        assert offsets(cluster) == {0: len(KEYS)}


async def test_a_slow_key_holds_up_only_itself_and_never_more_than_the_cache() -> None:
    env = make_env()
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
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
    env = make_env()
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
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
    env = make_env()
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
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


async def test_what_waits_for_its_key_goes_with_its_queue_to_another_member() -> None:
    env = make_env()
    async with (
        fake_cluster(env) as cluster,
        quorate.connect(cluster.namesrv, env=env) as mq,
        quorate.connect(cluster.namesrv, env=env) as other,
    ):
        fill_keys(cluster, "aabbaabb", queues=2)
        go_on = trio.Event()
        done = []

        async def handle(message: quorate.ReceivedMessage) -> None:
            await go_on.wait()
            done.append(message.body)

        async with trio.open_nursery() as nursery, mq.subscribe("t", group="g", start="first") as inbox:
            nursery.start_soon(lambda: inbox.run_handler(handle, order_by="key"))
            await wait_until(lambda: len(inbox._open) == 8, what="all to be taken")
            async with other.subscribe("t", group="g", start="first") as second:
                await wait_until(lambda: len([q for q in inbox.queues if q.topic == "t"]) == 1, what="a queue to go")
                theirs = await second.receive_batch(10)
                go_on.set()
                await wait_until(lambda: len(done) >= 4, what="the first member's own")
                inbox.stop()
        bodies = [message.body for message in theirs]
        assert len(bodies) == 4
        assert len(set(done) & set(bodies)) <= 2, "only what was being handled when the queue went"


async def test_a_message_without_the_key_goes_back_as_if_its_handler_had_failed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    env = make_env()
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
        fill(cluster, 3, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_handler(_unexpected, order_by=lambda message: message.keys[0]))
            await wait_until(lambda: len(cluster.groups["broker-a"].sent_back) == 3, what="all to go back")
            inbox.stop()
            with pytest.raises(quorate.InvalidArgument, match="order_by is"):
                await inbox.run_handler(_unexpected, order_by="tag")  # type: ignore[arg-type]
    assert "or becomes a dead letter after the last try" in caplog.text
    assert "tries=1" in caplog.text


async def _unexpected(message: quorate.ReceivedMessage) -> None:
    raise AssertionError(message)


async def test_batches_are_acknowledged_or_given_back_as_a_whole() -> None:
    env = make_env()
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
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
    env = make_env()
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
        fill(cluster, 5, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_batches(_unexpected, max_wait=60))  # type: ignore[arg-type]
            await wait_until(lambda: len(inbox._open) == 5, what="the batch to grow")
            inbox.stop()
        assert offsets(cluster) in ({}, {0: 0})
        assert cluster.groups["broker-a"].sent_back == []


async def test_batches_in_threads_and_under_asyncio() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 40, queues=2)

        def in_threads() -> None:
            stored: list[bytes] = []
            with blocking.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:

                def store(messages: list[blocking.ReceivedMessage]) -> None:
                    stored.extend(message.body for message in messages)
                    if len(stored) == 40:
                        inbox.stop()

                inbox.run_batches(store, max_messages=8, max_wait=0.1)
                assert inbox.receive_batch() == []
            with pytest.raises(RuntimeError, match="was left"):
                inbox.receive_batch()
            assert len(set(stored)) == 40

        async def under_asyncio() -> None:
            stored: list[bytes] = []
            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="h", start="first") as inbox:

                async def store(messages: list[aio.ReceivedMessage]) -> None:
                    stored.extend(message.body for message in messages)
                    if len(stored) == 30:
                        inbox.stop()

                for message in await inbox.receive_batch(10):
                    stored.append(message.body)
                    message.ack()
                while len(stored) < 10:
                    for message in await inbox.receive_batch(10 - len(stored)):
                        stored.append(message.body)
                        message.ack()
                await inbox.run_batches(store, max_messages=5, max_wait=0.1)
            assert len(set(stored)) == 30

        await run_in_thread(in_threads)
        assert sum(offsets(cluster, "g").values()) == 40
        await trio.to_thread.run_sync(asyncio.run, under_asyncio())
        assert sum(offsets(cluster, "h").values()) == 30
        assert cluster.groups["broker-a"].sent_back == []


async def test_a_stop_lets_handlers_finish_although_the_block_is_left_at_once() -> None:
    """As in the lifespan of a web application."""
    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 10, queues=1)

        async def program() -> None:
            begun = asyncio.Event()

            async def handle(message: aio.ReceivedMessage) -> None:
                begun.set()
                await asyncio.sleep(0.05)

            async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:
                task = asyncio.create_task(inbox.run_handler(handle, concurrency=1))
                await begun.wait()
                inbox.stop()
            await task

        await trio.to_thread.run_sync(asyncio.run, program())
        assert offsets(cluster) == {0: 1}


async def test_a_plain_function_may_handle_messages_too() -> None:
    async with fake_cluster(make_env()) as cluster:
        fill_keys(cluster, "ab")
        done: list[bytes] = []

        async def program(way_in: Any) -> None:
            async with way_in.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g", start="first") as inbox:

                def handle(message: quorate.ReceivedMessage) -> None:
                    done.append(message.body)
                    if len(done) % 2 == 0:
                        inbox.stop()

                await inbox.run_handler(handle)

        await program(quorate)
        assert offsets(cluster) == {0: 2}
        fill_keys(cluster, "cd")
        await trio.to_thread.run_sync(asyncio.run, program(aio))
        assert offsets(cluster) == {0: 4}
        assert sorted(done) == [b"a0", b"b1", b"c0", b"d1"]


@pytest.mark.parametrize("loop", ["trio", "asyncio", "none"])
async def test_no_handler_at_all_is_a_mistake(loop: str) -> None:
    """`concurrency=os.cpu_count() // 2` on a small machine: the program would end at once, without a word."""

    async def consume_with_asyncio() -> None:
        async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g") as inbox:
            await inbox.run_handler(print, concurrency=0)

    def consume_in_thread() -> None:
        with blocking.connect(cluster.namesrv) as mq, mq.subscribe("t", group="g") as inbox:
            inbox.run_batches(print, concurrency=0)

    env = make_env()
    async with fake_cluster(env) as cluster:
        with pytest.raises(quorate.InvalidArgument, match="concurrency is a whole number from 1 on, not 0"):
            if loop == "trio":
                async with quorate.connect(cluster.namesrv, env=env) as mq, mq.subscribe("t", group="g") as inbox:
                    await inbox.run_handler(print, concurrency=0)
            else:
                program = consume_in_thread if loop == "none" else lambda: asyncio.run(consume_with_asyncio())
                await run_in_thread(program)
