"""ConsumeQueues: per-queue lists of 20-byte index entries ("units") that point to messages in the log.

Writing: units are appended in memory when their log entry is applied, so only committed messages are visible. A queue's
unwritten units (its "tail") are written to its files by a thread every second, or when they reach 64 KiB. With
thousands of active queues, writing a few units to every file would cost too much. Short tails then stay in memory and
are saved inside checkpoints.

Startup: the files are truncated to the last checkpoint, and the log is replayed from there. If the files hold fewer
units than the checkpoint says, all units are rebuilt from the log. With thousands of queues, startup verifies only the
most recently written files. The other files are verified on first use.

Retention: a trim or a floor is only recorded, and each queue updates its minimum offset when it is next accessed. Files
below the minimum are deleted only after a checkpoint records the new minimum, so a restart finds every file that it
needs.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import batched, islice
from typing import Any, Final, Protocol

import trio

from broker.errors import TRANSIENT_ERRNOS, InvariantBroken
from broker.storage.queue_files import DOUBT, QueueFiles, TailWrite, first_untrimmed, folder_name
from broker.storage.queue_repair import Log, UnitsLost, is_transient
from broker.storage.queue_snapshot import QueuesSnapshot
from broker.storage.queue_state import QueueState
from broker.storage.records import UNIT_BYTES
from dledger.wake_up import WakeUp
from quorate.remoting.paging import SortedNames
from quorate.runtime.env import Files

SETTLED_AT_ONCE: Final = 64
"""Number of queues whose minimum offset is updated, after retention trims the log, before other tasks may run."""
CHECKSUM_STEPS: Final = 64
"""Number of reads in one call of `add_checksums`."""
AHEAD_UNITS: Final = 1_024
AHEAD_UNITS_MAX: Final = 8_192
"""Maximum number of ConsumeQueue entries to read ahead for one queue.

The more queues are being read, the smaller the read-ahead, down to AHEAD_UNITS.
"""
FLUSHED_AT_ONCE: Final = 256
"""If more queues than this have unwritten entries, a flush skips the queues with at most LONG_TAIL_BYTES of them."""
LONG_AT_ONCE: Final = 64
"""Number of queues that such a flush writes."""
WRITTEN_AT_ONCE: Final = 16
"""Number of queues in one call of the writing thread. The busiest queues can have their turn between two calls."""
OVERDUE_BYTES_MAX: Final = 16 << 20
"""Once this many bytes have been added to full tails since the writer last took them, `append` waits for the disk."""
LONG_TAIL_BYTES: Final = 1_024
"""A flush always writes a queue that has more buffered bytes than this.

Bytes that stay buffered are stored inside the next checkpoint, so this limit keeps checkpoints small.
"""
OPENED_AT_START: Final = 256
"""Maximum number of queues whose files are verified on startup.

The most recently written queues are chosen, because they are the most likely to have lost writes.
"""
AHEAD_QUEUES: Final = 256
"""Number of queues in the read-ahead cache, which takes at most 17 MB."""


class LogReader(Log, Protocol):
    """The methods of the Raft group that ConsumeQueues use to read the log, for repairs and for searches by time."""

    def read(self, physical_offset: int, nbytes: int) -> memoryview | None: ...

    def is_unreadable(self, position: int) -> bool: ...


class QueueTable:
    """Tracks all ConsumeQueues of this node, and appends to, reads, flushes and trims them."""

    def __init__(
        self,
        files: Files,
        data_dir: str,
        *,
        flush_bytes: int = 65_536,
        file_units: int = 300_000,
        open_files: int = 256,
        log: LogReader | None = None,
    ) -> None:
        self.files = QueueFiles(files, data_dir, file_units, open_files)
        self.files.lost.floor_of = self.floor
        self._flush_bytes = flush_bytes
        self.ahead: dict[QueueState, tuple[int, bytes]] = {}
        """Read-ahead cache: maps each recently read queue to (first cached queue offset, encoded index entries)."""
        self._names = SortedNames()
        self._topics: dict[str, dict[int, QueueState]] = {}
        self.pending: dict[bytes, dict[int, QueueState]] = {}
        """All queues by topic and queue id, as they will be once every uncommitted log entry is applied."""
        self._deleting: deque[tuple[bytes, dict[int, QueueState]]] = deque()
        """The queues of each topic whose deletion is not yet committed, in log order."""
        self._dirty: dict[QueueState, None] = {}
        """The queues that have index entries in memory that are not written to their files yet."""
        self._long: dict[QueueState, None] = {}
        """Queues with more than LONG_TAIL_BYTES of unflushed data."""
        self._due: dict[QueueState, None] = {}
        """Queues with at least `flush_bytes` of unflushed data, which `flush_due` writes next."""
        self._overdue_bytes = 0
        self._has_due = WakeUp()
        self._flushing = trio.Lock()
        self.is_full = False
        """True while queue files cannot be written, because the disk is full or a file is being repaired.

        New index entries stay in memory until `flush` succeeds.
        """
        self.log = log
        self.trimmed_to = 0
        """The log position up to which retention has trimmed. Messages before it can no longer be read."""
        self.floors: dict[str, dict[int, int]] = {}
        """By topic and queue id, the offset below which messages are hidden (`broker.state.floors`)."""
        self.pins: dict[str, dict[int, dict[int, bytes]]] = {}
        """By topic, queue id and ascending offset, the entries of the messages that stay visible below the floor."""
        self.floor_changes = 0
        self.deletions = 0
        self.all_settled_to = 0
        """The last value of `trimmed_to` for which every queue has updated its minimum offset."""
        self._shrunk: dict[QueueState, None] = {}
        """Queues whose minimum offset rose since the last checkpoint. The next checkpoint may delete some of their
        files."""
        self._lack_checksums: list[QueueState] = []
        self._snapshot: QueuesSnapshot | None = None

    # ------------------------------------------------------------------------------------------- staging, applying

    def pending_queue(self, topic: bytes, queue_id: int) -> QueueState:
        """Return the queue to which a new, uncommitted message is appended. The queue is created if necessary."""
        queues = self.pending.get(topic)
        if queues is None:
            queues = self.pending[topic] = {}
        queue = queues.get(queue_id)
        if queue is None:
            queue = queues[queue_id] = QueueState(topic.decode(), queue_id, next(iter(queues.values()), None))
        return queue

    def append(self, queue: QueueState, units: bytes) -> None:
        """Append index entries to a queue once their messages are committed. `units` holds 20 bytes per message."""
        if self._snapshot is not None:
            self._snapshot.keep(queue)
        tail = queue.tail = queue.tail + units
        queue.max_offset += len(units) // UNIT_BYTES
        if not queue.dirty:
            queue.dirty = True
            self._dirty[queue] = None
            if not queue.visible:
                queue.start_position = int.from_bytes(units[:8])
                self._show(queue)
        if len(tail) > LONG_TAIL_BYTES:
            self._long[queue] = None
        if len(tail) >= self._flush_bytes and not self.is_full:
            self._overdue_bytes += len(units)
            if self._overdue_bytes > OVERDUE_BYTES_MAX:
                self._write_now([queue])
            elif queue not in self._due:
                self._due[queue] = None
                self._has_due.notify()

    def _show(self, queue: QueueState) -> None:
        queue.visible = True
        if queue.topic not in self._topics:
            self._names.add(queue.topic)
        self._topics.setdefault(queue.topic, {})[queue.queue_id] = queue

    def stage_delete(self, topic: bytes) -> None:
        """Record that a topic's deletion is in the log but not committed yet.

        Messages that are appended under the same topic name afterwards go to new queues, which start at offset 0.
        """
        self._deleting.append((topic, self.pending.pop(topic, {})))

    def discard_delete(self) -> None:
        topic, queues = self._deleting.pop()
        if queues:
            self.pending[topic] = queues

    def apply_delete(self, topic: str) -> list[QueueState]:
        """Delete a topic's queues, and return them for `release`. Their files go to the trash, to be removed later."""
        _topic, removed = self._deleting.popleft()
        self.deletions += 1
        for queue in removed.values():
            queue.gone = True
        self._topics.pop(topic, None)
        self._names.discard(topic)
        self.files.drop_folder(folder_name(topic))
        return list(removed.values())

    def release(self, deleted: QueueState) -> None:
        for table in (self._shrunk, self.ahead, self._dirty, self._long):
            table.pop(deleted, None)

    # ------------------------------------------------------------------------------------------------------ reading

    def get(self, topic: str, queue_id: int) -> QueueState | None:
        """Return a queue's state with its minimum offset up to date, or None if it never had a committed message."""
        queues = self._topics.get(topic)
        queue = queues.get(queue_id) if queues is not None else None
        if queue is not None and queue.settled_to < self.trimmed_to:
            self._settle(queue)
        return queue

    def exists(self, topic: str, queue_id: int) -> bool:
        """Return whether a committed message was ever stored in this queue."""
        return self.get(topic, queue_id) is not None

    def min_offset(self, topic: str, queue_id: int) -> int:
        queue = self.get(topic, queue_id)
        return queue.min_offset if queue is not None else 0

    def min_offsets(self, topic: str) -> dict[int, int]:
        """Return the minimum offsets of all of a topic's queues, faster than by a lookup of each."""
        lows = {}
        for queue_id, queue in self._topics.get(topic, {}).items():
            if queue.settled_to < self.trimmed_to:
                self._settle(queue)
            lows[queue_id] = queue.min_offset
        return lows

    def max_offsets(self, topic: str) -> dict[int, int]:
        return {queue_id: queue.max_offset for queue_id, queue in self._topics.get(topic, {}).items()}

    def max_offset(self, topic: str, queue_id: int) -> int:
        """Return the offset after the newest committed message, or 0 for an unknown queue."""
        queue = self.get(topic, queue_id)
        return queue.max_offset if queue is not None else 0

    def offsets_of(self, topic: str, queue_id: int) -> tuple[int, int]:
        """Return the minimum and maximum offset of a queue."""
        queue = self.get(topic, queue_id)
        return (queue.min_offset, queue.max_offset) if queue is not None else (0, 0)

    def queues_of(self, topic: str) -> list[int]:
        return sorted(self._topics.get(topic, ()))

    def topics(self) -> list[str]:
        return self._names.at()

    def __iter__(self) -> Iterator[QueueState]:
        for topic in self._names.at():
            queues = self._topics[topic]
            for queue_id in sorted(queues):
                queue = queues[queue_id]
                if queue.settled_to < self.trimmed_to:
                    self._settle(queue)
                yield queue

    def all(self) -> Iterator[QueueState]:
        """Yield all queues, without bringing their minimum offsets up to date. The table may change meanwhile."""
        return (queue for queues in list(self._topics.values()) for queue in list(queues.values()))

    def pinned(self, topic: str, queue_id: int) -> dict[int, bytes]:
        """Return the entries of a queue's pinned messages that no trim has deleted, by ascending offset."""
        pins = self.pins[topic].get(queue_id, {}) if topic in self.pins else {}
        if pins and int.from_bytes(next(iter(pins.values()))[:8]) < self.trimmed_to:
            return {offset: unit for offset, unit in pins.items() if int.from_bytes(unit[:8]) >= self.trimmed_to}
        return pins

    def pinned_positions(self, topic: str, queue_id: int) -> list[int]:
        """Return the ascending log positions of a queue's pinned messages."""
        return [int.from_bytes(unit[:8]) for unit in self.pinned(topic, queue_id).values()]

    def is_hidden(self, topic: str, queue_id: int, offset: int) -> bool:
        """Return whether the message at an offset lies below the floor, and is not pinned."""
        return offset < self.floor(topic, queue_id) and offset not in self.pins.get(topic, {}).get(queue_id, ())

    def is_removed(self, topic: str, queue_id: int, offset: int) -> bool:
        """Return whether a trim or a floor has removed the message at an offset. A pinned message is still there."""
        return offset < self.min_offset(topic, queue_id) and offset not in self.pinned(topic, queue_id)

    def is_trimmed_from(self, topic: str, queue_id: int, offset: int) -> bool:
        """Return whether a trim has removed a message that no floor hides, at an offset or after it."""
        first = self.floor(topic, queue_id) if self.is_hidden(topic, queue_id, offset) else offset
        return self.is_removed(topic, queue_id, first)

    def some(self, topics: int, queues: int = 2_048) -> Iterator[QueueState]:
        """Yield an evenly spaced sample of at most `topics` topics, and of about `queues` of their queues at most."""
        names = self._names.at()[:: -(-len(self._topics) // topics) or 1]
        spacing = -(-sum(len(self._topics[topic]) for topic in names) // queues) or 1
        for topic in names:
            for queue_id in sorted(self._topics[topic])[::spacing]:
                queue = self.get(topic, queue_id)
                if queue is not None:
                    yield queue

    def units(self, topic: str, queue_id: int, from_offset: int, max_units: int) -> bytes:
        """Return up to `max_units` of a queue's 20-byte index entries, starting at `from_offset`, as one `bytes`.

        Returns b"" if there are none. Raises UnitsLost if a file is unreadable, and OSError if no file descriptor is
        available. A pinned message is found only by a request for one entry.
        """
        queue = self.get(topic, queue_id)
        if queue is None or from_offset < queue.min_offset:
            return self.pinned(topic, queue_id).get(from_offset, b"") if max_units == 1 else b""
        end = min(from_offset + max_units, queue.max_offset)
        if end <= from_offset:
            return b""
        tail_offset = queue.tail_offset
        if from_offset >= tail_offset:
            return queue.tail[(from_offset - tail_offset) * UNIT_BYTES : (end - tail_offset) * UNIT_BYTES]
        if end <= tail_offset:
            return self._read_ahead(queue, from_offset, end)
        return self._read_ahead(queue, from_offset, tail_offset) + queue.tail[: (end - tail_offset) * UNIT_BYTES]

    def offset_at(self, topic: str, queue_id: int, position: int, low: int = 0, high: int | None = None) -> int:
        """Return the first visible offset in [low, high) whose message is at or after `position`. Raises OSError."""
        if (queue := self.get(topic, queue_id)) is None:
            return low
        low, high = max(low, queue.min_offset), queue.max_offset if high is None else min(high, queue.max_offset)
        if low < high and self.files.unit(queue, high - 1)[0] < position:
            return high
        return first_untrimmed(position, low, max(low, high), lambda offset: self.files.unit(queue, offset)[0])

    def first_position(self, topic: str, queue_id: int, from_offset: int) -> int | None:
        """Return the log position of a queue's first visible message from an offset on, or None. Raises OSError."""
        for offset, unit in self.pinned(topic, queue_id).items():
            if offset >= from_offset:
                return int.from_bytes(unit[:8])
        queue = self.get(topic, queue_id)
        if queue is None or max(from_offset, queue.min_offset) >= queue.max_offset:
            return None
        return self.files.unit(queue, max(from_offset, queue.min_offset))[0]

    def _read_ahead(self, queue: QueueState, start: int, end: int) -> bytes:
        """Read the index entries for the queue offsets [start, end) from disk or from the read-ahead cache."""
        if end - start > AHEAD_UNITS:
            return self.files.read(queue, start, end)
        kept = self.ahead.get(queue)
        if kept is not None:
            first, units = kept
            if first <= start and (end - first) * UNIT_BYTES <= len(units):
                return units[(start - first) * UNIT_BYTES : (end - first) * UNIT_BYTES]
        wanted = min(AHEAD_UNITS * AHEAD_QUEUES // (len(self.ahead) + 1), AHEAD_UNITS_MAX)
        if kept is not None and not 0 <= (start - kept[0]) * UNIT_BYTES <= len(kept[1]):
            wanted = AHEAD_UNITS  # readers at different offsets evict each other's entries, and each read is verified
        # Go no further than this file, because the next one may be lost.
        file_units = self.files.file_units
        file_end = start - start % file_units + file_units
        units = self.files.read(queue, start, max(end, min(start + wanted, file_end, queue.tail_offset)))
        self.ahead[queue] = start, units
        if len(self.ahead) > AHEAD_QUEUES:
            del self.ahead[next(iter(self.ahead))]
        return units[: (end - start) * UNIT_BYTES]

    def points_to(self, topic: str, queue_id: int, offset: int, physical_offset: int) -> bool:
        """Return whether the message at queue offset `offset` is stored at `physical_offset`. Raises OSError."""
        queue = self.get(topic, queue_id)
        if queue is None or not queue.min_offset <= offset < queue.max_offset:
            return self.pinned(topic, queue_id).get(offset, b"")[:8] == physical_offset.to_bytes(8)
        return self.files.unit(queue, offset)[0] == physical_offset

    # ----------------------------------------------------------------------------------------------------- flushing

    def flush(self) -> None:
        """Write the queues' in-memory index entries to their files, without fsync. Blocks.

        If many queues need writing, the queues with few unwritten entries are skipped. A full disk sets `is_full`.
        Other errors raise OSError.
        """
        self.is_full = False
        self._write_now(self._to_flush())
        self.is_full = self.is_full or bool(self.files.lost)

    async def flush_in_thread(self, run_in_thread: Callable[..., Awaitable[Any]], *, all_long: bool = False) -> None:
        """Like `flush`, but in a thread. With `all_long`, no queue with over 1 KiB of unwritten entries is skipped."""
        self.is_full = False
        is_crowded = len(self._dirty) > FLUSHED_AT_ONCE
        await self._write_in_thread(list(self._long) if all_long and is_crowded else self._to_flush(), run_in_thread)
        self.is_full = self.is_full or bool(self.files.lost)

    async def flush_due(self, run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Wait until some tails have reached `flush_bytes`, and write those in a thread. Raises OSError."""
        await self._has_due.wait()
        await self._write_in_thread(self._take_due(), run_in_thread)

    def flush_due_now(self) -> None:
        """Like `flush_due`, but block. A replay calls this: it outruns the thread, and each append copies the tail."""
        if self._due:
            self._write_now(self._take_due())

    def _take_due(self) -> list[QueueState]:
        due, self._due, self._overdue_bytes = self._due, {}, 0
        return [queue for queue in due if len(queue.tail) >= self._flush_bytes]

    def _to_flush(self) -> list[QueueState]:
        return list(islice(self._long, LONG_AT_ONCE) if len(self._dirty) > FLUSHED_AT_ONCE else self._dirty)

    def _write_now(self, queues: list[QueueState]) -> None:
        with self._finishing(queues) as writes:
            self.files.write(self._plan(queues, writes))

    async def _write_in_thread(self, queues: list[QueueState], run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        for start in range(0, len(queues), WRITTEN_AT_ONCE):
            some = queues[start : start + WRITTEN_AT_ONCE]
            async with self._flushing:
                with self._finishing(some) as writes:
                    if self._plan(some, writes):
                        await run_in_thread(self.files.write, writes)

    def _plan(self, queues: list[QueueState], writes: list[TailWrite]) -> list[TailWrite]:
        for queue in queues:
            if queue in self._dirty and not (queue.gone or self.is_full):
                writes += self.files.plan_writes(queue)
        return writes

    @contextmanager
    def _finishing(self, queues: list[QueueState]) -> Iterator[list[TailWrite]]:
        """Yield a list for the writes of `queues`, and afterwards take note of those that have succeeded."""
        writes: list[TailWrite] = []
        try:
            yield writes
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS:
                raise
            self.is_full = True
        self.files.finish(writes)
        for queue in queues:
            self._long.pop(queue, None)
            if not queue.tail:
                queue.dirty = False
                self._dirty.pop(queue, None)
            elif len(queue.tail) > LONG_TAIL_BYTES and not queue.gone:
                self._long[queue] = None  # move it to the back

    async def snapshot(self) -> QueuesSnapshot:
        """Describe every queue as it is now, for a checkpoint. Other tasks can run meanwhile. Raises OSError.

        Once the checkpoint is saved, pass its `shrunk` to `drop_files`, and otherwise to `requeue_shrunk`.
        """
        topics, floors, trimmed_to = self._topics.copy(), self.floors.copy(), self.trimmed_to
        floor_changes = self.floor_changes

        def settle(queue: QueueState) -> bool:
            if queue.settled_to < trimmed_to:
                floor = floors[queue.topic].get(queue.queue_id, 0) if queue.topic in floors else 0
                is_exact = self._raise_minimum(queue, 0 if queue.gone else trimmed_to, floor)
                if is_exact and self.floor_changes == floor_changes:
                    queue.settled_to = trimmed_to
            return self._shrunk.pop(queue, False) is None

        snapshot = self._snapshot = QueuesSnapshot(settle)
        try:
            await snapshot.complete(map(topics.__getitem__, self._names.at()))
        except OSError:
            self.requeue_shrunk(snapshot.shrunk)
            raise
        finally:
            self._snapshot = None
        return snapshot

    def restore_start_positions(self, bounds: list[list[Any]], positions: list[int]) -> None:
        for (topic, queue_id, *_rest), position in zip(bounds, positions, strict=False):
            self._topics[topic][queue_id].start_position = position

    async def add_checksums(self, run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Compute some of the checksums that the checkpoint of an earlier release lacked. Raises OSError."""
        for _ in range(CHECKSUM_STEPS):
            if not self._lack_checksums:
                return
            queue = self._lack_checksums[-1]
            if queue.gone or queue.checksums_from <= queue.min_offset:
                self._lack_checksums.pop()
                continue
            try:
                await self.files.add_checksums(queue, run_in_thread)
            except UnitsLost:
                return

    def restore(
        self,
        bounds: list[list[Any]],
        tails: list[list[Any]] | None = None,
        settled_to: int = 0,
        checksums: Iterable[list[Any]] = (),
    ) -> None:
        """Load the queues from a checkpoint, and delete the files of topics that the checkpoint does not list.

        Call this before using the table. The arguments come from the checkpoint:

        - `bounds` holds each queue's offset range.
        - `tails` holds the index entries that had not been written to files.
        - `settled_to` is a log position. The offset ranges already exclude all messages before it.
        - `checksums` covers the entries in files. Releases before 0.7.0 saved none.

        Raises QueueFilesShort, before deleting anything, if the files hold fewer entries than the checkpoint says.
        """
        folders = self.files.list_folders()
        wanted: dict[str, dict[int, QueueState]] = {}
        in_files: list[QueueState] = []
        in_memory = {(topic, queue_id): units for topic, queue_id, units in tails or ()}
        covered = {(topic, queue_id): (start, crcs) for topic, queue_id, start, crcs in checksums}
        for topic, queue_id, minimum, maximum, last_position in bounds:
            folder = folder_name(topic)
            siblings = wanted.get(folder)
            if siblings is None:
                siblings = wanted[folder] = {}
                if folder != topic and topic in folders:
                    self.files.shorten_folder(topic)
            queue = siblings[queue_id] = QueueState(topic, queue_id, next(iter(siblings.values()), None))
            queue.min_offset = minimum
            queue.max_offset = queue.next_offset = queue.tail_offset = maximum
            queue.last_position = last_position
            queue.settled_to = settled_to
            units = in_memory.get((topic, queue_id))
            if units:
                queue.tail = units
                queue.tail_offset -= len(units) // UNIT_BYTES
                queue.dirty = True
            queue.checksums_from, queue.checksums[:] = covered.get((topic, queue_id), (queue.tail_offset, b""))
            if minimum < queue.tail_offset:
                in_files.append(queue)
        self._lack_checksums = [queue for queue in in_files if queue.min_offset < queue.checksums_from]
        if len(in_files) > OPENED_AT_START and DOUBT not in folders:
            self._verify_newest(in_files)
        else:
            for queue in in_files:
                self.files.verify(queue)
            for folder, siblings in wanted.items():
                self._shrunk.update(dict.fromkeys(self.files.truncate_topic(folder, siblings)))
        for folder in self.files.list_folders():
            if folder not in wanted:
                self.files.drop_folder(folder)
        for siblings in wanted.values():
            for queue in siblings.values():
                if queue.dirty:
                    self._dirty[queue] = None
                self._show(queue)
                self.pending.setdefault(queue.topic_bytes, {})[queue.queue_id] = queue
        self.all_settled_to = settled_to

    def _verify_newest(self, queues: list[QueueState]) -> None:
        """Check the files of the most recently written queues against the checkpoint.

        The other queues are checked on first use. Their files may hold index entries that are newer than the
        checkpoint. This is harmless: those entries are never read, and replaying the log overwrites them.
        """
        newest = heapq.nlargest(OPENED_AT_START, queues, key=lambda queue: queue.last_position)
        for queue in newest:
            self.files.verify(queue)
        seen = set(newest)
        for queue in queues:
            queue.is_unread = queue not in seen
            if queue.min_offset >= self.files.file_units:
                self._shrunk[queue] = None  # a crash may have left files before the minimum

    # ------------------------------------------------------------------------------------------ rebuilding from the log

    def adopt(self, queue: QueueState, queue_offset: int) -> bool:
        """Make an empty queue start at `queue_offset`, the offset of its first message that is still in the log.

        Used while queues are rebuilt from the log. Returns False if the queue is not empty.
        """
        if queue.next_offset or queue.visible or queue_offset < 0:
            return False
        queue.min_offset = queue.max_offset = queue.next_offset = queue.tail_offset = queue_offset
        return True

    def finish_rebuild(self, bounds: list[list[Any]]) -> None:
        """Verify that the queues rebuilt from the log match `bounds`, the offset ranges in the checkpoint.

        Raises InvariantBroken if they do not. If retention has deleted all messages of a queue, the queue's next offset
        is taken from the checkpoint.
        """
        for topic, queue_id, _minimum, maximum, *_last in bounds:
            queue = self.pending_queue(topic.encode(), queue_id)
            if not queue.visible:
                self.adopt(queue, maximum)
                self._show(queue)
            if queue.max_offset != maximum:
                raise InvariantBroken(
                    f"the log gives {topic} {queue_id} a maximum of {queue.max_offset}, the checkpoint {maximum}"
                )
        known = {(topic, queue_id) for topic, queue_id, *_rest in bounds}
        for queue in self:
            if (queue.topic, queue.queue_id) not in known:
                raise InvariantBroken(f"the log holds messages of {queue.topic} {queue.queue_id}, the checkpoint none")

    # ----------------------------------------------------------------------------------------------------- trimming

    def trim(self, first_position: int) -> None:
        """Treat the messages before log position `first_position` as deleted, in all queues."""
        self.trimmed_to = max(self.trimmed_to, first_position)

    def floors_changed(self, topics: Iterable[str]) -> None:
        """Have the queues of `topics` update their minimum offsets when they are next accessed."""
        for topic in topics:
            self.floor_changes += 1
            for queue in self._topics.get(topic, {}).values():
                queue.settled_to = -1

    def floors_raised(self, topic: str, queue_ids: Iterable[int]) -> None:
        """Like `floors_changed`, for some queues. Those that need no search are updated at once."""
        self.floor_changes += 1
        floors = self.floors[topic]
        for queue in filter(None, map(self._topics.get(topic, {}).get, queue_ids)):
            if (floor := floors.get(queue.queue_id, 0)) > queue.max_offset:
                queue.settled_to = -1
            elif floor > queue.min_offset:
                if self._snapshot is not None:
                    self._snapshot.keep(queue)
                self._raise_minimum(queue, 0, floor)

    def floor(self, topic: str, queue_id: int) -> int:
        return self.floors[topic].get(queue_id, 0) if topic in self.floors else 0

    def _settle(self, queue: QueueState) -> None:
        """Raise a queue's minimum offset to the first message that is neither deleted nor below its floor."""
        if self._snapshot is not None:
            self._snapshot.keep(queue)
        if self._raise_minimum(queue, self.trimmed_to, self.floor(queue.topic, queue.queue_id)):
            queue.settled_to = self.trimmed_to

    def _raise_minimum(self, queue: QueueState, first_position: int, floor: int) -> bool:
        """Return False if the search for deleted messages must wait for a repair or for a free file descriptor."""
        high, is_exact = queue.max_offset, True
        low = max(queue.min_offset, min(high, floor))
        try:
            if first_position:
                low = first_untrimmed(first_position, low, high, lambda offset: self.files.unit(queue, offset)[0])
        except OSError as error:
            if not is_transient(error):
                raise
            is_exact = False
        if low > queue.min_offset:
            queue.min_offset = low
            self._shrunk[queue] = None
        return is_exact

    async def settle(self, run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Update the minimum offset of every queue, and repair unreadable queue files. Raises OSError.

        Other tasks can run meanwhile.
        """
        await trio.lowlevel.checkpoint()
        if self.all_settled_to < self.trimmed_to:
            self.all_settled_to = await self._settle_all(self.trimmed_to, run_in_thread)
        if self.files.lost and self.log is not None:
            await self.files.lost.repair(self.files.unit, self.log, run_in_thread)

    async def _settle_all(self, first_position: int, run_in_thread: Callable[..., Awaitable[Any]]) -> int:
        """Advance every queue's minimum offset past the messages that lie before log position `first_position`.

        Returns `first_position`, or 0 if some queue could not be updated.
        """
        is_whole = True
        late = (queue for queue in self.all() if queue.settled_to < self.trimmed_to)
        for some in map(list, batched(late, SETTLED_AT_ONCE, strict=False)):
            await run_in_thread(self.files.warm_up, some, first_position)
            for queue in some:
                if queue.settled_to < self.trimmed_to and not queue.gone:
                    self._settle(queue)
                    is_whole &= queue.settled_to >= first_position
        return first_position if is_whole else 0

    def requeue_shrunk(self, shrunk: list[tuple[QueueState, int]]) -> None:
        """Have the next checkpoint delete the obsolete files of a failed checkpoint's queues."""
        self._shrunk.update((queue, None) for queue, _ in shrunk)

    async def drop_files(self, shrunk: list[tuple[QueueState, int]]) -> None:
        """Delete the queue files that hold only offsets below their queue's minimum. Raises OSError.

        `shrunk` lists (queue, minimum offset).
        """
        for queue, minimum in shrunk:
            await trio.lowlevel.checkpoint()
            if queue.gone:
                continue  # its directory may now belong to a new topic of the same name
            self.files.drop_below(queue, minimum)

    def remove_all(self) -> None:
        """Drop all queues and delete their files, before a rebuild from the log."""
        self.forget_all()
        self.files.drop_all()

    def forget_all(self) -> None:
        """Drop all queues from memory, without deleting their files."""
        self.files.forget()
        self.ahead.clear()
        for queues in (*self.pending.values(), *self._topics.values()):
            for queue in queues.values():
                queue.gone = True
        self._topics.clear()
        self._names = SortedNames()
        self.pending.clear()
        self._deleting.clear()
        self._dirty.clear()
        self._long.clear()
        self._due.clear()
        self._shrunk.clear()
        self._lack_checksums.clear()
        self._snapshot = None  # its floors must not reach the queues that are loaded next
        self.trimmed_to = 0
        self.all_settled_to = 0

    def close(self) -> None:
        self.files.close()
