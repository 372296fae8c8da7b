"""The CI scripts report success only if every step ran and passed (.ci/steps.sh)."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.env import HANG_S
from tests.support.trees import ROOT


def bash(*arguments: str, folder: Path = ROOT) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["bash", *arguments], cwd=folder, capture_output=True, text=True, timeout=HANG_S, check=False)


def run_steps(folder: Path, script: str) -> subprocess.CompletedProcess[str]:
    return bash("-uc", f'. "$0"\n{script}\nstep last true\nsum_up', str(ROOT / ".ci" / "steps.sh"), folder=folder)


def test_steps_that_pass_are_green(tmp_path: Path) -> None:
    ran = run_steps(tmp_path, "skips_fail=1; step_in_background a echo 3 passed; step b true")
    assert ran.returncode == 0 and ran.stdout.endswith("== all green\n")
    assert "- a: ok in " in ran.stdout and "; 3 passed\n" in ran.stdout


@pytest.mark.parametrize(
    ("script", "verdict"),
    [
        ("step a false", "FAILED (exit code 1)"),
        ("step_in_background a false", "FAILED (exit code 1)"),
        ("step a sh -c 'exit 5'", "FAILED (exit code 5)"),
        ("skips_fail=1; step a echo 3 passed, 1 skipped", "FAILED (tests were skipped)"),
        ("step_limit_seconds=0.1 step a sleep 600", "FAILED (hung)"),
        ("step a true; register a", "FAILED (no result)"),
    ],
    ids=["failure", "failure in the background", "no tests", "skipped tests", "hang", "result of an earlier run"],
)
def test_one_bad_step_fails_the_run_and_the_others_still_run(tmp_path: Path, script: str, verdict: str) -> None:
    ran = run_steps(tmp_path, script)
    assert ran.returncode == 1 and ran.stdout.endswith("== NOT green\n")
    assert f"- a: {verdict}" in ran.stdout and "- last: ok" in ran.stdout


def test_an_unknown_part_of_the_full_run_is_rejected() -> None:
    ran = bash(".ci/full", "cluster", "clutser")
    assert (ran.returncode, ran.stdout) == (2, "")
    assert "'clutser'" in ran.stderr and "The parts are: seeds " in ran.stderr


@pytest.mark.parametrize("script", [".ci/run", ".ci/full", ".ci/benchmarks"])
def test_every_part_is_documented(script: str) -> None:
    parts = bash(script, "--list").stdout.split()
    page = (ROOT / "docs" / "CONTRIBUTING.md").read_text(encoding="utf-8")
    assert parts and [part for part in parts if f"`{part}`" not in page] == []
