"""Counts the messages that retention deleted before a consumer group had finished them. Purges do not count.

That includes delayed messages and held dead letters. What is lost before any group subscribes counts for `NO_GROUP`.
So does a delayed message whose destination is unreadable, under `TIMER_TOPIC`.
A task that no filter of its work queue has matched counts for each subscriber.

Every member of a Raft group counts for itself, from the log that it applies, so an election changes nothing. The counts
are kept in memory. After a restart, a node knows only of the losses that no group's offset has passed yet.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from itertools import chain, filterfalse
from typing import TYPE_CHECKING, Final

import trio

from broker.access.service import real_topic
from broker.delay_levels import MAX_LEVEL
from broker.state.offsets import BEGUN
from broker.state.pop_batches import QueueKey, offsets_of
from broker.state.topics import dlq_topic, owner_of, retry_topic
from broker.storage.queue_files import first_untrimmed
from broker.storage.queue_repair import is_transient
from broker.storage.records import UNIT, decode_record, find_property
from dledger.wake_up import WakeUp
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.remoting.pop_info import normal_topic
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

SCAN_INTERVAL_S: Final = 10.0
PAUSE_PER_SCAN: Final = 20
"""The pause after a scan is at least this many times as long as the scan, which matters with very many groups."""
DELAYED_AT_ONCE: Final = 500
"""The number of delayed messages that are counted before other tasks may run."""
LOGGED_MAX: Final = 20
"""The number of (group, topic) pairs that one scan names in the log."""
NO_GROUP: Final = ""


def delayed_before(state: BrokerState, position: int) -> tuple[Iterator[int | None], dict[tuple[str, int], int]]:
    """Return the positions of the undelivered delayed messages before `position`, with None for a delivered one.

    The queues are read at once, so the result stays valid after a trim. For each queue that cannot be read now, the
    second result has the offset of its first undelivered message instead.
    """
    tables, queues = state.tables, state.queues
    unreadable: dict[tuple[str, int], int] = {}

    def units_of(topic: str, queue_id: int, offset: int) -> bytes:
        low, high = queues.offsets_of(topic, queue_id)
        low = max(low, offset)
        try:
            end = first_untrimmed(position, low, high, lambda at: queues.first_position(topic, queue_id, at) or 0)
            return queues.units(topic, queue_id, low, end - low)
        except OSError as error:
            if is_transient(error):
                unreadable[topic, queue_id] = low
                return b""
            raise

    levels = b"".join([units_of(SCHEDULE_TOPIC, at, tables.delay.get(at + 1) or 0) for at in range(MAX_LEVEL)])
    timers, delivered = units_of(TIMER_TOPIC, 0, tables.timers.begin[0]), tables.timers.delivered
    waiting = (at if (due_ms, at) > delivered else None for at, _size, due_ms in UNIT.iter_unpack(timers))
    return chain((unit[0] for unit in UNIT.iter_unpack(levels)), waiting), unreadable


class ExpiredMessages:
    """Compares the groups' offsets with the minimum offsets of their queues.

    A background scan does this after a trim. An offset that moves earlier is compared first, because it then no longer
    shows the loss. Each queue offset is counted at most once for a group, even if the group's offset moves back.
    """

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._owner_of_letters = lru_cache(1)(lambda topic, _applied_index: state.holds.owner_of_letters(topic))
        """It may scan all topics of a group, and one entry can ask for each of thousands of groups."""
        self._clear()
        state.offsets.on_moving.append(self._offset_moving)
        self._delayed: deque[Iterator[int | None]] = deque()
        """The positions of the delayed messages that each trim has deleted. Their files stay until they are counted."""
        self._has_delayed = WakeUp()
        state.on_loss.append(self._deleting_needed)
        state.tables.floors.on_rising.append(self._floor_rising)
        state.tables.task_readers.on_skipped.append(self._tasks_skipped)
        self._may_scan = WakeUp()
        state.on_role.append(self._role_changed)
        state.on_reset.append(self._clear)
        state.topics.on_deleted.append(self._topics_deleted)
        state.offsets.on_group_deleted.append(self._note_finished)
        state.on_groups_changed.append(self._groups_changed)

    def _clear(self) -> None:
        self._owner_of_letters.cache_clear()
        self._first_scan_ms: int | None = None
        self.counts: dict[str, Counter[str]] = {}
        """The number of expired messages by topic and group."""
        self._unlogged: Counter[tuple[str, str]] = Counter()
        self._scanned_to: int | None = None
        """The start of the log at the last scan, or None before the first."""
        self._scanned_floors = 0
        """The value of `QueueTable.floor_changes` at the last scan."""
        self._scanned: dict[str, dict[int, int]] = {}
        """By topic and queue id, the offset up to which all groups have been counted."""
        self._ahead: dict[str, dict[int, dict[str, int]]] = {}
        """By topic, queue id and group, the offset up to which a group has been counted since that scan."""
        self._joined: dict[str, dict[str, dict[int, int]]] = {}
        """By topic and group, the minimum offsets at which the group has subscribed since that scan.

        For `NO_GROUP`, how far the last subscriber had finished the messages before those.
        """
        self._unread_at_loss: set[str] = set()
        """The held topics that had no group when a trim last deleted needed messages."""
        self._lows_at: tuple[int, ...] = ()
        self._lows: dict[str, dict[int, int]] = {}
        """By topic, those offsets in the state `_lows_at`. One entry may add thousands of subscribers."""
        self._in_flight: dict[QueueKey, int] = {}
        """The offset up to which in-flight messages have been counted, for queues that have deleted ones."""
        self._unreadable_popped: dict[QueueKey, set[int]] = {}
        """The offsets that were in flight at a trim, for queues that have yet to find out how far it went."""
        self._unreadable_delayed: dict[tuple[str, int], int] = {}
        """The first undelivered offset at that trim, for such queues of delayed messages."""

    @property
    def since_ms(self) -> int:
        """The wall time from which the counts are complete. Some losses show only in comparison with a first scan."""
        return self._first_scan_ms or self._state.env.clock.wall_ms()

    @property
    def _is_in_log_order(self) -> bool:
        """Whether offsets and minimum offsets belong to the same log entry.

        They do not while the node catches up with the entry for a trim that its files already reflect.
        """
        return self._state.raft.is_serving and self._state.queues.trimmed_to <= self._state.raft.agreed_trim_position

    @property
    def _is_scan_due(self) -> bool:
        queues = self._state.queues
        return queues.trimmed_to > (self._scanned_to or 0) or queues.floor_changes != self._scanned_floors

    def of(self, group: str, topic: str) -> int:
        """Return the number of the topic's messages that have expired for the group, without waiting for a scan."""
        self._count_now(topic, [group])
        return self.counts[topic][group] if topic in self.counts else 0

    # -------------------------------------------------------------------------------------------------------- counting

    def _count_now(self, topic: str, groups: Iterable[str], queue_ids: Iterable[int] | None = None) -> None:
        if not self._is_scan_due or not self._is_in_log_order:
            return
        queues, scanned, floors = self._state.queues, self._scanned.get(topic, {}), self._state.tables.floors
        # Most queues have nothing to count, whatever the group. That includes those that were only purged.
        lows = (
            queues.min_offsets(topic) if queue_ids is None else {at: queues.min_offset(topic, at) for at in queue_ids}
        )
        due = [(at, low) for at, low in lows.items() if low > scanned.get(at, 0) and low > floors.purged_to(topic, at)]
        is_filtered = bool(due) and self._state.holds.is_filtered(topic)
        for group in groups if due else ():
            self._count_up_to(due, group, topic, is_filtered)

    def _offset_moving(self, group: str, topic: str, queue_id: int, _distance: int, _by_pop: bool) -> None:
        state = self._state
        if not self._is_scan_due or not self._is_in_log_order:
            return
        is_new = not state.offsets.is_subscribed(group, topic)
        if topic in self._unread_at_loss:  # once a group has subscribed, nothing shows these losses
            self._unread_at_loss.remove(topic)
            self._count_now(topic, [NO_GROUP])
        if is_new and group not in (owner_of(topic), self._keeper_of(topic)) and (lows := self._unscanned(topic)):
            self._joined.setdefault(topic, {})[group] = lows  # it has not needed the messages before these
        self._count_up_to([(queue_id, state.queues.min_offset(topic, queue_id))], group, topic)

    def _unscanned(self, topic: str) -> dict[int, int]:
        """Return the minimum offsets of a topic's queues that have risen since the last scan. The result is shared."""
        queues, scanned = self._state.queues, self._scanned.get(topic, {})
        if self._lows_at != (now := (self._state.committed_position, queues.trimmed_to, queues.floor_changes)):
            self._lows_at, self._lows = now, {}
        if topic not in self._lows:
            self._lows[topic] = {at: low for at, low in queues.min_offsets(topic).items() if low > scanned.get(at, 0)}
        return self._lows[topic]

    def _count_up_to(
        self, lows: Iterable[tuple[int, int]], group: str, topic: str, is_filtered: bool | None = None
    ) -> None:
        """Count the messages from a group's offsets to the `lows`, (queue id, minimum), unless they are counted."""
        state, holds = self._state, self._state.holds
        scanned, joined = self._scanned.get(topic, {}), self._joined.get(topic, {}).get(group, {})
        purged_to = state.tables.floors.purged_to
        due = [
            (at, low, counted, purged)
            for at, low in lows
            if low > (counted := max(scanned.get(at, 0), joined.get(at, 0))) and low > (purged := purged_to(topic, at))
        ]
        if not due:
            return
        is_filtered = holds.is_filtered(topic) if is_filtered is None else is_filtered
        letters_of, total = self._owner_of_letters(topic, state.applied_index), 0
        row, ahead_of = state.offsets.row_of(group, topic), self._ahead.setdefault(topic, {})
        is_keeper = group in (NO_GROUP, letters_of) and group == self._keeper_of(topic)
        for at, low, counted, purged in due:
            offset: int | None
            is_unset = (offset := row.get(at, BEGUN)) < 0
            if is_unset and group != owner_of(topic):
                # Only an earlier scan shows that the messages were needed at the time of the trim.
                has_begun = state.offsets.is_subscribed(group, topic) or is_keeper
                # A closed queue keeps its tasks too.
                offset = 0 if holds.is_work_queue(topic) else holds.offset_of(group, topic, at)
                offset = offset if has_begun and self._scanned_to is not None else None
            elif is_unset or (self._scanned_to is not None and group == letters_of):
                offset = 0  # reading dead letters does not finish them
            first = low if offset is None else min(offset, holds.checked_to(topic, at, is_filtered))
            # A floor of dead letters passes only the resent ones.
            hidden = state.queues.floor(topic, at) if letters_of is not None and is_keeper else purged
            ahead = ahead_of.setdefault(at, {})
            total += max(0, low - max(first, counted, hidden, before := ahead.get(group, 0)))
            ahead[group] = max(low, before)
        self._add(group, topic, total)
        self._count_left(group, topic, total)

    def _count_left(self, group: str, topic: str, count: int) -> None:
        """Count a deleted group's lost retries for the work queues to which they would have returned."""
        state = self._state
        if count and state.groups.get(group) is None:
            is_pulled = topic == retry_topic(group)
            for origin in state.offsets.topics_of(group) if is_pulled else [normal_topic(group, topic)]:
                if topic in state.holds.left_retries(group, origin):
                    self._tasks_skipped(origin, count)

    def _keeper_of(self, topic: str) -> str | None:
        """Return the group for which a topic's messages are held although it has no offsets in them, if any."""
        holds = self._state.holds
        if (owner := self._owner_of_letters(topic, self._state.applied_index)) is not None:
            return owner if self._state.groups.get(owner) else NO_GROUP
        return NO_GROUP if topic in holds and next(holds.holders(topic), None) is None else None

    def _floor_rising(self, topic: str, queue_ids: list[int], is_purge: bool) -> None:
        """Count the losses so far before a purge, or a floor of dead letters, covers them."""
        self._count_unreadable()
        if is_purge or topic.startswith(DLQ_TOPIC_PREFIX):
            self._count_now(topic, self._groups_of(topic), queue_ids)
        elif self._keeper_of(topic) == NO_GROUP:  # once a group has subscribed, nothing shows these losses
            self._count_now(topic, [NO_GROUP], queue_ids)

    def _deleting_needed(self, position: int) -> Callable[[], None]:
        self._count_unreadable()  # before the minimum offsets rise again
        return partial(self._needed_deleted, *delayed_before(self._state, position))

    def _needed_deleted(self, delayed: Iterator[int | None], unreadable: dict[tuple[str, int], int]) -> None:
        if self._is_in_log_order or self._state.raft.has_trimmed_alone:
            self._unreadable_delayed = unreadable | self._unreadable_delayed
            self._unread_at_loss = set(filterfalse(self._state.offsets.readers_of, self._state.holds.topics))
            for topic in filter(self._state.tables.task_readers.is_filtered, self._state.holds.topics):
                self._count_now(topic, self._groups_of(topic))  # before the audit passes the deleted tasks
            for _ in self._count_in_flight():
                pass  # without a pause, because the next entry may remove them from the table
            self._state.raft.keep_files_from(self._state.raft.first_position)
            self._delayed.append(delayed)
            self._has_delayed.notify()

    def _count_in_flight(self) -> Iterator[None]:
        """Count the deleted messages that were popped and not acknowledged. Retention rarely deletes any."""
        state, table = self._state, self._state.tables.pop
        for group, topic in table.readers():
            popped: dict[int, set[int]] = {
                queue_id: set()
                for queue_id, first in table.first_in_flight(group, topic).items()
                if first < self._first_kept(topic, queue_id) or not self._is_settled(topic, queue_id)
            }
            for key, batch in table.of_topic(group, topic) if popped else ():
                if key.queue_id in popped:
                    popped[key.queue_id].update(offsets_of(key.start, batch.bits))
            for queue_id, offsets in popped.items():
                # After a reset, the messages from the group's offset on are counted as waiting.
                end = state.offsets.query(group, topic, queue_id) or 0
                self._count_popped((group, topic, queue_id), {at for at in offsets if at < end})
            yield

    def _first_kept(self, topic: str, queue_id: int) -> int:
        queues = self._state.queues
        return next(iter(queues.pinned(topic, queue_id)), queues.min_offset(topic, queue_id))

    def _is_settled(self, topic: str, queue_id: int) -> bool:
        """Return whether a queue's minimum offset reflects the last trim. It does not while the queue is unreadable."""
        queue = self._state.queues.get(topic, queue_id)
        return queue is None or queue.settled_to >= self._state.queues.trimmed_to

    def _count_popped(self, queue: QueueKey, offsets: set[int]) -> None:
        state, (group, topic, queue_id) = self._state, queue
        offsets |= self._unreadable_popped.pop(queue, set())
        if not self._is_settled(topic, queue_id):
            self._unreadable_popped[queue] = offsets
        deleted = range(self._in_flight.get(queue, 0), self._first_kept(topic, queue_id))
        purged, pins = state.tables.floors.purged_to(topic, queue_id), state.queues.pins.get(topic, {})
        count = sum(at in deleted and (at >= purged or at in pins.get(queue_id, ())) for at in offsets)
        self._add(group, topic, count)
        if state.holds.has_left(group, origin := normal_topic(group, topic)):
            self._tasks_skipped(origin, count)
        self._in_flight[queue] = deleted.stop

    def _count_unreadable(self) -> None:
        """Count the losses of the queues that were unreadable at a trim, if they have been repaired since."""
        for queue in list(self._unreadable_popped):
            self._count_popped(queue, set())
        for key in [each for each in self._unreadable_delayed if self._is_settled(*each)]:
            self._add(NO_GROUP, TIMER_TOPIC, self._state.queues.min_offset(*key) - self._unreadable_delayed.pop(key))

    async def count_delayed(self) -> None:
        """Count the delayed messages that trims have deleted, for their destination topics, until cancelled."""
        state = self._state
        while True:
            lost: Counter[str] = Counter()
            try:
                while self._delayed:
                    for number, position in enumerate(self._delayed.popleft()):
                        if not number % DELAYED_AT_ONCE:
                            await trio.lowlevel.checkpoint()
                        if position is not None and (data := await state.reader.read_anywhere(position)) is not None:
                            record = decode_record(data)
                            name, properties = real_topic(record).encode(), record.properties
                            is_dropped = state.tables.is_dropped(name, record)
                            origin = (find_property(properties, b"RETRY_TOPIC\x01") or b"").decode(errors="replace")
                            is_task = state.holds.has_left(owner_of(name.decode()) or "", origin)
                            topic = origin if is_task else name.decode()
                            lost[topic] += not is_dropped and not state.timers.is_recalled(name, properties)
                        elif position is not None and state.reader.is_damaged(position):
                            self._add(NO_GROUP, TIMER_TOPIC, 1)
            finally:
                state.raft.keep_files_from(None)
            for topic, count in lost.items():
                for group in dict.fromkeys(self._groups_of(topic)) or [NO_GROUP] if state.topics.get(topic) else ():
                    self._add(group, topic, count)
                await trio.lowlevel.checkpoint()
            await self._has_delayed.wait()

    def _tasks_skipped(self, topic: str, count: int) -> None:
        for group in (list(self._state.holds.subscribers(topic)) or [NO_GROUP]) if count else ():
            self._add(group, topic, count)

    def _add(self, group: str, topic: str, count: int) -> None:
        if count > 0 and self._state.groups.get(group) is None and topic in self._state.holds.claimed(group):
            group = NO_GROUP
        if count > 0 and (group == NO_GROUP or self._state.groups.get(group) is not None):
            self.counts.setdefault(topic, Counter())[group] += count
            self._unlogged[group, topic] += count

    # -------------------------------------------------------------------------------------------------------- scanning

    async def run(self) -> None:
        """Count and log the losses of all groups after each trim, until cancelled."""
        state, clock = self._state, self._state.env.clock
        while True:
            # Wait until the queues have found their minimum offsets in the background, because that reads files.
            runs, position, begun_s = state.runs, state.queues.all_settled_to, clock.monotonic()
            has_changed = position != self._scanned_to or state.queues.floor_changes != self._scanned_floors
            if has_changed and (position or not state.queues.trimmed_to) and self._is_in_log_order:
                scan = self._scan(position)
                while state.runs == runs and self._is_in_log_order and list(state.steps.one_step(scan)):
                    await trio.lowlevel.checkpoint()
            self._count_unreadable()
            self._log()
            earliest_s = begun_s + PAUSE_PER_SCAN * (clock.monotonic() - begun_s)
            with clock.move_on_at(max(earliest_s, next_tick(clock, SCAN_INTERVAL_S))):
                await self._may_scan.wait()

    def _role_changed(self, *_role: object) -> None:
        if self._scanned_to is None:  # the tables were just loaded
            self._may_scan.notify()

    def _scan(self, position: int) -> Iterator[None]:
        """Count all groups in the queues that have lost messages. The tables may change while this is suspended."""
        queues, query = self._state.queues, self._state.offsets.query
        floor_changes, state = queues.floor_changes, self._state
        is_filtered = lru_cache(1)(lambda topic, _applied_index: state.holds.is_filtered(topic))
        if self._scanned_to is None:  # later losses are counted at once
            yield from self._count_in_flight()
        for topic in queues.topics() if position != (self._scanned_to or 0) else list(queues.floors):
            yield
            joined = self._joined.get(topic, {}).copy()
            for queue_id in queues.queues_of(topic):
                if (queue := queues.get(topic, queue_id)) is None:
                    continue
                low = queue.min_offset
                if low > self._scanned.get(topic, {}).get(queue_id, 0):
                    for group in self._groups_of(topic):
                        is_behind = (query(group, topic, queue_id) or 0) < low or topic == dlq_topic(group)
                        if is_behind and not queue.gone:
                            has_filter = is_filtered(topic, state.applied_index)
                            self._count_up_to([(queue_id, low)], group, topic, has_filter)
                        yield
                    if not queue.gone:
                        self._scanned.setdefault(topic, {})[queue_id] = low
                        # A later trim may have let groups be counted further meanwhile.
                        if queue.min_offset == low:
                            self._ahead.get(topic, {}).pop(queue_id, None)
                yield
            if later := {g: lows for g, lows in self._joined.pop(topic, {}).items() if lows is not joined.get(g)}:
                self._joined[topic] = later
        self._scanned_to, self._scanned_floors = position, floor_changes
        self._first_scan_ms = self.since_ms

    def _groups_of(self, topic: str) -> Iterator[str]:
        yield from self._state.offsets.subscribed_to(topic)
        yield from (group for group in (owner_of(topic), self._keeper_of(topic)) if group is not None)

    def _log(self) -> None:
        log, unlogged, self._unlogged = self._state.log, self._unlogged, Counter()
        for (group, topic), count in unlogged.most_common(LOGGED_MAX):
            log.warning("retention deleted unread messages", consumer_group=group, topic=topic, messages=count)
            del unlogged[group, topic]
        if unlogged:
            text = "retention deleted unread messages of further groups and topics; see `quorate group list`"
            log.warning(text, pairs=len(unlogged), messages=unlogged.total())

    def _topics_deleted(self, names: set[str]) -> None:
        for name in names:
            for table in (self.counts, self._scanned, self._ahead, self._joined, self._lows):
                table.pop(name, None)
        self._in_flight = {queue: low for queue, low in self._in_flight.items() if queue[1] not in names}
        self._unreadable_popped = {key: at for key, at in self._unreadable_popped.items() if key[1] not in names}

    def _note_finished(self, group: str) -> None:
        """Before a deleted group's offsets go, keep the next scan from counting what it has finished as unread."""
        offsets, holds = self._state.offsets, self._state.holds
        for topic in offsets.topics_of(group) if self._is_scan_due and self._is_in_log_order else ():
            if topic in holds and not (topic.startswith(DLQ_TOPIC_PREFIX) or any(holds.subscribers(topic))):
                row, lows = offsets.row_of(group, topic), self._unscanned(topic)
                self._joined.setdefault(topic, {})[NO_GROUP] = lows | {
                    at: offset for at, low in lows.items() if (offset := row.get(at, 0)) < low
                }

    def _groups_changed(self, names: list[str]) -> None:
        for name in names:
            if self._state.groups.get(name) is None:
                for counts in self.counts.values():
                    counts.pop(name, None)
                self._in_flight = {queue: low for queue, low in self._in_flight.items() if queue[0] != name}
                self._unreadable_popped = {key: at for key, at in self._unreadable_popped.items() if key[0] != name}
