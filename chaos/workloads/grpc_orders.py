"""A workload of gRPC clients: a producer of FIFO messages, ordered push consumers, and unordered simple consumers.

As the stock ones do, the producer does not refresh a route after an error, and tries a send three times without a
pause.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, ClassVar, Final

import trio

from chaos.history import Sending, Sent
from chaos.workloads.grpc_client import CallFailed, GrpcClient, addresses_of
from chaos.workloads.grpc_consumer import GrpcConsumer, connect
from chaos.workloads.orders import CUSTOMERS, Orders
from quorate.admin import Admin
from quorate.grpc import messages as pb
from quorate.remoting.message import java_hash

TOPIC: Final = "grpc-orders"
ORDERED_GROUP: Final = "grpc-clerks"
GROUP: Final = "grpc-auditors"
QUEUES: Final = 4
CONSUMERS: Final = 2
"""The number of consumers in each group."""
SEND_ATTEMPTS: Final = 3


class GrpcOrders(Orders):
    kind: ClassVar[str] = "grpc"
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    @classmethod
    async def prepare(cls, admin: Admin, prefix: str = "") -> None:
        await admin.create_topic(prefix + TOPIC, queues=QUEUES, message_type="fifo")
        await admin.create_group(prefix + ORDERED_GROUP, orderly=True)
        await admin.create_group(prefix + GROUP)

    async def run(self) -> None:
        async with connect(self.context, "grpc-shop", self.topic) as (client, queues), trio.open_nursery() as nursery:
            for number in range(CONSUMERS):
                for group in (ORDERED_GROUP, GROUP):
                    nursery.start_soon(self._consume, group, f"{group}-{number}")
            for number in range(CUSTOMERS):
                nursery.start_soon(self.order_forever, f"grpc-customer-{number}", partial(self._send, client, queues))

    async def _send(self, client: GrpcClient, queues: Sequence[Any], customer: str, number: int) -> None:
        history = self.context.history
        system = pb.SystemProperties(
            message_id=f"{number:034X}",
            message_type=pb.MessageType.FIFO,
            message_group=customer,
            body_encoding=pb.Encoding.IDENTITY,
        )
        body = self.body_of(number, self.context.rng(customer))
        message = pb.Message(topic=pb.Resource(name=self.topic), system_properties=system, body=body)
        # The response names no queue, so the checkers get the one that the broker's documented hash must choose.
        queue = queues[java_hash(customer) % len(queues)]
        history.add(Sending(history.now(), customer, number, self.topic, key=customer))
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
        async with connect(self.context, name, self.topic) as (client, queues), trio.open_nursery() as nursery:
            is_push = group == ORDERED_GROUP
            consumer = GrpcConsumer(self.context, client, self.context.prefix + group, name, is_push=is_push)
            nursery.start_soon(consumer.send_heartbeats, queues[0])
            # A push consumer of an ordered group keeps one receive open per queue.
            for queue in queues if is_push else queues[:1]:
                nursery.start_soon(consumer.receive_forever, queue)
