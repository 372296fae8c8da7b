"""Collects the segments that are fetched from a peer, and then replaces the log with them.

The segments and the download's progress are stored in `incoming/`, so the download resumes after a restart. When all
segments have arrived, they are verified and synced, and a marker file is written. From then on, `complete_install`
moves them into place, at once or at the next start. Each step is idempotent, so a crash leaves either the old log or
the new one. Term and vote are not touched.

Retained files are fetched like segments, except for those that the data directory already has, which stay in place.
"""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import accumulate, chain
from typing import Any, Self

import cbor2
from attrs import astuple

from dledger.errors import LogDamaged
from dledger.store.base import BASE_FILES, BaseRecord, write_base
from dledger.store.checkpoint import CHECKPOINT_FILES, unpack_checkpoint
from dledger.store.faults import SUSPECTS_FILE
from dledger.store.format import LOG_FOLDER, RETAINED_FOLDER, ROWS_FOLDER
from dledger.store.manifest import CHUNK_BYTES, Manifest, RetainedInfo, SegmentInfo
from dledger.store.retained import RetainedDamaged, RetainedFile, cover, remove_except
from dledger.store.rows import row_of
from dledger.store.segments import Segment, segment_name
from dledger.store.walk import FrameReader
from quorate._native import crc32
from quorate.runtime.env import File, Files
from quorate.runtime.files import sync_dirs

INCOMING_FOLDER = "incoming"
INSTALL_MARK = "install"
_MANIFEST_FILE = "manifest"
_PROGRESS_FILE = "progress"
_FOLDERS = (LOG_FOLDER, ROWS_FOLDER, RETAINED_FOLDER)
_REPLACED_FILES = (*BASE_FILES, *CHECKPOINT_FILES)


def encode_manifest(manifest: Manifest) -> bytes:
    segments = [list(astuple(segment)) for segment in manifest.segments]
    base = list(astuple(manifest.base))
    if not manifest.base.retained_span:
        return cbor2.dumps([1, base[:-1], manifest.segment_bytes, segments])
    # Releases that would omit the retained files reject this version.
    return cbor2.dumps([2, base, manifest.segment_bytes, segments, [list(astuple(each)) for each in manifest.retained]])


def decode_manifest(data: bytes) -> Manifest:
    """Decode a manifest. Raises ValueError if it is malformed or its segments are not contiguous."""
    try:
        content: Any = cbor2.loads(data)
        version, base, segment_bytes, segments, retained = content if content[:1] == [2] else [*content, []]
        infos = tuple(SegmentInfo(*each) for each in segments), tuple(RetainedInfo(*each) for each in retained)
        manifest = Manifest(BaseRecord(*base), segment_bytes, *infos)
    except (cbor2.CBORError, LookupError, TypeError, ValueError) as error:
        raise ValueError(f"not a manifest: {error}") from error
    numbers = [version, segment_bytes, *astuple(manifest.base)]
    numbers += chain(*map(astuple, manifest.segments), *map(astuple, manifest.retained))
    is_natural = all(type(number) is int and number >= 0 for number in numbers)
    if version not in (1, 2) or not is_natural or not segment_bytes or manifest.retained_range[0] < 0:
        raise ValueError("not a manifest that this program knows")
    base_position, index = manifest.base.first_base(segment_bytes), manifest.base.index
    for info in manifest.segments:
        if (
            info.base != base_position
            or info.first_index != index + 1
            or info.last_index < info.first_index
            or not info.base < info.end_position <= info.base + segment_bytes
        ):
            raise ValueError(f"manifest: segment {info.base} does not continue what is before it")
        base_position, index = info.base + segment_bytes, info.last_index
    return manifest


def retained_problem(manifest: Manifest, checkpoint_index: int) -> str | None:
    """Return why the retained files of `manifest` are incomplete or do not fit its checkpoint, or None."""
    for info in cover(manifest.retained, *manifest.retained_range):
        if not info.nbytes:
            return f"no retained file covers the positions from {info.start} to {info.end}"
        if info.index > checkpoint_index:
            return f"the retained file {info.name} needs a checkpoint of entry {info.index} or later"
    return None


def staged_manifest(files: Files, folder: str) -> Manifest:
    """Read the list of segments that are being fetched into `incoming/`. Raises OSError if there is no list, and
    ValueError if it is damaged."""
    return decode_manifest(files.read_bytes(f"{folder}/{INCOMING_FOLDER}/{_MANIFEST_FILE}"))


def staged_bytes(files: Files, folder: str) -> int:
    """Return the size of the files that have been fetched into `incoming/`. Blocks. Raises OSError."""
    nbytes = 0
    for sub in (f"{folder}/{INCOMING_FOLDER}/{each}" for each in _FOLDERS):
        for name in files.listdir(sub):
            with closing(files.open(f"{sub}/{name}")) as file:
                nbytes += file.size()
    return nbytes


class IncomingLog:
    """Stores the segments fetched from a peer in the directory `incoming/` until they replace the log. All methods do
    blocking file I/O."""

    def __init__(self, files: Files, folder: str, manifest: Manifest, progress: bytearray) -> None:
        self._files = files
        self._folder = folder
        self._incoming = f"{folder}/{INCOMING_FOLDER}"
        self.manifest = manifest
        self._progress = progress
        self._sizes = _sizes(manifest)
        self._first_chunk = dict(
            zip(self._sizes, accumulate(map(_chunks, self._sizes.values()), initial=0), strict=False)
        )
        self.retained = {info.start: info for info in manifest.retained}
        self._open_file: tuple[int, File] | None = None
        self._progress_file = files.open(f"{self._incoming}/{_PROGRESS_FILE}", create=True)

    @classmethod
    def open(cls, files: Files, folder: str, manifest: Manifest) -> Self:
        """Prepare to receive the segments listed in `manifest`. Chunks from an interrupted download of the same list
        are kept.

        Blocks briefly. Raises ValueError if the manifest is invalid or empty.
        """
        encoded = encode_manifest(manifest)
        decode_manifest(encoded)
        if not manifest.segments:
            raise ValueError("the manifest has no segments")
        incoming = f"{folder}/{INCOMING_FOLDER}"
        count = sum(map(_chunks, _sizes(manifest).values()))
        try:
            known = files.read_bytes(f"{incoming}/{_MANIFEST_FILE}") == encoded
            progress = bytearray(files.read_bytes(f"{incoming}/{_PROGRESS_FILE}"))
        except OSError:
            known = False
        if not known or len(progress) != count:
            files.remove_tree(incoming)
            for sub in _FOLDERS:
                files.make_dirs(f"{incoming}/{sub}")
            progress = bytearray(count)
            files.write_atomic(f"{incoming}/{_PROGRESS_FILE}", bytes(progress))
            files.write_atomic(f"{incoming}/{_MANIFEST_FILE}", encoded)
        return cls(files, folder, manifest, progress)

    def missing(self) -> list[tuple[int, int, int]]:
        """Return the chunks that have not arrived yet, file by file. Each is (start position of its segment or retained
        file, offset in that file, size in bytes)."""
        wanted = []
        for base, nbytes in self._sizes.items():
            first = self._first_chunk[base]
            for number in range(0 if self._is_in_place(base) else _chunks(nbytes)):
                if not self._progress[first + number]:
                    offset = number * CHUNK_BYTES
                    wanted.append((base, offset, min(CHUNK_BYTES, nbytes - offset)))
        return wanted

    def _path(self, base: int, folder: str | None = None) -> str:
        info = self.retained.get(base)
        name = f"{LOG_FOLDER}/{segment_name(base)}" if info is None else f"{RETAINED_FOLDER}/{info.name}"
        return f"{folder or self._incoming}/{name}"

    def _is_in_place(self, base: int) -> bool:
        """Return whether the node's own retained file is used. One in `incoming/`, even if empty, overrides it."""
        exists = self._files.exists
        return base in self.retained and exists(self._path(base, self._folder)) and not exists(self._path(base))

    def verify_own(self) -> None:
        """Make the node's own retained files count as missing if they are damaged. Blocks for a long time."""
        for start in filter(self._is_in_place, self.retained):
            with suppress(LogDamaged):
                self._verify_retained(start)

    def put(self, base: int, offset: int, data: bytes, crc: int) -> None:
        """Store a fetched chunk at `offset` of the segment that starts at log position `base`. `crc` is the CRC-32 of
        `data`.

        Raises ValueError for an unexpected or corrupt chunk, and OSError if the disk is full.
        """
        nbytes = self._sizes.get(base, 0)
        if offset % CHUNK_BYTES or not 0 <= offset < nbytes:
            raise ValueError(f"received unrequested bytes at {offset} of segment {base}")
        if len(data) != min(CHUNK_BYTES, nbytes - offset) or crc32(data) != crc:
            raise ValueError(f"the bytes at {offset} of segment {base} were damaged on the way")
        self._file(base).pwrite(data, offset)
        number = self._first_chunk[base] + offset // CHUNK_BYTES
        self._progress[number] = 1
        self._progress_file.pwrite(b"\1", number)

    def _file(self, base: int) -> File:
        if self._open_file is None or self._open_file[0] != base:
            if self._open_file is not None:
                self._open_file[1].close()
                self._open_file = None
            file = self._files.open(self._path(base), create=True)
            self._open_file = base, file
            if base not in self.retained and file.size() < self.manifest.segment_bytes:
                file.allocate(self.manifest.segment_bytes)
                file.truncate(self.manifest.segment_bytes)
        return self._open_file[1]

    def finish(self, checkpoint: bytes | None) -> None:
        """Verify and sync the fetched segments, then mark them as ready to replace the log. Blocks for a long time.

        `checkpoint` is the content of the peer's checkpoint file. After this call, close the log and call
        `complete_install`.

        Raises LogDamaged if a segment fails verification, and OSError if a segment cannot be synced. In both cases that
        segment must be fetched again.
        """
        if self.missing():
            raise LogDamaged("not all of the log has been received yet")
        found = None if checkpoint is None else unpack_checkpoint(checkpoint, with_blob=False)
        if checkpoint is not None:
            if found is None:
                raise LogDamaged("the checkpoint was damaged on the way")
            self._files.write_atomic(f"{self._incoming}/{CHECKPOINT_FILES[0]}", checkpoint)
        if problem := retained_problem(self.manifest, 0 if found is None else found.index):
            raise LogDamaged(problem)
        for start in self.retained:
            self._verify_retained(start)
        base = self.manifest.base
        index, crc, term = base.index, base.head_crc, base.term
        for info in self.manifest.segments:
            index, crc, term = self._verify(info, index, crc, term)
        if base.index:
            write_base(self._files, self._incoming, base)
        sync_dirs(self._files, [*(f"{self._incoming}/{sub}" for sub in _FOLDERS), self._incoming, self._folder])
        self._files.write_atomic(f"{self._folder}/{INSTALL_MARK}", b"switch to incoming\n")

    def _verify_retained(self, start: int) -> None:
        is_in_place = self._is_in_place(start)
        path = self._path(start, self._folder if is_in_place else None)
        try:
            if not is_in_place:
                self._file(start).sync_now()
            with closing(RetainedFile.open(self._files, path)) as file:
                file.verify()
        except OSError as error:
            if not is_in_place:
                self._forget(start, path)
            elif isinstance(error, RetainedDamaged):
                self._file(start)  # fetch it, but keep the intact blocks meanwhile: they may be the last copy
            if not isinstance(error, RetainedDamaged):
                raise
            raise LogDamaged(f"the retained file {path} is damaged") from error

    def _verify(self, info: SegmentInfo, index: int, crc: int, term: int) -> tuple[int, int, int]:
        name = segment_name(info.base)
        file = self._file(info.base)
        rows_file = self._files.open(f"{self._incoming}/{ROWS_FOLDER}/{name}", create=True)
        try:
            segment = Segment(info.base, self.manifest.segment_bytes, file, rows_file)
            reader = FrameReader(segment)
            rows: list[bytes] = []
            position = info.base
            while position < info.end_position:
                entry = reader.entry_at(position - info.base)
                if entry is None or entry.index != index + 1 or entry.prev_crc != crc or entry.term < term:
                    break
                rows.append(row_of(entry))
                index, crc, term, position = entry.index, entry.head_crc, entry.term, entry.end
            if (position, index, crc) != (info.end_position, info.last_index, info.last_crc) or segment.used_from(
                info.used_bytes
            ):
                self._forget(info.base, self._path(info.base))
                raise LogDamaged(f"segment {name} as received is damaged at position {position}")
            rows_file.truncate(0)
            rows_file.pwrite(b"".join(rows), 0)
            rows_file.sync_now()
            try:
                file.sync_now()
            except OSError:
                # Its pages count as clean now, so another sync would write nothing.
                self._forget(info.base, self._path(info.base))
                raise
        finally:
            rows_file.close()
        return index, crc, term

    def _forget(self, base: int, path: str) -> None:
        """Delete a received file, so that it is fetched again."""
        if self._open_file is not None:
            self._open_file[1].close()
            self._open_file = None
        self._files.unlink(path)
        first, count = self._first_chunk[base], _chunks(self._sizes[base])
        self._progress[first : first + count] = bytes(count)
        self._progress_file.pwrite(bytes(count), first)

    def close(self) -> None:
        """Close the download's files. The data received so far stays on disk, so the download can be resumed."""
        if self._open_file is not None:
            self._open_file[1].close()
            self._open_file = None
        self._progress_file.close()

    def discard(self) -> None:
        """Abort the download of segments and delete its files. Blocks."""
        self.close()
        self._files.remove_tree(self._incoming)


def _sizes(manifest: Manifest) -> dict[int, int]:
    """Return the size of each file by its start position. Those that compaction may soon replace come first."""
    segments = {info.base: info.used_bytes for info in manifest.segments}
    return segments | {info.start: info.nbytes for info in reversed(manifest.retained)}


def _chunks(nbytes: int) -> int:
    return -(-nbytes // CHUNK_BYTES)


def _install_retained(files: Files, folder: str) -> None:
    """Move the fetched retained files into place, and delete those that the new log does not use."""
    source, target = f"{folder}/{INCOMING_FOLDER}/{RETAINED_FOLDER}", f"{folder}/{RETAINED_FOLDER}"
    try:
        names = [info.name for info in staged_manifest(files, folder).retained]
    except ValueError:  # damaged since; recovery then finds gaps, and fetches the files again
        names = []
    for name in files.listdir(source):
        files.make_dirs(target)
        files.rename(f"{source}/{name}", f"{target}/{name}")
    remove_except(files, folder, names)
    sync_dirs(files, [target, source])


def complete_install(files: Files, folder: str) -> bool:
    """Replace the log with the segments in `incoming/` if they are marked as complete. Return whether it was replaced.

    Blocks. Call this every time before the log is opened. The metadata file records the last index known to be on
    stable storage. If the new log ends earlier, the caller must lower that index, or the missing entries are reported
    as damage.
    """
    if not files.exists(f"{folder}/{INSTALL_MARK}"):
        return False
    incoming = f"{folder}/{INCOMING_FOLDER}"
    if files.exists(f"{incoming}/{_MANIFEST_FILE}"):  # removed last, when everything has been moved
        if files.exists(f"{incoming}/{LOG_FOLDER}"):
            # The old checkpoints and base record go first, because they would be wrong for the new log.
            for name in (*_REPLACED_FILES, SUSPECTS_FILE):
                if files.exists(f"{folder}/{name}"):
                    files.unlink(f"{folder}/{name}")
            files.sync_dir(folder)
            files.remove_tree(f"{folder}/{LOG_FOLDER}")
            files.rename(f"{incoming}/{LOG_FOLDER}", f"{folder}/{LOG_FOLDER}")
            files.sync_dir(folder)
            files.sync_dir(incoming)
        if files.exists(f"{incoming}/{ROWS_FOLDER}"):
            files.remove_tree(f"{folder}/{ROWS_FOLDER}")
            files.rename(f"{incoming}/{ROWS_FOLDER}", f"{folder}/{ROWS_FOLDER}")
            files.sync_dir(folder)
            files.sync_dir(incoming)
        _install_retained(files, folder)
        for name in _REPLACED_FILES:
            if files.exists(f"{incoming}/{name}"):
                files.rename(f"{incoming}/{name}", f"{folder}/{name}")
        files.sync_dir(folder)
        files.sync_dir(incoming)
        files.unlink(f"{incoming}/{_MANIFEST_FILE}")
        files.sync_dir(incoming)
    files.remove_tree(incoming)
    files.unlink(f"{folder}/{INSTALL_MARK}")
    files.sync_dir(folder)
    return True
