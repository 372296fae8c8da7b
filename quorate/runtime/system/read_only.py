"""Reads backups and other programs' files. `Files.open` cannot, because it needs the permission to write."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager


class ReadOnlyFile:
    """A file that is open for reading only. Create it with `open_read_only`."""

    def __init__(self, path: str, descriptor: int) -> None:
        self.path = path
        self._descriptor = descriptor

    def pread(self, nbytes: int, offset: int) -> bytes:
        return os.pread(self._descriptor, nbytes, offset)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def try_lock_shared(self) -> bool:
        """Take a shared POSIX lock until the file is closed. Return False if another process has an exclusive one.

        Java's `FileChannel.tryLock` takes this kind of lock, which is independent of `flock`.
        """
        try:
            fcntl.lockf(self._descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EAGAIN):
                raise
            return False
        return True


@contextmanager
def open_read_only(path: str) -> Iterator[ReadOnlyFile]:
    """Open a file for reading, and close it when the context ends. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield ReadOnlyFile(path, descriptor)
    finally:
        os.close(descriptor)


def is_inside(path: str, folder: str) -> bool:
    """Return whether `path` is `folder` or lies below it, after following symbolic links. Neither has to exist."""
    above = os.path.realpath(folder)
    return os.path.commonpath([os.path.realpath(path), above]) == above
