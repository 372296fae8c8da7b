"""Commands whose standard streams are closed."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.parametrize("closed", ["2>&-", "<&- 2>&-"])
def test_a_command_may_be_started_without_standard_streams(closed: str) -> None:
    """As `quorate serve` is by scripts that make it a daemon."""
    code = """
import os, sys
from quorate.cli import main
def run(**options):
    print("lost", file=sys.stderr, flush=True)
    print(sys.stderr.isatty(), sys.stdin.read() == "", os.path.samefile("/dev/fd/2", os.devnull))
main.cli.main = run
main.main()
"""
    ran = subprocess.run(
        ["sh", "-c", f'exec "$0" -c "$1" {closed}', sys.executable, code],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    assert ran.stdout == "False True True\n"
