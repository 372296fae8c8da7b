"""A workload of gRPC clients: a producer of FIFO messages, ordered push consumers, and unordered simple consumers.

The clients follow the stock ones: they do not refresh a route after an error, try a send three times without a pause,
repeat a failed receive with the same attempt id, and repeat a failed acknowledgement every second. They open no
Telemetry stream, which is the state of the Go and Python clients after a failover.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, ClassVar, Final

import trio

from chaos.history import Acknowledged, Acknowledging, Outcome, Received, Sending, Sent
from chaos.workloads.grpc_client import TIMEOUT_S, CallFailed, GrpcClient, addresses_of
from chaos.workloads.orders import CUSTOMERS, Orders
from chaos.workloads.workload import WorkloadContext, number_in
from quorate.admin import Admin
from quorate.grpc import messages as pb
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.message import java_hash
from quorate.remoting.pool import parse_address

TOPIC: Final = "grpc-orders"
ORDERED_GROUP: Final = "grpc-clerks"
GROUP: Final = "grpc-auditors"
QUEUES: Final = 4
CONSUMERS: Final = 2
"""The number of consumers in each group."""
SEND_ATTEMPTS: Final = 3
BATCH_SIZE: Final = 32
POLL_S: Final = 5
INVISIBLE_S: Final = 10
"""The invisible time of simple consumers, which is the shortest allowed. Push consumers get at least as much."""
RETRY_S: Final = 1.0
HEARTBEAT_S: Final = 10.0


class GrpcOrders(Orders):
    kind: ClassVar[str] = "grpc"
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        assert context.access_point is not None, "this workload runs only on real processes"
        self._access_point = context.access_point

    @classmethod
    async def prepare(cls, admin: Admin) -> None:
        await admin.create_topic(TOPIC, queues=QUEUES, message_type="fifo")
        await admin.create_group(ORDERED_GROUP, orderly=True)
        await admin.create_group(GROUP)

    async def run(self) -> None:
        async with self._connect("grpc-shop") as (client, queues), trio.open_nursery() as nursery:
            for number in range(CONSUMERS):
                for group in (ORDERED_GROUP, GROUP):
                    nursery.start_soon(self._consume, group, f"{group}-{number}")
            for number in range(CUSTOMERS):
                nursery.start_soon(self.order_forever, f"grpc-customer-{number}", partial(self._send, client, queues))

    @asynccontextmanager
    async def _connect(self, name: str) -> AsyncIterator[tuple[GrpcClient, Sequence[Any]]]:
        """Start a client, and yield it with the topic's queues, which it gets once from the name servers."""
        env, namesrv, credentials = self._access_point
        async with trio.open_nursery() as nursery:
            client = GrpcClient(env, credentials, name, nursery)
            endpoints = [parse_address(address) for address in namesrv]
            request = pb.QueryRouteRequest(topic=pb.Resource(name=TOPIC))
            while True:
                with suppress(CallFailed):
                    route, *_ = await client.call(endpoints, "QueryRoute", request)
                    if route.status.code == pb.Code.OK:
                        break
                await env.clock.sleep(RETRY_S)
            yield client, route.message_queues

    async def _send(self, client: GrpcClient, queues: Sequence[Any], customer: str, number: int) -> None:
        history = self.context.history
        system = pb.SystemProperties(
            message_id=f"{number:034X}",
            message_type=pb.MessageType.FIFO,
            message_group=customer,
            body_encoding=pb.Encoding.IDENTITY,
        )
        body = self.body_of(number, self.context.rng(customer))
        message = pb.Message(topic=pb.Resource(name=TOPIC), system_properties=system, body=body)
        # The response names no queue, so the checkers get the one that the broker's documented hash must choose.
        queue = queues[java_hash(customer) % len(queues)]
        history.add(Sending(history.now(), customer, number, TOPIC, key=customer))
        for _ in range(SEND_ATTEMPTS):
            with suppress(CallFailed):
                sent, *_ = await client.call(
                    addresses_of(queue), "SendMessage", pb.SendMessageRequest(messages=[message])
                )
                if sent.status.code == pb.Code.OK:
                    history.add(Sent(history.now(), customer, number, "done", queue.id, sent.entries[0].offset))
                    return
        history.add(Sent(history.now(), customer, number, "unknown"))

    async def _consume(self, group: str, name: str) -> None:
        async with self._connect(name) as (client, queues), trio.open_nursery() as nursery:
            consumer = _Consumer(self.context, client, group, name)
            nursery.start_soon(consumer.send_heartbeats, queues[0])
            # A push consumer of an ordered group keeps one receive open per queue.
            for queue in queues if group == ORDERED_GROUP else queues[:1]:
                nursery.start_soon(consumer.receive_forever, queue)


class _Consumer:
    """A push consumer if its group is the ordered one, and a simple consumer otherwise."""

    def __init__(self, context: WorkloadContext, client: GrpcClient, group: str, name: str) -> None:
        self._clock = context.clock
        self._history = context.history
        self._client = client
        self._group = group
        self._name = name
        self._is_push = group == ORDERED_GROUP

    async def send_heartbeats(self, queue: Any) -> None:
        """Send heartbeats to the brokers of the `pb.MessageQueue` until cancelled."""
        kind = pb.ClientType.PUSH_CONSUMER if self._is_push else pb.ClientType.SIMPLE_CONSUMER
        request = pb.HeartbeatRequest(group=pb.Resource(name=self._group), client_type=kind)
        while True:
            with suppress(CallFailed):
                await self._client.call(addresses_of(queue), "Heartbeat", request)
            await self._clock.sleep(HEARTBEAT_S)

    async def receive_forever(self, queue: Any) -> None:
        """Receive from the `pb.MessageQueue` and acknowledge each message, until cancelled."""
        while True:
            messages = await self._receive(queue)
            if self._is_push:
                for message in messages:
                    await self._acknowledge(queue, message)
            else:
                async with trio.open_nursery() as nursery:
                    for message in messages:
                        nursery.start_soon(self._acknowledge, queue, message)

    async def _receive(self, queue: Any) -> list[Any]:
        """Repeat one receive until a broker serves it. Record its messages in the history, and return them."""
        history = self._history
        asked_at = history.now()
        request = pb.ReceiveMessageRequest(
            group=pb.Resource(name=self._group),
            message_queue=queue,
            filter_expression=pb.FilterExpression(type=pb.FilterType.TAG, expression="*"),
            batch_size=BATCH_SIZE,
            long_polling_timeout=pb.Duration(seconds=POLL_S),
            auto_renew=self._is_push,
            attempt_id=f"{self._name}/{queue.id}/{asked_at}" if self._is_push else None,
            invisible_duration=None if self._is_push else pb.Duration(seconds=INVISIBLE_S),
        )
        while True:
            with suppress(CallFailed):
                responses = await self._client.call(addresses_of(queue), "ReceiveMessage", request, POLL_S + TIMEOUT_S)
                if any(each.status.code in (pb.Code.OK, pb.Code.MESSAGE_NOT_FOUND) for each in responses):
                    break
            await self._clock.sleep(RETRY_S)
        messages = [each.message for each in responses if each.HasField("message")]
        now = history.now()
        hidden_s = max(0.0, INVISIBLE_S - (now - asked_at))
        for message in messages:
            system = message.system_properties
            times = system.delivery_attempt - 1
            # An unordered redelivery has the queue and offset of its copy in the retry topic.
            topic = RETRY_TOPIC_PREFIX + self._group if times and not self._is_push else TOPIC
            place = topic, system.queue_id, system.queue_offset
            history.add(Received(now, self._name, number_in(message.body), self._group, *place, times, hidden_s))
        return messages

    async def _acknowledge(self, queue: Any, message: Any) -> None:
        history, number, system = self._history, number_in(message.body), message.system_properties
        entry = pb.AckMessageEntry(message_id=system.message_id, receipt_handle=system.receipt_handle)
        request = pb.AckMessageRequest(group=pb.Resource(name=self._group), topic=message.topic, entries=[entry])
        history.add(Acknowledging(history.now(), self._name, number, self._group))
        if_expired: Outcome = "refused"
        while True:
            with suppress(CallFailed):
                response, *_ = await self._client.call(addresses_of(queue), "AckMessage", request)
                if response.status.code in (pb.Code.OK, pb.Code.INVALID_RECEIPT_HANDLE):
                    break
            if_expired = "unknown"  # the failed attempt may have taken effect
            await self._clock.sleep(RETRY_S)
        outcome = "done" if response.status.code == pb.Code.OK else if_expired
        history.add(Acknowledged(history.now(), self._name, number, self._group, outcome))
