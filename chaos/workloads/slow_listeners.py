"""A workload of gRPC push consumers whose listeners are so slow that their caches fill, and their receives pause.

The listeners never fail, and stay slow after the faults have ended. Some pauses outlast a receive's deadline, and a few
the broker's wait for evidence that a response has arrived.
"""

from __future__ import annotations

from functools import partial
from typing import Any, ClassVar, Final

import trio

from chaos.history import Sending
from chaos.workloads.grpc_client import GrpcClient
from chaos.workloads.grpc_consumer import GrpcConsumer, connect
from chaos.workloads.mixed import until_done
from chaos.workloads.workload import Workload, WorkloadContext

TOPIC: Final = "slow"
GROUP: Final = "slow-listeners"
MESSAGES_MAX: Final = 10
WATCH_S: Final = 1.0
WORK_S: Final = (0.1, 3.5, 5.0, 8.0)
LONG_WORK_S: Final = 45.0
"""Longer than a broker waits for the next receive of a silent consumer."""
LONG_WORK_SHARE: Final = 0.15
"""The share of consumers whose listener once takes that long."""


class SlowListeners(Workload):
    kind: ClassVar[str] = "slow listeners"
    topics: ClassVar[tuple[str, ...]] = (TOPIC,)

    async def run(self) -> None:
        context, history, rng = self.context, self.context.history, self.context.rng(GROUP)
        async with context.connect("slow-shop") as client, trio.open_nursery() as nursery:
            await until_done(context, partial(client.admin.create_topic, TOPIC, queues=1))
            await until_done(context, partial(client.admin.create_group, GROUP, orderly=rng.random() < 0.3))
            for number in range(rng.choice((1, 2))):
                await nursery.start(self._consume, f"{GROUP}-{number}")
            for _ in range(MESSAGES_MAX):
                await context.clock.sleep(rng.expovariate(context.rate))
                if not self.is_busy:
                    break
                history.add(Sending(history.now(), "slow-shop", number := history.next_message(), TOPIC))
                await self.send("slow-shop", number, client.send(TOPIC, self.body_of(number, rng)))

    async def _consume(self, name: str, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with connect(self.context, name, TOPIC) as (client, queues), trio.open_nursery() as nursery:
            consumer = _SlowConsumer(self.context, client, name)
            nursery.start_soon(consumer.send_heartbeats, queues[0])
            nursery.start_soon(consumer.watch_failures)
            for message in await consumer.receive(queues[0], 1):  # the group starts here
                nursery.start_soon(consumer.handle, queues[0], message)
            task_status.started()
            await consumer.receive_into_cache(queues[0])


class _SlowConsumer(GrpcConsumer):
    """Reports an interruption for every failure that may make a broker doubt that its response has arrived."""

    poll_s = 1

    def __init__(self, context: WorkloadContext, client: GrpcClient, name: str) -> None:
        super().__init__(context, client, GROUP, name, is_push=True)
        assert context.raft_groups is not None
        self._failures = context.raft_groups.failures
        self._rng = context.rng(name)
        # The long pause comes second, because the consumer's start would explain a repeat of its first message.
        self._long_work = [LONG_WORK_S, max(WORK_S)] * (self._rng.random() < LONG_WORK_SHARE)
        self.cache_max = 1 if self._long_work else self._rng.choice((1, 2, 4))
        self._seen: object = None

    async def watch_failures(self) -> None:
        """Report failures also during a pause, because another member may get the repeat."""
        while True:
            self._note_failures()
            await self._clock.sleep(WATCH_S)

    def interrupted(self) -> None:
        """Report nothing: a receipt handle that has expired is the result of a repeat, and does not explain it."""

    def on_response(self) -> None:
        self._note_failures()

    def _note_failures(self) -> None:
        # A frozen node cannot send its PING before the deadline of the receive, although no call need fail.
        if (seen := (self._client.failures, self._failed_receives, self._failures(self._client.host))) != self._seen:
            self._seen = seen
            super().interrupted()

    async def handle(self, queue: Any, message: Any) -> None:
        await self._clock.sleep(self._long_work.pop() if self._long_work else self._rng.choice(WORK_S))
        await super().handle(queue, message)
