"""Lists the bugs that the self-test injects, and searches for simulator seeds that expose them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from attrs import frozen

from chaos.selftest import (
    brokers,
    compaction,
    cores,
    deliveries,
    handlers,
    ledger,
    pops,
    retention,
    tenants,
    transactions,
    transfers,
)
from chaos.selftest.injection import InjectedBug, violation
from dledger.core.raft import Raft
from quorate.runtime.clock import Stopwatch

NEXT_SEEDS: Final = 8
"""How many consecutive seeds to try for each injected bug.

The search starts at a seed that is known to expose the bug. More are tried because a code change can make that seed
miss the bug.
"""
ANEW_SEEDS: Final = 100


@frozen(kw_only=True)
class Bug:
    """One bug that the self-test injects, and how to run the simulator to find it."""

    name: str
    what: str
    engine: str
    first: int
    """The first seed that is known to find the bug."""
    run: Callable[..., str | None]
    """A function that simulates one seed with the bug injected, and returns the violated invariant or None.

    By default it uses settings that are tuned to expose the bug. With `is_drawn=True`, it uses the seed's random
    settings.
    """


@frozen(kw_only=True)
class Found:
    """The result of running the simulator with one injected bug.

    `seed` is the seed that exposed the bug, or None if no seed did.
    """

    name: str
    engine: str
    seed: int | None = None
    violation: str = ""
    runs: int
    seconds: float


def _description(bug: object) -> str:
    """Return the docstring of an injected bug on one line, without the leading "Injected bug:"."""
    return " ".join((bug.__doc__ or "").removeprefix("Injected bug:").split())


def _of_core(core: type[Raft], first: int) -> Bug:
    return Bug(
        name=core.__name__,
        what=_description(core),
        engine="core",
        first=first,
        run=partial(cores.violation, core),
    )


def _run_seed(bug: InjectedBug, seed: int, *, is_drawn: bool = False) -> str | None:
    """Simulate one seed with `bug` injected. Return the violation message if it contains `bug.expected`, or else None.

    The simulation settings are tuned to expose the bug, unless `is_drawn` asks for random settings.
    """
    text = violation(bug, seed, is_drawn=is_drawn)
    return text if text is not None and bug.expected in text else None


def _of_programs(bug: InjectedBug) -> Bug:
    inject = bug.inject
    return Bug(
        name=inject.__name__,
        what=_description(inject),
        engine="full",
        first=bug.first,
        run=partial(_run_seed, bug),
    )


OF_PROGRAMS: Final = tuple(
    bug
    for module in (ledger, brokers, transactions, pops, deliveries, handlers, transfers, compaction, retention, tenants)
    for bug in module.INJECTED
)
BUGS: Final = {
    bug.name: bug
    for bug in (
        *(_of_core(core, first) for core, first in cores.INJECTED.items()),
        *map(_of_programs, OF_PROGRAMS),
    )
}


def look_for(name: str, *, is_anew: bool = False) -> Found:
    """Run seeds until one exposes the injected bug `name`. Safe to call in a worker process.

    By default, the first seed and the simulation settings are chosen to expose the bug quickly. With `is_anew`, the
    search starts at seed 0 and uses random settings.
    """
    bug = BUGS[name]
    seeds = range(ANEW_SEEDS) if is_anew else range(bug.first, bug.first + NEXT_SEEDS)
    watch = Stopwatch()
    for runs, seed in enumerate(seeds, 1):
        text = bug.run(seed, is_drawn=is_anew)
        if text is not None:
            return Found(
                name=name, engine=bug.engine, seed=seed, violation=text, runs=runs, seconds=round(watch.elapsed, 1)
            )
    return Found(name=name, engine=bug.engine, runs=len(seeds), seconds=round(watch.elapsed, 1))
