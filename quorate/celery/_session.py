"""The part of a kombu connection that runs in a trio thread: topics, sends, and the readers of broadcasts."""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from datetime import UTC, datetime
from functools import partial
from heapq import heappush
from itertools import count
from typing import Final

import trio

from quorate._admin.group_progress import GroupReader
from quorate._admin.groups import NotUpgraded
from quorate._bridge.thread_side import ThreadPortal
from quorate._consume.queue_puller import REFUSED_PULL_S, SUSPEND_S
from quorate.celery._direct import DirectSender
from quorate.client import Client
from quorate.errors import AccessDenied, InvalidArgument, NoTopic, QuorateError, RequestRefused
from quorate.producer import Preferred, set_priority
from quorate.remoting.message import PROPERTY_PRIORITY, Message, MessageQueue
from quorate.remoting.message_types import parse_priority
from quorate.remoting.pop_info import pop_retry_topic
from quorate.runtime.delay_levels import LONGEST_DAYS
from quorate.runtime.forks import close_in_children

NAME_CHARS: Final = 123
"""The longest name of a topic. The name of its retry topic contains it twice."""
PRIORITIES: Final = 10
SEND_S: Final = 10.0
"""The timeout of a send. It outlasts an election, so that the broker can recognize the retries."""
NEAR_MS: Final = 5_000
"""A task that is due within this time goes to a worker at once, which saves a second write to the log."""
FAR_MS = (LONGEST_DAYS - 1) * 86_400_000
"""The longest delay of one send. A task that is due later is sent again whenever it arrives."""
DUE_MS: Final = "CELERY_DUE_MS"
"""The property with the due time of such a task."""
BROADCAST_HOURS: Final = 1
EVENT_HOURS: Final = 0.1
"""Celery's events are too many to be moved, so they keep the log for as long as they last."""
BROADCASTS_BUFFERED: Final = 1_000

Broadcast = tuple[int, int, bytes]
"""An entry of a heap: the negated priority, the number of its arrival, and the body."""


def escaped(text: str) -> str:
    """Return `text` with each character that a topic name cannot have replaced by its bytes as `%XX`."""
    return re.sub(r"[^\w-]", lambda found: "%" + found[0].encode().hex("%").upper(), text, flags=re.ASCII)


def topic_name(namespace: str, kind: str, name: str) -> str:
    """Return the topic and consumer group of a queue or an exchange. Raises InvalidArgument."""
    topic = f"{namespace}-{kind}-{escaped(name)}"
    if len(topic) > NAME_CHARS:
        raise InvalidArgument(f"the name of {kind} {name} is too long: {topic} has more than {NAME_CHARS} characters")
    return topic


class Session(ThreadPortal[Client]):
    """A client in a background thread. The async methods run in that thread."""

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[Client]]) -> None:
        super().__init__(connect, "quorate")
        self.connect = connect
        self.arrivals, self._notifier = socket.socketpair()
        """`arrivals` is readable while there may be a message to deliver."""
        for each in (self.arrivals, self._notifier):
            each.setblocking(False)
            close_in_children(each)
        self._prepared: set[str] = set()
        self._arrival_numbers = count()

    def notify(self) -> None:
        """Wake the thread that delivers messages. Any thread may call this."""
        with suppress(OSError):  # the socket is full or closed
            self._notifier.send(b"!")

    def wait(self, timeout: float | None) -> bool:
        """Block until `notify` has been called. Return False on timeout."""
        self.arrivals.settimeout(timeout)
        try:
            self.arrivals.recv(4096)
        except (TimeoutError, BlockingIOError):
            return False
        return True

    def begun(self) -> None:
        self._direct = DirectSender(self.value.producer)

    def ended(self) -> None:
        self._prepared.clear()  # later sends must report that the session has ended
        if hasattr(self, "_direct"):
            self._direct.close()
        self._notifier.close()  # also wakes the delivering thread

    def abandon(self) -> None:
        """Close the session without waiting for its thread."""
        self.stop()
        self.arrivals.close()
        self._notifier.close()

    # ----------------------------------------------------------------------------------------------------------- topics

    async def exists(self, topic: str) -> bool:
        try:
            await self.value.admin.route(topic)
        except NoTopic:
            return False
        return True

    def _is_prepared(self, topic: str) -> bool:
        route = self.value.routes.known(topic) if topic in self._prepared else None
        return route is not None and not route.provisional

    async def prepare(self, topic: str, *, is_queue: bool) -> None:
        """Create the topic and the group of a queue or an exchange, unless that has been done."""
        if self._is_prepared(topic):
            return
        admin = self.value.admin
        # A send to a deleted topic recreates it without attributes.
        if not await self.exists(topic) or (
            is_queue and {"hold.unread", "work.queue"}.isdisjoint((await admin.topic_config(topic)).attributes)
        ):
            try:
                await self._create(topic, is_queue=is_queue)
            except AccessDenied as error:
                if "User:" not in error.remark:  # the key is wrong, and not its rights
                    raise
                advice = f" Celery needs the topic and the consumer group {topic}, and Create on both to set them up."
                raise AccessDenied(error.code, error.remark + advice, error.address) from None
        self._prepared.add(topic)

    async def _create(self, topic: str, *, is_queue: bool) -> None:
        admin = self.value.admin
        await admin.create_group(topic)
        if not is_queue:
            hours = EVENT_HOURS if topic.endswith("-exchange-celeryev") else BROADCAST_HOURS
            try:
                await admin.create_topic(topic, queues=1, attributes={"reserve.time": hours})
            except RequestRefused as error:
                if "reserve.time" not in error.remark:
                    raise
                await admin.create_topic(topic, queues=1)  # the log's own retention is shorter
            return
        create = partial(admin.create_topic, topic, queues=PRIORITIES, message_type="priority")
        try:
            await create(attributes={"hold.unread": True, "work.queue": True})
        except RequestRefused as error:
            if "work.queue" not in error.remark:
                raise
            await create(attributes={"hold.unread": True})  # the cluster is being upgraded
        with suppress(NotUpgraded, AccessDenied):  # the first worker then subscribes the group
            await admin.create_group(topic, topics=[topic])

    async def size(self, topic: str) -> int:
        """Return the number of due messages in a queue that no consumer has received."""
        reader, waiting = GroupReader(self.value.admin, None), 0
        for name in (topic, pop_retry_topic(topic, topic)):
            with suppress(NoTopic):
                for raft_group in (await self.value.admin.route(name)).members:
                    offsets = (await reader.offsets_in(topic, name, raft_group)).values()
                    waiting += sum(each.broker_offset - (each.resume_offset or 0) for each in offsets)
        return waiting

    async def purge(self, topic: str) -> int:
        """Remove all messages of a queue, including the delayed ones. Return its size before."""
        if not await self.exists(topic):
            return 0
        waiting = await self.size(topic)
        await self.value.admin.purge_topic(topic)
        return waiting

    # ------------------------------------------------------------------------------------------------------------ sends

    def put_blocking(self, topic: str, body: bytes, priority: int, due_ms: int) -> None:
        """Like `put`, but called from another thread."""
        if due_ms or not self._is_prepared(topic):
            self.call(self.put, topic, body, priority, due_ms)
            return
        message = Message(topic=topic, body=body, properties={})
        set_priority(message, priority)
        is_stored, tried = self._direct.send(message)
        if not is_stored:
            queue = None if tried is None else Preferred.of(tried)
            self.call(self.value.producer.send, message, queue=queue, timeout=SEND_S)

    async def put(self, topic: str, body: bytes, priority: int, due_ms: int) -> None:
        """Store a message in a queue. The broker holds it until the Unix time `due_ms`, unless that is near."""
        await self.prepare(topic, is_queue=True)
        now_ms = self.value.clock.wall_ms()
        at_ms = min(due_ms, now_ms + FAR_MS)
        await self.value.send(
            topic,
            body,
            priority=priority,
            at=datetime.fromtimestamp(at_ms / 1000, UTC) if due_ms > now_ms + NEAR_MS else None,
            properties={DUE_MS: str(due_ms)} if at_ms < due_ms else None,
            timeout=SEND_S,
        )

    async def broadcast(self, topic: str, body: bytes, tag: str, priority: int) -> None:
        await self.prepare(topic, is_queue=False)
        await self.value.send(topic, body, tag=tag, priority=priority or None, timeout=SEND_S)

    # ------------------------------------------------------------------------------------------------------- broadcasts

    async def listen(self, topic: str, tag: str, found: list[Broadcast]) -> trio.CancelScope:
        """Push each message with `tag` that is stored from now on to the heap `found`. The result stops that."""
        await self.prepare(topic, is_queue=False)
        consumer = self.value.pull_consumer(topic)
        starts = {queue: await consumer.max_offset(queue) for queue in await consumer.queues(topic)}
        for queue, offset in starts.items():
            await consumer.pull(queue, offset, max_messages=1)  # raises AccessDenied now, and not in the background
        scope = trio.CancelScope()
        self.start_soon(self._listen, topic, tag, found, starts, scope)
        return scope

    async def _listen(
        self, topic: str, tag: str, found: list[Broadcast], starts: dict[MessageQueue, int], scope: trio.CancelScope
    ) -> None:
        # A pull consumer joins no group, so any number of listeners can come and go without a rebalance.
        reading: set[MessageQueue] = set()
        with scope:
            async with trio.open_nursery() as nursery:
                while True:
                    route = self.value.routes.known(topic)
                    for queue in {*starts, *(route.readable if route else ())} - reading:
                        reading.add(queue)
                        nursery.start_soon(self._read, queue, starts.get(queue, 0), tag, found)
                    await self.value.clock.sleep(SUSPEND_S)

    async def _read(self, queue: MessageQueue, offset: int, tag: str, found: list[Broadcast]) -> None:
        client, consumer = self.value, self.value.pull_consumer(queue.topic)
        is_failing = False
        while True:
            while len(found) >= BROADCASTS_BUFFERED:
                await client.clock.sleep(client.retry_pause())
            try:
                result = await consumer.pull(queue, offset, filter=tag, suspend=SUSPEND_S)
            except QuorateError as error:
                if not is_failing:
                    client.log.warning("broadcasts cannot be read, still trying", topic=queue.topic, reason=str(error))
                is_failing = True
                await client.clock.sleep(REFUSED_PULL_S)
                continue
            offset, is_failing = result.next_offset, False
            for message in result.messages:
                priority = parse_priority(message.properties.get(PROPERTY_PRIORITY)) or 0
                heappush(found, (-priority, next(self._arrival_numbers), message.body))
            if result.messages:
                self.notify()
