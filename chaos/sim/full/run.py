"""The entry points for simulations that run the real servers.

`run_scenario` takes an explicit list of faults, and `run_plan` generates the faults from a seed.
"""

from __future__ import annotations

from typing import Any, Final

from chaos.sim.engine import Engine
from chaos.sim.full import interruptions
from chaos.sim.full.cluster import ClusterSystem
from chaos.sim.full.deletion_check import DELETED
from chaos.sim.full.groups import GroupSystem
from chaos.sim.full.phases import run_phases
from chaos.sim.full.plan import NAME_LENGTH_MIN, TENANT, FullPlan, draw_plan
from chaos.sim.full.tenant.shared_cluster import TenantSystem
from chaos.sim.full.transfers import TransferSystem
from chaos.sim.full.world import World
from chaos.sim.machines.clock import VirtualTime, collecting_later, probe_scheduler, run_virtually
from chaos.sim.result import SeedResult
from chaos.sim.scenario import Scenario, draw_schedule
from chaos.workloads.catalogue import SIMULATED, WORKLOADS

_SYSTEMS: Final[dict[str, type[GroupSystem | ClusterSystem | TransferSystem]]] = {
    "groups": GroupSystem,
    "cluster": ClusterSystem,
    "transfers": TransferSystem,
}
TOTALS = (
    "delivered",
    "elections",
    "entries",
    "proposals",
    "acknowledged",
    "starts",
    "crashes",
    "power_losses",
    "pauses",
    "partitions",
    "disk_faults",
    "flips",
    "transfers",
    "changes",
    "topic_changes",
    "mistakes",
    "catch_ups",
    "again",
    "early_pops",
    "trims",
    "repairs",
    "installs",
    "compactions",
    "retained_repairs",
    *interruptions.COUNTS,
    *DELETED.values(),
    "index_flips",
    "read_errors",
    "careless_requests",
    "faults",
    *SIMULATED,
)
SIMPLER: Final[tuple[dict[str, Any], ...]] = (
    {"workloads": ()},
    *({"workloads": (name,)} for name in WORKLOADS),
    {"spares": 0},
    {"jitter": 0.0},
    {"cold": 0.0},
    {"drift": 0.0},
    {"retention_bytes": 0},
    {"retention_seconds": 72 * 3600.0},
    {"segment_bytes": 262_144},
    {"record_bytes_max": 64},
    {"topic_letters": NAME_LENGTH_MIN},
    {"group_letters": NAME_LENGTH_MIN},
    {"rate": 10.0},
    {"latency": 0.0005},
    {"sync_seconds": 0.001},
)
"""Simpler settings to try, one at a time, when minimizing a failing run. The most effective come first."""


def run_plan(plan: FullPlan, *, keep_trace: bool = False) -> SeedResult:
    """Run a simulation with the settings in `plan`, and with faults generated from the plan's seed.

    A violated invariant is reported in the result, not raised. Raises NotDeterministic if the installed version of trio
    cannot schedule tasks reproducibly.
    """
    return run_scenario(Scenario(plan, draw_schedule(plan)), keep_trace=keep_trace)


def run_scenario(scenario: Scenario, *, keep_trace: bool = False, until: float | None = None) -> SeedResult:
    """Run a scenario to its end, or for `until` simulated seconds.

    Raises NotDeterministic if the installed version of trio cannot schedule tasks reproducibly.
    """
    plan = scenario.plan
    assert isinstance(plan, FullPlan)
    world: World | None = None
    system: GroupSystem | ClusterSystem | TransferSystem | None = None

    async def main(time: VirtualTime) -> None:
        nonlocal world, system
        world = World(plan, time, keep_trace=keep_trace)
        system = TenantSystem(world) if TENANT in plan.workloads else _SYSTEMS[plan.kind](world)
        with world.checking_boundaries():
            await run_phases(world, system, scenario.faults, until)

    def spins() -> None:
        assert world is not None
        world.fail("a task spins: it is in a busy loop")

    with collecting_later():
        seconds = run_virtually(main, plan.seed, spins)
    assert world is not None and system is not None
    counts = {
        **dict.fromkeys(TOTALS, 0),
        **world.counts,
        "delivered": world.delivered,
        "elections": system.elections,
        "entries": system.entries,
        "proposals": len(system.operations),
        "acknowledged": sum(1 for each in system.operations if each.outcome == "acknowledged"),
        "trims": world.logged["log trimmed"],
        "faults": sum(world.faults_applied.values()),
    }
    return SeedResult(
        engine="full",
        seed=plan.seed,
        violation=None if world.violation is None else f"Broken: {world.violation}",
        at_seconds=round(world.at_seconds or seconds, 4),
        plan=plan.describe(),
        trace_hash=world.trace_hash,
        counts={name: counts[name] for name in TOTALS},
        faults_by_kind=dict(world.faults_applied),
        trace=tuple(world.trace) if keep_trace else (),
        standing=world.standing,
    )


FULL = Engine(
    name="full",
    draw_plan=draw_plan,
    play=run_scenario,
    totals=TOTALS,
    simpler=SIMPLER,
    shrink_seconds=300.0,
    check=probe_scheduler,
)
