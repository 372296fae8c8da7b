"""Builds the wheel and installs it into a fresh environment, as a user would."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from tests.support.trees import ROOT


def installed(folder: Path, *packages: str) -> Path:
    """The programs of a new environment that contains only these packages and their dependencies."""
    uv = shutil.which("uv")
    assert uv is not None, "install uv, which installs this package for the test"
    subprocess.run([uv, "venv", "--quiet", folder], check=True)
    subprocess.run([uv, "pip", "install", "--quiet", "--python", folder / "bin" / "python", *packages], check=True)
    return folder / "bin"


def build_wheel(folder: Path) -> Path:
    """The package as it is published."""
    subprocess.run(["uv", "build", "--quiet", "--wheel", "--out-dir", folder, ROOT], check=True)
    (built,) = folder.glob("quorate_mq-*.whl")
    return built
