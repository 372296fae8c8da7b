"""A gRPC consumer that behaves like the stock simple and push consumers.

It does not refresh a route after an error, repeats a failed receive, and repeats a failed acknowledgement every second.
It opens no Telemetry stream, which is the state of the Go and Python clients after a failover.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import trio

from chaos.history import Acknowledged, Acknowledging, Interrupted, Outcome, Received
from chaos.workloads.grpc_client import TIMEOUT_S, CallFailed, GrpcClient, TimedOut, addresses_of
from chaos.workloads.workload import WorkloadContext, number_in
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import IN_TIME_S
from quorate.grpc.clients import GO
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.pool import parse_address
from quorate.remoting.pop_info import NORMAL, PopInfo

BATCH_SIZE: Final = 256
POLL_S: Final = 5
INVISIBLE_S: Final = 10
"""The invisible time of simple consumers, which is the shortest allowed. Push consumers get at least as much."""
RETRY_S: Final = 1.0
HEARTBEAT_S: Final = 10.0


@asynccontextmanager
async def connect(context: WorkloadContext, name: str, topic: str) -> AsyncIterator[tuple[GrpcClient, Sequence[Any]]]:
    """Start a client, and yield it with the topic's queues, which it gets once from the name servers."""
    assert context.access_point is not None, "gRPC clients need the cluster's addresses"
    env, namesrv, credentials = context.access_point
    async with trio.open_nursery() as nursery:
        client = GrpcClient(env, credentials, name, nursery)
        endpoints = [parse_address(address) for address in namesrv]
        request = pb.QueryRouteRequest(topic=pb.Resource(name=topic))
        while True:
            with suppress(CallFailed):
                route, *_ = await client.call(endpoints, "QueryRoute", request)
                if route.status.code == pb.Code.OK:
                    break
            await env.clock.sleep(RETRY_S)
        yield client, route.message_queues
        nursery.cancel_scope.cancel()


async def receive_once(client: GrpcClient, address: tuple[str, int], group: str, topic: str, most: int) -> list[Any]:
    """Receive from one node without waiting or repeating, and try to acknowledge the messages. Raises CallFailed."""
    call, resource = partial(client.call, [address]), pb.Resource(name=topic)
    request = pb.ReceiveMessageRequest(
        group=pb.Resource(name=group),
        message_queue=pb.MessageQueue(topic=resource),
        filter_expression=pb.FilterExpression(type=pb.FilterType.TAG, expression="*"),
        batch_size=most,
        long_polling_timeout=pb.Duration(seconds=0),
        invisible_duration=pb.Duration(seconds=INVISIBLE_S),
    )
    first, *rest = await call("ReceiveMessage", request)
    if first.status.code not in (pb.Code.OK, pb.Code.MESSAGE_NOT_FOUND):
        raise CallFailed(first.status.message)
    messages = [each.message for each in rest if each.HasField("message")]
    if entries := [pb.AckMessageEntry(receipt_handle=each.system_properties.receipt_handle) for each in messages]:
        with suppress(CallFailed):
            await call("AckMessage", pb.AckMessageRequest(group=request.group, topic=resource, entries=entries))
    return messages


class GrpcConsumer:
    """One member of a consumer group. It acknowledges every message, unless a subclass overrides `handle`."""

    poll_s = POLL_S
    tag = "*"
    cache_max = 1_024
    """The most unfinished messages of one queue in `receive_into_cache`."""

    def __init__(self, context: WorkloadContext, client: GrpcClient, group: str, name: str, *, is_push: bool) -> None:
        self._clock = context.clock
        self._history = context.history
        self._client = client
        self._group = group
        self._name = name
        self._is_push = is_push
        self._cached = 0
        self._failed_receives = 0
        self._keeps_id_after_errors = context.rng(f"{name}/attempts").random() < 0.5
        """Java 5.0.7 and C# repeat their attempt id only after a timeout, and Go never does."""
        self._preference = context.rng(f"{name}/node").random()

    def _addresses(self, queue: Any) -> list[tuple[str, int]]:
        """Return the addresses of the `pb.MessageQueue`, rotated so that consumers connect to different nodes."""
        addresses = addresses_of(queue)
        first = int(self._preference * len(addresses))
        return addresses[first:] + addresses[:first]

    async def send_heartbeats(self, queue: Any) -> None:
        """Send heartbeats to the brokers of the `pb.MessageQueue` until cancelled."""
        kind = pb.ClientType.PUSH_CONSUMER if self._is_push else pb.ClientType.SIMPLE_CONSUMER
        request = pb.HeartbeatRequest(group=pb.Resource(name=self._group), client_type=kind)
        while True:
            with suppress(CallFailed):
                await self._client.call(self._addresses(queue), "Heartbeat", request)
            await self._clock.sleep(HEARTBEAT_S)

    async def receive_forever(self, queue: Any) -> None:
        """Receive from the `pb.MessageQueue` and handle each message, until cancelled."""
        while True:
            messages = await self.receive(queue, BATCH_SIZE)
            if self._is_push:
                for message in messages:
                    await self.handle(queue, message)
            else:
                async with trio.open_nursery() as nursery:
                    for message in messages:
                        nursery.start_soon(self.handle, queue, message)

    async def receive_into_cache(self, queue: Any) -> None:
        """Like `receive_forever`, but receive while the listeners run, and pause only while the cache is full."""

        async def work(messages: Sequence[Any]) -> None:
            for message in messages:
                await self.handle(queue, message)
                self._cached -= 1

        async with trio.open_nursery() as nursery:
            while True:
                if self._cached >= self.cache_max:
                    await self._clock.sleep(RETRY_S)
                    continue
                messages = await self.receive(queue, min(BATCH_SIZE, self.cache_max - self._cached))
                self._cached += len(messages)
                nursery.start_soon(work, messages)

    async def receive(self, queue: Any, count: int) -> list[Any]:
        """Repeat one receive until a broker serves it. Record its messages in the history, and return them."""
        history = self._history
        asked_at = history.now()
        request = pb.ReceiveMessageRequest(
            group=pb.Resource(name=self._group),
            message_queue=queue,
            filter_expression=pb.FilterExpression(type=pb.FilterType.TAG, expression=self.tag),
            batch_size=count,
            long_polling_timeout=pb.Duration(seconds=self.poll_s),
            auto_renew=self._is_push,
            invisible_duration=None if self._is_push else pb.Duration(seconds=INVISIBLE_S),
        )
        is_same_attempt = False
        while True:
            if self._is_push and not is_same_attempt:
                request.attempt_id = f"{self._name}/{queue.id}/{history.now()}"
            has_timed_out = False
            try:
                timeout, began = self.poll_s + TIMEOUT_S, history.now()
                responses = await self._client.call(self._addresses(queue), "ReceiveMessage", request, timeout)
                if any(each.status.code in (pb.Code.OK, pb.Code.MESSAGE_NOT_FOUND) for each in responses):
                    break
            except CallFailed as error:
                has_timed_out = isinstance(error, TimedOut)
            self._failed_receives += 1
            is_same_attempt = self._client.language != GO and (has_timed_out or self._keeps_id_after_errors)
            if not self._is_push:  # the response may have been lost, and then its messages expire
                self.interrupted()
            await self._clock.sleep(RETRY_S)
        # A node that was frozen may respond just before the deadline. No broker can know that the client still waited.
        self._failed_receives += history.now() > began + timeout - IN_TIME_S
        self.on_response()
        messages = [each.message for each in responses if each.HasField("message")]
        now = history.now()
        for message in messages:
            history.add(self.delivery_of(message, now, max(0.0, INVISIBLE_S - (now - asked_at))))
        return messages

    def on_response(self) -> None:
        """Called when a receive has been served, before its messages are recorded."""

    def delivery_of(self, message: Any, at: float, hidden_s: float) -> Received:
        """Return the event for a received message, which is certain to stay invisible for `hidden_s` more seconds."""
        system = message.system_properties
        times = system.delivery_attempt - 1
        # An unordered redelivery has the queue and offset of its copy in the retry topic, also if it cost no attempt.
        is_copy = PopInfo.parse(system.receipt_handle).kind != NORMAL
        topic = RETRY_TOPIC_PREFIX + self._group if is_copy else message.topic.name
        place = topic, system.queue_id, system.queue_offset
        return Received(at, self._name, number_in(message.body), self._group, *place, times, hidden_s)

    def interrupted(self) -> None:
        self._history.add(Interrupted(self._history.now(), self._name, self._group))

    async def handle(self, queue: Any, message: Any) -> None:
        history, number, system = self._history, number_in(message.body), message.system_properties
        entry = pb.AckMessageEntry(message_id=system.message_id, receipt_handle=system.receipt_handle)
        request = pb.AckMessageRequest(group=pb.Resource(name=self._group), topic=message.topic, entries=[entry])
        history.add(Acknowledging(history.now(), self._name, number, self._group))
        outcome = await self.settle(queue, "AckMessage", request)
        history.add(Acknowledged(history.now(), self._name, number, self._group, outcome))

    async def settle(self, queue: Any, method: str, request: Any) -> Outcome:
        """Repeat a call with a receipt handle until it succeeds or the handle has expired."""
        if_expired: Outcome = "refused"
        while True:
            with suppress(CallFailed):
                response, *_ = await self._client.call(self._addresses(queue), method, request)
                if response.status.code == pb.Code.OK:
                    return "done"
                if response.status.code == pb.Code.INVALID_RECEIPT_HANDLE:
                    self.interrupted()
                    return if_expired
            if_expired = "unknown"  # the failed attempt may have taken effect
            await self._clock.sleep(RETRY_S)
