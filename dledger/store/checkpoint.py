"""Checkpoint files: snapshots of the state machine as of one entry, so that a start need not replay the whole log.

The last two are kept, so a damaged one only makes the replay longer. A checkpoint also holds the group's configuration
and the position up to which the log is trimmed, because the replay skips the earlier CONFIG and TRIM entries.

Version 3, little endian: magic u32 | version u16 | u16 | index u64 | blob length u64 | blob crc u32 | config index u64
| config length u32 | config crc u32 | trimmed u64 | header crc u32, then the config and the blob. Version 2 has no
trimmed position, and version 1 no config fields either.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import closing, suppress
from functools import reduce
from zlib import crc32

from attrs import frozen

from dledger.store.format import CHECKPOINT_FILE
from quorate.runtime.env import Buffer, Files
from quorate.runtime.files import replace_atomically

CHECKPOINT_MAGIC = 0x51524350
CHECKPOINT_VERSION = 3
CHECKPOINT_FILES = (CHECKPOINT_FILE, f"{CHECKPOINT_FILE}.1")
"""The names of the two checkpoint files, newest first."""

_PREFIX = struct.Struct("<IHH")
_HEADER_1 = struct.Struct("<IHHQQII")
_HEADER_2 = struct.Struct("<IHHQQIQIII")
_HEADER = struct.Struct("<IHHQQIQIIQI")
_HEADERS = {1: _HEADER_1, 2: _HEADER_2, CHECKPOINT_VERSION: _HEADER}
_VERIFIED_AT_ONCE = 1 << 20


@frozen
class Checkpoint:
    """A snapshot of the state machine after entry `index`. `config` is the encoded membership as of that entry, or
    empty if unknown."""

    index: int
    blob: bytes
    config: bytes = b""
    config_index: int = 0
    trimmed_position: int = 0
    """The position up to which the log was trimmed as of `index`. 0 if an older version did not record it."""


@frozen
class CheckpointInventory:
    """The checkpoints that were found on disk at startup."""

    newest: Checkpoint | None
    covered: tuple[int, int]
    """The last log index covered by the older and by the newer checkpoint file; 0 if the file is missing or
    unreadable."""
    dropped: list[int]
    """The indexes of the checkpoints that were deleted because they were ahead of the log."""


def pack_checkpoint(checkpoint: Checkpoint) -> bytes:
    return _pack_all_but_blob(checkpoint, [checkpoint.blob]) + checkpoint.blob


def _pack_all_but_blob(checkpoint: Checkpoint, blob: list[bytes]) -> bytes:
    covered = _HEADER.pack(
        CHECKPOINT_MAGIC,
        CHECKPOINT_VERSION,
        0,
        checkpoint.index,
        sum(map(len, blob)),
        reduce(lambda crc, part: crc32(part, crc), blob, 0),
        checkpoint.config_index,
        len(checkpoint.config),
        crc32(checkpoint.config),
        checkpoint.trimmed_position,
        0,
    )[:-4]
    return b"".join((covered, crc32(covered).to_bytes(4, "little"), checkpoint.config))


def unpack_checkpoint(data: bytes, *, with_blob: bool = True) -> Checkpoint | None:
    """Decode a checkpoint file, or return None if it is damaged or its version is too new.

    Without `with_blob`, the blob is checked but left empty, which saves a copy of all tables.
    """
    view = memoryview(data)
    return _unpack(lambda nbytes, offset: view[offset : offset + nbytes], len(data), with_blob=with_blob)


def _unpack(read: Callable[[int, int], Buffer], size: int, *, with_blob: bool) -> Checkpoint | None:
    data = read(_HEADER.size, 0)
    if len(data) < _HEADER_1.size:
        return None
    magic, version, _ = _PREFIX.unpack_from(data)
    header = _HEADERS.get(version)
    if magic != CHECKPOINT_MAGIC or header is None or len(data) < header.size:
        return None
    if int.from_bytes(data[header.size - 4 : header.size], "little") != crc32(data[: header.size - 4]):
        return None
    index, blob_len, blob_crc, *rest = header.unpack_from(data)[3:-1]
    config_index, config_len, config_crc, trimmed = (*rest, 0, 0, 0, 0)[:4]
    blob_at = header.size + config_len
    if size != blob_at + blob_len:
        return None
    config, crc = bytes(read(config_len, header.size)), 0
    for offset in range(blob_at, size, _VERIFIED_AT_ONCE):
        crc = crc32(read(_VERIFIED_AT_ONCE, offset), crc)
    if crc != blob_crc or crc32(config) != config_crc:
        return None
    return Checkpoint(index, bytes(read(blob_len, blob_at)) if with_blob else b"", config, config_index, trimmed)


def write_checkpoint(
    files: Files,
    folder: str,
    index: int,
    blob: bytes | list[bytes],
    *,
    config: bytes = b"",
    config_index: int = 0,
    trimmed_position: int = 0,
) -> None:
    """Atomically write a new checkpoint, and keep the previous readable one as a fallback. Blocks.

    `blob` is the state machine's snapshot after entry `index`. The other arguments describe the log as of that entry:
    `config` is the encoded membership, `config_index` is the index of the last membership change, and
    `trimmed_position` is where the retained log starts.
    """
    newest, older = (f"{folder}/{name}" for name in CHECKPOINT_FILES)
    if _is_intact(files, newest):  # a damaged one must not push out the good one
        files.rename(newest, older)
    parts = blob if isinstance(blob, list) else [blob]
    head = _pack_all_but_blob(Checkpoint(index, b"", config, config_index, trimmed_position), parts)
    replace_atomically(files, newest, head, *parts)


def drop_older_checkpoint(files: Files, folder: str) -> None:
    """Delete the fallback to free space, unless it is the only readable checkpoint. Blocks."""
    newest, older = (f"{folder}/{name}" for name in CHECKPOINT_FILES)
    if files.exists(older) and _is_intact(files, newest):
        files.unlink(older)


def checkpoint_sizes(files: Files, folder: str) -> list[int]:
    """Return the size of each of the two checkpoint files, or 0 for one that cannot be opened."""
    sizes = [0] * len(CHECKPOINT_FILES)
    for number, name in enumerate(CHECKPOINT_FILES):
        with suppress(OSError), closing(files.open(f"{folder}/{name}")) as file:
            sizes[number] = file.size()
    return sizes


def _is_intact(files: Files, path: str) -> bool:
    """Verify a checkpoint file in small parts. A node that saves a checkpoint is at the peak of its memory use."""
    try:
        with closing(files.open(path)) as file:
            return _unpack(file.pread, file.size(), with_blob=False) is not None
    except OSError:
        return False


def read_checkpoint(files: Files, folder: str, *, up_to: int | None = None) -> Checkpoint | None:
    """Return the newest readable checkpoint, or None. With `up_to`, checkpoints beyond that index are skipped."""
    for name in CHECKPOINT_FILES:
        found = _read(files, f"{folder}/{name}")
        if found is not None and (up_to is None or found.index <= up_to):
            return found
    return None


def scan_checkpoints(files: Files, folder: str, *, last_index: int) -> CheckpointInventory:
    """Read the last two checkpoints at startup, and delete any whose index is beyond `last_index`, the end of the log.
    Blocks.

    Such a checkpoint includes the effects of entries that the log has lost. It would be wrong once different entries
    are appended at those indexes.
    """
    newest: Checkpoint | None = None
    covered: list[int] = []
    dropped: list[int] = []
    for name in CHECKPOINT_FILES:
        found = _read(files, f"{folder}/{name}", with_blob=newest is None)
        if found is not None and found.index > last_index:
            files.unlink(f"{folder}/{name}")
            dropped.append(found.index)
            found = None
        covered.append(found.index if found is not None else 0)
        newest = newest or found
    if dropped:
        files.sync_dir(folder)
    elif not files.exists(f"{folder}/{CHECKPOINT_FILE}"):
        # The disk had no space for the newer checkpoint. The remaining one must count for both, or no segment could
        # ever be deleted to free space.
        covered[0] = covered[1]
    return CheckpointInventory(newest, (covered[1], covered[0]), dropped)


def _read(files: Files, path: str, *, with_blob: bool = True) -> Checkpoint | None:
    try:
        return unpack_checkpoint(files.read_bytes(path), with_blob=with_blob)
    except OSError:
        return None
