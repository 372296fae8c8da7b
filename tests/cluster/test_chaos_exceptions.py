"""An exception that a node contains fails a live chaos run."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.cluster

CALM = """
name = "short"
summary = "Nothing happens."
[cluster]
brokers = 1
[phases]
warm = "1s"
chaos = "1s"
[expect]
min_acknowledged = 1
"""
WITH_BUGGY_NODES = """
import runpy, sys
from quorate.cluster.supervisor import Supervisor
from quorate.runtime.boundaries import Boundaries

create = Boundaries.__init__

def create_and_fail(self, *arguments):
    create(self, *arguments)
    with self.task("sweep"):
        raise KeyError("queue")

if sys.argv[1] == "serve":
    Boundaries.__init__ = create_and_fail
Supervisor.__init__.__kwdefaults__["command"] = sys.orig_argv[:3]
runpy.run_module("quorate", run_name="__main__")
"""
"""The command `quorate`, whose nodes contain an exception when they start."""


def test_a_contained_exception_fails_the_run(tmp_path: Path) -> None:
    scenario = tmp_path / "short.toml"
    scenario.write_text(CALM)
    command = [sys.executable, "-c", WITH_BUGGY_NODES, "chaos", "run", str(scenario), "--out", str(tmp_path)]
    ran = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert ran.returncode == 1 and "task sweep: KeyError" in ran.stdout, ran.stdout
