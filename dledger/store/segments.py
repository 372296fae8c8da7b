"""Segments: the fixed-size files that hold the log's entries. Each is named by the log position of its first byte.

Space is allocated ahead of the writes, so a full disk is detected at allocation. The first segment of a log is a sparse
file that is allocated in steps; all others are allocated whole. A segment's length never changes: truncating the log
overwrites entries with zeros, and retention removes whole files.

Writable segments keep their files open. All others share a cache of file descriptors (`quorate.runtime.fd_cache`).
Python never reads through a memory map, because an unreadable or missing page would kill the process with SIGBUS.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress

from dledger.core.types import BODY_BYTES_MAX, HEADER_BYTES, BadFrame, Entry, parse_entry
from dledger.errors import LogDamaged
from dledger.store.format import LOG_FOLDER, ROWS_FOLDER
from dledger.store.rows import DISK_FULL, ROW_BYTES, Row, last_row, read_row, unpack_row
from quorate.runtime.env import File, Files
from quorate.runtime.fd_cache import UNREADABLE, SharingFile, SharingFiles

NAME_DIGITS = 20
_CHUNK = 1 << 20
_PAGE = 4096
_ZEROS = bytes(_CHUNK)


def segment_name(base: int) -> str:
    return f"{base:0{NAME_DIGITS}d}"


def segment_bases(files: Files, folder: str) -> list[int]:
    """Return the start positions of the existing segment files, ascending."""
    names = files.listdir(f"{folder}/{LOG_FOLDER}")
    return sorted(int(name) for name in names if len(name) == NAME_DIGITS and name.isdigit())


def read_around(file: File, nbytes: int, offset: int) -> tuple[bytes, bool]:
    """Like `pread`, but substitute zeros for unreadable disk pages. Log entries on those pages then fail their
    checksums.

    Returns (data, whether all of it was readable). The data is empty if the file was deleted.
    """
    try:
        return file.pread(nbytes, offset), True
    except OSError as error:
        if error.errno not in UNREADABLE:
            raise
        if error.errno != errno.EIO:
            return b"", False
    parts: list[bytes] = []
    stop = min(offset + nbytes, file.size())
    while offset < stop:
        step = min(_PAGE - offset % _PAGE, stop - offset)
        try:
            parts.append(file.pread(step, offset))
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            parts.append(bytes(step))
        offset += step
    return b"".join(parts), False


def row_bases(files: Files, folder: str) -> list[int]:
    """Return the start positions of the segments that have an entry-index file, ascending."""
    names = files.listdir(f"{folder}/{ROWS_FOLDER}")
    return sorted(int(name) for name in names if len(name) == NAME_DIGITS and name.isdigit())


def last_row_at(files: Files, folder: str, base: int) -> Row | None:
    """Return the last valid record in a segment's entry-index file.

    `base` is the log position at which the segment starts. The segment file itself need not exist.
    """
    file = files.open(f"{folder}/{ROWS_FOLDER}/{segment_name(base)}")
    try:
        return last_row(file)
    finally:
        file.close()


class Segment:
    """A segment file of the log, together with the index file that locates its entries.

    `rows` is the index file. `first_index` is 0 while the segment holds no entry.
    """

    __slots__ = (
        "_readers",
        "base",
        "file",
        "first_index",
        "is_readable",
        "is_retired",
        "known",
        "nbytes",
        "rows",
        "unverified",
    )

    def __init__(self, base: int, nbytes: int, file: File, rows: File, first_index: int = 0) -> None:
        self.base = base
        self.nbytes = nbytes
        self.file = file
        self.rows = rows
        self.first_index = first_index
        self.unverified: bytearray | None = None
        """One flag per 1 MiB chunk: 1 if the chunk's checksums have not been verified since startup, or since a read
        had to go to the disk. None once all are verified."""
        self.known: dict[int, bytes] | None = None
        """An in-memory replacement for the segment's index file while the segment is damaged, otherwise None. It maps
        the index of each intact entry to its encoded index record."""
        self.is_readable = True
        """False if reading some of the segment's pages gave an I/O error."""
        self._readers = 0
        self.is_retired = False

    @property
    def end(self) -> int:
        return self.base + self.nbytes

    def row(self, index: int) -> Row | None:
        """Return an entry's record from the entry-index file, or None if the record is missing or damaged."""
        if self.known is not None:
            return unpack_row(self.known.get(index, b""))
        row = read_row(self.rows, index - self.first_index)
        return row if row is not None and row.index == index else None

    def write_rows(self, first_index: int, rows: bytes) -> None:
        self.rows.pwrite(rows, (first_index - self.first_index) * ROW_BYTES)

    def read_frames(self, position: int, end: int, max_bytes: int) -> list[Entry]:
        """Read and verify consecutive entries from log position `position` up to position `end`.

        Reads at most `max_bytes`, but always the whole first entry. Raises LogDamaged if the first entry is not intact.
        """
        limit = min(end, self.end)
        offset = position - self.base
        data, _ = read_around(self.file, min(max(max_bytes, HEADER_BYTES), limit - position), offset)
        entries: list[Entry] = []
        taken = 0
        while taken + HEADER_BYTES <= len(data):
            try:
                entry = parse_entry(data, taken)
            except BadFrame as error:
                if entries:
                    break
                data = self._read_one(position, limit, error)
                entry = parse_entry(data)
            if entry.position != position + taken:
                break
            entries.append(entry)
            taken += len(entry.frame)
        if not entries:
            raise LogDamaged(f"no entry at position {position} of {self.file.path}")
        return entries

    def _read_one(self, position: int, limit: int, error: BadFrame) -> bytes:
        """Reread the entry at log position `position` at its full length, and return its bytes.

        Call this when parsing failed with `error`, since the first read may have been too short. Never reads beyond
        position `limit`. Raises LogDamaged if the entry is still invalid.
        """
        head, _ = read_around(self.file, HEADER_BYTES, position - self.base)
        length = HEADER_BYTES + int.from_bytes(head[40:44], "little") if len(head) == HEADER_BYTES else 0
        data, _ = read_around(
            self.file, min(length, HEADER_BYTES + BODY_BYTES_MAX, limit - position), position - self.base
        )
        try:
            parse_entry(data)
        except BadFrame:
            raise LogDamaged(f"entry at position {position} of {self.file.path} is damaged: {error}") from error
        return data

    def nonzero_from(self, offset: int) -> int | None:
        """Search the segment in blocks, starting at `offset`, and return the offset of the first block with a nonzero
        byte. Returns None if there is none. Does blocking I/O.

        Allocated but unwritten extents, which make up nearly all of a new segment, are not read.
        """
        for start, end in self.file.data_extents(offset):
            offset = max(offset, start)
            while offset < min(end, self.nbytes):
                step = min(_CHUNK - offset % _CHUNK, self.nbytes - offset)
                data, readable = read_around(self.file, step, offset)
                self.is_readable = self.is_readable and readable
                if data != _ZEROS[: len(data)]:
                    return offset
                offset += step
        return None

    def used_from(self, offset: int) -> int:
        """Estimate how many bytes of data follow `offset` in the segment. Zero-filled space does not count. Blocks."""
        used = 0
        start: int | None = offset
        while start is not None and (start := self.nonzero_from(start)) is not None:
            step = min(_CHUNK - start % _CHUNK, self.nbytes - start)
            used += len(read_around(self.file, step, start)[0].strip(b"\0"))
            start += step
        return used

    def zero(self, start: int, end: int) -> None:
        """Overwrite the bytes [start, end) of the segment file with zeros, without a sync. Blocks.

        Pages are zeroed one at a time, from the last to the first. If the process is killed midway, the remaining data
        then looks like an incomplete write, not like damage. Holes are skipped, so this works on a full disk,
        unless the file system copies on write. After an OSError, the rest also looks like an incomplete write.
        """
        for first, last in reversed(self.file.data_extents(start)):
            stop = min(last, end)
            while stop > first:
                step = min(stop % _PAGE or _PAGE, stop - first)
                self.file.pwrite(_ZEROS[:step], stop - step)
                stop -= step

    def displacement(self, folder: str) -> str:
        """Check that the segment's files have not been removed, replaced or truncated since they were opened. Returns a
        description of the problem, or "" if there is none. Blocks."""
        name = segment_name(self.base)
        gone = f"segment {name} was removed or replaced"
        if not self.file.is_at(f"{folder}/{LOG_FOLDER}/{name}"):
            return gone
        try:
            if not self.is_whole:
                return f"segment {name} was truncated"
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
            return gone  # removed just now, perhaps by a trim
        if not self.rows.is_at(f"{folder}/{ROWS_FOLDER}/{name}"):
            return f"the index rows of segment {name} were removed or replaced"
        return ""

    @property
    def is_whole(self) -> bool:
        """Whether the file still has its full size."""
        return self.file.size() >= self.nbytes

    @property
    def is_shared(self) -> bool:
        """Whether the segment's files are in the shared cache of file descriptors, which may close idle files."""
        return isinstance(self.file, SharingFile)

    def share(self, files: SharingFiles, folder: str) -> None:
        """Hand the segment's files over to the shared descriptor cache `files`, which closes idle files.

        The segment must be fully synced. To write to it again, call `own` first.
        """
        name = segment_name(self.base)
        self.file = files.share(f"{folder}/{LOG_FOLDER}/{name}", self.file)
        self.rows = files.share(f"{folder}/{ROWS_FOLDER}/{name}", self.rows)

    def own(self, files: Files, folder: str) -> None:
        """Make the segment writable by reopening its files outside the shared file descriptor cache. Raises OSError.

        That cache is unsafe for writing: it closes idle files, and a later fsync could then miss a write error.
        """
        name = segment_name(self.base)
        shared = self.file, self.rows
        file = files.open(f"{folder}/{LOG_FOLDER}/{name}")
        self.file, self.rows = file, files.open(f"{folder}/{ROWS_FOLDER}/{name}")
        for each in shared:
            if isinstance(each, SharingFile):
                each.release_descriptor()

    def enter(self) -> None:
        """Keep the segment's files open until the matching `leave` call, so that a worker thread can read them."""
        self._readers += 1

    def leave(self) -> None:
        self._readers -= 1
        if self.is_retired and self._readers == 0:
            self.close()

    def retire(self) -> None:
        """Close the files as soon as no thread is reading them."""
        self.is_retired = True
        if self._readers == 0:
            self.close()

    def close(self) -> None:
        self.file.close()
        self.rows.close()


def retire_all(segments: Iterable[Segment]) -> None:
    for segment in segments:
        segment.retire()


def create_segment(files: Files, folder: str, base: int, nbytes: int, *, reserved: int | None = None) -> Segment:
    """Like `begin_segment`, but also sync the new segment and its directories, so that it survives a power loss.
    Blocks."""
    segment = begin_segment(files, folder, base, nbytes, reserved=reserved)
    try:
        segment.file.sync_now()
        sync_names(files, folder)
    except OSError:
        segment.close()
        files.unlink(segment.file.path)
        raise
    return segment


def sync_names(files: Files, folder: str) -> None:
    """Sync the directories that hold the segment files and the entry-index files. Blocks."""
    files.sync_dir(f"{folder}/{ROWS_FOLDER}")
    files.sync_dir(f"{folder}/{LOG_FOLDER}")


def begin_segment(
    files: Files, folder: str, base: int, nbytes: int, *, warm: bool = False, reserved: int | None = None
) -> Segment:
    """Create a segment of `nbytes` zeros that starts at log position `base`. Blocks.

    The new file is not durable yet: a power loss may lose it or its length. If the disk is full, no file is left
    behind. With `warm`, the zeros are actually written to disk, so that the pages are cached and their blocks
    allocated. With `reserved`, only that many bytes are allocated.
    """
    path = f"{folder}/{LOG_FOLDER}/{segment_name(base)}"
    aside = f"{path}.new"
    file = files.open(aside, create=True)
    rows: File | None = None
    try:
        file.truncate(0)
        file.allocate(reserved or nbytes)
        file.truncate(nbytes)
        if warm:
            for offset in range(0, nbytes, _CHUNK):
                file.pwrite(_ZEROS[: min(_CHUNK, nbytes - offset)], offset)
            file.sync_now()
        rows = files.open(f"{folder}/{ROWS_FOLDER}/{segment_name(base)}", create=True)
        if rows.size():  # old rows next to a new segment would be false evidence of durability
            rows.truncate(0)
            rows.sync_now()
        files.rename(aside, path)
        file.close()
        file = files.open(path)  # opened again under this name, which errors should report
    except OSError:
        file.close()
        if rows is not None:
            rows.close()
        if files.exists(aside):
            files.unlink(aside)
        raise
    return Segment(base, nbytes, file, rows)


def sync_rows(files: Files, folder: str, bases: Iterable[int]) -> None:
    """Fsync the entry-index files of the given segments, skipping deleted ones. Blocks."""
    for base in bases:
        path = f"{folder}/{ROWS_FOLDER}/{segment_name(base)}"
        with suppress(FileNotFoundError), closing(files.open(path)) as rows:
            rows.sync_now()
    files.sync_dir(f"{folder}/{ROWS_FOLDER}")


def open_segment(files: Files, folder: str, base: int, nbytes: int) -> Segment:
    """Open an existing segment. A file that is too short is padded with zeros."""
    file = files.open(f"{folder}/{LOG_FOLDER}/{segment_name(base)}")
    try:
        if file.size() < nbytes:
            try:
                file.allocate(nbytes)
            except OSError as error:
                if error.errno not in DISK_FULL:
                    raise
                file.truncate(nbytes)
        rows = files.open(f"{folder}/{ROWS_FOLDER}/{segment_name(base)}", create=True)
    except OSError:
        file.close()
        raise
    return Segment(base, nbytes, file, rows)


def remove_segments(files: Files, folder: str, bases: Sequence[int]) -> None:
    """Delete the segments that start at the log positions `bases`, from newest to oldest. Blocks.

    The index files are deleted before the segment files, because recovery treats an index file without its segment as
    damage.
    """
    for sub in (ROWS_FOLDER, LOG_FOLDER):
        for base in sorted(bases, reverse=True):
            path = f"{folder}/{sub}/{segment_name(base)}"
            if files.exists(path):
                files.unlink(path)
        files.sync_dir(f"{folder}/{sub}")
