"""The file API of a simulated process, implemented on its machine's simulated disk."""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import trio

from chaos.sim.machines.disk import PAGE, Inode, parent_of
from chaos.sim.machines.machine import BaseProcess, Machine, ProcessDead
from quorate.runtime.env import Buffer, File, FileIdentity
from quorate.runtime.file_modes import FILE_MODE
from quorate.runtime.files import Locked, join_parts, replace_atomically


class SimFile:
    """A simulated `quorate.runtime.env.File`, opened by one process."""

    __slots__ = ("_disk", "_inode", "_is_closed", "_machine", "_path", "_process")

    def __init__(self, process: BaseProcess, path: str, inode: Inode) -> None:
        self._process = process
        self._machine: Machine = process.machine
        self._disk = process.machine.disk
        self._path = path
        self._inode = inode
        self._is_closed = False

    @property
    def path(self) -> str:
        return self._path

    def _check(self) -> None:
        if self._process.is_dead:
            raise ProcessDead
        if self._is_closed:
            raise OSError(errno.EBADF, "Bad file descriptor")

    def pread(self, nbytes: int, offset: int) -> bytes:
        self._check()
        return bytes(self._inode.cached[offset : offset + nbytes])

    def pread_nowait(self, nbytes: int, offset: int) -> bytes | None:
        self._check()
        if self._disk.cold and self._disk.rng.random() < self._disk.cold:
            return None
        return self.pread(nbytes, offset)

    async def pread_in_thread(self, nbytes: int, offset: int) -> bytes:
        data: bytes = await self._process.run_in_thread(self.pread, nbytes, offset)
        return data

    def pread_parts(self, parts: Sequence[tuple[int, int]], base: int, nbytes: int) -> bytes:
        return join_parts(self, parts, base)

    def pwrite(self, data: Buffer, offset: int) -> None:
        self._check()
        content, was_dead = bytes(data), self._process.is_dead
        try:
            self._process.crash_point("write", self._path)
        except ProcessDead:
            if not was_dead:  # a kill interrupts a long write at a page boundary, so its first pages are written
                front = content[: max(0, (offset + len(content) // 2) // PAGE * PAGE - offset)]
                if front and offset + len(front) <= len(self._inode.cached):
                    self._inode.write(offset, front)
            raise
        disk = self._disk
        if disk.failing_writes:
            disk.failing_writes -= 1
            disk.has_failed = True
            raise OSError(errno.EIO, "Input/output error")
        disk.grow(self._inode, offset + len(content))
        self._inode.write(offset, content)
        if disk.write_seconds:
            if self._process.is_in_thread:
                self._process.debt += disk.write_seconds
            else:
                self._machine.clock.spend(disk.write_seconds)

    def pwritev(self, parts: Sequence[Buffer], offset: int) -> None:
        self.pwrite(b"".join(parts), offset)

    async def sync(self) -> None:
        self._check()
        await trio.lowlevel.checkpoint_if_cancelled()
        process, disk, inode = self._process, self._disk, self._inode
        count = len(inode.dirty)
        shield = process.shielded()
        try:
            with shield:
                await self._machine.delay(disk.sync_seconds * (0.5 + disk.rng.random()))
                while disk.stalled_until > self._machine.time.now:
                    await self._machine.delay(disk.stalled_until - self._machine.time.now)
        finally:
            process.release(shield)
        if process.is_dead:
            await trio.lowlevel.checkpoint()
        self._sync(count)

    def sync_now(self) -> None:
        self._check()
        self._wait_here()
        self._sync(len(self._inode.dirty))

    def _sync(self, count: int) -> None:
        self._process.crash_point("sync", self._path)
        disk = self._disk
        count = min(count, len(self._inode.dirty))
        if disk.failing_syncs:
            disk.failing_syncs -= 1
            disk.has_failed = True
            self._inode.forget(count)
            raise OSError(errno.EIO, "Input/output error")
        self._inode.settle(count)

    def _wait_here(self) -> None:
        _wait_here(self._process)

    def allocated_bytes(self) -> int:
        return self.size()

    def allocate(self, nbytes: int, start: int = 0) -> None:
        self._check()
        self._process.crash_point("resize", self._path)
        if nbytes > len(self._inode.cached):
            self._disk.grow(self._inode, nbytes)
            self._inode.resize(nbytes)

    def truncate(self, nbytes: int) -> None:
        self._check()
        self._process.crash_point("resize", self._path)
        self._disk.grow(self._inode, nbytes)
        if self._inode.links:
            self._disk.used -= max(0, len(self._inode.cached) - nbytes)
        self._inode.resize(nbytes)

    def size(self) -> int:
        self._check()
        return len(self._inode.cached)

    def data_extents(self, offset: int) -> list[tuple[int, int]]:
        self._check()
        return [(offset, len(self._inode.cached))] if offset < len(self._inode.cached) else []

    def is_at(self, path: str) -> bool:
        self._check()
        return self._disk.find(path) is self._inode

    def identity(self) -> FileIdentity:
        self._check()
        return 0, self._disk.number_of(self._inode), 0

    def advise(self, kind: str, offset: int = 0, nbytes: int = 0) -> None:
        """Simulate `posix_fadvise`: evict the file's cached pages if `kind` is "dontneed", and otherwise do nothing."""
        self._check()
        if kind == "dontneed":
            self._disk.drop_cache(self._inode)

    def lock_pages(self) -> bool:
        self._check()
        return True

    def unlock_pages(self) -> None:
        """Do nothing, because the simulator does not lock pages in memory."""

    def close(self) -> None:
        self._is_closed = True


def _wait_here(process: BaseProcess) -> None:
    """Simulate the latency of one fsync by making the current simulated worker thread finish later. Does nothing
    outside a worker thread."""
    if process.is_in_thread:
        disk = process.machine.disk
        stall = max(0.0, disk.stalled_until - process.machine.time.now)
        process.debt = max(process.debt + disk.sync_seconds * (0.5 + disk.rng.random()), stall)


class SimFiles:
    """The simulated `quorate.runtime.env.Files` of one process."""

    def __init__(self, process: BaseProcess) -> None:
        self._process = process
        self._disk = process.machine.disk

    def _check(self) -> None:
        if self._process.is_dead:
            raise ProcessDead

    def open(self, path: str, *, create: bool = False) -> File:
        self._check()
        inode = self._disk.find(path)
        if inode is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
            self._check_folder(parent_of(path))
            self._process.crash_point("create", path)
            inode = Inode()
            self._disk.change((path, inode))
        elif inode.is_folder:
            raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
        return SimFile(self._process, path, inode)

    def _check_folder(self, path: str) -> None:
        folder = self._disk.find(path)
        if folder is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        if not folder.is_folder:
            raise NotADirectoryError(errno.ENOTDIR, "Not a directory", path)

    def exists(self, path: str) -> bool:
        self._check()
        return self._disk.find(path) is not None

    def listdir(self, path: str) -> list[str]:
        self._check()
        return self._disk.names_in(path)

    def make_dirs(self, path: str) -> None:
        self._check()
        parts = path.strip("/").split("/")
        for count in range(1, len(parts) + 1):
            name = "/" + "/".join(parts[:count])
            found = self._disk.find(name)
            if found is None:
                self._process.crash_point("create", name)
                self._disk.change((name, Inode(is_folder=True)))
            elif not found.is_folder:
                raise FileExistsError(errno.EEXIST, "File exists", name)

    def read_bytes(self, path: str) -> bytes:
        file = self.open(path)
        return file.pread(file.size(), 0)

    def write_atomic(self, path: str, data: bytes) -> None:
        replace_atomically(self, path, data)

    def rename(self, old: str, new: str) -> None:
        self._check()
        inode = self._disk.find(old)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", old)
        self._check_folder(parent_of(new))
        self._process.crash_point("rename", old)
        steps: list[tuple[str, Inode | None]] = [(old, None), (new, inode)]
        if inode.is_folder:
            if self._disk.names_in(new):
                raise OSError(errno.ENOTEMPTY, "Directory not empty", new)
            for path in self._disk.paths_below(old):
                steps += [(path, None), (new + path[len(old) :], self._disk.find(path))]
        self._disk.change(*steps)

    def unlink(self, path: str) -> None:
        self._check()
        inode = self._disk.find(path)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        if inode.is_folder:
            raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
        self._process.crash_point("unlink", path)
        self._disk.change((path, None))

    def remove_tree(self, path: str) -> None:
        self._check()
        if self._disk.find(path) is None:
            return
        for each in [*reversed(self._disk.paths_below(path)), path]:
            self._process.crash_point("unlink", each)
            self._disk.change((each, None))

    def sync_dir(self, path: str) -> None:
        self._check()
        self._check_folder(path)
        self._process.crash_point("sync", path)
        _wait_here(self._process)
        self._disk.make_durable(path)

    def permissions(self, path: str) -> int:
        return FILE_MODE

    def free_space(self, path: str) -> tuple[int, int]:
        self._check()
        return self._disk.free, self._disk.quota

    def lock(self, path: str) -> AbstractContextManager[None]:
        self._check()
        inode = self._disk.find(path)
        file = f"{path}/lock" if inode is not None and inode.is_folder else path
        self.open(file, create=True)
        holder = self._disk.locks.get(file)
        if holder is not None and not holder.is_dead:
            raise Locked(parent_of(file), holder.pid)
        self._disk.locks[file] = self._process
        return self._held(file)

    @contextmanager
    def _held(self, file: str) -> Iterator[None]:
        try:
            yield
        finally:
            if self._disk.locks.get(file) is self._process:
                del self._disk.locks[file]
