"""An in-memory disk that distinguishes stable storage from the page cache.

In a power loss, each sector keeps a random number of its oldest unsynced writes and loses the rest. The same goes for
each directory's unsynced creations, renames and removals. Syncing a file does not persist its name, and syncing a
directory does not sync its parent.
"""

from __future__ import annotations

import errno
import itertools
from collections.abc import Callable
from random import Random
from typing import Final, Protocol

from attrs import frozen

SECTORS: Final = (512, 4096)
PAGE: Final = 4096
NAME_BYTES_MAX: Final = 255
DIRTY_WRITES_MAX: Final = 2048
"""The maximum number of unsynced writes per file. When a file has more, the older half becomes durable, which simulates
the kernel's writeback."""


class Inode:
    """A file with its content, or a directory."""

    __slots__ = ("cached", "dirty", "durable", "is_folder", "links", "number")

    def __init__(self, *, is_folder: bool = False) -> None:
        self.cached = bytearray()
        self.durable = bytearray()
        self.dirty: list[tuple[int, bytes] | int] = []
        """The unsynced changes in order: (offset, bytes) for a write, or an int for a new file size."""
        self.is_folder = is_folder
        self.links = 0
        self.number = 0
        """The inode number. It is 0 until `Disk.number_of` assigns one."""

    def write(self, offset: int, data: bytes) -> None:
        _write(self.cached, offset, data)
        self.dirty.append((offset, data))
        if len(self.dirty) > DIRTY_WRITES_MAX:
            self.settle(DIRTY_WRITES_MAX // 2)

    def resize(self, nbytes: int) -> None:
        if nbytes != len(self.cached):
            _resize(self.cached, nbytes)
            self.dirty.append(nbytes)

    def settle(self, count: int) -> None:
        """Make the oldest `count` unsynced changes durable."""
        for change in self.dirty[:count]:
            if isinstance(change, int):
                _resize(self.durable, change)
            else:
                _write(self.durable, *change)
        del self.dirty[:count]

    def forget(self, count: int) -> None:
        """Simulate a failed fsync: drop the oldest `count` unsynced changes, so that they never reach stable
        storage."""
        del self.dirty[:count]

    def survivor(self, rng: Random, keep: float) -> Inode:
        """Return a copy of the inode as a power loss would leave it.

        With probability `keep`, a sector keeps all its unsynced writes. Every other sector keeps a random number of its
        oldest unsynced writes, and loses the rest.
        """
        left = Inode(is_folder=self.is_folder)
        left.number = self.number
        image = bytearray(self.durable)
        sector = rng.choice(SECTORS)
        fates: dict[int, int] = {}
        grown = len(self.dirty) if rng.random() < keep else rng.randrange(len(self.dirty) + 1)
        for number, change in enumerate(self.dirty):
            if isinstance(change, int):
                if number < grown:
                    _resize(image, change)
                continue
            offset, data = change
            taken = 0
            while taken < len(data):
                at = offset + taken
                page = at // sector
                size = min(len(data) - taken, (page + 1) * sector - at)
                fate = fates.get(page)
                if fate is None:
                    # A page is written back as a whole, so it has all its writes up to some point.
                    fate = fates[page] = len(self.dirty) if rng.random() < keep else rng.randrange(len(self.dirty) + 1)
                if number < fate:
                    _write(image, at, data[taken : taken + size])
                taken += size
        left.cached = image
        left.durable = bytearray(image)
        return left


def _write(image: bytearray, offset: int, data: bytes) -> None:
    end = offset + len(data)
    if offset > len(image):
        _resize(image, offset)
    if end > len(image) and offset < len(image):
        _resize(image, end)
    image[offset:end] = data


def _resize(image: bytearray, nbytes: int) -> None:
    if nbytes < len(image):
        del image[nbytes:]
    else:
        image.extend(bytes(nbytes - len(image)))


class Holder(Protocol):
    """A process that holds a file lock."""

    is_dead: bool

    @property
    def pid(self) -> int: ...


@frozen
class _Change:
    """One file creation, rename or removal.

    `paths` pairs each changed path with its new inode, or with None if the path was removed. `folders` are the
    directories that contain these paths.
    """

    paths: tuple[tuple[str, Inode | None], ...]
    folders: tuple[str, ...]


class Disk:
    """One machine's disk: its contents and its current faults."""

    def __init__(self, name: str, rng: Random, *, quota: int = 1 << 30, sync_seconds: float = 0.001) -> None:
        self.name = name
        self.quota = quota
        self.reserved = 0
        """The number of bytes that the node cannot use. A fault increases this number to simulate a full disk."""
        self.sync_seconds = sync_seconds
        self.write_seconds = 0.0
        """How long each write to the page cache takes. A fault increases this time to simulate a slow disk."""
        self.stalled_until = 0.0
        """The virtual time before which no sync completes."""
        self.was_full_until = 0.0
        self.failing_syncs = 0
        self.failing_writes = 0
        self.has_failed = False
        """Whether a write or sync has ever failed on this disk. After such a failure, the simulator does not count it
        as a bug if the node exits with an error."""
        self.cold = 0.0
        """The probability that `pread_nowait` misses the page cache."""
        self.used = 0
        self.flips: list[tuple[str, int, int]] = []
        """The injected bit flips, as (path, offset, original byte)."""
        self.watcher: Callable[[str, str], None] | None = None
        """Called with the kind and path of each operation that is about to change the disk. It may kill the process."""
        self.rng = rng
        root = Inode(is_folder=True)
        self._names: dict[str, Inode] = {"/": root}
        self._durable: dict[str, Inode] = {"/": root}
        self._changes: list[_Change] = []
        self._numbers = itertools.count(1)
        self.locks: dict[str, Holder] = {}

    # Names

    def find(self, path: str) -> Inode | None:
        return self._names.get(path)

    def number_of(self, inode: Inode) -> int:
        """Return an inode's number. Numbers are never reused."""
        inode.number = inode.number or next(self._numbers)
        return inode.number

    def names_in(self, folder: str) -> list[str]:
        prefix = folder.rstrip("/") + "/"
        return sorted(
            path[len(prefix) :]
            for path in self._names
            if path.startswith(prefix) and path != "/" and "/" not in path[len(prefix) :]
        )

    def paths(self) -> list[str]:
        return sorted(path for path, inode in self._names.items() if not inode.is_folder)

    def paths_below(self, folder: str) -> list[str]:
        """Return the paths of all files and directories below `folder`, each directory before its contents."""
        return sorted(path for path in self._names if path.startswith(folder + "/"))

    def bytes_below(self, folder: str) -> int:
        prefix = folder + "/"
        return sum(len(inode.cached) for path, inode in self._names.items() if path.startswith(prefix))

    def change(self, *steps: tuple[str, Inode | None]) -> None:
        """Change directory entries. Each step is a (path, inode) pair, and an inode of None removes the path.

        Raises OSError (ENAMETOOLONG) before changing anything.
        """
        for path, inode in steps:
            if inode is not None and len(path.rpartition("/")[2].encode()) > NAME_BYTES_MAX:
                raise OSError(errno.ENAMETOOLONG, "File name too long", path)
        folders = []
        for path, inode in steps:
            if parent_of(path) not in folders:
                folders.append(parent_of(path))
            former = self._names.pop(path, None)
            if former is not None:
                former.links -= 1
                if not former.links:
                    self.used -= len(former.cached)
            if inode is not None:
                if not inode.links:
                    self.used += len(inode.cached)
                inode.links += 1
                self._names[path] = inode
        self._changes.append(_Change(steps, tuple(folders)))

    def make_durable(self, folder: str) -> None:
        """Simulate an fsync of a directory, which makes the file creations, renames and removals in that directory
        durable.

        So are the earlier changes inside a directory that one of those removes, since its path may be used again.
        """
        folders, durable, kept = {folder}, [], []
        for change in reversed(self._changes):
            if folders.isdisjoint(change.folders):
                kept.append(change)
            else:
                durable.append(change)
                folders.update(path for path, inode in change.paths if inode is None)
        for change in reversed(durable):
            _apply(self._durable, change)
        self._changes = kept[::-1]

    def prepare_folder(self, path: str) -> None:
        """Create a directory that is already durable, as if it predated the simulation."""
        parts = path.strip("/").split("/")
        for depth in range(1, len(parts) + 1):
            name = "/" + "/".join(parts[:depth])
            if name not in self._names:
                self._names[name] = self._durable[name] = Inode(is_folder=True)

    def wipe(self, folder: str) -> None:
        """Durably delete everything below a directory."""
        for names in (self._names, self._durable):
            for path in [path for path in names if path.startswith(folder + "/")]:
                del names[path]
        self._changes = [change for change in self._changes if not _is_below(change, folder)]
        self.flips = [flip for flip in self.flips if not flip[0].startswith(folder + "/")]
        self.used = sum(len(inode.cached) for inode in self._names.values())
        self.locks = {}

    def delete(self, path: str) -> None:
        """Durably delete a file."""
        self.change((path, None))
        self.make_durable(parent_of(path))

    def copy_of(self, folder: str) -> dict[str, Inode]:
        """Return a synced copy of the current contents of everything below a directory."""
        copy: dict[str, Inode] = {}
        for path in self.paths_below(folder):
            inode = self._names[path]
            twin = copy[path] = Inode(is_folder=inode.is_folder)
            twin.cached, twin.durable, twin.number = bytearray(inode.cached), bytearray(inode.cached), inode.number
        return copy

    def put_back(self, copy: dict[str, Inode], *, keeps_inodes: bool) -> None:
        """Restore a wiped directory from `copy`, which is a result of `copy_of`.

        With `keeps_inodes`, the files keep their inode numbers, as when a volume snapshot is restored.
        """
        for path, inode in copy.items():
            inode.number = inode.number if keeps_inodes else 0
            inode.links = 1
            self._names[path] = self._durable[path] = inode
            self.used += len(inode.cached)

    # Free space

    @property
    def free(self) -> int:
        return max(0, self.quota - self.reserved - self.used)

    def grow(self, inode: Inode, nbytes: int) -> None:
        """Allocate space for a file to grow to `nbytes`. Raises OSError (ENOSPC)."""
        more = nbytes - len(inode.cached)
        if more > 0 and inode.links:
            if more > self.free:
                raise OSError(errno.ENOSPC, "No space left on device")
            self.used += more

    # Faults

    def lose_power(self, rng: Random) -> None:
        """Simulate a power loss by discarding a random part of all unsynced changes."""
        keep = rng.choice((0.0, 0.0, 0.3, 0.8, 1.0))
        lost: list[str] = []
        for change in self._changes:
            if any(folder in lost for folder in change.folders) or rng.random() >= keep:
                lost.extend(change.folders)
            else:
                _apply(self._durable, change)
        self._changes = []
        copies: dict[int, Inode] = {}
        names: dict[str, Inode] = {}
        self.used = 0
        for path, inode in sorted(self._durable.items()):
            if path != "/" and parent_of(path) not in names:
                continue  # its directory was not durable
            copy = copies.get(id(inode))
            if copy is None:
                copy = copies[id(inode)] = inode.survivor(rng, keep)
                self.used += len(copy.cached)
            copy.links += 1
            names[path] = copy
        self._names = names
        self._durable = dict(names)
        self.locks = {}

    def flip_bit(self, path: str, offset: int, bit: int) -> None:
        """Flip one bit of a file, both in the page cache and on stable storage."""
        inode = self._names[path]
        self.flips.append((path, offset, inode.cached[offset]))
        for image in (inode.cached, inode.durable):
            if offset < len(image):
                image[offset] ^= 1 << bit

    @property
    def corrupted(self) -> list[tuple[str, int, int]]:
        """The injected bit flips that have not been repaired, as (path, offset, original byte)."""
        return [
            (path, offset, before)
            for path, offset, before in self.flips
            if (inode := self._names.get(path)) is not None
            and offset < len(inode.cached)
            and (inode.cached[offset] ^ before).bit_count() == 1
        ]

    def written_bytes(self, path: str) -> int:
        """Return the length of a file's durable content, without trailing zeros."""
        return len(self._names[path].durable.rstrip(b"\0"))

    def drop_cache(self, inode: Inode) -> None:
        """Evict a file's clean pages, so that later reads see the durable content plus the unsynced writes."""
        image = bytearray(inode.durable)
        for change in inode.dirty:
            if isinstance(change, int):
                _resize(image, change)
            else:
                _write(image, *change)
        _resize(image, len(inode.cached))  # the size stays, even if a failed sync has lost its change
        inode.cached[:] = image


def _apply(names: dict[str, Inode], change: _Change) -> None:
    for path, inode in change.paths:
        if inode is None:
            names.pop(path, None)
        else:
            names[path] = inode


def _is_below(change: _Change, folder: str) -> bool:
    return any(path.startswith(folder + "/") for path, _ in change.paths)


def parent_of(path: str) -> str:
    return path.rpartition("/")[0] or "/"
