"""Importing the package is cheap."""

from __future__ import annotations

import subprocess
import sys


def test_importing_the_package_loads_neither_trio_nor_msgspec() -> None:
    code = "import quorate, sys; print(sorted({'trio', 'msgspec', 'attrs'} & set(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
