"""Sends and reads the messages of exchanges: commands, replies, events and broadcast tasks."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial
from heapq import heappush
from itertools import count
from typing import Final

import trio

from quorate._bridge.portal import Portal
from quorate._consume.queue_puller import REFUSED_PULL_S, SUSPEND_S
from quorate.celery._reachable import ask_reachable
from quorate.celery._topics import SEND_S, Topics
from quorate.client import Client
from quorate.errors import NoRoute, QuorateError, SendFailed, Unavailable
from quorate.remoting.message import PROPERTY_PRIORITY, MessageQueue
from quorate.remoting.message_types import parse_priority

BROADCASTS_BUFFERED: Final = 1_000
REPORT_S: Final = 1.0
"""How long a worker's event loop waits for an event to be stored."""
ROUTE_POLL_S: Final = 5.0
"""How soon a listener notices another Raft group, to which new senders turn at once."""
_PASSING: Final = (NoRoute, SendFailed, Unavailable)

Broadcast = tuple[int, int, bytes]
"""An entry of a heap: the negated priority, the number of its arrival, and the body."""


class Broadcasts:
    """The methods run in the session's thread."""

    def __init__(self, portal: Portal[Client], topics: Topics, notify: Callable[[], None]) -> None:
        """`notify` is called when messages have arrived."""
        self._portal = portal
        self._client = portal.value
        self._topics = topics
        self._notify = notify
        self._arrival_numbers = count()
        self._reports: deque[Callable[[], Awaitable[None]]] | None = None
        """The latest reports that could not be sent, or None unless there is an outage."""

    async def send(self, topic: str, body: bytes, tag: str, priority: int) -> None:
        await self._topics.prepare(topic, is_queue=False)
        await self._client.send(topic, body, tag=tag, priority=priority or None, timeout=SEND_S)

    async def send_report(self, topic: str, body: bytes, tag: str, priority: int, *, is_heartbeat: bool) -> None:
        """Send an event or a reply, in the background during an outage.

        Celery would retry it without a limit in the worker's event loop, which then starts no task and ignores SIGTERM.
        """
        send = partial(self.send, topic, body, tag, priority)
        if self._reports is None:
            with self._client.clock.move_on_after(REPORT_S), suppress(*_PASSING):
                await send()
                return
        if self._reports is None:
            self._reports = deque([send], BROADCASTS_BUFFERED)
            self._portal.start_soon(self._send_reports, self._reports)
        elif not is_heartbeat:  # other workers would take old heartbeats for a wrong clock
            self._reports.append(send)

    async def _send_reports(self, reports: deque[Callable[[], Awaitable[None]]]) -> None:
        while reports:
            send = reports.popleft()
            try:
                await send()
            except _PASSING:
                if len(reports) < BROADCASTS_BUFFERED:
                    reports.appendleft(send)
                await self._client.clock.sleep(REPORT_S)
            except QuorateError as error:
                self._client.log.warning("event dropped", reason=str(error))
        self._reports = None

    async def listen(self, topic: str, tag: str, skipped: Collection[str], found: list[Broadcast]) -> trio.CancelScope:
        """Push each message with `tag` that is stored from now on to the heap `found`. The result stops that.

        `skipped` are the tags that other readers already push there.
        """
        client = self._client
        await self._topics.prepare(topic, is_queue=False)
        consumer, since_ms = client.pull_consumer(topic), client.clock.wall_ms()
        queues = await consumer.queues(topic)

        async def ends_in(name: str) -> dict[MessageQueue, int]:
            ends = {queue: await consumer.max_offset(queue) for queue in queues if queue.broker_name == name}
            for queue, offset in ends.items():
                await consumer.pull(queue, offset, max_messages=1)  # raises AccessDenied now, and not in the background
            return ends

        reached = await ask_reachable(client, sorted({queue.broker_name for queue in queues}), ends_in)
        starts = {queue: offset for ends in reached.values() for queue, offset in ends.items()}
        scope = trio.CancelScope()
        self._portal.start_soon(self._listen, topic, starts, partial(self._read, since_ms, tag, skipped, found), scope)
        return scope

    async def _listen(
        self,
        topic: str,
        starts: dict[MessageQueue, int],
        read: Callable[[MessageQueue, int | None], Awaitable[None]],
        scope: trio.CancelScope,
    ) -> None:
        # A pull consumer joins no group, so any number of listeners can come and go without a rebalance.
        reading: set[MessageQueue] = set()
        with scope:
            async with trio.open_nursery() as nursery:
                while True:
                    route = self._client.routes.known(topic)
                    for queue in {*starts, *(route.readable if route else ())} - reading:
                        reading.add(queue)
                        nursery.start_soon(read, queue, starts.get(queue))
                    await self._client.clock.sleep(ROUTE_POLL_S)
                    with suppress(QuorateError):
                        await self._client.routes.refresh(topic)

    async def _read(
        self,
        since_ms: int,
        tag: str,
        skipped: Collection[str],
        found: list[Broadcast],
        queue: MessageQueue,
        offset: int | None,
    ) -> None:
        """Without an `offset`, start at the time `since_ms`: a returning Raft group may have old commands."""
        client, consumer = self._client, self._client.pull_consumer(queue.topic)
        is_failing = False
        while True:
            while len(found) >= BROADCASTS_BUFFERED:
                await client.clock.sleep(client.retry_pause())
            try:
                if offset is None:
                    offset = await consumer.search(queue, since_ms)
                result = await consumer.pull(queue, offset, filter=tag, suspend=SUSPEND_S)
            except QuorateError as error:
                if not is_failing:
                    client.log.warning("broadcasts cannot be read, still trying", topic=queue.topic, reason=str(error))
                is_failing = True
                await client.clock.sleep(REFUSED_PULL_S)
                continue
            offset, is_failing = result.next_offset, False
            for message in result.messages:
                if message.tags not in skipped:
                    priority = parse_priority(message.properties.get(PROPERTY_PRIORITY)) or 0
                    heappush(found, (-priority, next(self._arrival_numbers), message.body))
            if result.messages:
                self._notify()
