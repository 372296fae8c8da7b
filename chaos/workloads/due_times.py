"""A workload of delayed messages, some of which are recalled (cancelled) before they are due.

Each delay is given as a duration, as a timestamp, or as one of RocketMQ's predefined delay levels.
"""

from __future__ import annotations

from datetime import UTC, datetime
from random import Random
from typing import ClassVar, Final

import trio

from chaos.history import Recalled, Recalling, Sending
from chaos.workloads.workload import Workload
from quorate.client import Client, SendReceipt
from quorate.errors import RequestRefused, Unavailable

TOPIC: Final = "reminders"
SENDERS: Final = 3
KINDS: Final = ("delay", "delay", "date", "level")
DELAYS_S: Final = (0.002, 0.05, 0.5, 2.0, 2.0, 6.0)
"""The typical message delays, in seconds, from which a producer picks one at random."""
LONGEST_LEVEL_MS: Final = 10_000
"""Delay levels above this are not used, since they would outlast the run."""
RECALLED_SHARE: Final = 0.3


class DueTimes(Workload):
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.consume, "calendar", self.topic)
            client = await nursery.start(self._connected)
            for number in range(SENDERS):
                nursery.start_soon(self._send_forever, client, f"reminder-{number}", nursery)

    async def _connected(self, task_status: trio.TaskStatus[Client]) -> None:
        async with self.context.connect("reminder") as client:
            task_status.started(client)
            await trio.sleep_forever()

    async def _send_forever(self, client: Client, name: str, nursery: trio.Nursery) -> None:
        rng = self.context.rng(name)
        while True:
            await self.context.clock.sleep(rng.expovariate(self.context.rate / SENDERS))
            if self.is_busy:
                await self._send(client, name, rng, nursery)

    async def _send(self, client: Client, name: str, rng: Random, nursery: trio.Nursery) -> None:
        history, message = self.context.history, self.context.history.next_message()
        body = self.body_of(message, rng)
        kind, seconds = rng.choice(KINDS), rng.choice(DELAYS_S) * (0.5 + rng.random())
        level, at = 0, None
        if kind == "level":
            level = rng.choice(
                [n for n, wait_ms in enumerate(self.context.delay_levels, 1) if wait_ms <= LONGEST_LEVEL_MS]
            )
            seconds = self.context.delay_levels[level - 1] / 1000
        elif kind == "date" and self.context.are_wall_clocks_right:
            at = datetime.fromtimestamp(self.context.clock.wall_ms() / 1000 + seconds, UTC)
        delay = None if level or at is not None else seconds
        history.add(Sending(history.now(), name, message, self.topic, due_in=seconds))
        sending = client.send(self.topic, body, delay_level=level, delay=delay, at=at)
        receipt = await self.send(name, message, sending, is_placed=False)
        if receipt is not None and receipt.recall_handle and rng.random() < RECALLED_SHARE:
            nursery.start_soon(self._recall, client, name, message, receipt, rng.random() * seconds * 1.1)

    async def _recall(self, client: Client, name: str, message: int, receipt: SendReceipt, seconds: float) -> None:
        """Wait for `seconds`, then try to recall (cancel) a delayed message, and record the outcome. The message may
        already have been delivered by then."""
        history = self.context.history
        await self.context.clock.sleep(seconds)
        history.add(Recalling(history.now(), name, message))
        try:
            is_recalled = await client.recall(receipt)
        except Unavailable as error:
            history.add(Recalled(history.now(), name, message, "unknown" if error.maybe_done else "refused"))
        except RequestRefused:
            history.add(Recalled(history.now(), name, message, "refused"))
        else:
            history.add(Recalled(history.now(), name, message, "done" if is_recalled else "refused"))
