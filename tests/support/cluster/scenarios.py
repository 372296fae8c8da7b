"""Runs scenario files that have programs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.support.cluster.harness import QUORATE


def environment(**variables):
    """Return an environment in which `python`, `quorate` and `celery` are those of the tests."""
    return {**os.environ, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}", **variables}


def run_scenario(path, out, *options, **variables):
    """Return the summary of a run, in which "checkers" is a dict by name."""
    command = [*QUORATE, "chaos", "run", str(path), "--json", "--out", str(out), *options]
    done = subprocess.run(command, env=environment(**variables), capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    summary = json.loads(done.stdout)
    assert done.returncode == {"valid": 0, "broken": 1, "unknown": 3}[summary["outcome"]]
    return {**summary, "checkers": {checker["name"]: checker for checker in summary["checkers"]}}
