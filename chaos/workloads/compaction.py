"""A workload that makes compaction work hard: a few old messages must stay among many finished ones. Simulator only.

1. Under faults, a busy work queue has a long task in flight. A backlog grows, with delayed messages and an open
   transaction, and so does a sparse topic with a long retention. Another topic is purged, deleted and created again.
2. The faults end. Every disk must come within its bound, although the old messages are still there.
3. The old messages are consumed.

With the feature "rolling", nothing stays for longer than `ROLLING_S` during the faults, so trims reach retained files.
With "stray commits", a client commits offsets beyond the end of the work queue, which must change nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import ClassVar, Final

import trio

from chaos.history import Acknowledged, Acknowledging, Ended, LogSeen, Received, Sending, Sent, Settled
from chaos.workloads.mixed import POLL_S, read_lag, until_done
from chaos.workloads.workload import REBALANCE_S, Workload, WorkloadContext, number_in
from quorate.consumer import ReceivedMessage
from quorate.errors import QuorateError, RequestRefused, SendFailed

TASKS: Final = "tasks"
BACKLOG: Final = "backlog"
AUDIT: Final = "audit"
SCRATCH: Final = "scratch"
GROUPS: Final = {"workers": TASKS, "latecomers": BACKLOG, "auditors": AUDIT}
ATTRIBUTES: Final = {
    TASKS: {"work.queue": "true"},
    BACKLOG: {"hold.unread": "true"},
    AUDIT: {"reserve.time": "1000"},
    SCRATCH: {"reserve.time": "1000"},
}
ROLLING: Final = "rolling"
ROLLING_S: Final = 8.0
STRAY_COMMITS: Final = "stray commits"
UNATTENDED_S: Final = 2.0
"""How late the workers start among stray commits. A waiting pop takes each task before a commit can skip it."""
DELAY_S: Final = 25.0
SHORTEN_S: Final = 40.0
"""How long a disk may exceed its bound: a scan, the deduplication window, a decision, and two checkpoints."""
SIZES: Final = {TASKS: 32_000, BACKLOG: 8_000, AUDIT: 2_000, SCRATCH: 8_000}
"""The largest body in each topic."""
WEIGHTS: Final = {TASKS: 8, BACKLOG: 2, AUDIT: 1, SCRATCH: 2}
SENDS_PER_S: Final = 10.0
DELAYED_SHARE: Final = 0.1
CLEAR_S: Final = 4.0
LONG: Final = b"long"


class Compaction(Workload):
    kind: ClassVar[str] = "compaction"
    topics: ClassVar[tuple[str, ...]] = tuple(ATTRIBUTES)

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        assert context.raft_groups is not None
        self._raft_groups, self._is_rolling = context.raft_groups, ROLLING in context.policies.features
        self._history, self._clock, self._rng = context.history, context.clock, context.rng("compaction")
        self._delay_s = ROLLING_S / 2 if self._is_rolling else DELAY_S
        self._is_released = False
        self._sent_at: dict[int, float] = {}
        self._running: list[int] = []
        """The long tasks in progress. A send that was repeated after the deduplication window runs twice."""

    async def run(self) -> None:
        async with self.context.connect("operator") as self._client, trio.open_nursery() as self._nursery:
            self._admin = self._client.admin
            for topic in ATTRIBUTES:
                await self._create(topic)
            for group, topic in GROUPS.items():
                await until_done(self.context, partial(self._admin.create_group, group, topics=[topic]))
                self._nursery.start_soon(self._consume, group)
            self._nursery.start_soon(self._renew, self._transact)
            self._nursery.start_soon(self._renew, self._send_long_task)
            if STRAY_COMMITS in self.context.policies.features:
                self._nursery.start_soon(self._commit_stray_offsets)
            await self._work_under_faults()
            while await until_done(self.context, partial(read_lag, self._admin, "workers")) > len(self._running):
                await self._clock.sleep(POLL_S)
            self._history.add(Settled(self._history.now(), "operator", True))
            while excess := self._raft_groups.excess_bytes():
                self._history.add(LogSeen(self._history.now(), "operator", excess))
                await self._clock.sleep(POLL_S)
            self._is_released = True
            self._history.add(Ended(self._history.now(), "operator"))

    async def _work_under_faults(self) -> None:
        weights = {**WEIGHTS, AUDIT: 0} if self._is_rolling else WEIGHTS
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._clear_scratch)
            while self.is_busy:
                nursery.start_soon(self._send, self._rng.choices(list(weights), list(weights.values()))[0])
                await self._clock.sleep(self._rng.expovariate(SENDS_PER_S))

    async def _grow_old(self, since: float) -> None:
        """Wait until something that began at the time `since` may end."""
        while not self._is_released:
            if self._is_rolling and self.is_busy and self._history.now() > since + ROLLING_S:
                return
            await self._clock.sleep(POLL_S)

    async def _renew(self, begin: Callable[[], Awaitable[None]]) -> None:
        """Begin something that grows old, and again whenever it has ended."""
        while not self._is_released:
            self._nursery.start_soon(begin)
            await self._grow_old(self._history.now())

    # Producers

    def _begin(self, topic: str, mark: bytes = b"") -> tuple[int, bytes]:
        """Return the number and the body of a new message. Random content shows a read from the wrong place."""
        number = self._history.next_message()
        self._sent_at[number] = self._history.now()
        self._history.add(Sending(self._history.now(), "operator", number, topic))
        return number, self.body_of(number, self._rng) + self._rng.randbytes(self._rng.randrange(SIZES[topic])) + mark

    async def _send(self, topic: str, mark: bytes = b"") -> bool:
        number, body = self._begin(topic, mark)
        delay = self._delay_s if topic == BACKLOG and self._rng.random() < DELAYED_SHARE else None
        sending = self._client.send(topic, body, delay=delay)
        return await self.send("operator", number, sending, is_placed=False) is not None

    async def _send_long_task(self) -> None:
        while not await self._send(TASKS, LONG):
            await self._clock.sleep(POLL_S)

    async def _transact(self) -> None:
        number, body = self._begin(BACKLOG)
        decision: bool | None = None
        producer = self._client.transaction_producer(f"shop-{number}", lambda _half: decision)
        try:
            with suppress(RequestRefused):  # a check-back resolves it
                async with producer.transaction(BACKLOG, body):
                    self._history.add(Sent(self._history.now(), "operator", number, "done"))
                    await self._grow_old(self._history.now())
                    decision = True
        except SendFailed:
            decision = False
            self._history.add(Sent(self._history.now(), "operator", number, "refused"))

    # Consumers

    async def _consume(self, group: str) -> None:
        topic = GROUPS[group]
        if topic != TASKS:
            await self._grow_old(self._history.now())
        elif STRAY_COMMITS in self.context.policies.features:
            await self._clock.sleep(UNATTENDED_S)
        async with (
            self.context.connect(group) as client,
            client.subscribe(
                topic, group=group, start="first", pop=topic == TASKS, rebalance_interval=REBALANCE_S
            ) as inbox,
            trio.open_nursery() as nursery,
        ):
            while (message := await inbox.receive()) is not None:
                nursery.start_soon(self._handle, group, message)

    async def _handle(self, group: str, message: ReceivedMessage) -> None:
        history, number = self._history, number_in(message.body)
        history.add(Received(history.now(), group, number, group, message.queue.topic, -1, -1, message.reconsume_times))
        if GROUPS[group] != TASKS:
            await self._grow_old(self._sent_at[number])
        elif message.body.endswith(LONG):
            self._running.append(number)
            await self._grow_old(self._sent_at[number])
            self._running.remove(number)
        history.add(Acknowledging(history.now(), group, number, group))
        message.ack()
        history.add(Acknowledged(history.now(), group, number, group, "unknown"))

    async def _commit_stray_offsets(self) -> None:
        queues = (await until_done(self.context, partial(self._admin.route, TASKS))).readable
        consumer = self._client.pull_consumer("workers")
        while not self._is_released:
            with suppress(QuorateError):
                await consumer.commit(self._rng.choice(queues), 1 << 40)
            await self._clock.sleep(POLL_S)

    # The operator

    async def _create(self, topic: str) -> None:
        await until_done(self.context, partial(self._admin.create_topic, topic, queues=2, attributes=ATTRIBUTES[topic]))

    async def _clear_scratch(self) -> None:
        while self.is_busy:
            await self._clock.sleep(self._rng.uniform(0, 2 * CLEAR_S))
            if self._rng.random() < 0.5:
                await until_done(self.context, partial(self._admin.purge_topic, SCRATCH))
            else:
                await until_done(self.context, partial(self._admin.delete_topic, SCRATCH))
                await self._create(SCRATCH)
