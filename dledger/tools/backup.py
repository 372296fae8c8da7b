"""Backups of a Raft group's committed log, from which a new group can be started.

A backup is a directory with `backup.json` (its description), `manifest` (the list of segments), `log/` (the segments,
without trailing zeros) and `checkpoint` (the state machine's tables). `backup.json` is written last, so it marks the
backup as complete. A restore verifies the checkpoint and the checksums of all log entries before it installs anything.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, cast
from zlib import crc32

from attrs import asdict, evolve, frozen

from dledger.core.membership import Members, decode_members
from dledger.core.types import Entry, EntryType
from dledger.errors import FormatError, LedgerError, LogDamaged
from dledger.store.checkpoint import unpack_checkpoint
from dledger.store.format import CHECKPOINT_FILE, LOG_FOLDER, Format
from dledger.store.incoming import IncomingLog, complete_install, decode_manifest, encode_manifest
from dledger.store.log_store import format_folder
from dledger.store.manifest import Manifest, SegmentInfo
from dledger.store.segments import Segment, segment_name
from quorate.runtime.env import Env, File, Files
from quorate.runtime.system.read_only import open_read_only

BACKUP_FILE = "backup.json"
BACKUP_FORMAT = 1
_MANIFEST_FILE = "manifest"
_READ_BYTES = 1 << 20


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


def describe_tail(files: Files, folder: str, base: int, used_bytes: int, before: SegmentInfo | None) -> SegmentInfo:
    """Verify the last segment of a backup, and return its index range, end position and last checksum.

    The segment starts at log position `base`, and the backup holds the first `used_bytes` bytes of it. `before` is the
    preceding segment, if any. Raises LogDamaged unless the bytes are complete, consecutive entries. Blocks on disk I/O.
    """
    file = files.open(f"{folder}/{LOG_FOLDER}/{segment_name(base)}")
    try:
        segment = Segment(base, used_bytes, file, file)
        position, end = base, base + used_bytes
        first = last = crc = 0
        while position < end:
            for entry in segment.read_frames(position, end, _READ_BYTES):
                first, last, crc, position = first or entry.index, entry.index, entry.head_crc, entry.end
    finally:
        file.close()
    if before is not None and first != before.last_index + 1:
        raise LogDamaged(f"entry {first} at {base} does not follow entry {before.last_index}")
    return SegmentInfo(base, first, last, end, crc)


def finish_backup(files: Files, folder: str, backup: Backup, manifest: Manifest) -> None:
    """Complete a backup by writing its manifest and `backup.json`. Blocks on disk I/O, and raises OSError.

    `folder` must already contain the segments and the checkpoint.
    """
    files.write_atomic(f"{folder}/{_MANIFEST_FILE}", encode_manifest(manifest))
    files.write_atomic(f"{folder}/{BACKUP_FILE}", (json.dumps(asdict(backup), indent=2) + "\n").encode())


def read_backup(files: Files, folder: str) -> tuple[Backup, Manifest]:
    path = f"{folder}/{BACKUP_FILE}"
    if not files.exists(path):
        raise BackupUnusable(f"{folder} is not a backup, or an unfinished one: there is no {BACKUP_FILE}")
    try:
        content: Any = json.loads(files.read_bytes(path))
        if content["format"] > BACKUP_FORMAT:
            raise BackupUnusable(f"{path} has format {content['format']}; this program knows {BACKUP_FORMAT}")
        return Backup(**content), decode_manifest(files.read_bytes(f"{folder}/{_MANIFEST_FILE}"))
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise BackupUnusable(f"{path} is damaged: {error}") from error


def verify_backup(files: Files, folder: str) -> Backup:
    """Check the description, the checkpoint, and the checksum chain of all entries, and return the description.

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
    index, crc = manifest.base.index, manifest.base.head_crc
    for info in manifest.segments:
        for entry in _entries(files, folder, info):
            if (entry.index, entry.prev_crc) != (index + 1, crc):
                raise BackupUnusable(
                    f"{_segment_path(folder, info)}: entry {entry.index} does not follow entry {index}"
                )
            index, crc = entry.index, entry.head_crc
        if (index, crc) != (info.last_index, info.last_crc):
            raise BackupUnusable(f"{_segment_path(folder, info)} does not end with the entry that the manifest names")
    return backup


def _segment_path(folder: str, info: SegmentInfo) -> str:
    return f"{folder}/{LOG_FOLDER}/{segment_name(info.base)}"


def _entries(files: Files, folder: str, info: SegmentInfo) -> Iterator[Entry]:
    """Yield the entries of one segment of a backup, after verifying their checksums. Raises BackupUnusable."""
    path = _segment_path(folder, info)
    if not files.exists(path):
        raise BackupUnusable(f"{path} is missing")
    with open_read_only(path) as opened:  # a backup may be on a read-only medium
        if opened.size() < info.used_bytes:
            raise BackupUnusable(f"{path} has {opened.size():,} bytes instead of {info.used_bytes:,}")
        file = cast("File", opened)  # `read_frames` only reads
        segment, position = Segment(info.base, info.used_bytes, file, file), info.base
        try:
            while position < info.end_position:
                for entry in segment.read_frames(position, info.end_position, _READ_BYTES):
                    position = entry.end
                    yield entry
        except LogDamaged as error:
            raise BackupUnusable(str(error)) from error


def members_in(files: Files, folder: str, manifest: Manifest) -> Members | None:
    """Return the latest group membership recorded in a backup, or None if the membership never changed. Blocks while it
    reads the whole log. Raises BackupUnusable."""
    checkpoint = _checkpoint_of(files, folder)
    found = None
    if checkpoint is not None:
        unpacked = unpack_checkpoint(checkpoint)
        if unpacked is None:
            raise BackupUnusable(f"{folder}/{CHECKPOINT_FILE} is damaged")
        if unpacked.config:
            found = decode_members(unpacked.config)
    try:
        for info in manifest.segments:
            for entry in _entries(files, folder, info):
                if entry.type == EntryType.CONFIG:
                    found = decode_members(entry.body)
    except ValueError as error:
        raise BackupUnusable(f"{folder}: {error}") from error
    return found


def restore_folder(env: Env, source: str, folder: str, identity: Format) -> None:
    """Restore the backup in `source` into the empty data directory `folder`. Blocks for a long time, and may be retried
    after a failure.

    `identity` names the cluster, group and node that will own the directory. The segment size comes from the backup.
    Raises BackupUnusable if the backup is damaged, FormatError if the directory has a log, and OSError if the disk is
    full.
    """
    files = env.files
    backup, manifest = read_backup(files, source)
    if files.exists(f"{folder}/{LOG_FOLDER}") and files.listdir(f"{folder}/{LOG_FOLDER}"):
        raise FormatError(f"{folder} holds a log already; restore into an empty directory")
    if not manifest.segments or backup.last_index != manifest.segments[-1].last_index:
        raise BackupUnusable(f"{source}/{BACKUP_FILE} and its manifest disagree about the last entry")
    files.make_dirs(folder)
    incoming = IncomingLog.open(files, folder, manifest)
    try:
        for base, offset, nbytes in incoming.missing():
            with open_read_only(f"{source}/{LOG_FOLDER}/{segment_name(base)}") as file:
                data = file.pread(nbytes, offset)
            if len(data) != nbytes:
                raise BackupUnusable(f"{source}/{LOG_FOLDER}/{segment_name(base)} ends early at {offset + len(data)}")
            incoming.put(base, offset, data, crc32(data))
        incoming.finish(_checkpoint_of(files, source))
    except LogDamaged as error:
        raise BackupUnusable(f"{source} is damaged: {error}") from error
    finally:
        incoming.close()
    complete_install(files, folder)
    format_folder(env, folder, evolve(identity, segment_bytes=manifest.segment_bytes))


def _checkpoint_of(files: Files, folder: str) -> bytes | None:
    path = f"{folder}/{CHECKPOINT_FILE}"
    return files.read_bytes(path) if files.exists(path) else None
