"""Builds the Go programs of the benchmarks."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

from benchmarks.harness import java
from benchmarks.harness.clusters import REPOSITORY


def build(folder: str, package: str = ".") -> Path:
    """Build a package of the module ``benchmarks/FOLDER`` unless it is up to date, and return the program's path.

    :raises java.ToolMissing: Go is missing, or the build failed
    """
    if shutil.which("go") is None:
        raise java.ToolMissing(f"go is not on PATH; install it to build benchmarks/{folder}")
    target, source = java.CACHE / folder, REPOSITORY / "benchmarks" / folder
    # Without the source's path, all checkouts share Go's build cache.
    command = ["go", "build", "-buildvcs=false", "-trimpath", "-o", str(target), package]
    with subprocess.Popen(command, cwd=source, stderr=subprocess.PIPE, text=True, process_group=0) as go:
        try:
            _, errors = go.communicate()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(go.pid, signal.SIGKILL)  # after an interruption, the compilers would outlive `go`
    if go.returncode != 0:
        raise java.ToolMissing(f"Go could not build benchmarks/{folder}: {errors[-500:]}")
    return target
