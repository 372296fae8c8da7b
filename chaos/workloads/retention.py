"""A workload that fills small disks with a mix of messages that each run draws anew. Simulator only.

1. Under faults, a work queue shares the traffic with some of a held backlog, an ordinary topic and a long-lived one.
   An operator changes the work queue's groups (`task_groups.py`).
2. The faults end, and the backlog is consumed. The cluster must then accept sends again.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random
from typing import ClassVar, Final

import trio

from chaos.history import Ended, Sending
from chaos.workloads import task_groups
from chaos.workloads.mixed import POLL_S, read_lag, until_done
from chaos.workloads.task_groups import FILTERS, TAGS, TASKS, TaskGroups
from chaos.workloads.workload import Workload
from quorate.errors import QuorateError
from quorate.remoting.codes import DLQ_TOPIC_PREFIX

BACKLOG: Final = "invoices"
EVENTS: Final = "events"
ARCHIVE: Final = "archive"
LATECOMERS: Final = "accountants"
TRAFFIC_S: Final = 18.0
RETURN_S: Final = 14.0
"""How long the backlog outlasts the faults, so that a member that returns has to copy it."""
VOLUMES: Final = {
    TASKS: (0.4, 0.6, 1.0, 1.5),
    BACKLOG: (0.2, 0.25, 0.3, 0.35, 0.9),
    EVENTS: (0.3, 0.6, 0.8, 1.0),
    ARCHIVE: (0.05, 0.05, 0.3),
}
"""How much each topic may get in a run, as shares of a disk."""
FLOOD: Final = "flood"
PURGES_AT_END: Final = "purge at the end"
"""The operator frees the disks after the faults, because they delete nothing by themselves."""
FEATURES: Final = {
    BACKLOG: 0.55,  # the topic gets traffic, as the work queue always does
    EVENTS: 0.6,
    ARCHIVE: 0.25,
    FLOOD: 0.2,  # `events` has `reserve.bytes`, and begins with thousands of tiny messages
    "reserve.bytes": 0.15,  # on `events`
    "reserve.time": 0.15,
    "delays": 0.3,  # on the backlog
    "purge": 0.1,  # of `events`
    "delete": 0.1,
    **task_groups.FEATURES,
}
"""The things that may happen in a run, each with its probability."""
OLD_BACKLOG: Final = "old backlog"
"""The backlog takes a third of a disk early on, among tasks, so a member that was down must copy all of it."""
OLD_BACKLOG_VOLUMES: Final = {**VOLUMES, TASKS: (0.5, 0.7), BACKLOG: (0.35, 0.4)}
HUGE_BACKLOG: Final = "huge backlog"
"""The backlog does not fit on a disk. It is never chosen at random."""
HUGE_BACKLOG_VOLUMES: Final = {**VOLUMES, TASKS: (0.1,), BACKLOG: (1.2,)}
CHOICES: Final = (*FEATURES, PURGES_AT_END, OLD_BACKLOG, HUGE_BACKLOG, *task_groups.SPECIAL_FEATURES)
FLOOD_BATCHES: Final = (24, 40)
BATCH: Final = 250
TINY_RECORD_BYTES: Final = 150
EARLY_SHARE: Final = 0.2
"""The share of `TRAFFIC_S` that an early backlog takes."""
SMALL_SHARE: Final = 0.2
MESSAGES_MIN: Final = 12
"""A topic with little traffic gets smaller messages, so that they are spread over the log."""


class Retention(Workload):
    kind: ClassVar[str] = "retention"
    topics: ClassVar[tuple[str, ...]] = (*VOLUMES, *(DLQ_TOPIC_PREFIX + name for name in task_groups.GROUPS))

    async def run(self) -> None:
        context = self.context
        self._features, self._clock, rng = context.policies.features, context.clock, context.rng("retention")
        choices = OLD_BACKLOG_VOLUMES if OLD_BACKLOG in self._features else VOLUMES
        choices = HUGE_BACKLOG_VOLUMES if HUGE_BACKLOG in self._features else choices
        volumes = {topic: int(rng.choice(shares) * context.policies.disk_bytes) for topic, shares in choices.items()}
        self._flood = rng.randint(*FLOOD_BATCHES) if FLOOD in self._features else 0
        self._attributes = {
            TASKS: task_groups.ATTRIBUTES,
            BACKLOG: {"hold.unread": "true"},
            EVENTS: self._draw_limits(rng, volumes[EVENTS] + self._flood * BATCH * TINY_RECORD_BYTES),
            ARCHIVE: {"reserve.time": "1000"},
        }
        async with context.connect("operator") as self._client, trio.open_nursery() as self._nursery:
            self._admin = admin = self._client.admin
            for topic in VOLUMES:
                await self._create(topic)
            await until_done(context, partial(admin.create_group, LATECOMERS, topics=[BACKLOG]))
            async with trio.open_nursery() as nursery:
                for tag in TAGS if FILTERS in self._features else ("",):
                    groups = TaskGroups(context, admin, tag, lambda: self.is_busy)
                    nursery.start_soon(self._nursery.start, groups.run)
                for topic, nbytes in volumes.items():
                    if topic in (TASKS, *self._features):
                        nursery.start_soon(self._produce, topic, nbytes)
                nursery.start_soon(self._clear_events, rng)
            while self.is_busy:
                await self._clock.sleep(POLL_S)
            await self._free_space()
            context.history.add(Ended(context.history.now(), "operator"))

    def _draw_limits(self, rng: Random, nbytes: int) -> dict[str, str]:
        """Return the attributes of a topic that will get about `nbytes`."""
        limits = {}
        if "reserve.bytes" in self._features or self._flood:
            limits["reserve.bytes"] = str(int(rng.uniform(0.3, 1.0) * nbytes))
        if "reserve.time" in self._features:
            limits["reserve.time"] = f"{rng.uniform(2, TRAFFIC_S) / 3600:.9f}"
        return limits

    async def _create(self, topic: str) -> None:
        queues = 2 if topic in (TASKS, BACKLOG) else 1
        create = partial(self._admin.create_topic, topic, queues=queues, attributes=self._attributes[topic])
        await until_done(self.context, create)

    async def _produce(self, topic: str, nbytes: int) -> None:
        """Send about `nbytes` at an even rate. The backlog may come early, so that it is old for most of the run."""
        rng, segment_bytes = self.context.rng(f"retention/{topic}"), self.context.policies.segment_bytes
        largest = min(nbytes / MESSAGES_MIN, segment_bytes * rng.uniform(0.4, 0.7))
        periods = (EARLY_SHARE,) if OLD_BACKLOG in self._features else (EARLY_SHARE, 0.4, 1.0)
        seconds_per_byte = TRAFFIC_S * (rng.choice(periods) if topic == BACKLOG else 1.0) / max(1, nbytes)
        for _ in range(self._flood if topic == EVENTS else 0):
            with suppress(QuorateError):
                await self._client.send_batch(topic, [b"."] * BATCH)
        due = self._clock.monotonic()
        while nbytes > 0 and self.is_busy:  # one send at a time, because a client repeats a rejected one many times
            size = int(largest ** rng.random() if rng.random() < SMALL_SHARE else largest * rng.uniform(0.5, 1))
            is_delayed = topic == BACKLOG and "delays" in self._features and rng.random() < 0.2
            await self._send(topic, size, rng, rng.uniform(1, TRAFFIC_S) if is_delayed else None)
            nbytes, due = nbytes - size, max(due + size * seconds_per_byte, self._clock.monotonic())
            await self._clock.sleep_until(due)

    async def _send(self, topic: str, size: int, rng: Random, delay: float | None) -> None:
        history, tag = self.context.history, rng.choice(TAGS)
        number = history.next_message()
        history.add(Sending(history.now(), "operator", number, topic, tag=tag))
        sending = self._client.send(topic, self.body_of(number, rng).ljust(size, b"."), tag=tag, delay=delay)
        await self.send("operator", number, sending, is_placed=False)

    async def _clear_events(self, rng: Random) -> None:
        await self._clock.sleep(rng.uniform(0, TRAFFIC_S))
        if "purge" in self._features:
            await until_done(self.context, partial(self._admin.purge_topic, EVENTS))
        elif "delete" in self._features:
            await until_done(self.context, partial(self._admin.delete_topic, EVENTS))
            await self._create(EVENTS)

    async def _free_space(self) -> None:
        await self._clock.sleep(RETURN_S if BACKLOG in self._features else 0.0)
        self._nursery.start_soon(self.consume, LATECOMERS, BACKLOG)
        while await until_done(self.context, partial(read_lag, self._admin, LATECOMERS)):
            await self._clock.sleep(POLL_S)
        for topic in (BACKLOG, EVENTS, ARCHIVE) if PURGES_AT_END in self._features else ():
            await until_done(self.context, partial(self._admin.purge_topic, topic))
