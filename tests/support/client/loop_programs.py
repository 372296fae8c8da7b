"""Composes programs that loop over an inbox, and checks each against one oracle.

Only a delivery whose handler has returned is acknowledged, and a program that goes on reaches later messages.

A program calls its *job* repeatedly. A job takes `size` messages, and handles each. With two askers, a second task or
thread runs a job while the first is in its handler.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache
from itertools import chain, islice, product
from textwrap import indent
from typing import Any, NamedTuple

import pytest
import trio

from quorate._consume.subscription import Subscription

MESSAGES, GOAL, JOBS = 24, 3, 8
"""The length of the topic; how many different messages a program must handle, and in how many jobs."""

WRAPPERS = {
    "none": "{}",
    "enumerate": "enumerate({})",
    "zip": "zip(range(99), {})",
    "map": "map(same, {})",
    "islice": "islice({}, 99)",
    "chain": "chain({})",
    "generator": "relay({})",
    "class": "Relay({})",
}
ASYNC_WRAPPERS = {"none": "{}", "generator": "relay_async({})", "class": "AsyncRelay({})"}

# `{items}` is an iterable, and `{it}` an iterator. Each of the STEPS takes one message.
LOOPS = {
    "for": "for item in islice({items}, size):\n    handle(item)",
    "for-break": "for item in {items}:\n    handle(item)\n    if not (size := size - 1):\n        break",
    "for-return": "for item in {items}:\n    handle(item)\n    if not (size := size - 1):\n        return",
    "comprehension": "[handle(item) for item in islice({items}, size)]",
    "expression": "sum(handle(item) for item in islice({items}, size))",
    "list-map": "list(map(handle, islice({items}, size)))",
    "sorted-key": "sorted(islice({items}, 1), key=handle)",
}
STEPS = {
    "next": "item = next({it})",
    "next-default": "item = next({it}, None)",
    "unpacking": "(item,) = islice({items}, 1)",
    "list": "item = list(islice({items}, 1))[0]",
    "sorted": "item = sorted(islice({items}, 1), key=id)[0]",
    "helper": "item = take({items})",
}
ASYNC_LOOPS = {name: "async " + LOOPS[name].replace("handle", "await handle") for name in ("for-break", "for-return")}
ASYNC_STEPS = {
    "anext": "item = await anext({it})",
    "anext-default": "item = await anext({it}, None)",
    "helper": "item = await take_async({items})",
}
ASYNCIO_STEPS = {
    "wait_for": "item = await asyncio.wait_for(anext({it}), 99)",
    "wait_for-helper": "item = await asyncio.wait_for(take_async({items}), 99)",
    "task": "item = await asyncio.ensure_future(anext({it}))",
    "wait": "await asyncio.wait([step := asyncio.ensure_future(anext({it}))])\nitem = step.result()",
    "task-helper": "item = await asyncio.create_task(take_async({items}))",
}
THREAD_STEPS = {
    "to_thread": "item = await asyncio.to_thread(next, {it})",
    "to_thread-helper": "item = await asyncio.to_thread(take, {items})",
    "to_thread-wait_for": "item = await asyncio.wait_for(asyncio.to_thread(next, {it}, None), 99)",
}
ASKERS = {
    "trio": ASYNC_LOOPS | ASYNC_STEPS,
    "asyncio": ASYNC_LOOPS | ASYNC_STEPS | ASYNCIO_STEPS,
    "blocking": LOOPS | STEPS,
    "blocking in asyncio": THREAD_STEPS,
}
PLACES = ("inline", "variable", "shared")
ENDINGS = ("success", "caught at the loop", "caught in the block", "caught outside", "cancelled")


class Program(NamedTuple):
    client: str
    asker: str
    wrapper: str
    place: str
    ending: str
    size: int
    askers: int
    is_ordered: bool

    @property
    def wrappers(self) -> dict[str, str]:
        return WRAPPERS if "blocking" in self.client else ASYNC_WRAPPERS

    @property
    def is_valid(self) -> bool:
        if self.asker == "task-helper" and self.is_ordered and self.place == "inline":
            return False  # the last message of a task's own loop holds up its key until the block ends
        if self.asker in THREAD_STEPS and self.place != "shared":  # `iter(inbox)` refuses to run in an event loop
            return False
        # An exception that a function catches after it has taken a message is not a failure.
        return self.wrapper in self.wrappers and (self.ending != "caught at the loop" or self.asker in LOOPS)

    @property
    def may_repeat(self) -> bool:
        """Whether each message is the last of a dropped wrapper, which the guide allows to be redelivered."""
        takes_one = self.size == 1 or self.asker == "sorted-key" or (self.place == "inline" and self.asker not in LOOPS)
        is_opaque = self.wrapper in ("generator", "class", "zip") or (
            self.wrapper == "chain" and "for" not in self.asker
        )
        is_indirect = self.asker in ("comprehension", "expression", "unpacking", "task", "task-helper", "wait")
        is_direct = not is_indirect or (self.place, self.wrapper) == ("inline", "none")
        return self.place != "shared" and takes_one and (is_opaque or not is_direct)

    def source(self) -> str:
        is_async, begin = self.client != "blocking", "iter" if "blocking" in self.client else "aiter"
        wrapped = self.wrappers[self.wrapper].format("inbox")
        iterator = f"{begin}({wrapped})" if self.wrapper == "none" else wrapped
        names = {"items": wrapped, "it": iterator} if self.place == "inline" else {"items": "it", "it": "it"}
        body = ASKERS[self.client][self.asker].format(**names)
        if self.asker not in LOOPS:
            body = "\n".join([f"{body}\n{'await ' * is_async}handle(item)"] * self.size)
        if self.ending == "caught at the loop":
            body = f"with suppress(Failure):\n{indent(body, '    ')}"
        if self.place == "variable":
            body = f"it = {iterator}\n{body}"
        return (
            f"def share(inbox):\n    return {iterator if self.place == 'shared' else None}\n"
            f"{'async ' * is_async}def job(inbox, it, handle, size):\n{indent(body, '    ')}\n"
        )


@cache
def _shuffled(client: str, seed: int) -> list[Program]:
    every = product([client], ASKERS[client], WRAPPERS, PLACES, ENDINGS, (1, 2), (1, 2), (False, True))
    valid = [each for each in map(Program._make, every) if each.is_valid]
    return random.Random(seed).sample(valid, len(valid))


def runs(client: str, part: int, seed: int) -> list[Run]:
    """Return the programs for one connection, which gets slower with each group that it has joined."""
    return [Run(each, f"g{index}") for index, each in enumerate(_shuffled(client, seed)[part * 20 : part * 20 + 20])]


class Failure(Exception):
    pass


class Interrupt(BaseException):
    pass


def same(item):
    return item


def relay(items):
    for item in items:  # noqa: UP028 - `yield from` is another idiom
        yield item


async def relay_async(items):
    async for item in items:
        yield item


class Relay:
    def __init__(self, items):
        self.items = iter(items)

    def __iter__(self):
        return self

    def __next__(self):
        return next(self.items)


class AsyncRelay:
    def __init__(self, items):
        self.items = aiter(items)

    def __aiter__(self):
        return self

    async def __anext__(self):
        return await anext(self.items)


def take(items):
    for item in items:
        return item


async def take_async(items):
    async for item in items:
        return item


class Run:
    """One run of a program. The last call of its first job fails, unless its ending is a success."""

    def __init__(self, program: Program, group: str) -> None:
        self.program = program
        self.options = {"group": group, "start": "first", "orderly": program.is_ordered, "backoff": [0.001]}
        names = {"asyncio": asyncio, "chain": chain, "islice": islice, "suppress": suppress} | globals()
        exec(program.source(), names)
        self.share, self.job = names["share"], names["job"]
        self.calls = 0
        self.has_ended = False
        self.handled: set[Any] = set()
        self.acknowledged: set[Any] = set()
        self.early: list[bytes] = []

    @contextmanager
    def checked(self, faults: list[str]) -> Iterator[None]:
        """Add a description to `faults` if the program that runs in this block breaks a rule."""
        acknowledge, program = Subscription.acknowledge, self.program

        def record(subscription: Subscription, ticket: Any) -> None:
            self.acknowledged.add(ticket.raw.body)
            if ticket not in self.handled:
                self.early.append(ticket.raw.body)
            acknowledge(subscription, ticket)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Subscription, "acknowledge", record)
            try:
                yield
            except Failure:
                self.has_ended = True
            except Exception as error:  # as when a stuck program asks a stopped inbox
                error.add_note(f"{program}:\n{program.source()}")
                raise
        if self.early:
            faults.append(f"{program} has acknowledged {self.early} without a success:\n{program.source()}")
        elif not self.has_ended:
            faults.append(f"{program} is stuck:\n{program.source()}")
        elif not (self.is_done or program.may_repeat or program.ending == "caught outside"):
            faults.append(f"{program} makes no progress:\n{program.source()}")

    @property
    def is_done(self) -> bool:
        return len(self.acknowledged) >= GOAL

    def _jobs(self) -> Iterator[int]:
        return (each for each in range(JOBS) if len({ticket.raw.body for ticket in self.handled}) < GOAL + 3)

    def _is_critical(self) -> bool:
        self.calls += 1
        return self.calls == self.program.size

    def _succeed(self, item: Any) -> int:
        self.handled.add((item[1] if isinstance(item, tuple) else item)._ticket)
        return 0

    def _caught(self) -> suppress:
        return suppress(Interrupt) if self.program.ending == "caught outside" else suppress(Failure, Interrupt)

    def in_threads(self, inbox: Any) -> None:
        def handle(item: Any) -> int:
            if self._is_critical():
                if program.askers == 2:
                    with ThreadPoolExecutor(1) as pool:
                        pool.submit(self.job, inbox, shared, self._succeed, program.size).result()
                if program.ending != "success":
                    raise Interrupt if program.ending == "cancelled" else Failure
            return self._succeed(item)

        program, shared = self.program, self.share(inbox)
        for _ in self._jobs():
            with self._caught():
                self.job(inbox, shared, handle, program.size)
        self.has_ended = not inbox.is_stopped

    async def in_tasks(self, inbox: Any, shared: Any, start_soon: Any) -> None:
        async def succeed(item: Any) -> None:
            self._succeed(item)

        async def other(ended: Any) -> None:
            with suppress(StopAsyncIteration):  # after a stall
                await self.job(inbox, shared, succeed, program.size)
            ended.set()

        async def handle(item: Any) -> None:
            if self._is_critical():
                if program.askers == 2:
                    start_soon(other, ended := library.Event())
                    await ended.wait()
                if program.ending == "cancelled":
                    scope.cancel() if library is trio else scope.reschedule(0)
                    await library.Event().wait()
                if program.ending != "success":
                    raise Failure
            self._succeed(item)

        program = self.program
        library: Any = trio if program.client == "trio" else asyncio
        scope: Any
        for _ in self._jobs():
            with self._caught(), suppress(TimeoutError):
                if library is trio:
                    with trio.CancelScope() as scope:
                        await self.job(inbox, shared, handle, program.size)
                else:
                    async with asyncio.timeout(None) as scope:
                        await self.job(inbox, shared, handle, program.size)
        self.has_ended = not inbox.is_stopped
