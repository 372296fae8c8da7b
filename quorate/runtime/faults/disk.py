"""Disk fault injection for real processes: a layer over the file system, controlled through a JSON file.

`QUORATE_FAULTS=<path>` names that file, the *fault plan*. A process started with this variable routes all its file I/O
through the layer and logs a warning. Without the variable, this module is not imported.

    {"boot_id": "second-boot",
     "folders": {"/data/n0": {"lose_unsynced": true, "sync_delay_ms": 5}}}

`boot_id` is read at startup and replaces the machine's boot id. A node that sees a changed boot id assumes that the
page cache was lost. If any directory has the `lose_unsynced` fault, each process start gets a new boot id, because each
exit simulates a power failure.

`folders` maps data directories to their `Faults`. A file gets the faults of the innermost listed directory that
contains it, and other files are unaffected. The set of directories is fixed at startup, but their faults may change at
any time: write a new plan and rename it over the old one. The plan is reloaded when one of the directories is used, at
most every 20 ms.

**Power failure.** With `lose_unsynced`, unsynced changes (data, sizes, new names, renames and removals) exist only in
this process, so `kill -9` loses exactly what a power failure could.

- Writes go to an in-memory copy of the file, which memory maps also see. A sync copies the changes to the real file.
- A new file stays in `DIRECTORY/.unsynced` until its directory is synced. If the process dies first, the next process
  that locks the directory deletes the file.
- Creating, renaming and removing whole directories takes effect on disk immediately, as it may on a real file system.
- Open files are held in memory in full, so keep log segments small.

**Evidence.** The first time a fault triggers after a plan change, a JSON line with the directory, the fault's name and
the pid is appended to `<path>.effects`. Until that line appears, the fault has had no effect.

Delays block the caller as they would on a real machine: a slow or stalled write blocks the event loop, and a slow or
stalled sync blocks its worker thread.
"""

from __future__ import annotations

import errno
import json
import os
import random
import shutil
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import attrs
import trio
from attrs import field, frozen

from quorate.runtime.env import Buffer, File, FileIdentity
from quorate.runtime.file_modes import FILE_MODE
from quorate.runtime.files import RealFile, RealFiles, data_extents, directory_of, identity_of

STAGING = ".unsynced"
_POLL_INTERVAL_S = 0.02
_PAGE = 4096
_COPY_BYTES = 1 << 20
EFFECTS_SUFFIX = ".effects"


class PlanError(OSError):
    """Raised when the fault plan cannot be read or is invalid."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(errno.EINVAL, f"fault plan {path}: {reason}")

    def __str__(self) -> str:
        return str(self.strerror)


def _errno_name(instance: object, attribute: attrs.Attribute[Any], value: str | None) -> None:
    if value is not None and not isinstance(getattr(errno, value, None), int):
        raise ValueError(f"{attribute.name}: {value!r} is not an errno name such as EIO or ENOSPC")


@frozen(kw_only=True)
class Faults:
    """The faults to inject into one directory. The defaults describe a healthy disk."""

    lose_unsynced: bool = False
    """Keep unsynced changes in this process only, so that killing it simulates a power failure. Read only at
    startup."""
    early_write_back: float = 0.0
    """The probability that one page of a write reaches the disk without a sync. Applies only with `lose_unsynced`.

    This simulates page cache writeback, and produces torn and reordered writes.
    """
    seed: int = 0
    """The random seed that selects the pages for `early_write_back`."""
    sync_delay_ms: float = 0.0
    """Extra latency of each file sync."""
    write_delay_ms: float = 0.0
    """Extra latency of each write."""
    write_fails: str | None = field(default=None, validator=_errno_name)
    """The name of an errno, such as EIO or ENOSPC, with which every write fails."""
    sync_fails: str | None = field(default=None, validator=_errno_name)
    """The name of an errno with which every file sync fails. The unsynced data is lost, even if a later sync
    succeeds."""
    read_fails: str | None = field(default=None, validator=_errno_name)
    """The name of an errno with which every read fails."""
    unreadable: Mapping[str, Sequence[Sequence[int]]] = field(factory=dict)
    """Maps a file's path, relative to the directory, to the byte ranges [from, to) whose reads fail with EIO.

    Only a file that exists when the entry is added to the fault plan is affected. Overwriting a range, or replacing the
    file, makes the range readable again.
    """
    stall_writes: bool = False
    """Block all writes while this is true."""
    stall_syncs: bool = False
    """Block all file syncs while this is true."""
    free_bytes: int | None = None
    """Simulated free space. Writes fail with ENOSPC once files have grown by this much since the value was set.
    Removing files frees space. Set a larger value or None to end the shortage."""
    wall_clock_ms: int = 0
    """Wall-clock skew for the process that has locked the directory."""
    total_bytes: int | None = None
    """Simulated total size of the file system.

    If this is set, `free_space` reports the simulated size and free space. If it is None, `free_space` reports the real
    disk, even while `free_bytes` makes writes fail. A disk quota behaves the same way.
    """


@frozen
class Plan:
    """The parsed contents of a fault plan file."""

    folders: Mapping[str, Faults]
    boot_id: str | None = None


def parse_plan(data: bytes, path: str) -> Plan:
    """Parse the JSON of a fault plan. `path` names the file in errors. Raises PlanError."""
    try:
        document = json.loads(data)
        folders = {str(folder).rstrip("/"): Faults(**faults) for folder, faults in document.pop("folders").items()}
        if relative := [folder for folder in folders if not folder.startswith("/")]:
            raise PlanError(path, f"{relative[0]!r} is not an absolute path")
        return Plan(folders=folders, **document)
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise PlanError(path, f"{type(error).__name__}: {error}") from error


class _Control:
    """Holds the current fault plan, reloads it when its file changes, and records which faults have triggered."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._seen: tuple[int, int, int] | None = None
        self._next_poll = 0.0
        self._lock = threading.Lock()
        self.plan = Plan({})
        self.on_change: list[Callable[[], None]] = []
        self._read()

    def _read(self) -> None:
        try:
            with open(self._path, "rb") as file:
                stat = os.fstat(file.fileno())
                self._seen = (stat.st_mtime_ns, stat.st_ino, stat.st_size)
                data = file.read()
        except OSError as error:
            raise PlanError(self._path, error.strerror or str(error)) from error
        self.plan = parse_plan(data, self._path)

    def record_effect(self, folder: str, fault: str) -> None:
        """Record that `fault` has triggered in `folder`. Tests read these records from `<fault plan path>.effects`."""
        line = json.dumps({"folder": folder, "fault": fault, "pid": os.getpid()}) + "\n"
        descriptor = os.open(self._path + EFFECTS_SUFFIX, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            os.write(descriptor, line.encode())
        finally:
            os.close(descriptor)

    def poll(self) -> None:
        """Reload the fault plan if its file has changed.

        Raises PlanError if the plan cannot be read, so that a test does not silently continue without faults.
        """
        now = time.monotonic()
        if now < self._next_poll:
            return
        with self._lock:
            self._next_poll = now + _POLL_INTERVAL_S
            try:
                stat = os.stat(self._path)  # noqa: PTH116
            except OSError as error:
                raise PlanError(self._path, error.strerror or str(error)) from error
            if (stat.st_mtime_ns, stat.st_ino, stat.st_size) == self._seen:
                return
            self._read()
            for callback in self.on_change:
                callback()


class _Directory:
    """The state of one directory under fault injection: its faults, simulated free space and unsynced changes."""

    def __init__(self, control: _Control, path: str) -> None:
        self.path = path
        self._control = control
        self._faults = control.plan.folders[path]
        self.loses_unsynced = self._faults.lose_unsynced
        self._free = self._faults.free_bytes
        self._space_lock = threading.Lock()
        self._chance = random.Random(f"{self._faults.seed}/{path}")
        self._unreadable: dict[Hashable, list[tuple[int, int]]] = {}
        self._mark_unreadable()
        self._staged = 0
        self._is_clean = False
        self._triggered: set[str] = set()
        """The faults that have triggered since the plan last changed."""
        self.names_lock = threading.RLock()
        self.names: dict[str, _Inode | None] = {}
        """Maps a path to the in-memory copy of its file, if the file may differ from the disk. None means it was
        removed."""
        self.pending: set[str] = set()
        """The paths whose creation, rename or removal has not been synced yet."""
        control.on_change.append(self._change)

    def _trigger(self, fault: str) -> None:
        if fault not in self._triggered:
            self._triggered.add(fault)
            self._control.record_effect(self.path, fault)

    def _change(self) -> None:
        self._triggered.clear()
        before, self._faults = self._faults, self._control.plan.folders.get(self.path, Faults())
        if self._faults.free_bytes != before.free_bytes:
            with self._space_lock:
                self._free = self._faults.free_bytes
        if self._faults.unreadable != before.unreadable:
            self._mark_unreadable()

    def _mark_unreadable(self) -> None:
        marked: dict[Hashable, list[tuple[int, int]]] = {}
        for name, ranges in self._faults.unreadable.items():
            try:
                descriptor = os.open(f"{self.path}/{name}", os.O_RDONLY | os.O_CLOEXEC)
            except FileNotFoundError:
                continue  # already replaced, because another process noticed first
            try:
                marked[identity_of(descriptor)] = [(int(start), int(end)) for start, end in ranges]
            finally:
                os.close(descriptor)
        self._unreadable = marked

    @property
    def faults(self) -> Faults:
        self._control.poll()
        return self._faults

    def before_write(self, path: str) -> None:
        """Stall or delay a write to `path`, or fail it with OSError, as the fault plan demands."""
        faults = self._stall_and_delay("stall_writes", "write_delay_ms")
        if faults.write_fails is not None:
            self._trigger("write_fails")
            raise _os_error(faults.write_fails, path)

    def before_sync(self) -> str | None:
        """Delay or stall a sync as the fault plan demands. Return the errno name with which the sync must fail, or
        None."""
        faults = self._stall_and_delay("stall_syncs", "sync_delay_ms")
        if faults.sync_fails is not None:
            self._trigger("sync_fails")
        return faults.sync_fails

    def before_read(self, path: str) -> None:
        fails = self.faults.read_fails
        if fails is not None:
            self._trigger("read_fails")
            raise _os_error(fails, path)

    def wall_clock_ms(self) -> int:
        offset = self.faults.wall_clock_ms
        if offset:
            self._trigger("wall_clock_ms")
        return offset

    def is_unreadable(self, file: RealFile, offset: int, nbytes: int) -> bool:
        """Return whether an injected read error affects any byte in this range of `file`."""
        if not self._unreadable:
            return False
        ranges = self._unreadable.get(file.identity(), ())
        if not any(start < offset + nbytes and offset < end for start, end in ranges):
            return False
        self._trigger("unreadable")
        return True

    def mark_readable(self, file: RealFile, offset: int, nbytes: int) -> None:
        """Clear any injected read errors from a range that was overwritten, like a drive that remaps bad sectors."""
        ranges = self._unreadable.get(file.identity()) if self._unreadable else None
        if ranges is not None:
            stop = offset + nbytes
            parts = [part for start, end in ranges for part in ((start, min(end, offset)), (max(start, stop), end))]
            ranges[:] = [(start, end) for start, end in parts if start < end]

    def _stall_and_delay(self, stall: str, delay: str) -> Faults:
        """Wait as the fields of `Faults` with these names demand. Return the faults at the end of the stall."""
        while getattr(faults := self.faults, stall):
            self._trigger(stall)
            time.sleep(_POLL_INTERVAL_S)
        if delay_ms := getattr(faults, delay):
            self._trigger(delay)
            time.sleep(delay_ms / 1000)
        return faults

    def grow(self, nbytes: int, path: str) -> None:
        """Subtract `nbytes` from the simulated free space. A negative value frees space. Raises OSError (ENOSPC)."""
        self._control.poll()
        with self._space_lock:
            if self._free is None:
                return
            if nbytes > max(0, self._free):
                self._trigger("free_bytes")
                raise _os_error("ENOSPC", path)
            self._free -= nbytes

    def space(self, free: int, total: int) -> tuple[int, int]:
        """Return the (free, total) bytes to report for the disk, given the real values `free` and `total`.

        The result is simulated if the fault plan sets `total_bytes`.
        """
        faults = self.faults
        if faults.total_bytes is None:
            return free, total
        return min(self._free if self._free is not None else free, faults.total_bytes), faults.total_bytes

    def page_written_back(self, start: int, end: int) -> tuple[int, int] | None:
        """Simulate the kernel's background writeback, which can save written data before it is synced.

        Picks a random page of the written range `start` to `end`, and returns the (start, end) of the written bytes in
        that page. Returns None if no writeback occurs. The fault plan sets the probability.
        """
        probability = self._faults.early_write_back
        if not probability or self._chance.random() >= probability:
            return None
        page = self._chance.randrange(start // _PAGE, (end + _PAGE - 1) // _PAGE) * _PAGE
        return max(start, page), min(end, page + _PAGE)

    def new_staged_path(self) -> str:
        staging = f"{self.path}/{STAGING}"
        os.makedirs(staging, exist_ok=True)  # noqa: PTH103
        self._staged += 1
        return f"{staging}/{os.getpid()}-{self._staged}"

    def forget_dead_process(self) -> None:
        """Delete the files that an earlier process created but never synced, as a power failure would.

        The caller must hold the directory's lock.
        """
        if self.loses_unsynced and not self._is_clean:
            self._is_clean = True
            shutil.rmtree(f"{self.path}/{STAGING}", ignore_errors=True)


def _os_error(name: str, path: str) -> OSError:
    number: int = getattr(errno, name)
    return OSError(number, f"{os.strerror(number)} (injected)", path)


def _private_memory(name: str) -> int:
    """Return the descriptor of an anonymous file that disappears when the process exits."""
    create = getattr(os, "memfd_create", None)
    if create is not None:
        return int(create(os.path.basename(name)[:200], os.MFD_CLOEXEC))  # noqa: PTH119
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _copy(source: int, target: int, start: int, end: int) -> None:
    while start < end:
        data = os.pread(source, min(_COPY_BYTES, end - start), start)
        if not data:
            return
        os.pwrite(target, data, start)
        start += len(data)


class _Inode:
    """A file that keeps its unsynced writes in process memory, so that they are lost when the process exits."""

    def __init__(self, folder: _Directory, path: str, *, is_new: bool) -> None:
        self.folder = folder
        self.real_path = folder.new_staged_path() if is_new else path
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT | os.O_TRUNC if is_new else 0)
        self._real = os.open(self.real_path, flags, FILE_MODE)
        self.memory = _private_memory(path)
        os.ftruncate(self.memory, os.fstat(self._real).st_size)
        for start, end in data_extents(self._real):
            _copy(self._real, self.memory, start, end)
        self.handles = 0
        self._dirty: list[tuple[int, int]] = []
        self._shrunk_to: int | None = None
        self._lock = threading.Lock()
        self._write_back_lock = threading.Lock()

    @property
    def identity(self) -> FileIdentity:
        return identity_of(self._real)

    @property
    def is_dirty(self) -> bool:
        size, real_size = os.fstat(self.memory).st_size, os.fstat(self._real).st_size
        return bool(self._dirty) or self._shrunk_to is not None or size != real_size

    def written(self, start: int, end: int) -> None:
        """Mark a byte range as written but not synced.

        If the fault plan simulates background writeback, one page of the range may be copied to disk immediately.
        """
        with self._lock:
            if self._dirty and self._dirty[-1][0] <= start <= self._dirty[-1][1]:
                self._dirty[-1] = (self._dirty[-1][0], max(end, self._dirty[-1][1]))
            else:
                self._dirty.append((start, end))
        page = self.folder.page_written_back(start, end)
        if page is not None:
            _copy(self.memory, self._real, *page)

    def truncate(self, nbytes: int) -> None:
        with self._lock:
            if nbytes < os.fstat(self.memory).st_size:
                self._shrunk_to = nbytes if self._shrunk_to is None else min(nbytes, self._shrunk_to)
            os.ftruncate(self.memory, nbytes)

    def write_back(self) -> None:
        """Copy all unsynced data from memory to disk, and sync it. Concurrent writes may or may not be included."""
        with self._write_back_lock:
            with self._lock:
                dirty, self._dirty = self._dirty, []
                shrunk_to, self._shrunk_to = self._shrunk_to, None
                size = os.fstat(self.memory).st_size
            if shrunk_to is not None:
                os.ftruncate(self._real, shrunk_to)
            os.ftruncate(self._real, size)
            for start, end in dirty:
                _copy(self.memory, self._real, start, min(end, size))
            os.fsync(self._real)

    def lose_dirty(self) -> None:
        """Mark all unsynced data as clean without writing it, as the kernel does after a failed sync.

        The data can still be read, but a later sync does not save it.
        """
        with self._lock:
            self._dirty = []
            self._shrunk_to = None

    @property
    def is_nameless(self) -> bool:
        """True if the file is new and its directory has not been synced yet, so that a power failure would lose the
        file."""
        return directory_of(self.real_path) == f"{self.folder.path}/{STAGING}"

    def drop(self) -> None:
        os.close(self.memory)
        os.close(self._real)
        if self.is_nameless:
            os.unlink(self.real_path)  # noqa: PTH108


class FaultyFile(RealFile):
    """A `RealFile` with injected faults. With the `lose_unsynced` fault, writes stay in process memory until synced."""

    __slots__ = ("_folder", "_inode")

    def __init__(
        self,
        path: str,
        descriptor: int,
        sync_limiter: trio.CapacityLimiter,
        readers: trio.CapacityLimiter,
        folder: _Directory,
        inode: _Inode | None,
    ) -> None:
        super().__init__(path, descriptor, sync_limiter, readers)
        self._folder = folder
        self._inode = inode

    def pread(self, nbytes: int, offset: int) -> bytes:
        self._folder.before_read(self._path)
        if self._folder.is_unreadable(self, offset, nbytes):
            raise _os_error("EIO", self._path)
        return super().pread(nbytes, offset)

    def pread_nowait(self, nbytes: int, offset: int) -> bytes | None:
        """Read from the page cache only. Return None for a range that the fault plan makes unreadable."""
        self._folder.before_read(self._path)
        if self._folder.is_unreadable(self, offset, nbytes):
            return None
        return super().pread_nowait(nbytes, offset)

    def pwrite(self, data: Buffer, offset: int) -> None:
        self._before_write(offset, memoryview(data).nbytes)
        super().pwrite(data, offset)
        self._written(offset, memoryview(data).nbytes)

    def pwritev(self, parts: Sequence[Buffer], offset: int) -> None:
        nbytes = sum(memoryview(part).nbytes for part in parts)
        self._before_write(offset, nbytes)
        for part in parts:
            super().pwrite(part, offset)
            offset += memoryview(part).nbytes
        self._written(offset - nbytes, nbytes)

    def _before_write(self, offset: int, nbytes: int) -> None:
        self._folder.before_write(self._path)
        self._folder.grow(max(0, offset + nbytes - self.size()), self._path)

    def _written(self, offset: int, nbytes: int) -> None:
        self._folder.mark_readable(self, offset, nbytes)
        if self._inode is not None and nbytes:
            self._inode.written(offset, offset + nbytes)

    async def sync(self) -> None:
        """Run `sync_now` in a worker thread, so that injected delays do not block the event loop."""
        await trio.to_thread.run_sync(self.sync_now, limiter=self._sync_limiter)

    def sync_now(self) -> None:
        fails = self._folder.before_sync()
        if fails is not None:
            if self._inode is not None:
                self._inode.lose_dirty()
            raise _os_error(fails, self._path)
        if self._inode is not None:
            self._inode.write_back()
        else:
            super().sync_now()

    def allocate(self, nbytes: int, start: int = 0) -> None:
        self._folder.before_write(self._path)
        self._folder.grow(max(0, nbytes - self.size()), self._path)
        if self._inode is None:
            super().allocate(nbytes, start)
        elif nbytes > self.size():
            self._inode.truncate(nbytes)

    def truncate(self, nbytes: int) -> None:
        self._folder.before_write(self._path)
        self._folder.grow(min(0, nbytes - self.size()), self._path)  # growing makes a hole, which needs no space
        if self._inode is None:
            super().truncate(nbytes)
        else:
            self._inode.truncate(nbytes)

    def identity(self) -> FileIdentity:
        """Return the (device, inode number, generation) of the file on disk.

        The `lose_unsynced` fault redirects I/O to an in-memory copy of the file, but does not change this result.
        """
        return super().identity() if self._inode is None else self._inode.identity

    def is_at(self, path: str) -> bool:
        """Return whether `path` refers to this file, taking unsynced renames and removals into account."""
        inode = self._inode
        if inode is None:
            return super().is_at(path)
        with inode.folder.names_lock:
            return inode.folder.names.get(path) is inode

    def close(self) -> None:
        """Close the file. Unsynced data stays in memory, as it would in a page cache."""
        is_open = self._descriptor >= 0
        super().close()
        inode, self._inode = self._inode, None
        if inode is not None and is_open:
            folder = inode.folder
            with folder.names_lock:
                inode.handles -= 1
                _drop_if_settled(folder, inode)


def _drop_if_settled(folder: _Directory, inode: _Inode) -> None:
    """Free a file's in-memory copy once the file is closed and both its data and its directory entry are synced."""
    if inode.handles:
        return
    paths = [path for path, each in folder.names.items() if each is inode]
    if paths and (inode.is_dirty or any(path in folder.pending for path in paths)):
        return
    for path in paths:
        del folder.names[path]
    inode.drop()


class FaultyFiles(RealFiles):
    """Implements `quorate.runtime.env.Files` with the faults of a plan injected."""

    def __init__(self, plan_path: str) -> None:
        """Load the fault plan at `plan_path`. Raises PlanError."""
        super().__init__()
        self._control = _Control(plan_path)
        plan = self._control.plan
        self.boot_id = plan.boot_id
        if any(faults.lose_unsynced for faults in plan.folders.values()):
            self.boot_id = f"{plan.boot_id or 'boot'}/{uuid.uuid4().hex}"
        folders = sorted(plan.folders, key=len, reverse=True)
        self._folders = [_Directory(self._control, folder) for folder in folders]
        self._own: _Directory | None = None
        """The directory in the fault plan that this process has locked, if any."""

    def _folder(self, path: str) -> _Directory | None:
        path = os.path.abspath(path)  # noqa: PTH100
        for folder in self._folders:
            if path.startswith(f"{folder.path}/") or path == folder.path:
                return folder
        return None

    def _lossy(self, path: str) -> _Directory | None:
        folder = self._folder(path)
        return folder if folder is not None and folder.loses_unsynced else None

    def open(self, path: str, *, create: bool = False) -> File:
        folder = self._folder(path)
        if folder is None:
            return super().open(path, create=create)
        inode = None
        if folder.loses_unsynced:
            with folder.names_lock:
                inode = self._inode(folder, path, create)
                inode.handles += 1
                descriptor = os.dup(inode.memory)
        else:
            descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0), FILE_MODE)
        return FaultyFile(path, descriptor, self._sync_limiter, self._readers, folder, inode)

    def _inode(self, folder: _Directory, path: str, create: bool) -> _Inode:
        known = folder.names.get(path)
        if known is not None:
            return known
        is_there = path not in folder.names and super().exists(path)
        if not is_there and not create:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if not is_there and not os.path.isdir(directory_of(path)):  # noqa: PTH112
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), directory_of(path))
        inode = folder.names[path] = _Inode(folder, path, is_new=not is_there)
        if not is_there:
            folder.pending.add(path)
        return inode

    def exists(self, path: str) -> bool:
        folder = self._lossy(path)
        if folder is not None and path in folder.names:
            return folder.names[path] is not None
        return super().exists(path)

    def listdir(self, path: str) -> list[str]:
        names = set(super().listdir(path))
        folder = self._lossy(path)
        if folder is not None:
            names.discard(STAGING)
            with folder.names_lock:
                for known, inode in folder.names.items():
                    if directory_of(known) == path.rstrip("/"):
                        (names.discard if inode is None else names.add)(os.path.basename(known))  # noqa: PTH119
        return sorted(names)

    def read_bytes(self, path: str) -> bytes:
        folder = self._folder(path)
        if folder is None:
            return super().read_bytes(path)
        file = self.open(path)
        try:
            return file.pread(file.size(), 0)
        finally:
            file.close()

    def rename(self, old: str, new: str) -> None:
        """Rename a file or directory. With the `lose_unsynced` fault, a file's rename reaches the disk only at
        `sync_dir`."""
        folder = self._lossy(old)
        if folder is None or os.path.isdir(old):  # noqa: PTH112
            with self._freeing(new):
                super().rename(old, new)
            if folder is not None:
                self._move_below(folder, old, new)
            return
        if self._lossy(new) is not folder:
            raise OSError(errno.EXDEV, "a rename from one directory of the fault plan to another", old, None, new)
        with folder.names_lock:
            inode = self._inode(folder, old, create=False)
            self._replace(folder, new, inode)
            self._replace(folder, old, None)

    def unlink(self, path: str) -> None:
        folder = self._folder(path)
        if folder is None:
            super().unlink(path)
            return
        if not self.exists(path):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        if not folder.loses_unsynced:
            size = os.path.getsize(path)  # noqa: PTH202
            super().unlink(path)
            folder.grow(-size, path)
            return
        with folder.names_lock:
            inode = folder.names.get(path)
            size = os.fstat(inode.memory).st_size if inode is not None else os.path.getsize(path)  # noqa: PTH202
            folder.grow(-size, path)
            self._replace(folder, path, None)

    def _replace(self, folder: _Directory, path: str, inode: _Inode | None) -> None:
        before = folder.names.get(path)
        folder.names[path] = inode
        folder.pending.add(path)
        if before is not None and before is not inode and before not in folder.names.values():
            _drop_if_settled(folder, before)

    def remove_tree(self, path: str) -> None:
        """Remove a directory tree from the disk immediately, even if the fault plan defers other changes until a
        sync."""
        folder = self._lossy(path)
        with self._freeing(path):
            super().remove_tree(path)
        if folder is not None:
            self._move_below(folder, path, None)

    @contextmanager
    def _freeing(self, path: str) -> Iterator[None]:
        """Return the space of the file or tree at `path` to the simulated disk, once the block has removed it."""
        folder, nbytes = self._folder(path), 0
        for each in () if folder is None else (Path(path), *Path(path).rglob("*")):
            with suppress(FileNotFoundError):
                nbytes += each.stat().st_size if each.is_file() else 0
        yield
        if folder is not None:
            folder.grow(-nbytes, path)

    def _move_below(self, folder: _Directory, old: str, new: str | None) -> None:
        """Update the in-memory state of the files under directory `old`, after the directory was renamed to `new`.

        If `new` is None, the directory was removed.
        """
        with folder.names_lock:
            for known in [known for known in folder.names if known.startswith(f"{old}/")]:
                inode = folder.names.pop(known)
                was_pending = known in folder.pending
                folder.pending.discard(known)
                if new is not None:
                    moved = new + known[len(old) :]
                    folder.names[moved] = inode
                    if was_pending:
                        folder.pending.add(moved)
                    if inode is not None and inode.real_path == known:
                        inode.real_path = moved
                elif inode is not None:
                    _drop_if_settled(folder, inode)

    def sync_dir(self, path: str) -> None:
        """Apply the directory's pending creations, renames and removals to the disk, and sync it."""
        folder = self._lossy(path)
        if folder is not None:
            with folder.names_lock:
                # New names first, so that a file renamed within the directory always has a name.
                here = sorted(known for known in folder.pending if directory_of(known) == path.rstrip("/"))
                for known in sorted(here, key=lambda known: folder.names[known] is None):
                    self._settle(folder, known)
        super().sync_dir(path)

    def _settle(self, folder: _Directory, path: str) -> None:
        """Apply the unsynced creation, rename or removal of `path` to the real disk."""
        folder.pending.discard(path)
        inode = folder.names[path]
        if inode is None:
            del folder.names[path]
            with suppress(FileNotFoundError):
                os.unlink(path)  # noqa: PTH108
            return
        if inode.real_path != path:
            if inode.is_nameless:
                os.replace(inode.real_path, path)  # noqa: PTH105
            else:  # the old name is removed when its own directory is synced
                aside = folder.new_staged_path()
                os.link(inode.real_path, aside)
                os.replace(aside, path)  # noqa: PTH105
            inode.real_path = path
        _drop_if_settled(folder, inode)

    def free_space(self, path: str) -> tuple[int, int]:
        """Return (free, total) bytes. The values are simulated if the fault plan sets `total_bytes`."""
        folder = self._folder(path)
        if folder is None:
            return super().free_space(path)
        return folder.space(*super().free_space(folder.path))

    def lock(self, path: str) -> AbstractContextManager[None]:
        """Lock a data directory. No faults are injected into the lock file.

        To simulate a power failure, this also deletes the files that an earlier process created but never synced.
        """
        held = super().lock(path)
        folder = self._folder(path)
        if folder is not None:
            folder.forget_dead_process()
            self._own = folder
        return held

    def wall_clock_ms(self) -> int:
        """Return the wall-clock skew that the fault plan sets for this process, in milliseconds."""
        return 0 if self._own is None else self._own.wall_clock_ms()
