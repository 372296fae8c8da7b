"""The environment that tests give to the product, and a way to wait for a condition."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import trio
from attrs import evolve

from quorate._native import hot
from quorate.runtime import write_marker
from quorate.runtime.env import Env
from quorate.runtime.real import real_env

if TYPE_CHECKING:
    from tests.support.virtual import VirtualMachine

HANG_S = 60.0
"""How long a test on real time waits for something that must happen. This detects a hang; it does not measure speed."""
VIRTUAL_LIMIT_S = 5.0

needs_shared_memory = pytest.mark.skipif(
    not Path(write_marker.MEMORY_FOLDER).is_dir(), reason=f"write markers need {write_marker.MEMORY_FOLDER}"
)
needs_extension = pytest.mark.skipif(hot is None, reason="the C extension is not built")

virtual_machine: VirtualMachine | None = None
"""Set by tests/unit/conftest.py while a unit test runs."""


async def run_inline(function, *arguments):
    """Replace `Env.run_in_thread` with a plain call."""
    return function(*arguments)


def seeded_env(seed: int) -> Env:
    """Return the real environment with random numbers that follow from the seed and the name of the stream."""
    env = real_env(lambda name: random.Random(f"{seed}/{name}"))
    return evolve(env, cpu_wait=lambda: 0.0)  # the load of the machine must not change what a test does


def test_env(folder: object = None, *, seed: int = 0) -> Env:
    """Return a seeded environment. Its clock and network are virtual in tests/unit, and real elsewhere.

    `seed` and `folder`, usually the test's tmp_path, are printed to help reproduce a failure.
    """
    print(f"test_env seed={seed} folder={folder}")
    env = seeded_env(seed)
    return env if virtual_machine is None else virtual_machine.adopt(env)


# Without this, pytest would collect the function itself as a test.
test_env.__test__ = False  # type: ignore[attr-defined]


async def wait_until(
    condition: Callable[[], object], *, limit: float | None = None, what: str = "the condition", every: float = 0.002
) -> None:
    """Wait until `condition()` is true. Raises TimeoutError, which names `what`, after `limit` seconds.

    Pass a limit only on virtual time, where it is exact. A condition that is true may be evaluated twice.
    """
    if limit is None:
        limit = HANG_S if virtual_machine is None else VIRTUAL_LIMIT_S
    with trio.move_on_after(limit):
        while not condition():
            if virtual_machine is None:
                await trio.sleep(every)
            else:
                await virtual_machine.sleep_while_false(condition, every)
        return
    raise TimeoutError(f"{what} did not come true within {limit} s")
