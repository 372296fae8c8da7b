"""The default suite runs on all cores; a selection of tests, or a marked suite, in one process after the other."""

from __future__ import annotations

import gc
import os
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

# Property tests draw the same examples in every run, and none fails because the machine is slow.
settings.register_profile("repeatable", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("repeatable")

if os.environ.pop("PYTHONDONTWRITEBYTECODE", ""):
    # Without compiled modules, each test process spends 15 s on the assertions of the tests, and each node 1 s on
    # its start.
    kept = str(Path(__file__).parents[1] / ".cache" / "bytecode")
    sys.dont_write_bytecode, sys.pycache_prefix = False, kept
    os.environ["PYTHONPYCACHEPREFIX"] = kept


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--virtual-seed", type=int, default=0, help="seed of task order and latencies in tests/unit")


def pytest_collection_finish() -> None:
    """Thousands of tests and their modules stay to the end. A look for garbage among them would stop whichever test is
    running for tenths of a second, while the timeouts of its brokers and clients go on."""
    gc.collect()
    gc.freeze()


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int | None:
    """Tests wait for a third of their time, so there is one worker more than there are cores. The cluster suite has
    processes of its own to run beside them."""
    is_whole = config.args_source is pytest.Config.ArgsSource.TESTPATHS
    if not is_whole or "not slow" not in config.getoption("markexpr"):
        return 0
    cores = os.cpu_count() or 1
    return cores + 1 if "not cluster" in config.getoption("markexpr") else cores
