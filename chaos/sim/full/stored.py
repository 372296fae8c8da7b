"""Records the true size and position of every stored message, and classifies messages by who still needs them."""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Container, Iterator, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from broker.retention.hiding import SYSTEM_TOPICS
from broker.state.machine import BrokerState
from broker.state.pop_batches import offsets_of
from broker.state.topics import dlq_topic, owner_of, retry_topic
from broker.storage.queue_repair import UnitsLost
from broker.storage.records import UNIT

SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC = SYSTEM_TOPICS
DLQ_TOPIC_PREFIX: Final = dlq_topic("")
QueueKey = tuple[str, int]


class Kind(IntEnum):
    """The kinds of visible message, in the order in which they give way when space runs out."""

    FINISHED = 0
    ORDINARY = 1
    LONG_LIVED = 2
    NEEDED = 3

    def __str__(self) -> str:
        return self.name.lower().replace("_", "-")


class Need(NamedTuple):
    """The kinds of a queue's messages: `below` before the offset `bound`, and `above` from there on."""

    bound: int
    below: Kind
    above: Kind = Kind.NEEDED
    in_flight: frozenset[int] = frozenset()
    """These offsets are needed on either side."""

    def kind_of(self, offset: int) -> Kind:
        return Kind.NEEDED if offset in self.in_flight else self.below if offset < self.bound else self.above


class StoredQueue:
    """All messages that a queue has ever had, by offset, and which of them are still visible."""

    def __init__(self) -> None:
        self.positions: list[int] = []
        self._totals = [0]
        self.low = 0
        self.pinned: list[int] = []
        """The visible offsets below `low`."""

    def extend(self, end: int, units: bytes) -> None:
        """Add those of the ConsumeQueue entries before the offset `end` that are new."""
        new = max(0, end - len(self.positions))
        for position, size, _ in UNIT.iter_unpack(units[len(units) - new * UNIT.size :]):
            self.positions.append(position)
            self._totals.append(self._totals[-1] + size)

    def size(self, offset: int) -> int:
        return self._totals[offset + 1] - self._totals[offset]

    def is_visible(self, offset: int) -> bool:
        return self.low <= offset < len(self.positions) or offset in self.pinned

    @property
    def visible_bytes(self) -> int:
        return self._totals[-1] - self._totals[self.low] + sum(map(self.size, self.pinned))

    def parts_before(self, position: int, need: Need) -> Iterator[tuple[Kind, int, int]]:
        """Yield the kind, number and bytes of the visible messages before a position, in parts that add up."""
        end = max(self.low, bisect_left(self.positions, position))
        middle = min(max(self.low, need.bound), end)
        yield need.below, middle - self.low, self._totals[middle] - self._totals[self.low]
        yield need.above, end - middle, self._totals[end] - self._totals[middle]
        for offset in need.in_flight:
            if self.low <= offset < end:
                yield need.below if offset < middle else need.above, -1, -self.size(offset)
                yield Kind.NEEDED, 1, self.size(offset)
        for offset in self.pinned:
            if self.positions[offset] < position:
                yield need.kind_of(offset), 1, self.size(offset)

    def remaining(self, floor: int, pins: Container[int], trimmed_to: int) -> tuple[int, list[int]]:
        """Return `low` and `pinned` as a floor with its pins, and a trim, leave them."""
        low = max(self.low, min(floor, len(self.positions)), bisect_left(self.positions, trimmed_to))
        passed = (*self.pinned, *range(self.low, low))
        return low, [each for each in passed if each in pins and self.positions[each] >= trimmed_to]

    def hide(self, low: int, pinned: list[int]) -> list[int]:
        """Apply a result of `remaining`, and return the offsets that this deletes."""
        gone = [each for each in (*self.pinned, *range(self.low, low)) if each not in pinned]
        self.low, self.pinned = low, pinned
        return gone


def need_of(state: BrokerState, stored: Mapping[QueueKey, StoredQueue], topic: str, queue_id: int) -> Need:
    """Classify a queue's messages from the replicated offsets and pops, without the broker's own search for holds."""
    if topic == SCHEDULE_TOPIC:
        return Need(state.delay.get(queue_id + 1) or 0, Kind.FINISHED)
    if topic == TIMER_TOPIC:
        try:
            return Need(state.timers.oldest_offset(state.queues), Kind.FINISHED)
        except UnitsLost:  # a fault has damaged the queue, so only the logged start shows which were delivered
            return Need(state.timers.begin[0], Kind.FINISHED)
    if topic == HALF_TOPIC:
        undecided = frozenset(map(state.transactions.copy_of, state.transactions.checks))
        return Need(state.transactions.frontier, Kind.FINISHED, in_flight=undecided)
    in_flight = frozenset(
        offset
        for group in state.offsets.groups_of(topic)
        for key, batch in state.tables.pop.of_topic(group, topic)
        if key.queue_id == queue_id
        for offset in offsets_of(key.start, batch.bits)
    )
    if (owner := owner_of(topic)) is not None:
        bound = state.offsets.query(owner, topic, queue_id) or 0
        is_held, letters = _is_holder(state, owner), stored.get((dlq_topic(owner), 0))
        if topic == retry_topic(owner) and letters is not None and letters.low < len(letters.positions):
            in_flight |= set(state.queues.pinned(topic, queue_id))  # these copies show that letters were resent
        return Need(bound, Kind.FINISHED, Kind.NEEDED if is_held else Kind.ORDINARY, in_flight)
    if topic.startswith(DLQ_TOPIC_PREFIX):  # a resent or dismissed letter is purged
        group = topic.removeprefix(DLQ_TOPIC_PREFIX)
        is_held = state.groups.get(group) is not None and _is_holder(state, group)
        purged = state.tables.floors.purged_to(topic, queue_id)
        return Need(purged, Kind.FINISHED, Kind.NEEDED if is_held else Kind.ORDINARY, in_flight)
    attributes = state.topics.attributes_of(topic)
    kind = Kind.LONG_LIVED if hours_of(state, topic) > state.config.group.retention_hours else Kind.ORDINARY
    if not _is_held(state, topic):
        ordered = (
            window.next_offset for key, window in state.tables.pop_order.windows() if key[1:] == (topic, queue_id)
        )
        return Need(min(ordered, default=sys.maxsize), kind, in_flight=in_flight)
    groups = (group for group in state.offsets.groups_of(topic) if state.groups.get(group) is not None)
    bound = min((state.offsets.query(group, topic, queue_id) or 0 for group in groups), default=0)
    return Need(bound, Kind.FINISHED if attributes.get("work.queue") == "true" else kind, in_flight=in_flight)


def hours_of(state: BrokerState, topic: str) -> float:
    """Return a topic's retention time."""
    hours = float(state.topics.attributes_of(topic).get("reserve.time", -1))
    return hours if hours > 0 else state.config.group.retention_hours


def _is_held(state: BrokerState, topic: str) -> bool:
    attributes = state.topics.attributes_of(topic)
    return "true" in (attributes.get("work.queue"), attributes.get("hold.unread"))


def _is_holder(state: BrokerState, group: str) -> bool:
    return any(_is_held(state, topic) for topic in state.offsets.topics_of(group))
