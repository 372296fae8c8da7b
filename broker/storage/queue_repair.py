"""Rebuilds unreadable ConsumeQueue files from the log while the node keeps serving.

If a file is corrupt, unreadable, missing or truncated, the read fails and the file is renamed. The repair keeps the
index entries that are intact. It recovers the rest by scanning the log, where every message record names its queue
and offset. If the process exits before the repair, the next startup rebuilds all queues.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final, Protocol

import trio

from broker.errors import TRANSIENT_ERRNOS, InvariantBroken
from broker.storage.queue_checksums import QueueChecksums
from broker.storage.queue_state import QueueState
from broker.storage.records import (
    HEAD_BYTES,
    MAGIC_V1,
    MAGIC_V2,
    UNIT,
    UNIT_BYTES,
    PropertyFacts,
    RecordError,
    decode_record,
)
from dledger.store.retained import Range
from quorate.runtime.env import Files
from quorate.runtime.fd_cache import UNREADABLE

BLOCKS: Final = (1 << 20, 4096)
"""Read sizes in bytes for scanning the log.

The smaller size is tried when a large read fails, for example at the end of a log segment.
"""
_PAGE: Final = 4096
_ASIDE: Final = ".lost"
_MAGIC = MAGIC_V1.to_bytes(4, "big")[:3]
_head = struct.Struct(">III i4x qq")
"""Size, magic, body crc, queue id, queue offset, physical offset."""


class Log(Protocol):
    """The interface through which a repair reads committed bytes from the Raft log."""

    @property
    def is_serving(self) -> bool: ...

    @property
    def first_position(self) -> int: ...

    @property
    def log_position(self) -> int: ...

    @property
    def committed_position(self) -> int: ...

    async def read_cold(self, physical_offset: int, nbytes: int) -> bytes | None:
        """Read from the log in a thread. Return None if the bytes are unavailable."""

    def is_intact(self, positions: Iterable[int]) -> bool:
        """Return whether the entries at these positions match their checksums."""

    async def read_retained(self, position: int, end: int) -> tuple[list[Range], int] | None:
        """Return the next messages that compaction has kept, and the position at which to continue."""

    def count_retained(self, start: int, end: int) -> int: ...


class UnitsLost(OSError):
    """Raised when part of a queue's index is unreadable and its file must be rebuilt."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.EIO, "units are unreadable and are being rebuilt from the log; retry later", path)


def is_transient(error: OSError) -> bool:
    """Return whether reading a queue may succeed later: it is being rebuilt, or a resource has run out."""
    return isinstance(error, UnitsLost) or error.errno in TRANSIENT_ERRNOS


FindUnit = Callable[[QueueState, int], tuple[int, int, int]]
"""A function `f(queue, offset)` that returns a ConsumeQueue entry as (log position, message size, tags code).

It raises UnitsLost if the entry is unreadable.
"""
Visitor = Callable[[bytes, int, int, int], None]
"""A function `f(data, at, queue_id, queue_offset)` that is called for the message record starting at `data[at]`."""


async def read_records(log: Log, start: int, end: int, visit: Visitor) -> bool:
    """Call `visit` for every message between the log positions `start` and `end`. Return False if part of that range
    cannot be read right now."""
    while start < min(end, log.log_position):
        if (found := await log.read_retained(start, end)) is None or start < log.first_position:
            return False
        ranges, start = found
        for position, record in ranges:
            _visit_records(bytes(record), position, visit)
    held, base, position = b"", start, start
    while position < end:
        for block in BLOCKS:
            stop = min(end, position - position % block + block)
            data = await log.read_cold(position, stop - position)
            if data is not None:
                break
        else:
            return False
        if not log.is_intact(range(position, stop, HEAD_BYTES)):  # or a wrong tag would outlast the repair of the log
            return False
        held += data
        position = stop
        taken = _visit_records(held, base, visit)
        held, base = held[taken:], base + taken
    return True


def _visit_records(data: bytes, base: int, visit: Visitor) -> int:
    """Call `visit` for each complete message record in `data`. Return the number of bytes consumed."""
    at = 0
    while True:
        # Skip the framing between entries. A real record contains its own position.
        found = data.find(_MAGIC, at + 4)
        if found < 0:
            return max(at, len(data) - HEAD_BYTES)
        at = found - 4
        if len(data) - at < HEAD_BYTES:
            return at
        size, magic, _crc, queue_id, queue_offset, physical_offset = _head.unpack_from(data, at)
        if magic not in (MAGIC_V1, MAGIC_V2) or physical_offset != base + at or size < HEAD_BYTES:
            at += 1
            continue
        if at + size > len(data):
            return at
        visit(data, at, queue_id, queue_offset)
        at += size


class LostFiles:
    """Tracks damaged ConsumeQueue files, and rebuilds them from the log."""

    def __init__(self, files: Files, file_bytes: int, checksums: QueueChecksums) -> None:
        self.floor_of: Callable[[str, int], int] = lambda _topic, _queue_id: 0
        self._files = files
        self._file_bytes = file_bytes
        self._checksums = checksums
        self._lost: dict[str, tuple[QueueState, int]] = {}
        self._is_repairing = False
        self.losses = 0
        """How many files have been found damaged so far."""

    def __bool__(self) -> bool:
        return bool(self._lost)

    def has(self, queue: QueueState) -> bool:
        """Return whether a file of the queue awaits repair. If so, nothing may be written to the queue's files."""
        return any(lost is queue for lost, _first in self._lost.values())

    def forget(self) -> None:
        self._lost.clear()

    def lose(self, queue: QueueState, first_byte: int, path: str) -> UnitsLost:
        """Schedule the unreadable file at `path` for repair, and rename it. Return the error to raise.

        `first_byte` is the byte offset in the queue's index at which the file begins.
        """
        if path not in self._lost:
            self._lost[path] = queue, first_byte
            self.losses += 1
            with suppress(OSError):  # if it is missing or the disk rejects writes, it stays as it is
                self._files.rename(path, f"{path}{_ASIDE}")
        return UnitsLost(path)

    async def repair(self, unit: FindUnit, log: Log, run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Rebuild the damaged ConsumeQueue files from the log. Skips a file if its messages cannot be read right now.

        `unit(queue, offset)` looks up an existing ConsumeQueue entry. Raises OSError. Raises InvariantBroken if the log
        lacks a message, in which case the next startup rebuilds all queues.
        """
        if self._is_repairing:
            await trio.lowlevel.checkpoint()
            return
        self._is_repairing = True
        facts = PropertyFacts()
        try:
            for path, (queue, first_byte) in list(self._lost.items()):
                if queue.gone or await self._repair_file(unit, facts, log, queue, first_byte, path, run_in_thread):
                    self._lost.pop(path, None)
                    with suppress(FileNotFoundError):
                        self._files.unlink(f"{path}{_ASIDE}")
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS:
                raise
        finally:
            self._is_repairing = False

    async def _repair_file(
        self,
        unit: FindUnit,
        facts: PropertyFacts,
        log: Log,
        queue: QueueState,
        first_byte: int,
        path: str,
        run_in_thread: Callable[..., Awaitable[Any]],
    ) -> bool:
        first = first_byte // UNIT_BYTES
        count = min(queue.tail_offset - first, self._file_bytes // UNIT_BYTES)
        content, missing = await self._salvage(f"{path}{_ASIDE}", count * UNIT_BYTES)
        for block in self._checksums.mismatches(queue, first, bytes(content)):
            missing.update(range(block.start - first, block.stop - first))

        def position_of(offset: int) -> int | None:
            """Return the physical offset of the message at a queue offset, or None if it is unknown."""
            if not queue.min_offset <= offset < queue.max_offset:
                return None
            if 0 <= offset - first < count:
                if offset - first in missing:
                    return None
                found: int = UNIT.unpack_from(content, (offset - first) * UNIT_BYTES)[0]
                return found
            try:
                return unit(queue, offset)[0]
            except UnitsLost:
                return None

        wanted = [first + number for number in sorted(missing) if first + number >= queue.min_offset]
        if wanted:
            start = max(position_of(wanted[0] - 1) or 0, log.first_position)
            stop = position_of(wanted[-1] + 1) or log.committed_position
            units = await self._units_of(facts, log, queue, range(wanted[0], wanted[-1] + 1), start, stop)
            if units is None or queue.gone or not log.is_serving:  # a closed log reports all positions as 0
                return queue.gone
            # The minimum offset may not reflect the latest trim yet. Zeroed units sort before any position.
            is_trimmed = log.first_position >= max(start, 1)
            first_kept = min(units, default=wanted[-1] + 1) if is_trimmed else wanted[0]
            first_kept = max(first_kept, self.floor_of(queue.topic, queue.queue_id))  # hidden ones may be gone
            for offset in wanted:
                if offset >= first_kept and offset not in units:
                    raise InvariantBroken(f"{queue!r} lost the unit at {offset}, and the log has no such message")
                at = (offset - first) * UNIT_BYTES
                content[at : at + UNIT_BYTES] = units[offset] if offset >= first_kept else bytes(UNIT_BYTES)
        await self._write(queue, path, content, run_in_thread)
        self._checksums.replace(queue, first, bytes(content))  # the entries of deleted messages may differ now
        return True

    async def _salvage(self, path: str, nbytes: int) -> tuple[bytearray, set[int]]:
        """Read what is still readable of a damaged queue file.

        Returns the file's content, and the indexes of the ConsumeQueue entries in it that could not be read.
        """
        content = bytearray(nbytes)
        missing: set[int] = set()
        file = self._files.open(path) if self._files.exists(path) else None
        for offset in range(0, nbytes, _PAGE):
            data = b""
            if file is not None:
                try:
                    data = await file.pread_in_thread(min(_PAGE, nbytes - offset), offset)
                except OSError as error:
                    if error.errno not in UNREADABLE:
                        raise
            content[offset : offset + len(data)] = data
            lacks = offset + len(data), min(offset + _PAGE, nbytes)
            if lacks[0] < lacks[1]:
                missing.update(range(lacks[0] // UNIT_BYTES, (lacks[1] - 1) // UNIT_BYTES + 1))
        if file is not None:
            file.close()
        return content, missing

    async def _write(
        self, queue: QueueState, path: str, content: bytearray, run_in_thread: Callable[..., Awaitable[Any]]
    ) -> None:
        """Write and sync a temporary file, then rename it to `path`. Stop if the queue's topic has been deleted."""
        if queue.gone:
            return
        self._files.make_dirs(path.rpartition("/")[0])
        file = self._files.open(f"{path}.new", create=True)
        try:
            file.truncate(0)
            await run_in_thread(file.pwrite, content, 0)
            await file.sync()
        finally:
            file.close()
        if not queue.gone:
            self._files.rename(f"{path}.new", path)

    @staticmethod
    async def _units_of(
        facts: PropertyFacts, log: Log, queue: QueueState, offsets: range, start: int, stop: int
    ) -> dict[int, bytes] | None:
        """Rebuild the ConsumeQueue entries for the queue offsets `offsets`, by scanning the log from `start` to `stop`.

        Returns {queue offset: encoded entry}, or None if that part of the log is unreadable.
        """
        units: dict[int, bytes] = {}

        def visit(data: bytes, at: int, queue_id: int, queue_offset: int) -> None:
            if queue_id != queue.queue_id or queue_offset not in offsets:
                return
            with suppress(RecordError):
                record = decode_record(data, at)
                if record.topic == queue.topic_bytes:
                    code = facts.tags_code_of(record.topic, queue_id, record.properties, record.store_timestamp)
                    # The later one wins: the topic may have been deleted and created again.
                    units[queue_offset] = UNIT.pack(record.physical_offset, record.size, code)

        return units if await read_records(log, start, stop, visit) else None
