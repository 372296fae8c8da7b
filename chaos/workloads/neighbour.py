"""The user beside the simulator's careless tenant. Every part of its messages is secret, and they have deadlines."""

from __future__ import annotations

from contextlib import suppress
from itertools import cycle
from typing import ClassVar, Final

import trio

from chaos.history import Received, Sending
from chaos.workloads.workload import Workload, number_in
from quorate._consume.pop import acknowledge, pop
from quorate.client import Client
from quorate.errors import QuorateError
from quorate.pull import subscription_of
from quorate.remoting.errors import RemotingError

TOPIC: Final = "payroll"
GROUPS: Final = ("clerks", "auditors")
SECRET: Final = "confidential"
INVISIBLE_S: Final = 1.0
PAUSE_S: Final = 0.1


class Neighbour(Workload):
    kind: ClassVar[str] = "tenant"
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    async def run(self) -> None:
        async with self.context.connect("neighbour") as client, trio.open_nursery() as nursery:
            while True:
                with suppress(QuorateError):  # no leader has registered yet
                    await client.admin.create_topic(TOPIC, queues=1)
                    break
                await self.context.clock.sleep(PAUSE_S)
            nursery.start_soon(self._send_forever, client)
            nursery.start_soon(self._pop_twice, client)
            async with client.subscribe(TOPIC, group=GROUPS[1], start="first", order_by="key", backoff=[600]) as inbox:
                await inbox.run_handler(_fail, order_by="key")

    async def _send_forever(self, client: Client) -> None:
        history, rng = self.context.history, self.context.rng("neighbour")
        for delay in cycle((None, None, 1.0)):
            if self.is_busy:
                number = history.next_message()
                history.add(Sending(history.now(), "neighbour", number, TOPIC, due_in=delay or 0.0, tag=SECRET))
                body, key = self.body_of(number, rng) + SECRET.encode(), None if delay else SECRET
                sending = client.send(
                    TOPIC, body, tag=SECRET, keys=("key", SECRET), properties={"a": SECRET}, order_key=key, delay=delay
                )
                await self.send("neighbour", number, sending, is_placed=False)
            await self.context.clock.sleep(PAUSE_S)

    async def _pop_twice(self, client: Client) -> None:
        """Acknowledge each message only when it has returned."""
        history, group, rng = self.context.history, GROUPS[0], self.context.rng("clerk")
        wanted, invisible_ms = subscription_of(TOPIC, "*", 1), int(1000 * INVISIBLE_S)
        while True:
            await self.context.clock.sleep(PAUSE_S)
            with suppress(QuorateError, RemotingError):
                route = await client.routes.get(TOPIC)
                name = min(route.members)
                address = rng.choice(route.addresses(name))
                popped = await pop(
                    client,
                    address,
                    group,
                    TOPIC,
                    name,
                    wanted,
                    max_messages=32,
                    invisible_ms=invisible_ms,
                    suspend_s=0,
                    attempt_id=None,
                )
                for each in popped:
                    number, times = number_in(each.message.body), each.message.reconsume_times
                    history.add(Received(history.now(), "clerk", number, group, TOPIC, 0, -1, times, INVISIBLE_S))
                if returned := [each for each in popped if each.message.reconsume_times]:
                    await acknowledge(client, group, TOPIC, returned)


async def _fail(_message: object) -> None:
    await trio.lowlevel.checkpoint()
    raise ValueError(SECRET)
