"""The replicated table of "fences". A fence is the log position at which a topic was deleted.

Delayed, timer, retry and half messages wait in system topics until they are delivered to their real topic. That topic
may be deleted and recreated meanwhile. A message stored before the fence is then not delivered to the new topic.

A fence is logged as a separate operation, so that `topic_del` entries in older logs replay unchanged.

A second such table records purges. They drop the same messages, except for the half messages of open transactions.
There, a position is negated once the consumer group that owns the topic has been deleted.
A third has store times instead of positions: those before which topics were purged.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from broker.state.table import Operation, PendingTable

FENCES_MAX: Final = 10_000
"""How many deleted topics are remembered at least. The fence of an existing topic is never forgotten."""


class TopicFences(PendingTable[str, int]):
    """Maps each deleted topic's name to the log position of its latest deletion. The oldest deletion comes first."""

    __slots__ = ("_operation", "_topics")

    def __init__(self, operation: str, topics: Collection[str]) -> None:
        """`topics` are those that exist."""
        super().__init__()
        self._operation = operation
        self._topics = topics

    def is_fenced(self, topic: bytes, position: int) -> bool:
        """Return whether `topic` was deleted after the message at log `position` was stored."""
        return position < abs(self.get_pending(topic.decode(errors="replace")) or 0)

    def operations(self) -> dict[str, Operation]:
        """Return the handler of the operation that records a topic and a log position."""
        return {
            self._operation: Operation(
                stage=self.stage,
                apply=lambda _term, topic, _position: self._apply_fence(topic),
                discard=lambda topic, _position: self.discard(topic),
            )
        }

    def _apply_fence(self, topic: str) -> None:
        self.committed.pop(topic, None)  # so that it becomes the newest
        self.apply(topic)
        while len(self.committed) > FENCES_MAX + len(self._topics):
            position = self.committed.pop(oldest := next(iter(self.committed)))
            if oldest in self._topics:
                self.committed[oldest] = position

    def snapshot(self) -> dict[str, int]:
        return dict(self.committed)

    def restore(self, snapshot: dict[str, int] | None) -> None:
        self.committed = dict(snapshot or {})
        self._pending.clear()
