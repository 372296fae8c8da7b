"""The key index, which finds messages by key. Its file format differs from RocketMQ's.

The index has one row per key of a message, that is, for its UNIQ_KEY and for each word of its KEYS. A row holds the
crc32 of `topic#key`, the message's log position, and its store time in seconds. Rows accumulate in memory, and every
65,536 rows are written as one immutable segment file.

Rows stay in log order, because sorting them would be the largest part of the indexing cost
(docs/decisions/0006-unsorted-key-index.md). So a lookup scans whole segments, newest first, but skips those that a
filter rules out (`key_filters`). Hashes may collide, so clients compare the keys again, as with RocketMQ's index.

A segment file is little endian. Its 64-byte header holds magic, version, row count, crc32 of the columns, first and
last store time, and first and last log position. Three columns follow: hashes (u32), positions (u64) and seconds (u32).
"""

from __future__ import annotations

import struct
import sys
import zlib
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence, Set
from contextlib import closing, suppress
from errno import EIO
from heapq import merge
from itertools import compress, groupby, islice
from typing import Any, Final, NamedTuple

import trio
from attrs import define, field

from broker.errors import TRANSIENT_ERRNOS, InvariantBroken, LogUnreadable, sync_or_stop
from broker.storage import key_filters
from quorate._native import crc32
from quorate.runtime.env import Files
from quorate.runtime.fd_cache import UNREADABLE
from quorate.runtime.files import sync_dirs, thread_lock

MAX_LOOKUP: Final = 64
SEGMENT_KEYS_MAX: Final = 65_536
LAST_SECOND: Final = (1 << 32) - 1
"""The largest store time that the key index can hold, in Unix seconds (the year 2106).

A wrong clock can put later times in the log. They are indexed as this value.
"""
SEALED_IN_MEMORY_LIMIT: Final = 16
"""Maximum number of full index segments that wait in memory to be written in the background.

Further segments are written immediately, which bounds memory use.
"""
STEP_SEGMENTS: Final = 16
"""Number of segments that are searched before other tasks may run."""
FEW_HASHES: Final = 8
"""Up to this many hashes, one byte search per hash is faster than looking up each row's hash in a set."""
FILTERED_HASHES: Final = 64
"""A search for more hashes uses no filter, because each costs a read and a filter would rule out little."""
_salted: Final = (hash(b"key index") | 1).__mul__
"""Python hashes the product modulo a prime, and the factor differs in each process."""
_MAGIC: Final = 0x51494458
_VERSION: Final = 1
_HEADER = struct.Struct("<IIIIQQQQ16x")


def topic_seed(topic: bytes) -> int:
    """Return the crc32 of the prefix `topic#`, to be used as the seed for hashing the topic's message keys.

    `crc32(key, seed)` equals the crc32 of `topic#key`, so callers can compute the seed once per topic.
    """
    return zlib.crc32(topic + b"#")


def index_key(topic: bytes, key: bytes) -> int:
    return zlib.crc32(key, topic_seed(topic))


class KeyFilter(NamedTuple):
    """Describes a filter's file. It is never synced, because a damaged or missing one is only built again."""

    seed: int
    blocks: int

    @property
    def name(self) -> str:
        return f"{self.seed:016x}.filter"

    def path_in(self, folder: str) -> str:
        return f"{folder}/{self.name}"


@define(unsafe_hash=True)
class KeySegment:
    """Describes one full, immutable segment of the key index and its file."""

    path: str
    count: int
    first_second: int
    last_second: int
    first_position: int
    last_position: int
    filter: KeyFilter | None = field(default=None, eq=False)
    filter_bit: int = field(default=0, eq=False)

    @property
    def name(self) -> str:
        return self.path.rpartition("/")[2]


class KeysLost(OSError, LogUnreadable):
    """Raised when a segment of the key index is unreadable and must be rebuilt."""

    def __init__(self, path: str) -> None:
        super().__init__(EIO, "keys are unreadable and are being rebuilt from the log; retry later", path)


class Wanted:
    """The key hashes to search for. Clients can make numbers collide in a set, unless they are salted."""

    def __init__(self, hashes: Collection[int]) -> None:
        self._hashes = hashes
        self._salted = frozenset(map(_salted, hashes))
        self._low_halves = [False] * (1 << 16 if len(hashes) > FEW_HASHES else 0)
        """Rules out most rows, which is faster than salting each."""
        for hash_ in hashes if self._low_halves else ():
            self._low_halves[hash_ & 0xFFFF] = True

    def rows_in(self, column: array[int]) -> Iterator[int]:
        """Yield each index of `column` that has one of the hashes, highest first. A few are searched one by one."""
        packed = column.tobytes()
        if self._low_halves:
            may_match = map(self._low_halves.__getitem__, array("H", packed)[-2::-2])
            rows = compress(reversed(range(len(column))), may_match)
            return (row for row in rows if _salted(column[row]) in self._salted)
        return iter(merge(*(rows_of(packed, hash_) for hash_ in self._hashes), reverse=True))


class Rows:
    """One segment of the key index while it is in memory, before it is written to a file.

    Three parallel arrays hold the key hash, log position and store time (in seconds) of each index entry.
    """

    __slots__ = ("hashes", "positions", "seconds")

    def __init__(self) -> None:
        self.hashes = array("I")
        self.positions = array("Q")
        self.seconds = array("I")

    def extend(self, other: Rows, start: int = 0, end: int | None = None) -> None:
        self.hashes += other.hashes[start:end]
        self.positions += other.positions[start:end]
        self.seconds += other.seconds[start:end]

    def find_any(self, wanted: Wanted, before: int, begin_s: int, end_s: int) -> Iterator[int]:
        """Return the log positions below `before` of the messages with one of these key hashes, newest first.

        Only messages stored between `begin_s` and `end_s` (Unix seconds, inclusive) are returned.
        """
        first = bisect_left(self.seconds, begin_s)
        column = self.hashes[first : min(bisect_left(self.positions, before), bisect_right(self.seconds, end_s))]
        rows = wanted.rows_in(column)
        # A message can have thousands of keys with one hash, and each result costs its caller a read.
        return (position for position, _same in groupby(self.positions[first + row] for row in rows))


def encode_segment(rows: Rows) -> bytes:
    """Encode `rows` as the content of a key index file. Does no I/O."""
    columns = b"".join((rows.hashes, rows.positions, rows.seconds))
    positions, seconds = rows.positions, rows.seconds
    bounds = seconds[0], seconds[-1], positions[0], positions[-1]  # both columns are non-decreasing
    head = _HEADER.pack(_MAGIC, _VERSION, len(rows.hashes), crc32(columns), *bounds)
    return head + columns


def rows_of(hashes: bytes, hash_: int) -> Iterator[int]:
    """Yield each index at which `hash_` occurs in the packed 32-bit array `hashes`, highest index first."""
    wanted = struct.pack("<I", hash_)
    end = len(hashes)
    while (at := hashes.rfind(wanted, 0, end)) >= 0:
        if at % 4 == 0:
            yield at // 4
        end = at + 3  # also skips a match that straddles two rows


def _read_rows(files: Files, segment: KeySegment) -> Rows:
    """Return the rows of a key index file. Raises OSError for damage. May run in a thread."""
    count, rows = segment.count, Rows()
    with closing(files.open(segment.path)) as file:
        data = file.pread(_HEADER.size + 16 * count, 0)
    columns = memoryview(data)[_HEADER.size :]
    if len(columns) < 16 * count or crc32(columns) != _HEADER.unpack_from(data)[3]:
        raise OSError(EIO, "the checksum does not match", segment.path)
    rows.hashes.frombytes(columns[: 4 * count])
    rows.positions.frombytes(columns[4 * count : 12 * count])
    rows.seconds.frombytes(columns[12 * count :])
    return rows


class KeyIndex:
    """Finds a node's messages by key. `segment_keys` is the number of keys per segment file, at most 65,536."""

    def __init__(self, files: Files, data_dir: str, *, segment_keys: int = SEGMENT_KEYS_MAX) -> None:
        if sys.byteorder != "little" or array("I").itemsize != 4:
            raise InvariantBroken("the key index is laid out for little-endian machines")
        self._files = files
        self._data_dir = data_dir
        self.folder = f"{data_dir}/index"
        self._segment_keys = min(segment_keys, SEGMENT_KEYS_MAX)
        self._active = Rows()
        self._sealed: deque[Rows] = deque()
        self._segments: list[KeySegment] = []
        self._filters: set[KeyFilter] = set()
        """The filters whose files are still to be deleted, even if no segment uses them any more."""
        self._filter_segments = max(2, min(key_filters.FILTER_SEGMENTS, segment_keys // 128))
        """Fewer for the tiny segments of tests and simulations, which would otherwise have no filters."""
        self._unsynced: list[str] = []
        self._dropped: list[str] = []
        self._persisting = trio.Lock()
        self._writing = thread_lock()
        self.checked: dict[str, int] = {}
        """By path, how many messages compaction had kept when a segment was last compared with them."""
        self.lost: list[KeySegment] = []
        """Segments that cannot be read and wait to be rebuilt (`broker.state.key_repair`)."""
        self.last_store_timestamp = 0
        self.last_physical_offset = 0

    # ------------------------------------------------------------------------------------------------------ writing

    def extend(self, hashes: Sequence[int], positions: Sequence[int], store_ms: int) -> None:
        """Index the keys of the messages in one committed log entry.

        `hashes` and `positions` are parallel: each key's hash, and its message's log position. `store_ms` is the store
        time of the entry's last message.
        """
        self.last_store_timestamp = store_ms
        self.last_physical_offset = positions[-1]
        self._add_rows(hashes, positions, array("I", (min(store_ms // 1000, LAST_SECOND),)) * len(hashes))

    def _add_rows(self, hashes: Sequence[int], positions: Sequence[int], seconds: Sequence[int]) -> None:
        start = 0
        while start < len(hashes):  # one entry may fill several segments
            active = self._active
            end = min(len(hashes), start + SEGMENT_KEYS_MAX - len(active.hashes))
            active.hashes.extend(hashes[start:end])
            active.positions.extend(positions[start:end])
            active.seconds.extend(seconds[start:end])
            start = end
            if len(active.hashes) >= self._segment_keys:
                self._seal()

    def _seal(self) -> None:
        self._sealed.append(self._active)
        self._active = Rows()
        while len(self._sealed) > SEALED_IN_MEMORY_LIMIT:
            try:
                self._add(self._write(self._sealed[0]))
            except OSError as error:
                if error.errno not in TRANSIENT_ERRNOS:
                    raise
                return  # uses more memory than intended until there is space again

    @property
    def has_sealed(self) -> bool:
        """Whether any segment of the key index is full but not yet written to its file."""
        return bool(self._sealed)

    async def persist(self, run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Write the key index's full segments from memory to files, in a thread. Raises OSError."""
        async with self._persisting:
            for rows in list(self._sealed):
                if rows in self._sealed:
                    segment = await run_in_thread(self._write, rows)
                    if rows in self._sealed:  # otherwise the file is unused, and the next `restore` deletes it
                        self._add(segment)

    def _path(self, first_position: int) -> str:
        return f"{self.folder}/{first_position:020d}"

    def _write(self, rows: Rows) -> KeySegment:
        """Write one segment of the key index to a new file, without fsync. May run in a thread."""
        data = encode_segment(rows)
        with self._writing:
            self._files.make_dirs(self.folder)
            path = name = self._path(rows.positions[0])
            suffix = 0
            while self._files.exists(path):
                # A record with very many keys can fill more than one segment from the same position.
                suffix += 1
                path = f"{name}.{suffix}"
            self._create(path, data)
        return self._describe(path, data)

    def _create(self, path: str, data: bytes) -> None:
        with closing(self._files.open(path, create=True)) as file:
            try:
                file.pwrite(data, 0)
            except OSError:
                self._files.unlink(path)  # leave no half file for the next attempt
                raise

    def _add(self, segment: KeySegment) -> None:
        """Replace the oldest full segment in memory with its file. The fsync is left to the next checkpoint."""
        self._segments.append(segment)
        self._unsynced.append(segment.path)
        self._sealed.popleft()

    async def sync(self, run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Fsync the segment files written so far. Raises OSError."""
        unsynced, self._unsynced = self._unsynced, []
        try:
            for path in unsynced:
                if self._files.exists(path):
                    await sync_or_stop(self._files, path)
            if unsynced:
                await run_in_thread(sync_dirs, self._files, [self.folder, self._data_dir])
        except OSError:
            self._unsynced = unsynced + self._unsynced  # the next checkpoint relies on them too
            raise

    @staticmethod
    def _describe(path: str, data: bytes) -> KeySegment:
        _magic, _version, count, _crc, first_s, last_s, first_position, last_position = _HEADER.unpack_from(data)
        return KeySegment(path, count, first_s, last_s, first_position, last_position)

    # ------------------------------------------------------------------------------------------------------ reading

    def lookup(self, topic: str, key: str, max_num: int, begin_ms: int, end_ms: int) -> list[int]:
        """Return the log positions of the messages with this key that were stored from `begin_ms` to `end_ms`.

        The result is newest first, and is limited to `max_num` or 64 positions, whichever is less. Raises OSError if an
        index file is unreadable. Each file blocks the event loop for about 0.5 ms, so use `scan` for a large index.
        """
        matches = self.scan({index_key(topic.encode(), key.encode())}, 1 << 63, begin_ms, end_ms)
        # The keys of a message may continue in the next segment.
        distinct = groupby(position for position, is_match in matches if is_match)
        return [position for position, _same in islice(distinct, max(0, min(max_num, MAX_LOOKUP)))]

    @property
    def is_long(self) -> bool:
        """True if there are so many segments that `scan` should be used instead of `lookup`."""
        return len(self._segments) > STEP_SEGMENTS

    def scan(self, hashes: Collection[int], before: int, begin_ms: int, end_ms: int) -> Iterator[tuple[int, bool]]:
        """Yield (log position, True) for each message below the position `before` with one of `hashes`, newest first.

        After each read, yield (the log position reached, False), so that the caller can pause or stop. Only messages
        stored in the seconds from `begin_ms` to `end_ms` are returned. Raises OSError if an index file is unreadable.
        """
        begin_s, end_s = min(max(0, begin_ms) // 1000, LAST_SECOND), max(0, end_ms) // 1000
        segments, wanted = self._segments[::-1], Wanted(hashes)
        for rows in (self._active, *reversed(self._sealed)):
            if rows.positions:
                yield from ((position, True) for position in rows.find_any(wanted, before, begin_s, end_s))
                yield rows.positions[0], False
        candidates: dict[KeyFilter, int] = {}
        for segment in segments:
            if segment.last_second < begin_s or segment.first_second > end_s or segment.first_position >= before:
                continue
            if len(hashes) <= FILTERED_HASHES and (key_filter := segment.filter) is not None:
                if is_new := key_filter not in candidates:
                    candidates[key_filter] = self._read_candidates(key_filter, hashes)
                if not candidates[key_filter] >> segment.filter_bit & 1:
                    if is_new:
                        yield segment.first_position, False
                    continue
            if (stored := self._read(segment)) is None:  # another segment may have its rows now
                yield from self.scan(hashes, min(before, segment.last_position + 1), begin_ms, end_ms)
                return
            yield from ((position, True) for position in stored.find_any(wanted, before, begin_s, end_s))
            yield segment.first_position, False

    def _read(self, segment: KeySegment) -> Rows | None:
        """Return a segment's rows, or None if it was trimmed or replaced. Raises KeysLost if it is unreadable.

        A damaged file is also deleted. If the node exits before repairing it, the next startup then notices the missing
        file and rebuilds the index.
        """
        try:
            return _read_rows(self._files, segment)
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
        if segment not in self._segments:
            return None
        if segment not in self.lost:
            self.lost.append(segment)
            with suppress(OSError):  # the file is missing, or the disk rejects writes
                self._files.unlink(segment.path)
        raise KeysLost(segment.path)

    def segments_before(self, position: int) -> list[KeySegment]:
        """Return the segments whose messages all lie before a log position."""
        self.checked = {each.path: self.checked[each.path] for each in self._segments if each.path in self.checked}
        return [segment for segment in self._segments if segment.last_position < position]

    def rows_of(self, segment: KeySegment) -> Rows | None:
        """Read a segment. Return None if it has been dropped, or awaits repair. Raises OSError."""
        try:
            return self._read(segment)
        except KeysLost:
            return None

    async def replace(
        self, segment: KeySegment, rows: Rows, run_in_thread: Callable[..., Awaitable[Any]], *, may_merge: bool = False
    ) -> None:
        """Replace a segment with `rows`, which may repeat some entries of its neighbours. Raises OSError.

        With `may_merge`, a small segment before it becomes part of the new one.
        """
        if segment in self._segments:
            number = self._segments.index(segment)
            old = self._segments[max(0, number - may_merge) : number + 1]
            is_small = len(old) > 1 and 0 < len(rows.hashes) <= self._segment_keys // 2 - old[0].count
            if is_small and (both := self.rows_of(old[0])) is not None:
                both.extend(rows)
                rows = both
            else:
                old = [segment]
            written = [await run_in_thread(self._write, rows)] if rows.hashes else []
            if any(each is old[0] for each in self._segments):  # unless a trim or a `restore` came in between
                number = self._segments.index(old[0])
                self._segments[number : number + len(old)] = written
                self._unsynced += [each.path for each in written]
                self._dropped += sorted({each.path for each in old} - {each.path for each in written})
        if segment in self.lost:
            self.lost.remove(segment)

    # ------------------------------------------------------------------------------------------------------ filters

    async def add_filter(self, salt: Callable[[int], bytes], run_in_thread: Callable[..., Awaitable[Any]]) -> bool:
        """Build a filter if enough segments have none, and return whether it was built. Raises OSError."""
        unfiltered = (each for each in self._segments if each.filter is None and each not in self.lost)
        segments = list(islice(unfiltered, self._filter_segments))
        if len(segments) < self._filter_segments:
            return False
        new = KeyFilter(int.from_bytes(salt(8)), key_filters.blocks_for(max(each.count for each in segments)))
        if (unreadable := await run_in_thread(self._write_filter, new, segments)) is not None:
            self.rows_of(unreadable)  # has it repaired
            return False
        self._filters.add(new)
        for bit, segment in enumerate(segments):
            segment.filter, segment.filter_bit = new, bit
        return True

    def _write_filter(self, new: KeyFilter, segments: list[KeySegment]) -> KeySegment | None:
        """Write the file of a filter, or return a segment that cannot be read. May run in a thread."""
        words = key_filters.new_filter(new.blocks)
        for bit, segment in enumerate(segments):
            try:
                key_filters.add_to_filter(words, new.seed, _read_rows(self._files, segment).hashes, bit)
            except OSError:
                return segment
        data = key_filters.encode_filter(words, new.seed)
        with self._writing:
            self._files.make_dirs(self.folder)
            self._create(new.path_in(self.folder), data)
        return None

    def _read_candidates(self, key_filter: KeyFilter, hashes: Collection[int]) -> int:
        """Return the bits of the segments that may have one of `hashes`: all bits if the filter is gone or damaged."""
        try:
            with closing(self._files.open(key_filter.path_in(self.folder))) as file:
                return key_filters.read_candidates(file, key_filter.seed, key_filter.blocks, hashes)
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
        self._stop_using({key_filter})
        return -1

    def _stop_using(self, filters: Set[KeyFilter]) -> None:
        """Leave the segments of these filters to the next one."""
        for segment in self._segments if filters else ():
            if segment.filter in filters:
                segment.filter = None

    # ------------------------------------------------------------------------------------------- checkpoint, restart

    def snapshot(self) -> dict[str, Any]:
        """Return the key index's state for a checkpoint: its list of files, and the index entries not yet in a file.

        Call `persist` first, to keep the result small.
        """
        rows = [*self._sealed, self._active]
        filters = {each.name: [*each.filter, each.filter_bit] for each in self._segments if each.filter}
        return {
            "hashes": b"".join(part.hashes.tobytes() for part in rows),
            "positions": b"".join(part.positions.tobytes() for part in rows),
            "seconds": b"".join(part.seconds.tobytes() for part in rows),
            "segments": [[segment.name, segment.count] for segment in self._segments],
            **({"filters": filters} if filters else {}),
            "last": [self.last_store_timestamp, self.last_physical_offset],
        }

    def restore(self, snapshot: dict[str, Any] | None) -> bool:
        """Load a snapshot, and delete the files created after it.

        Returns False if a listed file is missing or damaged. The index must then be rebuilt from the log.
        """
        self._active = Rows()
        self._sealed.clear()
        self._segments = []
        self._filters = set()
        self._unsynced = []
        self._dropped = []
        self.lost = []
        self.last_store_timestamp = self.last_physical_offset = 0
        if snapshot is None:
            with self._writing:
                self._files.remove_tree(self.folder)
            return True
        wanted = dict(snapshot["segments"])
        for name, count in wanted.items():
            segment = self._load(name)
            if segment is None or segment.count != count:
                return False
            if (row := snapshot.get("filters", {}).get(name)) is not None:
                segment.filter, segment.filter_bit = KeyFilter(*row[:2]), row[2]
            self._segments.append(segment)
        self._filters = {segment.filter for segment in self._segments if segment.filter}
        with self._writing:
            names = set(self._files.listdir(self.folder))
            for name in sorted(names.difference(wanted, (each.name for each in self._filters))):
                self._files.unlink(f"{self.folder}/{name}")
        self._stop_using({each for each in self._filters if each.name not in names})
        self._add_rows(
            array("I", snapshot["hashes"]), array("Q", snapshot["positions"]), array("I", snapshot["seconds"])
        )
        self.last_store_timestamp, self.last_physical_offset = snapshot["last"]
        return True

    def _load(self, name: str) -> KeySegment | None:
        path = f"{self.folder}/{name}"
        try:
            file = self._files.open(path)
        except FileNotFoundError:
            return None
        try:
            head = file.pread(_HEADER.size, 0)
            if len(head) != _HEADER.size:
                return None
            magic, version, count = struct.unpack_from("<III", head)
            if magic != _MAGIC or version != _VERSION or file.size() != _HEADER.size + 16 * count:
                return None
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
            return None
        finally:
            file.close()
        return self._describe(path, head)

    def trim(self, first_position: int) -> None:
        """Drop the index segments whose messages all lie before `first_position`, the new start of the log.

        Their files are deleted only after the next checkpoint is saved, because the current checkpoint still lists
        them.
        """
        while self._segments and self._segments[0].last_position < first_position:
            self._dropped.append(self._segments.pop(0).path)

    def collect_dropped(self) -> list[str]:
        """Return the paths of the index files that have become obsolete since the last call.

        Call this when taking a checkpoint, and delete the files once that checkpoint is saved.
        """
        used = Counter(segment.filter for segment in self._segments)
        sparse = {each for each in self._filters if 4 * used[each] < self._filter_segments}
        self._stop_using(sparse)
        self._filters -= sparse
        dropped, self._dropped = self._dropped + [each.path_in(self.folder) for each in sorted(sparse)], []
        return dropped

    def requeue_dropped(self, dropped: list[str]) -> None:
        """Make the next checkpoint delete the obsolete segment files in `dropped`. Call this if a checkpoint fails."""
        self._dropped = dropped + self._dropped
