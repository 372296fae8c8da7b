"""The writable log of one node: append entries, sync them, truncate the end, and delete old segments.

Appends run on the event loop and only write to the page cache. Operations that wait for the disk are async. `accept`
and `truncate` take effect in memory at once; `written_index` and `durable_index` report how far the disk has got.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import PurePosixPath

import trio
from attrs import evolve

from dledger.core.types import Buffer, Entry, EntryType
from dledger.errors import LogDamaged, StoreFailed
from dledger.store.base import BaseRecord, read_base, write_base
from dledger.store.failure import NOT_OPENED, clear_failed, forget_cached_pages, mark_failed
from dledger.store.format import LOG_FOLDER, RETAINED_FOLDER, ROWS_FOLDER, Format, read_format, write_format
from dledger.store.incoming import complete_install
from dledger.store.log_reader import LogReader
from dledger.store.manifest import RetainedInfo
from dledger.store.meta import MetaFile, format_meta
from dledger.store.options import StoreOptions
from dledger.store.recovery import RecoveredLog, recover_log
from dledger.store.retained import RetainedFile, RetainedFiles
from dledger.store.rows import DISK_FULL, ROW_BYTES, row_of, suppress_disk_full
from dledger.store.segments import (
    Segment,
    begin_segment,
    create_segment,
    remove_segments,
    retire_all,
    segment_bases,
    sync_rows,
)
from quorate.runtime.env import Env, File, Files
from quorate.runtime.fd_cache import SharingFiles

SLOW_WRITE_SECONDS = 0.050
FAST_WRITES_TO_TRUST = 1000
RECENT_BYTES_MAX = 40 * 1024 * 1024
"""The size of the in-memory cache of recent entries.

Producers are throttled before a follower falls this far behind, so a busy leader can replicate without reading entries
back from disk.
"""
RECENT_ENTRIES_MAX = 4096
RESERVED_BYTES_MIN = 16 * 1024 * 1024
RESERVE_FILE = "reserve"
"""Takes space that a completely full disk can give up, because deleting needs checkpoints and a base record."""
RESERVES_PER_SEGMENT = 4

_Unused = tuple[list[int], list[str]]
"""The start positions of segments and the paths of retained files that are to be deleted."""


def _reservation(log_bytes: int, segment_bytes: int) -> int:
    """Return how much of the first segment to allocate: two to four times the log's size, so that a small log takes
    little space."""
    return min(segment_bytes, max(RESERVED_BYTES_MIN, 2 << log_bytes.bit_length()))


def format_folder(env: Env, folder: str, identity: Format, *, recovering: bool = False) -> None:
    """Format an empty directory for this node. Blocks. Safe to repeat after a crash.

    Set `recovering` if the node has lost its previous data directory. The node's vote then does not count until it has
    caught up. Otherwise it could help to elect a leader that lacks committed entries (nats-server#2792).
    """
    files = env.files
    for sub in (folder, f"{folder}/{LOG_FOLDER}", f"{folder}/{ROWS_FOLDER}"):
        files.make_dirs(sub)
    format_meta(files, folder, identity, recovering=recovering)
    files.sync_dir(folder)
    for above in PurePosixPath(folder).parents:
        # New parent directories must be durable too, or a power loss could take the votes below them.
        with suppress(OSError):  # some system directories cannot be opened or synced
            files.sync_dir(str(above))
    write_format(files, folder, identity)


def is_blank(env: Env, folder: str) -> bool:
    """Return whether a directory has neither a format file nor any segment."""
    return read_format(env.files, folder) is None and not segment_bases(env.files, folder)


def _load(
    files: Files, shared: SharingFiles, folder: str, segment_bytes: int, durable_index: int, options: StoreOptions
) -> RecoveredLog:
    """Recover the log, and make sure that there is a segment to write to."""
    complete_install(files, folder)
    forget_cached_pages(files, folder)
    try:
        recovered = recover_log(
            shared,
            folder,
            segment_bytes,
            durable_index,
            hint_is_evidence=options.hint_is_evidence,
            is_cache_kept=options.is_cache_kept,
        )
    except OSError as error:
        if error.errno not in DISK_FULL | NOT_OPENED:
            # Pages that could not be synced now count as clean, so the next start must not trust the page cache.
            mark_failed(files, folder, f"recovering the log in {folder} failed: {error}")
        raise
    try:
        if not recovered.segments:
            first_base = recovered.base.first_base(segment_bytes)
            # A disk that cannot hold a segment must fail now, while the segment size can still be changed.
            is_sparse = not first_base and files.free_space(folder)[0] >= segment_bytes
            reserved = _reservation(0, segment_bytes) if is_sparse else None
            recovered.segments.append(create_segment(files, folder, first_base, segment_bytes, reserved=reserved))
        for segment in recovered.segments[-2:]:  # the last one with entries, and the spare after it
            if segment.is_shared:
                segment.own(files, folder)
        clear_failed(files, folder)
    except OSError:
        retire_all(recovered.segments)
        raise
    return recovered


class LogStore(LogReader):
    """An open, writable log. Only one task may append and truncate, but any task may read.

    Appending takes two steps: `accept` adds entries in memory, and `write` writes them to the page cache. `write` never
    creates a segment file, because that would block the event loop. Entries that need a new segment stay in memory
    until `prepare_spare` has created it.
    """

    def __init__(
        self,
        env: Env,
        folder: str,
        segment_bytes: int,
        meta: MetaFile,
        recovered: RecoveredLog,
        options: StoreOptions,
        shared: SharingFiles,
    ) -> None:
        super().__init__(env, folder, segment_bytes, recovered, options)
        self._shared = shared
        self._monotonic = env.clock.monotonic
        self._meta = meta
        self.durable_index = self.last_index
        self._is_write_full = False
        self._is_spare_full = False
        self.kept_free: Callable[[], int] = lambda: 0
        """Returns how many bytes of the disk a new segment must leave free."""
        is_whole = self._segments[-1].base or self._spare is not None or segment_bytes <= RESERVED_BYTES_MIN
        # Reservations are multiples of the minimum. Rounding down leaves out the file system's own blocks.
        allocated = self._segments[-1].file.allocated_bytes()
        is_whole = is_whole or allocated >= segment_bytes
        self._reserved = segment_bytes if is_whole else allocated - allocated % RESERVED_BYTES_MIN
        """How much of the active segment is known to be allocated. A spare is created only once all of it is."""
        self._recent_bytes = 0
        self._recent_first = self.last_index + 1
        self.unwritten: list[Entry] = []
        """The entries that have been appended in memory but not yet written to a segment file. Read-only."""
        self._dirty: list[Segment] = []
        self._unsynced_rows: set[int] = set()
        """The start positions of closed segments whose entry-index files are not synced yet."""
        self._unnamed: Segment | None = None
        """The newest segment if its directory entry has not been synced yet, else None."""
        self._naming = trio.Lock()
        self._creating = trio.Lock()
        self._writing = trio.Lock()  # held by writes in a thread
        self._disk = trio.Semaphore(1, max_value=1)  # a sync must not run on a file that a truncation removes
        self._syncing: tuple[Segment, int] | None = None
        """The segment and the last index of the sync that `begin_sync` has begun."""
        self._sync_failure: StoreFailed | None = None
        self.is_slow = False
        """Whether a recent write took longer than 50 ms, so that `write_in_thread` should be used instead of
        `write`."""
        self._fast_writes = 0
        self.last_write_seconds, self.last_write_bytes, self.last_write_entries = 0.0, 0, 0

    @classmethod
    async def open(
        cls, env: Env, folder: str, segment_bytes: int, meta: MetaFile, options: StoreOptions | None = None
    ) -> tuple[LogStore, RecoveredLog]:
        """Open and recover the log in a thread. Raises LogDamaged, or OSError if the directory cannot be used.

        Damaged entries raise no error, but are listed in `RecoveredLog.faults`. The node must repair them before it
        serves clients.
        """
        options = options if options is not None else StoreOptions()
        shared = SharingFiles(env.files)
        try:
            recovered: RecoveredLog = await env.run_in_thread(
                _load, env.files, shared, folder, segment_bytes, meta.saved.durable_index, options
            )
        except LogDamaged, OSError:
            shared.close()
            raise
        return cls(env, folder, segment_bytes, meta, recovered, options, shared), recovered

    # Writing.

    def accept(self, entries: Sequence[Entry]) -> None:
        """Append entries in memory. They are part of the log from now on; `write` writes them to the file."""
        recent = self._recent
        rows = self._rows
        added = 0
        for entry in entries:
            index = entry.index
            recent[index] = entry
            rows[index] = row_of(entry)
            if entry.type == EntryType.CONFIG:
                self._configs[index] = bytes(entry.body)
            added += len(entry.frame)
        self.unwritten.extend(entries)
        last = entries[-1]
        self.last_index = last.index
        self.last_term = last.term
        self.last_head_crc = last.head_crc
        self.position_end = last.end
        self._recent_bytes += added

    def write(self) -> int:
        """Write the entries buffered in memory to the segment files, without syncing. Returns the last written index.

        Entries stay in memory if their segment file does not exist yet, or if the disk is full, which sets `disk_full`.
        Other errors raise StoreFailed (fatal). Does nothing while `write_in_thread` is running.
        """
        if self._writing.locked():
            return self.written_index
        clock = self._monotonic
        unwritten = self.unwritten
        while unwritten:
            first = unwritten[0]
            segment: Segment | None = self._segments[-1]
            try:
                if len(unwritten) == 1 and segment is not None and first.position < segment.end:
                    count = 1
                    started = clock()
                    segment.file.pwrite(first.frame, first.position - segment.base)
                else:
                    segment, parts, offset = self._next_write()
                    if segment is None:
                        break
                    count = len(parts)
                    started = clock()
                    if count == 1:
                        segment.file.pwrite(parts[0], offset)
                    else:
                        segment.file.pwritev(parts, offset)
            except OSError as error:
                self._write_failed(error)
                break
            self.last_write_seconds = took = clock() - started
            self.last_write_bytes, self.last_write_entries = unwritten[count - 1].end - first.position, count
            if took > SLOW_WRITE_SECONDS:
                self.is_slow, self._fast_writes = True, 0
            self._is_write_full = False
            if not segment.first_index:
                segment.first_index = first.index
            dirty = self._dirty
            if not dirty or dirty[-1] is not segment:
                dirty.append(segment)
            self.written_index = unwritten[count - 1].index
            del unwritten[:count]
        if self._recent_bytes > RECENT_BYTES_MAX or len(self._recent) > RECENT_ENTRIES_MAX:
            self._forget_oldest()
        return self.written_index

    async def write_in_thread(self) -> int:
        """Like `write`, but in a thread, so that a slow disk does not block the event loop.

        After many consecutive fast writes, the disk is no longer flagged as slow (`is_slow`). `truncate` waits for this
        method to finish.
        """
        async with self._writing:
            while self.unwritten:
                segment, parts, offset = self._next_write()
                if segment is None:
                    break
                started = self._monotonic()
                try:
                    await self._env.wait_in_thread(segment.file.pwritev, parts, offset)
                except OSError as error:
                    self._write_failed(error)
                    break
                took = self.last_write_seconds = self._monotonic() - started
                self.last_write_bytes, self.last_write_entries = sum(map(len, parts)), len(parts)
                self._fast_writes = self._fast_writes + 1 if took <= SLOW_WRITE_SECONDS else 0
                if self._fast_writes >= FAST_WRITES_TO_TRUST:
                    self.is_slow, self._fast_writes = False, 0
                self._has_written(segment, len(parts))
                self._forget_oldest()  # under a steady load, this loop does not end
        await trio.lowlevel.checkpoint()
        return self.written_index

    def _next_write(self) -> tuple[Segment | None, list[Buffer], int]:
        """Plan the next file write. Returns (segment, encoded entries to write, offset in the segment).

        The segment is None if its file has not been created yet.
        """
        unwritten = self.unwritten
        segment = self._segments[-1]
        first = unwritten[0]
        if first.position >= segment.end:
            if self._spare is None or self._spare.base != first.position:
                return None, [], 0
            segment = self._roll(self._spare)
        parts: list[Buffer] = [first.frame]
        end = first.end
        for entry in unwritten[1:]:
            if entry.position != end or entry.end > segment.end:  # a segment may end exactly where an entry does
                break
            parts.append(entry.frame)
            end = entry.end
        return segment, parts, first.position - segment.base

    def _has_written(self, segment: Segment, count: int) -> None:
        unwritten = self.unwritten
        self._is_write_full = False
        if not segment.first_index:
            segment.first_index = unwritten[0].index
        if not self._dirty or self._dirty[-1] is not segment:
            self._dirty.append(segment)
        self.written_index = unwritten[count - 1].index
        del unwritten[:count]

    def _write_failed(self, error: OSError) -> None:
        if error.errno not in DISK_FULL:
            raise self._failed("writing to the log", error) from error
        self._is_write_full = True

    def _failed(self, action: str, error: OSError) -> StoreFailed:
        """Record a failed write or sync in a marker file, so that the next start does not trust the page cache. Returns
        the error to raise."""
        text = f"{action} in {self._folder} failed: {error}"
        mark_failed(self._env.files, self._folder, text)
        advice = "; free some space on that disk, then start the node again" if error.errno in DISK_FULL else ""
        return StoreFailed(text + advice)

    def _roll(self, spare: Segment) -> Segment:
        if self._options.mlock:
            self._segments[-1].file.unlock_pages()
        self._segments.append(spare)
        self._by_base[spare.base] = spare
        self._spare = None
        return spare

    def _forget_oldest(self) -> None:
        recent = self._recent
        index = self._recent_first
        while index < self.written_index and (
            self._recent_bytes > RECENT_BYTES_MAX or len(recent) > RECENT_ENTRIES_MAX
        ):
            self._recent_bytes -= len(recent.pop(index).frame)
            index += 1
        self._recent_first = index

    def place_of(self, entry: Entry) -> tuple[File, int] | None:
        """Return the file and offset of `entry`, so that it can be sent to a peer directly from the file.

        Returns None if the entry has not been written yet, or is not in the newest segment. If a truncation overwrites
        the entry during the send, the peer sees a checksum error and reconnects.
        """
        segment = self._segments[-1]
        if entry.index <= self.written_index and entry.position >= segment.base:
            return segment.file, entry.position - segment.base
        return None

    @property
    def unwritten_bytes(self) -> int:
        """The number of bytes appended in memory but not yet written to a segment file."""
        return self.position_end - self.end_of(self.written_index) if self.unwritten else 0

    @property
    def disk_full(self) -> bool:
        """Whether the last attempt to write, or to allocate ahead, failed for lack of space."""
        return self._is_write_full or self._is_spare_full

    @property
    def can_write(self) -> bool:
        """Whether the entries so far have fitted into the existing segments."""
        return not self._is_write_full and self.position_end <= (self._spare or self._segments[-1]).end

    @property
    def last_base(self) -> int:
        """The start of the newest segment. While most of the first one is unused, that is the start of the second."""
        active = self._segments[-1]
        return active.base if self._spare is None and self.needs_spare else active.end

    @property
    def needs_spare(self) -> bool:
        """Whether `prepare_spare` has space to allocate."""
        if self._reserved < self._segment_bytes:
            return self._reserved < _reservation(self.position_end, self._segment_bytes)
        return self._spare is None

    async def prepare_spare(self) -> None:
        """Preallocate more of the first segment, or the next segment, in a thread. Sets `disk_full` if there is no
        space, and raises StoreFailed (fatal) for other errors.

        The new segment is not synced here, since a sync on a busy disk may take longer than filling the current
        segment.
        """
        async with self._creating:
            if self._spare is not None:
                return
            await self.sync_name()  # a power loss must not leave a gap between two segments
            base = self._segments[-1].end
            try:
                while self._reserved < (wanted := _reservation(self.position_end, self._segment_bytes)):
                    async with self._writing:  # an emulated fallocate writes to the file, and would race with appends
                        await self._env.wait_in_thread(self._reserve, wanted)
                    self._reserved = wanted
                if self.needs_spare:
                    self._spare = self._unnamed = await self._env.wait_in_thread(
                        self._create_spare, base, self.kept_free()
                    )
            except OSError as error:
                if error.errno not in DISK_FULL:
                    raise StoreFailed(f"creating a segment in {self._folder} failed: {error}") from error
                self._is_spare_full = True
            else:
                self._is_spare_full = False

    async def sync_name(self) -> None:
        """Make the newest segment file's name durable by syncing its directory. Doing this early takes the work off the
        next `sync`. Raises StoreFailed (fatal)."""
        async with self._naming:
            if self._unnamed is None:
                return
            try:
                await self._env.wait_in_thread(self._env.files.sync_dir, f"{self._folder}/{LOG_FOLDER}")
            except OSError as error:
                raise self._failed("sync of a new segment", error) from error
            self._unnamed = None

    @property
    def has_unsynced_rows(self) -> bool:
        return bool(self._unsynced_rows)

    async def sync_rows(self) -> None:
        """Fsync the index files of full segments, so that the node need not scan those segments at startup.

        A lack of disk space or file descriptors is ignored. Other errors raise StoreFailed (fatal).
        """
        bases, self._unsynced_rows = sorted(self._unsynced_rows), set()
        try:
            await self._env.wait_in_thread(sync_rows, self._env.files, self._folder, bases)
        except OSError as error:
            if error.errno not in DISK_FULL | NOT_OPENED:  # rows can be rebuilt from the frames
                raise StoreFailed(f"sync of the index rows in {self._folder} failed: {error}") from error

    def _reserve(self, nbytes: int) -> None:
        # A failed fallocate keeps what it got, which would leave no space for votes and checkpoints.
        if self._env.files.free_space(self._folder)[0] < nbytes - max(self._reserved, self.position_end):
            raise OSError(errno.ENOSPC, "No space left on device")
        self._segments[-1].file.allocate(nbytes, self._reserved)

    def _create_spare(self, base: int, kept_free: int) -> Segment:
        if kept_free and self._env.files.free_space(self._folder)[0] < self._segment_bytes + kept_free:
            raise OSError(errno.ENOSPC, "No space left on device")
        spare = begin_segment(self._env.files, self._folder, base, self._segment_bytes, warm=self._options.warm)
        if self._options.mlock:
            spare.file.lock_pages()
        with suppress(OSError), closing(self._env.files.open(f"{self._folder}/{RESERVE_FILE}", create=True)) as reserve:
            reserve.allocate(self._segment_bytes // RESERVES_PER_SEGMENT)
        return spare

    @property
    def unsynced(self) -> bool:
        return self.durable_index < self.written_index

    async def sync(self) -> int:
        """Sync all written entries, and return `durable_index`. Raises StoreFailed (fatal)."""
        async with self._disk:
            if self._sync_failure is not None:  # a second sync would succeed without the lost pages
                raise self._sync_failure
            target = self.written_index
            dirty, self._dirty = self._dirty, []
            try:
                if self._segments[-1] is self._unnamed:
                    await self.sync_name()
                for segment in dirty:
                    await segment.file.sync()
                dirty = []
                if target > self.durable_index:
                    self.durable_index = target
                with suppress_disk_full():
                    for segment, index, rows in self._synced_rows():
                        if self.is_slow:
                            await self._env.wait_in_thread(segment.write_rows, index, rows)
                        else:
                            segment.write_rows(index, rows)
            except OSError as error:
                raise self._sync_failed(error) from error
            finally:
                self._dirty[:0] = dirty  # after a cancellation, `close` must sync them
            self._share_closed()
            return self.durable_index

    def begin_sync(self) -> File | None:
        """Begin what `sync` does, if that is only to sync one file. Return the file, or else None.

        The caller must sync the file, and then call `end_sync`, or else `cancel_sync`.
        """
        active = self._segments[-1]
        is_plain = len(self._dirty) == 1 and self._dirty[0] is active and active is not self._unnamed
        if not is_plain or self.is_slow or self._sync_failure is not None or not self._disk.value:
            return None
        self._disk.acquire_nowait()
        self._syncing = self._dirty.pop(), self.written_index
        return active.file

    def end_sync(self, error: OSError | None) -> None:
        """Record the result of the sync that `begin_sync` has begun. Raises StoreFailed (fatal)."""
        assert self._syncing is not None
        (_segment, target), self._syncing = self._syncing, None
        self._disk.release()
        try:
            if error is not None:
                raise error
            self.durable_index = target
            if not self.is_slow:  # otherwise the next sync writes the rows, in a thread
                with suppress_disk_full():
                    for segment, index, rows in self._synced_rows():
                        segment.write_rows(index, rows)
        except OSError as failure:
            raise self._sync_failed(failure) from failure
        self._share_closed()

    def cancel_sync(self) -> None:
        """Leave the entries of a sync that `begin_sync` has begun, if any, to the next sync."""
        if self._syncing is not None:
            self._dirty.insert(0, self._syncing[0])
            self._syncing = None
            self._disk.release()

    def _sync_failed(self, error: OSError) -> StoreFailed:
        self._sync_failure = self._failed("sync of the log", error)
        return self._sync_failure

    def _share_closed(self) -> None:
        """Hand the files of full, synced segments over to the shared descriptor cache, which closes idle files."""
        kept_until = next(iter(self._rows), self.durable_index + 1)
        for number in range(len(self._segments) - 2, -1, -1):
            if self._segments[number].is_shared:
                return
            if 0 < self._segments[number + 1].first_index <= kept_until:
                self._segments[number].share(self._shared, self._folder)
                self._unsynced_rows.add(self._segments[number].base)

    def _synced_rows(self) -> Iterator[tuple[Segment, int, bytes]]:
        """Yield the (segment, first index, rows) that the caller must add to the segments' index files.

        Unsynced entries are left out, because recovery takes an index record as proof that its entry was synced. If the
        caller stops because the disk is full, the rows stay in memory. They can also be rebuilt from the frames.
        """
        rows = self._rows
        index = next(iter(rows), self.durable_index + 1)
        while index <= self.durable_index:
            number = len(self._segments) - 1 if 0 < self._segments[-1].first_index <= index else self._number_of(index)
            indexes = range(index, self._last_of(number, self.durable_index) + 1)
            yield self._segments[number], index, b"".join([rows[each] for each in indexes])
            for each in indexes:
                del rows[each]
            index = indexes.stop

    async def truncate(self, from_index: int) -> None:
        """Durably remove entry `from_index` and all later ones, by overwriting them with zeros. Raises StoreFailed
        (fatal).

        The metadata file and the index files record which entries were synced, so they are updated first. Otherwise,
        after a crash, recovery would report the half-removed entries as damage.
        """
        async with self._creating, self._writing, self._disk:
            old_end = self.position_end
            term, head_crc = self.term_at(from_index - 1), self.head_crc_at(from_index - 1)
            if from_index > self.last_index or term is None or head_crc is None:
                raise StoreFailed(
                    f"asked to truncate entry {from_index} of a log that has {self.first_index} to {self.last_index}"
                )
            new_end = self.end_of(from_index - 1)
            for index in range(from_index, self.last_index + 1):
                dropped = self._recent.pop(index, None)
                if dropped is not None:
                    self._recent_bytes -= len(dropped.frame)
                self._rows.pop(index, None)
                self._configs.pop(index, None)
            self._recovered_last = min(self._recovered_last, from_index - 1)
            self.unwritten = [entry for entry in self.unwritten if entry.index < from_index]
            self.last_index = from_index - 1
            self.last_term, self.last_head_crc, self.position_end = term, head_crc, new_end
            self._recent_first = min(self._recent_first, from_index)
            self.written_index = min(self.written_index, self.last_index)
            self.durable_index = min(self.durable_index, self.last_index)
            removed: list[Segment] = []
            # A segment without entries (begun, but nothing could be written yet) is removed with the entries that were
            # to fill it.
            while len(self._segments) > 1 and not 0 < self._segments[-1].first_index < from_index:
                removed.append(self._segments.pop())
                del self._by_base[removed[-1].base]
            active = self._segments[-1]
            if removed and self._spare is not None:
                removed.insert(0, self._spare)
                self._spare = None
            if active.first_index >= from_index:
                active.first_index = 0
            self._dirty = [segment for segment in self._dirty if segment not in removed and segment is not active]
            try:
                if self._meta.durable_mark >= from_index:
                    await self._meta.save_mark(self.last_index)
                await self._env.run_in_thread(self._truncate_files, active, removed, new_end, old_end)
            except OSError as error:
                raise self._failed("truncating the log", error) from error
            finally:
                retire_all(removed)  # also on cancellation, since nothing else refers to them

    def _truncate_files(self, active: Segment, removed: Sequence[Segment], new_end: int, old_end: int) -> None:
        files = self._env.files
        if active.is_shared:  # a closed segment becomes the active one again
            active.own(files, self._folder)
        kept_rows = (self.last_index + 1 - active.first_index) * ROW_BYTES if active.first_index else 0
        if active.rows.size() > kept_rows:
            active.rows.truncate(kept_rows)
            active.rows.sync_now()
        if removed:
            remove_segments(files, self._folder, [segment.base for segment in removed])
        active.zero(max(new_end - active.base, 0), min(old_end, active.end) - active.base)
        active.file.sync_now()

    async def trim(self, position: int) -> None:
        """Delete what is stored before `position`. Appends continue meanwhile. Raises StoreFailed (fatal).

        The newest two segments are always kept, because a new leader may still overwrite entries in them. The checksum
        of the last deleted entry is saved beforehand, because it is needed to verify the first remaining entry.
        """
        async with self._creating:
            unused = await self._replace(max(position, self.begin_position), position, self.retained.files)
        await self._delete(unused)

    async def replace(self, start: int, end: int, written: tuple[str, RetainedInfo] | None) -> bool:
        """Replace what is stored for the positions [start, end) with a retained file, and return whether that was done.

        `written` is the synced file's temporary path and description. Without it, the range is left as a gap, which
        counts as damage. Raises StoreFailed (fatal).
        """
        async with self._creating:
            if not self.begin_position <= start <= self.first_position:
                return False
            files = [file for low, high, file in self.retained.spans() if high <= start or low >= end]
            if written is not None:
                try:
                    files.append(await self._env.run_in_thread(self._name_retained, *written))
                except OSError as error:
                    if error.errno in DISK_FULL | NOT_OPENED:
                        return False
                    raise self._trim_failed(error) from error
                if files[-1].is_damaged:
                    await self._drop_unused(files[-1])
                    return False
            unused = await self._replace(self.begin_position, end, files)
            if written is not None and files[-1] not in self.retained.files:
                await self._drop_unused(files[-1])
        await self._delete(unused)
        return unused is not None

    async def _drop_unused(self, file: RetainedFile) -> None:
        """Delete a new file that did not come into use, unless a half-written base record needs it after a restart."""
        file.close()
        if (await self._env.run_in_thread(read_base, self._env.files, self._folder) or BaseRecord()) == self._base:
            await self._delete(([], [file.path]))

    async def wait_for_replacements(self) -> None:
        """Wait until the calls of `trim` and `replace` that have begun are reflected in the manifest."""
        async with self._creating:
            pass

    def _name_retained(self, temporary: str, info: RetainedInfo) -> RetainedFile:
        files, folder = self._env.files, f"{self._folder}/{RETAINED_FOLDER}"
        files.rename(temporary, f"{folder}/{info.name}")
        files.sync_dir(folder)
        files.sync_dir(self._folder)
        return RetainedFile.open(self._shared, f"{folder}/{info.name}")

    async def _replace(self, begin: int, first_position: int, files: Sequence[RetainedFile]) -> _Unused | None:
        """Let the segments begin at `first_position`, and let `files` cover the positions from `begin` to there."""
        count = sum(1 for segment in self._segments[:-2] if segment.end <= first_position)
        first_position = self._segments[count].base
        begin = min(begin, first_position)
        try:
            base = self._base
            if count:
                base = await self._env.run_in_thread(self._base_at, self._segments[count].first_index - 1)
            base = evolve(base, retained_span=first_position - begin)
            if base != self._base:
                await self._write_base(base)
        except OSError as error:
            if error.errno in DISK_FULL:
                return None  # no space for the base record; nothing has changed, and a later call may succeed
            raise self._trim_failed(error) from error
        retained = await self._env.run_in_thread(RetainedFiles, files, begin, first_position)  # there may be very many
        async with self._disk:
            removed = self._forget_before(count, base)
            before, self.retained = self.retained, retained
        for file in set(before.files).difference(self.retained.files):
            file.close()
        paths = {file.path for file in before.files} - {"", *(file.path for file in self.retained.files)}
        return [segment.base for segment in removed], sorted(paths)

    async def _delete(self, unused: _Unused | None) -> None:
        def delete(bases: list[int], paths: list[str]) -> None:
            if bases:
                remove_segments(self._env.files, self._folder, bases)
            for path in paths:
                with suppress(FileNotFoundError):
                    self._env.files.unlink(path)

        try:
            if unused is not None and any(unused):
                await self._env.run_in_thread(delete, *unused)  # if this is cancelled, the next recovery does it
        except OSError as error:
            raise self._trim_failed(error) from error

    def _forget_before(self, count: int, base: BaseRecord) -> list[Segment]:
        """Remove the oldest `count` segments from the in-memory state, close their files, and return the segments.
        `base` describes their last entry."""
        last = base.index
        removed, self._segments[:count] = self._segments[:count], []
        self._base = base
        self.first_index = last + 1
        self.first_position = self._segments[0].base
        for segment in removed:
            del self._by_base[segment.base]
        for index in [index for index in self._configs if index <= last]:
            del self._configs[index]
        while self._recent_first <= last and self._recent_first in self._recent:
            self._recent_bytes -= len(self._recent.pop(self._recent_first).frame)
            self._recent_first += 1
        self._dirty = [segment for segment in self._dirty if segment not in removed]
        for index in [index for index in self._rows if index <= last]:
            del self._rows[index]
        retire_all(removed)
        return removed

    def _trim_failed(self, error: OSError) -> StoreFailed:
        return StoreFailed(f"trimming the log in {self._folder} failed: {error}")

    async def _write_base(self, base: BaseRecord) -> None:
        """Save `base`, which identifies the last entry deleted by retention. Makes room if the disk is full."""
        files, folder = self._env.files, self._folder
        try:
            await self._env.run_in_thread(write_base, files, folder, base)
        except OSError as error:
            if error.errno not in DISK_FULL or not await self._make_room():
                raise
            await self._env.run_in_thread(write_base, files, folder, base)

    async def make_room(self) -> bool:
        """Delete the preallocated segment, or else the reserve, and return whether there was one. Raises OSError."""
        async with self._creating, self._writing:
            return await self._make_room()

    async def _make_room(self) -> bool:
        files, reserve = self._env.files, f"{self._folder}/{RESERVE_FILE}"
        if (spare := self._spare) is not None:
            self._spare = None
            spare.retire()
            await self._env.run_in_thread(remove_segments, files, self._folder, [spare.base])
        elif files.exists(reserve):
            await self._env.run_in_thread(files.unlink, reserve)
        else:
            return False
        return True

    def _base_at(self, index: int) -> BaseRecord:
        term, head_crc = self.term_at(index), self.head_crc_at(index)
        assert term is not None and head_crc is not None
        return BaseRecord(index, term, head_crc, self.end_of(index))

    async def close(self) -> None:
        """Sync the segments and their entry-index files, and close them. Raises StoreFailed."""
        await self.sync()
        self._unsynced_rows.update(segment.base for segment in self._segments[-2:])
        await self.sync_rows()
        self.abandon()

    def abandon(self) -> None:
        """Close the files without syncing, as a killed process would. A file that a thread is reading closes when the
        read ends."""
        self._by_base.clear()  # readers that are in flight then find their segments gone, not a closed descriptor
        retire_all([*self._segments, *([self._spare] if self._spare is not None else [])])
        self.retained.close()
        self._shared.close()
