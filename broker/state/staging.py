"""Computes the index entries of messages that are in the log but not committed yet. This is called "staging".

Each message needs an entry in its ConsumeQueue, entries in the key index, and a deduplication key. The leader computes
them as it creates each record. A follower, or a node that replays its log, computes them from the bytes of a whole log
entry.

For speed, `broker.produce.plain` and the C extension have their own copies of this logic. Tests check that all these
implementations produce the same tables.
"""

from __future__ import annotations

import struct
import zlib
from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, cast

from broker.errors import InvariantBroken
from broker.service import OUTCOME_UNKNOWN, Done
from broker.state.table import PENDING_CHANGE
from broker.storage.dedup import WAITING, DedupWindow, dedup_key, destination_of
from broker.storage.key_index import topic_seed
from broker.storage.records import (
    MAGIC_V1,
    SYS_BORN_IPV6,
    SYS_STORE_IPV6,
    UNIT,
    UNIT_BYTES,
    Facts,
    PropertyFacts,
    Record,
    decode_record,
    find_property,
    keys_of,
    store_timestamp_of,
)
from quorate._native import hot
from quorate.remoting.message_codec import encode_record

if TYPE_CHECKING:
    from broker.storage.consume_queue import QueueTable
    from broker.storage.queue_state import QueueState
    from dledger.core.types import Entry

_unpack_head = struct.Struct(">IIIi4xqqi16xq8xi8xi").unpack_from
"""Reads a record's size, magic, body CRC, queue id, queue offset, position, sysFlag, store time, reconsume times and
body length."""
_pack_unit = UNIT.pack
_pack_place = struct.Struct(">qq").pack_into
"""Writes a record's queue offset and log position, which begin at `_PLACE_AT`."""
_PLACE_AT: Final = 20
_crc32 = zlib.crc32
_IPV6_BITS = SYS_BORN_IPV6 | SYS_STORE_IPV6
PYTHON_STEP_RECORDS: Final = 16
"""When the C extension stops at a record that it cannot handle, Python takes over for up to this many records."""

_KEY_BYTES: Final = 256
"""An uncommitted key counts as this much of the log. It takes 28 bytes, but about as long as a short message."""

Draft = tuple[tuple[bytes, int], bytearray]
"""An encoded message that still lacks its queue offset and log position, as ((topic, queue id), record)."""


class Staged:
    """The changes that one uncommitted log entry will make to the queues, indexes and tables.

    It also holds the callbacks that wait for the entry. It is kept until the entry is applied or discarded.
    """

    __slots__ = (
        "begun_s",
        "by_queue",
        "callbacks",
        "count",
        "covered",
        "dedup_rows",
        "has_encoded_response",
        "hashes",
        "is_orphan",
        "ops",
        "positions",
        "rows_before",
        "start",
        "store_ms",
    )

    def __init__(self, start: int) -> None:
        self.start = start
        """Physical offset of the first record."""
        self.by_queue: dict[QueueState, list[bytes]] = {}
        """The encoded ConsumeQueue entries to append to each queue, in log order. One `bytes` item may hold several."""
        self.count = 0
        self.store_ms = 0
        self.begun_s = 0.0
        """Monotonic time at which this node started to fill the log entry as leader. 0 if another node created it."""
        self.dedup_rows = array("Q")
        """The deduplication keys of the entry's messages, as a flat array: key, log position, key, log position, ..."""
        self.hashes = array("I")
        self.positions = array("Q")
        """The log positions of the messages to add to the key index. `hashes` holds the matching key hashes."""
        self.rows_before = 0
        """A running count of the earlier entries' `hashes`, which `PendingEntries` keeps."""
        self.callbacks: list[Done] = []
        self.has_encoded_response = False
        """True if one of the callbacks only writes an encoded response, and so does not need the entry applied."""
        self.ops: list[list[Any]] = []
        self.is_orphan = False
        """True once the waiting requests have been told "outcome unknown". No callback may be added after that."""
        self.covered = False
        """True if the restored checkpoint includes this log entry, so that replaying it only rebuilds indexes."""

    def wait(self, done: Done) -> None:
        """Register `done` to be called when this log entry commits or fails.

        If the entry has already been reported as "outcome unknown", `done` gets that failure at once.
        """
        if self.is_orphan:
            done(OUTCOME_UNKNOWN)
        else:
            self.callbacks.append(done)

    def add_rows(self, by_queue: Iterable[tuple[QueueState, bytes]], hashes: bytes, positions: bytes) -> None:
        """Add the index entries that the C extension computed for several messages of this log entry.

        `by_queue` holds the ConsumeQueue entries. `hashes` and `positions` are parallel arrays for the key index.
        """
        for queue, units in by_queue:
            self.by_queue.setdefault(queue, []).append(units)
        self.hashes.frombytes(hashes)
        self.positions.frombytes(positions)


class PendingEntries:
    """The log entries that are appended but not yet applied, in log order. Each is represented by its `Staged`."""

    def __init__(self) -> None:
        self._entries: deque[Staged] = deque()
        self._opened: Staged | None = None
        """The last entry that this node began to fill with messages as leader."""

    def __len__(self) -> int:
        return len(self._entries)

    def append(self, staged: Staged) -> None:
        if (last := self.newest()) is not None:
            staged.rows_before = last.rows_before + len(last.hashes)
        self._entries.append(staged)

    def index_bytes(self) -> int:
        """Return how much the entries' keys count as load. A short key costs many times its size."""
        if not (entries := self._entries):
            return 0
        return _KEY_BYTES * (entries[-1].rows_before + len(entries[-1].hashes) - entries[0].rows_before)

    def open(self, staged: Staged) -> None:
        """Add a log entry that the leader has just started and that has no messages yet."""
        self.append(staged)
        self._opened = staged

    def _drop_unused(self) -> None:
        """Forget the last log entry that the leader started to build, if that entry has no messages.

        An entry stays empty if creating its first message record failed.
        """
        opened = self._opened
        if opened is not None and not opened.count and self._entries and self._entries[-1] is opened:
            self._entries.pop()

    def newest(self) -> Staged | None:
        self._drop_unused()
        return self._entries[-1] if self._entries else None

    def pop_newest(self) -> Staged | None:
        self._drop_unused()
        return self._entries.pop() if self._entries else None

    def pop_oldest(self) -> Staged | None:
        return self._entries.popleft() if self._entries else None

    def clear(self) -> None:
        self._entries.clear()

    def queues_after(self, position: int) -> list[QueueState]:
        """Return the queues that have messages in the entries after a log position."""
        newer = takewhile(lambda staged: staged.start > position, reversed(self._entries))
        return list({queue: None for staged in newer for queue in staged.by_queue})

    def units_of(self, queue: QueueState) -> bytes:
        """Return the index entries that will follow the committed ones of a queue."""
        return b"".join([part for staged in self._entries for part in staged.by_queue.get(queue, ())])

    def holds(self, physical_offset: int) -> bool:
        """Return whether the record at this position is in the log but not yet applied."""
        return bool(self._entries) and physical_offset >= self._entries[0].start

    def find(self, physical_offset: int, count: int) -> tuple[Staged, QueueState] | None:
        """Find `count` consecutive messages that start at this log position and are not applied yet.

        Returns (the `Staged` of their log entry, their queue), or None if there are no such messages.
        """
        at = bisect_right(self._entries, physical_offset, key=lambda staged: staged.start) - 1
        if at < 0:
            return None
        staged = self._entries[at]
        for queue, parts in staged.by_queue.items():
            units = b"".join(parts)
            for row, (position, _size, _tags_code) in enumerate(UNIT.iter_unpack(units)):
                if position == physical_offset:
                    return (staged, queue) if row + count <= len(units) // UNIT_BYTES else None
        return None


class Staging:
    """Assigns queue offsets to uncommitted messages, and computes the index entries that their commit will add."""

    def __init__(
        self,
        queues: QueueTable,
        dedup: DedupWindow,
        facts: PropertyFacts,
        store_host: bytes,
        wall_ms: Callable[[], int],
    ) -> None:
        self._queues = queues
        self._dedup = dedup
        self._facts = facts
        self.store_host = store_host
        self._wall_ms = wall_ms
        self.last_store_ms = 0
        """The store time of the newest record, committed or not."""
        self.purged_before_ms = 0
        """No new record gets an earlier time, or it would count as purged."""

    def next_store_ms(self) -> int:
        """Return the store time for a new record. Store times never decrease, even if the wall clock does."""
        self.last_store_ms = self.peek_store_ms()
        return self.last_store_ms

    def begin_purge(self, before_ms: int | None) -> int:
        """Return the time, at most `before_ms`, before which a purge hides messages. It spares all later records."""
        before_ms = self.last_store_ms + 1 if before_ms is None else min(before_ms, self.last_store_ms + 1)
        self.purged_before_ms = max(self.purged_before_ms, before_ms)
        return before_ms

    def peek_store_ms(self) -> int:
        """Like `next_store_ms`, but keep `last_store_ms`, which retention reads as the newest record's time."""
        return max(self._wall_ms(), self.last_store_ms, self.purged_before_ms)

    # ------------------------------------------------------------------------------------------ the leader's records

    def make_record(
        self,
        staged: Staged,
        physical_offset: int,
        topic: bytes,
        queue_id: int,
        flag: int,
        sys_flag: int,
        born_timestamp: int,
        born_host: bytes,
        reconsume_times: int,
        body: bytes,
        properties: bytes,
        prepared_offset: int,
    ) -> tuple[bytes, int]:
        """Encode one message as a log record on the leader, and add its index entries to `staged`.

        Returns (the record, its queue offset).
        """
        queue = self._queues.pending_queue(topic, queue_id)
        queue_offset = queue.next_offset
        store_ms = self.next_store_ms()
        record = encode_record(
            queue_id,
            flag,
            queue_offset,
            physical_offset,
            sys_flag,
            born_timestamp,
            born_host,
            store_ms,
            self.store_host,
            reconsume_times,
            prepared_offset,
            body,
            topic,
            properties,
        )
        tags_code = self._facts.tags_code_of(topic, queue_id, properties, store_ms)
        unit = _pack_unit(physical_offset, len(record), tags_code)
        with PENDING_CHANGE:
            queue.next_offset = queue_offset + 1
            staged.by_queue.setdefault(queue, []).append(unit)
            staged.count += 1
            staged.store_ms = store_ms
            self.stage_keys(staged, topic, properties, physical_offset)
        return record, queue_offset

    def place(self, staged: Staged, drafts: Sequence[Draft]) -> list[bytes]:
        """Complete the records of a new log entry on the leader, add their index entries to `staged`, and return them.

        The messages are copies of stored ones, so they are not deduplicated.
        """
        offsets = {key: self._queues.pending_queue(*key).next_offset for key in dict(drafts)}
        position = staged.start
        for key, record in drafts:
            offset = offsets[key]
            offsets[key] = offset + 1
            _pack_place(record, _PLACE_AT, offset, position)
            position += len(record)
        records = cast("list[bytes]", [record for _key, record in drafts])  # nothing changes them from now on
        self._stage_all(staged, len(records), b"".join(records), staged.start, array("Q"))
        return records

    def stage_keys(self, staged: Staged, topic: bytes, properties: bytes, physical_offset: int) -> None:
        """Hash a message's UNIQ_KEY and KEYS, and add the hashes to `staged`. They enter the key index on commit."""
        seed = topic_seed(topic)
        unique = find_property(properties, b"UNIQ_KEY\x01")
        if unique is not None:
            staged.hashes.append(_crc32(unique, seed))
            staged.positions.append(physical_offset)
        words = find_property(properties, b"KEYS\x01")
        if words is not None:
            for word in keys_of(words):
                staged.hashes.append(_crc32(word, seed))
                staged.positions.append(physical_offset)

    def stage_retained(self, staged: Staged, record: Record) -> None:
        """Add the index entries of a visible message from a retained file to `staged`. Raises InvariantBroken."""
        topic, queue_id, position = record.topic, record.queue_id, record.physical_offset
        queue = self._queues.pending_queue(topic, queue_id)
        if record.queue_offset != queue.next_offset and not self._queues.adopt(queue, record.queue_offset):
            raise InvariantBroken(
                f"the retained record at {position} has offset {record.queue_offset}, after {queue!r}"
            )
        queue.next_offset += 1
        code = self._facts.tags_code_of(topic, queue_id, record.properties, record.store_timestamp)
        staged.by_queue.setdefault(queue, []).append(_pack_unit(position, record.size, code))
        self.stage_keys(staged, topic, record.properties, position)

    def stage_retained_run(self, staged: Staged, data: bytes, at: int) -> int:
        """Like `stage_retained`, for the records from `data[at]` on that continue their queues, within one second.

        Returns the byte offset at which they end. Only the C extension does this.
        """
        return at if hot is None else self._stage_native(staged, len(data), data, at, None, array("Q"))[1]

    def stage_dedup(self, staged: Staged, key: int, physical_offset: int) -> None:
        """Remember a message that a client sent, so that a retry of the same send is recognized as a duplicate."""
        staged.dedup_rows += self._dedup.enter(array("Q", [key, physical_offset]))

    # -------------------------------------------------------------------------------------------- entries from bytes

    def _key_and_facts(self, properties: bytes) -> tuple[bytes, Facts]:
        found = self._facts.keyed(properties)
        if found is not None:
            return found
        return find_property(properties, b"UNIQ_KEY\x01") or b"", self._facts.of(properties)

    def stage_records(self, staged: Staged, count: int, data: bytes | memoryview, base: int) -> int:
        """Compute the index entries of the first `count` message records in `data`, and add them to `staged`.

        `base` is the log position at which `data` begins. Returns the total size of those records in bytes. This is the
        followers' hot path.
        """
        dedup_rows = array("Q")
        at = self._stage_all(staged, count, data, base, dedup_rows)
        # Only what clients send is deduplicated. Entries with operations contain deliveries, which repeat earlier keys.
        if self._dedup.enabled and at == len(data):
            staged.dedup_rows = self._dedup.enter(dedup_rows)
        return at

    def stage_entries(self, staged: Staged, entries: list[Entry]) -> int:
        """Like `stage_records` for the leading `entries` that can be applied as one, and return their number.

        Only the C extension does this (see `_hot.pyi`).
        """
        if hot is None:
            return 0
        (taken, count, left), at, store_ms, by_queue, (hashes, positions, rows) = hot.stage_entries(
            entries, self.last_store_ms, self._queues.pending
        )
        if taken:
            staged.add_rows(by_queue, hashes, positions)
            dedup_rows = array("Q", rows)
            staged.count, staged.store_ms = count, store_ms
            if left:
                last = entries[taken - 1]
                self._stage_each(staged, left, bytes(last.frame), at, last.position, dedup_rows)
            self.last_store_ms = staged.store_ms
            if self._dedup.enabled:
                staged.dedup_rows = self._dedup.enter(dedup_rows)
        return taken

    def _stage_all(
        self, staged: Staged, count: int, data: bytes | memoryview, base: int, dedup_rows: array[int]
    ) -> int:
        """Like `stage_records`, but only collect the deduplication keys in `dedup_rows`."""
        staged.store_ms = self.last_store_ms
        at = done = 0
        while done < count:
            taken = 0
            if hot is not None:
                taken, at = self._stage_native(staged, count - done, data, at, base, dedup_rows)
                done += taken
            if done < count:
                some = (
                    count - done
                    if hot is None
                    else min(count - done, 1 if taken > PYTHON_STEP_RECORDS else PYTHON_STEP_RECORDS)
                )
                data = bytes(data)  # only the Python path needs a copy
                at = self._stage_each(staged, some, data, at, base, dedup_rows)
                done += some
        staged.count = count
        if staged.store_ms > self.last_store_ms:
            self.last_store_ms = staged.store_ms
        elif staged.store_ms < self.last_store_ms:
            # Moved messages keep their times. The indexes need ascending ones, which the entry's first record has.
            staged.store_ms = max(staged.store_ms, store_timestamp_of(data))
        return at

    def _stage_native(
        self,
        staged: Staged,
        count: int,
        data: bytes | memoryview,
        at: int,
        base: int | None,
        dedup_rows: array[int],
    ) -> tuple[int, int]:
        """Use the C extension to compute index entries for up to `count` message records, starting at `data[at]`.

        The extension stops at the first record that it cannot handle. Returns (the number of records handled, the byte
        offset in `data` at which they end).
        """
        assert hot is not None
        done, at, store_ms, by_queue, columns = hot.stage(data, at, count, base, self._queues.pending)
        hashes, positions, rows = columns
        staged.add_rows(by_queue, hashes, positions)
        dedup_rows.frombytes(rows)
        if done:
            staged.store_ms = store_ms
        return done, at

    def _stage_each(self, staged: Staged, count: int, data: bytes, at: int, base: int, dedup_rows: array[int]) -> int:
        """Compute index entries for `count` message records, starting at `data[at]`, without the C extension.

        Returns the byte offset in `data` at which those records end.
        """
        by_queue = staged.by_queue
        pending = self._queues.pending
        topic, queue_id = b"", -1
        before, before_bytes, behind, behind_bytes, shape_facts = self._facts.shape
        add_dedup_row = dedup_rows.extend
        add_hash = staged.hashes.append
        add_position = staged.positions.append
        store_ms = staged.store_ms
        for _ in range(count):
            size, magic, body_crc, to_queue, queue_offset, physical, sys_flag, store_ms, reconsumed, body_length = (
                _unpack_head(data, at)
            )
            end = at + size
            if magic == MAGIC_V1 and not sys_flag & _IPV6_BITS:
                topic_start = at + 89 + body_length
                topic_end = topic_start + data[topic_start - 1]
                to_topic = data[topic_start:topic_end]
            else:
                record = decode_record(data, at)
                to_topic, store_ms, reconsumed = record.topic, record.store_timestamp, record.reconsume_times
                topic_end = end - len(record.properties) - 2
            if to_queue != queue_id or to_topic != topic:
                topic, queue_id = to_topic, to_queue
                queues = pending.get(topic)
                if queues is not None and queue_id in queues:
                    queue = queues[queue_id]
                else:
                    queue = self._queues.pending_queue(topic, queue_id)
                found = by_queue.get(queue)
                units = by_queue[queue] = [] if found is None else found
            if (queue_offset != queue.next_offset or physical != base + at) and not (
                staged.covered and physical == base + at and self._queues.adopt(queue, queue_offset)
            ):
                raise InvariantBroken(
                    f"record at {base + at} says queue offset {queue_offset} at {physical} where {queue.topic} "
                    f"{queue_id} is at {queue.next_offset}"
                )
            queue.next_offset = queue_offset + 1

            start = topic_end + 2
            key_start = start + before_bytes
            key_end = end + behind_bytes
            unique = data[key_start:key_end]
            if data[start:key_start] == before and data[key_end:end] == behind and unique.isalnum():
                tags_code, words, _is_ordinary = shape_facts
            else:
                unique, (tags_code, words, _is_ordinary) = self._key_and_facts(data[start:end])
                before, before_bytes, behind, behind_bytes, shape_facts = self._facts.shape
            if queue.delay_ms is not None:
                tags_code = self._facts.tags_code_of(topic, queue_id, data[start:end], store_ms)
            if unique:
                key_hash = _crc32(unique, queue.index_seed)
                add_hash(key_hash)
                add_position(physical)
                if not reconsumed and topic in WAITING:
                    key = dedup_key(queue.index_seed, unique, body_crc, destination_of(topic, data[start:end]))
                    add_dedup_row((key, physical))
                elif not reconsumed:
                    add_dedup_row((key_hash << 31 | body_crc, physical))  # dedup_key, inlined
            for word in words:
                add_hash(_crc32(word, queue.index_seed))
                add_position(physical)
            units.append(_pack_unit(physical, size, tags_code))
            at = end
        staged.store_ms = store_ms
        return at
