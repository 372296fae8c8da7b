"""Pops the messages of a kombu channel's queues, as far as its prefetch count allows."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sized
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, cast

import trio
from attrs import Factory, define

from quorate._celery_format import DUE_MS
from quorate._consume.demand import MAX_PER_POP, Demand
from quorate._consume.message import DEAD_LETTER, ReceivedMessage
from quorate._consume.pop import Lease
from quorate._consume.pop_member import PopMember
from quorate.celery._session import Session
from quorate.celery._topics import SEND_S
from quorate.client import Client, background_nursery
from quorate.consumer import Inbox
from quorate.errors import QuorateError, Unavailable

REDELIVERIES: Final = 100
"""A killed worker costs each message that it holds an attempt, so the usual limit of 16 is too low."""
TURN_S: Final = 0.02
"""A pop that has not returned by then is waiting for messages, and no longer keeps other queues from popping."""
GATHER_S: Final = 0.005
"""The pause after a pop, so that the next one takes several messages. A pop costs much more than a message.

While the queue has a backlog, the pause ends as soon as the channel has room for half of its prefetch count.
"""
ACKS_S: Final = 0.02
"""How long acknowledgements are collected for one request. Each request is a write to the log."""
EXCESS_S: Final = 0.5
"""How long a message is kept that arrived when the channel had no room for it."""
REQUEUE_S: Final = 1.0
"""How long a broker may take to make a requeued message visible."""


@define(eq=False)
class Feed:
    """The consumer of one queue. The channel's thread takes messages from `waiting`, and sets `is_wanted`."""

    inbox: Inbox
    member: PopMember
    waiting: deque[tuple[ReceivedMessage, float]] = Factory(deque)
    """The messages that the channel has not delivered, each with the monotonic time of its arrival."""
    unsent_acks: list[ReceivedMessage] = Factory(list)
    """The messages that Celery has acknowledged, which are collected for `ACKS_S`."""
    is_ack_due: bool = False
    is_wanted: bool = False
    requeued_at: float = -REQUEUE_S

    def send_acks(self) -> None:
        while self.unsent_acks:
            self.unsent_acks.pop().ack()


class Receiver:
    """The POP consumers of one channel. Except for `feeds`, it is used only in the session's thread.

    It has its own client, because a client can join a consumer group only once.
    """

    def __init__(
        self, session: Session, allowance: Callable[[], int], unfinished: Sized, options: Mapping[str, Any]
    ) -> None:
        """`allowance` returns how many messages the channel may deliver besides its `unfinished` ones."""
        self.feeds: dict[str, Feed] = {}
        self._session = session
        self._allowance = allowance
        self._unfinished = unfinished
        self._options = options
        self._turns = trio.Lock()
        self._turn_ends_at = 0.0
        self._has_backlog = False
        self._awaited_room = math.inf
        """The room at which the poller that has the turn must be woken."""
        self._asked = 0
        """How many messages the latest pop asked for."""
        self._changed = trio.lowlevel.ParkingLot()
        self.client: Client
        self._nursery: trio.Nursery

    @asynccontextmanager
    async def open(self, worker_name: str | None, *, polls_allowance: bool) -> AsyncIterator[None]:
        """Run the consumers. At the exit, other consumers get all unacknowledged messages, at no cost of an attempt."""
        # Two workers may have the same name, as during a deployment.
        client_id = worker_name and f"{worker_name}#{self._session.value.env.ids.salt(8).hex()}"
        async with self._session.connect(client_id=client_id) as self.client, background_nursery() as self._nursery:
            self._nursery.start_soon(self._release_excess)
            if polls_allowance:
                self._nursery.start_soon(self._poll_allowance)
            yield

    async def add(self, queue: str, topic: str) -> None:
        await self._session.topics.prepare_to_consume(topic)
        await self._nursery.start(self._consume, queue, topic)

    async def _consume(self, queue: str, topic: str, *, task_status: trio.TaskStatus[None]) -> None:
        async with self.client.subscribe(
            topic,
            group=topic,
            pop=True,
            start="first",
            consume_retries=False,
            invisible_time=self._options.get("invisible_time"),
            max_pause=self._options.get("max_pause"),
            max_reconsume_times=REDELIVERIES,
        ) as inbox:
            feed = self.feeds[queue] = Feed(inbox, cast(PopMember, inbox._membership))
            feed.member.demand = _Turns(self, feed)
            task_status.started()
            try:
                while True:
                    await self._accept(feed, await inbox.receive_batch())
            finally:
                feed.is_wanted = False
                feed.send_acks()

    async def _accept(self, feed: Feed, messages: list[ReceivedMessage]) -> None:
        now = self.client.clock.monotonic()
        for message in messages:
            if DUE_MS not in message.properties or not await self._postpone(message):
                feed.waiting.append((message, now))
        self._turn_ends_at, self._has_backlog = now + GATHER_S, len(messages) >= self._asked
        self.reconsider()
        self._session.notify()

    async def _postpone(self, message: ReceivedMessage) -> bool:
        """Send a task again that is due too late for one delay. If that fails, the worker must wait for it."""
        try:
            due_ms = int(message.properties[DUE_MS])
            key, tag = message.raw.keys or None, message.raw.tags
            await self._session.put(message.topic, message.body, message.priority or 0, due_ms, key=key, tag=tag)
        except (QuorateError, ValueError) as error:
            self.client.log.warning("task not postponed", message_id=message.message_id, reason=str(error))
            return False
        message.ack()
        return True

    async def pop_once(self, feed: Feed) -> None:
        """Add a message to `feed.waiting` if the queue has one now. Raises Unavailable."""
        clock = self.client.clock
        with clock.move_on_after(SEND_S):
            await feed.inbox.assigned.wait()
            if await feed.member.pop_once(max(0.0, feed.requeued_at + REQUEUE_S - clock.monotonic())):
                await self._accept(feed, await feed.inbox.receive_batch(timeout=0))
            return
        raise Unavailable(f"no broker of {feed.inbox.group} responded within {SEND_S:g} s", maybe_done=False)

    # -------------------------------------------------------------------------------------------------------- finishing

    def acknowledge(self, feed: Feed, message: ReceivedMessage) -> None:
        """Any thread may call this. It wakes the session's thread only if that has something to do."""
        feed.unsent_acks.append(message)
        if not feed.is_ack_due:
            feed.is_ack_due = True
            self._session.post(self._session.start_soon, self._send_acks_later, feed)
        if self._room() >= self._awaited_room:
            self._session.post(self.reconsider)

    async def _send_acks_later(self, feed: Feed) -> None:
        await self.client.clock.sleep(ACKS_S)
        feed.is_ack_due = False
        if not feed.inbox.is_stopped:
            feed.send_acks()

    async def wait_acknowledged(self, feed: Feed, lease: Lease, within_s: float) -> None:
        """Send the pending acknowledgements now, and wait until that of `lease` is stored, or for at most `SEND_S`."""
        if feed.inbox.is_stopped:
            return
        feed.send_acks()
        with self.client.clock.move_on_after(min(within_s, SEND_S)):
            await feed.member.wait_settled(lease)
            return
        message_id = lease.popped.message.message_id
        self.client.log.warning("task starts before its acknowledgement is stored", message_id=message_id)

    async def requeue(self, feed: Feed, message: ReceivedMessage) -> None:
        await feed.member.requeue(message)
        feed.requeued_at = self.client.clock.monotonic()
        self.reconsider()

    async def discard(self, feed: Feed, message: ReceivedMessage) -> None:
        await feed.inbox.send_back(message, DEAD_LETTER)

    async def _release_excess(self) -> None:
        """Give other consumers the messages that pops brought after the channel had become full, or had cancelled."""
        clock = self.client.clock
        while True:
            await clock.sleep(EXCESS_S)
            for feed in list(self.feeds.values()):
                with suppress(IndexError):  # nothing is waiting
                    if feed.waiting[0][1] < clock.monotonic() - EXCESS_S:
                        feed.member.owner.confirm_soon()  # the worker is busy, and must not start purged tasks later
                    while feed.waiting[-1][1] < clock.monotonic() - EXCESS_S:
                        if feed.is_wanted and self._room() >= 0:
                            break
                        await self.requeue(feed, feed.waiting.pop()[0])

    # --------------------------------------------------------------------------------------------------------- prefetch

    def reconsider(self) -> None:
        """Wake the pollers, because the channel may want more messages."""
        self._changed.unpark_all()

    async def _poll_allowance(self) -> None:
        """Notice free slots of the worker's pool. Celery has no signal for them in the worker's main process."""
        while True:
            await self.client.clock.sleep(TURN_S)
            if self._allowance() > 0:
                self.reconsider()
                if any(feed.waiting for feed in self.feeds.values()):
                    self._session.notify()

    def _room(self) -> int:
        return self._allowance() - sum(len(feed.waiting) for feed in list(self.feeds.values()) if feed.is_wanted)

    async def take_turn(self, feed: Feed) -> int:
        """Wait until a poller of `feed` may pop, and return for how many messages. 0 means that it must ask again.

        The pollers of all queues and Raft groups take turns, so that they share the prefetch count and none starves.
        """
        clock = self.client.clock
        if not feed.is_wanted:
            await self._changed.park()
            return 0
        async with self._turns:
            while feed.is_wanted:
                is_early = clock.monotonic() < self._turn_ends_at
                prefetch = self._allowance() + len(self._unfinished)
                enough = max(1, min(prefetch // 2, MAX_PER_POP)) if self._has_backlog else math.inf
                self._awaited_room = enough if is_early else 1  # first, or another thread's change could be missed
                if (room := self._room() - feed.member.demand.ready) >= self._awaited_room:
                    self._turn_ends_at, self._has_backlog = clock.monotonic() + TURN_S, False
                    self._asked, self._awaited_room = min(room, MAX_PER_POP), math.inf
                    return self._asked
                with clock.move_on_at(self._turn_ends_at if is_early else math.inf):
                    await self._changed.park()
        return 0


class _Turns(Demand):
    """Replaces a consumer's estimate of how many messages to pop with `Receiver.take_turn`."""

    def __init__(self, receiver: Receiver, feed: Feed) -> None:
        super().__init__(receiver.client.clock, trio.lowlevel.ParkingLot(), MAX_PER_POP)
        self._receiver = receiver
        self._feed = feed
        self._granted = 0

    def count(self) -> int:
        granted, self._granted = self._granted, 0
        return granted

    def grows(self) -> None:
        self._receiver.reconsider()

    async def wait(self) -> None:
        self._granted = await self._receiver.take_turn(self._feed)
