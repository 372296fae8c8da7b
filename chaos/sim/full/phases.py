"""The phases of a simulation that runs the real servers.

start -> workload under faults -> heal -> settle (no new work) -> check
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from chaos.sim.full.groups import GroupSystem
from chaos.sim.full.nemesis import Nemesis
from chaos.sim.full.sickness import Sickness
from chaos.sim.full.world import Broken, SystemUnderTest, World
from chaos.sim.scenario import Fault

VIRTUAL_SECONDS_MAX = 600.0


async def run_phases(
    world: World, system: SystemUnderTest, faults: Sequence[Fault], until: float | None = None
) -> None:
    """Run a simulation: start the machines, inject `faults` under load, end the faults, and check the final state.

    With `until`, stop at that virtual second. A violated invariant is stored in `world.violation`, not raised.
    """
    event_queue = world.event_queue
    with world.scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.watch, event_queue.run)
            event_queue.call_at(VIRTUAL_SECONDS_MAX, lambda: world.fail("the run does not terminate"))
            if until is not None:
                event_queue.call_at(until, lambda: world.stop_and_describe(system))
            for name in world.machines:
                nursery.start_soon(world.watch, world.keep_running, system, name)
            await world.watch(_play_to_the_end, world, system, faults)


async def _play_to_the_end(world: World, system: SystemUnderTest, faults: Sequence[Fault]) -> None:
    async with trio.open_nursery() as workload:
        workload.start_soon(world.watch, system.run_workload)
        if world.plan.sickness:
            assert isinstance(system, GroupSystem)
            workload.start_soon(world.watch, Sickness(world, system).run)
        nemesis = Nemesis(world, system, workload)
        await nemesis.run(faults)
        await nemesis.heal()
        workload.cancel_scope.cancel()
    world.note("all", "healed")
    await _check_final_state(world, system)
    world.note("all", "checked")
    world.end()


async def _check_final_state(world: World, system: SystemUnderTest) -> None:
    """Let the clients finish, wait until all members have the same committed log, and run the final checks."""
    seconds = world.plan.seconds_to_settle
    try:
        with trio.fail_after(seconds):
            await system.finish_workload()
            await world.settle(system)
        await system.check()
        left = system.leftovers()
        if left is not None:
            raise Broken(left)
    except Broken as error:
        world.fail(str(error))
    except trio.TooSlowError:
        world.fail(f"not converged {seconds:.0f} s after the last fault: {system.unsettled()}")
