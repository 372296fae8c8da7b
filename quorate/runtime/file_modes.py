"""The permission bits and owners of new files and directories.

They are kept out of `quorate.runtime.files`, so that the logging code can import them without loading trio.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress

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


def inherit_owner(descriptor: int, path: str) -> None:
    """If root has just created `path`, which is open as `descriptor`, give it to the owner of its directory."""
    if os.geteuid() != 0:
        return
    folder = os.stat(os.path.dirname(path) or ".")  # noqa: PTH116, PTH120
    if folder.st_uid != 0 and not folder.st_mode & stat.S_IWOTH:
        with suppress(OSError):  # some file systems and containers do not let root do this
            os.fchown(descriptor, folder.st_uid, folder.st_gid)


def open_log(path: str) -> int:
    """Open a log file for appending, and return its descriptor. A new file inherits its directory's owner."""
    flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
    try:
        descriptor = os.open(path, flags | os.O_EXCL, LOG_FILE_MODE)
    except FileExistsError:
        return os.open(path, flags, LOG_FILE_MODE)
    inherit_owner(descriptor, path)
    return descriptor
