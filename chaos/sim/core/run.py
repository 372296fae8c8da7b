"""The entry points for simulating the Raft core.

`run_scenario` takes an explicit list of faults, and `run_plan` generates the faults from a seed.
"""

from __future__ import annotations

from typing import Any

from chaos.sim.core.coverage import REACHED
from chaos.sim.core.driver import MakeRaft
from chaos.sim.core.phases import run_phases
from chaos.sim.core.plan import Plan, draw_plan
from chaos.sim.core.world import World
from chaos.sim.engine import Engine
from chaos.sim.result import SeedResult
from chaos.sim.scenario import Scenario, draw_schedule
from dledger.core.errors import CoreError
from dledger.core.raft import Raft

TOTALS = (
    "steps",
    "delivered",
    "elections",
    "entries",
    "proposals",
    "acknowledged",
    "cuts",
    "crashes",
    "power_losses",
    "recovered",
    "partitions",
    "transfers",
    "repairs",
    "installs",
    "changes",
    "reads",
    "faults",
)
"""The names of the counters in a run's result.

`repairs` and `installs` are always 0 in this simulator engine. They are listed to keep the JSON output compatible.
"""
SIMPLER: tuple[dict[str, Any], ...] = (
    {"clients": 1},
    {"burst_max": 1},
    {"reads_per_second": 0.0},
    {"spares": 0},
    {"heal_core": False},
    {"preferred": ""},
    {"late": 0.0},
    {"duplicate": 0.0},
    {"drop": 0.0},
    {"drift": 0.0},
    {"bytes_per_second": 0.0},
    {"threaded_writes": False},
    {"tcp": True},
    {"use_commit_hint": False},
    {"segment_bytes": 1 << 20},
    {"body_bytes_max": 64},
    {"proposals_per_second": 3.0},
    {"nodes": 3},
    {"latency": 0.0005},
    {"sync_latency": 0.001},
)
"""Simpler settings to try, one at a time, when minimizing a failing run. The most effective come first."""


def run_plan(plan: Plan, make_raft: MakeRaft = Raft, *, keep_trace: bool = False) -> SeedResult:
    """Run a simulation with the settings in `plan`, and with faults generated from the plan's seed.

    A violated invariant is reported in the result, not raised.
    """
    return run_scenario(Scenario(plan, draw_schedule(plan)), make_raft, keep_trace=keep_trace)


def run_scenario(
    scenario: Scenario, make_raft: MakeRaft = Raft, *, keep_trace: bool = False, until: float | None = None
) -> SeedResult:
    """Run a scenario to its end, or for `until` simulated seconds."""
    plan = scenario.plan
    assert isinstance(plan, Plan)
    world = World(plan, make_raft, keep_trace=keep_trace)
    timeline = world.timeline
    violation = None
    try:
        run_phases(world, scenario.faults, until)
    except (AssertionError, CoreError) as error:
        violation = f"{type(error).__name__}: {error}"
        timeline.note("all", violation)
    counts = {
        **dict.fromkeys(TOTALS, 0),
        **timeline.counts,
        "steps": timeline.steps,
        "delivered": world.connections.delivered,
        "entries": world.properties.committed_index,
        "proposals": world.clients.sent,
        "acknowledged": len(world.clients.acknowledged),
        "faults": sum(timeline.faults_applied.values()),
    }
    return SeedResult(
        engine="core",
        seed=plan.seed,
        violation=violation,
        at_seconds=round(timeline.now, 4),
        plan=plan.describe(),
        trace_hash=timeline.trace_hash,
        counts={name: counts[name] for name in TOTALS},
        reached=dict(timeline.states_reached),
        faults_by_kind=dict(timeline.faults_applied),
        trace=tuple(timeline.trace or ()),
        standing=() if until is None else tuple(world.describe(node) for node in world.nodes.values()),
    )


CORE = Engine(
    name="core",
    draw_plan=draw_plan,
    play=run_scenario,
    totals=TOTALS,
    states=REACHED,
    simpler=SIMPLER,
    shrink_seconds=60.0,
    check=lambda: None,
)
