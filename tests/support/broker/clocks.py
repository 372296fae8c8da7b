"""Broker nodes whose wall clock a test can step."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import trio
import trio.testing
from attrs import evolve

from quorate.runtime.clock import RealClock
from quorate.runtime.env import Env
from tests.support.broker.state_kit import START_MS, Node, make_node

HOUR_MS = 3_600_000


class HostClock(RealClock):
    """A clock that runs normally, but whose wall time a test can step."""

    def __init__(self) -> None:
        super().__init__()
        self.ahead_ms = 0
        self._start = trio.current_time()

    def wall_ms(self) -> int:
        return START_MS + self.ahead_ms + round((trio.current_time() - self._start) * 1000)


def with_wrong_clock(env: Env, ahead_ms: int) -> Env:
    """Return an environment for a node whose wall clock is wrong by `ahead_ms`."""

    class WrongClock(RealClock):
        def wall_ms(self) -> int:
            return env.clock.wall_ms() + ahead_ms

    return evolve(env, clock=WrongClock())


def node_of(folder: Path, clock: Any, *, leading: bool = True, **changes: Any) -> Node:
    return make_node(folder, leading=leading, clock=clock, **changes)


async def seconds_until(node: Node, messages: int) -> float:
    """Return how many seconds pass until queue 0 of topic T has this many messages."""
    begun = trio.current_time()
    with trio.fail_after(3 * HOUR_MS / 1000):
        while node.state.queues.max_offset("T", 0) < messages:  # noqa: ASYNC110
            await trio.sleep(0.01)
    return trio.current_time() - begun
