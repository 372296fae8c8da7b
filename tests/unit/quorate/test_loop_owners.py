"""A message belongs to the task whose loop got it, and only that task's success acknowledges it."""

from contextlib import suppress
from functools import cache

import pytest
import trio

from tests.support.client.events import BY_KEY, Seen, send_events, worker
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


async def relay(inbox):
    async for message in inbox:
        yield message


class Wrapper:
    def __init__(self, inbox):
        self.messages = aiter(inbox)

    def __aiter__(self):
        return self

    async def __anext__(self):
        return await anext(self.messages)


async def take_by_return(inbox):
    async for message in inbox:
        return message


async def take_from_variable(inbox):
    messages = aiter(inbox)
    return await anext(messages)


@pytest.mark.parametrize("wrap", [aiter, Wrapper, relay], ids=["iterator", "class", "generator"])
async def test_tasks_that_share_a_wrapper_finish_only_their_own_messages(tmp_path, wrap):
    seen = Seen()

    async def fail_slowly(messages):
        with suppress(OSError):
            async for message in messages:
                await trio.sleep(3)
                raise OSError(message.body)

    async def work(messages):
        async for message in messages:
            await seen.handle(message)

    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 3)
        async with mq.subscribe("events", **BY_KEY) as inbox, trio.open_nursery() as nursery:
            await inbox.assigned.wait()
            messages = wrap(inbox)
            nursery.start_soon(fail_slowly, messages)
            await trio.sleep(1)
            nursery.start_soon(work, messages)
            await trio.sleep(15)
            inbox.stop()
        async with worker(namesrv, seen.handle):
            await trio.sleep(15)
    assert seen.done["a"] == [0, 1, 2]


@pytest.mark.parametrize("how", ["stored", "awaited", "cached"])
async def test_a_failed_loop_over_a_generator_that_only_looks_new_skips_nothing(tmp_path, how):
    calls = []

    def work(message):
        calls.append(message.body)
        if len(calls) == 1:
            raise OSError
        if message.body == b"a1":
            inbox.stop()

    @cache
    async def stream():
        async for message in inbox:
            yield message

    async def get_stream():
        return stream()

    async def stored():
        messages = stream()
        async for message in messages:
            work(message)

    async def awaited():
        messages = await get_stream()
        async for message in messages:
            work(message)

    async def cached():
        async for message in stream():
            work(message)

    async with whole_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "a", 2)
        async with mq.subscribe("events", **BY_KEY) as inbox:
            for _ in range(2):
                with suppress(OSError):
                    await {"stored": stored, "awaited": awaited, "cached": cached}[how]()
    assert calls == [b"a0", b"a0", b"a1"]


@pytest.mark.parametrize(
    "take",
    [take_by_return, take_from_variable, lambda inbox: take_by_return(relay(inbox))],
    ids=["return", "variable", "generator"],
)
@pytest.mark.filterwarnings("ignore:Async generator:ResourceWarning")
async def test_a_message_that_may_be_in_use_goes_to_no_other_task(tmp_path, take):
    seen = Seen()

    async def work(seconds):
        message = await take(inbox)
        await seen.handle(message, seconds)
        message.ack()

    async with whole_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "a", 3)
        async with mq.subscribe("events", **BY_KEY) as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(work, 3)
            await wait_until(lambda: seen.calls)
            await work(0.1)
            await work(0.1)
    assert (seen.overlaps, seen.done["a"]) == (0, [0, 1, 2])


@pytest.mark.parametrize("wrap", [lambda inbox: inbox, aiter], ids=["inbox", "iterator"])
async def test_the_loop_of_another_task_acknowledges_no_message_of_its_creator(tmp_path, wrap):
    seen = Seen()

    async def work(messages):
        async for message in messages:
            await seen.handle(message)

    async with whole_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "a", 2)
        async with mq.subscribe("events", **BY_KEY) as inbox, trio.open_nursery() as nursery:
            first = await take_by_return(inbox)
            nursery.start_soon(work, wrap(inbox))
            await seen.handle(first, 3)
            inbox.stop()
    assert seen.overlaps == 0


async def test_the_end_of_a_block_acknowledges_no_message_of_a_cancelled_task(tmp_path):
    seen = Seen()

    async def work():
        while True:
            await seen.handle(await take_by_return(inbox), 10)

    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 2)
        async with mq.subscribe("events", **BY_KEY) as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await wait_until(lambda: seen.calls)
            nursery.cancel_scope.cancel()
        async with worker(namesrv, seen.handle):
            await trio.sleep(15)
    assert seen.done["a"] == [0, 1]


async def test_the_end_of_a_block_acknowledges_the_message_of_a_task_that_has_returned(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "a", 2)
        async with mq.subscribe("events", **BY_KEY) as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(take_by_return, inbox)
        async with mq.subscribe("events", **BY_KEY) as inbox:
            assert (await take_by_return(inbox)).body == b"a1"


async def test_a_waiting_task_gets_the_message_of_one_that_has_failed_behind_the_same_wrapper(tmp_path):
    async def fail():
        with suppress(OSError):
            async for _ in messages:
                nursery.start_soon(wait)
                await trio.sleep(1)
                raise OSError

    async def wait():
        with trio.fail_after(20):
            assert (await take_by_return(messages)).body == b"a0"

    async with whole_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "a", 2)
        async with mq.subscribe("events", **BY_KEY) as inbox, trio.open_nursery() as nursery:
            messages = Wrapper(inbox)
            nursery.start_soon(fail)


ORDERS = {
    "key": BY_KEY,
    "orderly": BY_KEY | {"order_by": None, "orderly": True},
    "pop": BY_KEY | {"order_by": None, "orderly": True, "pop": True},
}


@pytest.mark.parametrize(
    ("order", "take", "seconds"),
    [
        *((order, take_by_return, 10) for order in ORDERS),
        ("key", take_by_return, 45),
        ("key", take_from_variable, 10),
        ("key", lambda inbox: take_by_return(relay(inbox)), 10),
    ],
)
@pytest.mark.filterwarnings("ignore:Async generator:ResourceWarning")
async def test_a_block_keeps_the_queue_of_a_message_that_another_task_has_taken(tmp_path, order, take, seconds):
    seen = Seen()

    async def work(inbox):
        await seen.handle(await take(inbox), seconds)

    async with whole_cluster(tmp_path) as (mq, _, _), trio.open_nursery() as nursery:
        await send_events(mq, "a", 2)
        async with mq.subscribe("events", **ORDERS[order]) as inbox:
            nursery.start_soon(work, inbox)
            await wait_until(lambda: seen.calls)
        async with mq.subscribe("events", **ORDERS[order]) as inbox:
            await seen.handle(await take_by_return(inbox))
    assert seen.overlaps == 0


@pytest.mark.parametrize("order", ORDERS)
async def test_a_message_comes_again_if_its_task_fails_after_the_loop(tmp_path, order):
    async def fail():
        raise OSError(await take_by_return(inbox))

    async with whole_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "a", 2)
        async with mq.subscribe("events", **ORDERS[order]) as inbox:
            with pytest.raises(ExceptionGroup):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(fail)
            with trio.fail_after(20):
                assert (await take_by_return(inbox)).body == b"a0"
