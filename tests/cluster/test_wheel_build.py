"""The load of the machine does not decide whether a wheel has the C extension."""

from __future__ import annotations

import os
import subprocess
import zipfile
from pathlib import Path

import pytest

from tests.support.trees import ROOT

pytestmark = pytest.mark.cluster

WRITE_OUTPUT = 'for last; do :; done; touch "$last"'


def build(folder: Path, compiler: str) -> subprocess.CompletedProcess[str]:
    """Build a wheel in `folder`, with this shell script as the C compiler."""
    (folder / "cc").write_text(compiler)
    command = ["uv", "build", "--wheel", "--out-dir", str(folder), str(ROOT)]
    return subprocess.run(command, env={**os.environ, "CC": f"sh {folder}/cc"}, capture_output=True, text=True)


def has_extension(folder: Path) -> bool:
    (path,) = folder.glob("*.whl")
    with zipfile.ZipFile(path) as wheel:
        return any(name.startswith("_quorate_hot.") for name in wheel.namelist())


@pytest.mark.slow
def test_the_build_waits_for_a_compiler_that_needs_minutes(tmp_path: Path) -> None:
    build(tmp_path, f"sleep 125; {WRITE_OUTPUT}").check_returncode()
    assert has_extension(tmp_path)


@pytest.mark.parametrize(
    "compiler", ["kill -KILL $$", "echo 'gcc: fatal error: Killed signal terminated program cc1' >&2; exit 1"]
)
def test_the_build_fails_if_the_compiler_is_killed(tmp_path: Path, compiler: str) -> None:
    built = build(tmp_path, compiler)
    assert built.returncode != 0 and "was killed" in built.stderr
    assert not list(tmp_path.glob("*.whl"))


def test_a_machine_that_cannot_compile_gets_a_wheel_and_a_warning(tmp_path: Path) -> None:
    built = build(tmp_path, "echo 'fatal error: Python.h: No such file or directory' >&2; exit 1")
    assert built.returncode == 0 and "Python.h" in built.stderr
    assert not has_extension(tmp_path)
