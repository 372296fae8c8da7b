"""Lets unmodified client programs run in the simulator.

The simulator puts its `Env` (clock, network and so on) in the context variable `simulated_env`. Clients use that `Env`
unless they are given another.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from quorate.runtime.env import Env

simulated_env: Final = ContextVar[Env | None]("simulated_env", default=None)
"""The simulated environment of the current task and its children, or None outside the simulator."""


@contextmanager
def seeded_random(seed: int) -> Iterator[None]:
    """Seed Python's global `random` module within the block, and restore its state afterwards."""
    kept = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(kept)
