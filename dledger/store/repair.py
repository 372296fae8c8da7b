"""Writes a repair to disk: replaces damaged entries with a peer's, or truncates the log at the damage.

A peer's entries are accepted only if their checksums link the intact entries before and after the damage. Each affected
segment is rewritten to a temporary file and renamed, so a crash leaves either the old or the repaired segment. The next
recovery scans the segment and completes its index file.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import count

from dledger.core.types import BadFrame, Entry, next_position, parse_entry
from dledger.errors import LogDamaged, StoreFailed
from dledger.store.failure import mark_failed
from dledger.store.faults import FaultyRange, add_suspects
from dledger.store.format import LOG_FOLDER, ROWS_FOLDER
from dledger.store.meta import MetaFile
from dledger.store.quarantine import quarantine_ranges
from dledger.store.rows import ROW_BYTES, Row, read_rows, row_of
from dledger.store.segments import (
    last_row_at,
    open_segment,
    read_around,
    remove_segments,
    row_bases,
    segment_bases,
    segment_name,
)
from quorate.runtime.env import Env, File, Files

_CHUNK = 1 << 20


def write_repair(files: Files, folder: str, segment_bytes: int, fault: FaultyRange, entries: Iterable[Entry]) -> None:
    """Replace the damaged range `fault` with `entries`, which must cover the whole range in order. Blocks.

    Run recovery again afterwards. Raises LogDamaged, with nothing changed, unless the checksums of `entries` match the
    intact entries on both sides of the range. Raises OSError if the entries cannot be written.
    """
    if fault.end is None:
        raise LogDamaged(f"{fault}: no intact entry follows, so no replacement can be verified")
    repair = _Repair(files, folder, segment_bytes, fault)
    try:
        repair.add_all(entries)
        repair.install()
    finally:
        repair.close()


class _Repair:
    """Writes a repaired copy of each damaged segment, and renames the copies over the originals."""

    def __init__(self, files: Files, folder: str, segment_bytes: int, fault: FaultyRange) -> None:
        assert fault.end is not None
        self._files = files
        self._folder = folder
        self._segment_bytes = segment_bytes
        self._fault = fault
        self._end = fault.end
        self._rows: dict[int, bytes] = {}
        last_base = (fault.end - 1) // segment_bytes * segment_bytes
        first_base = min(fault.position // segment_bytes * segment_bytes, last_base)
        self._bases = range(first_base, last_base + 1, segment_bytes)
        self._to_begin = deque(self._bases)
        self._file: File | None = None

    def _path(self, base: int) -> str:
        return f"{self._folder}/{LOG_FOLDER}/{segment_name(base)}"

    def _range(self, base: int) -> tuple[int, int]:
        """Return the damaged [start, stop) offsets within the segment at `base`."""
        return max(self._fault.position - base, 0), min(self._end - base, self._segment_bytes)

    def _advance_to(self, base: int) -> None:
        """Create a temporary copy of each damaged segment, up to and including the one that starts at position `base`.
        The last copy stays open for writing; the earlier ones are synced and closed."""
        while self._to_begin and self._to_begin[0] <= base:
            self._finish()
            self._begin(self._to_begin.popleft())

    def _finish(self) -> None:
        if self._file is not None:
            self._file.sync_now()
            self._file.close()
            self._file = None

    def _begin(self, base: int) -> None:
        """Copy the segment at log position `base` to a temporary file, leaving its damaged bytes as zeros."""
        path = self._path(base)
        new = self._file = self._files.open(f"{path}.repair", create=True)
        new.truncate(0)
        new.allocate(self._segment_bytes)
        new.truncate(self._segment_bytes)
        if self._files.exists(path):
            start, stop = self._range(base)
            old = self._files.open(path)
            try:
                for first, last in ((0, start), (stop, self._segment_bytes)):
                    for offset in range(first, last, _CHUNK):
                        data, _ = read_around(old, min(_CHUNK, last - offset), offset)
                        if data.strip(b"\0"):
                            new.pwrite(data, offset)
            finally:
                old.close()

    def add_all(self, entries: Iterable[Entry]) -> None:
        fault = self._fault
        wanted = count(fault.first_index)
        index, crc, end, term = fault.first_index - 1, fault.prev_crc, fault.position, 0
        for entry in entries:
            if entry.index != next(wanted) or entry.prev_crc != crc or entry.term < term:
                raise LogDamaged(f"{fault}: entry {entry.index} of term {entry.term} does not continue what is there")
            try:
                is_intact = parse_entry(entry.frame) == entry
            except BadFrame:
                is_intact = False
            if not is_intact or entry.position != next_position(end, len(entry.frame), self._segment_bytes):
                raise LogDamaged(f"{fault}: entry {entry.index} is not intact or lies elsewhere")
            if entry.end > self._end:
                break
            base = entry.position - entry.position % self._segment_bytes
            self._advance_to(base)
            assert self._file is not None
            self._file.pwrite(entry.frame, entry.position - base)
            self._rows[entry.index] = row_of(entry)
            index, crc, end, term = entry.index, entry.head_crc, entry.end, entry.term
        if index != fault.last_index or crc != fault.next_crc:
            raise LogDamaged(f"{fault}: the entries up to {index} do not lead to the one after the range")

    def install(self) -> None:
        files, folder = self._files, self._folder
        self._advance_to(self._bases[-1])
        self._finish()
        add_suspects(files, folder, self._bases)
        for base in self._bases:
            if files.exists(self._path(base)):
                old = files.open(self._path(base))
                try:
                    quarantine_ranges(files, folder, base, old, [self._range(base)])
                finally:
                    old.close()
        for base in self._bases:
            self._drop_wrong_rows(base)
            files.rename(f"{self._path(base)}.repair", self._path(base))
        files.sync_dir(f"{folder}/{LOG_FOLDER}")

    def _drop_wrong_rows(self, base: int) -> None:
        """Zero the entry-index records that contradict the repaired entries, so that recovery does not report damage
        again."""
        path = f"{self._folder}/{ROWS_FOLDER}/{segment_name(base)}"
        if not self._files.exists(path):
            return
        file = self._files.open(path)
        try:
            for index, (number, row) in read_rows(file).items():
                proven = self._rows.get(index)
                if proven is not None and file.pread(ROW_BYTES, number * ROW_BYTES)[: ROW_BYTES - 4] != proven[:-4]:
                    assert row.index == index
                    file.pwrite(bytes(ROW_BYTES), number * ROW_BYTES)
            file.sync_now()
        finally:
            file.close()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        for base in self._bases:
            if self._files.exists(f"{self._path(base)}.repair"):
                self._files.unlink(f"{self._path(base)}.repair")


def row_of_last(files: Files, folder: str, segment_bytes: int, fault: FaultyRange) -> Row | None:
    """Return the index record of the last entry in the damaged range `fault`, or None. Blocks. Raises OSError.

    When the end of the log is damaged, the checksum in this record can prove that a peer's entries are identical to the
    lost ones.
    """
    for base in row_bases(files, folder):
        row = last_row_at(files, folder, base)
        if row is not None and row.index == fault.last_index and base <= row.position < base + segment_bytes:
            return row
    return None


async def drop_open_fault(env: Env, folder: str, segment_bytes: int, meta: MetaFile, fault: FaultyRange) -> None:
    """Truncate the log at the start of the damaged range `fault`, so that ordinary replication restores the entries.
    Run recovery again afterwards. Raises StoreFailed.

    The caller must make sure that dropping the entries is safe:

    - If no intact entry follows the damage, first durably mark the node as recovering, because it may have acknowledged
      the entries.
    - If intact entries follow, the damaged ones must be known to be uncommitted.
    """
    # The metadata file and the index files are updated before the segments. Otherwise, after a crash, recovery would
    # report the half-removed entries as damage.
    if meta.durable_mark >= fault.first_index:
        await meta.save_mark(fault.first_index - 1)
    try:
        await env.run_in_thread(_drop, env.files, folder, segment_bytes, fault)
    except OSError as error:
        text = f"truncating the damaged tail of the log in {folder} failed: {error}"
        mark_failed(env.files, folder, text)
        raise StoreFailed(text) from error


def _drop(files: Files, folder: str, segment_bytes: int, fault: FaultyRange) -> None:
    base = fault.position - fault.position % segment_bytes
    later = sorted({each for each in (*segment_bases(files, folder), *row_bases(files, folder)) if each > base})
    for each in reversed(later):
        if files.exists(f"{folder}/{LOG_FOLDER}/{segment_name(each)}"):
            segment = open_segment(files, folder, each, segment_bytes)
            try:
                quarantine_ranges(files, folder, each, segment.file, [(0, segment_bytes)])
            finally:
                segment.close()
    remove_segments(files, folder, later)
    for each in row_bases(files, folder):
        last = last_row_at(files, folder, each) if each < base else None
        if last is not None and last.index >= fault.first_index:
            _drop_rows(files, folder, each, fault.first_index)
    if base not in segment_bases(files, folder):
        if base in row_bases(files, folder):
            remove_segments(files, folder, [base])
        return
    segment = open_segment(files, folder, base, segment_bytes)
    try:
        start = fault.position - base
        quarantine_ranges(files, folder, base, segment.file, [(start, segment_bytes)])
        dropped = [number for index, (number, _) in read_rows(segment.rows).items() if index >= fault.first_index]
        if dropped or start == 0:
            segment.rows.truncate(min(dropped, default=0) * ROW_BYTES if start else 0)
            segment.rows.sync_now()
        segment.zero(start, segment_bytes)
        segment.file.sync_now()
    finally:
        segment.close()


def _drop_rows(files: Files, folder: str, base: int, from_index: int) -> None:
    """Remove entry `from_index` and all later entries from the index file of the segment at log position `base`.

    If the index file still listed entries that the log no longer has, every start would report damage.
    """
    file = files.open(f"{folder}/{ROWS_FOLDER}/{segment_name(base)}")
    try:
        file.truncate(min(number for index, (number, _) in read_rows(file).items() if index >= from_index) * ROW_BYTES)
        file.sync_now()
    finally:
        file.close()
