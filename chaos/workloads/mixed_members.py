"""The consumers of the `mixed` workload: pull, POP, and gRPC simple and push consumers, with one common listener."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, Final, Literal

import trio
from attrs import define

from chaos.history import (
    Acknowledged,
    Acknowledging,
    Failed,
    History,
    Interrupted,
    Joined,
    Limited,
    Received,
    Subscribed,
)
from chaos.workloads.grpc_client import CallFailed, GrpcClient
from chaos.workloads.grpc_consumer import GrpcConsumer, connect
from chaos.workloads.workload import REBALANCE_S, WorkloadContext, number_in
from quorate.admin import Admin
from quorate.grpc import messages as pb
from quorate.grpc.clients import GO, JAVA

TOPIC: Final = "mixed"
POP_INVISIBLE_S: Final = 5.0
POLL_S: Final = 1
"""A short long poll, so that a pause of a few seconds makes a receive time out."""
RETRY_DELAY_S: Final = 1

Kind = Literal["pull", "pop", "simple", "push"]


@define(kw_only=True)
class Group:
    """A consumer group's current settings, and the behaviour of its listener."""

    name: str
    topic: str = TOPIC
    tag: str
    """The group's filter, or "" for all messages."""
    is_busy: Callable[[], bool]
    """Returns False once the faults have ended. From then on the listener is quick and never fails."""
    failure_share: float
    work_s: float
    """The mean time that the listener takes for a message."""
    retries: int
    is_ordered: bool
    java_share: float = 0.5
    """The share of its gRPC members that behave like the Java client. The others behave like the Go client."""

    def is_poison(self, number: int) -> bool:
        """Return whether a message fails every time. Such messages cause half of the failures."""
        return number % 20 < 20 * self.failure_share / 2

    async def configure(self, admin: Admin, history: History) -> None:
        """Create or update the group with its current settings."""
        history.add(Limited(history.now(), "operator", self.name, self.retries))
        await admin.create_group(self.name, max_reconsume_times=self.retries, orderly=self.is_ordered)


class Member:
    """One consumer, from its start until it leaves or crashes."""

    def __init__(self, context: WorkloadContext, group: Group, name: str) -> None:
        self.context = context
        self.group = group
        self.name = name
        self.rng: Random = context.rng(name)
        self._history = context.history
        self._history.add(Joined(self._history.now(), name, group.name))

    async def begin_group(self) -> None:
        """Make the group's first request, which takes one message at most and so reaches only some queues."""
        async with connect(self.context, self.name, self.group.topic) as (client, queues):
            consumer = _GrpcMember(self, client, is_push=False)
            messages = await consumer.receive(queues[0], 1)
            self._history.add(Subscribed(self._history.now(), self.name, self.group.name))
            for message in messages:
                await consumer.handle(queues[0], message)

    async def run(self, kind: Kind, leave: trio.Event, *, crashes: bool) -> None:
        """Consume until `leave` is set, and then shut down cleanly or crash."""
        is_harmless = kind == "pull" or (kind == "push" and not crashes)
        if not is_harmless:
            self.interrupted()
        async with trio.open_nursery() as nursery:
            if crashes:
                nursery.start_soon(_cancel_on, leave, nursery.cancel_scope)
            stop = trio.Event() if crashes else leave
            if kind in ("pull", "pop"):
                await self._run_remoting(stop, is_pop=kind == "pop")
            else:
                await self._run_grpc(stop, is_push=kind == "push")
        if not is_harmless:
            self.interrupted()

    def interrupted(self) -> None:
        self._history.add(Interrupted(self._history.now(), self.name, self.group.name))

    async def listen(self, number: int) -> bool:
        """Process a message, and return whether that has succeeded."""
        group = self.group
        if group.is_busy() and group.work_s:
            await self.context.clock.sleep(self.rng.expovariate(1 / group.work_s))
        if group.is_busy() and (group.is_poison(number) or self.rng.random() < group.failure_share / 2):
            self._history.add(Failed(self._history.now(), self.name, number, group.name))
            return False
        return True

    def delivery_of(self, body: bytes, topic: str, times: int) -> Received:
        """Return the event for a received message. `topic` is a retry topic if the message is a copy."""
        return Received(self._history.now(), self.name, number_in(body), self.group.name, topic, -1, -1, times)

    async def _run_remoting(self, stop: trio.Event, *, is_pop: bool) -> None:
        group, history = self.group, self._history
        async with (
            self.context.connect(self.name) as client,
            client.subscribe(
                group.topic,
                group=group.name,
                filter=group.tag or "*",
                start="first",
                orderly=is_pop and group.is_ordered,
                rebalance_interval=REBALANCE_S,
                pop=is_pop,
                invisible_time=POP_INVISIBLE_S if is_pop else None,
            ) as inbox,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(_cancel_on, stop, nursery.cancel_scope)
            if is_pop:
                nursery.start_soon(self._assume_lost_responses)
            while (message := await inbox.receive()) is not None:
                history.add(received := self.delivery_of(message.body, message.queue.topic, message.reconsume_times))
                if await self.listen(received.message):
                    history.add(Acknowledging(history.now(), self.name, received.message, group.name))
                    message.ack()
                    history.add(Acknowledged(history.now(), self.name, received.message, group.name, "unknown"))
                else:
                    message.nak(delay=RETRY_DELAY_S)

    async def _assume_lost_responses(self) -> None:
        """The client does not report a lost POP response, whose messages lose an attempt when their time expires."""
        while True:
            await self.context.clock.sleep(POP_INVISIBLE_S / 2)
            self.interrupted()

    async def _run_grpc(self, stop: trio.Event, *, is_push: bool) -> None:
        async with connect(self.context, self.name, self.group.topic) as (client, queues):
            consumer = _GrpcMember(self, client, is_push=is_push)
            firsts = [queue for queue in queues if queue.id == queues[0].id]  # one for each Raft group
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_cancel_on, stop, nursery.cancel_scope)
                for queue in firsts:
                    nursery.start_soon(consumer.send_heartbeats, queue)
                # A push consumer of an ordered group keeps one receive open per queue.
                for queue in queues if is_push and self.group.is_ordered else firsts:
                    nursery.start_soon(consumer.receive_forever, queue)
            for queue in firsts:
                await consumer.terminate(queue)


async def _cancel_on(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


class _GrpcMember(GrpcConsumer):
    """The gRPC side of a `Member`."""

    poll_s = POLL_S

    def __init__(self, member: Member, client: GrpcClient, *, is_push: bool) -> None:
        super().__init__(member.context, client, member.group.name, member.name, is_push=is_push)
        self.tag = member.group.tag or "*"
        client.language = JAVA if member.rng.random() < member.group.java_share else GO
        self._member = member

    def delivery_of(self, message: Any, at: float, hidden_s: float) -> Received:
        received = super().delivery_of(message, at, hidden_s)
        return self._member.delivery_of(message.body, received.topic, received.times)

    async def handle(self, queue: Any, message: Any) -> None:
        system = message.system_properties
        receipt = {
            "group": pb.Resource(name=self._group),
            "topic": message.topic,
            "receipt_handle": system.receipt_handle,
            "message_id": system.message_id,
        }
        if await self._member.listen(number_in(message.body)):
            await super().handle(queue, message)
        elif self._is_push and system.delivery_attempt > self._member.group.retries:
            await self.settle(
                queue, "ForwardMessageToDeadLetterQueue", pb.ForwardMessageToDeadLetterQueueRequest(**receipt)
            )
        else:
            request = pb.ChangeInvisibleDurationRequest(
                **receipt, invisible_duration=pb.Duration(seconds=RETRY_DELAY_S)
            )
            await self.settle(queue, "ChangeInvisibleDuration", request)

    async def terminate(self, queue: Any) -> None:
        """Tell the broker of a clean shutdown. If that fails, the broker takes the shutdown for a crash."""
        request = pb.NotifyClientTerminationRequest(group=pb.Resource(name=self._group))
        with suppress(CallFailed):
            response, *_ = await self._client.call(self._addresses(queue), "NotifyClientTermination", request)
            if response.status.code == pb.Code.OK:
                return
        self.interrupted()
