"""The replicated table of which tasks each group of a work queue receives.

An offset does not show that: a group may have been moved ahead, and its filter skips tasks. `broker.consume.task_audit`
counts the tasks that no group has received.

A range of offsets is credited only to the filter that it was read with. That is normally the group's filter at the time
of the commit. Any other range has a `Credit`, and one whose filter is unknown counts as skipped.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, filterfalse
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker.shares import text_bytes
from broker.state.offsets import BEGUN
from broker.state.table import Cleanup, Operation
from broker.steps import PART_ROWS
from quorate.runtime.collector import uncollected

if TYPE_CHECKING:
    from broker.state.groups import GroupTable
    from broker.state.offsets import OffsetTable
    from broker.state.pop_batches import QueueKey
    from broker.state.pop_order import PopOrder, Window
    from broker.state.windows import Committed, WindowTable

Filters = list[list[str]]
"""The [type, expression] of each filter that a group's members use at once. Empty if the group receives everything."""
Range = tuple[int, int, int, list[int]]
"""A queue id, and the start, end and excluded offsets of a `Credit`."""
FILTERS_KEPT: Final = 8
"""How many of a group's successive filters are remembered. What it passed before them counts as skipped."""
CREDITS_KEPT: Final = 32
"""How many credits a group may have in one queue. The oldest are merged into one with an unknown filter."""
TOPIC_CREDITS: Final = 131_072
"""In a topic with many offsets, each keeps only its share of these credits, because one entry may examine all."""
OFFSET_ROOM, TOPIC_ROOM = 128, 524_288
"""The larger of the first, and an offset's share of the second, bounds the characters of each credit's filters, and the
excluded offsets of all its credits. A checkpoint repeats them."""
END_BYTES, START_BYTES, CREDIT_BYTES, EXCLUDED_BYTES = 10, 50, 250, 40


class Credit(NamedTuple):
    """The filters with which a group has read a range of offsets, or None if they are unknown."""

    start: int
    end: int
    filters: Filters | None
    excluded: list[int]


_END: Final = itemgetter(Credit._fields.index("end"))


def size_of(filters: Filters, size: Callable[[str], int] = text_bytes) -> int:
    return sum(size(expression) for _type, expression in filters)


def _bytes_in(histories: Iterable[list[list[Any]]]) -> int:
    return sum(size_of(row[0]) + START_BYTES * len(row[1]) + END_BYTES * len(row) for rows in histories for row in rows)


def credit_size(filters: Filters | None) -> int:
    """Return the memory of a credit, apart from its excluded offsets."""
    return CREDIT_BYTES + (size_of(filters) + CREDIT_BYTES * len(filters) if filters else 0)


def _credits_size(rows: Iterable[list[Any]]) -> int:
    return sum([credit_size(row[2]) + EXCLUDED_BYTES * len(row[3]) for row in rows])


class TaskReaders:
    """Holds rows only for existing topics, and for groups that exist or have left their offsets.

    Snapshots share all but the outermost dicts. So values are replaced, and modified only after `_unshare`.
    """

    def __init__(
        self, groups: GroupTable, offsets: OffsetTable, pop_order: PopOrder, windows: WindowTable, cleanup: Cleanup
    ) -> None:
        self._cleanup = cleanup
        self._groups = groups
        self._pop_order = pop_order
        self._windows = windows
        self._offsets = offsets
        self.on_skipped: list[Callable[[str, int], None]] = []
        """Called as (topic, count) for the tasks that no group's filter has matched."""
        self._filters: dict[str, dict[str, list[list[Any]]]] = {}
        """By topic and group, each [filters, {queue id: first offset}, is deployed, *ends], oldest first."""
        self.filter_bytes = 0
        """The estimated memory of those rows."""
        self._credits: dict[str, dict[str, dict[int, list[list[Any]]]]] = {}
        """By topic, group and queue id, the fields of each `Credit` above `checked_to`, oldest first."""
        self._credit_bytes: dict[str, dict[str, int]] = {}
        self.credit_bytes = 0
        """The estimated memory of the credits, which `_credit_bytes` has by topic and group."""
        self._checked: dict[str, dict[int, int]] = {}
        self._backlogs: dict[str, dict[int, int]] = {}
        """By topic and queue id, the end of the messages that it had when it became a work queue."""
        self.unchecked: dict[str, dict[int, int]] = {}
        """By former work queue and queue id, how far all groups had come at its end, until `checked_to` is there."""
        self.deleted_ms: dict[str, int] = {}
        """By topic, when a group that has left its offsets there was last deleted."""
        self._unshared: set[str] = set()

    def is_filtered(self, topic: str) -> bool:
        """Return whether all subscribers may pass a task unread: by filters, or because they were moved past it."""
        if max(map(len, self._filters.get(topic, {}).values()), default=0) > 1:  # each group begins without a filter
            return True
        credits = self._credits.get(topic, {})
        if not any(chain.from_iterable(map(dict.values, credits.values()))):
            return False
        subscribers = self._offsets.groups_of(topic, self._groups.committed)
        return topic in self.deleted_ms or all(any(credits.get(each, {}).values()) for each in subscribers)

    def filter_of(self, group: str, topic: str) -> Filters:
        """Return a group's latest filters."""
        rows = self._filters.get(topic, {}).get(group)
        return rows[-1][0] if rows else []

    def former_filter(self, group: str, topic: str) -> Filters:
        """Return the filters that a group's latest ones have replaced."""
        rows = self._filters.get(topic, {}).get(group, [])
        return rows[-2][0] if rows[1:] else []

    def has_had_filter(self, group: str, topic: str) -> bool:
        return group in self._filters.get(topic, ())

    def is_deployed(self, group: str, topic: str) -> bool:
        """Return whether a group's latest filters came from members, and not from a program that pulls by hand."""
        return self.has_had_filter(group, topic) and self._filters[topic][group][-1][2]

    def is_changing(self, group: str, topic: str, queue_id: int) -> bool:
        """Return whether a consumer may have got ahead of its group's offset with a former or unknown filter."""
        row, at = self._filters[topic][group][-1] if self.has_had_filter(group, topic) else [], 3 + queue_id
        offset, backlog = self._offsets.query(group, topic, queue_id) or 0, self._backlogs.get(topic, {})
        return offset < backlog.get(queue_id, 0) or (3 <= at < len(row) and offset <= row[at])

    def credits(self, group: str, topic: str, queue_id: int) -> Iterator[Credit]:
        """Yield the ranges of offsets that a group has passed. The first one that has an offset applies to it."""
        end = self._offsets.query(group, topic, queue_id) or 0
        for start, stop, *rest in self._credits.get(topic, {}).get(group, {}).get(queue_id, ()):
            yield Credit(start, min(stop, end), *rest)
        for filters, starts, *_rest in reversed(self._filters.get(topic, {}).get(group, [[[], {}]])):
            yield Credit(start := min(end, starts.get(queue_id, 0)), end, filters, [])
            end = start

    def adjoining(self, key: QueueKey, start: int) -> int:
        """Return where a credit from `start` must begin in order to adjoin the last one of its queue."""
        rows = self._credits.get(key[1], {}).get(key[0], {}).get(key[2])
        return min(start, _END(rows[-1])) if rows else start

    def credit_bytes_of(self, group: str, topic: str) -> int:
        return self._credit_bytes.get(topic, {}).get(group, 0)

    def _count(self, group: str, topic: str, nbytes: int) -> None:
        if nbytes:
            groups = self._credit_bytes.setdefault(topic, {})
            groups[group] = groups.get(group, 0) + nbytes
            self.credit_bytes += nbytes

    def _uncount(self, topic: str) -> None:
        self.credit_bytes -= sum(self._credit_bytes.pop(topic, {}).values())

    def checked_to(self, topic: str, queue_id: int) -> int:
        """Return the offset below which the skipped tasks of a filtered topic have been counted."""
        return self._checked.get(topic, {}).get(queue_id, 0)

    def has_begun(self, topic: str) -> bool:
        return topic in self._checked

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of this table's log operations.

        - ["task_filter", group, topic, filters, is deployed, *ends] sets a group's filters from its present offsets
          on. Former filters, if any, may have been used up to the queues' `ends`.
        - ["tasks_read", group, topic, queue id, start, end, filters] adds a `Credit`, ahead of that range's commit.
        - ["tasks_checked", topic, [[queue id, offset]], the number of skipped tasks] advances `checked_to`.
        - ["tasks_begin", topic, [[queue id, end]]] starts the accounts. Only a conversion has the last argument, its
          backlog. How a group has got ahead of the slowest subscriber, or of its own offset, is unknown. So is
          all progress in a new topic that was read with filters before it inherited `work.queue`.
        - ["tasks_end", topic] notes what is `unchecked` when a topic stops being a work queue.
        - ["attributes_known", topics] drops the filters of those new topics that have not become work queues.
        """
        return {
            "task_filter": Operation(apply=self._add_filter),
            "tasks_read": Operation(apply=lambda _term, *row: self._credit(row[:3], Credit._make([*row[3:], []]))),
            "pop_ordered_ack": Operation(apply=self._acknowledged),
            "tasks_checked": Operation(apply=self._advance),
            "tasks_begin": Operation(apply=self._begin),
            "tasks_end": Operation(apply=self._end),
            "attributes_known": Operation(apply=self._drop_unused),
            "group_del": Operation(apply=self._group_deleted),
            "topic_del": Operation(apply=self._topic_deleted),
        }

    def _begin(self, _term: int, topic: str, backlog: list[list[int]] | None = None) -> None:
        self.unchecked.pop(topic, None)
        was_filtered = backlog is not None and topic in self._filters and not self.has_begun(topic)
        if backlog is not None:
            self._backlogs[topic] = {row[0]: row[1] for row in backlog}
        self._checked.setdefault(topic, {})
        rows = {each: self._offsets.row_of(each, topic) for each in self._offsets.groups_of(topic)}
        subscribed = [row for group, row in rows.items() if self._groups.get(group)]
        if not subscribed and backlog is None:  # an earlier release has recorded the finished tasks in these offsets
            return
        lowest, no_offsets = ({} if was_filtered else _slowest(subscribed)).get, list[int]()
        self._unshare(topic)
        with uncollected():
            for group, row in sorted(rows.items()):
                ahead = ((at, low, end, no_offsets) for at in sorted(row) if (end := row[at]) > (low := lowest(at, 0)))
                if group in self._credits.get(topic, ()):  # otherwise there is nothing to merge, which saves time
                    self._credit_ranges(group, topic, None, ahead)
                elif first := {at: [[low, end, None, excluded]] for at, low, end, excluded in ahead}:
                    self._credits.setdefault(topic, {})[group] = first
                    self._count(group, topic, CREDIT_BYTES * len(first))
                self._credit_windows(group, topic, None)

    def _end(self, _term: int, topic: str) -> None:
        if self.is_filtered(topic):
            groups = self._offsets.groups_of(topic, self._groups.committed)
            self._keep_unchecked(topic, _slowest([self._offsets.of_topic(each, topic) for each in groups]))

    def _drop_unused(self, _term: int, topics: list[str]) -> None:
        for topic in filterfalse(self.has_begun, topics):
            self.filter_bytes -= _bytes_in(self._filters.pop(topic, {}).values())
            self._credits.pop(topic, None)
            self._uncount(topic)

    def _keep_unchecked(self, topic: str, ends: Mapping[int, int]) -> None:
        if left := {at: end for at, end in ends.items() if self.checked_to(topic, at) < end}:
            self.unchecked[topic] = left

    def _add_filter(self, _term: int, group: str, topic: str, filters: Filters, is_deployed: bool, *ends: int) -> None:
        self._unshare(topic)
        groups = self._filters.setdefault(topic, {})
        former_bytes = _bytes_in([groups.get(group, [])])
        rows = groups[group] = groups.get(group, [[[], {}]]).copy()
        starts = self._offsets.of_topic(group, topic)
        if rows[-1][0] != filters:
            self._credit_windows(group, topic, rows[-1][0])
            if len(rows) > 2 and rows[-2][1] == rows[-1][1]:  # nothing was passed with these
                del rows[-2]
            rows[-1:] = rows[-1][:3], [filters, starts]  # only the latest ends are used
        rows[-1] = [*rows[-1][:2], is_deployed, *ends]
        del rows[:-FILTERS_KEPT]
        self.filter_bytes += _bytes_in([rows]) - former_bytes

    def _credit_windows(self, group: str, topic: str, filters: Filters | None) -> None:
        """Credit the progress beyond a group's offsets, which ordered pops and consumers by key record."""
        pops, windows = self._pop_order.of_reader(group, topic), self._windows.of_reader(group, topic)
        if pops or windows:
            with uncollected():
                self._credit_ranges(group, topic, filters, _begun(self._offsets.row_of(group, topic), pops, windows))

    def _credit(self, key: QueueKey, new: Credit) -> None:
        self._credit_ranges(*key[:2], new.filters, [(key[2], new.start, new.end, new.excluded)])

    def _credit_ranges(self, group: str, topic: str, filters: Filters | None, ranges: Iterable[Range]) -> None:
        """One operation may credit 65,536 ranges, and creating a `Credit` for each would stall the event loop."""
        if not (self.has_begun(topic) or self.has_had_filter(group, topic)):  # the topic has been deleted
            return
        offsets = len(self._offsets.readers_of(topic)) * len(self._offsets.row_of(group, topic)) or 1
        room = max(OFFSET_ROOM, TOPIC_ROOM // offsets)
        if filters and size_of(filters, len) > room:
            filters = None
        kept = min(CREDITS_KEPT, max(2, TOPIC_CREDITS // offsets))
        self._unshare(topic)
        queues = self._credits.get(topic, {}).get(group, {})
        size, added = credit_size(filters), 0
        for at, start, end, excluded in ranges:
            if not (rows := queues.get(at)):
                fits = len(excluded) <= room
                queues[at] = [[start, end, filters, excluded] if fits else [start, end, None, []]]
                added += size + EXCLUDED_BYTES * len(excluded) if fits else CREDIT_BYTES
                continue
            last_start, last_end, last_filters, last_excluded = rows[-1]
            adjoins = last_start <= start <= last_end and last_excluded == excluded
            if adjoins and end <= last_end and (last_filters is not None or not excluded):
                continue  # the last one would always apply instead
            if adjoins and last_filters == filters:
                queues[at] = [*rows[:-1], [last_start, max(last_end, end), filters, excluded]]
                continue
            rows = queues[at] = [*rows, [start, end, filters, excluded]]
            added += size + EXCLUDED_BYTES * len(excluded)
            while len(rows) > kept or sum(len(row[3]) for row in rows) > room:
                added += CREDIT_BYTES - _credits_size(rows[:2])
                rows[:2] = [[min(rows[0][0], rows[1][0]), max(rows[0][1], rows[1][1]), None, []]]
        if queues:
            self._credits.setdefault(topic, {})[group] = queues
        self._count(group, topic, added)

    def _acknowledged(self, _term: int, group: str, topic: str, queue_id: int, _pop_ms: int, offset: int) -> None:
        """Credit a task of an ordered pop to the former filter that matched it, now that it is finished."""
        rows = self._credits.get(topic, {}).get(group, {}).get(queue_id, [])
        for index, (start, end, filters, excluded) in enumerate(rows):
            if filters is not None and (at := bisect_left(excluded, offset)) < len(excluded) and excluded[at] == offset:
                self._unshare(topic)
                rows = self._credits[topic][group][queue_id] = rows.copy()
                rows[index] = [start, end, filters, excluded[:at] + excluded[at + 1 :]]
                self._count(group, topic, -EXCLUDED_BYTES)
                return  # no later one applies to this offset now

    def _advance(self, _term: int, topic: str, rows: list[list[int]], count: int) -> None:
        checked = self._checked[topic] = self._checked.get(topic, {}) | {row[0]: row[1] for row in rows}
        self._keep_unchecked(topic, self.unchecked.pop(topic, {}))
        self._unshare(topic)
        for group, queues in self._credits.get(topic, {}).items():
            passed: list[list[Any]] = []
            for queue_id, kept in queues.items():
                if kept and min(map(_END, kept)) <= (low := checked.get(queue_id, 0)):
                    queues[queue_id] = left = [row for row in kept if _END(row) > low]
                    passed += [row for row in kept if _END(row) <= low] if left else kept
            self._count(group, topic, -_credits_size(passed))
        for listener in self.on_skipped:
            listener(topic, count)

    def _group_deleted(self, _term: int, group: str, clean: bool, wall_ms: int) -> None:
        self.deleted_ms |= dict.fromkeys(self._offsets.topics_of(group), wall_ms)
        tables = (self._filters, self._credits) if clean else ()
        for topic in [topic for table in tables for topic, groups in table.items() if group in groups]:
            self._unshare(topic)
            if rows := self._filters.get(topic, {}).pop(group, None):
                self.filter_bytes -= _bytes_in([rows])
            self._credits.get(topic, {}).pop(group, None)
            self.credit_bytes -= self._credit_bytes.get(topic, {}).pop(group, 0)

    def _topic_deleted(self, _term: int, topic: str, _wall_ms: int) -> None:
        self.filter_bytes -= _bytes_in(self._filters.get(topic, {}).values())
        self._unshared.discard(topic)
        self._uncount(topic)
        credits = list(chain.from_iterable(map(dict.values, self._credits.get(topic, {}).values())))
        for table in (self._filters, self._credits, self._checked, self.deleted_ms, self._backlogs, self.unchecked):
            table.pop(topic, None)
        self._cleanup.free(credits, PART_ROWS)

    def _unshare(self, topic: str) -> None:
        """Call this before modifying a topic's dicts, which a snapshot may share."""
        if topic not in self._unshared:
            self._unshared.add(topic)
            if topic in self._filters:
                self._filters[topic] = self._filters[topic].copy()
            if topic in self._credits:
                self._credits[topic] = {group: queues.copy() for group, queues in self._credits[topic].items()}

    def snapshot(self) -> list[Any]:
        self._unshared = set()
        tables = self._filters, self._credits, self._checked, self.deleted_ms, self._backlogs, self.unchecked
        return [table.copy() for table in tables]

    def restore(self, snapshot: list[Any] | None) -> None:
        self._unshared, tables = set(), [table.copy() for table in snapshot or [{}] * 6]
        self._filters, self._credits, self._checked, self.deleted_ms, self._backlogs, self.unchecked = tables
        self.filter_bytes = _bytes_in(chain.from_iterable(map(dict.values, self._filters.values())))
        self._credit_bytes, self.credit_bytes = {}, 0
        for topic, groups in self._credits.items():
            for group, queues in groups.items():
                self._count(group, topic, _credits_size(chain.from_iterable(queues.values())))


def _begun(starts: Mapping[int, int], pops: Mapping[int, Window], windows: Mapping[int, Committed]) -> Iterator[Range]:
    """Yield the range from a group's offset to the end of its ordered pop or window, in each queue."""
    for at, popped in pops.items():
        if (start := starts.get(at, BEGUN)) >= 0:
            unfinished = [each.offset for each in popped.messages if not each.is_acknowledged]
            yield at, start, popped.messages[-1].offset + 1, unfinished
    for at, row in windows.items():
        if row.window.unfinished and at not in pops and (start := starts.get(at, BEGUN)) >= 0:
            yield at, start, row.window.end, row.window.unfinished


def _slowest(rows: list[Mapping[int, int]]) -> Mapping[int, int]:
    """Return the lowest offset of each queue in which every group has one."""
    lows, *others = sorted(rows, key=len) or [{}]
    for row in others:
        lows = {at: offset if (offset := row.get(at, BEGUN)) < low else low for at, low in lows.items()}
    has_markers = min(lows.values(), default=0) < 0
    return {at: low for at, low in lows.items() if low >= 0} if has_markers else lows
