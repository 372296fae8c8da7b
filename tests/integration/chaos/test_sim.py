"""The core engine gives the same results in other processes."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from click.testing import CliRunner

from chaos import commands
from tests.support.simulator import short_core_run


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_a_run_does_not_depend_on_the_hash_seed(hash_seed: str) -> None:
    program = "from tests.support.simulator import short_core_run; print(short_core_run(5).trace_hash)"
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, env=environment)
    assert done.stdout.strip() == short_core_run(5).trace_hash


def test_sim_in_two_processes_finds_the_same() -> None:
    runner = CliRunner()
    alone = runner.invoke(commands.chaos_group, ["sim", "--seeds", "3", "--start", "7", "--json"])
    together = runner.invoke(commands.chaos_group, ["sim", "--seeds", "3", "--start", "7", "--json", "--jobs", "2"])
    assert alone.stdout == together.stdout
