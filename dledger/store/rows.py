"""Index files, which locate a log entry without scanning its segment.

Each segment has one index file, with one 40-byte record (a row) per entry.

Row, little endian: index u64 | term u64 | position u64 | frame length u32 | head_crc u32 | crc u32 | mark u32. `mark`
is nonzero for a membership (CONFIG) entry, so such entries can be found without reading the segment.

A row is written only after its entry has been synced. Recovery must therefore never discard an entry that has a row as
if it were an incomplete write.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from zlib import crc32

import msgspec

from dledger.core.types import Entry, EntryType
from quorate.runtime.env import File
from quorate.runtime.fd_cache import UNREADABLE

ROW_BYTES = 40
DISK_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})

_ROW = struct.Struct("<QQQIII4x")
_COVERED = struct.Struct("<QQQII")
_UNMARKED = bytes(4)
_MARKED = b"\xff" * 4
_CONFIG = int(EntryType.CONFIG)
assert _ROW.size == ROW_BYTES


class Row(msgspec.Struct, frozen=True, gc=False):
    """One record of a segment's entry-index file: an entry's index, term, position, length and checksum."""

    index: int
    term: int
    position: int
    length: int
    head_crc: int

    @property
    def end(self) -> int:
        return self.position + self.length


def row_of(entry: Entry) -> bytes:
    covered = _COVERED.pack(entry.index, entry.term, entry.position, len(entry.frame), entry.head_crc)
    return covered + crc32(covered).to_bytes(4, "little") + (_MARKED if entry.type == _CONFIG else _UNMARKED)


def marked_rows(data: bytes, first_index: int) -> list[int] | None:
    """Return the indexes of the membership (CONFIG) entries listed in `data`, the content of a segment's index file.
    Returns None unless the file lists consecutive entries starting at `first_index`."""
    count = len(data) // ROW_BYTES
    words = memoryview(data)[: count * ROW_BYTES].cast("Q")
    if words[0 :: ROW_BYTES // 8].tolist() != list(range(first_index, first_index + count)):
        return None
    marks = words[4 :: ROW_BYTES // 8].tolist()
    if not marks or max(marks) >> 32 == 0:
        return []
    return [first_index + number for number, word in enumerate(marks) if word >> 32]


def unpack_row(data: bytes, offset: int = 0) -> Row | None:
    """Decode one record of a segment's index file, at `offset` in `data`. Returns None if the record is damaged, zeroed
    or incomplete."""
    if len(data) - offset < ROW_BYTES:
        return None
    index, term, position, length, head_crc, crc = _ROW.unpack_from(data, offset)
    if index == 0 or crc32(data[offset : offset + ROW_BYTES - 8]) != crc:
        return None
    return Row(index, term, position, length, head_crc)


def read_row(file: File, number: int) -> Row | None:
    """Read record `number`, counted from 0, of a segment's index file. Returns None if it is missing or damaged."""
    return unpack_row(_read(file, ROW_BYTES, number * ROW_BYTES))


def read_rows(file: File) -> dict[int, tuple[int, Row]]:
    """Read all valid records of a segment's index file. Returns {entry index: (record number in the file, record)}."""
    data = _read(file, file.size(), 0)
    found: dict[int, tuple[int, Row]] = {}
    for number in range(len(data) // ROW_BYTES):
        row = unpack_row(data, number * ROW_BYTES)
        if row is not None:
            found[row.index] = (number, row)
    return found


def _read(file: File, nbytes: int, offset: int) -> bytes:
    """Read from a segment's index file. Returns b"" if the data is unreadable, so that the caller falls back to
    scanning the segment."""
    try:
        return file.pread(nbytes, offset)
    except OSError as error:
        if error.errno not in UNREADABLE:
            raise
        return b""


def last_row(file: File) -> Row | None:
    """Return the last valid record of a segment's index file, or None."""
    chunk_rows = 1024
    count = file.size() // ROW_BYTES
    while count > 0:
        first = max(0, count - chunk_rows)
        data = _read(file, (count - first) * ROW_BYTES, first * ROW_BYTES)
        for number in range(len(data) // ROW_BYTES - 1, -1, -1):
            row = unpack_row(data, number * ROW_BYTES)
            if row is not None:
                return row
        count = first
    return None


@contextmanager
def suppress_disk_full() -> Iterator[None]:
    """Ignore a disk-full error. Use this when writing a segment's index file, which can be rebuilt from the segment."""
    try:
        yield
    except OSError as error:
        if error.errno not in DISK_FULL:
            raise
