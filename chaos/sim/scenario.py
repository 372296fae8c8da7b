"""A simulator scenario: the settings ("plan") and the list of faults that together determine a run.

Both are derived from the seed, and can be saved, edited or shrunk. Each fault has its own random number generator, so
removing one fault does not affect the others.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import ClassVar

from attrs import frozen

from chaos.sim.randomness import stream

LEADER = "leader"


@frozen(kw_only=True)
class RunPlan(ABC):
    """The settings of a simulated run that are needed to generate its faults, replay it and minimize it.

    Each simulator engine (Raft core only, or whole brokers) has its own subclass.
    """

    engine: ClassVar[str]
    retired: ClassVar[frozenset[str]] = frozenset()
    """The names of obsolete settings and fault kinds. Old scenario files may still contain them, and they are
    ignored."""
    seed: int
    fault_interval: float
    fault_seconds: float
    """The virtual time at which fault injection ends."""
    kinds: tuple[str, ...]
    """The kinds of fault that may happen in this run. Each seed selects a random subset of all kinds."""

    @property
    @abstractmethod
    def targets(self) -> tuple[str, ...]:
        """The names of the nodes that a fault may target."""

    @property
    @abstractmethod
    def weights(self) -> Mapping[str, int]:
        """The relative probability with which each kind of fault is picked when a run's faults are generated."""

    @abstractmethod
    def lengths(self, kind: str) -> tuple[float, ...]:
        """Return the typical durations, in seconds, of a fault of this kind."""

    @abstractmethod
    def describe(self) -> str:
        """Describe the plan in one line."""

    @abstractmethod
    def problem(self) -> str | None:
        """Validate a hand-written plan. Return the error, or None if the plan can run."""


@frozen(kw_only=True)
class Fault:
    """One fault to inject. It starts at the virtual time `at` and lasts about `seconds`.

    `target` is a node name, or "leader" for whichever node is the leader when the fault starts.
    """

    number: int
    at: float
    kind: str
    target: str
    seconds: float

    def __str__(self) -> str:
        return f"{self.at:.3f} s: {self.kind} on {self.target} for {self.seconds:.2f} s (fault {self.number})"


@frozen
class Scenario:
    """A run's settings and faults. `breaks` is the message of the invariant violation that this scenario reproduces, or
    "" if there is none."""

    plan: RunPlan
    faults: tuple[Fault, ...]
    breaks: str = ""


def draw_schedule(plan: RunPlan) -> tuple[Fault, ...]:
    """Generate the random list of faults for a run with the settings `plan`. Half of the faults target the leader,
    because leader failures expose the most bugs."""
    rng = stream(plan.seed, "nemesis")
    names = plan.targets
    kinds = [kind for kind in plan.weights if kind in plan.kinds]
    weights = [plan.weights[kind] for kind in kinds]
    faults: list[Fault] = []
    at = 1.0
    while True:
        at += rng.expovariate(1 / plan.fault_interval)
        if at >= plan.fault_seconds:
            return tuple(faults)
        kind = rng.choices(kinds, weights)[0]
        target = LEADER if rng.random() < 0.5 else rng.choice(names)
        seconds = rng.choice(plan.lengths(kind)) * (0.5 + rng.random())
        faults.append(Fault(number=len(faults), at=round(at, 4), kind=kind, target=target, seconds=round(seconds, 3)))
