"""Pytest fixtures that inject faults into a cluster, for testing programs that use Quorate.

pytest loads this plugin automatically wherever Quorate is installed. To keep that cheap, it imports no other Quorate
module until a fixture is used.

The plugin is in the `quorate` package rather than in `chaos`, because a user's project may have its own package named
`chaos`. docs/guides/testing.md compares the fixtures.
"""

from __future__ import annotations

import inspect
import shlex
import sys
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Final, cast

import pytest

if TYPE_CHECKING:
    from chaos.sim.full.memory_cluster import MemoryCluster
    from chaos.sim.full.user_program import SimulatedCluster
    from quorate.cluster.own_cluster import OwnCluster

SIMULATION: Final = "quorate_simulation"
SIMULATOR_PACKAGES: Final = ("chaos", "broker", "dledger", "namesrv")
HISTORY_LINES: Final = 30
USAGE: Final = "a test with a simulated cluster is an `async def` marked with @pytest.mark.chaos(seeds=50)"
ONLY_TRIO: Final = f"{SIMULATION} runs only trio programs: for asyncio, blocking and Celery, use quorate_memory_cluster"
NOT_TRIO: Final = ("trio runs here", "no running event loop", "unrecognized yield message")
"""Parts of the errors that Quorate, asyncio and trio raise when a program for another event loop runs in trio."""


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "chaos(seeds=50): run an async test that uses quorate_simulation once for each seed, with faults injected",
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run each test that uses `quorate_simulation` once per seed. The seed is in the test id, so a failure can be
    rerun."""
    if SIMULATION not in metafunc.fixturenames:
        return
    mark = metafunc.definition.get_closest_marker("chaos")
    seeds = None if mark is None else mark.kwargs.get("seeds")
    if seeds is None or not inspect.iscoroutinefunction(metafunc.function):
        pytest.fail(f"{metafunc.function.__name__}: {USAGE}. {ONLY_TRIO}", pytrace=False)
    numbers = range(seeds) if isinstance(seeds, int) else seeds
    metafunc.parametrize(SIMULATION, numbers, indirect=True, ids=[f"seed{number}" for number in numbers])


@pytest.fixture
def quorate_simulation(request: pytest.FixtureRequest) -> SimulatedCluster:
    """A simulated cluster on virtual time, whose brokers crash, lose power and are partitioned during the test.

    Pass its `namesrv` to `connect`. `await quorate_simulation.heal()` ends all faults.
    """
    _check_not_shadowed(SIMULATION)
    from chaos.sim.full.user_program import SimulatedCluster

    return SimulatedCluster(request.param)


@pytest.fixture
def quorate_memory_cluster() -> Iterator[MemoryCluster]:
    """A cluster in the test's own process, for asyncio, blocking and Celery programs.

    Pass its `namesrv` to `connect`. `kill()` crashes the leader, and `skip(seconds)` moves the cluster's clock forward.
    """
    _check_not_shadowed("quorate_memory_cluster")
    from chaos.sim.full.memory_cluster import MemoryCluster

    cluster = MemoryCluster()
    yield cluster
    cluster.close()


def _check_not_shadowed(fixture: str) -> None:
    """Fail if a module in the user's project has the same name as one of Quorate's server packages, such as `broker`.

    The simulator must import those packages into this process.
    """
    from quorate.runtime.system.search_path import hiding_module

    for name in SIMULATOR_PACKAGES:
        if origin := hiding_module(name):
            pytest.fail(
                f"{fixture} needs Quorate's own package `{name}`, but {origin} hides it; rename that, or use "
                "quorate_own_cluster, which runs the servers in other processes",
                pytrace=False,
            )


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test that uses `quorate_simulation` inside the simulator. Other tests are left to pytest."""
    run = cast("SimulatedCluster | None", pyfuncitem.funcargs.get(SIMULATION))
    if run is None:
        return None
    # Event loop plugins may have wrapped the test function. pytest shows tracebacks from `obj` downward.
    test = pyfuncitem.obj = getattr(pyfuncitem.instance or pyfuncitem.module, pyfuncitem.originalname)
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}
    try:
        run.play(partial(test, **arguments))
    except Exception as error:
        if any(part in repr(error) for part in NOT_TRIO):
            raise RuntimeError(ONLY_TRIO) from error
        error.add_note(_what_happened(run, pyfuncitem.nodeid))
        raise
    except pytest.fail.Exception as error:
        error.add_note(_what_happened(run, pyfuncitem.nodeid))
        raise
    return True


def _what_happened(run: SimulatedCluster, name: str) -> str:
    left_out = len(run.story) - HISTORY_LINES
    return "\n".join(
        [
            f"\nFaults injected into the cluster (seed {run.seed}):",
            *([f"  ... {left_out} lines before"] if left_out > 0 else []),
            *(f"  {line}" for line in run.story[-HISTORY_LINES:]),
            f"To replay this run: pytest {shlex.quote(name)}",
        ]
    )


@pytest.fixture
def quorate_own_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OwnCluster]:
    """A real cluster for a single test. The test may disrupt it with `kill()`, `pause()`, `resume(node)` and
    `restart()`."""
    if sys.platform == "win32":
        pytest.fail("quorate does not run on Windows; use WSL", pytrace=False)
    from quorate.cluster.own_cluster import OwnCluster
    from quorate.runtime.system.shared_cluster import NotStarted, share_cluster

    try:
        shared = share_cluster(tmp_path_factory.mktemp("quorate"))
    except NotStarted as error:
        pytest.fail(str(error), pytrace=False)
    yield OwnCluster(shared)
    shared.release()
    shared.wait()
