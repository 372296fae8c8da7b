"""An in-memory hierarchical timing wheel that orders timer messages by due time.

The wheel holds only each message's 20-byte ConsumeQueue entry ("unit"). Entries start in five-minute buckets. Shortly
before a bucket is due, it is split into one-second buckets, and those are later split into one-millisecond buckets. So
each entry is moved twice, and nothing is ever sorted. Within a bucket, entries stay in log order.

The wheel can be rebuilt from the queue that stores the timer messages. If it exceeds its memory limit, it evicts the
buckets that are due last. They are reloaded from the queue before they are due.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import groupby, takewhile
from typing import Final

from broker.storage.records import UNIT, UNIT_BYTES, UNIT_CODE

Unit = tuple[int, int, int]
"""A timer message's ConsumeQueue entry: (log position, size, due time)."""

WIDTHS_MS: Final = (300_000, 1_000, 1)
"""Width of a bucket at each level of the wheel."""
AHEAD_MS: Final = (60_000, 1_000)
"""For each level, how long before its start time a bucket is split into finer buckets."""
SPLIT_MAX: Final = 100_000
"""With this many messages in the one-millisecond buckets, only the earliest second may be split further."""
NEVER_MS: Final = 1 << 62


def runs_of(units: bytes) -> Iterator[tuple[int, bytes]]:
    """Split ConsumeQueue entries into runs with the same due time. Yield (due time, entries) for each run.

    Messages that were sent together with the same delay form one run, which costs little more than a single message.
    """
    start = 0
    for (due_ms,), run in groupby(UNIT_CODE.iter_unpack(units)):
        end = start + len(list(run)) * UNIT_BYTES
        yield due_ms, units[start:end]
        start = end


class _Level:
    """One level of the timing wheel: buckets that each hold the messages due in a time span of `width_ms`.

    A heap of the bucket numbers finds the earliest bucket.
    """

    __slots__ = ("buckets", "count", "first", "numbers", "width_ms")

    def __init__(self, width_ms: int) -> None:
        self.width_ms = width_ms
        self.buckets: dict[int, bytearray] = {}
        self.numbers: list[int] = []
        self.count = 0
        self.first = 0
        """Byte offset in the earliest bucket of the first message that `take` has not returned yet."""

    def add(self, due_ms: int, units: bytes) -> None:
        number = due_ms // self.width_ms
        bucket = self.buckets.get(number)
        if bucket is None:
            if self.numbers and number < self.numbers[0]:
                self._close_gap()
            self.buckets[number] = bytearray(units)
            heappush(self.numbers, number)
        else:
            bucket += units
        self.count += len(units) // UNIT_BYTES

    def _close_gap(self) -> None:
        """Shrink the earliest bucket by deleting the messages that `take` has already returned.

        Call this before adding an even earlier bucket, because only the earliest bucket has a read position.
        """
        if self.first:
            del self.buckets[self.numbers[0]][: self.first]
            self.first = 0

    def take(self, most: int) -> bytearray:
        """Remove and return up to `most` messages from the earliest bucket, which must exist."""
        bucket = self.buckets[self.numbers[0]]
        taken = bucket[self.first : self.first + most * UNIT_BYTES]
        self.first += len(taken)
        self.count -= len(taken) // UNIT_BYTES
        if self.first == len(bucket):
            self.drop_first()
        return taken

    def put_back(self, due_ms: int, unit: bytes) -> None:
        """Insert a message at the front of its bucket."""
        self._close_gap()
        number = due_ms // self.width_ms
        bucket = self.buckets.get(number)
        if bucket is None:
            self.add(due_ms, unit)
        else:
            bucket[:0] = unit
            self.count += 1

    def drop_first(self) -> None:
        bucket = self.buckets.pop(heappop(self.numbers))
        self.count -= (len(bucket) - self.first) // UNIT_BYTES
        self.first = 0

    def drop_below(self, position: int, most: int) -> int:
        """Drop up to `most` messages that precede a log position from the starts of the buckets. Return how many."""
        self._close_gap()
        dropped = 0
        for bucket in [each for each in self.buckets.values() if UNIT.unpack_from(each)[0] < position]:
            units = UNIT.iter_unpack(bucket[: (most - dropped) * UNIT_BYTES])
            count = len(list(takewhile(lambda unit: unit[0] < position, units)))
            del bucket[: count * UNIT_BYTES]
            if (dropped := dropped + count) == most:
                break
        if not all(self.buckets.values()):
            self.buckets = {number: bucket for number, bucket in self.buckets.items() if bucket}
            self.numbers = sorted(self.buckets)
        self.count -= dropped
        return dropped

    def evict(self, count: int, from_ms: int) -> int | None:
        """Evict the buckets that are due last, until at most `count` messages remain.

        The bucket that is due first, and buckets that start before `from_ms`, are never evicted. Returns the start time
        of the earliest evicted bucket, or None if nothing was evicted.
        """
        numbers = sorted(self.numbers)
        begins_ms = None
        while self.count > count and len(numbers) > 1 and numbers[-1] * self.width_ms >= from_ms:
            number = numbers.pop()
            self.count -= len(self.buckets.pop(number)) // UNIT_BYTES
            begins_ms = number * self.width_ms
        self.numbers = numbers
        return begins_ms


class TimerWheel:
    """A timing wheel that orders timer messages by due time.

    If it holds more than `units_max` messages, not counting those due soon, it evicts the ones that are due last. The
    caller must reload evicted messages before they are due (see `begin_reload`).
    """

    def __init__(self, units_max: int) -> None:
        self._units_max = units_max
        self._levels = tuple(_Level(width_ms) for width_ms in WIDTHS_MS)
        self._split_to = [0, 0]
        """How far the five-minute level and the one-second level have been split into finer buckets, as due times.

        A new message that is due before a level's value goes to a finer level.
        """
        self.complete_to = NEVER_MS
        """The wheel holds all messages due before this time. Those due later were evicted to save memory."""
        self._loaded_to = NEVER_MS
        """The due time up to which the wheel will hold all messages, once evicted messages have been reloaded."""

    def __len__(self) -> int:
        return sum(level.count for level in self._levels)

    def add(self, units: bytes, delivered: tuple[int, int], *, is_reload: bool = False) -> None:
        """Add timer messages to the wheel. `units` holds their ConsumeQueue entries, in queue order.

        Messages that were already delivered are skipped: `delivered` is the (due time, log position) of the last one.
        With `is_reload`, add only the messages that the wheel evicted earlier to save memory.
        """
        first, second, third = self._levels
        first_to, second_to = self._split_to
        from_ms, to_ms = (self.complete_to, self._loaded_to) if is_reload else (0, self.complete_to)
        for due_ms, run in runs_of(units):
            if not max(from_ms, delivered[0]) <= due_ms < to_ms:
                continue
            waiting = run
            if due_ms == delivered[0]:
                waiting = b"".join(UNIT.pack(*unit) for unit in UNIT.iter_unpack(run) if unit[0] > delivered[1])
            if waiting:
                (first if due_ms >= first_to else second if due_ms >= second_to else third).add(due_ms, waiting)
        if first.count > self._units_max:
            # A reload keeps at least one bucket, or it would make no progress.
            spared_ms = self.complete_to + WIDTHS_MS[0] if is_reload else 0
            begins_ms = first.evict(self._units_max * 3 // 4, spared_ms)
            if begins_ms is not None:
                self._loaded_to = begins_ms
                self.complete_to = min(self.complete_to, begins_ms)

    def begin_reload(self) -> None:
        """Prepare to reload the messages that were evicted to save memory.

        The caller then passes all stored timer messages to `add` with `is_reload=True`.
        """
        self._loaded_to = NEVER_MS

    def end_reload(self) -> None:
        """Finish reloading evicted messages. Call this once the whole timer queue has been passed to `add`."""
        self.complete_to = self._loaded_to

    def prepare(self, now_ms: int, most: int, *, is_urgent: bool = False) -> bool:
        """Cascade up to `most` messages that are due soon from a coarse level of the wheel to the next finer level.

        With `is_urgent`, move only what the next second needs. Returns whether there may be more to move.
        """
        for number, ahead_ms in enumerate(AHEAD_MS[1:] * 2 if is_urgent else AHEAD_MS):
            level, following = self._levels[number], self._levels[number + 1]
            wanted_ms = now_ms + ahead_ms
            if number:
                wanted_ms = min(wanted_ms, self._split_to[0] - 1)
                # `take` returns nothing of a second that is split only in part, so waiting for that would never end.
                if following.count >= SPLIT_MAX and following.numbers[0] < self._split_to[1]:
                    return False
            if self._split_to[number] > wanted_ms:
                continue
            width_ms = level.width_ms
            if not level.numbers or level.numbers[0] * width_ms > wanted_ms:
                self._split_to[number] = wanted_ms // width_ms * width_ms + width_ms
                continue
            bucket = level.numbers[0]
            for due_ms, run in runs_of(bytes(level.take(most))):
                following.add(due_ms, run)
            if bucket not in level.buckets:
                self._split_to[number] = max(self._split_to[number], (bucket + 1) * width_ms)
            return True
        return False

    @property
    def ordered_to(self) -> int:
        """The latest due time that `take` can reach now."""
        return min(self._split_to[1], self.complete_to) - 1

    def take(self, until_ms: int, most: int) -> list[Unit]:
        """Remove and return up to `most` messages that are due by `until_ms`, ordered by due time and log position."""
        level = self._levels[2]
        until_ms = min(until_ms, self.ordered_to)
        taken: list[Unit] = []
        while len(taken) < most and level.numbers and level.numbers[0] <= until_ms:
            taken += UNIT.iter_unpack(level.take(most - len(taken)))
        return taken

    def put_back(self, units: list[Unit]) -> None:
        """Put undelivered messages from the last `take` back into the wheel."""
        for unit in reversed(units):
            self._levels[2].put_back(unit[2], UNIT.pack(*unit))

    def next_due_ms(self) -> int:
        """Return the earliest due time in the wheel's one-millisecond buckets, or NEVER_MS if they are empty.

        A message is in those buckets only after `prepare` has moved it there.
        """
        numbers = self._levels[2].numbers
        return numbers[0] if numbers else NEVER_MS

    def due_by(self, now_ms: int) -> tuple[int, int]:
        """Return the number of messages in the buckets that end by `now_ms`, and the first such bucket's start time.

        The time is NEVER_MS if there is no such bucket.
        """
        nbytes, first_ms = 0, NEVER_MS
        for level in self._levels:
            end = (now_ms + 1) // level.width_ms
            if level.numbers and level.numbers[0] < end:
                nbytes += sum(len(bucket) for number, bucket in level.buckets.items() if number < end) - level.first
                first_ms = min(first_ms, level.numbers[0] * level.width_ms)
        return nbytes // UNIT_BYTES, first_ms

    def forget_replaced(self, position: int, most: int) -> bool:
        """Drop from each level up to `most` entries before a log position. Return whether more may be left."""
        return most in [level.drop_below(position, most) for level in self._levels]

    def forget_before(self, due_ms: int) -> None:
        """Drop the buckets that end by `due_ms`, whose messages have all been delivered."""
        for level in self._levels:
            while level.numbers and (level.numbers[0] + 1) * level.width_ms <= due_ms:
                level.drop_first()
