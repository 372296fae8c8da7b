"""Backups in an S3 bucket. They have the files of a backup directory, and share the files that have not changed.

PREFIX/backups/NAME        the index of one backup, as in DIR/backup.json; written last, and NAME is its UTC time
PREFIX/data/LABEL.SHA256   one file. A log segment's label has its Raft group, position and last entry's checksum.
                           A retained file's label has its name, which identifies its content.
PREFIX/running/NAME.KIND   marks a backup or a pruning in progress, unless it has content

No file of a backup is ever overwritten, so a failed run cannot damage an earlier backup. Everything here blocks, and
raises BucketError.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Final

import msgspec

from dledger.store.manifest import RetainedInfo, SegmentInfo
from dledger.tools.backup import BACKUP_FILE, BackupUnusable, retained_path, segment_path
from quorate.cli.backup_files import (
    CONTROL_FILE,
    Contents,
    Index,
    contents_of,
    decode_index,
    group_folder,
    has_retained,
    index_of,
)
from quorate.cli.backup_history import History
from quorate.runtime.system.bucket import Bucket, BucketError, BucketRefused, BucketUnusable

STALE_AFTER_S: Final = 1800.0
"""The age at which a mark under `running/` counts as that of a killed run. A run renews its mark with each file."""
_INDEXES: Final = "backups"
_DATA: Final = "data"
_MARKS: Final = "running"
_HISTORY_FILE: Final = "history.json"
_NAME: Final = r"\d{4}-\d\d-\d\dT\d{6}\.\d{3}Z-[0-9a-f]{4}"
_DATA_KEY: Final = re.compile(rf"{_DATA}/(.+)\.([0-9a-f]{{64}})")


def _names(bucket: Bucket) -> list[str]:
    """Return the keys of the indexes, oldest first."""
    return sorted(key for key in bucket.objects(_INDEXES) if re.fullmatch(f"{_INDEXES}/{_NAME}", key))


def _index(bucket: Bucket, key: str) -> Index:
    index = decode_index(bytes(bucket.get(key)), f"{bucket.url}/{key}")
    if index is None:
        raise BackupUnusable(f"{bucket.url}/{key} is not the index of a backup")
    return index


def _files(bucket: Bucket) -> Iterator[tuple[str, str, int, str]]:
    """Yield (key, label, size, SHA-256) of each stored file. Other objects are not ours, and are never touched."""
    for key, stored in bucket.objects(_DATA).items():
        if found := _DATA_KEY.fullmatch(key):
            yield key, found[1], stored.nbytes, found[2]


def _split(url: str) -> tuple[str, str | None]:
    """Return the prefix of a URL, and the key of the index that it names, if any."""
    found = re.fullmatch(f"(.*)/({_INDEXES}/{_NAME})/*", url)
    return (url, None) if found is None else (found[1], found[2])


class StoredBackup:
    """Reads the files of one backup, by their paths below `folder`. Each is checked against the index."""

    def __init__(self, url: str, environment: Mapping[str, str]) -> None:
        """`url` names one backup, or a prefix whose newest backup is meant. Raises BackupUnusable."""
        prefix, key = _split(url)
        self._bucket = bucket = Bucket(prefix, environment)
        names = _names(bucket)
        if not names:
            raise BackupUnusable(f"{bucket.url} has no finished backup; check the prefix")
        if key is not None and key not in names:
            raise BackupUnusable(f"{url} does not exist; the newest backup is {bucket.url}/{names[-1]}")
        self.folder = f"{bucket.url}/{key or names[-1]}"
        self._index = _index(bucket, key or names[-1])
        self._keys = {(nbytes, sha256): key for key, _label, nbytes, sha256 in _files(bucket)}
        self._advice = f"use another backup under {bucket.url}/{_INDEXES}/, or take a new one"
        for path, digest in self._index.files.items():
            if digest not in self._keys:
                raise BackupUnusable(
                    f"{self.folder} needs the object {_DATA}/*.{digest[1]} of {digest[0]:,} bytes for {path}, which is "
                    f"missing or truncated; {self._advice}"
                )

    def contents(self) -> Contents:
        """Return the backup's parts, without reading its logs. Raises BackupUnusable."""
        return contents_of(self, self.folder, self._index)

    def exists(self, path: str) -> bool:
        return path.removeprefix(f"{self.folder}/") in self._index.files

    def read_bytes(self, path: str) -> bytes:
        if not self.exists(path):
            raise BackupUnusable(f"{path} is missing")
        digest = self._index.files[path.removeprefix(f"{self.folder}/")]
        data = bytes(self._bucket.get(self._keys[digest]))
        if hashlib.sha256(data).hexdigest() != digest[1]:
            url = f"{self._bucket.url}/{self._keys[digest]}"
            raise BackupUnusable(f"{url} was altered: its SHA-256 differs from its name; delete it, and {self._advice}")
        return data


class _Mark:
    """Shows other runs that this one is in progress. All times are the store's, by which they judge the mark.

    Each run writes its mark before it looks for others, so of two overlapping runs at least one sees the other.
    """

    def __init__(self, bucket: Bucket, name: str, kind: str) -> None:
        self._bucket = bucket
        self._run = f"{_MARKS}/{name}."
        self.key = self._run + kind
        self._written_s = math.inf
        self.may_have_lapsed = False
        """Whether another run may ever have taken this one for killed."""
        self.others: list[str] = []
        """The marks of the other runs that were in progress at the last renewal."""
        self.ended: list[str] = []

    def renew(self) -> None:
        self._bucket.put(self.key, b"")
        self.look()

    def look(self) -> None:
        """Read all marks, after this one has been written."""
        marks = {key: mark for key, mark in self._bucket.objects(_MARKS).items() if re.match(f"{_MARKS}/{_NAME}", key)}
        now_s = max((mark.modified_s for mark in marks.values()), default=0.0)
        # Half of the time is left for the request that follows a renewal.
        self.may_have_lapsed |= self.key not in marks or now_s - self._written_s > STALE_AFTER_S / 2
        self._written_s = marks[self.key].modified_s if self.key in marks else now_s
        self.ended = [key for key, mark in marks.items() if mark.nbytes or mark.modified_s < now_s - STALE_AFTER_S]
        self.others = [key for key in marks if key not in self.ended and not key.startswith(self._run)]

    def require_no_pruning(self) -> None:
        for key in self.others:
            if key.endswith(".prune"):
                url = f"{self._bucket.url}/{key}"
                raise BucketError(f"another run is deleting old backups; try again, or delete {url} if it was killed")


class _Lineage:
    """The newest backup, and those that its logs are known to continue. `read` returns a file by its SHA-256."""

    def __init__(self, read: Callable[[str], bytes]) -> None:
        self._read = read
        self._histories: dict[str, list[History]] = {}
        self._files: dict[str, tuple[int, str]] = {}

    def add(self, index: Index) -> bool:
        """Add the next older backup if it belongs here, and return whether it does."""
        histories = {group: self._history(index, group) for group in index.groups}
        if self._files and histories:
            shared = [group for group in histories if group in self._histories]  # the others were removed since
            if not shared or not all(self._continues(index, group, histories[group]) for group in shared):
                return False
        for group, history in histories.items():
            self._histories.setdefault(group, []).append(history)
        self._files |= index.files
        return True

    def _history(self, index: Index, group: str) -> History:
        digest = index.files.get(f"groups/{group}/{_HISTORY_FILE}")
        if digest is not None and _begins_with(data := self._read(digest[1]), digest):
            return msgspec.json.decode(data, type=History)
        return History()

    def _continues(self, index: Index, group: str, history: History) -> bool:
        end, tail = _tail_of(group, index.files)
        if any(newer.continues(history, end) for newer in self._histories[group]):
            return True
        return tail in self._files and _begins_with(self._read(self._files[tail][1]), index.files[tail])


class BucketWriter:
    """Adds one backup to a prefix. Create it with `writing`."""

    def __init__(self, bucket: Bucket, name: str, mark: _Mark, warnings: list[str]) -> None:
        self._bucket = bucket
        self._mark = mark
        self._warnings = warnings
        self._name = name
        self.folder = f"{bucket.url}/{_INDEXES}/{name}"
        self.uploaded_segments = 0
        self._is_complete = False
        self._files: dict[str, tuple[int, str]] = {}
        self._stored = {(label, nbytes): sha256 for _key, label, nbytes, sha256 in _files(bucket)}
        names = _names(bucket)
        if names and names[-1] > f"{_INDEXES}/{name}":
            raise BucketUnusable(f"{bucket.url}/{names[-1]} is from the future; check the clock of this host")
        self._last = _index(bucket, names[-1]) if names else Index(groups=[], files={}, warnings=[])

    def require_parts(self, groups: Sequence[str]) -> None:
        """Keep a backup of only these Raft groups from becoming the newest one among backups that have more."""
        if CONTROL_FILE in self._last.files or set(self._last.groups) - set(groups):
            raise BucketUnusable(f"{self._bucket.url} has backups of more than this Raft group; use another prefix")

    def last_source(self, group: str) -> str | None:
        """Return the node whose retained files the newest backup has, if any."""
        path = f"{group_folder(self.folder, group)}/{BACKUP_FILE}"
        if has_retained(self._last.files, group):
            with suppress(
                BucketError, LookupError, TypeError, ValueError
            ):  # a damaged backup must not prevent the next
                key = f"{_DATA}/{self._label_of(path)}.{self._last.files[self._relative(path)][1]}"
                return str(json.loads(bytes(self._bucket.get(key)))["node_id"])
        return None

    def keeps_segment(self, folder: str, info: SegmentInfo) -> bool:
        return self._keeps(segment_path(folder, info.base), _label(folder, info), info.used_bytes)

    def keeps_retained(self, folder: str, info: RetainedInfo) -> bool:
        path = retained_path(folder, info)
        return self._keeps(path, self._label_of(path), info.nbytes)

    def _keeps(self, path: str, label: str, nbytes: int) -> bool:
        sha256 = self._stored.get((label, nbytes))
        if sha256 is not None:
            self._files[self._relative(path)] = nbytes, sha256
        return sha256 is not None

    def write_retained(self, folder: str, info: RetainedInfo, data: bytearray) -> None:
        self.write_atomic(retained_path(folder, info), data)

    def write_segment(self, folder: str, info: SegmentInfo, data: bytearray) -> None:
        path = self._relative(segment_path(folder, info.base))
        if path in self._last.files and not _begins_with(data, self._last.files[path]):
            raise self._other_log(folder)
        self.uploaded_segments += self._store(path, _label(folder, info), data)

    def write_history(self, folder: str, data: bytes) -> None:
        self.write_atomic(f"{folder}/{_HISTORY_FILE}", data)

    def write_atomic(self, path: str, data: bytes | bytearray) -> None:
        self._store(self._relative(path), self._label_of(path), data)

    def _label_of(self, path: str) -> str:
        return self._relative(path).removeprefix("groups/")

    def _relative(self, path: str) -> str:
        return path.removeprefix(f"{self.folder}/")

    def _store(self, path: str, label: str, data: bytes | bytearray) -> bool:
        """Upload a file unless the bucket has it, and return whether it was uploaded."""
        sha256 = hashlib.sha256(data).hexdigest()
        self._files[path] = len(data), sha256
        if self._stored.get((label, len(data))) == sha256:
            return False
        self._mark.renew()
        self._bucket.put(f"{_DATA}/{label}.{sha256}", data)
        return True

    def _other_log(self, folder: str) -> BucketUnusable:
        return BucketUnusable(
            f"the log of {folder.rpartition('/')[2]} does not continue the newest backup in {self._bucket.url}, as "
            "with another cluster or after restoring an older backup; use a new prefix, which keeps those backups"
        )

    def finish(self, groups: Sequence[str], control: bytes | None, warnings: Sequence[str]) -> None:
        if control is not None:
            self.write_atomic(f"{self.folder}/{CONTROL_FILE}", control)
        for name in groups:
            if _tail_of(name, self._files)[0] < _tail_of(name, self._last.files)[0]:
                raise self._other_log(group_folder(self.folder, name))
        self._mark.renew()
        if self._mark.may_have_lapsed:  # a pruning that began meanwhile could delete files after the check below
            self._mark.require_no_pruning()
        if not set(self._files.values()) <= {(nbytes, sha256) for _key, _label, nbytes, sha256 in _files(self._bucket)}:
            raise BucketError(f"objects in {self._bucket.url}/{_DATA} were deleted during the backup; try again")
        self._bucket.put(f"{_INDEXES}/{self._name}", index_of(groups, self._files, warnings).encode())
        self._is_complete = not warnings

    def clean_up(self, keep: int | None) -> dict[str, int]:
        """Prune to `keep` backups if that is given, and return this run's counters."""
        deleted = 0
        try:
            if keep is not None:
                with _marked(self._bucket, self._name, "prune", self._warnings) as mark:
                    if mark.others:  # they may rely on files that no index lists yet
                        self._warnings.append(
                            "no old backup was deleted, because another backup is running or was killed recently"
                        )
                    else:
                        deleted = self._prune(keep, mark)
        except BucketError as error:
            raise BucketError(f"the backup is stored as {self.folder}, but pruning failed: {error}") from None
        return {"uploaded_segments": self.uploaded_segments, "deleted_backups": deleted}

    def _displaced(self, names: list[str], keep: int, keys: Mapping[str, str], renew: Callable[[], None]) -> set[str]:
        """Return the backups that `keep` newer ones continue. `keys` has the key of each file, by its SHA-256."""
        bucket, own, others = self._bucket, list[str](), list[str]()
        lineage = _Lineage(lambda sha256: bytes(bucket.get(keys[sha256])) if sha256 in keys else b"")
        for key in reversed(names) if len(names) > keep else ():
            renew()
            (own if lineage.add(_index(bucket, key)) else others).append(key)
        if others:
            self._warnings.append(
                f"pruning keeps {len(others)} of the old backups, which may be of another cluster or from before a "
                f"restore; the newest is {bucket.url}/{others[0]}; delete such an object once you no longer need it"
            )
        return set(own[keep:])

    def _prune(self, keep: int, mark: _Mark) -> int:
        """Delete this log's backups but the newest `keep`, then the files that none lists. Return how many backups."""
        bucket, refusals = self._bucket, list[BucketRefused]()

        def renew() -> None:
            mark.renew()
            if mark.may_have_lapsed:
                raise BucketError(
                    "it stalled for so long that another backup may have begun; a later run continues it. "
                    f"Check the newest backup with `quorate backup verify {bucket.url}`"
                )

        def is_deleted(key: str) -> bool:
            renew()
            try:
                bucket.delete(key)
            except BucketRefused as error:
                refusals.append(error)
                return False
            return True

        files = list(_files(bucket))  # before the indexes, so that it has no file of a backup that begins later
        names, needed, deleted = _names(bucket), set[str](), 0
        displaced = self._displaced(names, keep, {sha256: key for key, _label, _nbytes, sha256 in files}, renew)
        for key in names:
            index = _index(bucket, key)
            # A backup that lacks something must not displace the complete ones.
            if key in displaced and (index.warnings or self._is_complete) and is_deleted(key):
                deleted += 1
            else:
                renew()
                needed.update(sha256 for _nbytes, sha256 in index.files.values())
        old = len(refusals)
        unused = [(key, nbytes) for key, _label, nbytes, sha256 in files if sha256 not in needed]
        deleted_bytes = sum(nbytes for key, nbytes in unused if is_deleted(key))
        renew()  # the last deletion may have stalled too
        if refusals:
            self._warnings.append(
                f"pruning is not allowed to delete {old} of the old backups and {len(refusals) - old} of the unused "
                f"files, which stay for a later run: {refusals[0]}"
            )
        if deleted_bytes and bucket.keeps_versions:
            self._warnings.append(
                f"pruning cannot delete versions, so {bucket.url} keeps {deleted_bytes:,} pruned bytes until Object "
                "Lock, if any, releases them and a lifecycle rule expires noncurrent versions"
            )
        return deleted


def _label(folder: str, info: SegmentInfo) -> str:
    """Two logs with the same checksum at one entry are identical up to it, so a segment is known without reading it."""
    return f"{folder.rpartition('/')[2]}/{info.base:020d}-{info.last_crc:08x}"


def _tail_of(group: str, files: Mapping[str, tuple[int, str]]) -> tuple[int, str]:
    """Return the position at which a Raft group's log ends, and the path of its last segment."""
    log = segment_path(f"groups/{group}", 0).rstrip("0")
    ends = ((int(path.removeprefix(log)) + files[path][0], path) for path in files if path.startswith(log))
    return max(ends, default=(0, ""))


def _begins_with(data: bytes | bytearray, digest: tuple[int, str]) -> bool:
    return hashlib.sha256(memoryview(data)[: digest[0]]).hexdigest() == digest[1]


@contextmanager
def _marked(bucket: Bucket, name: str, kind: str, warnings: list[str]) -> Iterator[_Mark]:
    """Mark a run of `kind` as in progress, and delete the marks of runs that have ended."""
    mark = _Mark(bucket, name, kind)
    bucket.put(mark.key, b"")  # if this fails, there is no mark to delete
    try:
        mark.look()
        with _as_warning("the marks of earlier runs remain", warnings):
            for key in mark.ended:
                bucket.delete(key)
        yield mark
    finally:
        with _as_warning("the mark of this run remains", warnings):
            try:
                bucket.delete(mark.key)
            except BucketRefused:
                bucket.put(mark.key, b"ended")  # or it would hold up other runs until it is stale
                raise


@contextmanager
def _as_warning(consequence: str, warnings: list[str]) -> Iterator[None]:
    """Add a BucketError to `warnings`, unless they have one with the same consequence."""
    try:
        yield
    except BucketError as error:
        if not any(each.startswith(consequence) for each in warnings):
            warnings.append(f"{consequence}: {error}")


@contextmanager
def writing(
    url: str, environment: Mapping[str, str], now_ms: int, suffix: int, warnings: list[str]
) -> Iterator[BucketWriter]:
    """Begin a backup under the prefix `url`. `suffix` is a random number of 16 bits, which makes its name unique.

    What could not be deleted is added to `warnings`, until the block has ended.
    """
    prefix, key = _split(url)
    if key is not None:
        raise BucketUnusable(f"{url} names one backup; give its prefix, {prefix}")
    bucket = Bucket(url, environment)
    name = f"{datetime.fromtimestamp(now_ms // 1000, UTC):%Y-%m-%dT%H%M%S}.{now_ms % 1000:03d}Z-{suffix:04x}"
    with _marked(bucket, name, "backup", warnings) as mark:
        mark.require_no_pruning()
        yield BucketWriter(bucket, name, mark, warnings)
