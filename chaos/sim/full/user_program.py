"""Runs a user's async program against a simulated cluster, for the pytest plugin in `quorate/testing_chaos.py`.

The program has its own machine, which is never killed but is affected by network faults.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random
from typing import Final

import trio
from attrs import evolve

from chaos.sim.full.nemesis import Nemesis
from chaos.sim.full.plan import INITIAL_MEMBERS, FullPlan, draw_plan
from chaos.sim.full.servers import NAMESRV_PORT, ServerSystem
from chaos.sim.full.world import World
from chaos.sim.machines.clock import VirtualTime, collecting_later, run_virtually
from chaos.sim.machines.process import Process
from chaos.sim.randomness import stream
from chaos.sim.scenario import Fault, draw_schedule
from quorate.runtime.simulated import seeded_random, simulated_env

PROGRAM: Final = "test"
KINDS: Final = ("kill", "power", "pause", "partition", "one-way", "reset", "transfer")
SUBNET: Final = "127.9.0"
"""The subnet of the simulated machines.

These are loopback addresses, so a program that accidentally opens a real socket cannot reach another host.
"""
NAMESRV: Final = f"{SUBNET}.{len(INITIAL_MEMBERS) + 1}:{NAMESRV_PORT}"
FIRST_FAULT_SECONDS: Final = 1.0
"""The first fault comes at most this long after the program starts."""
FAULT_INTERVAL_SECONDS: Final = 2.0
FAULT_SECONDS: Final = 120.0
SETTLE_SECONDS: Final = 60.0
PROGRAM_SECONDS_MAX: Final = 600.0


class SimulationFailed(AssertionError):
    """The simulation violated an invariant or timed out. Errors in the user's program do not raise this exception."""


def plan_for_program(seed: int) -> FullPlan:
    """Return the simulation settings for a user's program: three brokers, and no built-in workload.

    The seed determines the quality of the network and the disks.
    """
    return evolve(
        draw_plan(seed),
        kind="cluster",
        spares=0,
        kinds=KINDS,
        workloads=(),
        retention_bytes=0,
        retention_seconds=72 * 3600.0,
        segment_bytes=262_144,
        drift=0.0,
        fault_interval=FAULT_INTERVAL_SECONDS,
        fault_seconds=FAULT_SECONDS,
    )


class _World(World):
    subnet = SUBNET

    def __init__(self, plan: FullPlan, time: VirtualTime, story: list[str]) -> None:
        super().__init__(plan, time)
        self._story = story
        self.leader: Callable[[], str | None] = lambda: None

    def note(self, who: str, what: str) -> None:
        super().note(who, what)
        if who == "!!" or what in ("is killed", "loses power"):
            for name, machine in self.machines.items():
                what = what.replace(f"'{machine.host}'", name)
            leads = " while it leads" if who in self.machines and self.leader() == who else ""
            self._story.append(f"{self.time.now:6.2f} s  {what if who == '!!' else f'{who} {what}{leads}'}")


class _Servers(ServerSystem):
    def __init__(self, world: _World, program: Callable[[], Awaitable[None]]) -> None:
        super().__init__(world, (PROGRAM,))
        self._program = program
        world.leader = self.leader

    async def run_program(self, process: Process) -> None:
        while self.leader() is None:  # noqa: ASYNC110 - the brokers are still starting
            await trio.sleep(0.01)
        simulated_env.set(process.env)
        await self._program()

    async def change_topics(self, kind: str, rng: Random) -> None:
        """Do nothing, since the user's program manages its own topics."""

    async def finish_workload(self) -> None:
        """Do nothing, since the user's program is the only workload."""

    def unsettled(self) -> str | None:
        return self.why_not_converged()

    async def check(self) -> None:
        """Do nothing, since the user's program makes its own assertions."""


class SimulatedCluster:
    """A simulated cluster for one run of a program. The seed determines all its faults."""

    namesrv = NAMESRV
    """The name server address to pass to `connect`."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.story: list[str] = []
        """The faults injected so far, one line each."""
        self._error: BaseException | None = None
        self._world: _World | None = None
        self._system: _Servers | None = None
        self._nemesis: Nemesis | None = None
        self._faults = trio.CancelScope()

    def play(self, program: Callable[[], Awaitable[None]]) -> None:
        """Run the program to its end on virtual time.

        The program's own exceptions propagate. A failure of the simulation raises SimulationFailed or NotDeterministic.
        """

        async def main(time: VirtualTime) -> None:
            self._world = world = _World(plan_for_program(self.seed), time, self.story)
            self._system = _Servers(world, lambda: self._run_program(program))
            with world.checking_boundaries(), world.scope:
                async with trio.open_nursery() as nursery:
                    self._nemesis = Nemesis(world, self._system, nursery)
                    nursery.start_soon(world.watch, world.event_queue.run)
                    for name in world.machines:
                        nursery.start_soon(world.watch, world.keep_running, self._system, name)

        def spins() -> None:
            assert self._world is not None
            self._world.fail("a task is in a busy loop")

        with collecting_later(), seeded_random(self.seed):
            run_virtually(main, self.seed, spins)
        if self._error is not None:
            raise self._error
        assert self._world is not None
        if self._world.violation is not None:
            raise SimulationFailed(self._world.violation)

    async def heal(self) -> None:
        """End all faults, and wait until all brokers have caught up."""
        assert self._world is not None and self._nemesis is not None and self._system is not None, "nothing runs"
        self._faults.cancel()
        await self._nemesis.heal()
        with trio.move_on_at(self._world.time.now + SETTLE_SECONDS):
            await self._world.settle(self._system)
            return
        raise SimulationFailed(f"the brokers have not converged {SETTLE_SECONDS:.0f} s after the last fault")

    async def _run_program(self, program: Callable[[], Awaitable[None]]) -> None:
        world, nemesis = self._world, self._nemesis
        assert world is not None and nemesis is not None
        limit = f"the program did not end within {PROGRAM_SECONDS_MAX:.0f} simulated seconds"
        world.event_queue.call_after(PROGRAM_SECONDS_MAX, lambda: world.fail(limit))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inject, nemesis, self._faults_from(world.time.now))
            try:
                await program()
            except trio.Cancelled:
                raise
            except BaseException as error:  # also what pytest raises to skip a test
                self._error = error
            world.end()

    def _faults_from(self, begin: float) -> list[Fault]:
        """Return this cluster's fault schedule, shifted to start just after the virtual time `begin`.

        The shift ensures that even a short program experiences a fault.
        """
        faults = draw_schedule(plan_for_program(self.seed))
        first = begin + stream(self.seed, "first fault").random() * FIRST_FAULT_SECONDS
        return [evolve(fault, at=fault.at - faults[0].at + first) for fault in faults]

    async def _inject(self, nemesis: Nemesis, faults: list[Fault]) -> None:
        with self._faults:
            await nemesis.run(faults)
