"""Backups of a Raft group's committed log, from which a new group can be started.

A backup is a directory with `backup.json` (its description), `manifest` (the list of segments), `log/` (the segments,
without trailing zeros), `retained/` (the retained files, if any) and `checkpoint` (the state machine's tables).
`backup.json` is written last, so it marks the backup as complete. A restore verifies the checkpoint and all checksums
before it installs anything. At most one file at a time is in memory.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import groupby
from operator import itemgetter
from typing import Any, Protocol

from attrs import asdict, evolve, frozen

from dledger.core.membership import Members, decode_members
from dledger.core.types import HEADER_BYTES, BadFrame, Entry, EntryType, parse_entry
from dledger.errors import FormatError, LedgerError, LogDamaged
from dledger.store.base import BASE_FILES
from dledger.store.checkpoint import CHECKPOINT_FILES, unpack_checkpoint
from dledger.store.format import CHECKPOINT_FILE, LOG_FOLDER, RETAINED_FOLDER, Format
from dledger.store.incoming import (
    INCOMING_FOLDER,
    IncomingLog,
    complete_install,
    decode_manifest,
    encode_manifest,
    retained_problem,
)
from dledger.store.log_store import format_folder
from dledger.store.manifest import Manifest, RetainedInfo, SegmentInfo
from dledger.store.retained import is_copy_of
from dledger.store.segments import segment_bases, segment_name
from quorate._native import crc32
from quorate.runtime.env import Buffer, Env, Files
from quorate.runtime.files import RealFiles
from quorate.runtime.system.read_only import open_read_only

BACKUP_FILE = "backup.json"
BACKUP_FORMAT = 1
RETAINED_FORMAT = 3
"""The format of a backup that has retained files. Releases that would omit them reject it."""
_MANIFEST_FILE = "manifest"


class BackupUnusable(LedgerError):
    """The directory is not a backup, or the backup is incomplete, damaged or incompatible."""


@frozen(kw_only=True)
class Backup:
    """The description of a backup, as stored in `backup.json`."""

    cluster: str
    group: str
    group_uuid: str
    """The identity of the source group. A restored group gets a new one."""
    node_id: str
    """The node from which the backup was read."""
    made_ms: int
    last_index: int
    first_position: int
    end_position: int
    checkpoint_index: int | None
    format: int = BACKUP_FORMAT


class BackupSource(Protocol):
    """Reads the files of a backup. `Files` is one, and needs no permission to write."""

    def exists(self, path: str) -> bool: ...

    def read_bytes(self, path: str) -> bytes: ...


class BackupSink(Protocol):
    def write_atomic(self, path: str, data: bytes) -> None: ...


def segment_path(folder: str, base: int) -> str:
    return f"{folder}/{LOG_FOLDER}/{segment_name(base)}"


def retained_path(folder: str, info: RetainedInfo) -> str:
    return f"{folder}/{RETAINED_FOLDER}/{info.name}"


def describe_segment(data: Buffer, base: int, before: SegmentInfo | None) -> SegmentInfo:
    """Verify the bytes of the segment at log position `base`, and return its index range, end and last checksum.

    `before` is the preceding segment, if any. Raises LogDamaged unless the bytes are complete, consecutive entries.
    """
    first, last = 0, None if before is None else (before.last_index, before.last_crc)
    for entry in _entries_in(data, base):
        if last is not None and (entry.index - 1, entry.prev_crc) != last:
            raise LogDamaged(f"entry {entry.index} at position {entry.position} does not follow entry {last[0]}")
        first, last = first or entry.index, (entry.index, entry.head_crc)
    if last is None or not first:
        raise LogDamaged(f"no entry at position {base}")
    return SegmentInfo(base, first, last[0], base + len(data), last[1])


def describe_tail(files: Files, folder: str, base: int, used_bytes: int, before: SegmentInfo | None) -> SegmentInfo:
    """Like `describe_segment`, for the first `used_bytes` of a segment of the backup in `folder`."""
    return describe_segment(memoryview(files.read_bytes(segment_path(folder, base)))[:used_bytes], base, before)


def _entries_in(data: Buffer, base: int) -> Iterator[Entry]:
    offset = 0
    while offset < len(data):
        try:
            entry = parse_entry(data, offset, is_copied=False)
        except BadFrame as error:
            raise LogDamaged(f"the entry at position {base + offset} is damaged: {error}") from error
        if entry.position != base + offset:
            raise LogDamaged(f"no entry at position {base + offset}")
        offset = entry.end - base
        yield entry


def finish_backup(files: BackupSink, folder: str, backup: Backup, manifest: Manifest) -> None:
    """Complete a backup by writing its manifest and `backup.json`. Blocks on disk I/O, and raises OSError.

    `folder` must already contain the segments, the retained files and the checkpoint.
    """
    backup = evolve(backup, format=RETAINED_FORMAT) if manifest.retained else backup
    files.write_atomic(f"{folder}/{_MANIFEST_FILE}", encode_manifest(manifest))
    files.write_atomic(f"{folder}/{BACKUP_FILE}", (json.dumps(asdict(backup), indent=2) + "\n").encode())


def read_backup(files: BackupSource, folder: str) -> tuple[Backup, Manifest]:
    path = f"{folder}/{BACKUP_FILE}"
    if not files.exists(path):
        raise BackupUnusable(f"{folder} is not a backup, or an unfinished one: there is no {BACKUP_FILE}")
    try:
        content: Any = json.loads(files.read_bytes(path))
        if content["format"] > RETAINED_FORMAT:
            raise BackupUnusable(f"{path} has format {content['format']}; this program knows {RETAINED_FORMAT}")
        return Backup(**content), decode_manifest(files.read_bytes(f"{folder}/{_MANIFEST_FILE}"))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise BackupUnusable(f"{path} is damaged: {error}") from error


def verify_backup(files: BackupSource, folder: str) -> Backup:
    """Check the description, the checkpoint, the retained files and the checksum chain, and return the description.

    Blocks while it reads the whole log. Raises BackupUnusable or OSError.
    """
    backup, manifest = read_backup(files, folder)
    last = manifest.segments[-1] if manifest.segments else None
    if last is None or (backup.last_index, backup.end_position) != (last.last_index, last.end_position):
        raise BackupUnusable(f"{folder}/{BACKUP_FILE} and its manifest disagree about the last entry")
    checkpoint = _checkpoint_of(files, folder)
    if checkpoint is None and backup.checkpoint_index is not None:
        raise BackupUnusable(f"{folder}/{CHECKPOINT_FILE} is missing")
    if checkpoint is not None:
        unpacked = unpack_checkpoint(checkpoint)
        if unpacked is None or unpacked.index != backup.checkpoint_index:
            raise BackupUnusable(f"{folder}/{CHECKPOINT_FILE} is damaged")
    if problem := retained_problem(manifest, backup.checkpoint_index or 0):
        raise BackupUnusable(f"{folder} is incomplete: {problem}")
    for retained in manifest.retained:
        path = retained_path(folder, retained)
        if not is_copy_of(retained, _content_of(files, path, retained.nbytes)):
            raise BackupUnusable(f"{path} is damaged")
    before = SegmentInfo(0, 0, manifest.base.index, 0, manifest.base.head_crc)
    for info in manifest.segments:
        path = segment_path(folder, info.base)
        try:
            before = describe_segment(_segment_of(files, folder, info), info.base, before)
        except LogDamaged as error:
            raise BackupUnusable(f"{path}: {error}") from error
        if before != info:
            raise BackupUnusable(f"{path} does not end with the entry that the manifest names")
    return backup


def _segment_of(files: BackupSource, folder: str, info: SegmentInfo) -> memoryview:
    return _content_of(files, segment_path(folder, info.base), info.used_bytes)


def _content_of(files: BackupSource, path: str, nbytes: int) -> memoryview:
    """Read the first `nbytes` of a backup's file into memory. Raises BackupUnusable."""
    if not files.exists(path):
        raise BackupUnusable(f"{path} is missing")
    data = files.read_bytes(path)
    if len(data) < nbytes:
        raise BackupUnusable(f"{path} has {len(data):,} bytes instead of {nbytes:,}")
    return memoryview(data)[:nbytes]


@contextmanager
def _reading(files: BackupSource, path: str, nbytes: int) -> Iterator[Callable[[int, int], bytes]]:
    """Yield a `pread` for the first `nbytes` of a backup's file. Raises BackupUnusable."""
    if isinstance(files, RealFiles) and files.exists(path):
        with open_read_only(path) as file:
            if file.size() >= nbytes:  # otherwise `_content_of` reports it
                yield file.pread
                return
    with _content_of(files, path, nbytes) as content:
        yield lambda size, offset: bytes(content[offset : offset + size])


def members_in(files: BackupSource, folder: str, manifest: Manifest) -> Members | None:
    """Return the latest group membership recorded in a backup, or None if the membership never changed. Blocks while it
    reads the log after the checkpoint. Raises BackupUnusable."""
    checkpoint = _checkpoint_of(files, folder)
    found, known_index = None, 0
    if checkpoint is not None:
        unpacked = unpack_checkpoint(checkpoint)
        if unpacked is None:
            raise BackupUnusable(f"{folder}/{CHECKPOINT_FILE} is damaged")
        known_index = unpacked.index
        if unpacked.config:
            found = decode_members(unpacked.config)
    try:
        for info in (info for info in manifest.segments if info.last_index > known_index):
            for entry in _entries_in(_segment_of(files, folder, info), info.base):
                if entry.type == EntryType.CONFIG:
                    found = decode_members(bytes(entry.body))
    except (ValueError, LogDamaged) as error:
        raise BackupUnusable(f"{folder}: {error}") from error
    return found


def has_entries(files: Files, folder: str) -> bool:
    """Return whether a node's Raft directory holds any part of a log, as opposed to being only formatted."""
    for base in segment_bases(files, folder):
        with open_read_only(segment_path(folder, base)) as file:
            if any(file.pread(HEADER_BYTES, 0)):
                return True
    has_retained = bool(files.listdir(f"{folder}/{RETAINED_FOLDER}"))
    return has_retained or any(files.exists(f"{folder}/{name}") for name in (*BASE_FILES, *CHECKPOINT_FILES))


def restore_folder(
    env: Env,
    source: str,
    folder: str,
    identity: Format,
    *,
    stored: BackupSource | None = None,
    recovering: bool = False,
) -> None:
    """Restore the backup in `source` into the empty data directory `folder`. Blocks for a long time, and may be retried
    after a failure.

    `identity` names the cluster, group and node that will own the directory. The segment size comes from the backup.
    `stored` reads the backup if it is not in the file system. For `recovering`, see `format_folder`.
    Raises BackupUnusable if the backup is damaged, FormatError if the directory has a log, and OSError if the disk is
    full.
    """
    files, stored = env.files, stored or env.files
    backup, manifest = read_backup(stored, source)
    if files.exists(f"{folder}/{LOG_FOLDER}") and files.listdir(f"{folder}/{LOG_FOLDER}"):
        raise FormatError(f"{folder} holds a log already; restore into an empty directory")
    if not manifest.segments or backup.last_index != manifest.segments[-1].last_index:
        raise BackupUnusable(f"{source}/{BACKUP_FILE} and its manifest disagree about the last entry")
    files.make_dirs(folder)
    incoming = IncomingLog.open(files, folder, manifest)
    try:
        _copy_missing(stored, source, files, f"{folder}/{INCOMING_FOLDER}", incoming)
        incoming.finish(_checkpoint_of(stored, source))
    except LogDamaged as error:
        raise BackupUnusable(f"{source} is damaged: {error}") from error
    finally:
        incoming.close()
    complete_install(files, folder)
    format_folder(env, folder, evolve(identity, segment_bytes=manifest.segment_bytes), recovering=recovering)


def _copy_missing(stored: BackupSource, source: str, files: Files, target: str, incoming: IncomingLog) -> None:
    """Copy the chunks that `incoming`, whose directory is `target`, lacks. Raises BackupUnusable or OSError."""
    names = {info.start: (retained_path("", info), info.nbytes) for info in incoming.manifest.retained}
    names |= {info.base: (segment_path("", info.base), info.used_bytes) for info in incoming.manifest.segments}
    for base, chunks in groupby(incoming.missing(), key=itemgetter(0)):
        name, size = names[base]
        with _reading(stored, source + name, size) as read, closing(files.open(target + name, create=True)) as copy:
            for _base, offset, nbytes in chunks:
                data = read(nbytes, offset)
                incoming.put(base, offset, data, crc32(data))
                # Linux keeps dirty pages, and starts to write them. Otherwise the disk would idle until the sync.
                copy.advise("dontneed", offset, nbytes)


def _checkpoint_of(files: BackupSource, folder: str) -> bytes | None:
    path = f"{folder}/{CHECKPOINT_FILE}"
    return files.read_bytes(path) if files.exists(path) else None
