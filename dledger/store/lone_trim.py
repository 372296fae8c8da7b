"""Stores how far a node has trimmed its log without a decision of the leader (`dledger.retention`)."""

from __future__ import annotations

import struct
from zlib import crc32

from quorate.runtime.env import Files

LONE_TRIM_FILE = "trimmed-alone"
_MAGIC = 0x51524C54
_VERSION = 1
_RECORD = struct.Struct("<IIQI")


def write_lone_trim(files: Files, folder: str, position: int) -> None:
    """Record on disk that this node is deleting its log before `position`, without the leader's approval.

    Blocks. Raises OSError. The file is replaced atomically, and is little endian: magic u32 | version u32 | position
    u64 | crc u32.
    """
    covered = _RECORD.pack(_MAGIC, _VERSION, position, 0)[:-4]
    files.write_atomic(f"{folder}/{LONE_TRIM_FILE}", covered + crc32(covered).to_bytes(4, "little"))


def read_lone_trim(files: Files, folder: str, first_position: int) -> int | None:
    """Return the position up to which this node trimmed its log without the leader's approval, or None if no such trim
    is recorded on disk.

    The result is at most `first_position`, the current start of the log. If the file is unreadable, the result is
    `first_position`.
    """
    path = f"{folder}/{LONE_TRIM_FILE}"
    if not files.exists(path):
        return None
    try:
        data = files.read_bytes(path)
    except OSError:
        return first_position
    if len(data) != _RECORD.size:
        return first_position
    magic, version, position, crc = _RECORD.unpack(data)
    if magic != _MAGIC or version != _VERSION or crc != crc32(data[:-4]):
        return first_position
    return min(int(position), first_position)


def drop_lone_trim(files: Files, folder: str) -> None:
    """Delete the file that records that this node trimmed its log on its own, without the leader. Blocks. Raises
    OSError."""
    path = f"{folder}/{LONE_TRIM_FILE}"
    if files.exists(path):
        files.unlink(path)
        files.sync_dir(folder)
