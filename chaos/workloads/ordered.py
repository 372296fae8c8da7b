"""A workload of orderly consumers that crash while they hold queue locks, so that others must take over."""

from __future__ import annotations

from typing import ClassVar, Final

import trio

from chaos.history import Acknowledged, Acknowledging, Outcome, Received, Sending
from chaos.workloads.workload import Workload, number_in
from quorate.client import Client

TOPIC: Final = "steps"
GROUP: Final = "builders"
THINGS: Final = 16
"""The number of sharding keys."""
BUILDERS: Final = 3
WORK_S: Final = 0.01
"""The mean time to process a message while the producers run."""
DRAIN_WORK_S: Final = 0.01
"""The same afterwards. It is separate, so that a run with slow consumers still finishes its backlog in time."""
LIFE_S: Final = 12.0
"""The mean lifetime of a consumer."""
AWAY_S: Final = 2.0
REBALANCE_S: Final = 2.0


class Ordered(Workload):
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for number in range(BUILDERS):
                nursery.start_soon(self._build_forever, f"builder-{number}")
            async with self.context.connect("planner") as client:
                for number in range(THINGS):
                    nursery.start_soon(self._plan_forever, client, f"thing-{number}")
                await trio.sleep_forever()

    async def _plan_forever(self, client: Client, thing: str) -> None:
        history, rng = self.context.history, self.context.rng(thing)
        while True:
            await self.context.clock.sleep(rng.expovariate(self.context.rate / THINGS))
            if not self.is_busy:
                continue
            message = history.next_message()
            history.add(Sending(history.now(), thing, message, self.topic, key=thing))
            await self.send(thing, message, client.send(self.topic, self.body_of(message, rng), order_key=thing))

    async def _build_forever(self, place: str) -> None:
        """Repeatedly start a consumer and kill it after a random time. `place` is the prefix of these consumers' names.

        Once the producers have stopped, the last consumer is left running.
        """
        clock, rng, lives = self.context.clock, self.context.rng(place), 0
        while True:
            lives += 1
            with trio.CancelScope() as life:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._build, f"{place}/{lives}")
                    await clock.sleep(rng.expovariate(1 / LIFE_S))
                    while not self.is_busy:
                        await clock.sleep(LIFE_S)
                    life.cancel()
            await clock.sleep(rng.random() * AWAY_S)

    async def _build(self, name: str) -> None:
        history, rng = self.context.history, self.context.rng(name)
        topic, group = self.topic, self.context.prefix + GROUP
        async with (
            self.context.connect(name) as client,
            client.subscribe(topic, group=group, orderly=True, start="first", rebalance_interval=REBALANCE_S) as inbox,
        ):
            async for message in inbox:
                number, queue = number_in(message.body), message.queue.queue_id
                history.add(Received(history.now(), name, number, group, topic, queue, message.queue_offset))
                is_done = False
                try:
                    await self.context.clock.sleep(rng.expovariate(1 / (WORK_S if self.is_busy else DRAIN_WORK_S)))
                    is_done = True
                finally:  # a killed consumer also stops processing
                    history.add(Acknowledging(history.now(), name, number, group))
                    outcome: Outcome = "done" if is_done else "unknown"
                    history.add(Acknowledged(history.now(), name, number, group, outcome))
