"""Keeps the pauses of Python's cyclic garbage collector short in a server with millions of objects.

A collection takes time in proportion to the objects that it examines. So once a collection has become slow, its
survivors are frozen. Reference counting still frees them, but a frozen cycle stays until a thorough collection.
"""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorate.runtime.clock import next_tick
from quorate.runtime.env import Clock

SLOW_S: Final = 0.002
"""A busy node repeats a faster collection every second or two, so this time shows in the p99 of its latency."""
EVERY_CPU_S: Final = 0.8
THOROUGH_EVERY_S: Final = 3_600.0
THOROUGH_GROWTH: Final = 1.25
"""A thorough collection needs this growth of the heap since the last one, which is also Python's own rule."""


@contextmanager
def uncollected() -> Iterator[None]:
    """Enclose the creation of many objects without cycles. If a `Collector` runs, no collection examines them."""
    if not gc.isenabled() or gc.get_threshold()[1]:
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        if gc.get_count()[0] > 2 * gc.get_threshold()[0]:
            gc.freeze()
        gc.enable()


class Collector:
    """Decides when this process collects and freezes."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began = 0.0
        self._collected_at = 0.0
        """The CPU time of the process at the last periodic collection."""
        self._blocks = sys.getallocatedblocks()
        self._thorough_at = clock.monotonic() + THOROUGH_EVERY_S

    async def run(self) -> None:
        """Freeze what exists now, and control the collector until cancelled."""
        thresholds = gc.get_threshold()
        gc.freeze()
        gc.set_threshold(thresholds[0], 0, 0)
        gc.callbacks.append(self._observe)
        try:
            while True:
                await self._clock.sleep_until(next_tick(self._clock, 1.0))
                self._collect()
        finally:
            gc.callbacks.remove(self._observe)
            gc.set_threshold(*thresholds)

    def _observe(self, phase: str, _info: dict[str, int]) -> None:
        if phase == "start":
            self._began = time.thread_time()
        elif time.thread_time() - self._began > SLOW_S:
            gc.freeze()

    def _collect(self) -> None:
        # Python counts allocations minus deallocations, so it does not notice rows that replace others.
        if time.process_time() - self._collected_at > EVERY_CPU_S:
            self._collected_at = time.process_time()
            gc.collect()
        if (now := self._clock.monotonic()) >= self._thorough_at:
            self._thorough_at = now + THOROUGH_EVERY_S
            if sys.getallocatedblocks() > self._blocks * THOROUGH_GROWTH:
                gc.unfreeze()
                gc.collect()
                self._blocks = sys.getallocatedblocks()
