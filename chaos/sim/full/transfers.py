"""Checks that a planned leadership transfer fails no send, and keeps the order of each connection's sends.

The promise holds only without other faults, so these runs have none, and each transfer ends before the next begins.
"""

from __future__ import annotations

from itertools import cycle
from typing import Final

import trio
from attrs import evolve

from chaos.sim.full.programs import connect
from chaos.sim.full.servers import BROKER_PORT, ServerSystem
from chaos.sim.full.world import POLL_SECONDS, World
from chaos.sim.machines.process import Process
from chaos.sim.randomness import stream
from chaos.workloads.grpc_client import GrpcClient
from chaos.workloads.pipelines import (
    TOPIC,
    Dial,
    GrpcPipeline,
    Pipeline,
    RemotingPipeline,
    connections,
    first_problem,
    read_back,
)
from quorate import Credentials
from quorate.errors import QuorateError

OPERATOR: Final = "by an operator"
STOP: Final = "by a stop"
PRIORITY: Final = "by a priority"
TIMEOUT: Final = "that times out"
TRANSFERS_MAX: Final = 4
CLIENT: Final = "p0"
MARGIN_SECONDS: Final = 0.03
"""How long the load lasts before and after a transfer."""
SETTLE_SECONDS: Final = 0.3
SPARSE_SECONDS: Final = 0.015
"""The longest pause between two sends while a transfer waits for its timeout."""
BURSTS: Final = (0, 300, 1_200)
"""How many sends a connection may write at once when the transfer begins."""
ONEWAY_SHARE: Final = 0.2


class TransferSystem(ServerSystem):
    """A cluster whose leadership moves while a client pipelines sends to each broker, over remoting and gRPC."""

    operations: tuple[()] = ()

    def __init__(self, world: World) -> None:
        super().__init__(world, (CLIENT,))
        self._rng = stream(world.plan.seed, "transfers")
        self._reasons = cycle(self._rng.sample((OPERATOR, STOP, PRIORITY, TIMEOUT), 4))
        self._wanted = 0
        self._done = 0
        self._is_loading = False
        self._is_sparse = False
        """Whether sends pile up for a long time, so that fewer of them suffice."""
        self.entries = 0
        self.elections = 0

    def transfer(self, target: str) -> None:
        self._wanted = min(self._wanted + 1, TRANSFERS_MAX)

    async def run_program(self, process: Process) -> None:
        async with connect(self._world, process, self.namesrv) as client:
            while True:
                await trio.sleep(SETTLE_SECONDS)
                try:
                    await client.admin.create_topic(TOPIC, queues=1)
                    break
                except QuorateError as error:
                    self._world.note(CLIENT, f"retrying: {error}")
        while True:
            await trio.sleep(SETTLE_SECONDS)
            # The end of the fault phase would resume a paused target, so the transfers come after it.
            if not self._is_busy and self._done < self._wanted and self.why_not_converged() is None:
                await trio.sleep(SETTLE_SECONDS)  # a restarted node connects to its peers
                async with connections(process.env, self._world.logger(CLIENT)) as dial:
                    await self._check_transfer(process, dial, next(self._reasons))
                self._done += 1

    async def _check_transfer(self, process: Process, dial: Dial, reason: str) -> None:
        world, rng, leader = self._world, self._rng, self.leader()
        assert leader is not None
        target = rng.choice([name for name in self.members() if name != leader])
        world.note("!!", f"a transfer {reason}, from {leader} to {target}")
        pipelines: list[Pipeline] = []
        async with trio.open_nursery() as background:
            async with trio.open_nursery() as load:
                remoting = []
                self._is_loading = True
                for name in (name for name in self.members() if reason != TIMEOUT or name != target):
                    host, label = world.machines[name].host, f"{self._done} to {name}"
                    connection = await dial(f"{host}:{BROKER_PORT}")
                    remoting.append(RemotingPipeline(f"connection {label}", connection, has_keys=rng.random() < 0.5))
                    client = GrpcClient(process.env, Credentials(), label, background)
                    grpc = GrpcPipeline(f"gRPC connection {label}", client, (host, BROKER_PORT))
                    pipelines += (remoting[-1], grpc)
                    await grpc.send()
                    load.start_soon(self._load, remoting[-1], grpc, load)
                await trio.sleep(MARGIN_SECONDS)
                await self._hand_over(reason, leader, target, remoting, background)
                await trio.sleep(MARGIN_SECONDS)
                self._is_loading = False
            world.machines[target].resume()
            await trio.sleep(SETTLE_SECONDS)  # one-way sends have no response to wait for
            if reason == STOP:
                await self._until_stopped(leader)
            background.cancel_scope.cancel()
        reader = await dial(f"{world.machines[self.leader() or target].host}:{BROKER_PORT}")
        self.entries = await read_back(reader, pipelines, self.entries)
        if (problem := first_problem(pipelines)) is not None:
            world.fail(f"in a transfer {reason}, {problem}")

    async def _load(self, remoting: RemotingPipeline, grpc: GrpcPipeline, calls: trio.Nursery) -> None:
        while self._is_loading:
            remoting.send(is_oneway=self._rng.random() < ONEWAY_SHARE)
            if self._rng.random() < 0.15:
                calls.start_soon(grpc.send)
            await trio.sleep(self._rng.uniform(0.0001, SPARSE_SECONDS if self._is_sparse else 0.001))
        await remoting.wait()

    async def _hand_over(
        self, reason: str, leader: str, target: str, pipelines: list[RemotingPipeline], background: trio.Nursery
    ) -> None:
        """Begin a transfer, and return once a leader accepts sends again."""
        group = self.groups[leader]
        assert group._driver is not None
        core, term = group._driver.core, group.term
        if reason == PRIORITY:  # as if the target had been restarted half a minute ago
            core._transfers._config = evolve(core.config, priorities={target: 1}, preferred_after=0.0)
        elif reason == STOP:
            background.start_soon(self.nodes[leader].stop, 1.0)
        else:
            if reason == TIMEOUT:
                self._world.machines[target].pause(stops=False)
                self._is_sparse = True
                await trio.sleep(SPARSE_SECONDS)
            group.transfer_leadership(target)
        while group.is_ready_leader and not core.is_transferring:  # noqa: ASYNC110 - no event to wait for
            await trio.sleep(0.0002)
        core._transfers._config = core.config
        if reason == TIMEOUT:  # or the brokers' retry timers would be in step with the transfer's
            await trio.sleep(SPARSE_SECONDS)
        for pipeline in pipelines:
            share = self._rng.choice((0.0, ONEWAY_SHARE))  # one-way sends have their own backpressure
            for _ in range(self._rng.choice(BURSTS)):
                pipeline.send(is_oneway=self._rng.random() < share)
        if reason == TIMEOUT:
            await trio.sleep(0.9 * core.config.election_timeout_min)
            self._is_sparse = False
        while core.is_transferring or self.leader() is None:  # noqa: ASYNC110 - no event to wait for
            await trio.sleep(0.002)
        self.elections = group.term
        if (group.term == term) != (reason == TIMEOUT):
            self._world.fail(f"a transfer {reason} has ended in term {group.term}, and began in term {term}")

    async def _until_stopped(self, name: str) -> None:
        while self.is_usable(name):  # noqa: ASYNC110 - no event to wait for
            await trio.sleep(POLL_SECONDS)

    async def change_topics(self, kind: str, rng: object) -> None:
        await trio.lowlevel.checkpoint()

    async def finish_workload(self) -> None:
        while self._done < self._wanted:  # noqa: ASYNC110 - a program on another machine
            await trio.sleep(POLL_SECONDS)

    def unsettled(self) -> str | None:
        return "a transfer or a send has not ended" if self._done < self._wanted else self.why_not_converged()

    async def check(self) -> None:
        await trio.lowlevel.checkpoint()
        self.check_logs_equal()
