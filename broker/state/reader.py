"""Reads single committed messages from the log by their position."""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Sequence
from itertools import compress
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import trio

from broker.errors import LogUnreadable
from broker.steps import PART_CALLS, SLICE_S
from broker.storage.records import (
    HEAD_BYTES,
    MAGIC_V1,
    MAGIC_V2,
    Record,
    RecordError,
    decode_record,
    store_timestamp_of,
    without_body,
)
from broker.storage.store_times import NotCached
from dledger.store.log_reader import RECHECKED_SECONDS
from dledger.store.verify import CHUNK_BYTES
from dledger.transport.wire import MESSAGE_BYTES_MAX

if TYPE_CHECKING:
    from broker.storage.consume_queue import QueueTable
    from dledger.group import RaftGroup

STEP_BYTES: Final = 1024 * 1024
LARGE_RECORD_BYTES: Final = 128 * 1024
_WALKED_BYTES: Final = 64 * 1024
_SIZE: Final = struct.Struct(">I")
_VERIFIED_AT_ONCE: Final = 16
_COLD_AT_ONCE: Final = 128
_COLD_READERS: Final = 16
_SHARED_READ_MIN: Final = 4
_SPAN_SHARE: Final = 3
"""Several records are read with one system call if they fill at least 1 / `_SPAN_SHARE` of the range that they span."""


class MessageReader:
    """Reads message records. A position may come from a client and point anywhere, so every record is validated.

    Its entry is verified too, because copying or dropping a corrupt record would spread the damage to all members.

    A producer can make part of a body look like a record that spans other users' messages. The result or the duration
    of parsing it would show their bytes. So with `is_secured`, a position that a client names (`is_named`) is parsed
    only if a record begins there.
    """

    def __init__(self, raft: RaftGroup, monotonic: Callable[[], float], *, is_secured: bool) -> None:
        self._raft = raft
        self._is_secured = is_secured
        self._monotonic = monotonic
        self._unpaused_bytes = 0
        self._sampled_at, self._sampled_end = -math.inf, 0
        """A monotonic time, and the end of the log at that time."""
        self._fresh_from = 0

    def is_fresh(self, position: int) -> bool:
        """Return whether the log from this position on is known to have been written in the last `RECHECKED_SECONDS`.

        An unfiltered delivery from an ordinary topic trusts such entries, because the check costs as much as sending.
        """
        if (age_s := self._monotonic() - self._sampled_at) >= RECHECKED_SECONDS / 3:
            end = self._raft.end_position
            self._fresh_from = self._sampled_end if age_s < RECHECKED_SECONDS * 2 / 3 else end
            self._sampled_at, self._sampled_end = self._monotonic(), end
        return position >= self._fresh_from

    def read_message(self, physical_offset: int, *, is_named: bool = False) -> memoryview | None:
        """Return the message record at a log position, or None if no record begins there or it is not in memory."""
        size = _record_size(self._raft.read(physical_offset, 8))
        data = self._raft.read(physical_offset, size) if size else None
        return data if self._is_valid(data, physical_offset, is_named) else None

    def read_at_once(self, physical_offset: int) -> bytes | None:
        """Like `read_message`, for a request that no later one may overtake. It blocks rather than needs a thread."""
        if not self._raft.is_intact([physical_offset]):
            return None
        read = self._raft.read
        end = physical_offset + _record_size(read(physical_offset, 8))
        # The log returns unverified bytes only a chunk at a time.
        parts = (read(at, min(CHUNK_BYTES, end - at)) or b"" for at in range(physical_offset, end, CHUNK_BYTES))
        data = b"".join(parts)
        return data if _is_record(data, physical_offset) else None

    def read_without_large_body(self, physical_offset: int) -> bytes | None:
        """Return an unverified copy of a record with an empty body, or None unless it exceeds `LARGE_RECORD_BYTES`."""
        if _record_size(self._raft.read(physical_offset, 8)) <= LARGE_RECORD_BYTES:
            return None
        return without_body(lambda at, nbytes: bytes(self._raft.read(physical_offset + at, nbytes) or b""))

    def _is_valid(self, data: bytes | memoryview | None, position: int, is_named: bool) -> bool:
        if not self._raft.is_intact([position]) or data is None:
            return False
        return (not (is_named and self._is_secured) or self._begins_record(position)) and _is_record(data, position)

    def _begins_record(self, position: int) -> bool:
        """Follow the sizes of the records from the start of the entry. No other byte affects the result."""
        if (at := self._raft.start_around(position)) is None:
            return False
        while at + 4 <= position and (data := self._raft.read(at, min(_WALKED_BYTES, position - at))):
            offset, last = 0, len(data) - 4
            while offset <= last:
                offset += max(_SIZE.unpack_from(data, offset)[0], HEAD_BYTES)
            at += offset
        return at == position

    def read_cached(self, units: Sequence[tuple[int, int, int]]) -> list[bytes | None]:
        """Return the record of each ConsumeQueue entry in `units`, or None for one that is not in the page cache.

        Records that lie close together take one system call. The result ends early once verifying has taken a time
        slice, because each record may lie in a large entry of its own.
        """
        found, until = self._read_cached(units), self._monotonic() + SLICE_S
        for start in range(0, len(units), _VERIFIED_AT_ONCE):
            part = slice(start, start + _VERIFIED_AT_ONCE)
            if not self._raft.is_intact(compress(map(itemgetter(0), units[part]), found[part])):
                return [None] * len(units)
            if self._monotonic() >= until:
                return found[: part.stop]
        return found

    async def read_many(
        self, units: Sequence[tuple[int, int, int]], is_gone: Callable[[int], bool]
    ) -> list[bytes | None]:
        """Like `read_cached`, but also from the disk. None stands for a record that is unreadable or `is_gone`.

        Other tasks run only if the disk is needed. The result ends after `_COLD_AT_ONCE` such records, and those after
        an unreadable one may be None too.
        """
        raft, found = self._raft, self.read_cached(units)
        if units and is_gone(min(units)[0]):
            found = [None if is_gone(unit[0]) else data for unit, data in zip(units, found, strict=False)]
        cold = [number for number, data in enumerate(found) if data is None and not is_gone(units[number][0])]
        if len(cold) > _COLD_AT_ONCE:
            del found[cold[_COLD_AT_ONCE] :], cold[_COLD_AT_ONCE:]

        async def read() -> None:
            while cold:
                position, size, _code = units[number := cold.pop(0)]
                data = await raft.read_cold(position, size)
                found[number] = data if raft.is_intact([position]) else None
                if found[number] is None and not is_gone(position):
                    cold.clear()

        if cold:
            async with trio.open_nursery() as nursery:
                for _ in range(min(_COLD_READERS, len(cold))):
                    nursery.start_soon(read)
        return found

    def _read_cached(self, units: Sequence[tuple[int, int, int]]) -> list[bytes | None]:
        read = self._raft.read_cached
        if len(units) < _SHARED_READ_MIN:
            return [read(position, size) for position, size, _code in units]
        first, (last, last_size, _code) = min(units)[0], max(units)
        span = last + last_size - first
        data = read(first, span) if span <= _SPAN_SHARE * sum(map(itemgetter(1), units)) else None
        if data is None:
            middle = len(units) // 2
            return self._read_cached(units[:middle]) + self._read_cached(units[middle:])
        return [data[position - first : position - first + size] for position, size, _code in units]

    def is_cold(self, physical_offset: int) -> bool:
        """Return whether the message at this position must be read from disk, with `read_message_cold`.

        That is the case if it is not in memory, is damaged, or is so large that only a thread may verify it.
        """
        raft = self._raft
        if not raft.first_position <= physical_offset <= raft.committed_position - 8:
            return False
        if not raft.is_hot(physical_offset) or (head := raft.read(physical_offset, 8)) is None:
            return True
        size = _record_size(head)
        if size > CHUNK_BYTES or not raft.is_intact([physical_offset]):
            return True
        return size > 0 and raft.read(physical_offset, size) is None

    def is_damaged(self, physical_offset: int) -> bool:
        """Return whether a read that has just failed at this position may succeed after a repair."""
        return physical_offset >= self._raft.first_position and self._raft.is_unreadable(physical_offset)

    async def read_message_cold(self, physical_offset: int, *, is_named: bool = False) -> bytes | None:
        """Read a message from the disk. Return None if no message begins at this position."""
        size = _record_size(await self._raft.read_cold(physical_offset, 8))
        data = await self._raft.read_cold(physical_offset, size) if size else None
        return data if self._is_valid(data, physical_offset, is_named) else None

    async def read_anywhere(self, physical_offset: int, *, is_named: bool = False) -> bytes | None:
        """Read a message from memory if it is there, and otherwise from disk. Return None if it cannot be read."""
        cached = None if self.is_cold(physical_offset) else self.read_message(physical_offset, is_named=is_named)
        return await self.read_message_cold(physical_offset, is_named=is_named) if cached is None else bytes(cached)

    async def read_for_request(self, physical_offset: int, *, is_named: bool = False) -> bytes | None:
        """Like `read_anywhere`, in a request's job. None means that there is no such message. Raises LogUnreadable."""
        data = await self.read_anywhere(physical_offset, is_named=is_named)
        if data is None and self.is_damaged(physical_offset):
            raise LogUnreadable
        return data

    async def read_queued(self, queues: QueueTable, topic: str, queue_id: int, offset: int) -> bytes | None:
        """Return the message at a queue offset, b"" if retention has removed it, or None if it cannot be read now.

        Other tasks may run meanwhile, so a caller's loop over many cached messages does not hold them up.
        """
        if self._unpaused_bytes >= STEP_BYTES:
            self._unpaused_bytes = 0
            await trio.lowlevel.checkpoint()
        if queues.is_removed(topic, queue_id, offset):
            return b""
        try:
            units = queues.units(topic, queue_id, offset, 1)
        except OSError:
            return None  # the units are being rebuilt, or no file descriptor is available
        if not units:
            return b""
        position = int.from_bytes(units[:8])
        cached = self.read_message(position)
        if cached is not None:
            self._unpaused_bytes += max(len(cached), STEP_BYTES // PART_CALLS)
            return bytes(cached)
        data = await self.read_message_cold(position)
        is_gone = position < self._raft.first_position or queues.is_removed(topic, queue_id, offset)
        return b"" if data is None and is_gone else data

    async def with_store_times(
        self, attempt: Callable[[dict[int, int]], None], missing: NotCached | None = None
    ) -> bool:
        """Run a search by time, and read the store times that it misses from the disk. Return False if that fails.

        `attempt` receives a dict from log position to store time, and raises NotCached if it needs another one.
        `missing` is what an earlier attempt raised.
        """
        raft = self._raft
        known: dict[int, int] = {}
        while True:
            if missing is not None:
                head = await raft.read_cold(missing.physical_offset, missing.nbytes)
                if head is None and (not raft.is_serving or missing.physical_offset >= raft.first_position):
                    return False
                if not raft.is_intact([missing.physical_offset]):
                    return False
                # A message that was trimmed meanwhile counts as older than any time.
                known[missing.physical_offset] = -1 if head is None else store_timestamp_of(head)
            try:
                attempt(known)
                return True
            except NotCached as another:
                missing = another

    def read_outline(self, physical_offset: int) -> Record | None:
        """Decode a committed record for a comparison that needs no body. A large one is left out, and not verified."""
        if (data := self.read_without_large_body(physical_offset)) is not None:
            return decode_record(data)._replace(size=_record_size(self._raft.read(physical_offset, 8)))
        whole = self.read_message(physical_offset)
        return None if whole is None else decode_record(whole)


def _record_size(head: bytes | memoryview | None) -> int:
    """Return the record size from a record's first 8 bytes, or 0 if `head` does not begin a record.

    A body can imitate those bytes, but no real record is larger than what the leader can send to a follower.
    """
    if head is None:
        return 0
    size, magic = struct.unpack(">II", head)
    return int(size) if magic in (MAGIC_V1, MAGIC_V2) and HEAD_BYTES <= size <= MESSAGE_BYTES_MAX else 0


def _is_record(data: bytes | memoryview, physical_offset: int) -> bool:
    """Return whether `data` is a message record whose lengths add up and whose position is `physical_offset`."""
    try:
        return decode_record(data).physical_offset == physical_offset
    except RecordError:
        return False
