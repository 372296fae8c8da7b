"""Consumer offsets: the replicated table, and the leader's buffer of updates that are not in the log yet.

The leader buffers one-way updates, for which clients expect no response. It proposes the buffer (the "delta") as one
log entry every 200 ms, so a failover loses at most 200 ms of progress. Queries return only committed offsets, so a
failover never takes back an offset that a client has seen.

Deleting a topic deletes its offsets. The table remembers which groups had offsets in that topic, because their
consumers may still use the old offsets after the topic is recreated.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final

from broker.errors import InvariantBroken
from broker.state.former_offsets import FormerOffsets
from broker.state.moves import QueueMoves
from broker.state.table import LazyRows, Operation
from quorate.remoting.paging import SortedNames

OffsetRow = list[Any]
"""An offset update as stored in the log: [group, topic, queue id, offset]."""

DELTA_LIMIT: Final = 65_536
BEGUN: Final = -1
"""Marker stored as the offset of a consumer group that has asked where to start but consumed nothing yet."""
LATEST_START: Final = -1
"""The queue id of the marker row for `latest_start`. It stores `~position`, which is negative and so is no offset.

The row only ever changes to an earlier position.
"""
IN_PARTS: Final = -2
"""The queue id of the `BEGUN` marker row for `began_in_parts`."""
ROWS_PER_ENTRY: Final = 4_096
"""Maximum offset updates per log entry. With the longest names that is 1.7 MB, well below the entry size limit."""
_NO_TOPICS: Final[Mapping[str, dict[int, int]]] = {}
_NO_GROUPS: Final[Mapping[str, bool]] = {}


class OffsetTable:
    """Replicated consumer offsets by (group, topic) and queue. The last write wins, as in RocketMQ."""

    __slots__ = (
        "_capacities",
        "_committed",
        "_delta",
        "_in_flight",
        "_readers",
        "_width_of",
        "_writable",
        "capacity",
        "former",
        "groups",
        "moves",
        "on_begun_elsewhere",
        "on_buffered",
        "on_group_deleted",
        "on_moving",
        "on_new_row",
    )

    def __init__(self, groups: Collection[str], width_of: Callable[[str], int]) -> None:
        """`groups` are the consumer groups that exist, and `width_of` returns the number of a topic's open queues."""
        self._width_of = width_of
        self._capacities: dict[str, int] = {}
        self.capacity = 0
        """How many offsets there are once each row has one in every open queue of its topic."""
        self._committed: dict[str, dict[str, dict[int, int]]] = {}
        """The offsets by group, topic and queue id. No dict in it is empty."""
        self._writable: dict[str, dict[str, dict[int, int]]] = {}
        """The part of `_committed` that no snapshot shares. Any other group or row is copied before a change."""
        self._readers: dict[str, dict[str, bool]] = {}
        """By topic, the groups that have a row for it, and whether that has an offset or only markers."""
        self.groups = SortedNames()
        """The groups that have a row."""
        self.former = FormerOffsets(groups)
        self.moves = QueueMoves()
        """Every offset is translated with these before it is stored."""
        self._delta: dict[tuple[str, str, int], int] = {}
        self._in_flight: dict[tuple[str, str, int], list[int]] = {}
        """The offsets that uncommitted entries set for each (group, topic, queue id), oldest first."""
        self.on_begun_elsewhere: list[Callable[[str], None]] = []
        """Called with a group whose `latest_start` in a topic is being applied."""
        self.on_new_row: list[Callable[[tuple[str, str]], None]] = []
        """Called with the (group, topic) of each new row."""
        self.on_group_deleted: list[Callable[[str], None]] = []
        """Called with a group whose deletion is being applied, while it still has its offsets."""
        self.on_buffered: list[Callable[[], None]] = []
        """Called when an update has been buffered, which must be written to the log soon."""
        self.on_moving: list[Callable[[str, str, int, int, bool], None]] = []
        """Called as (group, topic, queue id, distance, whether by POP) just before a committed offset changes.

        The distance is 0 for a group's first offset in a queue, whose starting point is unknown, and for a move.
        """

    # --------------------------------------------------------------------------------------------------------- reading

    def query(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return the group's committed offset in a queue, or None if it has none."""
        queues = self._committed.get(group, _NO_TOPICS).get(topic)
        offset = queues.get(queue_id, BEGUN) if queues is not None else BEGUN
        return offset if offset >= 0 else None

    def latest_start(self, group: str, topic: str) -> int | None:
        """Return the log position that a group's start must not pass, because it has begun in another Raft group."""
        key = group, topic, LATEST_START
        pending = self._in_flight[key][0] if key in self._in_flight else self._delta.get(key)
        stored = self.row_of(group, topic).get(LATEST_START, pending)
        return None if stored is None else ~stored

    def began_in_parts(self, group: str, topic: str) -> bool:
        """Return whether a subscription is logged in parts. A queue without an offset is then read from its start."""
        return self.has_begun(group, topic, IN_PARTS) or self.has_unlogged(group, topic, IN_PARTS)

    def count(self) -> int:
        return sum(map(len, chain.from_iterable(map(dict.values, self._committed.values()))))

    def has_begun(self, group: str, topic: str, queue_id: int) -> bool:
        """Return whether the consumer group has started on this queue, according to the committed state.

        A group has started if it has an offset. If the topic was deleted and created again, asking for a starting
        offset also counts (see `begin`).
        """
        return queue_id in self._committed.get(group, _NO_TOPICS).get(topic, ())

    @property
    def has_former(self) -> bool:
        return bool(self.former)

    def is_former(self, group: str, topic: str, queue_id: int) -> bool:
        """Return whether the group's consumers may still be at an offset of a deleted topic of the same name."""
        return self.former.has(group, topic, queue_id)

    def was_recreated(self, group: str, topic: str) -> bool:
        """Return whether the group may have read a deleted topic of this name."""
        return self.former.was_deleted(group, topic)

    def has_unlogged(self, group: str, topic: str, queue_id: int) -> bool:
        """Return whether an update of this consumer offset has been received but is not committed yet."""
        key = (group, topic, queue_id)
        return key in self._delta or key in self._in_flight

    @property
    def uncommitted_count(self) -> int:
        return len(self._delta) + len(self._in_flight)

    @property
    def are_logged(self) -> bool:
        """Whether every offset update received so far is committed."""
        return not self._delta and not self._in_flight

    def unlogged(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return the new consumer offset that the leader has received but not yet written to the log, or None."""
        offset = self._delta.get((group, topic, queue_id), BEGUN)
        return offset if offset >= 0 else None

    def uncommitted(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return the newest update of a consumer offset that is buffered or proposed, or None if there is none."""
        offset, proposed = self.unlogged(group, topic, queue_id), self._in_flight.get((group, topic, queue_id))
        if offset is None and proposed and proposed[-1] >= 0:
            return self.moves.translate(topic, queue_id, proposed[-1])
        return offset

    def is_unset(self, group: str, topic: str, queue_id: int) -> bool:
        """Return whether the group has no offset in a queue, not even an uncommitted one."""
        return self.query(group, topic, queue_id) is None and self.uncommitted(group, topic, queue_id) is None

    def uncommitted_in(self, topic: str) -> list[tuple[str, str, int]]:
        """Return the (group, topic, queue id) of a topic's offsets that have `uncommitted` updates."""
        return [key for key in chain(self._in_flight, self._delta) if key[1] == topic]

    def pending_rewinds(self) -> Iterator[tuple[str, str, int, int]]:
        """Yield the (group, topic, queue id, offset) of each uncommitted offset that is the first or a lower one."""
        for key, offsets in chain(self._in_flight.items(), ((key, [each]) for key, each in self._delta.items())):
            before = self.query(*key)
            yield from ((*key, each) for each in offsets if each >= 0 and (before is None or each < before))

    def has_offsets(self, group: str, topic: str) -> bool:
        """Return whether the group has a committed offset in any queue of the topic."""
        return self._readers.get(topic, _NO_GROUPS).get(group, False)

    def topics_of(self, group: str) -> list[str]:
        """Return the topics in which a consumer group has offsets, sorted."""
        return sorted(topic for topic in self._committed.get(group, _NO_TOPICS) if self._readers[topic][group])

    def count_rows(self) -> int:
        """Return the number of (group, topic) pairs."""
        return sum(map(len, self._committed.values()))

    def count_topics(self, group: str) -> int:
        return len(self._committed.get(group, _NO_TOPICS))

    def has_any_of(self, group: str, is_wanted: Callable[[str], bool] = bool) -> bool:
        """Return whether a consumer group has offsets in a topic that `is_wanted`."""
        topics = self._committed.get(group, _NO_TOPICS)
        return any(self._readers[topic][group] for topic in filter(is_wanted, topics))

    def subscriptions_of(self, group: str) -> list[str]:
        """Like `topics_of`, with the topics in which the group has begun only in other Raft groups."""
        return sorted(topic for topic in self._committed.get(group, _NO_TOPICS) if self.is_subscribed(group, topic))

    def is_subscribed(self, group: str, topic: str) -> bool:
        """Return whether a group has offsets in a topic, or has begun it in another Raft group, even a removed one."""
        return LATEST_START in self.row_of(group, topic) or self.has_offsets(group, topic)

    def subscribed_to(self, topic: str) -> Iterator[str]:
        """Like `groups_of`, with the groups that have begun the topic only in other Raft groups."""
        return (group for group in list(self._readers.get(topic, ())) if self.is_subscribed(group, topic))

    def groups_of(self, topic: str, among: Container[str] | None = None) -> Iterator[str]:
        """Yield the consumer groups that have offsets in a topic, in no order. The table may change meanwhile.

        `among` leaves the other groups out much faster than the caller could, which matters with thousands of them.
        """
        groups = list(self._readers.get(topic, ()))
        for group in groups if among is None else filter(among.__contains__, groups):
            if self.has_offsets(group, topic):
                yield group

    def readers_of(self, topic: str) -> Collection[str]:
        """Return the groups that have a row for a topic. The result changes with the table."""
        return self._readers.get(topic, ())

    def weight_of(self, topic: str) -> int:
        """Return what a new group in a topic costs, in small requests, because its start depends on the others."""
        return 1 + len(self._readers.get(topic, ())) // 128

    def row_of(self, group: str, topic: str) -> Mapping[int, int]:
        """Like `of_topic`, but unsorted, with marker rows, and valid only until the table changes."""
        return self._committed.get(group, _NO_TOPICS).get(topic, {})

    def of_topic(self, group: str, topic: str) -> dict[int, int]:
        row = self.row_of(group, topic)
        return {queue_id: offset for queue_id in sorted(row) if (offset := row[queue_id]) >= 0}

    # --------------------------------------------------------------------------------------------------- leader's side

    def update(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """Buffer a consumer offset update on the leader. The buffer is written to the log within `offsets_interval_ms`.

        An update that equals the committed offset is dropped, because clients resend all offsets every few seconds.
        """
        key = group, topic, queue_id
        if self.moves.committed:
            offset = self.moves.translate(topic, queue_id, offset)
        if key not in self._in_flight and self.query(*key) == offset and not self.is_former(*key):
            self._delta.pop(key, None)
        else:
            self._delta[key] = offset
            self._buffered()

    def _buffered(self) -> None:
        for listener in self.on_buffered:
            listener()

    def _moving(self, group: str, topic: str, queue_id: int, distance: int, *, by_pop: bool) -> None:
        for listener in self.on_moving:
            listener(group, topic, queue_id, distance, by_pop)

    def begin(self, group: str, topic: str, queue_id: int) -> None:
        """Record that a consumer group has asked for its starting offset in this queue, but has consumed nothing
        yet."""
        self._delta.setdefault((group, topic, queue_id), BEGUN)
        self._buffered()

    def drop_unlogged(self, group: str, topic: str, queue_id: int) -> None:
        """Drop any update of this consumer offset that the leader has not yet written to the log.

        Call this when writing a newer offset to the log directly.
        """
        self._delta.pop((group, topic, queue_id), None)

    @property
    def delta_size(self) -> int:
        return len(self._delta)

    def take_delta(self) -> list[OffsetRow]:
        """Return the buffered offset updates, each as [group, topic, queue id, offset], and clear the buffer."""
        rows = [[group, topic, queue_id, offset] for (group, topic, queue_id), offset in self._delta.items()]
        self._delta.clear()
        return rows

    def put_back(self, rows: list[OffsetRow]) -> None:
        """Put offset updates from `take_delta` back into the buffer, because proposing them failed.

        If the buffer already has a newer update of the same offset, the newer one is kept.
        """
        for group, topic, queue_id, offset in rows:
            self._delta.setdefault((group, topic, queue_id), offset)
        self._buffered()

    def drop_delta(self) -> None:
        """Discard the offset updates that are not in the log yet. Called when this node stops being the leader.

        This is safe, because none of them was acknowledged.
        """
        self._delta.clear()

    # --------------------------------------------------------------------------------------------------- state machine

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of the log operations that change consumer offsets.

        ["offsets", rows] sets offsets, and each row is [group, topic, queue id, offset]. The other handlers apply the
        deletion of a topic or consumer group, and a move.
        """
        return {
            "offsets": Operation(self.stage, lambda _term, rows: self.apply(rows), self.discard),
            "topic_del": Operation(apply_run=lambda _term, run: self.remove_topics([name for name, _wall_ms in run])),
            "group_del": Operation(apply=self._group_deleted),
            "queue_moved": Operation(apply=self._queue_moved),
        }

    def _queue_moved(self, _term: int, topic: str, queue_id: int, *_move: Any) -> None:
        for group in self._readers.get(topic, ()):
            if (offset := self.query(group, topic, queue_id)) is not None:
                self._moving(group, topic, queue_id, 0, by_pop=False)
                self._writable_row(group, topic)[queue_id] = self.moves.translate(topic, queue_id, offset)
            if (unlogged := self.unlogged(group, topic, queue_id)) is not None:
                self.update(group, topic, queue_id, unlogged)

    def _group_deleted(self, _term: int, name: str, clean: bool, _wall_ms: int) -> None:
        for listener in self.on_group_deleted:
            listener(name)
        if clean:
            self.remove_group(name)

    def stage(self, rows: list[OffsetRow]) -> None:
        for group, topic, queue_id, offset in rows:
            self._in_flight.setdefault((group, topic, queue_id), []).append(offset)

    def discard(self, rows: list[OffsetRow]) -> None:
        for group, topic, queue_id, _offset in rows:
            self._untrack((group, topic, queue_id), -1)

    def apply(self, rows: list[OffsetRow]) -> None:
        for group, topic, queue_id, offset in rows:
            self._untrack((group, topic, queue_id), 0)
            if self.moves.committed:
                offset = self.moves.translate(topic, queue_id, offset)
            queues = self._writable.get(group, _NO_TOPICS).get(topic) or self._writable_row(group, topic)
            if offset >= 0 and offset != (before := queues.get(queue_id, BEGUN)):
                self._moving(group, topic, queue_id, offset - before if before >= 0 else 0, by_pop=False)
                self._readers[topic][group] = True
            for listener in self.on_begun_elsewhere if queue_id == LATEST_START else ():
                listener(group)
            if offset >= 0 or queue_id not in queues or (queue_id == LATEST_START and offset > queues[queue_id]):
                queues[queue_id] = offset
            if self.former:
                self.former.settle(group, topic, queue_id)

    def _writable_row(self, group: str, topic: str) -> dict[int, int]:
        """Return a group's offsets in a topic for changing them. The row is created if it is missing."""
        topics = self._writable_topics(group)
        if topic not in (rows := self._writable[group]):
            shared = topics.get(topic)
            rows[topic] = topics[topic] = {} if shared is None else shared.copy()
            if shared is None:
                self._readers.setdefault(topic, {})[group] = False
                self.update_capacity([topic])
                for listener in self.on_new_row:
                    listener((group, topic))
        return rows[topic]

    def _writable_topics(self, group: str) -> dict[str, dict[int, int]]:
        if group not in self._writable:
            if group not in self._committed:
                self.groups.add(group)
            self._committed[group], self._writable[group] = self._committed.get(group, {}).copy(), {}
        return self._committed[group]

    def update_capacity(self, topics: Iterable[str]) -> None:
        """Call this when the groups or the queues of these topics have changed."""
        for topic in topics:
            self.capacity -= self._capacities.pop(topic, 0)
            if groups := self._readers.get(topic):
                self._capacities[topic] = len(groups) * self._width_of(topic)
                self.capacity += self._capacities[topic]

    def _put_row(self, group: str, topic: str, queues: Mapping[int, int]) -> None:
        self._writable_row(group, topic).update(queues)
        self._readers[topic][group] = max(queues.values(), default=BEGUN) >= 0

    def _untrack(self, key: tuple[str, str, int], index: int) -> None:
        count = len(self._in_flight.get(key, ()))
        if count > 1:
            del self._in_flight[key][index]
        elif count == 1:
            del self._in_flight[key]
        else:
            raise InvariantBroken(f"offset of {key!r} is applied or discarded without having been staged")

    def move(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """Set a consumer offset directly in the committed state. Call this only while applying a log entry."""
        if self.moves.committed:
            offset = self.moves.translate(topic, queue_id, offset)
        queues = self._writable.get(group, _NO_TOPICS).get(topic) or self._writable_row(group, topic)
        if offset != (before := queues.get(queue_id, BEGUN)):
            self._moving(group, topic, queue_id, offset - before if before >= 0 else 0, by_pop=True)
            self._readers[topic][group] |= offset >= 0
        queues[queue_id] = offset
        if self.former:
            self.former.settle(group, topic, queue_id)

    def remove_topics(self, names: Sequence[str]) -> None:
        """Remove the offsets of deleted topics, including buffered updates."""
        left: dict[str, dict[str, dict[int, int]]] = {}
        for topic in names:
            passed: dict[str, list[int]] = {}
            for group in self._readers.pop(topic, ()):
                left[group] = self._writable_topics(group)
                self._writable[group].pop(topic, None)
                passed[group] = [queue_id for queue_id, offset in left[group].pop(topic).items() if offset > 0]
            self.former.add(topic, passed)
        self.update_capacity(names)
        for group in (emptied := [group for group, topics in left.items() if not topics]):
            del self._committed[group], self._writable[group]
        self.groups.discard_all(emptied)
        deleted = set(names)
        for unlogged in [key for key in self._delta if key[1] in deleted]:
            del self._delta[unlogged]

    def remove_group(self, group: str, kept: Collection[str] = ()) -> None:
        """Remove the offsets of a deleted consumer group, including buffered updates, except in the `kept` topics."""
        topics = self._committed.pop(group, _NO_TOPICS)
        for topic in topics:
            del self._readers[topic][group]
            if not self._readers[topic]:
                del self._readers[topic]
        self.update_capacity(topics)
        self._writable.pop(group, None)
        self.groups.discard(group)
        for topic in (topic for topic in topics if topic in kept):
            self._put_row(group, topic, topics[topic])
        self.former.remove_group(group)
        for unlogged in [key for key in self._delta if key[0] == group and key[1] not in kept]:
            del self._delta[unlogged]

    def snapshot(self) -> LazyRows:
        """Return the rows [group, topic, [(queue id, offset)]], sorted. They are shared with the table, not copied."""
        shared = self._committed.copy()
        self._writable = {}
        rows = (
            [group, topic, sorted(queues.items())]
            for group in self.groups.at()
            for topic, queues in sorted(shared.pop(group).items())
        )
        return LazyRows(sum(map(len, shared.values())), rows)

    def restore(self, snapshot: Iterable[list[Any]] | None) -> None:
        self._committed.clear()
        self._writable.clear()
        self._readers.clear()
        self._capacities, self.capacity = {}, 0
        self.groups = SortedNames()
        self._delta.clear()
        self._in_flight.clear()
        for group, topic, queues in snapshot or ():
            self._put_row(group, topic, dict(queues))
