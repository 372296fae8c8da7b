"""The common interface of the simulator's two engines.

- "core" runs only the Raft algorithm, against models of its event loop, disk and network. It is fast enough for many
  seeds.
- "full" runs the real servers and clients on simulated machines.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from attrs import frozen

from chaos.sim.result import SeedResult
from chaos.sim.scenario import RunPlan, Scenario, draw_schedule


class Play(Protocol):
    """A function that runs a scenario to its end, or for `until` simulated seconds.

    The result is the same on every host. A violated invariant is reported in the result, not raised.
    """

    def __call__(self, scenario: Scenario, *, keep_trace: bool = False, until: float | None = None) -> SeedResult: ...


@frozen(kw_only=True)
class Engine:
    """Holds the functions and settings that the `chaos` commands need to run one simulator engine, "core" or "full"."""

    name: str
    draw_plan: Callable[[int], RunPlan]
    play: Play
    totals: tuple[str, ...]
    """The names of the counters that are summed over all seeds."""
    states: tuple[str, ...] = ()
    """The names of the rare situations that are counted to measure coverage."""
    simpler: tuple[dict[str, Any], ...]
    """Simpler settings to try, one at a time, when minimizing a failing run. The most effective come first."""
    shrink_seconds: float
    check: Callable[[], None]
    """Raises NotDeterministic if runs are not reproducible on this host."""

    def draw(self, seed: int) -> Scenario:
        """Generate the simulation settings and the fault schedule for a seed."""
        plan = self.draw_plan(seed)
        return Scenario(plan, draw_schedule(plan))
