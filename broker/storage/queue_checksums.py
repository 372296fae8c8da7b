"""The checksums of ConsumeQueue files: one CRC-32 for each block of entries.

They are computed from the entries in memory, and saved in checkpoints. So they need no write or sync of their own, each
checkpoint describes exactly the entries that it relies on, and the files keep the layout that every release reads.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from broker.storage.queue_state import QueueState
from broker.storage.records import UNIT_BYTES
from quorate._native import crc32

BLOCK_UNITS_MAX: Final = 500
"""A read of one entry then takes 10 kB, and a million messages add 8 kB to a checkpoint."""
_CRC_BYTES: Final = 4


class QueueChecksums:
    """Maintains `QueueState.checksums`. A queue's first and last block may be partial, and none spans two files."""

    def __init__(self, file_units: int) -> None:
        self._block = next(count for count in range(BLOCK_UNITS_MAX, 0, -1) if not file_units % count)

    def span(self, queue: QueueState, start: int, end: int) -> tuple[int, int]:
        """Widen the offsets [start, end) to whole blocks, where they have checksums."""
        if start > queue.checksums_from:
            start = max(queue.checksums_from, start - start % self._block)
        return start, min(queue.tail_offset, end + -end % self._block) if end > queue.checksums_from else end

    def _blocks(self, queue: QueueState, start: int, units: bytes) -> Iterator[tuple[int, slice, memoryview]]:
        """Split the entries from offset `start` on. Yield each part's offset, place in the checksums, and bytes."""
        view, block = memoryview(units), self._block
        low, end = max(start, queue.checksums_from), start + len(units) // UNIT_BYTES
        at = (low // block - queue.checksums_from // block) * _CRC_BYTES
        while low < end:
            high = low - low % block + block
            yield low, slice(at, at + _CRC_BYTES), view[(low - start) * UNIT_BYTES : (high - start) * UNIT_BYTES]
            low, at = high, at + _CRC_BYTES

    def mismatches(self, queue: QueueState, start: int, units: bytes) -> list[range]:
        """Return the offsets of each corrupt block among the whole blocks `units`, which begin at offset `start`."""
        return [
            range(offset, offset + len(part) // UNIT_BYTES)
            for offset, place, part in self._blocks(queue, start, units)
            if crc32(part) != int.from_bytes(queue.checksums[place])
        ]

    def append(self, queue: QueueState, units: bytes) -> None:
        """Cover the entries that have been written at `queue.tail_offset`."""
        if queue.min_offset >= queue.tail_offset:  # the file need not have the earlier entries any more
            queue.checksums_from, queue.checksums = queue.tail_offset, bytearray()
        for _offset, place, part in self._blocks(queue, queue.tail_offset, units):
            queue.checksums[place] = crc32(part, int.from_bytes(queue.checksums[place])).to_bytes(_CRC_BYTES)

    def replace(self, queue: QueueState, start: int, units: bytes) -> None:
        """Compute the checksums of the whole blocks `units` anew."""
        for _offset, place, part in self._blocks(queue, start, units):
            queue.checksums[place] = crc32(part).to_bytes(_CRC_BYTES)

    def prepend(self, queue: QueueState, start: int, units: bytes) -> None:
        """Cover the entries from offset `start` on. `units` reaches to the end of the first block so far."""
        queue.checksums[:0] = bytes((queue.checksums_from // self._block - start // self._block) * _CRC_BYTES)
        queue.checksums_from = start
        self.replace(queue, start, units)

    def drop_below(self, queue: QueueState, minimum: int) -> None:
        """Forget the blocks that have only offsets below `minimum`."""
        first = min(minimum, queue.tail_offset) // self._block
        if (count := first - queue.checksums_from // self._block) > 0:
            del queue.checksums[: count * _CRC_BYTES]
            queue.checksums_from = first * self._block
