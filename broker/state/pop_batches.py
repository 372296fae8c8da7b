"""The replicated table of in-flight messages, which are those that were popped and are not acknowledged yet.

A batch is the set of messages that one pop took from one queue. A batch is identified by its first queue offset and the
time of the pop. Clients send both values back in each acknowledgement. Adding a batch also moves the group's offset
past the batch's messages.

Each node measures a batch's invisible time on its own monotonic clock, starting when it applies the batch's log entry.
That is always after the pop, so a new leader never redelivers a message too early.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Generator, ItemsView, Iterable, Iterator, Mapping
from functools import lru_cache
from heapq import heappop, heappush
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

from broker.errors import InvariantBroken
from broker.shares import KeyedShares
from broker.state.offsets import OffsetTable
from broker.state.table import LazyRows, Operation, Partitions, released, released_items, shared

NO_OFFSET: Final = -1
"""Used in place of a group's next offset, to mean that the group's offset does not change."""
RELEASED_MS: Final = -1
"""An invisible time with a special meaning: the consumer returned the message without processing it.

The redelivery then does not count against the retry limit. Earlier broker versions do count it.
"""
SPAN_MAX: Final = 4_096
"""The messages that one pop takes from a queue must lie within this many consecutive offsets."""
_SWEPT_AT_ONCE: Final = 8
BATCHES_PER_PART: Final = 16
STALE_DEADLINES: Final = 256
"""The heaps of redelivery deadlines are rebuilt when they may have this many more obsolete entries than live ones.

Thousands of finished batches would lengthen each garbage collection by milliseconds.
"""


QueueKey = tuple[str, str, int]
"""(group, topic, queue id)."""


class BatchKey(NamedTuple):
    """Identifies a batch of popped messages."""

    group: str
    topic: str
    """The topic that stores the messages, which may be a retry topic."""
    queue_id: int
    start: int
    """The batch's first queue offset. The batch's message bitmap is relative to this offset."""
    pop_ms: int


@lru_cache(maxsize=STALE_DEADLINES)
def stored_key(group: str, topic: str, queue_id: int, start: int, pop_ms: int) -> BatchKey:
    """Return a key that takes little memory: a batch and its lease get the same object."""
    return BatchKey(shared(group), shared(topic), queue_id, start, pop_ms)


class Batch(NamedTuple):
    """The in-flight messages of one pop from one queue."""

    invisible_ms: int
    bits: int
    """Bitmap of unacknowledged messages. Bit N stands for queue offset `start + N`."""


def offsets_of(start: int, bits: int) -> list[int]:
    """Return the queue offsets in the bitmap `bits`, in ascending order. Bit N stands for offset `start + N`."""
    offsets: list[int] = []
    while bits:
        lowest = bits & -bits
        offsets.append(start + lowest.bit_length() - 1)
        bits ^= lowest
    return offsets


def bits_of(start: int, offsets: Iterable[int]) -> int:
    """Return the bitmap of queue offsets in a batch that begins at `start`, without those outside the batch's range."""
    bits = 0
    for offset in offsets:
        if 0 <= offset - start < SPAN_MAX:
            bits |= 1 << offset - start
    return bits


def bit_of(key: BatchKey, offset: int) -> int:
    """Return the bit mask of a queue offset in the batch's bitmap, or 0 if the offset is outside the batch's range."""
    return bits_of(key.start, (offset,))


def lower_to_first(first: dict[int, int], batches: Iterable[tuple[BatchKey, Batch]]) -> dict[int, int]:
    """Lower the offset of each queue in `first` to that of its first message in `batches`, and return `first`."""
    for key, batch in batches:
        known = first.get(key.queue_id)
        if known is None or key.start < known:
            offset = key.start + (batch.bits & -batch.bits).bit_length() - 1
            first[key.queue_id] = offset if known is None else min(offset, known)
    return first


def _in_parts(batches: Iterator[tuple[BatchKey, Batch]]) -> Iterator[dict[BatchKey, Batch]]:
    while part := dict(islice(batches, BATCHES_PER_PART)):
        yield part


def _count_parts(partitions: Iterable[Mapping[BatchKey, Batch]]) -> int:
    return sum(-(-len(batches) // BATCHES_PER_PART) for batches in partitions)


def _take[K](staged: dict[K, deque[int]], key: K, end: Callable[[deque[int]], int]) -> None:
    """Remove one item from `staged[key]`, a deque of uncommitted changes to the POP table.

    Pass `deque.popleft` as `end` to remove the oldest change, or `deque.pop` to remove the newest.
    """
    changes = staged.get(key)
    if changes is None:
        raise InvariantBroken(f"nothing is staged for {key!r}")
    end(changes)
    if not changes:
        del staged[key]


class Leases(Protocol):
    """Learns of each batch that is removed. See `PopLeases`."""

    def finish(self, key: BatchKey) -> None: ...

    def finish_later(self, keys: Iterator[BatchKey], count: int) -> None: ...


class Deadlines:
    """When batches are to be redelivered. Each user has a heap, so that no user's deadlines hide those of another."""

    def __init__(self, is_in_flight: Callable[[BatchKey], bool], user_of: Callable[[str], str | None]) -> None:
        self._is_in_flight, self._user_of = is_in_flight, user_of
        self.clear()

    def clear(self) -> None:
        self._heaps: dict[str | None, list[tuple[float, BatchKey]]] = {}
        """Entries of finished batches are removed lazily."""
        self._unswept: list[list[tuple[float, BatchKey]]] = []
        """Former heaps with many such entries. Their others move to `_heaps` a few at a time."""
        self._size = 0
        """The number of entries that were added to `_heaps`."""

    def add(self, key: BatchKey, deadline: float) -> None:
        """Make `take_due` return a batch at `deadline`, if it still has unacknowledged messages then."""
        heappush(self._heaps.setdefault(self._user_of(key.group), []), (deadline, key))
        self._size += 1

    def sweep(self, batches: int) -> None:
        """Remove a few entries of finished batches, if there are many. `batches` is the number in flight."""
        if self._unswept:
            heap = self._unswept[-1]
            for deadline, key in heap[-_SWEPT_AT_ONCE:]:
                if self._is_in_flight(key):
                    self.add(key, deadline)
            del heap[-_SWEPT_AT_ONCE:]  # the start of a heap is a heap
            if not heap:
                self._unswept.pop()
        elif self._size > 2 * batches + STALE_DEADLINES:
            self._unswept, self._heaps, self._size = list(self._heaps.values()), {}, 0

    def take_due(self, now: float, limit: int) -> list[BatchKey]:
        """Examine about `limit` deadlines, some of each user, and return the batches that have expired by `now`.

        A batch is returned only once. If its redelivery fails, call `add` to get it again.
        """
        due: dict[BatchKey, None] = {}  # a batch that was added again can have several deadlines
        for heap in (heaps := list(self._due_heaps(now))):
            for _ in range(max(1, limit // len(heaps))):
                if not heap or heap[0][0] > now:
                    break
                if self._is_in_flight(key := heappop(heap)[1]):
                    due[key] = None
        return list(due)

    def has_due(self, now: float) -> bool:
        """Return whether `take_due` has a deadline to examine."""
        return any(self._due_heaps(now))

    def _due_heaps(self, now: float) -> Iterator[list[tuple[float, BatchKey]]]:
        return (heap for heap in chain(self._unswept, self._heaps.values()) if heap and heap[0][0] <= now)


class PopTable:
    """Holds the batches of popped, unacknowledged messages by (group, topic), and their redelivery deadlines."""

    def __init__(
        self, offsets: OffsetTable, monotonic: Callable[[], float], leases: Leases, user_of: Callable[[str], str | None]
    ) -> None:
        """`user_of` returns the user of a consumer group, if that is known."""
        self._leases = leases
        self._offsets = offsets
        self._monotonic = monotonic
        self._batches: Partitions[tuple[str, str], BatchKey, Batch] = Partitions()
        self._messages: dict[tuple[str, str], int] = {}
        """The number of in-flight messages in each partition of `_batches`."""
        self.deadlines = Deadlines(lambda key: self.get(key) is not None, user_of)
        self._count = 0
        self.shares: KeyedShares[str] = KeyedShares()
        """The in-flight messages by consumer group."""
        self._next: dict[QueueKey, deque[int]] = {}
        """For each queue, the offsets to which uncommitted pops will move the consumer group, oldest first."""
        self._opening: dict[BatchKey, int] = {}
        """For each pop that is not committed yet, the number of messages in its batch."""
        self._closing: dict[BatchKey, deque[int]] = {}
        """For each popped batch, the uncommitted acknowledgements and redeliveries, as bitmaps of its messages."""

    # ------------------------------------------------------------------------------------------------------ reading

    @property
    def in_flight(self) -> int:
        return self.shares.total

    def get(self, key: BatchKey) -> Batch | None:
        batches = self._batches.get((key.group, key.topic))
        return batches.get(key) if batches is not None else None

    def in_flight_bits(self, key: BatchKey) -> int:
        """Return the bitmap of the messages in a popped batch that are still unacknowledged.

        A message is left out as soon as its acknowledgement or redelivery is in the log, even if not yet committed.
        """
        batch = self.get(key)
        bits = batch.bits if batch is not None else 0
        for closing in self._closing.get(key, ()):
            bits &= ~closing
        return bits

    def is_known(self, key: BatchKey) -> bool:
        """Return whether a batch of popped messages has this key, even if its pop is not committed yet."""
        return key in self._opening or self.get(key) is not None

    def next_offset(self, where: QueueKey) -> int | None:
        """Return the consumer offset that the latest uncommitted pop will set, or None if there is no such pop.

        `where` is (group, topic, queue id).
        """
        offsets = self._next.get(where)
        return offsets[-1] if offsets else None

    def single_batches(self, group: str, topic: str, queue_id: int, offset: int) -> Iterator[BatchKey]:
        """Yield the keys of the popped batches, committed or not, whose only message is the one at `offset`."""
        where = group, topic, queue_id, offset
        yield from (key for key, count in self._opening.items() if count == 1 and key[:4] == where)
        yield from (key for key, batch in self.of_topic(group, topic) if batch.bits == 1 and key[:4] == where)

    @property
    def opening(self) -> int:
        """The number of messages whose pop is in the log but not committed yet."""
        return sum(self._opening.values())

    def opening_of(self, group: str) -> int:
        return sum([count for key, count in self._opening.items() if key.group == group])

    @property
    def opening_keys(self) -> Collection[BatchKey]:
        return self._opening.keys()

    def of_topic(self, group: str, topic: str) -> Iterator[tuple[BatchKey, Batch]]:
        """Iterate over a consumer group's in-flight batches in a topic."""
        return iter(self._batches.get((group, topic), {}).items())

    def count_in(self, group: str, topic: str) -> int:
        """Return the number of messages in those batches."""
        return self._messages.get((group, topic), 0)

    def queues_in(self, group: str, topic: str) -> set[int]:
        """Return the ids of the queues that those batches are from."""
        return set(map(attrgetter("queue_id"), self._batches.get((group, topic), ())))

    def first_in_flight(self, group: str, topic: str) -> dict[int, int]:
        """Return the offset of the group's first in-flight message in each queue of the topic."""
        return lower_to_first({}, self.of_topic(group, topic))

    def find_first_in_flight(self, group: str, topic: str) -> Generator[None, None, dict[int, int]]:
        """Like `first_in_flight`, in steps."""
        first: dict[int, int] = {}
        for batches, pause in self.batches_in_steps(group, topic):
            yield from pause
            lower_to_first(first, batches)
        return first

    def batches_in_steps(self, group: str, topic: str) -> Iterator[tuple[ItemsView[BatchKey, Batch], list[None]]]:
        """Return the group's present batches in a topic in small parts, each with the pause to `yield from` first."""
        parts = _in_parts(iter(self._batches.get((group, topic), {}).copy().items()))
        return ((part.items(), [None] * (number > 0)) for number, part in enumerate(parts))

    def readers(self) -> list[tuple[str, str]]:
        """Return each (group, topic) that has messages in flight."""
        return list(self._batches)

    # ------------------------------------------------------------------------------------------------ state machine

    def check_invariants(self) -> None:
        assert 0 <= self._count <= self.in_flight, "every batch has a message in flight"
        assert bool(self._count) == bool(self.in_flight) == bool(self._batches) == bool(self.shares.by_key)

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of this table's log operations.

        - ["pop", rows] adds in-flight batches. Each row is
          [group, topic, queue id, group's next offset, start offset, pop time, invisible ms, bitmap].
        - ["pop_done", rows] removes acknowledged or redelivered messages. Each row is
          [group, topic, queue id, start offset, pop time, bitmap].

        Bit N of a bitmap stands for the message at the start offset plus N.
        """
        return {
            "pop": Operation(self._stage_add, lambda _term, rows: self._add_all(rows), self._discard_add),
            "pop_done": Operation(self._stage_close, lambda _term, rows: self._close_all(rows), self._discard_close),
            "topic_del": Operation(apply_run=self._topics_deleted),
            "group_del": Operation(apply=self._group_deleted),
        }

    def _stage_add(self, rows: list[list[Any]]) -> None:
        for group, topic, queue_id, next_offset, start, pop_ms, _invisible_ms, bits in rows:
            if next_offset != NO_OFFSET:
                self._next.setdefault((group, topic, queue_id), deque()).append(next_offset)
            if bits:
                self._opening[BatchKey(group, topic, queue_id, start, pop_ms)] = bits.bit_count()

    def _discard_add(self, rows: list[list[Any]]) -> None:
        for group, topic, queue_id, next_offset, start, pop_ms, _invisible_ms, _bits in reversed(rows):
            if next_offset != NO_OFFSET:
                _take(self._next, (group, topic, queue_id), deque.pop)
            self._opening.pop(BatchKey(group, topic, queue_id, start, pop_ms), None)

    def _stage_close(self, rows: list[list[Any]]) -> None:
        for *key, bits in rows:
            self._closing.setdefault(BatchKey(*key), deque()).append(bits)

    def _discard_close(self, rows: list[list[Any]]) -> None:
        for *key, _bits in reversed(rows):
            _take(self._closing, BatchKey(*key), deque.pop)

    def _add_all(self, rows: list[list[Any]]) -> None:
        now = self._monotonic()
        for group, topic, queue_id, next_offset, start, pop_ms, invisible_ms, bits in rows:
            if next_offset != NO_OFFSET:
                _take(self._next, (group, topic, queue_id), deque.popleft)
                self._offsets.move(group, topic, queue_id, next_offset)
            if bits:
                key = stored_key(group, topic, queue_id, start, pop_ms)
                self._opening.pop(key, None)
                self._add(key, Batch(invisible_ms, bits), now)

    def _add(self, key: BatchKey, batch: Batch, now: float) -> None:
        batches = self._batches.writable(reader := key[:2])
        if (replaced := batches.get(key)) is not None:  # leaders avoid equal keys, but any log must be applicable
            self._count -= 1
            self._count_messages(reader, -replaced.bits.bit_count())
        batches[key] = batch
        self._count += 1
        self._count_messages(reader, batch.bits.bit_count())
        self.deadlines.add(key, now + batch.invisible_ms / 1000)
        self.deadlines.sweep(self._count)

    def _count_messages(self, reader: tuple[str, str], amount: int) -> None:
        self.shares.count(reader[0], amount)
        if held := self._messages.pop(reader, 0) + amount:
            self._messages[reader] = held

    def _close_all(self, rows: list[list[Any]]) -> None:
        for *parts, bits in rows:
            key = BatchKey(*parts)
            _take(self._closing, key, deque.popleft)
            self._close(key, bits)

    def _close(self, key: BatchKey, bits: int) -> None:
        """Mark the messages in the bitmap `bits` as finished in the popped batch `key`.

        Messages that are already finished are ignored, because an acknowledgement may be repeated or late.
        """
        if (batch := self.get(key)) is None:
            return
        batches, left = self._batches.writable(reader := key[:2]), batch.bits & ~bits
        self._count_messages(reader, left.bit_count() - batch.bits.bit_count())
        if left:
            batches[key] = Batch(batch.invisible_ms, left)
            return
        del batches[key]
        self._leases.finish(key)
        self._count -= 1
        if not batches:
            self._batches.drop(reader)

    def _topics_deleted(self, _term: int, run: list[Any]) -> None:
        names = {name for name, _wall_ms in run}
        self._remove(lambda owner: owner[1] in names)

    def _group_deleted(self, _term: int, name: str, clean: bool, _wall_ms: int) -> None:
        # A group that keeps its offsets also keeps its in-flight messages, since it may be recreated.
        if clean:
            self.remove_group(name)

    def remove_group(self, group: str, kept: Collection[str] = ()) -> None:
        """Remove the batches of a deleted consumer group, except in the `kept` topics."""
        self._remove(lambda owner: owner[0] == group and owner[1] not in kept)

    def _remove(self, is_removed: Callable[[tuple[str, str]], bool]) -> None:
        for reader in list(filter(is_removed, self._batches)):
            batches = self._batches.drop(reader)
            self._count -= len(batches)
            self._count_messages(reader, -self._messages.get(reader, 0))
            self._leases.finish_later((key for key in batches if self.get(key) is None), len(batches))

    def snapshot(self) -> LazyRows:
        partitions = self._batches.share().values()
        batches = map(released_items, released(partitions))
        return LazyRows(_count_parts(partitions), chain.from_iterable(map(_in_parts, batches)))

    def restore(self, snapshot: list[dict[Any, Any]] | None) -> None:
        self._batches, self._messages = Partitions(), {}
        self.deadlines.clear()
        self.shares = KeyedShares()
        self._next.clear()
        self._opening.clear()
        self._closing.clear()
        self._count = 0
        now = self._monotonic()
        for batches in snapshot or ():
            for key, batch in batches.items():
                self._add(stored_key(*key), Batch(*batch), now)
