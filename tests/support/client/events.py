"""Numbered events with order keys in a real cluster, and a record of what handlers saw of them."""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from copy import copy

import trio

import quorate

BY_KEY = {"group": "g", "start": "first", "order_by": "key"}


async def send_events(mq: quorate.Client, keys: str, count: int, *, queues: int = 1, first: int = 0) -> None:
    """Send `count` events for each character of `keys`, in turns. The body is the key and the event's number."""
    if not first:
        await mq.admin.create_topic("events", queues=queues)
    for number in range(first, first + count):
        for key in keys:
            await mq.send_soon("events", f"{key}{number}", order_key=key)
    await mq.flush()


class Seen:
    """Records the calls of all members of a group."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.done: dict[str, list[int]] = defaultdict(list)
        self.running: Counter[str] = Counter()
        self.overlaps = 0

    async def handle(self, message: quorate.ReceivedMessage, seconds: float = 0.01) -> None:
        body = message.body.decode()
        self.calls.append(body)
        self.overlaps += self.running[body[0]]
        self.running[body[0]] += 1
        try:
            await trio.sleep(seconds)
        finally:
            self.running[body[0]] -= 1
        self.done[body[0]].append(int(body[1:]))

    @property
    def count(self) -> int:
        """The number of different events that were handled."""
        return sum(len(set(numbers)) for numbers in self.done.values())

    def check(self, count: int, *, may_repeat: bool = False) -> None:
        assert self.overlaps == 0
        for numbers in self.done.values():
            assert (list(dict.fromkeys(numbers)) if may_repeat else numbers) == list(range(count))


@asynccontextmanager
async def worker(namesrv: str, handler, options=BY_KEY, **how):
    """Run a member with its own client, and stop it cleanly at the end of the block. Yield the client and the inbox."""
    async with (
        quorate.connect(namesrv) as client,
        client.subscribe("events", **options) as inbox,
        trio.open_nursery() as nursery,
    ):
        run = inbox.run_batches if "max_messages" in how else inbox.run_handler
        nursery.start_soon(lambda: run(handler, **how))
        yield client, inbox
        inbox.stop()


def stall(client, address):
    """Hold back what a client sends on one connection, as TCP's backoff does. Return a function that delivers it."""
    pipe = client.remoting.connection(address)._stream._out
    link, pipe.link = pipe.link, copy(pipe.link)
    pipe.link.is_cut = True

    def deliver():
        pipe.link = link
        pipe.release()

    return deliver


class Link:
    """Lets a test hold back all requests of a client, as in a pause or an outage, or close its connections."""

    def __init__(self, client: quorate.Client) -> None:
        self.pools = client.remoting, client._instance.attachments._pool
        self._running = trio.Event()
        self._running.set()
        for pool in self.pools:
            pool.invoke, pool.ask = self._gated(pool.invoke), self._gated(pool.ask)

    def _gated(self, send):
        async def gated(*arguments):
            await self._running.wait()
            return await send(*arguments)

        return gated

    def pause(self) -> None:
        if self._running.is_set():
            self._running = trio.Event()

    def resume(self) -> None:
        self._running.set()

    def kill(self) -> None:
        self.pause()
        for pool in self.pools:
            for address in pool.connected_addresses():
                pool.close(address)
