"""Importing the package is cheap, and leaves a free-threaded process without the GIL."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest


def test_importing_the_package_loads_neither_trio_nor_msgspec() -> None:
    code = "import quorate, sys; print(sorted({'trio', 'msgspec', 'attrs'} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.parametrize(
    ("program", "is_wanted"),
    [
        ("import quorate.aio, quorate.blocking, quorate.celery, quorate.runtime.tls.net", False),
        ("import quorate.__main__; sys.argv[1:] = ['doctor', '--help']; quorate.__main__.main()", True),
    ],
    ids=["client", "command"],
)
def test_only_the_command_loads_the_c_extension_without_the_gil(program: str, is_wanted: bool) -> None:
    """A free-threaded interpreter turns the GIL on to load it."""
    code = f"""
import sys
sys._is_gil_enabled = lambda: False
try:
    {program}
finally:
    print("_quorate_hot" in sys.modules)
"""
    environment = {name: value for name, value in os.environ.items() if name != "QUORATE_NATIVE"}
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, env=environment)
    assert done.stdout.split()[-1] == str(is_wanted)
