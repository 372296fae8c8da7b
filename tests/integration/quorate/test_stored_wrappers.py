"""A message whose loop has failed is not acknowledged, although a wrapper hides the loop from the inbox."""

from __future__ import annotations

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import islice

import pytest

import quorate
from quorate import aio, blocking
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.messages import fill, offsets
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.env import test_env as make_env

OPTIONS = {"group": "g", "start": "first", "orderly": True, "backoff": [0.01]}


@contextmanager
def untraced():
    coverage = sys.gettrace()
    sys.settrace(None)
    try:
        yield
    finally:
        sys.settrace(coverage)


class Wrapper:
    def __init__(self, messages):
        self.messages = messages

    def __iter__(self):
        return self

    def __next__(self):
        return next(self.messages)

    def __aiter__(self):
        return self

    async def __anext__(self):
        return await anext(self.messages)


def relay(messages):
    for message in messages:  # noqa: UP028 - `yield from` would close `messages`
        yield message


def take_one(messages):
    for message in messages:
        yield message
        break


def return_on_close(messages):
    for message in messages:
        try:
            yield message
        except GeneratorExit:
            return


async def relay_async(messages):
    async for message in messages:
        yield message


def directly(stored, handle):
    for message in stored:
        handle(message)


def through_enumerate(stored, handle):
    for _, message in enumerate(islice(stored, 10)):
        handle(message)


def through_a_generator(stored, handle):
    for message in relay(stored):
        handle(message)


def in_a_generator(stored, handle):
    list(handle(message) for message in stored)  # noqa: C400


def in_a_comprehension(stored, handle):
    return [handle(message) for message in stored]


def through_a_closed_generator(stored, handle):
    for message in return_on_close(stored):
        handle(message)


def through_a_class(stored, handle):
    for message in Wrapper(stored):
        handle(message)


BLOCKING = {
    "the last of a generator": (take_one, directly),
    "a stored class": (lambda inbox: Wrapper(iter(inbox)), directly),
    "a class around an iterator": (iter, through_a_class),
    "enumerate around a generator": (relay, through_enumerate),
    "a generator around a generator": (relay, through_a_generator),
    "a generator around a slice": (lambda inbox: islice(inbox, 10), through_a_generator),
    "a generator expression": (relay, in_a_generator),
    "a comprehension": (relay, in_a_comprehension),
    "a generator that returns on close": (lambda inbox: inbox, through_a_closed_generator),
}


@pytest.mark.parametrize("name", BLOCKING)
async def test_a_repeated_loop_gets_the_failed_message_again(name):
    (wrap, loop), seen = BLOCKING[name], []

    def handle(message):
        seen.append(message.queue_offset)
        raise ValueError

    def program():
        with blocking.connect(cluster.namesrv) as mq, mq.subscribe("t", **OPTIONS) as inbox, untraced():
            stored = wrap(inbox)
            for _ in range(2):
                with suppress(ValueError):
                    loop(stored, handle)
            if len(seen) == 1:
                seen.append(next(iter(inbox)).queue_offset)

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 3, queues=1)
        await run_in_thread(program)
    assert seen == [0, 0]


@pytest.mark.parametrize("kind", ["class", "generator"])
async def test_a_repeated_async_loop_gets_the_failed_message_again(kind):
    seen = []

    async def program():
        async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", **OPTIONS) as inbox:
            stored = Wrapper(aiter(inbox)) if kind == "class" else relay_async(inbox)
            with untraced():
                for _ in range(2):
                    with suppress(ValueError):
                        async for message in stored if kind == "class" else relay_async(stored):
                            seen.append(message.queue_offset)
                            await asyncio.sleep(0)
                            raise ValueError

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 3, queues=1)
        await run_in_asyncio(program)
    assert seen == [0, 0]


async def test_a_step_that_ctrl_c_interrupts_does_not_skip_its_message():
    interrupts = [KeyboardInterrupt]

    class Interrupted(quorate.Hooks):
        def handling(self, handling):
            if interrupts:
                raise interrupts.pop()
            return super().handling(handling)

    def program():
        with blocking.connect(cluster.namesrv, hooks=[Interrupted()]) as mq, mq.subscribe("t", **OPTIONS) as inbox:
            messages = iter(inbox)
            with pytest.raises(KeyboardInterrupt):
                next(messages)
            assert next(messages).queue_offset == 0

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 3, queues=1)
        await run_in_thread(program)


@pytest.mark.parametrize("wrap", [aiter, relay_async, lambda inbox: Wrapper(aiter(inbox))])
async def test_steps_in_tasks_of_their_own_continue_a_loop(wrap):
    async def take(messages):
        async for message in messages:
            return message

    async def program():
        async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", **OPTIONS) as inbox:
            messages = wrap(inbox)
            seen = [await asyncio.create_task(take(messages)) for _ in range(0 if wrap is aiter else 2)]
            seen.append(await take(inbox if wrap is aiter else messages))
            seen += [await asyncio.wait_for(anext(messages), 10) for _ in range(2)]
            assert [each.queue_offset for each in seen] == list(range(len(seen)))

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 5, queues=1)
        await run_in_asyncio(program)


async def test_steps_in_threads_of_their_own_continue_a_loop():
    def program():
        with blocking.connect(cluster.namesrv) as mq, mq.subscribe("t", **OPTIONS) as inbox:
            next(iter(inbox))
            messages = iter(inbox)
            for offset in 1, 2:
                assert asyncio.run(asyncio.to_thread(next, messages)).queue_offset == offset

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 3, queues=1)
        await run_in_thread(program)


@pytest.mark.parametrize(("handle", "offset"), [(id, 2), (float.fromhex, 0)], ids=["returns", "raises"])
async def test_a_job_of_a_thread_pool_acknowledges_its_message_only_if_it_returns(handle, offset):
    def job(inbox):
        message = next(iter(inbox))
        handle(message)

    def program():
        with (
            ThreadPoolExecutor(1) as pool,
            blocking.connect(cluster.namesrv) as mq,
            mq.subscribe("t", **OPTIONS) as inbox,
        ):
            for _ in range(2):
                pool.submit(job, inbox).exception()

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 3, queues=1)
        await run_in_thread(program)
        assert offsets(cluster) == {0: offset}


@pytest.mark.parametrize("is_cancelled", [True, False], ids=["cancelled", "returned"])
async def test_a_step_that_outlives_its_task_acknowledges_nothing(is_cancelled):
    async def program():
        async def work():
            step.set_result(asyncio.ensure_future(anext(aiter(inbox))))
            await asyncio.wait([step.result()], timeout=None if is_cancelled else 0)

        async with aio.connect(cluster.namesrv) as mq, mq.subscribe("t", **OPTIONS) as inbox:
            step, worker = asyncio.Future(), asyncio.create_task(work())
            await step
            if is_cancelled:
                worker.cancel()
            await asyncio.wait([worker])
            await mq.send("t", "seen by nobody")
            await asyncio.wait([step.result()])

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 0, queues=1)
        await run_in_asyncio(program)
        assert offsets(cluster) == {0: 0}


@pytest.mark.parametrize("wrap", [lambda inbox: islice(inbox, 9), lambda inbox: (each for each in inbox)])
async def test_a_job_that_fails_after_leaving_a_shared_wrapper_skips_nothing(wrap):
    seen = []

    def job(messages, handle):
        for message in messages:
            seen.append(message.queue_offset)
            break
        handle(message)

    def program():
        with (
            blocking.connect(cluster.namesrv) as mq,
            mq.subscribe("t", **OPTIONS) as inbox,
            ThreadPoolExecutor(1) as pool,
        ):
            messages = wrap(inbox)
            for handle in float.fromhex, id, id:
                pool.submit(job, messages, handle).exception()

    async with fake_cluster(make_env()) as cluster:
        fill(cluster, 3, queues=1)
        await run_in_thread(program)
    assert seen == [0, 0, 1]
