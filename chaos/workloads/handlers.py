"""A workload that records what the user's function sees, while the members of a group join, stop, die and are cut off.

It runs only in the simulator, where each member has a machine of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any, ClassVar, Final

import trio

from chaos.checkers.handlers import MODES
from chaos.history import Called, Consuming, DeadLettered, Holding, Returned, Sending
from chaos.workloads.mixed import until_done
from chaos.workloads.workload import NUMBER_DIGITS, OUTAGES, REBALANCE_S, Host, Workload, WorkloadContext, number_in
from quorate.client import Client
from quorate.consumer import Inbox, ReceivedMessage

TOPIC: Final = "events"
GROUP: Final = "handlers"
KEYS: Final = 8
MEMBERS: Final = 3
RETRIES: Final = 2
START_S: Final = 5.0
"""The latest time at which the first members join, and at which the outage begins."""
BURST_S: Final = 20.0
"""The mean time between bursts of messages."""
WORK_S: Final = 0.3
SLOW_S: Final = 8.0
TIMEOUT_S: Final = 3.0
INVISIBLE_S: Final = 30.0
SHORT_INVISIBLE_S: Final = 12.0
BUFFER_BYTES: Final = 2048
QUEUES: Final = (1, 2, 4)

FEATURES: Final = {
    "batches": 0.3,  # `run_batches` instead of `run_handler`
    "loop": 0.25,  # plain iteration instead of either
    "alone": 0.2,  # one member at a time
    "stops": 0.6,
    "kills": 0.4,
    "failures": 0.6,  # some calls fail, and some messages always do
    "slow": 0.6,  # some calls last as long as the outage
    "hangs": 0.25,  # some calls end only by `timeout`
    "backoff": 0.4,
    "own limit": 0.3,  # `max_reconsume_times` instead of the group's limit
    "small buffer": 0.25,
    "short lease": 0.4,
    "wrapped": 0.5,  # a loop goes through `aiter`, and a failure ends it
    "far": 0.4,  # each member has its own link delay
    "transfers after kills": 0.5,
    "timed": 0.3,  # with order by key: no outages or long calls, so that hand-overs have deadlines
}
"""What may happen in a run, each with its probability. A run also has one of `MODES` and one of `OUTAGES`."""
CHOICES: Final = (*MODES, *OUTAGES, *FEATURES)


class HandlerFailed(Exception):
    """The deliberate failure of a call."""


def invisible_time(features: Sequence[str]) -> float:
    """Return the `invisible_time` of a run's members, or 0 if their mode has none."""
    if {"pop", "pop by key", "orderly pop"} & {*features}:
        return SHORT_INVISIBLE_S if "short lease" in features else INVISIBLE_S
    return INVISIBLE_S if {"by key", "pull by key"} & {*features} else 0.0


class Handlers(Workload):
    kind: ClassVar[str] = "handlers"
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._features = context.policies.features
        self._mode = next((mode for mode in MODES if mode in self._features), "pull")
        self._is_popped = MODES[self._mode].is_popped
        self._is_limited = "small buffer" in self._features and not self._is_popped
        self._hosts: dict[str, Host] = {}
        """The members that may still be stopped or killed."""
        self._busiest = ""
        """The member that has begun the latest call."""
        self._outage_until = 0.0
        self._queues = 0

    async def run(self) -> None:
        context, history, rng = self.context, self.context.history, self.context.rng("handlers")
        # An empty queue, also that of the retries, takes one message whatever the limit.
        buffer_bytes = BUFFER_BYTES + (max(QUEUES) + 1) * (NUMBER_DIGITS + context.bytes_max)
        history.add(Consuming(history.now(), GROUP, self._mode, RETRIES, invisible_time(self._features), buffer_bytes))
        async with context.connect("handlers-shop") as client, trio.open_nursery() as nursery:
            limit = None if "own limit" in self._features and not self._is_popped else RETRIES
            self._queues = rng.choice(QUEUES)
            await until_done(context, partial(client.admin.create_topic, TOPIC, queues=self._queues))
            await until_done(context, partial(client.admin.create_group, GROUP, max_reconsume_times=limit))
            for place in range(1 if "alone" in self._features else MEMBERS):
                nursery.start_soon(self._run_members, nursery, place)
            await self._send_burst(client, rng)
            await context.clock.sleep(rng.uniform(0, START_S))
            await self._send_burst(client, rng)
            await context.clock.sleep(WORK_S)
            for outage in {*OUTAGES} & {*self._features} if self._hosts and self.is_busy else ():
                name = self._busiest if self._busiest in self._hosts else rng.choice(list(self._hosts))
                # It usually lives on, because its end would free whatever the outage has left stuck.
                host = self._hosts.pop(name) if rng.random() < 0.7 else self._hosts[name]
                host.cut_off(outage, context.policies.outage_s, invisible_time(self._features) / 2)
                self._outage_until = history.now() + context.policies.outage_s
            while self.is_busy:
                await context.clock.sleep(1.0)
                if rng.random() < 1 / BURST_S:
                    await self._send_burst(client, rng)
            await self._report_dead_letters(client)

    async def _send_burst(self, client: Client, rng: Random) -> None:
        history = self.context.history

        async def send(key: str, messages: int) -> None:
            for _ in range(messages):
                if self.is_busy:
                    message = history.next_message()
                    history.add(Sending(history.now(), key, message, TOPIC, key=key))
                    await self.send(key, message, client.send(TOPIC, self.body_of(message, rng), order_key=key))

        async with trio.open_nursery() as nursery:
            for key in range(KEYS):
                nursery.start_soon(send, f"key-{key}", rng.choice((0, 1, 3, 10)))

    async def _report_dead_letters(self, client: Client) -> None:
        history, last = self.context.history, None
        while True:
            for letter in await until_done(self.context, partial(client.admin.dead_letters, GROUP, after=last)):
                history.add(DeadLettered(history.now(), "operator", number_in(letter.body), GROUP))
                last = letter
            await self.context.clock.sleep(1.0)

    async def _run_members(self, nursery: trio.Nursery, place: int) -> None:
        """Run one member after another. The one that runs when the faults end stays."""
        clock, rng = self.context.clock, self.context.rng(f"place-{place}")
        endings = [each for each in ("stops", "kills") if each in self._features]
        assert self.context.start_host is not None
        await clock.sleep(rng.uniform(0, START_S) if place else 0)
        for life in count():
            name, stop = f"m{place}.{life}", trio.Event()
            host = self._hosts[name] = self.context.start_host(name)
            nursery.start_soon(host.run, partial(self._run_member, name, host, stop))
            await clock.sleep(rng.expovariate(1 / (START_S + self.context.policies.outage_s / 2)))
            if not (endings and self.is_busy and name in self._hosts):
                return
            del self._hosts[name]
            if rng.choice(endings) == "kills":
                host.kill()
            else:
                stop.set()
            await clock.sleep(rng.choice((0.0, 2.0)))

    async def _run_member(self, name: str, host: Host, stop: trio.Event, client: Client) -> None:
        mode, features = self._mode, self._features
        options: dict[str, Any] = {"orderly": "orderly" in mode, "broadcast": mode == "broadcast"}
        if mode == "by key":
            options["order_by"] = "key"
        if self._is_popped:
            options |= {"pop": True, "invisible_time": invisible_time(features)}
        if self._is_limited:
            options["max_buffered_bytes"] = BUFFER_BYTES
        if "backoff" in features and mode != "broadcast":
            options["backoff"] = [0.2, 1.0]
        if "own limit" in features:
            options["max_reconsume_times"] = RETRIES
        async with (
            client.subscribe(TOPIC, group=GROUP, start="first", rebalance_interval=REBALANCE_S, **options) as inbox,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(self._receive, name, host, client, inbox)
            while "timed" in features and not stop.is_set():
                count = sum(queue.topic == TOPIC for queue in inbox.queues)
                self.context.history.add(Holding(self.context.history.now(), name, count, self._queues))
                await client.clock.sleep(0.5)
            await stop.wait()
            inbox.stop()

    def _work_seconds(self, rng: Random) -> float:
        if "slow" in self._features:
            if (left := self._outage_until - self.context.history.now()) > 0 and rng.random() < 0.5:
                return left + rng.uniform(-2.0, 1.0)  # the call ends at about the time when its member is back
            if rng.random() < 0.03:
                return SLOW_S
        return rng.expovariate(1 / WORK_S)

    async def _receive(self, name: str, host: Host, client: Client, inbox: Inbox) -> None:
        history, features, rng = self.context.history, self._features, self.context.rng(name)
        is_by_key = self._mode in ("pull by key", "pop by key")
        is_loop = "loop" in features and not is_by_key
        options: dict[str, Any] = {"timeout": TIMEOUT_S} if "hangs" in features and not is_loop else {}

        async def handle(*messages: ReceivedMessage) -> None:
            self._busiest = name
            host.observe()
            numbers, has_failed = tuple(number_in(each.body) for each in messages), True
            attempts = tuple(each.reconsume_times for each in messages)
            history.add(Called(history.now(), name, numbers, attempts, inbox.buffered_bytes if self._is_limited else 0))
            try:
                if self.is_busy:
                    await client.clock.sleep(self._work_seconds(rng))
                if self.is_busy and options and rng.random() < 0.04:
                    await trio.sleep_forever()
                if "failures" in features and (
                    any(number % 40 == 7 for number in numbers) or (self.is_busy and rng.random() < 0.08)
                ):
                    raise HandlerFailed
                has_failed = False
            finally:
                history.add(Returned(history.now(), name, numbers, has_failed))

        if is_loop and "wrapped" in features:
            while not inbox.is_stopped:
                with suppress(HandlerFailed):
                    async for message in aiter(inbox):
                        await handle(message)
        elif is_loop:
            async for message in inbox:
                try:
                    await handle(message)
                except HandlerFailed:
                    message.retry()
        elif "batches" in features and not is_by_key:
            concurrency = 1 if self._mode == "broadcast" else rng.choice((1, 3))
            await inbox.run_batches(
                lambda batch: handle(*batch), max_messages=5, max_wait=0.2, concurrency=concurrency, **options
            )
        else:
            order_by: Any = "key" if is_by_key or self._mode == "broadcast" else None
            await inbox.run_handler(handle, concurrency=rng.choice((2, 16)), order_by=order_by, **options)
