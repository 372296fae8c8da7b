"""The permission bits of new files and directories.

They are kept out of `quorate.runtime.files`, so that the logging code can import them without loading trio.
"""

from __future__ import annotations

import os

FILE_MODE = 0o600
LOG_FILE_MODE = 0o640
"""Logs contain no messages or secrets, so a log collector in the owner's group may read them."""
DIRECTORY_MODE = 0o750


def make_directories(path: str) -> None:
    """Create a directory and its missing parents on the real file system, all closed to other users."""
    parent = os.path.dirname(path.rstrip("/"))  # noqa: PTH120
    if parent and not os.path.exists(parent):  # noqa: PTH110
        make_directories(parent)  # `os.makedirs` would apply the mode only to the last directory
    os.makedirs(path, DIRECTORY_MODE, exist_ok=True)  # noqa: PTH103
