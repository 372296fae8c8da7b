"""Records on the leader when each consumer offset last changed, and how fast it advances.

Delivery counters cannot tell whether a consumer keeps up, because consumers prefetch messages and filters skip them.
The history is not replicated, so a new leader starts without one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import filterfalse
from typing import Final

import msgspec

BUCKET_S: Final = 30.0
"""Progress is summed in buckets of this length. A rate covers the current bucket and the one before it."""
SHORTEST_WINDOW_S: Final = 10.0
"""No rate is known for a shorter time than this, because clients commit their offsets only every few seconds."""
QUEUES_MAX: Final = 100_000
"""After this many offsets have been added, the history starts again as with a new leader."""


class QueueHistory(msgspec.Struct, gc=False):
    """The recent changes of one consumer group's offset in one queue."""

    changed_at: float
    is_pop: bool = False
    """Whether the last change came from a POP consumer."""
    current: int = 0
    """The distance that the offset advanced in the bucket that contains `changed_at`."""
    previous: int = 0
    """The distance that it advanced in the bucket before that one."""

    def advanced(self, now: float) -> int:
        """Return the distance that the offset advanced in the bucket that contains `now` and in the one before."""
        passed = now // BUCKET_S - self.changed_at // BUCKET_S
        return self.current + self.previous if passed == 0 else self.current if passed == 1 else 0


class OffsetHistory:
    """Holds a `QueueHistory` for each offset that has changed since this node became the leader."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._groups: dict[str, dict[str, dict[int, QueueHistory]]] = {}
        self._added = 0
        self.since: float | None = None
        """The monotonic time at which the history began, or None if this node is not the leader."""

    def set_leading(self, is_leading: bool) -> None:
        """Start or stop recording, after a change of the node's role."""
        if not is_leading:
            self.since, self._added = None, 0
            self._groups.clear()
        elif self.since is None:
            self.since = self._monotonic()

    def note(self, group: str, topic: str, queue_id: int, distance: int, is_pop: bool) -> None:
        """Record that a committed offset has moved by `distance`, which is negative after a reset to the past."""
        if self.since is None:
            return
        now = self._monotonic()
        if self._added >= QUEUES_MAX:
            self.since, self._added = now, 0
            self._groups.clear()
        queues = self._groups.setdefault(group, {}).setdefault(topic, {})
        queue = queues.get(queue_id)
        if queue is None:
            queue = queues[queue_id] = QueueHistory(now)
            self._added += 1
        passed = now // BUCKET_S - queue.changed_at // BUCKET_S
        if passed:
            queue.previous, queue.current = queue.current if passed == 1 else 0, 0
        queue.current += max(0, distance)
        queue.changed_at, queue.is_pop = now, is_pop

    def note_reset(self, group: str, topic: str, queue_id: int) -> None:
        """Discard a queue's recent progress after a reset, so that skipped messages do not count as consumed."""
        if (queue := self.of_topic(group, topic).get(queue_id)) is not None:
            queue.current = queue.previous = 0

    def of_topic(self, group: str, topic: str) -> Mapping[int, QueueHistory]:
        """Return the histories of a group's offsets in a topic, by queue id."""
        return self._groups.get(group, {}).get(topic, {})

    def window_s(self, now: float, consuming_since: float | None = None) -> float | None:
        """Return the seconds that `QueueHistory.advanced` covers, or None if they are too few for a rate.

        `consuming_since` is the monotonic time at which the group's first current member joined, if it has members.
        """
        if self.since is None:
            return None
        seconds = min(BUCKET_S + now % BUCKET_S, now - max(self.since, consuming_since or self.since))
        return seconds if seconds >= SHORTEST_WINDOW_S else None

    def forget_topic(self, *names: str) -> list[dict[int, QueueHistory]]:
        """Remove the histories of these topics, and return them, so that the caller can free them in steps."""
        gone = set(names)
        readers = filterfalse(gone.isdisjoint, self._groups.values())
        return [topics.pop(topic) for topics in readers for topic in gone.intersection(topics)]

    def forget_group(self, group: str) -> None:
        self._groups.pop(group, None)
