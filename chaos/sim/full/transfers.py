"""Checks that a planned leadership transfer fails no send, and keeps the order of each connection's sends.

The promise holds only without other faults, so these runs have none, and each transfer ends before the next begins.
Only a leader that freezes during its transfer may lose one-way sends, and it must not hold up later ones.
The races of `pop_races.py` follow the transfers.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle, permutations
from typing import Any, Final

import trio
from attrs import evolve

from broker.cluster.forward_wire import IN_FLIGHT_MAX
from broker.cluster.forwarding import RETRY_INTERVAL_S
from broker.config import BrokerConfig
from broker.consume.pop_waits import WAITING_PER_QUEUE
from broker.pop.service import FORWARDED_WAIT_MS
from chaos.sim.full.pop_races import PopRaces
from chaos.sim.full.programs import connect
from chaos.sim.full.servers import BROKER_PORT, ServerSystem
from chaos.sim.full.world import POLL_SECONDS, World, until
from chaos.sim.machines.process import Process
from chaos.sim.randomness import stream
from chaos.workloads.grpc_client import GrpcClient
from chaos.workloads.pipelines import (
    IDLE_TOPIC,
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
PAUSE: Final = "whose leader pauses"
FREEZE: Final = "whose leader freezes"
REASONS: Final = (OPERATOR, STOP, PRIORITY, TIMEOUT, PAUSE, FREEZE)
CLIENT: Final = "p0"
MARGIN_SECONDS: Final = 0.03
"""How long the load lasts before and after a transfer, so that sends are in flight when it begins and ends."""
PAUSE_SECONDS: Final = 0.15
"""Far below an election timeout, so that followers wait for the former leader."""
BEGIN_SECONDS: Final = 0.5
HANG_SECONDS: Final = 5.0
"""The time limit of a transfer with all its sends."""
SPARSE_SECONDS: Final = 0.015
"""The longest pause between two sends while a transfer waits for its timeout."""
STEP_SECONDS: Final = 0.0002
"""How often the steps of a transfer are observed."""
BURSTS: Final = (0, 300, 1_200)
"""How many sends a connection may write at once when the transfer begins."""
ONEWAY_SHARE: Final = 0.2
FAST_LATENCY: Final = 0.001
PULL_SHARE: Final = 0.1
LONG_POLLS_SHARE: Final = 0.3
"""The share of operators' transfers in which long polls take half of a follower's room for forwarded requests."""


class TransferSystem(ServerSystem):
    """A cluster whose leadership moves while a client pipelines sends to each broker, over remoting and gRPC."""

    operations: tuple[()] = ()

    def __init__(self, world: World) -> None:
        super().__init__(world, (CLIENT,))
        self._rng = stream(world.plan.seed, "transfers")
        self._reasons = cycle(self._rng.sample(REASONS, len(REASONS)))
        self._has_group_address = self._rng.random() < 0.5
        self._slow: list[str] = []
        """The members that report themselves as slow, whatever they measure."""
        self._wanted = 0
        self._done = 0
        self._has_finished = False
        self._is_loading = False
        self._is_sparse = False
        """Whether sends pile up for a long time, so that fewer of them suffice."""
        self.entries = 0
        self.elections = 0

    def broker_config(self, name: str, **settings: Any) -> BrokerConfig:
        address = self._client_address(self._plan.members[0]) if self._has_group_address else None
        return super().broker_config(name, group_address=address, **settings)

    def _client_address(self, name: str) -> str:
        return f"{self._world.machines[name].host}:{BROKER_PORT}"

    def transfer(self, target: str) -> None:
        self._wanted = min(self._wanted + 1, len(REASONS))

    async def run_program(self, process: Process) -> None:
        async with connect(self._world, process, self.namesrv) as client:
            while True:
                try:
                    for topic in (TOPIC, IDLE_TOPIC):
                        await client.admin.create_topic(topic, queues=1)
                    break
                except QuorateError as error:  # no leader has registered yet
                    self._world.note(CLIENT, f"retrying: {error}")
                    await trio.sleep(POLL_SECONDS)
        while not self._has_finished:
            # The end of the fault phase would resume a paused node, so the transfers come after it.
            await until(lambda: not self.is_busy and self._is_calm())
            async with connections(process.env, self._world.logger(CLIENT)) as dial:
                if self._done < self._wanted:
                    await self._check_transfer(process, dial, next(self._reasons))
                    self._done += 1
                else:
                    await PopRaces(self._world, self, dial).run()
                    self._has_finished = True
        await trio.sleep_forever()

    def _is_calm(self) -> bool:
        """Return whether all members are level and connected to each other, and know which of them are slow."""
        return self.why_not_converged() is None and all(
            self.groups[name].connections_to(peer) is not None
            and self.groups[name].is_slow(peer) == (peer in self._slow)
            for name, peer in permutations(self.members(), 2)
        )

    async def _report_slow(self, names: Sequence[str]) -> None:
        """Make these members report themselves as slow, and no other. A real fault would need many seconds of load."""
        self._slow[:] = names
        for name in names:
            driver: Any = self.groups[name]._driver
            driver._health._rule.update = lambda *_, name=name: name in self._slow
        await until(self._is_calm)

    async def _check_transfer(self, process: Process, dial: Dial, reason: str) -> None:
        world, rng, leader = self._world, self._rng, self.leader()
        assert leader is not None
        target, third = rng.sample([name for name in self.members() if name != leader], 2)
        world.note("!!", f"a transfer {reason}, from {leader} to {target}")
        if reason == STOP:
            await self._report_slow([target, third][: rng.randrange(3)])
        pipelines: list[Pipeline] = []
        async with trio.open_nursery() as background:
            with trio.move_on_at(world.time.now + HANG_SECONDS) as limit:
                if reason == FREEZE:
                    await self._freeze_leader(dial, leader, target, third, pipelines)
                else:
                    await self._send_across(process, dial, reason, leader, target, pipelines, background)
                reader = await dial(self._client_address(self.leader() or target))
                # One-way sends have no response to wait for.
                while any(each.stored < each.sent for each in pipelines):
                    await trio.sleep(POLL_SECONDS)
                    self.entries = await read_back(reader, pipelines, self.entries)
            if reason == FREEZE:
                pipelines[0].problems.clear()  # the gap of the sends that the leader has taken with it
            problem = first_problem(pipelines)
            if problem is not None or limit.cancelled_caught:
                hang = f"it hangs for {HANG_SECONDS:g} s; " if limit.cancelled_caught else ""
                world.fail(f"in a transfer {reason}, {hang}{problem or 'no send is lost'}")
            world.machines[leader].resume()
            self._slow.clear()
            if reason == STOP:
                await until(lambda: not self.is_usable(leader))
            background.cancel_scope.cancel()

    async def _freeze_leader(self, dial: Dial, leader: str, target: str, third: str, pipelines: list[Pipeline]) -> None:
        """Freeze the leader while it holds one-way sends of a follower, which forwards nothing else."""
        connection, machines = await dial(self._client_address(third)), self._world.machines
        pipeline = RemotingPipeline(f"connection {self._done} to {third}", connection, has_keys=False)
        pipelines.append(pipeline)
        machines[target].pause(stops=False)
        self.groups[leader].transfer_leadership(target)
        for _ in range(max(BURSTS)):
            pipeline.send(is_oneway=True)
        await until(lambda: self.nodes[leader].broker.forwarder.queued > 0, RETRY_INTERVAL_S)
        machines[leader].pause(stops=False)
        machines[target].resume()

    async def _send_across(
        self,
        process: Process,
        dial: Dial,
        reason: str,
        leader: str,
        target: str,
        pipelines: list[Pipeline],
        background: trio.Nursery,
    ) -> None:
        """Send to every broker before, during and after a transfer, and wait for the responses."""
        world, rng = self._world, self._rng
        async with trio.open_nursery() as load:
            remoting = []
            self._is_loading = True
            for name in (name for name in self.members() if reason != TIMEOUT or name != target):
                host, label = world.machines[name].host, f"{self._done} to {name}"
                connection = await dial(self._client_address(name))
                remoting.append(RemotingPipeline(f"connection {label}", connection, has_keys=rng.random() < 0.5))
                if reason == OPERATOR and name not in (leader, target) and rng.random() < LONG_POLLS_SHARE:
                    await self._send_behind_long_polls(remoting[-1])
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

    async def _send_behind_long_polls(self, pipeline: RemotingPipeline) -> None:
        """Start as many long polls as there may be sends in flight, and check that a send does not wait for them."""
        for number in range(IN_FLIGHT_MAX // 2):
            pipeline.long_poll(f"waiting{number // WAITING_PER_QUEUE}")
        began = self._world.time.now
        pipeline.send()
        await pipeline.wait()
        # On a slow network, the polls take about as long to reach the leader as they wait there.
        if self._plan.latency <= FAST_LATENCY and self._world.time.now - began >= FORWARDED_WAIT_MS / 1000:
            self._world.fail(f"a send of {pipeline.name} waits for long polls")

    async def _load(self, remoting: RemotingPipeline, grpc: GrpcPipeline, calls: trio.Nursery) -> None:
        while self._is_loading:
            remoting.send(is_oneway=self._rng.random() < ONEWAY_SHARE)
            if self._rng.random() < PULL_SHARE:
                remoting.pull()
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
            wait_s = 2 * HANG_SECONDS if self._slow else 0.0  # only a node that may wait names its successor
            background.start_soon(lambda: self.nodes[leader].stop(1.0, wait_s=wait_s))
        else:
            if reason == TIMEOUT:
                self._world.machines[target].pause(stops=False)
                self._is_sparse = True
                await trio.sleep(SPARSE_SECONDS)  # for another send, which the target then lacks
            group.transfer_leadership(target)
        with trio.move_on_at(self._world.time.now + BEGIN_SECONDS) as limit:
            await until(lambda: core.is_transferring or not group.is_ready_leader, STEP_SECONDS)
        if limit.cancelled_caught:
            self._world.fail(f"a transfer {reason} does not begin")
        core._transfers._config = core.config
        if reason == TIMEOUT:  # or the brokers' retry timers would be in step with the transfer's
            await trio.sleep(SPARSE_SECONDS)
        if reason == PAUSE:
            await until(lambda: (transfer := core._transfers.transfer) is None or transfer.is_sent, STEP_SECONDS)
            machine = self._world.machines[leader]
            machine.pause(stops=False)
            self._world.event_queue.call_after(PAUSE_SECONDS, machine.resume)
            await trio.sleep(PAUSE_SECONDS / 2)  # the burst meets requests that have already waited
        for pipeline in pipelines:
            # One-way sends have their own backpressure, which would also pause the sends behind them.
            share, count = self._rng.choice((0.0, ONEWAY_SHARE)), self._rng.choice(BURSTS)
            if reason == PAUSE:
                share, count = 0.0, max(BURSTS)
            for _ in range(count):
                pipeline.send(is_oneway=self._rng.random() < share)
        if reason == TIMEOUT:  # the full load returns just before the transfer times out
            await trio.sleep(0.9 * core.config.election_timeout_min)
            self._is_sparse = False
        await until(lambda: not core.is_transferring and self.leader() is not None, 10 * STEP_SECONDS)
        self.elections = group.term
        if (group.term == term) != (reason == TIMEOUT):
            self._world.fail(f"a transfer {reason} has ended in term {group.term}, and began in term {term}")

    async def change_topics(self, kind: str, rng: object) -> None:
        await trio.lowlevel.checkpoint()

    async def finish_workload(self) -> None:
        await until(lambda: self._has_finished)

    def unsettled(self) -> str | None:
        return self.why_not_converged() if self._has_finished else "a transfer or a request has not ended"

    async def check(self) -> None:
        await trio.lowlevel.checkpoint()
        self.check_logs_equal()
