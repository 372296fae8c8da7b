"""Counts the work of brokers in operations, which are executed lines of Python.

Brokers divide their work by the clock, so operations take virtual time here. All machines wait meanwhile, as if they
shared one CPU.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from traceback import walk_stack
from types import FrameType
from typing import Any, Final

import trio

from chaos.sim.full.world import World
from chaos.sim.machines.process import Process

BROKER: Final[ContextVar[Process]] = ContextVar("broker")
"""The process to which a task's work is charged."""
TICK_OPERATIONS: Final = 20_000
TICK_SECONDS: Final = 0.005
PASS_OPERATIONS: Final = 1_000_000
"""The most that one broker may do in one pass of the event loop: a quarter of the shortest election timeout."""
_PACKAGES: Final = ("broker.", "dledger.", "quorate.")


def _is_product(frame: FrameType) -> bool:
    return bool(frame.f_globals.get("__name__", "").startswith(_PACKAGES))


class WorkMeter(trio.abc.Instrument):
    def __init__(self, world: World) -> None:
        self._world = world
        self.total = 0
        self.doing = ""
        """What the tenant is doing, for the text of a violation."""
        self._in_pass: Counter[Process] = Counter()
        self._process: Process | None = None
        self._count = 0
        self._stack = ""
        self._outer = sys.gettrace()
        self._on_line = self._count_line

    @contextmanager
    def running(self) -> Iterator[None]:
        # The count must not depend on what earlier runs have left in caches.
        for module in [module for name, module in sys.modules.items() if name.startswith(_PACKAGES)]:
            for value in vars(module).values():
                if hasattr(type(value), "cache_clear"):
                    value.cache_clear()
        trio.lowlevel.add_instrument(self)
        try:
            yield
        finally:
            trio.lowlevel.remove_instrument(self)

    @contextmanager
    def paused(self) -> Iterator[None]:
        trio.lowlevel.remove_instrument(self)
        try:
            yield
        finally:
            self._in_pass.clear()
            trio.lowlevel.add_instrument(self)

    def before_io_wait(self, timeout: float) -> None:
        self._in_pass.clear()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._process = task.context.get(BROKER)
        if self._process is not None:
            self._count = self._in_pass[self._process]
            sys.settrace(self._on_call)

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if self._process is None:
            return
        sys.settrace(self._outer)
        self.total += self._count - self._in_pass[self._process]
        self._in_pass[self._process] = self._count
        if self._count >= PASS_OPERATIONS:
            name = self._process.machine.name
            self._world.fail(f"{name} runs {PASS_OPERATIONS:,} operations in one pass, {self.doing}: {self._stack}")
        elif self._count >= TICK_OPERATIONS:
            self._world.time.wake_by(self._world.time.now)  # packets have arrived meanwhile

    def _on_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        assert self._process is not None
        return self._on_line if _is_product(frame) and not self._process.is_in_thread else None

    def _count_line(self, frame: FrameType, _event: str, _argument: object) -> Any:
        self._count += 1
        if not self._count % TICK_OPERATIONS:
            self._world.time.now += TICK_SECONDS
            if self._count >= PASS_OPERATIONS:
                sys.settrace(None)  # the rest of the pass may be very long
                names = [each.f_code.co_name for each, _ in walk_stack(frame) if _is_product(each)]
                self._stack = " > ".join(reversed(names))
        return self._on_line
