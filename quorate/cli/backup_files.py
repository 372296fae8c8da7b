"""The directory that `quorate backup` writes, and its verification.

DIR/backup.json      the list of parts, with the size and SHA-256 of every file; written last
DIR/groups/NAME/     one Raft group (see `dledger.tools.backup`)
DIR/control-plane    the name servers' state, including the users' secret keys

A backup of release 0.2.0 or earlier has format 1: DIR is itself the directory of one Raft group.
Format 3 is written instead of 2 if a Raft group has retained files.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from typing import Final

import msgspec
from attrs import frozen

from dledger.store.format import LOG_FOLDER, RETAINED_FOLDER
from dledger.store.manifest import RetainedInfo, SegmentInfo
from dledger.tools.backup import (
    BACKUP_FILE,
    BACKUP_FORMAT,
    RETAINED_FORMAT,
    Backup,
    BackupSource,
    BackupUnusable,
    read_backup,
    retained_path,
    segment_path,
    verify_backup,
)
from namesrv.registry import ControlState
from quorate.runtime.env import Files
from quorate.runtime.system.read_only import open_read_only

FORMAT: Final = 2
CONTROL_FILE: Final = "control-plane"
_READ_BYTES: Final = 1 << 20
_FOLDERS: Final = (LOG_FOLDER, RETAINED_FOLDER)


class Index(msgspec.Struct, kw_only=True):
    """The content of DIR/backup.json."""

    format: int = FORMAT
    groups: list[str]
    files: dict[str, tuple[int, str]]
    """The size and SHA-256 of each file, by its path within DIR."""
    warnings: list[str]
    """Describes what the backup lacks."""
    sha256: str = ""
    """The checksum of the other fields."""

    def checksum(self) -> str:
        return hashlib.sha256(msgspec.json.encode(msgspec.structs.replace(self, sha256=""), order="sorted")).hexdigest()

    def encode(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(msgspec.structs.replace(self, sha256=self.checksum()))) + b"\n"


def index_of(groups: Sequence[str], files: dict[str, tuple[int, str]], warnings: Sequence[str]) -> Index:
    version = RETAINED_FORMAT if any(has_retained(files, name) for name in groups) else FORMAT
    return Index(format=version, groups=list(groups), files=files, warnings=list(warnings))


def has_retained(paths: Iterable[str], group: str) -> bool:
    """Return whether the `paths` of an index include a retained file of the Raft group."""
    return any(path.startswith(f"groups/{group}/{RETAINED_FOLDER}/") for path in paths)


@frozen
class Contents:
    """The parts of a backup."""

    format: int
    groups: dict[str, tuple[str, Backup]]
    """The directory and the description of each Raft group, by name."""
    control: ControlState | None
    warnings: Sequence[str]


def group_folder(folder: str, name: str) -> str:
    return f"{folder}/groups/{name}"


def finish(files: Files, folder: str, groups: Sequence[str], control: bytes | None, warnings: Sequence[str]) -> None:
    """Complete a backup whose Raft groups have been copied. `control` is the control plane's state. Raises OSError."""
    if control is not None:
        files.write_atomic(f"{folder}/{CONTROL_FILE}", control)
    for path in filter(files.exists, (f"{group_folder(folder, name)}/{sub}" for name in groups for sub in _FOLDERS)):
        files.sync_dir(path)
    files.sync_dir(f"{folder}/groups")
    digests = {path: _digest(f"{folder}/{path}") for path in _paths(files, folder, groups)}
    files.write_atomic(f"{folder}/{BACKUP_FILE}", index_of(groups, digests, warnings).encode())


@frozen
class DirectoryWriter:
    """Writes one backup to the directory `folder`."""

    _files: Files
    folder: str

    def require_parts(self, groups: Sequence[str]) -> None:
        """Accept a backup of any Raft groups, because a directory holds no other backup that it could displace."""

    def clean_up(self, keep: int | None) -> dict[str, int]:
        return {}

    def last_source(self, group: str) -> str | None:
        return None

    def keeps_retained(self, folder: str, info: RetainedInfo) -> bool:
        return False

    def write_retained(self, folder: str, info: RetainedInfo, data: bytearray) -> None:
        self._write(retained_path(folder, info), data)

    def keeps_segment(self, folder: str, info: SegmentInfo) -> bool:
        return False

    def write_segment(self, folder: str, info: SegmentInfo, data: bytearray) -> None:
        self._write(segment_path(folder, info.base), data)

    def write_history(self, folder: str, data: bytes) -> None:
        """Store nothing, because a directory is never pruned."""

    def _write(self, path: str, data: bytearray) -> None:
        self._files.make_dirs(path.rpartition("/")[0])
        with closing(self._files.open(path, create=True)) as file:
            file.pwrite(data, 0)
            file.sync_now()

    def write_atomic(self, path: str, data: bytes) -> None:
        self._files.write_atomic(path, data)

    def finish(self, groups: Sequence[str], control: bytes | None, warnings: Sequence[str]) -> None:
        finish(self._files, self.folder, groups, control, warnings)


def verify(files: Files, folder: str) -> Contents:
    """Read a whole backup of any format, and return its parts. Raises BackupUnusable or OSError."""
    index = _read_index(files, folder)
    if index is None:
        only = verify_backup(files, folder)
        return Contents(only.format, {only.group: (folder, only)}, None, ())
    present = set(_paths(files, folder, index.groups))
    missing = [path for path in index.files if path not in present]
    if missing:
        more = f", and so are {len(missing) - 1} more files" if len(missing) > 1 else ""
        raise BackupUnusable(f"{folder}/{missing[0]} is missing{more}")
    for path, (size, sha256) in index.files.items():
        found_size, found_sha256 = _digest(f"{folder}/{path}")
        if found_size != size:
            raise BackupUnusable(f"{folder}/{path} has {found_size:,} bytes instead of {size:,}")
        if found_sha256 != sha256:
            raise BackupUnusable(f"{folder}/{path} was altered: its SHA-256 differs from the one in {BACKUP_FILE}")
    for name in index.groups:
        verify_backup(files, group_folder(folder, name))
    return contents_of(files, folder, index)


def contents_of(files: BackupSource, folder: str, index: Index) -> Contents:
    """Return the parts of a backup, without reading its logs. Raises BackupUnusable."""
    folders = {name: group_folder(folder, name) for name in index.groups}
    groups = {name: (path, read_backup(files, path)[0]) for name, path in folders.items()}
    control = None
    if CONTROL_FILE in index.files:
        try:
            control = ControlState.restore(files.read_bytes(f"{folder}/{CONTROL_FILE}"))
            control.access_table()
        except ValueError as error:
            raise BackupUnusable(f"{folder}/{CONTROL_FILE} is damaged: {error}") from error
    return Contents(index.format, groups, control, index.warnings)


def _read_index(files: Files, folder: str) -> Index | None:
    """Read DIR/backup.json, or return None if it describes one Raft group. Raises BackupUnusable or OSError."""
    path = f"{folder}/{BACKUP_FILE}"
    try:
        files.listdir(folder)  # raises an accurate error if the directory is not readable
    except NotADirectoryError:
        raise BackupUnusable(f"{folder} is not a directory; give the one that contains {BACKUP_FILE}") from None
    if not files.exists(folder):
        raise BackupUnusable(f"{folder} does not exist; give the directory of a backup")
    if not files.exists(path):
        raise BackupUnusable(f"{folder} is not a backup, or an unfinished one: there is no {BACKUP_FILE}")
    return decode_index(files.read_bytes(path), path)


def decode_index(data: bytes, path: str) -> Index | None:
    """Decode the index from `path`, or return None if it describes one Raft group. Raises BackupUnusable."""
    try:
        document = json.loads(data)
        version = document.get("format") if isinstance(document, dict) else None
        if not isinstance(version, int):
            raise BackupUnusable(f"{path} is damaged: it has no format number")
        if version == BACKUP_FORMAT or "group" in document:
            return None
        if version > RETAINED_FORMAT:
            raise BackupUnusable(f"{path} has format {version}; this program knows {RETAINED_FORMAT}")
        index = msgspec.convert(document, Index)
    except (ValueError, RecursionError) as error:
        raise BackupUnusable(f"{path} is damaged: {error}") from error
    if index.sha256 != index.checksum():
        raise BackupUnusable(f"{path} was altered: it does not match its own checksum")
    return index


def _paths(files: Files, folder: str, groups: Sequence[str]) -> Iterator[str]:
    """Yield the relative paths of the files that a backup's directory holds for the control plane and `groups`."""
    if files.exists(f"{folder}/{CONTROL_FILE}"):
        yield CONTROL_FILE
    for group in groups:
        for inner in (group_folder(folder, group), *(f"{group_folder(folder, group)}/{sub}" for sub in _FOLDERS)):
            relative = inner.removeprefix(f"{folder}/")
            yield from (f"{relative}/{name}" for name in files.listdir(inner) if name not in _FOLDERS)


def _digest(path: str) -> tuple[int, str]:
    """Return a file's size and SHA-256."""
    digest = hashlib.sha256()
    with open_read_only(path) as file:
        for offset in range(0, file.size(), _READ_BYTES):
            digest.update(file.pread(_READ_BYTES, offset))
        return file.size(), digest.hexdigest()
