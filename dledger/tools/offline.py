"""Reads the entries of a stopped node's log, and reports what recovery would do with the log.

Nothing on disk changes, because recovery's writes are redirected to memory. The data directory is locked meanwhile, to
ensure that the node is not running.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from attrs import field, frozen

from dledger.core.types import Entry
from dledger.errors import FormatError, LogDamaged
from dledger.store.base import BaseRecord
from dledger.store.checkpoint import read_checkpoint
from dledger.store.failure import is_cache_kept
from dledger.store.faults import FaultyRange, add_suspects
from dledger.store.format import FORMAT_FILE, Format, read_format
from dledger.store.meta import Meta, MetaFile
from dledger.store.recovery import RecoveredLog, recover_log
from dledger.store.retained import RetainedDamaged, RetainedFiles
from dledger.store.segments import Segment, segment_bases
from quorate.runtime.env import Env, Files
from quorate.runtime.fd_cache import SharingFiles
from quorate.runtime.overlay import OverlayFiles

READ_BYTES = 1 << 20


@frozen(kw_only=True)
class SegmentReport:
    """A summary of one segment file. `used_bytes` is the offset where its last intact entry ends."""

    base: int
    first_index: int
    last_index: int
    entries: int
    used_bytes: int


@frozen(kw_only=True)
class RetainedReport:
    """A summary of the retained file for the positions [start, end). `problem` says why it is unusable, if it is."""

    start: int
    end: int
    index: int
    nbytes: int
    problem: str | None


@frozen(kw_only=True)
class TermReport:
    term: int
    first_index: int
    entries: int
    nbytes: int


@frozen(kw_only=True)
class OfflineLog:
    """A stopped node's log, as recovery would find it. Indexes count entries; positions are bytes of the log."""

    folder: str
    identity: Format
    meta: Meta
    base: BaseRecord
    """The last entry that retention removed."""
    last_index: int
    last_term: int
    end_position: int
    commit_hint: int
    """The highest index that is known to be committed."""
    faults: tuple[FaultyRange, ...]
    torn_bytes: int
    """The size of the torn tail: unacknowledged bytes after the last entry, which recovery discards."""
    checkpoint_index: int
    """The last entry that the checkpoint covers; 0 if there is no checkpoint."""
    segments: tuple[Segment, ...] = field(repr=False)
    retained: RetainedFiles = field(repr=False)

    @property
    def first_index(self) -> int:
        return self.base.index + 1

    def entries(self, from_index: int = 1) -> Iterator[Entry]:
        """Yield the verified entries from `from_index` on, skipping damaged ones."""
        for number, segment in enumerate(self.segments):
            following = self.segments[number + 1].first_index if number + 1 < len(self.segments) else 0
            if segment.first_index and (not following or following > from_index):
                for entry in self._entries_of(segment):
                    if from_index <= entry.index <= self.last_index:
                        yield entry

    def _entries_of(self, segment: Segment) -> Iterator[Entry]:
        position, end = segment.base, min(self.end_position, segment.end)
        index = segment.first_index
        while position < end:
            try:
                entries = segment.read_frames(position, end, READ_BYTES)
            except LogDamaged:
                beyond = self._behind_damage(segment, position, index)
                if beyond is None:
                    return  # the segment's trailing zeros, or damage with no intact entry after it
                position, index = beyond
                continue
            yield from entries
            position, index = entries[-1].end, entries[-1].index + 1

    def _behind_damage(self, segment: Segment, position: int, index: int) -> tuple[int, int] | None:
        """Skip the damage at `position`. Returns the log position and index of the next entry that may be intact, or
        None if there is none."""
        for fault in self.faults:
            if fault.end is not None and fault.last_index is not None and fault.end > position:
                return fault.end, fault.last_index + 1
        row = segment.row(index + 1)
        return None if row is None else (row.position, row.index)

    def segment_reports(self) -> list[SegmentReport]:
        """Summarize each segment. Reads the whole log."""
        reports = []
        for segment in self.segments:
            first = last = count = 0
            end = segment.base
            for entry in self._entries_of(segment):
                first, last, end = first or entry.index, entry.index, entry.end
                count += 1
            reports.append(
                SegmentReport(
                    base=segment.base, first_index=first, last_index=last, entries=count, used_bytes=end - segment.base
                )
            )
        return reports

    def retained_reports(self) -> list[RetainedReport]:
        """Summarize and verify each retained file, including those that are missing. Raises OSError."""
        reports = []
        for start, end, file in self.retained.spans():
            info, problem = file.info, None
            try:
                file.verify()
            except RetainedDamaged:
                problem = f"{file.path} is damaged" if file.path else "the retained file is missing"
            if problem is None and info.index > self.checkpoint_index:
                problem = f"{file.path} needs a checkpoint of entry {info.index} or later"
            reports.append(RetainedReport(start=start, end=end, index=info.index, nbytes=info.nbytes, problem=problem))
        return reports

    def term_reports(self) -> list[TermReport]:
        """Summarize each term. Reads the whole log."""
        runs: list[list[int]] = []
        for entry in self.entries(self.first_index):
            if not runs or runs[-1][0] != entry.term:
                runs.append([entry.term, entry.index, 0, 0])
            runs[-1][2] += 1
            runs[-1][3] += len(entry.frame)
        return [TermReport(term=t, first_index=first, entries=count, nbytes=n) for t, first, count, n in runs]


def find_log_folder(files: Files, folder: str) -> str:
    """Return the Raft directory, which is `folder` itself or its subdirectory `raft`. Raises FormatError."""
    for candidate in (folder, f"{folder}/raft"):
        if files.exists(f"{candidate}/{FORMAT_FILE}"):
            return candidate
    raise FormatError(
        f"{folder} is not the data directory of a broker node: there is no {FORMAT_FILE} in it, nor in raft/"
    )


@contextmanager
def open_offline(
    env: Env, folder: str, *, every_frame: bool = True, on_read: Callable[[int], None] | None = None
) -> Iterator[OfflineLog]:
    """Open a stopped node's log for inspection. This call blocks.

    With `every_frame`, verify all entries, even those in closed segments, which a normal start does not verify.
    `on_read` is called with the size of each read.

    Raises Locked if the node is running, and FormatError, MetaDamaged, LogDamaged or OSError if its files are unusable.
    """
    folder = find_log_folder(env.files, folder)
    with env.files.lock(f"{folder}/lock"):
        overlay = OverlayFiles(SharingFiles(env.files), on_read)
        try:
            identity = read_format(overlay, folder)
            assert identity is not None  # find_log_folder saw its file
            meta = MetaFile.open(overlay, folder, identity).saved
            if every_frame:
                add_suspects(overlay, folder, segment_bases(overlay, folder))
            recovered = recover_log(
                overlay,
                folder,
                identity.segment_bytes,
                meta.durable_index,
                is_cache_kept=is_cache_kept(overlay, folder, meta, env.ids.boot_id),
            )
            checkpoint = read_checkpoint(overlay, folder)
            yield _offline_log(folder, identity, meta, recovered, 0 if checkpoint is None else checkpoint.index)
        finally:
            overlay.close()


def _offline_log(
    folder: str, identity: Format, meta: Meta, recovered: RecoveredLog, checkpoint_index: int
) -> OfflineLog:
    return OfflineLog(
        folder=folder,
        identity=identity,
        meta=meta,
        base=recovered.base,
        last_index=recovered.last.index,
        last_term=recovered.last.term,
        end_position=recovered.last.end,
        commit_hint=recovered.commit_hint,
        faults=tuple(recovered.faults),
        torn_bytes=recovered.bytes_cut,
        checkpoint_index=checkpoint_index,
        segments=tuple(recovered.segments),
        retained=recovered.retained,
    )
