"""Stores the base record: the index, term and checksum of the last entry that retention deleted.

Recovery uses the record to verify that the remaining log starts with the right entry. Without the record, the deleted
segments would look like damage, so it is kept in two files. Both files are written before any segment is deleted.

The record also says where the retained files begin, because a missing one would otherwise look like a trim.

Version 1, little endian: magic u32 | version u32 | index u64 | term u64 | position u64 | head_crc u32 | crc u32.
Version 2, which only a log with retained files has, continues: retained span u64 | crc u32 of all that precedes it.
Releases that would ignore those files reject that version.
"""

from __future__ import annotations

import struct
from zlib import crc32

from attrs import frozen

from dledger.errors import LogDamaged
from quorate.runtime.env import Files

BASE_FILES = ("base", "base.1")
BASE_MAGIC = 0x51524241
BASE_VERSION = 2

_RECORD = struct.Struct("<IIQQQII")
_SPAN_BYTES = 8


@frozen
class BaseRecord:
    """The index, term, checksum and end position of the last entry that retention deleted. All zero if there is
    none."""

    index: int = 0
    term: int = 0
    head_crc: int = 0
    position: int = 0
    """The position where the last trimmed entry ended. The log continues at the next segment."""
    retained_span: int = 0
    """How many positions before the first segment are covered by retained files."""

    def first_base(self, segment_bytes: int) -> int:
        """Return the start position of the first segment."""
        return -(-self.position // segment_bytes) * segment_bytes

    def retained_range(self, segment_bytes: int) -> tuple[int, int]:
        end = self.first_base(segment_bytes)
        return end - self.retained_span, end


def _with_crc(covered: bytes) -> bytes:
    return covered + crc32(covered).to_bytes(4, "little")


def pack_base(base: BaseRecord) -> bytes:
    version = BASE_VERSION if base.retained_span else 1
    record = _with_crc(_RECORD.pack(BASE_MAGIC, version, base.index, base.term, base.position, base.head_crc, 0)[:-4])
    return _with_crc(record + base.retained_span.to_bytes(_SPAN_BYTES, "little")) if base.retained_span else record


def unpack_base(data: bytes) -> BaseRecord | None:
    """Decode the file that identifies the last entry deleted by retention. Returns None if the data is damaged, and
    raises LogDamaged if its version is too new."""
    if len(data) < _RECORD.size:
        return None
    magic, version, index, term, position, head_crc, crc = _RECORD.unpack_from(data)
    if magic != BASE_MAGIC or crc != crc32(data[: _RECORD.size - 4]):
        return None
    if version > BASE_VERSION:
        raise LogDamaged(f"the log's base record has version {version}, newer than this program knows ({BASE_VERSION})")
    span = data[_RECORD.size : _RECORD.size + _SPAN_BYTES] if version > 1 else b""
    if version > 1 and data != _with_crc(data[: _RECORD.size] + span.ljust(_SPAN_BYTES)):
        return None
    return BaseRecord(index, term, head_crc, position, int.from_bytes(span, "little"))


def write_base(files: Files, folder: str, base: BaseRecord) -> None:
    """Save `base`, which identifies the last entry deleted by retention. It is stored in two files for redundancy, and
    each is written atomically. Blocks."""
    for name in reversed(BASE_FILES):
        files.write_atomic(f"{folder}/{name}", pack_base(base))


def read_base(files: Files, folder: str) -> BaseRecord | None:
    """Return the index, term, checksum and end position of the last entry deleted by retention. Returns None if they
    were never saved or are unreadable."""
    found = BaseRecord()
    for name in BASE_FILES:
        try:
            record = unpack_base(files.read_bytes(f"{folder}/{name}"))
        except OSError:
            continue
        if record is not None and (record.position, -record.retained_span) > (found.position, -found.retained_span):
            found = record
    return found if found.index else None
