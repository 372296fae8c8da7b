"""RocketMQ's 18 default delay levels, and the replicated table of each level's delivery progress."""

from __future__ import annotations

from typing import Final

from broker.state.table import Operation, PendingTable
from quorate.runtime.delay_levels import DELAY_LEVELS_TEXT, parse_levels

DELAYS_MS: Final = parse_levels(DELAY_LEVELS_TEXT)
"""The delays of RocketMQ's default delay levels. SCHEDULE_TOPIC has one queue for each.

Messages with any other delay are stored as timer messages (see `due_times.py`).
"""
MAX_LEVEL: Final = len(DELAYS_MS)


def due_ms(level: int, store_ms: int) -> int:
    """Return the wall-clock time at which a message with delay level `level`, stored at `store_ms`, is due."""
    return store_ms + DELAYS_MS[min(max(level, 1), MAX_LEVEL) - 1]


class DelayProgress(PendingTable[int, int]):
    """Replicated table that maps each delay level to the queue offset of its next message to deliver."""

    __slots__ = ()

    @property
    def levels(self) -> dict[int, int]:
        """Return each delay level's committed progress: the queue offset of its next message to deliver.

        The result is sorted by level, and omits levels that have never delivered a message.
        """
        return dict(sorted(self.committed.items()))

    def next_offset(self, level: int) -> int:
        value = self.get_pending(level)
        return value if value is not None else 0

    def operations(self) -> dict[str, Operation]:
        """Return the handler of the log operation that records a delay level's delivery progress.

        The operation is logged as ["delay", level, queue offset of the next message to deliver].
        """
        return {
            "delay": Operation(
                stage=self.stage,
                apply=lambda _term, level, _next_offset: self.apply(level),
                discard=lambda level, _next_offset: self.discard(level),
            )
        }

    def snapshot(self) -> list[list[int]]:
        return [[level, offset] for level, offset in self.levels.items()]

    def restore(self, snapshot: list[list[int]] | None) -> None:
        self.committed = {row[0]: row[1] for row in snapshot or ()}
        self._pending.clear()
