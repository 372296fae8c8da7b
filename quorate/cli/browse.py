"""Reads a topic for `quorate consume` without a consumer group, so that nothing is created or committed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final

import click
import trio

from quorate._admin.dead_letters import CLOCKS_DIFFER_MS
from quorate._admin.lookup import stored_reader
from quorate._admin.requests import map_concurrently
from quorate.errors import CertificateError, NoRoute, Unavailable

if TYPE_CHECKING:
    import quorate
    from quorate.remoting.message import MessageExt, MessageQueue

LONG_POLL_S: Final = 15.0
NEW_QUEUES_EVERY_S: Final = 5.0
RETRY_AFTER_S: Final = 1.0


class Browser:
    """Reads a topic's queues with plain pulls, and passes each message that matches `expression` to `show`.

    Bodies are not decompressed.
    """

    def __init__(self, mq: quorate.Client, topic: str, expression: str, show: Callable[[MessageExt], None]) -> None:
        self._clock = mq.clock
        self._consumer = stored_reader(mq.admin)
        self._topic = topic
        self._expression = expression
        self._show = show
        self._offsets: dict[MessageQueue, int] = {}
        """The next offset of each queue that is being read."""
        self._since_ms = 0
        """The store time at which to start a queue that appears later. Its Raft group may only have been down."""

    async def queues(self) -> list[MessageQueue]:
        return await self._consumer.queues(self._topic)

    async def seek(self, queues: Sequence[MessageQueue], start: str | int | Mapping[MessageQueue, int]) -> None:
        """Choose the queues to read, and their start: "first", "last", a Unix time in milliseconds, or offsets."""

        async def offset_in(queue: MessageQueue) -> int:
            if isinstance(start, int):
                return await self._consumer.search(queue, start)
            if start == "first":
                return await self._consumer.min_offset(queue)
            end = await self._consumer.max_offset(queue)
            return end if isinstance(start, str) else min(start[queue], end)

        if isinstance(start, int):
            self._since_ms = start
        elif start == "last":
            self._since_ms = self._clock.wall_ms() - CLOCKS_DIFFER_MS
        self._offsets = dict(zip(queues, await map_concurrently(offset_in, queues), strict=True))

    async def read_stored(self) -> None:
        """Show the messages up to the current end of each queue, merged by store time."""
        queues = list(self._offsets)
        ends = await map_concurrently(self._consumer.max_offset, queues)
        pages = await map_concurrently(partial(self._next_page, dict(zip(queues, ends, strict=True))), queues)
        heads: list[tuple[int, int, int]] = []

        def offer(number: int) -> None:
            if pages[number]:
                heappush(heads, (pages[number][0].store_timestamp, pages[number][0].physical_offset, number))

        for number in range(len(queues)):
            offer(number)
        while heads:
            number = heappop(heads)[2]
            self._show(pages[number].popleft())
            if not pages[number]:
                pages[number] = await self._next_page({queues[number]: ends[number]}, queues[number])
            offer(number)

    async def _next_page(self, ends: Mapping[MessageQueue, int], queue: MessageQueue) -> deque[MessageExt]:
        """Return the queue's next matching messages before its offset in `ends`. It is empty only at that end."""
        page: deque[MessageExt] = deque()
        while not page and (offset := self._offsets[queue]) < ends[queue]:
            result = await self._consumer.pull(queue, offset, filter=self._expression)
            page.extend(each for each in result.messages if each.queue_offset < ends[queue])
            self._offsets[queue] = min(result.next_offset, ends[queue])
            if result.next_offset <= offset:
                break  # the topic was recreated, or this replica is behind
        return page

    async def follow(self, *, adds_queues: bool) -> None:
        """Show new messages until cancelled. With `adds_queues`, also read the queues that the topic gains."""
        async with trio.open_nursery() as nursery:
            readers: dict[MessageQueue, trio.CancelScope] = {}
            queues = set(self._offsets)
            while True:
                for queue in queues - set(readers):
                    readers[queue] = trio.CancelScope()
                    nursery.start_soon(self._follow_queue, queue, readers[queue])
                for queue in set(readers) - queues:
                    readers.pop(queue).cancel()  # its offset is kept, because its Raft group may only be down
                await self._clock.sleep(NEW_QUEUES_EVERY_S)
                try:
                    queues = {queue for queue in await self.queues() if adds_queues or queue in self._offsets}
                except (NoRoute, Unavailable) as error:
                    click.echo(f"quorate: {error}; trying again", err=True)

    async def _follow_queue(self, queue: MessageQueue, scope: trio.CancelScope) -> None:
        is_failing = False
        with scope:
            while True:
                try:
                    if queue not in self._offsets:
                        self._offsets[queue] = await self._consumer.search(queue, self._since_ms)
                    offset = self._offsets[queue]
                    result = await self._consumer.pull(queue, offset, filter=self._expression, suspend=LONG_POLL_S)
                except CertificateError:
                    raise
                except (NoRoute, Unavailable) as error:
                    if not is_failing:
                        click.echo(f"quorate: {error}; trying again", err=True)
                    is_failing = True
                    await self._clock.sleep(RETRY_AFTER_S)
                    continue
                is_failing = False
                self._offsets[queue] = result.next_offset
                for message in result.messages:
                    self._show(message)
