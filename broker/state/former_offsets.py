"""The replicated record of the offsets that consumer groups had in deleted topics.

A running consumer may still use such an offset after its topic is recreated (`broker.consume.recreated_topics`). Each
group has its own rows, so that the deletions of one user cannot make another user's consumer skip messages.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from itertools import chain
from typing import Any, Final

from broker.state.table import LazyRows, Operation
from quorate._limits import TOPIC_QUEUES

FORMER_MAX: Final = 10_000
"""How many of its latest deleted topics a group remembers. Also bounds the deleted topics and groups on record."""
ROW_BYTES, QUEUE_BYTES = 300, 16
"""The estimated cost of a group's row for a topic, and of each queue up to its highest one, also in a checkpoint."""
BROADCASTS: Final = -3
"""In place of a queue id: the group's members kept their own offsets. It is the lowest id, and the first bit."""
_IDS: Final = range(BROADCASTS, TOPIC_QUEUES)
"""Only an imported offset can have another queue id."""
_NO_TOPICS: Final[Mapping[str, int]] = {}


def _bitmap_of(queue_ids: Collection[int]) -> int:
    """Unlike a sum of shifted bits, this takes linear time."""
    ids = sorted(queue_ids)
    ids = ids[bisect_left(ids, _IDS.start) : bisect_left(ids, _IDS.stop)]
    digits, one = bytearray(b"0") * (max([0, *ids[-1:]]) + 1 - BROADCASTS), ord("1")
    for queue_id in ids:
        digits[queue_id] = one  # a negative id counts from the end
    return int((digits[BROADCASTS:] + digits[:BROADCASTS])[::-1], 2)


def _bit_of(queue_id: int) -> int:
    return 1 << queue_id - BROADCASTS if queue_id in _IDS else 0


def _queue_ids_of(bitmap: int) -> list[int]:
    return [digit.start() + BROADCASTS for digit in re.finditer("1", f"{bitmap:b}"[::-1])]


def _bytes_of(bitmap: int | None) -> int:
    return 0 if bitmap is None else ROW_BYTES + QUEUE_BYTES * bitmap.bit_length()


class FormerOffsets:
    """Remembers the deleted topics that each group has read, and the queues in which it had a non-zero offset."""

    __slots__ = ("_groups", "_rows", "_topics", "nbytes")

    def __init__(self, groups: Collection[str]) -> None:
        """`groups` are those that exist."""
        self._groups = groups
        self._rows: OrderedDict[str, dict[str, int]] = OrderedDict()
        """By group and deleted topic, oldest first, a bitmap of the queues in which it has no new offset yet."""
        self._topics: dict[str, None] = {}
        """The latest deleted topics, oldest first, for the consumers that have stored no offset."""
        self.nbytes = 0

    def __bool__(self) -> bool:
        return bool(self._topics or self._rows)

    def has(self, group: str, topic: str, queue_id: int) -> bool:
        return bool((bitmap := self._rows.get(group, _NO_TOPICS).get(topic)) and bitmap & _bit_of(queue_id))

    def has_read(self, group: str, topic: str) -> bool:
        return topic in self._rows.get(group, _NO_TOPICS)

    def was_deleted(self, group: str, topic: str) -> bool:
        return topic in self._topics or self.has_read(group, topic)

    def add(self, topic: str, passed: Mapping[str, Collection[int]]) -> None:
        """Record a topic's deletion. `passed` maps its groups to the queues in which they had a non-zero offset."""
        self._topics[topic] = self._topics.pop(topic, None)
        if len(self._topics) > FORMER_MAX:
            del self._topics[next(iter(self._topics))]
        for group in sorted(passed):
            self._merge(group, topic, _bitmap_of(passed[group]))
        while len(self._rows) > FORMER_MAX + len(self._groups):
            if (oldest := next(iter(self._rows))) in self._groups:
                self._rows.move_to_end(oldest)
            else:
                self.remove_group(oldest)

    def _merge(self, group: str, topic: str, bitmap: int) -> None:
        """Add queues to a row, which becomes the group's newest."""
        topics = self._rows.setdefault(group, {})
        old = topics.pop(topic, None)
        topics[topic] = bitmap = bitmap | (old or 0)
        self.nbytes += _bytes_of(bitmap) - _bytes_of(old)
        if len(topics) > FORMER_MAX:
            self.nbytes -= _bytes_of(topics.pop(next(iter(topics))))

    def settle(self, group: str, topic: str, queue_id: int) -> None:
        """Record that the group has a new offset in a queue of the recreated topic."""
        if self.has(group, topic, queue_id):
            topics = self._rows[group]
            self.nbytes -= _bytes_of(topics[topic])
            topics[topic] ^= _bit_of(queue_id)
            self.nbytes += _bytes_of(topics[topic])

    def remove_group(self, group: str) -> None:
        self.nbytes -= sum(map(_bytes_of, self._rows.pop(group, _NO_TOPICS).values()))

    def operations(self) -> dict[str, Operation]:
        """["offsets_former", [[group, topic, queue id]]] follows first "offsets" that no consumer has learned yet.

        With `BROADCASTS`, it follows a "topic_del".
        """
        return {"offsets_former": Operation(apply=self._keep)}

    def _keep(self, _term: int, keys: list[list[Any]]) -> None:
        for group, topic, queue_id in keys:
            self._merge(group, topic, _bit_of(queue_id))

    def snapshot(self) -> LazyRows:
        """Return the rows [group, topic, queue ids]. A topic's own row has the group ""."""
        groups = ["", *self._rows]
        copies = [dict.fromkeys(self._topics, _bit_of(0)), *map(dict.copy, self._rows.values())]
        rows = (
            ([group, topic, _queue_ids_of(bitmap)] for topic, bitmap in topics.items())
            for group, topics in zip(groups, copies, strict=True)
        )
        return LazyRows(sum(map(len, copies)), chain.from_iterable(rows))

    def restore(self, snapshot: Iterable[list[Any]] | None) -> None:
        self._rows, self._topics, self.nbytes = OrderedDict(), {}, 0
        for group, topic, queue_ids in snapshot or ():
            if group:
                self._merge(group, topic, _bitmap_of(queue_ids))
            else:
                self._topics[topic] = None
