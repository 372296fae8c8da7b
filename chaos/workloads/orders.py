"""The default workload: producers ("customers") send keyed messages at a fixed rate to one consumer group
("clerks")."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import ClassVar, Final

import trio

from chaos.history import Sending
from chaos.workloads.workload import Workload
from quorate.client import Client

POLL_S: Final = 0.1
TOPIC: Final = "orders"
GROUP: Final = "clerks"
CUSTOMERS: Final = 32
"""The number of sharding keys. Each key has at most one send in flight."""
CLERKS: Final = 2
SEND_SECONDS: Final = 10.0


class Orders(Workload):
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(CLERKS):
                nursery.start_soon(self.receive, f"clerk-{number}")
            async with self.context.connect("shop") as client:
                for number in range(CUSTOMERS):
                    nursery.start_soon(self.order_forever, f"customer-{number}", partial(self._order, client))
                await trio.sleep_forever()

    async def order_forever(self, customer: str, order: Callable[[str, int], Awaitable[None]]) -> None:
        """Send messages at a fixed rate as the producer `customer`. After an outage, send without pauses until back on
        schedule.

        `order(customer, message_number)` must send one message, and return when the outcome of the send is known.
        """
        clock, rng = self.context.clock, self.context.rng(customer)
        pause = CUSTOMERS / self.context.rate
        due = clock.monotonic() + rng.random() * pause
        while True:
            await clock.sleep_until(due)
            due += pause
            if self.is_busy:
                await order(customer, self.context.history.next_message())

    async def _order(self, client: Client, customer: str, message: int) -> None:
        history = self.context.history
        body = self.body_of(message, self.context.rng(customer))
        history.add(Sending(history.now(), customer, message, self.topic, key=customer))
        await self.send(customer, message, client.send(self.topic, body, order_key=customer, timeout=SEND_SECONDS))

    async def receive(self, clerk: str) -> None:
        """Run one consumer until cancelled."""
        await self.consume(clerk, self.topic, GROUP)


class Backlog(Orders):
    """A variant that builds a backlog: consumers start only after producers have stopped."""

    async def receive(self, clerk: str) -> None:
        while self.is_busy:
            await self.context.clock.sleep(POLL_S)
        await super().receive(clerk)
