"""The replicated table of floors. A queue's floor is the offset below which its messages are hidden.

Purges, moves, a topic's own retention time and the progress of a work queue raise floors. The messages may stay in the
log, from which a new node rebuilds its queues, so the floors must be replicated.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from broker.state.table import Operation

if TYPE_CHECKING:
    from broker.storage.consume_queue import QueueTable


class TopicFloors:
    """Keeps `QueueTable.floors`, and remembers how far each queue has been purged. Only existing topics have a row."""

    def __init__(self, queues: QueueTable) -> None:
        self._queues = queues
        self._purged: dict[str, dict[int, int]] = {}
        self._pending: Counter[str] = Counter()
        self.on_rising: list[Callable[[str], None]] = []
        self.on_raised: list[Callable[[], None]] = []

    def is_pending(self, topic: str) -> bool:
        """Return whether an uncommitted entry raises a floor of the topic."""
        return topic in self._pending

    def purged_to(self, topic: str, queue_id: int) -> int:
        """Return the offset below which hidden messages do not count as expired: purged, finished or moved ones."""
        return self._purged[topic].get(queue_id, 0) if topic in self._purged else 0

    def operations(self) -> dict[str, Operation]:
        """["topic_floor", topic, [[queue id, offset]], whether it is a purge] raises floors. It never lowers one."""
        return {
            "topic_floor": Operation(
                lambda topic, *_: self._pending.update([topic]), self._raise, self._end, self._raised
            ),
            "topic_del": Operation(apply=self._forget),
        }

    def _end(self, topic: str, *_arguments: Any) -> None:
        self._pending[topic] -= 1
        if self._pending[topic] <= 0:
            del self._pending[topic]

    def _raise(self, _term: int, topic: str, rows: list[list[int]], is_purge: bool) -> None:
        self._end(topic)
        for listener in self.on_rising:
            listener(topic)
        for table in (self._queues.floors, self._purged) if is_purge else (self._queues.floors,):
            floors = table.setdefault(topic, {})
            for queue_id, offset in rows:
                floors[queue_id] = max(offset, floors.get(queue_id, 0))
        self._queues.floors_changed([topic])

    def _raised(self, *_arguments: Any) -> None:
        for listener in self.on_raised:
            listener()

    def _forget(self, _term: int, topic: str, _wall_ms: int) -> None:
        self._queues.floors.pop(topic, None)
        self._purged.pop(topic, None)

    def snapshot(self) -> list[list[Any]]:
        return [
            [topic, sorted(floors.items()), sorted(self._purged.get(topic, {}).items())]
            for topic, floors in sorted(self._queues.floors.items())
        ]

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self._pending.clear()
        self._queues.floors = {topic: dict(floors) for topic, floors, _purged in snapshot or ()}
        self._purged = {topic: dict(purged) for topic, _floors, purged in snapshot or () if purged}
