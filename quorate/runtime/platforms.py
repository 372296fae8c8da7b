"""Tells POSIX systems from Windows, where only the client runs."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Final

IS_POSIX: Final = find_spec("fcntl") is not None
