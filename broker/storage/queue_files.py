"""The files that store ConsumeQueue entries ("units").

A file's path is `<data_dir>/consumequeue/<topic>/<queue id>/<byte offset of the file's first entry>`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from itertools import pairwise
from typing import Any, Final

from attrs import define

from broker.errors import DISK_FULL, sync_or_stop
from broker.storage.queue_checksums import QueueChecksums
from broker.storage.queue_repair import LostFiles, UnitsLost
from broker.storage.queue_state import QueueState
from broker.storage.records import UNIT, UNIT_BYTES, UNIT_RANGE
from quorate.runtime.env import File, Files
from quorate.runtime.fd_cache import UNREADABLE, OpenFiles
from quorate.runtime.files import sync_dirs, thread_lock

DOUBT: Final = "~doubt"
"""Name of a directory that is created among the topic directories when a damaged queue file is found.

If this directory exists at startup, all queue files are verified. The name is not a valid topic name.
"""

FILE_NAME_BYTES: Final = 143
"""Longest directory name that every file system allows. Most allow 255 bytes, but eCryptfs does not."""
CHECKSUMMED_UNITS: Final = 4_000
"""Number of entries of an earlier release that get their checksums in one step."""
_NEIGHBOURS: Final = 2
"""A search by position ends beside a corrupt entry that misleads it, which then contradicts the entry after that."""


def folder_name(topic: str) -> str:
    """Return the directory name for a topic's queues.

    This is normally the topic's name. A name that is too long for a directory is shortened, and a separator and a hash
    are appended. The separator is illegal in topic names, so the result cannot clash with another topic.
    """
    if len(topic) <= FILE_NAME_BYTES:
        return topic
    digest = hashlib.blake2b(topic.encode(), digest_size=16).hexdigest()
    return f"{topic[: FILE_NAME_BYTES - len(digest) - 1]}~{digest}"


def first_untrimmed(first_position: int, low: int, high: int, position_at: Callable[[int], int]) -> int:
    """Return the first queue offset in [low, high) whose message is at or after log position `first_position`.

    Returns `high` if there is none. `position_at(offset)` gives a message's log position. The search is exponential
    from `low`, because retention removes only a small part of a queue at a time.
    """
    step = 1
    while low < high and position_at(min(low + step, high) - 1) < first_position:
        low = min(low + step, high)
        step *= 2
    high = max(low, min(low + step, high) - 1)
    while low < high:
        middle = (low + high) // 2
        if position_at(middle) < first_position:
            low = middle + 1
        else:
            high = middle
    return low


class QueueFilesShort(Exception):
    """Raised when the queue files hold fewer entries than the checkpoint says. They must be rebuilt from the log."""


@define
class TailWrite:
    """One write of a queue's buffered index entries, from byte `at` of its index on, within one file."""

    queue: QueueState
    at: int
    units: bytes
    extends_file: bool
    """Whether the file must already hold the entries before `at`."""
    losses: int
    """`LostFiles.losses` when the write was planned."""
    is_done: bool = False
    is_file_short: bool = False


class QueueFiles:
    """Reads, writes, verifies and deletes a node's ConsumeQueue files, on behalf of `QueueTable`."""

    def __init__(self, files: Files, data_dir: str, file_units: int, open_files: int) -> None:
        self._files = files
        self._data_dir = data_dir
        self.folder = f"{data_dir}/consumequeue"
        self.trash = f"{data_dir}/trash"
        """Directory for files that are no longer used. The maintenance task empties it."""
        self.file_units = file_units
        self._file_bytes = file_units * UNIT_BYTES
        self._open: OpenFiles[str] = OpenFiles(open_files)
        self._checksums = QueueChecksums(file_units)
        self.lost = LostFiles(files, self._file_bytes, self._checksums)
        self._unsynced: dict[str, QueueState] = {}
        """Files written since the last checkpoint."""
        self._have_new_names: set[str] = set()
        """Directories that have gained files or subdirectories since the last checkpoint."""
        self._trash_count = 0
        self._writing = thread_lock()
        """Keeps a late write of a deleted queue from overwriting the entries of a new queue of the same name."""

    def _folder_of(self, queue: QueueState) -> str:
        return f"{self.folder}/{folder_name(queue.topic)}/{queue.queue_id}"

    def _path(self, queue: QueueState, first_byte: int) -> str:
        return f"{self._folder_of(queue)}/{first_byte:020d}"

    def _opened(self, path: str) -> File | None:
        """Return the cached open file, or None if it does not exist."""
        file = self._open.get(path)
        if file is None:
            try:
                file = self._open.open(lambda: self._files.open(path))
            except FileNotFoundError:
                return None
            self._open.keep(path, file)
        return file

    def _close_below(self, folder: str) -> None:
        for path in self._open.held():
            if path.startswith(folder):
                self._open.drop(path)

    def unit(self, queue: QueueState, offset: int) -> tuple[int, int, int]:
        """Return the ConsumeQueue entry at queue offset `offset` as (log position, message size, tags code).

        The offset must exist in the queue.
        """
        if offset >= queue.tail_offset:
            found: tuple[int, int, int] = UNIT.unpack_from(queue.tail, (offset - queue.tail_offset) * UNIT_BYTES)
        else:
            found = UNIT.unpack(self.read(queue, offset, offset + 1))
        return found

    def units(self, queue: QueueState, start: int, end: int) -> bytes:
        """Return the entries for the queue offsets [start, end), which must exist, without reading ahead."""
        first = queue.tail_offset
        in_files = self.read(queue, start, min(end, first)) if start < min(end, first) else b""
        return in_files + queue.tail[max(0, start - first) * UNIT_BYTES : max(0, end - first) * UNIT_BYTES]

    def read(self, queue: QueueState, start: int, end: int) -> bytes:
        """Read the ConsumeQueue entries for the queue offsets [start, end) from disk, and verify them.

        Raises UnitsLost if a file is damaged, or another OSError.
        """
        if queue.is_unread:
            self._verify_last(queue)
        if max(start, queue.min_offset) < min(end, queue.checksums_from):
            self._verify_order(queue, start, end)
        low, high = self._checksums.span(queue, start, end)
        units = self._read_unverified(queue, low, high)
        if corrupt := self._checksums.mismatches(queue, low, units):
            first = corrupt[0].start // self.file_units * self._file_bytes
            raise self._lose(queue, first, self._path(queue, first))
        return units[(start - low) * UNIT_BYTES : (end - low) * UNIT_BYTES]

    def _verify_order(self, queue: QueueState, start: int, end: int) -> None:
        """Raise UnitsLost unless the entries around [start, end), which lack checksums, are in log order."""
        low, high = max(queue.min_offset, start - _NEIGHBOURS), min(queue.tail_offset, end + _NEIGHBOURS)
        ranges = UNIT_RANGE.iter_unpack(self._read_unverified(queue, low, high))
        if not all(0 <= size <= after - at for (at, size), (after, _size) in pairwise(ranges)):
            raise self.reject(queue, low, high)

    async def add_checksums(self, queue: QueueState, run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Compute checksums for the newest entries that an earlier release wrote without them. Raises OSError."""
        start = max(queue.min_offset, (queue.checksums_from - 1) // CHECKSUMMED_UNITS * CHECKSUMMED_UNITS)
        with suppress(OSError):  # the read below handles it
            await run_in_thread(self._prefetch, queue, start, start + CHECKSUMMED_UNITS)
        if queue.min_offset <= start < queue.checksums_from and not queue.gone and not self.lost.has(queue):
            start, end = self._checksums.span(queue, start, queue.checksums_from + 1)
            self._checksums.prepend(queue, start, self.read(queue, start, end))

    def _read_unverified(self, queue: QueueState, start: int, end: int) -> bytes:
        at = start * UNIT_BYTES
        stop = end * UNIT_BYTES
        parts: list[bytes] = []
        while at < stop:
            first = at - at % self._file_bytes
            nbytes = min(stop, first + self._file_bytes) - at
            path = self._path(queue, first)
            data = self._read(path, nbytes, at - first)
            if len(data) != nbytes:
                raise self._lose(queue, first, path)
            parts.append(data)
            at += nbytes
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def _read(self, path: str, nbytes: int, offset: int) -> bytes:
        """Read from a file. The result is short or empty if the file is truncated, missing or unreadable."""
        try:
            file = self._opened(path)
            return file.pread(nbytes, offset) if file is not None else b""
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
            return b""

    def _verify_last(self, queue: QueueState) -> None:
        """Check that the last entry in a queue's files matches the checkpoint, and raise UnitsLost if it does not.

        Startup verifies only some queues. The others get this check when they are first used. May raise OSError.
        """
        at = (queue.tail_offset - 1) * UNIT_BYTES
        first = at - at % self._file_bytes
        path = self._path(queue, first)
        unit = self._read(path, UNIT_BYTES, at - first)
        queue.is_unread = False
        if int.from_bytes(unit[:8]) != queue.last_position or len(unit) < UNIT_BYTES:
            raise self.reject(queue, queue.tail_offset - 1, queue.tail_offset)

    def reject(self, queue: QueueState, start: int, end: int) -> UnitsLost:
        """Schedule the files with the wrong entries [start, end) for repair, and return the error to raise."""
        error = UnitsLost(self._folder_of(queue))
        for offset in range(start - start % self.file_units, min(end, queue.tail_offset), self.file_units):
            path = self._path(queue, offset * UNIT_BYTES)
            with suppress(OSError):  # the repair must not salvage anything from this file
                self._files.unlink(path)
            error = self._lose(queue, offset * UNIT_BYTES, path)
        return error

    def _lose(self, queue: QueueState, first_byte: int, path: str) -> UnitsLost:
        """Schedule the damaged file at `path` for repair, and return the error to raise.

        `first_byte` is the byte offset in the queue's index at which the file begins.
        """
        self._open.drop(path)
        queue.block_bytes, queue.gap = {}, (0, 0, 0)
        with suppress(OSError):  # the disk may reject writes
            self._files.make_dirs(f"{self.folder}/{DOUBT}")
        return self.lost.lose(queue, first_byte, path)

    def plan_writes(self, queue: QueueState) -> list[TailWrite]:
        """Return the writes that store a queue's buffered index entries, or none during a repair. Raises OSError."""
        if queue.is_unread:
            with suppress(UnitsLost):
                self._verify_last(queue)
        writes: list[TailWrite] = []
        at, rest = queue.tail_offset * UNIT_BYTES, b"" if self.lost.has(queue) else queue.tail
        while rest:
            space = self._file_bytes - at % self._file_bytes
            extends_file = space < self._file_bytes and queue.min_offset < queue.tail_offset
            writes.append(TailWrite(queue, at, rest[:space], extends_file, self.lost.losses))
            at, rest = at + space, rest[space:]
        return writes

    def write(self, writes: Sequence[TailWrite]) -> None:
        """Perform `writes`, without fsync. Raises OSError. May run in a thread; call `finish` afterwards."""
        for write in writes:
            with self._writing:
                try:
                    if not write.queue.gone:
                        self._write_one(write)
                except FileNotFoundError:
                    write.is_file_short = write.extends_file

    def _write_one(self, write: TailWrite) -> None:
        offset = write.at % self._file_bytes
        path = self._path(write.queue, write.at - offset)
        if not write.extends_file:
            self._files.make_dirs(self._folder_of(write.queue))
        # Not through the shared cache: the event loop may delete or replace the file meanwhile.
        with closing(self._open.open(lambda: self._files.open(path, create=not write.extends_file))) as file:
            write.is_file_short = write.extends_file and file.size() < offset
            if not write.is_file_short:
                file.pwrite(write.units, offset)
                write.is_done = True

    def finish(self, writes: Sequence[TailWrite]) -> None:
        """Drop from memory the index entries that `write` has stored. Until then, readers and checkpoints use those."""
        losses = self.lost.losses
        for write in writes:
            queue = write.queue
            # After a loss, the write may have gone to a file that was set aside.
            if queue.gone or write.losses != losses or write.at != queue.tail_offset * UNIT_BYTES:
                continue
            first = write.at - write.at % self._file_bytes
            path = self._path(queue, first)
            if write.is_file_short:
                self._lose(queue, first, path)
            elif write.is_done:
                self._unsynced[path] = queue
                with suppress(OSError):  # while a file is open, the kernel keeps its writeback errors for the next sync
                    self._opened(path)
                if not write.extends_file:
                    folder = self._folder_of(queue)
                    self._have_new_names |= {folder, folder.rpartition("/")[0], self.folder, self._data_dir}
                self._checksums.append(queue, write.units)
                queue.tail_offset += len(write.units) // UNIT_BYTES
                queue.last_position = int.from_bytes(write.units[-UNIT_BYTES : 8 - UNIT_BYTES])
                queue.tail = queue.tail[len(write.units) :]

    async def sync(self, run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Fsync the queue files written since the last checkpoint. Raises OSError."""
        for path in list(self._unsynced):
            queue = self._unsynced.pop(path, None)
            if queue is None or queue.gone:
                continue
            try:
                await sync_or_stop(self._files, path)
            except FileNotFoundError:
                continue  # its topic was deleted meanwhile
            except OSError:
                self._unsynced[path] = queue
                raise
        folders, self._have_new_names = self._have_new_names, set()
        try:
            await run_in_thread(sync_dirs, self._files, folders)
        except OSError:
            self._have_new_names |= folders
            raise

    def verify(self, queue: QueueState) -> None:
        """Check a queue's files against the checkpoint.

        Raises QueueFilesShort if index entries are missing, or if the last one points to the wrong log position.
        """
        first = queue.min_offset * UNIT_BYTES
        first -= first % self._file_bytes
        end = queue.tail_offset * UNIT_BYTES
        while first < end:
            file = self._opened(self._path(queue, first))
            if file is None or first + file.size() < min(end, first + self._file_bytes):
                raise QueueFilesShort(f"{queue.topic} {queue.queue_id} lacks units before {queue.tail_offset}")
            first += self._file_bytes
        try:
            found = self.unit(queue, queue.tail_offset - 1)[0]
        except UnitsLost as error:
            raise QueueFilesShort(str(error)) from error
        if found != queue.last_position:
            raise QueueFilesShort(
                f"{queue.topic} {queue.queue_id} ends with the message at {found}, not at {queue.last_position}"
            )

    def _truncate(self, queue: QueueState) -> bool:
        """Truncate a queue's files, removing the entries at and after queue offset `queue.tail_offset`.

        Files that lie entirely below the queue's minimum offset are left for the caller to delete. Returns whether
        there are any.
        """
        has_trimmed = False
        end = queue.tail_offset * UNIT_BYTES
        folder = self._folder_of(queue)
        for name in self._files.listdir(folder):
            first = int(name) if name.isdecimal() else end
            path = f"{folder}/{name}"
            if first + self._file_bytes <= queue.min_offset * UNIT_BYTES:
                has_trimmed = True
            elif first >= end:
                self._open.drop(path)
                self._files.unlink(path)
            elif first + self._file_bytes >= end:
                file = self._opened(path)
                if file is not None and file.size() > end - first:
                    file.truncate(end - first)
        return has_trimmed

    def warm_up(self, queues: Sequence[QueueState], first_position: int) -> None:
        """Prefetch parts of the queue files into the page cache. Runs in a thread.

        It reads the parts needed to find each queue's first message at or after log position `first_position`.
        """
        for queue in queues:
            with suppress(OSError):  # the event loop handles the error when it reads the same units
                self._warm_up_one(queue, first_position)

    def _warm_up_one(self, queue: QueueState, first_position: int) -> None:
        def position_at(offset: int) -> int:
            start, end = self._checksums.span(queue, offset, offset + 1)
            return int.from_bytes(self._prefetch(queue, start, end)[(offset - start) * UNIT_BYTES :][:8])

        first_untrimmed(first_position, queue.min_offset, queue.tail_offset, position_at)

    def _prefetch(self, queue: QueueState, start: int, end: int) -> bytes:
        """Read the entries [start, end), or those in the first file, into the page cache. Runs in a thread."""
        at = start % self.file_units * UNIT_BYTES
        # Not through the shared cache: the event loop may delete or replace the file meanwhile.
        with closing(self._files.open(self._path(queue, start * UNIT_BYTES - at))) as file:
            return file.pread((end - start) * UNIT_BYTES, at)

    def _throw_away(self, path: str) -> None:
        """Move a directory into the trash directory, whose contents are deleted later in a background thread."""
        if not self._files.exists(path):
            return
        try:
            self._files.make_dirs(self.trash)
            self._files.rename(path, self._place_in_trash())
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise
            with self._writing:
                self._files.remove_tree(path)  # a full disk has no space for the trash directory

    def _place_in_trash(self) -> str:
        """Return an unused path in the trash directory, whose contents are deleted in the background."""
        self._trash_count += 1
        while self._files.exists(f"{self.trash}/{self._trash_count}"):
            self._trash_count += 1
        return f"{self.trash}/{self._trash_count}"

    def throw_away_files(self, paths: Sequence[str]) -> None:
        """Move files to the trash directory, whose contents are deleted in the background. Raises OSError.

        The files may be anywhere in the data directory.
        """
        if not paths:
            return
        folder = self._place_in_trash()
        try:
            self._files.make_dirs(folder)
            for number, path in enumerate(paths):
                self._files.rename(path, f"{folder}/{number}")
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise
            for path in filter(self._files.exists, paths):
                self._files.unlink(path)

    def list_folders(self) -> list[str]:
        """Return the names of the topic directories.

        The list also includes `DOUBT`, a marker directory, if a damaged queue file has been found.
        """
        return self._files.listdir(self.folder)

    def shorten_folder(self, topic: str) -> None:
        """Rename a topic's directory from the full topic name to the shortened name that `folder_name` returns.

        Earlier releases did not shorten very long topic names.
        """
        self._files.rename(f"{self.folder}/{topic}", f"{self.folder}/{folder_name(topic)}")

    def truncate_topic(self, folder: str, queues: dict[int, QueueState]) -> list[QueueState]:
        """Roll a topic's directory back to a checkpoint. `queues` holds the topic's queues as of that checkpoint.

        The files of these queues are truncated, and the directories of all other queues are deleted. Returns the queues
        that have obsolete files. A file is obsolete if it holds only offsets below its queue's minimum.
        """
        shrunk = []
        for name in self._files.listdir(f"{self.folder}/{folder}"):
            kept = queues.get(int(name)) if name.isdecimal() else None
            if kept is None:
                self._throw_away(f"{self.folder}/{folder}/{name}")
            elif self._truncate(kept):
                shrunk.append(kept)
        return shrunk

    def drop_below(self, queue: QueueState, minimum: int) -> None:
        """Move a queue's files that hold only offsets below `minimum` to the trash directory. Raises OSError."""
        self._checksums.drop_below(queue, minimum)
        folder = self._folder_of(queue)
        unused = [
            f"{folder}/{name}"
            for name in self._files.listdir(folder)
            if name.isdecimal() and int(name) + self._file_bytes <= minimum * UNIT_BYTES
        ]
        for path in unused:
            self._open.drop(path)
            self._unsynced.pop(path, None)
        self.throw_away_files(unused)

    def drop_folder(self, name: str) -> None:
        """Close the files in a topic's directory, and move the directory to the trash."""
        self._close_below(f"{self.folder}/{name}/")
        self._throw_away(f"{self.folder}/{name}")

    def drop_all(self) -> None:
        self._throw_away(self.folder)

    def forget(self) -> None:
        """Close all files and reset the in-memory state."""
        self.close()
        self.lost.forget()
        self._unsynced.clear()

    def close(self) -> None:
        self._open.drop_all()
