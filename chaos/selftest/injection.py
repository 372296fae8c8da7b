"""Injects a bug into the real server code for the duration of one simulation, by monkeypatching."""

from __future__ import annotations
import __future__

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from inspect import getsource
from textwrap import dedent
from typing import Any

from attrs import evolve, frozen

from chaos.sim.full.plan import NAME_LENGTH_MIN, FullPlan, draw_plan, draw_wide
from chaos.sim.full.run import run_plan


class Patches:
    """Replaces attributes of classes and modules, and restores them on `undo`."""

    def __init__(self) -> None:
        self._before: list[tuple[Any, str, Any]] = []

    def setattr(self, owner: Any, name: str, value: object) -> None:
        """Replace the attribute `name` of `owner`.

        Raises KeyError unless `owner` itself defines the attribute, since the patch might otherwise have no effect.
        """
        self._before.append((owner, name, vars(owner)[name]))
        setattr(owner, name, value)

    def undo(self) -> None:
        while self._before:
            setattr(*self._before.pop())


def reword(patch: Any, owner: Any, name: str, *changes: tuple[str, str]) -> Any:
    """Patch the function `name` of the class or module `owner` by editing its source. Return the new function.

    Each change is an (old, new) pair of strings, and `old` must occur exactly once. `patch` is a `Patches` or pytest's
    monkeypatch.
    """
    function = getattr(owner, name)
    source = dedent(getsource(function))
    for old, new in changes:
        assert source.count(old) == 1, f"{name} must hold this exactly once: {old}"
        source = source.replace(old, new)
    made: dict[str, Any] = {}
    code = compile(source, f"<{name}>", "exec", flags=__future__.annotations.compiler_flag, dont_inherit=True)
    exec(code, function.__globals__, made)
    patch.setattr(owner, name, made[name])
    return made[name]


Patch = Callable[[Any], None]
"""A function that injects one bug. Its argument is a `Patches` or pytest's monkeypatch."""


@contextmanager
def injected(inject: Patch) -> Iterator[None]:
    """Inject a bug for the duration of the block."""
    patches = Patches()
    try:
        inject(patches)
        yield
    finally:
        patches.undo()


@frozen
class InjectedBug:
    """A bug to inject into the simulated servers.

    It comes with the text of the violation that it should cause, and the simulation settings that expose it.
    """

    inject: Patch
    first: int
    """The first seed that finds the bug."""
    expected: str
    changes: Mapping[str, Any]


def small(seed: int, **changes: Any) -> FullPlan:
    """Return the settings for a short cluster simulation with low network latency.

    `changes` overrides individual settings.
    """
    settings: dict[str, Any] = {
        "kind": "cluster",
        "fault_seconds": 4.0,
        "fault_interval": 0.4,
        "spares": 0,
        "rate": 40.0,
        "record_bytes_max": 64,
        "retention_bytes": 0,
        "retention_seconds": 72 * 3600.0,
        "latency": 0.0005,
        "jitter": 0.0,
        "topic_letters": NAME_LENGTH_MIN,
        "group_letters": NAME_LENGTH_MIN,
        "workloads": (),
    }
    return evolve(draw_wide(seed), **{**settings, **changes})


def violation(bug: InjectedBug, seed: int, *, is_drawn: bool = False) -> str | None:
    """Simulate one seed with `bug` injected, and return the violated invariant or None.

    The simulation settings are tuned to expose the bug, unless `is_drawn` asks for random settings.
    """
    with injected(bug.inject):
        return run_plan(draw_plan(seed) if is_drawn else small(seed, **bug.changes)).violation
