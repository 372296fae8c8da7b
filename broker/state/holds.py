"""Finds the oldest message that the topic attribute `hold.unread` keeps from retention."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from broker.state.retry_topics import retry_topics_of
from broker.state.topics import dlq_topic, retry_topic
from broker.storage.records import STORE_TIMESTAMP_END, store_timestamp_of
from quorate.remoting.attributes import HOLD_UNREAD
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX

if TYPE_CHECKING:
    from broker.state.replicated import ReplicatedTables
    from broker.storage.consume_queue import QueueTable
    from dledger.group import RaftGroup

STEPS_AT_ONCE: Final = 1_000
"""The number of consumer groups and queues that a search examines before other tasks may run."""


class Hold(NamedTuple):
    """The oldest unread message of a queue."""

    position: int
    topic: str
    group: str | None
    """The consumer group that has yet to finish it, or None if no group reads the topic."""


class Holds:
    """Knows the held topics, and how far their consumer groups have read.

    With many groups a search takes long, so `refresh` runs it in steps. Its result stays a safe limit for retention
    until a held topic, its readers or their offsets change in a way that can make an older message unread.
    """

    def __init__(self, tables: ReplicatedTables, queues: QueueTable, raft: RaftGroup) -> None:
        self._tables = tables
        self._queues = queues
        self._raft = raft
        self._loads = 0
        self._topics: set[str] = set()
        self._setbacks = 0
        self._known: tuple[int, int] | None = None
        """The result of the last long search, as (value of `_setbacks` at its start, log position)."""
        self.oldest: tuple[Hold, int | None] | None = None
        """The oldest held message at the last `refresh`, and its store time if that could be read."""
        tables.topics.on_changed.append(self._topics_changed)
        tables.groups.on_changed.append(self._groups_changed)
        tables.offsets.on_moving.append(self._offset_moving)

    def __contains__(self, topic: str) -> bool:
        return topic in self._topics

    def reload(self) -> None:
        """Find the held topics, after the tables have been loaded."""
        self._topics.clear()
        self._loads += 1
        self._known = self.oldest = None
        self._topics_changed(list(self._tables.topics.committed))

    def _topics_changed(self, names: list[str]) -> None:
        for name in names:
            config = self._tables.topics.get(name)
            if config is None or HOLD_UNREAD.of(config.attributes) != "true":
                self._topics.discard(name)
            elif name not in self._topics:
                self._topics.add(name)
                self._setbacks += 1

    def _groups_changed(self, names: list[str]) -> None:
        if self._topics and any(not self._topics.isdisjoint(self._tables.offsets.topics_of(name)) for name in names):
            self._setbacks += 1
        elif any(self._tables.groups.get(name) is None for name in names):
            self._setbacks += 1  # its offsets have gone too, so it may have been the last reader of a held topic

    def _offset_moving(self, _group: str, topic: str, _queue_id: int, distance: int, _by_pop: bool) -> None:
        if distance <= 0 and (topic in self._topics or topic.startswith((RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX))):
            self._setbacks += 1

    # ------------------------------------------------------------------------------------------------------- searching

    def _readers(self, topic: str) -> Iterator[str]:
        """Yield the groups that have offsets in a topic. A deleted group may have left some, which hold nothing."""
        tables = self._tables
        return (group for group in tables.offsets.groups_of(topic) if tables.groups.get(group) is not None)

    def first_unread(self, topic: str, queue_id: int) -> int:
        """Return the lowest offset that a group has yet to finish in a queue. Without a group, all are unread."""
        query = self._tables.offsets.query
        return min((query(group, topic, queue_id) or 0 for group in self._readers(topic)), default=0)

    def _search(self) -> Iterator[Hold | None]:
        """Yield the oldest unread message of each held queue, and None between steps. Raises OSError."""
        seen: set[str] = set()
        for topic in sorted(self._topics):
            groups: list[str] = []
            for group in self._readers(topic):
                groups.append(group)
                yield None
            yield from self._unread(topic, groups, None)
            for group in groups:
                retries = retry_topics_of(self._tables, group, topic)
                if group not in seen:
                    seen.add(group)
                    retries.append(retry_topic(group))
                    yield from self._unread(dlq_topic(group), list(self._readers(dlq_topic(group))), group)
                for name in retries:
                    yield from self._unread(name, [group], group)
                yield None

    def _unread(self, topic: str, groups: list[str], owner: str | None) -> Iterator[Hold | None]:
        """Search the queues of a topic that `groups` read. If there are none, `owner` is responsible."""
        queues, query = self._queues, self._tables.offsets.query
        for queue_id in queues.queues_of(topic):
            first, slowest = (queues.max_offset(topic, queue_id) if groups else 0), owner
            for group in groups:
                if (offset := query(group, topic, queue_id) or 0) < first:
                    first, slowest = offset, group
                yield None
            position = queues.first_position(topic, queue_id, first)
            yield None if position is None else Hold(position, topic, slowest)

    def floor(self) -> int | None:
        """Return the log position from which the holds keep the log, or None. Raises OSError."""
        if self._topics and self._known is not None and self._known[0] == self._setbacks:
            return self._known[1]
        return min((hold.position for hold in self._search() if hold is not None), default=None)

    async def refresh(self) -> None:
        """Update `oldest`, and let other tasks run meanwhile. Raises OSError."""
        loads, setbacks, end = self._loads, self._setbacks, self._raft.committed_position
        oldest, steps = None, 0
        for steps, hold in enumerate(self._search(), 1):
            if hold is not None and (oldest is None or hold.position < oldest.position):
                oldest = hold
            if not steps % STEPS_AT_ONCE:
                await trio.lowlevel.checkpoint()
                if self._loads != loads:
                    return
        # A short search is repeated for each trim, which then need not wait for the next refresh.
        self._known = None if steps < STEPS_AT_ONCE else (setbacks, min(end, oldest.position if oldest else end))
        head = None if oldest is None else await self._raft.read_cold(oldest.position, STORE_TIMESTAMP_END)
        self.oldest = None if oldest is None else (oldest, None if head is None else store_timestamp_of(head))
