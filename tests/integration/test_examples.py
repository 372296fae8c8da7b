"""The tests of each example pass, run as its README says."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.trees import ROOT


@pytest.mark.parametrize(("example", "count"), [("fastapi_service", 5), ("celery_project", 2)])
def test_the_tests_of_the_example_pass(tmp_path: Path, example: str, count: int) -> None:
    # A copy, so that this repository's pytest settings do not apply.
    project = shutil.copytree(ROOT / "examples" / example, tmp_path / "project")
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path / 'temporary'}"]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{count} passed" in done.stdout
