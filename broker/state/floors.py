"""The replicated tables of floors and pins. A queue's floor is the offset below which its messages are hidden.

Purges, limits and the progress of a work queue raise floors (`broker.retention`). The messages may stay in the log,
from which a new node rebuilds its queues, so floors are replicated. A hidden message never becomes visible again.

A *pinned* message stays visible below the floor. Its pin holds its ConsumeQueue entry, so the queue has no holes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from broker.state.table import LazyRows, Operation
from quorate.runtime.collector import uncollected

if TYPE_CHECKING:
    from broker.storage.consume_queue import QueueTable

FLOORS_PER_ENTRY: Final = 2_048
"""More floors are logged in several entries, because each member applies an entry in one step."""


def floor_operation(
    topic: str, floors: Mapping[int, int], *, is_purge: bool, pins: Sequence[list[Any]] = ()
) -> tuple[Any, ...]:
    """Return the log operation that raises a topic's floors, which are given by queue id."""
    with uncollected():
        operation = "topic_floor", topic, list(map(list, floors.items())), is_purge
    return (*operation, pins) if pins else operation  # members of earlier releases accept no pins


class TopicFloors:
    """Keeps `QueueTable.floors`, and remembers how far each queue has been purged. Only existing topics have a row."""

    def __init__(self, queues: QueueTable) -> None:
        self._queues = queues
        self._purged: dict[str, dict[int, int]] = {}
        self.on_rising: list[Callable[[str, list[int], bool], None]] = []
        """Called as (topic, queue ids, whether it is a purge) before floors rise."""
        self.on_raised: list[Callable[[], None]] = []

    def purged_to(self, topic: str, queue_id: int) -> int:
        """Return the offset below which hidden messages do not count as expired: purged, finished or moved ones."""
        return self._purged[topic].get(queue_id, 0) if topic in self._purged else 0

    def operations(self) -> dict[str, Operation]:
        """["topic_floor", topic, [[queue id, offset]], whether it is a purge, pins] raises floors.

        It never lowers one. The pins are optional (see `Pins`).
        """
        return {
            "topic_floor": Operation(apply=self._raise, applied=self._raised),
            "topic_del": Operation(apply=self._forget),
        }

    def _raise(self, _term: int, topic: str, rows: list[list[int]], is_purge: bool, *_pins: Any) -> None:
        queue_ids = [row[0] for row in rows]
        for listener in self.on_rising:
            listener(topic, queue_ids, is_purge)
        for table in (self._queues.floors, self._purged) if is_purge else (self._queues.floors,):
            old = table.get(topic, {})  # a snapshot may share it
            table[topic] = old | {at: offset for at, offset in rows if offset >= old.get(at, 0)}
        self._queues.floors_raised(topic, queue_ids)

    def _raised(self, *_arguments: Any) -> None:
        for listener in self.on_raised:
            listener()

    def _forget(self, _term: int, topic: str, _wall_ms: int) -> None:
        self._queues.floors.pop(topic, None)
        self._purged.pop(topic, None)

    def snapshot(self) -> LazyRows:
        floors, purged = self._queues.floors.copy(), self._purged.copy()
        rows = ([topic, sorted(floors[topic].items()), sorted(purged.get(topic, {}).items())] for topic in floors)
        return LazyRows(len(floors), rows)

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self._queues.floors = {topic: dict(floors) for topic, floors, _purged in snapshot or ()}
        self._purged = {topic: dict(purged) for topic, _floors, purged in snapshot or () if purged}


class Pins:
    """Keeps `QueueTable.pins`, and knows whether compaction is enabled. It must apply a floor before `TopicFloors`."""

    def __init__(self, queues: QueueTable) -> None:
        self._queues = queues
        self.is_enabled = False
        self.count = 0

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of this table's log operations.

        - ["compaction"] allows pins, and lets each member compact. It is logged once no member is too old for both.
        - "topic_floor" replaces the pins below its offsets with its own, each [queue id, offset, ConsumeQueue entry].
        """
        return {
            "compaction": Operation(apply=lambda _term: setattr(self, "is_enabled", True)),
            "topic_floor": Operation(apply=self._replace),
            "topic_del": Operation(apply=lambda _term, topic, _wall_ms: self._put(topic, [])),
        }

    def _replace(self, _term: int, topic: str, rows: list[list[int]], _is_purge: bool, pins: Any = ()) -> None:
        old, floor = self._queues.pins.get(topic, {}), self._queues.floor
        floors = {row[0]: row[1] for row in rows} if old else {}
        kept = [pin for pin in self._rows(old) if pin[1] >= floors.get(pin[0], 0)]
        # A purge may have come between the leader's choice and this entry.
        kept += [pin for pin in pins if pin[1] >= floor(topic, pin[0]) or pin[1] in old.get(pin[0], ())]
        self._put(topic, kept)

    @staticmethod
    def _rows(queues: dict[int, dict[int, bytes]]) -> list[list[Any]]:
        return [[queue_id, offset, unit] for queue_id, pins in queues.items() for offset, unit in pins.items()]

    def _put(self, topic: str, rows: list[list[Any]]) -> None:
        self.count -= sum(map(len, self._queues.pins.pop(topic, {}).values()))
        for queue_id, offset, unit in sorted(rows):
            self._queues.pins.setdefault(topic, {}).setdefault(queue_id, {})[offset] = unit
        self.count += sum(map(len, self._queues.pins.get(topic, {}).values()))

    def snapshot(self) -> LazyRows | None:
        rows = LazyRows.of(self._queues.pins, lambda topic, queues: [topic, self._rows(queues)])
        return rows if self.is_enabled else None

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self._queues.pins, self.count, self.is_enabled = {}, 0, snapshot is not None
        for topic, rows in snapshot or ():
            self._put(topic, rows)


class KeepNeeded:
    """Knows whether the Raft group was formed with the default that a filling disk deletes no needed message."""

    def __init__(self) -> None:
        self.is_set = False

    def operations(self) -> dict[str, Operation]:
        """["keep_needed"] is the first operation of such a group."""
        return {"keep_needed": Operation(apply=lambda _term: self.restore(True))}

    def snapshot(self) -> bool | None:
        return self.is_set or None

    def restore(self, snapshot: bool | None) -> None:
        self.is_set = bool(snapshot)
