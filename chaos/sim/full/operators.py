"""Admin operations under load: recreating and resizing topics, and resizing a consumer group's retry queues."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

import trio

from chaos.sim.full.oracle import Names
from chaos.sim.full.plan import TOPIC_LENGTH_MAX
from chaos.sim.full.programs import QUEUES_MAX
from chaos.sim.full.world import World
from quorate.admin import Admin, SubscriptionGroupConfig
from quorate.errors import QuorateError

GONE_SECONDS: Final = (0.0, 0.3, 2.0)
"""The possible upper bounds, in seconds, of the random pause between deleting a topic and recreating it."""
LATE_SECONDS: Final = 5.0
"""The seconds after which an unanswered admin request is assumed to have taken effect, or to be lost for good."""
PAUSE_SECONDS: Final = 0.2


class Operators:
    """Changes topics and retry queues through admin requests, one change at a time.

    The outcome of a failed request is uncertain: the change may still take effect.
    """

    def __init__(self, world: World, names: Names) -> None:
        self._world = world
        self._names = names
        self._is_changing = False
        self._has_changed = False
        self._is_unsure = False
        self._has_resized_retries = False
        self._do: dict[str, Callable[[Admin, Random], Awaitable[None]]] = {
            "remake": self._remake,
            "resize": self._resize,
            "retry queues": self._resize_retries,
        }

    async def change(self, admin: Admin, kind: str, rng: Random) -> None:
        """Recreate a topic or change a queue count, as `kind` selects, and wait for the outcome.

        Does nothing while another change is in progress.
        """
        if self._is_changing:
            return
        was_unsure, self._is_unsure = self._is_unsure, True
        self._is_changing = self._has_changed = True
        try:
            await self._do[kind](admin, rng)
        except QuorateError as error:
            self._note(f"{kind}: {error}")
        else:
            self._is_unsure = was_unsure
            self._world.counts["topic_changes"] += 1
        finally:
            self._is_changing = False

    def _note(self, what: str) -> None:
        self._world.note("!!", what)

    async def _remake(self, admin: Admin, rng: Random) -> None:
        seconds, queues = rng.choice(GONE_SECONDS) * rng.random(), rng.randint(1, QUEUES_MAX)
        self._note(f"deleting a topic, to recreate it after {seconds:.2f} s with {queues} queues")
        await admin.delete_topic(self._names.remade)
        await trio.sleep(seconds)  # part of the fault: clients use the missing topic meanwhile
        await admin.create_topic(self._names.remade, queues=queues)

    async def _resize(self, admin: Admin, rng: Random) -> None:
        topic, queues = rng.choice((self._names.topic, self._names.remade)), rng.randint(1, QUEUES_MAX)
        self._note(f"resizing {topic:.20} to {queues} queues")
        await admin.create_topic(topic, queues=queues)

    async def _resize_retries(self, admin: Admin, rng: Random) -> None:
        queues = rng.randint(1, QUEUES_MAX)
        if rng.random() < 0.7:
            self._note(f"giving the group {queues} retry queues")
            await admin.create_group(SubscriptionGroupConfig(group_name=self._names.group, retry_queue_nums=queues))
        else:
            self._note(f"resizing the retry topic to {queues} queues")
            self._has_resized_retries = True
            await admin.create_topic(self._names.retry, queues=queues)

    async def restore(self, admin: Admin) -> None:
        """Restore every queue that the test removed by shrinking a topic, so that its messages can be consumed."""
        if not self._has_changed:
            return
        if self._is_unsure:
            # An unanswered request may still shrink a topic, and no client can observe that it is lost.
            await trio.sleep(LATE_SECONDS)
        group = SubscriptionGroupConfig(group_name=self._names.group, retry_queue_nums=QUEUES_MAX)
        await self._retry(lambda: admin.create_group(group))
        topics = [self._names.topic, self._names.remade]
        if self._has_resized_retries and len(self._names.retry) <= TOPIC_LENGTH_MAX:
            topics.append(self._names.retry)
        for topic in topics:
            await self._retry(lambda topic=topic: admin.create_topic(topic, queues=QUEUES_MAX))  # type: ignore[misc]

    async def _retry(self, change: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                return await change()
            except QuorateError as error:
                self._note(f"retrying: {error}")
                await trio.sleep(PAUSE_SECONDS)  # a request can fail without taking any virtual time
