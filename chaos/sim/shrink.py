"""Minimizes a failing run: fewer faults, a shorter duration, fewer clients and simpler settings.

A simplification is kept only if the run still violates the same invariant. Each attempt reruns the whole simulation, so
the number of attempts and their total time are limited.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from attrs import evolve, frozen

from chaos.sim.result import SeedResult
from chaos.sim.scenario import Fault, RunPlan, Scenario

RUNS_MAX = 200


@frozen
class Shrunk:
    """The result of minimizing a failing run: the smallest scenario found that still violates the same invariant."""

    scenario: Scenario
    result: SeedResult
    runs: int


class _Budget(Exception):
    """Raised when shrinking has used up its allowed runs or time."""


class Shrinker:
    """Minimizes one failing simulator run. It stops once `elapsed()`, the seconds spent so far, reaches
    `seconds_max`."""

    def __init__(
        self,
        scenario: Scenario,
        play: Callable[[Scenario], SeedResult],
        simpler: Sequence[dict[str, Any]],
        *,
        seconds_max: float,
        elapsed: Callable[[], float] = lambda: 0.0,
        runs_max: int = RUNS_MAX,
    ) -> None:
        """Prepare to minimize `scenario`.

        `play` runs a scenario and returns its result. `simpler` lists overrides of the run's settings, which the
        shrinker tries one at a time.
        """
        self._plan = scenario.plan
        self._faults = scenario.faults
        self._play = play
        self._simpler = simpler
        self._elapsed = elapsed
        self._runs_max = runs_max
        self._seconds_max = seconds_max
        self._runs = 0
        self._best: SeedResult | None = None

    def shrink(self) -> Shrunk | None:
        """Return the smallest failing scenario found, or None if the original does not fail."""
        self._best = self._play(Scenario(self._plan, self._faults))
        self._runs = 1
        if self._best.ok:
            return None
        wanted = self._best.violation_class
        try:
            self._cut_time(wanted)
            self._drop_faults(wanted)
            self._simplify(wanted)
            self._cut_time(wanted)
            self._drop_faults(wanted)
            self._round_times(wanted)
        except _Budget:
            pass
        return Shrunk(Scenario(self._plan, self._faults, self._best.violation or ""), self._best, self._runs)

    def _fails(self, plan: RunPlan, faults: Sequence[Fault], wanted: str) -> bool:
        """Run a candidate scenario, and return whether it fails in the same way as the original.

        `wanted` is the original failure's `violation_class`. If the candidate fails that way, it becomes the best
        scenario so far.
        """
        if self._runs >= self._runs_max or self._elapsed() >= self._seconds_max:
            raise _Budget
        self._runs += 1
        result = self._play(Scenario(plan, tuple(faults)))
        if result.violation_class != wanted:
            return False
        self._plan, self._faults, self._best = plan, tuple(faults), result
        return True

    def _cut_time(self, wanted: str) -> None:
        """Try to reproduce the failure `wanted` with a shorter fault-injection phase.

        If the failure came during that phase, end the phase just after the failure. Otherwise, try 25, 50 and 75 % of
        the phase's length.
        """
        assert self._best is not None
        at, end = self._best.at_seconds, self._plan.fault_seconds
        if at < end:
            faults = [fault for fault in self._faults if fault.at <= at]
            self._fails(evolve(self._plan, fault_seconds=round(at + 0.001, 3)), faults, wanted)
            return
        for share in (0.25, 0.5, 0.75):
            faults = [fault for fault in self._faults if fault.at < end * share]
            if self._fails(evolve(self._plan, fault_seconds=round(end * share, 3)), faults, wanted):
                return

    def _drop_faults(self, wanted: str) -> None:
        """Remove the faults that are not needed to reproduce the failure `wanted`.

        Tries to remove large groups of faults first, then smaller ones (delta debugging, Zeller and Hildebrandt, 2002).
        """
        parts = 2
        while self._faults:
            faults = self._faults
            size = max(1, len(faults) // parts)
            for start in range(0, len(faults), size):
                if self._fails(self._plan, faults[:start] + faults[start + size :], wanted):
                    parts = max(2, parts - 1)
                    break
            else:
                if size == 1:
                    return
                parts = min(parts * 2, len(faults))

    def _simplify(self, wanted: str) -> None:
        for change in self._simpler:
            plan = evolve(self._plan, **change)
            if plan != self._plan:
                self._fails(plan, self._faults, wanted)

    def _round_times(self, wanted: str) -> None:
        """Round the fault times to make the scenario easier to read."""
        for digits in (0, 1, 2):
            faults = [evolve(fault, at=round(fault.at, digits)) for fault in self._faults]
            if self._fails(self._plan, faults, wanted):
                return
