"""Slow collections freeze their survivors, and frozen cycles are freed in the end."""

from __future__ import annotations

import gc
import time
import weakref
from itertools import count

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from quorate.runtime import collector
from quorate.runtime.env import Env


class Cycle:
    def __init__(self) -> None:
        self.itself = self


async def test_a_frozen_cycle_is_freed_once_the_heap_has_grown(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector, "SLOW_S", -1.0)
    monkeypatch.setattr(collector, "THOROUGH_EVERY_S", 2.0)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collector.Collector(env.clock).run)
            await wait_all_tasks_blocked()
            reference = weakref.ref(cycle := Cycle())
            gc.collect()
            del cycle
            gc.collect()
            await env.clock.sleep(4)
            assert reference() is not None
            monkeypatch.setattr(collector, "THOROUGH_GROWTH", 0.0)
            await env.clock.sleep(4)
            assert reference() is None
            nursery.cancel_scope.cancel()
    finally:
        gc.unfreeze()


@pytest.mark.parametrize(("milliseconds", "is_repeated"), [(1, True), (5, False)])
async def test_a_collection_of_several_milliseconds_is_not_repeated(
    env: Env, monkeypatch: pytest.MonkeyPatch, milliseconds: int, is_repeated: bool
) -> None:
    monkeypatch.setattr(time, "thread_time", count(0, milliseconds / 1000).__next__)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collector.Collector(env.clock).run)
            await wait_all_tasks_blocked()
            survivor = Cycle()
            gc.collect()
            assert any(each is survivor for each in gc.get_objects()) == is_repeated
            nursery.cancel_scope.cancel()
    finally:
        gc.unfreeze()
