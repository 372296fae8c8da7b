"""Describes all ConsumeQueues for a checkpoint, as they were at one moment, without holding up the event loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import trio

from broker.storage.queue_state import QueueState

DESCRIBED_AT_ONCE: Final = 1_024

_Row = tuple[int, int, int, bytes, int, bytes]
"""The minimum and maximum offset, the last position, the tail, the first offset with a checksum, and the checksums."""


class QueuesSnapshot:
    """The queues' rows of a checkpoint. Until `complete` returns, call `keep` before changing a queue's offsets.

    Writing a queue's files needs no such call: either state is valid, if the files are synced afterwards.
    """

    def __init__(self, settle: Callable[[QueueState], bool]) -> None:
        """`settle` brings a queue's minimum offset up to that moment, and returns whether the queue has shrunk."""
        self._settle = settle
        self._kept: dict[QueueState, _Row | None] = {}
        """None for a queue that is newer than the snapshot, or already in it."""
        self.bounds: list[tuple[str, int, int, int, int]] = []
        """(topic, queue id, min offset, max offset, last log position) of each queue.

        The log position lets a restarting node detect queue files that belong to a newer topic of the same name.
        """
        self.start_positions: list[int] = []
        """Each queue's `start_position`, in the order of `bounds`."""
        self.tails: list[tuple[str, int, bytes]] = []
        """(topic, queue id, encoded index entries) for the entries that are not in files."""
        self.checksums: list[tuple[str, int, int, bytes]] = []
        """(topic, queue id, first covered offset, checksums) for the entries in files."""
        self.shrunk: list[tuple[QueueState, int]] = []
        """(queue, minimum offset) of the queues that may have obsolete files once the checkpoint is saved."""

    def keep(self, queue: QueueState) -> None:
        """Raises OSError."""
        if queue not in self._kept:
            self._kept[queue] = self._row_of(queue) if queue.visible else None

    def _row_of(self, queue: QueueState) -> _Row:
        if self._settle(queue):
            self.shrunk.append((queue, queue.min_offset))
        checksums = bytes(queue.checksums) if queue.min_offset < queue.tail_offset else b""
        return queue.min_offset, queue.max_offset, queue.last_position, queue.tail, queue.checksums_from, checksums

    async def complete(self, topics: Iterable[Mapping[int, QueueState]]) -> None:
        """Add the rows of each topic's queues. Suspends only between `DESCRIBED_AT_ONCE` of them. Raises OSError."""
        queues = (each[queue_id] for each in topics for queue_id in sorted(each))
        for number, queue in enumerate(queues, 1):
            if (row := self._kept[queue] if queue in self._kept else self._row_of(queue)) is not None:
                self._add(queue, row)
            self._kept[queue] = None
            if not number % DESCRIBED_AT_ONCE:
                await trio.lowlevel.checkpoint()

    def _add(self, queue: QueueState, row: _Row) -> None:
        minimum, maximum, last_position, tail, checksums_from, checksums = row
        self.bounds.append((queue.topic, queue.queue_id, minimum, maximum, last_position))
        self.start_positions.append(queue.start_position)
        if tail:
            self.tails.append((queue.topic, queue.queue_id, tail))
        if checksums:
            self.checksums.append((queue.topic, queue.queue_id, checksums_from, checksums))
