"""Tells POSIX systems from Windows, where only the client runs, and Quorate's own processes from applications."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

IS_POSIX: Final = find_spec("fcntl") is not None
is_own_process = False
"""Whether this process is the `quorate` command or a node. `quorate.__main__` sets it."""
