"""The scenario `bad-input`, and the check for contained exceptions, on real processes."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.cluster.harness import QUORATE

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


def chaos_run(folder: Path, *arguments: str, program: Sequence[str] = QUORATE) -> subprocess.CompletedProcess[str]:
    command = [*program, "chaos", "run", *arguments, "--seed", "1", "--out", str(folder)]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)


@pytest.mark.parametrize("options", [(), ("--secure",)], ids=["open", "secured"])
def test_no_input_disturbs_a_node(tmp_path: Path, options: tuple[str, ...]) -> None:
    ran = chaos_run(tmp_path, "bad-input", *options)
    assert ran.returncode == 0, ran.stdout


def test_a_contained_exception_fails_the_run(tmp_path: Path) -> None:
    (tmp_path / "short.toml").write_text(CALM)
    ran = chaos_run(tmp_path, str(tmp_path / "short.toml"), program=(sys.executable, "-c", WITH_BUGGY_NODES))
    assert ran.returncode == 1 and "task sweep: KeyError" in ran.stdout, ran.stdout
