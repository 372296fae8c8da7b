"""Write markers, with which a restarted node detects that its data directory has lost writes.

A marker is a small file in /dev/shm that records the node's latest write position. It survives a process restart, but
not a reboot, and a container may lose it at each restart. The file's name depends only on the node and the path of its
data directory, so the marker still applies if that directory is replaced by a copy.

The file also holds that path, and is locked while in use. Opening a marker deletes any unlocked markers whose data
directory no longer exists.

No marker is kept if /dev/shm is not a tmpfs, or if the data directory is on that same file system.
"""

from __future__ import annotations

import fcntl
import hashlib
import mmap
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

MEMORY_FOLDER = "/dev/shm"
MOUNTS_FILE = "/proc/self/mountinfo"
RECORD_BYTES_MAX = 64
_PREFIX = "quorate-written-"
_FLAGS = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW


class MemoryWriteMarker:
    """Implements `quorate.runtime.env.WriteMarker` for one data directory, with a file in /dev/shm."""

    def __init__(self, folder: str, owner: str) -> None:
        self._descriptor = -1
        self._map: mmap.mmap | None = None  # a system call per driver iteration would slow a busy broker
        self._path = ""
        try:
            about = Path(folder).stat()
            if not _is_memory(MEMORY_FOLDER) or about.st_dev == Path(MEMORY_FOLDER).stat().st_dev:
                return
            _remove_orphans()
            self._path = marker_path(folder, owner)
            self._open(folder)
        except OSError:  # no space, permission or descriptors: run without a marker
            self._remove()

    def _open(self, folder: str) -> None:
        self._descriptor = os.open(self._path, _FLAGS | os.O_CREAT, 0o600)
        if not _is_own_file(self._descriptor):
            raise PermissionError(f"{self._path} is somebody else's")
        fcntl.flock(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        path = os.fsencode(os.path.realpath(folder))
        os.pwrite(self._descriptor, path, RECORD_BYTES_MAX)
        os.ftruncate(self._descriptor, RECORD_BYTES_MAX + len(path))
        os.pwrite(self._descriptor, os.pread(self._descriptor, RECORD_BYTES_MAX, 0), 0)  # reserves the space
        self._map = mmap.mmap(self._descriptor, RECORD_BYTES_MAX)

    def read(self) -> bytes:
        """Return the bytes stored by `write`, padded with zeros, or b"" if shared memory is unavailable."""
        return self._map[:] if self._map is not None else b""

    def write(self, record: bytes) -> None:
        """Write `record` at the start of the marker file. Does nothing if shared memory is unavailable."""
        if self._map is not None:
            self._map[: len(record)] = record

    def _remove(self) -> None:
        if self._path:
            with suppress(OSError):
                Path(self._path).unlink()
        self.close()

    def close(self) -> None:
        """Close the marker file. Its content stays in shared memory, so that the node can read it after a restart."""
        if self._map is not None:
            self._map.close()
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._map, self._descriptor = None, -1


def marker_path(folder: str, owner: str) -> str:
    """Return the path in /dev/shm of the write marker that the node `owner` keeps for its data directory `folder`."""
    digest = hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()
    return f"{MEMORY_FOLDER}/{_PREFIX}{owner}-{digest[:16]}"


def _is_memory(folder: str) -> bool:
    """Return whether `folder` is the mount point of a tmpfs."""
    for line in Path(MOUNTS_FILE).read_text(encoding="utf-8", errors="replace").splitlines():
        fields, _, rest = line.partition(" - ")
        if fields.split(" ")[4] == folder and rest.startswith("tmpfs "):
            return True
    return False


def _is_own_file(descriptor: int) -> bool:
    about = os.fstat(descriptor)
    return stat.S_ISREG(about.st_mode) and about.st_uid == os.geteuid()


def _orphans() -> Iterator[Path]:
    """Yield the write marker files in /dev/shm that no process is using and whose data directory no longer exists."""
    for path in Path(MEMORY_FOLDER).glob(f"{_PREFIX}*"):
        try:
            descriptor = os.open(path, _FLAGS)
        except OSError:  # just removed, or owned by another user
            continue
        try:
            folder = os.fsdecode(os.pread(descriptor, 4096, RECORD_BYTES_MAX))
            if _is_own_file(descriptor) and not Path(folder).is_dir():
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                yield path
        except BlockingIOError:  # in use, perhaps by a container with a different view of the file system
            continue
        finally:
            os.close(descriptor)


def _remove_orphans() -> None:
    for path in _orphans():
        with suppress(OSError):
            path.unlink()
