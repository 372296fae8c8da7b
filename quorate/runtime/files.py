"""The real file system: positional I/O, background syncs, atomic replacement, and the data directory lock.

Synchronous calls normally touch only the page cache. Syncs, and reads of uncached data, are async. They run in small
dedicated thread pools, so slow work elsewhere never delays a sync.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import shutil
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

import trio

from quorate.runtime.env import Buffer, File, FileIdentity, Files
from quorate.runtime.file_modes import FILE_MODE, make_directories
from quorate.runtime.platforms import IS_POSIX

if IS_POSIX:
    import fcntl

PARTS_PER_CALL = 1024  # IOV_MAX on Linux and macOS
_PARTS_WORTH_A_MAP = 4  # below this, separate reads are cheaper
_GATHERED_BYTES_MAX = 1 << 20
_ZEROS = 1 << 20
_FREED_AT_ONCE = 8 << 20
_RWF_NOWAIT: int | None = getattr(os, "RWF_NOWAIT", None)
_NOT_SUPPORTED = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL})
_MAP_FAILED = ctypes.c_void_p(-1).value
_GET_GENERATION = 0x80087601  # FS_IOC_GETVERSION
_ADVICE: dict[str, int] = {
    kind: getattr(os, name)
    for kind, name in (
        ("normal", "POSIX_FADV_NORMAL"),
        ("sequential", "POSIX_FADV_SEQUENTIAL"),
        ("random", "POSIX_FADV_RANDOM"),
        ("willneed", "POSIX_FADV_WILLNEED"),
        ("dontneed", "POSIX_FADV_DONTNEED"),
    )
    if hasattr(os, name)
}


class Locked(OSError):
    """Raised when another process holds the lock on a data directory."""

    def __init__(self, folder: str, pid: int | None) -> None:
        holder = f"process {pid}" if pid is not None else "another process"
        super().__init__(errno.EAGAIN, f"{folder} is in use by {holder}; two processes must not share a data directory")
        self.folder = folder
        self.pid = pid

    def __str__(self) -> str:
        return str(self.strerror)


def _data_sync(descriptor: int) -> None:
    """Flush a file's data to stable storage, with the strongest call that the platform offers."""
    full_sync = getattr(fcntl, "F_FULLFSYNC", None)
    if full_sync is not None:  # macOS: fsync leaves the data in the drive's cache
        fcntl.fcntl(descriptor, full_sync)
    elif hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def identity_of(descriptor: int) -> FileIdentity:
    """Return the (device, inode number, generation) of an open file. The generation tells reused inode numbers
    apart."""
    stat = os.fstat(descriptor)
    try:
        generation = fcntl.ioctl(descriptor, _GET_GENERATION, bytes(8))
    except OSError:  # a file system without generations
        generation = b""
    return stat.st_dev, stat.st_ino, int.from_bytes(generation, "little")


def data_extents(descriptor: int, offset: int = 0) -> list[tuple[int, int]]:
    """Return the (start, end) ranges of written data at or after `offset`, skipping holes and preallocated space.

    This is deliberately not a generator. If the caller read the file between ranges, readahead could make the kernel
    report unwritten space as data.
    """
    end = os.fstat(descriptor).st_size
    found: list[tuple[int, int]] = []
    while offset < end:
        try:
            start = os.lseek(descriptor, offset, os.SEEK_DATA)
            offset = os.lseek(descriptor, start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:  # only a hole follows
                break
            if error.errno not in _NOT_SUPPORTED:
                raise
            start, offset = offset, end
        found.append((start, offset))
    return found


def join_parts(file: File, parts: Sequence[tuple[int, int]], base: int) -> bytes:
    """Read several ranges of `file`, with one `pread` each, and return them concatenated.

    Each range in `parts` is (position, size), and starts at file offset `position - base`.
    """
    return b"".join([file.pread(size, offset - base) for offset, size in parts])


class _Gatherer:
    """Copies many small ranges of a memory-mapped file into one buffer, with a single system call.

    The kernel does the copying, because that is safe if a page is unreadable or the file was truncated: the call just
    fails with EFAULT. Reading such a page from Python would kill the process with SIGBUS.
    """

    def __init__(self) -> None:
        self._scratch = -1
        self._memory: mmap.mmap | None = None
        """A memory map of the in-memory scratch file (memfd) into which the kernel copies the ranges."""
        self._lock = threading.Lock()

    def gather(self, wanted: list[memoryview], nbytes: int) -> bytes | None:
        """Return the memory-mapped ranges `wanted` as one buffer. `nbytes` is their total size.

        Returns None on any failure, in which case the caller falls back to `pread`.
        """
        if len(wanted) > PARTS_PER_CALL or nbytes > _GATHERED_BYTES_MAX:
            return None
        with self._lock:
            try:
                memory = self._memory if self._memory is not None else self._begin()
                taken = os.pwritev(self._scratch, wanted, 0)
            except OSError:
                return None
            return memory[:nbytes] if taken == nbytes else None

    def _begin(self) -> mmap.mmap:
        create = getattr(os, "memfd_create", None)
        if create is None:
            raise OSError(errno.ENOSYS, "no files in memory")
        if self._scratch < 0:
            self._scratch = create("gathered", os.MFD_CLOEXEC)
        os.ftruncate(self._scratch, _GATHERED_BYTES_MAX)
        self._memory = mmap.mmap(self._scratch, _GATHERED_BYTES_MAX)
        return self._memory

    def __del__(self) -> None:
        if self._scratch >= 0:
            os.close(self._scratch)


class RealFile:
    """Implements `quorate.runtime.env.File` on one file descriptor.

    After `close`, I/O raises OSError (EBADF). The file also closes when it is garbage collected.
    """

    __slots__ = ("_descriptor", "_gatherer", "_locked", "_nowait_flag", "_path", "_readers", "_sync_limiter", "_view")

    def __init__(
        self,
        path: str,
        descriptor: int,
        sync_limiter: trio.CapacityLimiter,
        readers: trio.CapacityLimiter,
        gatherer: _Gatherer | None = None,
    ) -> None:
        self._path = path
        self._descriptor = descriptor
        self._sync_limiter = sync_limiter
        self._readers = readers
        self._nowait_flag = _RWF_NOWAIT
        self._locked: tuple[int, int] | None = None
        self._gatherer = gatherer
        self._view: memoryview | None = None
        """The cached memory map that `view` returns."""

    @property
    def path(self) -> str:
        return self._path

    @property
    def descriptor(self) -> int:
        return self._descriptor

    def pread(self, nbytes: int, offset: int) -> bytes:
        """Read `nbytes` at `offset`. The result is shorter only at the end of the file."""
        data = os.pread(self._descriptor, nbytes, offset)
        if len(data) == nbytes or not data:
            return data
        parts = [data]
        taken = len(data)
        while taken < nbytes:
            data = os.pread(self._descriptor, nbytes - taken, offset + taken)
            if not data:
                break
            parts.append(data)
            taken += len(data)
        return b"".join(parts)

    def pread_nowait(self, nbytes: int, offset: int) -> bytes | None:
        """Read from the page cache only. Return None if the read would have to wait for the disk.

        On systems without RWF_NOWAIT, this is an ordinary blocking read.
        """
        if self._nowait_flag is None:
            return self.pread(nbytes, offset)
        buffer = bytearray(nbytes)
        try:
            taken = os.preadv(self._descriptor, [buffer], offset, self._nowait_flag)
        except BlockingIOError:
            return None
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise
            self._nowait_flag = None
            return self.pread(nbytes, offset)
        if taken == nbytes:
            return bytes(buffer)
        if offset + taken < self.size():
            return None  # the rest is not cached
        return bytes(buffer[:taken])

    async def pread_in_thread(self, nbytes: int, offset: int) -> bytes:
        """Run `pread` in a worker thread. Cancellation waits for the read to finish."""
        return await trio.to_thread.run_sync(self.pread, nbytes, offset, limiter=self._readers)

    def pread_parts(self, parts: Sequence[tuple[int, int]], base: int, nbytes: int) -> bytes:
        """Read several ranges of the file, and return them concatenated.

        Each range in `parts` is (position, size), and starts at file offset `position - base`. `nbytes` is the sum of
        the sizes. This may memory-map the file, so the file's length must not change afterwards.
        """
        if len(parts) > _PARTS_WORTH_A_MAP:
            view = self.view()
            if view is not None and self._gatherer is not None:
                wanted = [view[(start := offset - base) : start + size] for offset, size in parts]
                data = self._gatherer.gather(wanted, nbytes)
                if data is not None:
                    return data
        return join_parts(self, parts, base)

    def view(self) -> memoryview | None:
        """Return a read-only memory map of the whole file. The file's length must not change afterwards.

        Pass the map only to system calls. Reading it from Python would kill the process if a page is unreadable.
        Returns None if the file is empty, or if the process is out of descriptors.
        """
        if self._view is not None or self._gatherer is None:
            return self._view
        nbytes = self.size()
        with suppress(OSError):
            self._view = memoryview(mmap.mmap(self._descriptor, nbytes, prot=mmap.PROT_READ)) if nbytes else None
        return self._view

    def pwrite(self, data: Buffer, offset: int) -> None:
        """Write all of `data` at `offset`. After an OSError, an unknown part of it has been written."""
        written = os.pwrite(self._descriptor, data, offset)
        if written == len(data) and not isinstance(data, memoryview):
            return
        view = memoryview(data).cast("B")
        while written < len(view):
            written += os.pwrite(self._descriptor, view[written:], offset + written)

    def pwritev(self, parts: Sequence[Buffer], offset: int) -> None:
        """Write all `parts` contiguously at `offset`. After an OSError, an unknown amount has been written."""
        for first in range(0, len(parts), PARTS_PER_CALL):
            group = parts[first : first + PARTS_PER_CALL]
            total = sum(memoryview(part).nbytes for part in group)
            written = os.pwritev(self._descriptor, group, offset)
            if written != total:
                self.pwrite(b"".join(group)[written:], offset + written)
            offset += total

    def send_to(self, connection: int, offset: int, nbytes: int) -> int:
        """Send a range of the file to a socket with sendfile, without blocking. Return the number of bytes sent.

        The transfer is zero-copy, so modifying the file also changes data that is still in flight.
        """
        return os.sendfile(connection, self._descriptor, offset, nbytes)

    async def sync(self) -> None:
        """Run fdatasync in a worker thread. Do not retry after an OSError. Cancellation waits for the sync to
        finish."""
        await trio.to_thread.run_sync(_data_sync, self._descriptor, limiter=self._sync_limiter)

    def sync_now(self) -> None:
        """Run fdatasync on the calling thread."""
        _data_sync(self._descriptor)

    def allocated_bytes(self) -> int:
        return os.fstat(self._descriptor).st_blocks * 512

    def allocate(self, nbytes: int, start: int = 0) -> None:
        """Preallocate the file from `start` up to `nbytes`. Raises OSError (ENOSPC) if the disk is too full."""
        fallocate = getattr(os, "posix_fallocate", None)
        if fallocate is not None:
            try:
                fallocate(self._descriptor, start, nbytes - start)
            except OSError as error:
                if error.errno not in _NOT_SUPPORTED:
                    raise
            else:
                return
        position = dict(self.data_extents(0)).get(0, 0)  # the first hole
        while position < nbytes:  # without that call, only writing reserves space
            step = min(_ZEROS, nbytes - position)
            self.pwrite(self.pread(step, position).ljust(step, b"\0"), position)
            position += step

    def truncate(self, nbytes: int) -> None:
        os.ftruncate(self._descriptor, nbytes)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def data_extents(self, offset: int) -> list[tuple[int, int]]:
        """Return the (start, end) ranges at or after `offset` that may contain non-zero bytes."""
        return data_extents(self._descriptor, offset)

    def is_at(self, path: str) -> bool:
        """Return whether `path` still refers to this file. False if the file was removed or replaced."""
        try:
            there = os.stat(path)  # noqa: PTH116 - the Files interface uses plain strings
        except FileNotFoundError:
            return False
        return os.path.samestat(there, os.fstat(self._descriptor))

    def identity(self) -> FileIdentity:
        """Return the file's (device, inode number, generation). The generation tells reused inode numbers apart."""
        return identity_of(self._descriptor)

    def advise(self, kind: str, offset: int = 0, nbytes: int = 0) -> None:
        """Give the kernel an access hint (posix_fadvise). Hints that the platform does not support are ignored."""
        advice = _ADVICE.get(kind)
        if advice is None:
            return
        try:
            os.posix_fadvise(self._descriptor, offset, nbytes, advice)
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise

    def lock_pages(self) -> bool:
        """Lock the file's pages in memory (mlock). Return False if RLIMIT_MEMLOCK or the platform does not allow it.

        This maps the file but never reads the mapping, so a truncated or unreadable file cannot cause a SIGBUS.
        """
        if self._locked is not None:
            return True
        nbytes = self.size()
        libc = ctypes.CDLL(None, use_errno=True)
        if nbytes == 0 or not hasattr(libc, "mlock"):
            return False
        libc.mmap.restype = ctypes.c_void_p
        libc.mmap.argtypes = [
            ctypes.c_void_p,
            ctypes.c_size_t,
            ctypes.c_int,
            ctypes.c_int,
            ctypes.c_int,
            ctypes.c_long,
        ]
        libc.mlock.argtypes = libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
        address = libc.mmap(None, nbytes, mmap.PROT_READ, mmap.MAP_SHARED, self._descriptor, 0)
        if address is None or address == _MAP_FAILED:
            return False
        if libc.mlock(address, nbytes):
            libc.munmap(address, nbytes)
            return False
        self._locked = (address, nbytes)
        return True

    def unlock_pages(self) -> None:
        """Undo `lock_pages`, if it was called, so that the kernel may evict the file's pages again."""
        locked, self._locked = self._locked, None
        if locked is not None:
            ctypes.CDLL(None).munmap(ctypes.c_void_p(locked[0]), ctypes.c_size_t(locked[1]))

    def close(self) -> None:
        """Close the file. Idempotent."""
        self.unlock_pages()
        self._view = None
        descriptor, self._descriptor = self._descriptor, -1  # the descriptor number may be reused
        if descriptor >= 0:
            os.close(descriptor)

    def __del__(self) -> None:
        self.close()


class RealFiles:
    """Implements `quorate.runtime.env.Files` on the operating system's file system."""

    def __init__(self) -> None:
        self._sync_limiter = trio.CapacityLimiter(4)
        self._readers = trio.CapacityLimiter(4)
        self._gatherer = _Gatherer()

    def open(self, path: str, *, create: bool = False) -> File:
        """Open a file for reading and writing. A missing file raises FileNotFoundError, unless `create` is set."""
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return RealFile(path, os.open(path, flags, FILE_MODE), self._sync_limiter, self._readers, self._gatherer)

    def exists(self, path: str) -> bool:
        return os.path.exists(path)  # noqa: PTH110 - the Files interface uses plain strings

    def listdir(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""
        try:
            return sorted(os.listdir(path))  # noqa: PTH208
        except FileNotFoundError:
            return []

    def make_dirs(self, path: str) -> None:
        make_directories(path)

    def read_bytes(self, path: str) -> bytes:
        with open(path, "rb") as file:
            return file.read()

    def permissions(self, path: str) -> int:
        return os.stat(path).st_mode & 0o777  # noqa: PTH116

    def write_atomic(self, path: str, data: bytes) -> None:
        """Replace a file's content atomically and durably. A crash leaves either the old or the new content."""
        replace_atomically(self, path, data)

    def rename(self, old: str, new: str) -> None:
        """Rename `old` to `new`, replacing `new` if it exists. The rename is durable after `sync_dir`."""
        os.replace(old, new)  # noqa: PTH105

    def unlink(self, path: str) -> None:
        """Delete a file. This may block.

        A large file is first truncated in steps, to avoid one long system call. Open readers see the file shrink.
        """
        _truncate_in_steps(path)
        os.unlink(path)  # noqa: PTH108

    def remove_tree(self, path: str) -> None:
        """Remove a directory and everything in it, if it exists."""
        try:
            shutil.rmtree(path)
        except FileNotFoundError:
            return

    def sync_dir(self, path: str) -> None:
        """Make file creations, renames and removals in a directory durable."""
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | getattr(os, "O_DIRECTORY", 0))
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

    def free_space(self, path: str) -> tuple[int, int]:
        """Return (free bytes, total bytes) of the file system that holds `path`, excluding space reserved for root."""
        stats = os.statvfs(path)
        # Like `df`, count space that is reserved for root neither as free nor as used: only the rest can fill up.
        usable = stats.f_blocks - stats.f_bfree + stats.f_bavail
        return stats.f_bavail * stats.f_frsize, usable * stats.f_frsize

    def lock(self, path: str) -> AbstractContextManager[None]:
        """Take an exclusive lock on the file `path`, or on `path`/lock if `path` is a directory. Creates the file if
        needed.

        The lock is taken by this call, not on entering the returned context manager. Raises `Locked` if another process
        has the lock. It is released when the context manager exits or the process ends.
        """
        file = os.path.join(path, "lock") if os.path.isdir(path) else path  # noqa: PTH112, PTH118
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            text = os.pread(descriptor, 32, 0).strip()
            os.close(descriptor)
            raise Locked(directory_of(file), int(text) if text.isdigit() else None) from None
        pid = b"%d\n" % os.getpid()
        with suppress(OSError):  # on a full disk the lock still works, but does not name its holder
            os.pwrite(descriptor, pid, 0)  # overwrite in place, because a full disk has no other block
            os.ftruncate(descriptor, len(pid))
        return _held(descriptor)


def _truncate_in_steps(path: str) -> None:
    """Truncate a large file in steps before it is unlinked.

    Otherwise the kernel frees all blocks at once when the file's last descriptor is closed, which can take 100 ms or
    more. A process that is killed during that call cannot exit until it returns. The process's connections stay open
    meanwhile, which delays failover.
    """
    try:
        found = os.lstat(path)
        if found.st_size <= _FREED_AT_ONCE or found.st_nlink != 1:
            return  # small, or has another hard link that must keep the data
        descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    except OSError:
        return  # `unlink` will report the error
    try:
        for nbytes in reversed(range(0, found.st_size, _FREED_AT_ONCE)):
            os.ftruncate(descriptor, nbytes)
    except OSError:
        return  # for example a full copy-on-write file system; `unlink` frees the rest
    finally:
        os.close(descriptor)


def replace_atomically(files: Files, path: str, data: bytes, *more: bytes) -> None:
    """Implement `Files.write_atomic` for any `Files`: write and sync a temporary file, rename it, sync the
    directory. The parts in `more` follow `data`."""
    temporary = f"{path}.tmp"
    if files.exists(temporary) and files.permissions(temporary) != FILE_MODE:
        files.unlink(temporary)  # a leftover would pass its mode on to the new content
    file = files.open(temporary, create=True)
    try:
        file.truncate(0)
        file.pwritev((data, *more), 0)
        file.sync_now()
    finally:
        file.close()
    files.rename(temporary, path)
    files.sync_dir(directory_of(path))


def read_private(files: Files, path: str) -> bytes:
    """Read a file that contains a secret. Raises OSError, also if the file is accessible to all users."""
    if IS_POSIX and files.permissions(path) & 0o007:  # Windows reports every file as open to all
        raise PermissionError(errno.EACCES, "other users can access it; restrict it with `chmod 600`", path)
    return files.read_bytes(path)


def copy_tree(source: str, target: str) -> None:
    """Copy a directory tree on the real file system, like `cp -a`. Blocks."""
    shutil.copytree(source, target, symlinks=True)


def thread_lock() -> AbstractContextManager[object]:
    """Return a lock for files that threads share with the event loop. Hold it across no `await`: the simulator's
    threads run on the event loop."""
    return threading.Lock()


def sync_dirs(files: Files, folders: Iterable[str]) -> None:
    """Sync each of the directories, skipping any that no longer exists. Raises OSError."""
    for folder in folders:
        with suppress(FileNotFoundError):
            files.sync_dir(folder)


def absolute_path(path: str, base: str = ".") -> str:
    return os.path.abspath(Path(base, Path(path).expanduser()))  # noqa: PTH100 - keeps symbolic links as they are


def directory_of(path: str) -> str:
    return os.path.dirname(path) or "."  # noqa: PTH120


@contextmanager
def _held(descriptor: int) -> Iterator[None]:
    try:
        yield
    finally:
        os.close(descriptor)  # keep the file: if it were removed, two holders could lock two different files
