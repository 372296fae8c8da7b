"""Selects the messages that a pop takes from one queue: the next undelivered ones that match its filter.

A pop may take messages that are not committed yet. Its entry follows theirs in the log, so it is committed only if they
are, and nothing is read or returned before that.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable
from errno import EIO
from operator import itemgetter
from typing import Any, Final

from attrs import Factory, define, frozen

from broker.consume.filters import UNITS_SCANNED_MAX, PropertyScan, units_scanned
from broker.consume.long_poll import SUSPEND_MAX_MS
from broker.consume.offsets import is_new_queue
from broker.consume.pending_resets import PendingResets
from broker.consume.pop_waits import PopWaits
from broker.consume.subscribers import limited_start
from broker.errors import TRANSIENT_ERRNOS, LogUnreadable
from broker.pop.ack import ORDERED_MAX
from broker.pop.batcher import Opened, PopBatcher
from broker.produce.policy import has_priorities
from broker.sql92.filters import Filter
from broker.state.machine import BrokerState
from broker.state.pop_batches import RELEASED_MS, Batch, BatchKey, QueueKey
from broker.state.pop_order import Window
from broker.storage.queue_state import QueueState
from broker.storage.records import UNIT, UNIT_BYTES, tag_key
from quorate.remoting.attributes import PRIORITY_FACTOR
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import RETRY_TOPIC_PREFIX

_OFFSETS: Final = struct.Struct(">I16xqq")
"""Unpacks the size, queue offset and physical offset of a record."""


@frozen
class MessageFilter:
    """A pop's filter, by tags or by SQL92. With neither, every message matches."""

    codes: frozenset[bytes] | None = None
    """The accepted tag hashes (their low 32 bits), or None if there is no tag filter."""
    sql92: Filter | None = None
    own: Filter | None = None
    """If set, `sql92` covers the whole group, and the pop stops in front of a message that only others want."""
    offsets: Collection[int] = ()
    """The queue offsets of messages that match whatever `codes` says."""


@define
class Selection:
    """The messages that a pop has selected from one queue.

    `messages` is empty if the pop's filter rejected every message that was checked.
    """

    group: str
    topic: str
    queue_id: int
    next_offset: int
    """The queue offset at which the next pop continues."""
    messages: list[tuple[int, int, int]] = Factory(list)
    """Queue offset, log position and size of each message."""
    times: dict[int, int] = Factory(dict)
    """For an ordered pop, maps each message's queue offset to the number of times it was delivered before."""
    is_after_reset: bool = False
    """Whether this is the first pop after a reset, which may not be committed yet."""
    own: Filter | None = None
    """See `MessageFilter.own`."""
    is_stopped: bool = False
    """Whether the message at `next_offset` waits for another member of the group."""

    @property
    def queue(self) -> QueueKey:
        return self.group, self.topic, self.queue_id

    @property
    def start(self) -> int:
        return self.messages[0][0]

    @property
    def ranges(self) -> list[tuple[int, int]]:
        """The log position and size of each message."""
        return list(map(itemgetter(1, 2), self.messages))

    @property
    def nbytes(self) -> int:
        return sum(map(itemgetter(2), self.messages))

    def opened(self, pop_ms: int, invisible_ms: int) -> Opened:
        """Return (batch key, batch, next offset) for the selected messages, to pass to `PopBatcher.log`."""
        start, count = self.start, len(self.messages)
        if self.messages[-1][0] == start + count - 1:  # no filter has skipped a message
            bits = (1 << count) - 1
        else:
            bits = sum(1 << offset - start for offset, _position, _size in self.messages)
        key = BatchKey(self.group, self.topic, self.queue_id, start, pop_ms)
        return key, Batch(invisible_ms, bits), self.next_offset


def split_records(joined: bytes, ranges: list[tuple[int, int]]) -> dict[int, bytes]:
    """Split the concatenated records at the (position, size) `ranges`, and return them by position."""
    end = 0
    return {position: joined[end : (end := end + size)] for position, size in ranges}


class DiskNeeded(Exception):
    """Raised when an SQL92 filter needs messages that are not in memory. Pass it to `Selector.search_cold`."""

    def __init__(self, scan: PropertyScan, selection: Selection, source: QueueState, begun_at: int | None) -> None:
        super().__init__(f"messages of {selection.topic} {selection.queue_id} must be read from the disk")
        self.scan = scan
        self.selection = selection
        self.source = source
        self.begun_at = begun_at
        """The group's next offset when the scan began. If it changes meanwhile, the scan's result is discarded."""

    @property
    def queue(self) -> QueueKey:
        return self.selection.queue


class Selector:
    """Selects messages for pops, and sets the initial offset of a group that is new to a queue."""

    def __init__(self, state: BrokerState, batcher: PopBatcher, resets: PendingResets, waits: PopWaits) -> None:
        self._waits = waits
        self._state = state
        self._queues = state.queues
        self._batcher = batcher
        self._resets = resets
        self._rng = state.env.rng("broker.pop_priority")
        self.terms = 0
        """The work of all scans that have made progress, in the unit of `TERMS_SCANNED_MAX`."""

    def starts(self, group: str, topic: str, queue_ids: Iterable[int], *, from_end: bool) -> dict[int, int]:
        """Return where a group that is new to a topic starts, in those of the queues in which it has no offset.

        With `from_end` it starts at each queue's last message, except in a retry topic, a held topic or a new queue.
        """
        from_end = from_end and not self._state.holds.may_hold(topic)
        starts = {}
        for queue_id in () if self._state.topics.is_being_deleted(topic) else queue_ids:
            queue = group, topic, queue_id
            if self._batcher.next_offset(*queue) is None and not self._state.offsets.has_unlogged(*queue):
                low, high = self._queues.offsets_of(topic, queue_id)
                is_late = from_end and not topic.startswith(RETRY_TOPIC_PREFIX) and high > low
                is_late = is_late and not is_new_queue(self._state, topic, queue_id)
                if is_late:  # a consumer that pops from the Raft groups in turn may have begun in another one
                    wanted = min(high - 1, max(low, self._state.holds.stored_since_poll(topic, queue_id)))
                    starts[queue_id] = limited_start(self._state, *queue, wanted)
                else:
                    starts[queue_id] = self._state.holds.reserve_start(group, topic, queue_id)
        return starts

    def unread_queues(self, group: str, topic: str, count: int) -> list[int]:
        """Return, cheaply, those of a topic's first `count` queues that may have messages for the group."""
        offset_of, queues = self._state.offsets.row_of(group, topic).get, self._queues.pending.get(topic.encode(), {})
        return [
            at for at, queue in queues.items() if queue.min_offset < queue.next_offset != offset_of(at) and at < count
        ]

    def backlog(self, group: str, topic: str, count: int) -> int:
        """Return, cheaply, the number of messages after the group's committed offsets in the first `count` queues."""
        offset_of, queues = self._state.offsets.row_of(group, topic).get, self._queues.pending.get(topic.encode(), {})
        return sum(
            [
                queue.max_offset - max(queue.min_offset, offset)
                for at, queue in queues.items()
                if (offset := offset_of(at, 0)) < queue.max_offset and at < count
            ]
        )

    def drained_queues(self, group: str, topic: str) -> set[int]:
        """Return, cheaply, queues in which the group's offset is at the end, and is not about to change."""
        offsets = self._state.offsets
        row, queues = offsets.row_of(group, topic), self._queues.pending.get(topic.encode(), {})
        popping = self._batcher.popping_queues(group, topic, len(row))
        if popping is None or self._resets.may_have(group, topic):
            return set()
        drained = {at for at, offset in row.items() if offset == (queues[at].next_offset if at in queues else 0)}
        drained -= popping
        return drained if offsets.are_logged else {at for at in drained if not offsets.has_unlogged(group, topic, at)}

    def follows_priorities(self, group: str, config: TopicConfig) -> bool:
        """Return whether this pop reads the topic's queues from the highest priority to the lowest."""
        if not has_priorities(config):
            return False
        settings = self._state.groups.find(group)
        factor = PRIORITY_FACTOR.of({} if settings is None else settings.attributes)
        return factor == PRIORITY_FACTOR.default or self._rng.randrange(100) < factor

    def _start_offset(self, group: str, topic: str, queue_id: int, pending_end: int) -> int:
        """Return the offset at which the group's next pop starts in this queue. A pending reset takes effect here.

        A queue without an offset was added after the group began, or holds its retries, so it is read from the start.
        """
        low, high = self._queues.offsets_of(topic, queue_id)
        resets = self._resets
        offset = resets.take(group, topic, queue_id) if resets else None
        if offset is not None:
            offset = self._state.tables.moves.translate(topic, queue_id, offset)
            self._state.offsets.update(group, topic, queue_id, offset)
        else:
            offset = self._batcher.next_offset(group, topic, queue_id)
        if offset is None:
            offset = low
            self._state.offsets.update(group, topic, queue_id, offset)
        if offset > pending_end:
            # The end of the log was lost, or the topic was created again.
            return low if self._state.offsets.was_recreated(group, topic) else high
        return max(offset, low)

    def select(
        self,
        group: str,
        topic: str,
        queue_id: int,
        wanted: MessageFilter,
        messages_max: int,
        bytes_max: int,
    ) -> Selection | None:
        """Select messages that match the filter `wanted` from one queue. Return None if the queue has none now.

        Raises DiskNeeded if an SQL92 filter must read from disk.
        """
        batcher, key = self._batcher, (group, topic, queue_id)
        queue = self._queues.pending.get(topic.encode(), {}).get(queue_id)
        if queue is None and self._state.offsets.query(*key) == 0 and self._resets.get(*key) is None:
            return None  # a shortcut for the many unused queues of a topic with priorities
        if batcher.is_blocked(key) or self._state.topics.is_being_deleted(topic):
            return None
        if (group, topic) in self._resets.in_progress:
            return None
        is_after_reset = self._resets.get(*key) is not None
        offset = self._start_offset(group, topic, queue_id, 0 if queue is None else queue.next_offset)
        if queue is None or offset >= queue.next_offset:
            return None
        # An SQL92 filter must read the messages, and a pause or another change must take effect before the later ones.
        state = self._state
        is_changing = state.topics.is_pending(topic) or state.tables.purges.is_pending(topic)
        waits_for_commit = wanted.sql92 or is_changing or state.groups.is_pending(group)
        end = queue.max_offset if waits_for_commit else queue.next_offset
        if offset >= end:
            return None
        selection = Selection(group, topic, queue_id, offset, is_after_reset=is_after_reset, own=wanted.own)
        try:
            if wanted.sql92 is not None:
                self._select_by_sql92(selection, wanted.sql92, messages_max, bytes_max, queue)
            else:
                self._select_by_tags(selection, wanted, messages_max, bytes_max, queue, end)
                self.terms += selection.next_offset - offset
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS and error.errno != EIO:
                raise
            return None  # the units are being rebuilt, or no file descriptor is available
        # Only a pop's own entry may move the group past uncommitted messages, because it is truncated with them.
        taken_to = selection.messages[-1][0] + 1 if selection.messages else 0
        selection.next_offset = min(selection.next_offset, max(queue.max_offset, taken_to))
        return self.found(selection) if selection.messages or offset < queue.max_offset else None

    def found(self, selection: Selection) -> Selection | None:
        """Move the group past a selection without messages. Return None if it has no further message either.

        Also return None while retention removes a selected message, which could not be redelivered.
        """
        if selection.messages:
            if not self._state.holds.is_being_removed(selection.topic, selection.queue_id, *selection.messages[0][:2]):
                return selection
            self._waits.wake_at(self._state.env.clock.monotonic(), *selection.queue)
            return None
        if not self._batcher.has_unproposed(selection.queue):  # that pop may yet be rejected
            self._state.offsets.update(selection.group, selection.topic, selection.queue_id, selection.next_offset)
        has_more = selection.next_offset < self._queues.max_offset(selection.topic, selection.queue_id)
        return selection if has_more and not selection.is_stopped else None

    def _select_by_tags(
        self,
        selection: Selection,
        wanted: MessageFilter,
        messages_max: int,
        bytes_max: int,
        queue: QueueState,
        end: int,
    ) -> None:
        scan_end = min(selection.next_offset + UNITS_SCANNED_MAX, end)
        messages, codes = selection.messages, wanted.codes
        step = messages_max
        nbytes = 0
        pending = self._state.in_flight.units_of(queue) if scan_end > queue.max_offset else b""
        while selection.next_offset < scan_end and len(messages) < messages_max:
            first = selection.next_offset
            count = min(step, scan_end - first)
            if (staged := first - queue.max_offset) >= 0:
                units = pending[staged * UNIT_BYTES : (staged + count) * UNIT_BYTES]
            else:
                count = min(count, -staged)
                units = self._queues.units(selection.topic, selection.queue_id, first, count)
            for offset, (position, size, tags_code) in enumerate(UNIT.iter_unpack(units), first):
                if codes is None or tag_key(tags_code) in codes or offset in wanted.offsets:
                    nbytes += size
                    if nbytes > bytes_max and messages:
                        selection.next_offset = offset
                        return
                    messages.append((offset, position, size))
                    if len(messages) == messages_max:
                        selection.next_offset = offset + 1
                        return
            selection.next_offset += len(units) // UNIT_BYTES
            if len(units) < count * UNIT_BYTES:
                return
            step *= 4

    # ------------------------------------------------------------------------------------------------ SQL92 filters

    def _select_by_sql92(
        self, selection: Selection, wanted: Filter, messages_max: int, bytes_max: int, queue: QueueState
    ) -> None:
        units = self._queues.units(selection.topic, selection.queue_id, selection.next_offset, units_scanned(wanted))
        raft, limits = self._state.raft, (messages_max, bytes_max, self._state.config.group.segment_bytes)
        context = raft.log_position, raft.is_intact, self._state.env.clock.monotonic
        scan = PropertyScan(wanted, units, selection.next_offset, *limits, *context, selection.own)
        if not scan.run(raft.read_cached) and not scan.found:
            raise DiskNeeded(scan, selection, queue, self._batcher.next_offset(*selection.queue))
        self._add_matches(selection, scan)
        self.terms += scan.terms

    async def search_cold(self, needed: DiskNeeded, is_outdated: Callable[[], bool]) -> Selection | None:
        """Finish a selection that raised DiskNeeded, by reading the messages from disk.

        Return the selected messages, or None if the pop must start over. Raises LogUnreadable.

        The caller must first add the queue to `PopBatcher.busy_queues`, which makes other pops skip it. This
        method removes it after the read.
        """
        selection, scan, queue = needed.selection, needed.scan, needed.queue
        try:
            while not scan.found and (part := scan.next_range()) is not None:
                if not scan.feed(await self._state.raft.read_cold(*part)):
                    if self._state.reader.is_damaged(part[0]):
                        raise LogUnreadable
                    return None
        finally:
            self._batcher.busy_queues.discard(queue)
        if needed.source.gone:  # a new topic of that name has other messages at these offsets
            return None
        is_reset = queue[:2] in self._resets.in_progress or self._resets.get(*queue) is not None
        if is_reset or is_outdated() or self._batcher.next_offset(*queue) != needed.begun_at:
            return None  # the offset also changes if an earlier pop is rejected
        self._add_matches(selection, scan)
        return self.found(selection)

    @staticmethod
    def _add_matches(selection: Selection, scan: PropertyScan) -> None:
        selection.next_offset, selection.is_stopped = scan.next_offset, scan.is_stopped
        for message in scan.found:
            size, offset, position = _OFFSETS.unpack_from(message)
            selection.messages.append((offset, position, size))


class OrderedSelector:
    """Selects messages for ordered pops.

    After a pop, the queue delivers nothing more until the popped messages are acknowledged or their invisible time
    expires.
    """

    def __init__(
        self, state: BrokerState, batcher: PopBatcher, resets: PendingResets, waits: PopWaits, selector: Selector
    ) -> None:
        self._state = state
        self._batcher = batcher
        self._resets = resets
        self._order = state.tables.pop_order
        self._waits = waits
        self._monotonic = state.env.clock.monotonic
        self._selector = selector

    def is_open(self, queue: QueueKey, attempt_id: str) -> bool:
        """Return whether an ordered pop may read the queue now.

        The queue is blocked while an earlier pop's messages are unacknowledged and invisible. A retry of that pop (same
        `attempt_id`) is not blocked. For a blocked queue, this method schedules the waiting pops to run again when the
        invisible time expires.
        """
        window = self._order.get(queue)
        if window is None or _is_of(window, attempt_id) or window.visible_at <= self._monotonic():
            return True
        # No pop waits longer, and the invisible time of an owned message would keep the timer for ever.
        self._waits.wake_at(min(window.visible_at, self._monotonic() + SUSPEND_MAX_MS / 1000), *queue)
        return False

    def select(
        self,
        group: str,
        topic: str,
        queue_id: int,
        wanted: MessageFilter,
        messages_max: int,
        bytes_max: int,
        *,
        attempt_id: str,
    ) -> Selection | None:
        """Select messages for an ordered pop. Return None while unacknowledged messages block the queue.

        A retry of the previous pop, recognized by its `attempt_id`, gets the same messages again.
        """
        if not self.is_open((group, topic, queue_id), attempt_id):
            return None
        if wanted != MessageFilter() and (owed := self._owed((group, topic, queue_id))):
            wanted, messages_max = MessageFilter(codes=frozenset(), offsets=owed), min(messages_max, len(owed))
        selection = self._selector.select(group, topic, queue_id, wanted, messages_max, bytes_max)
        return selection if selection is None else self.reconcile(selection, attempt_id)

    def _owed(self, queue: QueueKey) -> list[int]:
        """Return the offsets of the messages that the group has received and must finish, whatever its filter.

        Those are held messages, and those of a window to which new filters have added too many.
        """
        state, window = self._state, self._order.get(queue)
        if window is None or (queue[1] not in state.holds and len(window.messages) <= 2 * ORDERED_MAX):
            return []
        if self._resets.get(*queue) is not None or state.offsets.has_unlogged(*queue):  # these discard the window
            return []
        # An uncommitted pop without order may have taken some. A search for those would pass all later messages.
        low = max(state.queues.min_offset(*queue[1:]), self._batcher.next_offset(*queue) or 0)
        return [each.offset for each in window.messages if not each.is_acknowledged and each.offset >= low]

    def reconcile(self, selection: Selection, attempt_id: str) -> Selection | None:
        """Remove already acknowledged messages from `selection`, and set the redelivery counts of the rest.

        The acknowledgements and counts come from the queue's previous ordered pop. If every message is removed, the
        group moves past them, because the unacknowledged message that held it back has expired or no longer matches.
        """
        if not selection.messages:
            return selection
        window = self._previous(selection)
        is_again = window is not None and _is_of(window, attempt_id)
        selection.times = {}
        for offset, _position, _size in selection.messages:
            before = window.find(offset) if window is not None else None
            if before is None:
                selection.times[offset] = 0
            else:
                selection.times[offset] = before.times + (0 if is_again or before.invisible_ms == RELEASED_MS else 1)
        if window is not None:
            done = {message.offset for message in window.messages if message.is_acknowledged}
            selection.messages = [row for row in selection.messages if row[0] not in done]
            while not selection.messages and selection.next_offset in done:
                selection.next_offset += 1
        return self._selector.found(selection)

    def _previous(self, selection: Selection) -> Window | None:
        """Return the queue's previous ordered pop. A reset or an uncommitted rewind discards it."""
        is_rewound = selection.is_after_reset or selection.start < (self._state.offsets.query(*selection.queue) or 0)
        return None if is_rewound else self._order.get(selection.queue)

    def operation(self, selection: Selection, pop_ms: int, invisible_ms: int, attempt_id: str) -> tuple[Any, ...]:
        """Return the log operation that records an ordered pop.

        The operation replaces the record of the queue's previous pop. It therefore also includes that pop's messages
        with offsets after `selection.start`, so that the consumer group does not skip them.
        """
        key = selection.queue
        window = self._previous(selection)
        rows = {
            offset: [offset, selection.times[offset], invisible_ms, False] for offset, *_place in selection.messages
        }
        is_again = window is not None and _is_of(window, attempt_id)
        carried = window.messages if window is not None else []
        if ORDERED_MAX < len(carried) <= 2 * ORDERED_MAX and key[1] not in self._state.holds:
            # Each new filter adds messages, so forget those that it has filtered out.
            carried = [each for each in carried if each.is_acknowledged or each.offset >= selection.next_offset]
        for message in carried:
            if message.offset > selection.start and message.offset not in rows:
                untaken_ms = RELEASED_MS if is_again and message.invisible_ms > 0 else 0  # it never arrived
                wait_ms = message.invisible_ms if message.is_acknowledged else min(untaken_ms, message.invisible_ms)
                rows[message.offset] = [message.offset, message.times, wait_ms, message.is_acknowledged]
        return ("pop_ordered", *key, selection.start, pop_ms, attempt_id, [rows[offset] for offset in sorted(rows)])


def _is_of(window: Window, attempt_id: str) -> bool:
    return bool(attempt_id) and window.attempt_id == attempt_id and not window.is_expired
