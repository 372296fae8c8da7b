"""Detects file systems on which an overwrite needs free space."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path

_MOUNTS = Path("/proc/self/mounts")
_COPY_ON_WRITE = ("btrfs", "bcachefs", "zfs")
_GET_FLAGS = 0x80086601  # FS_IOC_GETFLAGS
_NO_COPY_ON_WRITE = 0x00800000  # FS_NOCOW_FL, which `chattr +C` sets


def copy_on_write_type(folder: str) -> str | None:
    """Return the type of the file system if new files in `folder` are copy-on-write. None if not, or if unknown."""
    with suppress(OSError):  # only Linux has the table
        path, kind, options = Path(folder).resolve(), "", ""
        for line in os.fsdecode(_MOUNTS.read_bytes()).splitlines():  # a later mount covers an earlier one
            fields = line.split(" ")
            if path.is_relative_to(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), fields[1])):
                kind, options = fields[2:4]
        if kind in _COPY_ON_WRITE and "nodatacow" not in options.split(",") and not _is_exempt(path):
            return kind
    return None


def _is_exempt(folder: Path) -> bool:
    import fcntl

    flags = bytearray(8)
    with suppress(OSError):  # a file system without attributes
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _GET_FLAGS, flags)
        finally:
            os.close(descriptor)
    return bool(int.from_bytes(flags[:4], sys.byteorder) & _NO_COPY_ON_WRITE)
