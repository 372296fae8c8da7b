"""Defines which messages are still needed, for trims, floors, lag and the expiry count.

A consumer group *subscribes* to a topic if it exists and has offsets in it (`broker.consume.subscribers`). A message
is *unfinished* for the group from the group's offset on, and while it is in flight. In-flight messages are always
needed. In a *held* topic, so are all unfinished ones, the subscribers' retries and dead letters, and whatever was
stored since the last poll of the other Raft groups, which may have further subscribers. A new topic is held
until they have told whether they hold it. Delayed messages are needed until they are delivered, and half
messages while their transaction is open.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Set
from functools import cache, partial
from itertools import chain, filterfalse, islice, repeat
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from broker.delay_levels import MAX_LEVEL
from broker.peer_versions import RAFT_GROUPS_SINCE, WORK_QUEUES_SINCE
from broker.state.pop_batches import QueueKey
from broker.state.pop_order import Window
from broker.state.retry_topics import retry_topics_of, split_names
from broker.state.topics import HALF_TOPIC, dlq_topic, has_hold, open_queues, owner_of, retry_topic
from broker.steps import PART_ROWS, in_parts
from broker.storage.queue_repair import is_transient
from broker.storage.records import STORE_TIMESTAMP_END, store_timestamp_of
from quorate.remoting.attributes import RESERVE_TIME, WORK_QUEUE
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.remoting.names import validate_topic
from quorate.remoting.pop_info import RETRY_V2, pop_retry_topic

if TYPE_CHECKING:
    from broker.state.replicated import ReplicatedTables
    from broker.storage.consume_queue import QueueTable
    from dledger.group import RaftGroup

type Steps[T] = Generator[None, None, T]
"""A computation that yields between its steps, so that other tasks can run. The tables may change meanwhile."""

STEPS_AT_ONCE: Final = 100
"""The number of steps before other tasks may run. One step may have to open a queue's file."""
QUEUES_PER_STEP: Final = 8
"""Comparing a group's offsets in this many queues takes as long as one step."""
READERS_MAX: Final = 64
"""With more subscribers, a new group starts at a work queue's floor, because comparing them all takes too long."""
NOTHING_NEEDED: Final = (1 << 63) - 1
"""The floor of a log in which no message is needed, so that retention may delete any part of it."""


class Hold(NamedTuple):
    """The oldest message that a queue must keep."""

    position: int
    topic: str
    group: str | None
    """The consumer group that has yet to finish it, or None if no group reads the queue."""
    queue_id: int
    offset: int


class PendingNeeds(NamedTuple):
    """The messages that unapplied changes may make needed."""

    topics: set[str]
    """Any message of these topics."""
    offsets: dict[str, list[tuple[int, int]]]
    """By topic, the messages from each (queue id, offset) on."""


class Waiting(NamedTuple):
    groups: set[str]
    starts: dict[int, int]
    """By queue id, the lowest offset that a subscriber has left since the first of these groups began to wait."""


class _NeededAgain:
    """A set of topics, of which some are given by rules, because listing them for each change would take too long."""

    def __init__(self, tables: ReplicatedTables) -> None:
        self._tables = tables
        self.topics: set[str] = set()
        self.holders: set[str] = set()
        """Stands for the POP retry topics of these groups."""
        self.returned: set[str] = set()
        """Stands for the topics in which these groups have offsets, and for their POP retry topics of the V1 form."""

    def __contains__(self, name: str) -> bool:
        offsets, groups = self._tables.offsets, self._tables.groups
        if name.startswith(RETRY_TOPIC_PREFIX):
            owner, plus, _topic = name.removeprefix(RETRY_TOPIC_PREFIX).partition("+")
            of_v1 = (key for key in split_names(name) if key[0] in self.returned)
            if owner in self.holders if plus else any(offsets.has_offsets(*k) or not groups.get(k[0]) for k in of_v1):
                return True
        has_returned = bool(self.returned) and not self.returned.isdisjoint(offsets.readers_of(name))
        return has_returned or name in self.topics

    def clear(self) -> None:
        self.topics, self.holders, self.returned = set(), set(), set()


def _by_queue[T](queue_ids: Iterable[int], value: Callable[[int], T]) -> Steps[dict[int, T]]:
    """Return the `value` of each queue. Only a wide topic takes steps."""
    found = {}
    for number, queue_id in enumerate(queue_ids, 1):
        found[queue_id] = value(queue_id)
        if not number % PART_ROWS:
            yield from repeat(None, STEPS_AT_ONCE)
    return found


class Holds:
    """Knows the held topics, and how far their subscribers have come.

    With many groups a search takes long, so `refresh` runs it in steps. Whatever makes an older message needed after
    its start lowers its result, through `note_needed`.
    """

    def __init__(
        self, tables: ReplicatedTables, queues: QueueTable, raft: RaftGroup, monotonic: Callable[[], float]
    ) -> None:
        self._monotonic = monotonic
        self._tables = tables
        self._queues = queues
        self._raft = raft
        self._loads = 0
        self.topics: dict[str, bool] = {}
        """The held topics, each with whether it is a work queue."""
        self.found: dict[tuple[str, int], Hold] = {}
        """The holds at the last `refresh`, by topic and queue id."""
        self.oldest: tuple[Hold, int | None] | None = None
        """The oldest of them, and its store time if that could be read."""
        self.trimmed: set[str] = set()
        """The topics that, at the last `refresh`, would have needed a message before the start of the log."""
        self.long_lived: dict[str, None] = {}
        """The topics whose `reserve.time` exceeds the log's. No trim deletes their messages unless it is forced."""
        self.started: dict[str, dict[int, int]] = {}
        """By work queue and queue id, the lowest start that was chosen lately. It may not be committed yet."""
        self.uncorrected: set[str] = set()
        """The topics that have become held, until `TaskAudit` has corrected their offsets on this node."""
        self.needed_again = _NeededAgain(tables)
        """The topics in which older messages may have become needed, which outdates a decision to hide any."""
        self.resetting: Collection[tuple[str, str]] = ()
        """The (group, topic) of each reset that is not committed yet."""
        self.waiting: dict[str, Waiting] = {}
        """By topic, the new groups whose subscriptions wait for their turn on this leader."""
        self.polled_at = 0
        """Like `KnownRaftGroups.polled_at`, but of this node's own last poll, which it may not have logged."""
        self.polled_earlier: dict[str, int] = {}
        """The same for the topics that the last poll has deferred."""
        self.is_poll_failing = False
        """Whether the last poll was incomplete, which reports then name as the reason for a hold."""
        self.unpolled_from: int | None = None
        """Where the last complete poll began, until this leader has heard from all other Raft groups that are up."""
        self.configured = set(tables.config.other_groups)
        """The other Raft groups that count even if they have never run together with this one."""
        self.are_others_listed: bool | None = None
        """Whether the name servers listed other Raft groups at the last poll, or one has polled this one since."""
        self.popping: dict[int, list[Hold]] = {}
        """The first message in each queue of each pop that is not committed yet, which no search finds."""
        self.rising: dict[tuple[str, int], int] = {}
        """By topic and queue id, the floors that retention has proposed, and that are not committed yet."""
        self._known = 0
        """A safe floor: the result of the last `refresh`, lowered by what has become needed since it began."""
        self._needed_since = 0
        """The lowest position that has become needed since the latest `refresh` began."""
        self._held_since = 0
        """The same without what pops have taken."""
        self.found_before = 0
        """Any held message that `found` omits lies behind this position."""
        self._left: dict[str, list[str]] = {}
        """The topics of the group that is being deleted, whose offsets may be gone by the time of `_groups_changed`."""
        tables.groups.on_outdated.append(self._note_left)
        tables.topics.on_changed.append(self._topics_changed)
        tables.inheriting.on_changed = self._topics_changed
        tables.raft_groups.on_added = self._update_inheriting
        tables.groups.on_changed.append(self._groups_changed)
        tables.claims.on_changed.append(self._note_holder)
        tables.offsets.on_moving.append(self._offset_moving)

    def __contains__(self, topic: str) -> bool:
        return topic in self.topics

    def is_ordinary(self, topic: str) -> bool:
        """Return whether a topic is neither held, nor one for retries or dead letters."""
        return topic not in self.topics and not topic.startswith((RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX))

    def is_work_queue(self, topic: str) -> bool:
        return self.topics.get(topic, False)

    def may_be_work_queue(self, topic: str) -> bool:
        """Return whether a topic is a work queue, or may inherit that and must then account for its earlier tasks."""
        return self.is_work_queue(topic) or self._may_inherit(topic)

    def keeps_finished(self, topic: str) -> bool:
        """Return whether a topic is held and has never been a work queue, so that a new group reads all of it."""
        return self.topics.get(topic) is False and not self._tables.task_readers.has_begun(topic)

    def reload(self) -> None:
        """Find the held topics, after the tables have been loaded."""
        self._loads += 1
        self.popping.clear()
        self.uncorrected.clear()
        self.polled_at, self.polled_earlier = 0, {}
        self.topics, self.found, self.oldest, self.long_lived = {}, {}, None, {}
        self.note_needed(0)
        self._topics_changed(list(self._tables.topics.committed))

    def note_needed(self, position: int, *, is_popped: bool = False) -> None:
        """Keep the log from `position` on, until a search that begins later has finished."""
        self._known, self._needed_since = min(self._known, position), min(self._needed_since, position)
        if not is_popped:
            self.found_before, self._held_since = min(self.found_before, position), min(self._held_since, position)

    def is_long_lived(self, attributes: Mapping[str, str]) -> bool:
        return RESERVE_TIME.of(attributes) > self._tables.config.group.retention_hours

    def keeps_longer(self, attributes: Mapping[str, str]) -> bool:
        """Return whether a topic with these attributes keeps messages that an ordinary one would lose."""
        return has_hold(attributes) or self.is_long_lived(attributes)

    def _topics_changed(self, names: list[str]) -> None:
        self.needed_again.topics.update(names)
        for name in names:
            attributes = self._tables.topics.attributes_of(name)
            if not self.is_long_lived(attributes):
                self.long_lived.pop(name, None)
            elif name not in self.long_lived:
                self.long_lived[name] = None
                self.note_needed(0)
            is_work_queue = WORK_QUEUE.of(attributes) == "true"
            if not (has_hold(attributes) or self._may_inherit(name)):
                self.topics.pop(name, None)
                self.uncorrected.discard(name)
                continue
            if self.topics.get(name) != is_work_queue:  # a work queue needs more than a held topic
                self.uncorrected.add(name)
                groups = list(self._tables.offsets.groups_of(name))
                if groups or self._queues.queues_of(name):
                    self.note_needed(0)
                self.needed_again.holders.update(groups)
                self.needed_again.topics.update(chain.from_iterable(map(self._held_with, groups, repeat([name]))))
            self.topics[name] = is_work_queue

    def _note_left(self, group: str) -> None:
        if self._tables.groups.get(group) is None:
            self._left = {group: self._tables.offsets.topics_of(group)}
            for topic in filter(self.waiting.__contains__, self._left[group]):
                self._keep_starts(group, topic, self._queues.queues_of(topic))

    def _groups_changed(self, names: list[str]) -> None:
        for group in filter(self.is_holder, names):  # a deleted group may have returned to the offsets that it left
            self.needed_again.returned.add(group)
            self._note_holder(group)
        for group in filterfalse(self._tables.groups.get, names):
            for topic in filter(self.__contains__, self._left.pop(group, self.topics)):
                if not any(self.subscribers(topic)):  # without a subscriber, a held topic keeps everything
                    self.needed_again.topics.add(topic)
                    self.note_needed(0)

    def _note_holder(self, group: str, topics: Iterable[str] = ()) -> None:
        """Outdate the decisions to delete what a group has begun to hold."""
        self.needed_again.holders.add(group)
        self.needed_again.topics.update(self._held_with(group, topics))
        self.note_needed(0)

    def _held_with(self, group: str, topics: Iterable[str]) -> list[str]:
        """Return `topics`, and the retry and dead-letter topics that a group holds with them, apart from `claimed`."""
        held = [retry_topic(group), dlq_topic(group)]
        for topic in topics:
            held += topic, *retry_topics_of(self._tables, group, topic)
        return held

    def _offset_moving(self, group: str, topic: str, queue_id: int, distance: int, _by_pop: bool) -> None:
        # The first offset of a topic's only subscriber may already include its first commit.
        if topic in self.waiting and (distance or all(each == group for each in self.subscribers(topic))):
            self._keep_starts(group, topic, [queue_id])
        if distance > 0 or not self._raft.is_serving:
            return
        if (is_held := topic in self.topics) or topic.startswith(RETRY_TOPIC_PREFIX):
            self.needed_again.topics.add(topic)
            if is_held and not self._tables.offsets.has_offsets(group, topic):  # its first offset subscribes it
                self._note_holder(group, [topic])
            try:
                position = self._queues.first_position(topic, queue_id, 0)
            except OSError:
                position = 0
            self.note_needed(NOTHING_NEEDED if position is None else position)

    def begin_waiting(self, group: str, topic: str) -> None:
        """Keep a work queue's unfinished tasks for a new group, whichever of its requests gives it its offsets."""
        self.waiting.setdefault(topic, Waiting(set(), {})).groups.add(group)

    def end_waiting(self, group: str, topic: str) -> None:
        if (waiting := self.waiting.get(topic)) is not None:
            waiting.groups.discard(group)
            if not waiting.groups:
                del self.waiting[topic]

    def is_waiting(self, group: str, topic: str) -> bool:
        return topic in self.waiting and group in self.waiting[topic].groups

    def _keep_starts(self, group: str, topic: str, queue_ids: Iterable[int]) -> None:
        starts = self.waiting[topic].starts
        for queue_id in queue_ids:
            offset = self._tables.offsets.query(group, topic, queue_id) or 0
            starts[queue_id] = min(offset, starts.get(queue_id, offset))

    # ----------------------------------------------------------------------------------------------------- definitions

    def pending_needs(self) -> PendingNeeds:
        """Return what accepted changes will need once they are applied, apart from the messages that pops take.

        Decisions to hide or trim rest on the applied state, but follow these changes in the log. So each one must spare
        this, in the same step in which it is proposed. A former leader may even have acknowledged the changes.
        """
        tables, offsets, needs = self._tables, self._tables.offsets, PendingNeeds(set(), {})
        needs.topics.update(topic for group, topic in self.resetting if self.is_held_for(group, topic))
        needs.topics.update(filter(self.is_work_queue, self.waiting))
        is_holder = cache(self.is_holder)
        for group, topic, queue_id, offset in offsets.pending_rewinds():
            if topic in self.topics or (topic.startswith(RETRY_TOPIC_PREFIX) and is_holder(group)):
                needs.offsets.setdefault(topic, []).append((queue_id, offset))
        new = self.starting()
        for group in tables.groups.pending_keys():
            if tables.groups.get(group) is None:  # a deleted group may return to the offsets that it left
                new += zip(repeat(group), offsets.topics_of(group))
            elif tables.groups.is_being_deleted(group):
                needs.topics.update(filter(self.__contains__, offsets.topics_of(group)))
        for topic in tables.topics.pending_keys():
            if self.keeps_longer(self._pending_attributes(topic)):
                needs.topics.add(topic)
                new += zip(offsets.groups_of(topic), repeat(topic))
        held: dict[str, list[str]] = {
            group: [] for group in filter(tables.claims.get_pending, tables.claims.pending_keys())
        }
        for group, topic in new:
            if self.may_hold(topic):
                held.setdefault(group, []).append(topic)
        for group, topics in held.items():
            needs.topics.update(self._held_with(group, topics), self.claimed(group))
        return needs

    def starting(self) -> list[tuple[str, str]]:
        """Return each (group, topic) whose first offset or pop is accepted, but not applied yet."""
        tables = self._tables
        readers = {(key.group, key.topic) for key in tables.pop.opening_keys}
        readers.update((pop.group, pop.topic) for pop in chain(*self.popping.values()) if pop.group)
        readers.update(row[:2] for row in tables.offsets.pending_rewinds())
        return sorted(each for each in readers if not tables.offsets.has_offsets(*each))

    def _pending_attributes(self, topic: str) -> Mapping[str, str]:
        config = self._tables.topics.get_pending(topic)
        return {} if config is None else config.attributes

    def may_hold(self, topic: str) -> bool:
        """Return whether a topic is held, or will be once the log is applied."""
        return topic in self.topics or has_hold(self._pending_attributes(topic))

    def is_being_removed(self, topic: str, queue_id: int, offset: int, position: int) -> bool:
        """Return whether it is too late to keep a message, because a floor or a trim over it has been proposed."""
        floor = max(self.rising.get((topic, queue_id), 0), self._queues.min_offset(topic, queue_id))
        return offset < floor or position < self._raft.proposed_trim_position

    def subscribers(self, topic: str) -> Iterator[str]:
        """Yield the groups that subscribe to a topic. A deleted group may have left offsets, which hold nothing."""
        return self._tables.offsets.groups_of(topic, self._tables.groups.committed)

    def are_subscribers_known(self, topic: str) -> bool:
        """Return whether no other Raft group may know of an earlier subscriber of a held topic."""
        is_alone = not self._tables.config.namesrv
        return topic in self._tables.known.topics or is_alone or bool(self._raft.older_members(WORK_QUEUES_SINCE))

    def holds_retries(self, group: str, topic: str) -> bool:
        """Return whether a group's retries of a topic are held, by the topic or by a claim. No filter drops those."""
        return topic in self.topics or self._tables.claims.covers(group, topic)

    def is_holder(self, group: str) -> bool:
        """Return whether a group has a claim or subscribes to a held topic. Its retries and letters are held then."""
        tables = self._tables
        if tables.claims.get_pending(group):
            return True
        return tables.groups.get(group) is not None and tables.offsets.has_any_of(group, self.__contains__)

    def claim(self, group: str, topics: Iterable[str]) -> list[tuple[Any, ...]]:
        """Return the operations by which a group claims those of `topics` that another Raft group may hold."""
        tables = self._tables
        if not tables.config.namesrv or self._raft.older_members(RAFT_GROUPS_SINCE) or not self.may_claim(group):
            return []
        if not tables.raft_groups.names and self.are_others_listed is False:
            # A copy that the group cannot have read here shows that there is another Raft group.
            topics = (each for each in topics if not tables.offsets.has_offsets(group, each))
        valid = (each for each in topics if validate_topic(each) is None)
        return tables.claims.claim(group, {each: tables.fences.get_pending(each) or 0 for each in valid})

    def may_claim(self, group: str) -> bool:
        tables, names = self._tables, (retry_topic(group), dlq_topic(group))
        exists = tables.groups.get_pending(group) or any(map(tables.topics.get_pending, names))
        return bool(exists or self.claimed(group))

    def claimed(self, group: str) -> list[str]:
        """Return the existing retry topics that a group's claims hold."""
        claims, topics, prefix = self._tables.claims, self._tables.topics, pop_retry_topic(group, "", RETRY_V2)
        if not claims.get_pending(group):
            return []
        of_pops = (name for name in topics.starting_with(prefix) if claims.covers(group, name.removeprefix(prefix)))
        return list(filter(topics.get_pending, (retry_topic(group), *of_pops)))

    def is_held_for(self, group: str, topic: str) -> bool:
        return topic in self.topics or (topic == retry_topic(group) and self.is_holder(group))

    def departed(self, topic: str) -> list[str]:
        """Return the deleted groups whose unfinished messages a topic keeps, for as long as it is held.

        Like `subscribers`, this follows the committed state, so that a group is always in one of the two.
        """
        groups = self._tables.departures.groups.get(topic, ()) if topic in self.topics else ()
        return list(filterfalse(self._tables.groups.committed.__contains__, groups))

    def has_left(self, group: str, topic: str) -> bool:
        """Return whether a group is among the `departed` ones, of which there may be thousands."""
        has_row = topic in self.topics and self._tables.departures.has(group, topic)
        return has_row and self._tables.groups.get(group) is None

    def left_retries(self, group: str, topic: str) -> list[str]:
        """Return the retry topics in which a deleted group may have left messages of a held topic."""
        has_left = self.has_left(group, topic)
        return [retry_topic(group), *retry_topics_of(self._tables, group, topic)] if has_left else []

    def is_last_of_work_queue(self, group: str, topic: str) -> bool:
        """Return whether a group is the last subscriber of a work queue, or was so when it was deleted."""
        groups = self._tables.groups
        if not self.is_work_queue(topic):
            return False
        if groups.get_pending(group) is None and (self.has_left(group, topic) or self.departed(topic)):
            return self.has_left(group, topic)  # 0.5.0 has recorded no departure
        return self._is_last(group, topic)

    def _is_last(self, group: str, topic: str) -> bool:
        groups = self._tables.groups
        returning = self._tables.offsets.groups_of(topic, groups.pending_keys())
        return not any(each != group and groups.get_pending(each) for each in chain(self.subscribers(topic), returning))

    def leaving_tasks(self, group: str) -> Callable[[str], bool]:
        """Return a test of whether a group's unfinished messages return to a topic when the group is deleted.

        It is valid only in the present step.
        """
        return partial(self._leaves_tasks, group, cache(partial(self._may_have_pull_retries, group)))

    def _leaves_tasks(self, group: str, may_have_pull_retries: Callable[[], bool], topic: str) -> bool:
        groups = self._tables.groups
        exists = groups.get(group) or groups.get_pending(group)  # an uncommitted deletion has recorded no departure
        is_work_queue = self.may_be_work_queue(topic) or WORK_QUEUE.of(self._pending_attributes(topic)) == "true"
        # A former work queue has hidden the originals of its retries.
        was_work_queue = topic in self.topics and self._tables.task_readers.has_begun(topic)
        if not exists:
            return self.is_last_of_work_queue(group, topic)
        if is_work_queue or was_work_queue:
            return True
        if not self.may_hold(topic):
            return False
        if (self.rising or topic in self._queues.pins) and self._has_pins(group, topic):
            return True
        # Other subscribers have their own deliveries, and would get each retry as a late duplicate.
        of_pops = (self._has_retries(group, name) for name in retry_topics_of(self._tables, group, topic))
        return (may_have_pull_retries() or any(of_pops)) and self._is_last(group, topic)

    def _has_pins(self, group: str, topic: str) -> bool:
        """Return whether a floor passes a message that a group has in flight, so that no later group can read it."""
        return any(
            offset < self.rising.get((topic, queue_id), 0)
            or offset <= max(self._queues.pinned(topic, queue_id), default=-1)
            for queue_id, offset in self._tables.pop.first_in_flight(group, topic).items()
        )

    def _may_have_pull_retries(self, group: str) -> bool:
        """Return whether a group may have retries, whose originals nothing holds. Any delayed message may be one."""
        tables = self._tables
        waiting = self._undelivered(tables.timers.begin[0]) if tables.topics.get_pending(retry_topic(group)) else []
        is_delayed = any(name != HALF_TOPIC and offset < self.pending_end(name, at) for name, at, offset in waiting)
        return is_delayed or self._has_retries(group, retry_topic(group))

    def _has_retries(self, group: str, name: str) -> bool:
        row, used = self._tables.offsets.row_of(group, name), self._queues.pending.get(name.encode(), {})
        has_unread = any(max(0, row.get(at, 0)) < queue.next_offset for at, queue in used.items())
        return has_unread or any(self._tables.pop.of_topic(group, name))

    def keeps_progress(self, group: str) -> bool:
        """Return whether all offsets and retries of a group outlast it, because they belong to work queues."""
        topics = [each for each in self._tables.offsets.topics_of(group) if not each.startswith(RETRY_TOPIC_PREFIX)]
        return bool(topics) and all(map(self.leaving_tasks(group), topics))

    def owner_of_letters(self, topic: str) -> str | None:
        """Return the group for which `topic` holds dead letters until they are resent or dismissed, if any.

        Those of a work queue outlast their group, like its other unfinished tasks.
        """
        group = topic.removeprefix(DLQ_TOPIC_PREFIX)
        if group == topic or self.is_work_queue(topic):
            return None
        is_kept = self.is_holder(group) or self._tables.offsets.has_any_of(group, partial(self.has_left, group))
        return group if is_kept else None

    def offset_of(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return the offset from which a queue's messages wait for a subscriber, or None if none of them does."""
        offset = self._tables.offsets.query(group, topic, queue_id)
        return 0 if offset is None and self.waits_without_offset(group, topic, queue_id) else offset

    def waits_without_offset(self, group: str, topic: str, queue_id: int) -> bool:
        """Return whether a queue's messages wait for a subscriber that has no offset in it.

        An open queue without an offset is newer than the subscription. A closed one was closed before it, because
        closing a queue gives its subscribers an offset. A group's own retries wait for it in any queue.
        """
        config = None if owner_of(topic) == group else self._tables.topics.get(topic)
        return config is None or queue_id < open_queues(config)

    def reserve_start(self, group: str, topic: str, queue_id: int) -> int:
        """Return the offset at which a group without one starts in a queue, and `reserve` it."""
        return self.reserve(group, topic, {queue_id: 0})[queue_id]

    def reserve(self, group: str, topic: str, wanted: Mapping[int, int], reached: int = 0) -> dict[int, int]:
        """Return the offsets nearest to `wanted`, by queue id, that a group may be given. The floors then spare them.

        Every request that moves an offset in a work queue passes this, unless it only advances over what it received.
        """
        return self.reserve_above(topic, wanted, self.lowest(group, topic, wanted, reached))

    def reserve_above(self, topic: str, wanted: Mapping[int, int], lowest: Mapping[int, int]) -> dict[int, int]:
        """Like `reserve`, for a caller that needs the result of `lowest` too."""
        started = self.started.setdefault(topic, {}) if self.is_work_queue(topic) else {}
        found = {}
        for queue_id, low in lowest.items():
            found[queue_id] = min(max(wanted[queue_id], low), self._queues.max_offset(topic, queue_id))
            started[queue_id] = min(found[queue_id], started.get(queue_id, NOTHING_NEEDED))
        return found

    def lowest(self, group: str, topic: str, queue_ids: Iterable[int], reached: int = 0) -> dict[int, int]:
        """Return the lowest offset that a group may start at, or be reset to, in each queue.

        In a work queue, that excludes what the subscribers have received, even before the queue's floor has followed.
        A new group starts at the slowest of them, or without any, of the groups that have left their offsets.
        `reached` is the group's own offset, if that is ahead of the committed one.

        A new group also gets what the filters of the others may have skipped. It may have subscribed in another Raft
        group since the last poll, so it gets the tasks since then too, and those that were unfinished when it
        began `waiting`.
        """
        offsets, groups = self._tables.offsets, []
        is_new = not offsets.has_offsets(group, topic)
        if self.is_work_queue(topic) and (self.are_subscribers_known(topic) or not is_new):
            groups = list(islice(self.subscribers(topic), READERS_MAX + 1))
            groups = groups or self.departed(topic)[-READERS_MAX - 1 :] or list(islice(offsets.groups_of(topic), 1))
            groups = [*groups, group] if not is_new else groups if len(groups) <= READERS_MAX else []
        rows = [offsets.row_of(each, topic) for each in groups if each != group]
        found, is_filtered = {}, is_new and bool(groups or reached) and self.is_filtered(topic)
        kept = self.waiting[topic].starts if self.is_waiting(group, topic) else {}
        for queue_id in queue_ids:
            low, high = self._queues.offsets_of(topic, queue_id)
            received = [row.get(queue_id, 0) for row in rows] if low < high else []
            if received and max(received) > self.pending_end(topic, queue_id):
                received = [0]  # as in `_received`, which is too slow to call for each row
            if low < high and group in groups:
                received.append(max(self._received(group, topic, queue_id) or 0, reached))
            offset = min(received, default=reached)
            if is_new and offset > low:
                offset = min(offset, self.checked_to(topic, queue_id, is_filtered), self.polled_to(topic, queue_id))
                chosen = offsets.uncommitted(group, topic, queue_id)  # the others may have moved on since then
                offset = min(offset, kept.get(queue_id, offset), offset if chosen is None else chosen)
            found[queue_id] = min(high, max(low, offset))
        return found

    @property
    def has_other_raft_groups(self) -> bool:
        return bool(self._tables.raft_groups.names or self.configured or self.are_others_listed)

    def note_listed(self, are_others_listed: bool) -> None:
        """Record whether there are signs of other Raft groups, from which the new topics may inherit a hold."""
        self.are_others_listed = are_others_listed
        self._update_inheriting()

    def _update_inheriting(self) -> None:
        """Hold or release the new topics, according to whether other Raft groups are known now."""
        outdated = filterfalse if self.has_other_raft_groups else filter
        self._topics_changed(list(outdated(self.topics.__contains__, self._tables.inheriting.topics)))

    def _may_inherit(self, topic: str) -> bool:
        return topic in self._tables.inheriting.topics and self.has_other_raft_groups

    def polled_to(self, topic: str, queue_id: int) -> int:
        """Return the offset from which a held topic keeps messages for subscribers that only other Raft groups know.

        Any group that is no subscriber here may be one of them, so no offset that the broker chooses for it is higher.
        """
        return self.stored_since_poll(topic, queue_id) if topic in self.topics else NOTHING_NEEDED

    def polled_position(self, topic: str) -> int:
        """Return a log position that precedes each subscription to a topic that only other Raft groups know."""
        return max(self.polled_earlier.get(topic, self.polled_at), self._tables.raft_groups.polled_at)

    def awaits_poll(self, topic: str) -> bool:
        return self.is_poll_failing or topic in self.polled_earlier

    def stored_since_poll(self, topic: str, queue_id: int) -> int:
        """Return the offset of a queue's first message since the last complete poll, if there are other Raft groups."""
        if not (self.has_other_raft_groups and self._tables.config.namesrv):
            return NOTHING_NEEDED
        position = self.polled_position(topic)
        try:  # 0 shows that a lone trim may have taken some
            return 0 if position < self._queues.trimmed_to else self._queues.offset_at(topic, queue_id, position)
        except OSError:
            return 0

    def is_filtered(self, topic: str) -> bool:
        return self.is_work_queue(topic) and self._tables.task_readers.is_filtered(topic)

    def checked_to(self, topic: str, queue_id: int, is_filtered: bool | None = None) -> int:
        """Return the offset from which filters may have skipped tasks that have not been counted.

        A loop should pass `is_filtered`, which may examine each of the topic's groups.
        """
        readers = self._tables.task_readers
        is_filtered = self.is_filtered(topic) if is_filtered is None else is_filtered
        is_audited = is_filtered or queue_id in readers.unchecked.get(topic, ())
        return readers.checked_to(topic, queue_id) if is_audited else NOTHING_NEEDED

    def _received(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return `offset_of`, but 0 for an offset beyond the end of a held queue, which finishes no message."""
        offset = self.offset_of(group, topic, queue_id)
        return 0 if offset and topic in self.topics and offset > self.pending_end(topic, queue_id) else offset

    def pending_end(self, topic: str, queue_id: int) -> int:
        """Return how far a pop may have moved an offset. Any other request is limited to the readable messages."""
        queue = self._queues.pending.get(topic.encode(), {}).get(queue_id)
        return 0 if queue is None else queue.next_offset

    def passed(self, topic: str) -> Steps[dict[int, int]]:
        """Find the offset in each queue of a held topic that all subscribers have passed, also those just starting."""
        first = yield from self._unfinished(topic, self.holders(topic), can_pin=True)
        started, first = self.started.get(topic, {}), {} if topic in self.waiting else first
        return (yield from _by_queue(first, lambda at: min(first[at][0], started.get(at, NOTHING_NEEDED))))

    def first_needed(self, topic: str, *, can_pin: bool = False) -> Steps[dict[int, tuple[int, str | None]]]:
        """Find the first needed offset in each queue of a topic that has one, and the group that needs it.

        This leaves out what is needed only as a retry or as a dead letter, and with `can_pin` what a pin can keep.
        """
        first: dict[int, tuple[int, str | None]] = {}
        if topic in self.topics:
            unfinished = yield from self._unfinished(topic, self.holders(topic), can_pin=can_pin)
            for number, (at, (offset, group)) in enumerate(unfinished.items(), 1):
                polled = self.polled_to(topic, at)
                is_unknown = polled < offset and self.awaits_poll(topic)
                first[at] = min(offset, polled), None if is_unknown else group
                yield from repeat(None, polled != NOTHING_NEEDED if number % PART_ROWS else STEPS_AT_ONCE)
            checked_to = partial(self.checked_to, topic, is_filtered=self.is_filtered(topic))
            return (yield from _by_queue(first, lambda at: (min(first[at][0], checked_to(at)), first[at][1])))
        for group in () if can_pin else self._tables.offsets.groups_of(topic):
            for queue_id, offset in (yield from self._tables.pop.find_first_in_flight(group, topic)).items():
                first[queue_id] = min((offset, group), first.get(queue_id, (offset, group)))
            yield
        groups = len(self._tables.offsets.readers_of(topic)) if self._tables.pop_order.shares.total else 0
        for queue_ids, pause in in_parts(self._queues.queues_of(topic), 1 + 4 * PART_ROWS // groups) if groups else ():
            for (group, _topic, queue_id), offset in self.ordered_pops(topic, set(queue_ids)):
                first[queue_id] = min((offset, group), first.get(queue_id, (offset, group)))
            yield from pause * STEPS_AT_ONCE
        return first

    def ordered_pops(self, topic: str, queue_ids: Set[int]) -> list[tuple[QueueKey, int]]:
        """Return the first offset of each ordered pop in these queues. It is popped again, so no pin helps."""
        offsets, pops = self._tables.offsets, self._tables.pop_order
        groups = filter(pops.shares.by_key.__contains__, offsets.readers_of(topic))  # each pop sets an offset
        readers = ((group, pops.of_reader(group, topic)) for group in groups)
        rows = (((group, topic, at), own[at]) for group, own in readers for at in own.keys() & queue_ids)
        return list(filter(None, self._needed_by_ordered(rows)))

    def _needed_by_ordered(self, pops: Iterable[tuple[QueueKey, Window]]) -> Iterator[tuple[QueueKey, int] | None]:
        """Yield None for a pop that needs nothing: it is purged, or nobody has repeated it in the retention time."""
        since = self._monotonic() - self._tables.config.group.retention_hours * 3600
        for key, window in pops:
            first = window.first_awaited(since)
            is_purged = window.messages[-1].offset < self._queues.floor(key[1], key[2])
            yield None if first is None or is_purged else (key, first)

    def holders(self, topic: str) -> Iterator[str]:
        """Yield the groups whose offsets release a held topic's messages. Without any, all of them stay."""
        tables, owner = self._tables, topic.removeprefix(DLQ_TOPIC_PREFIX)
        has_letters = owner != topic and not self.is_work_queue(topic)
        if has_letters and not (tables.groups.get(owner) and tables.offsets.has_any_of(owner)):
            return iter(())  # a deleted group's dead letters stay until it has returned, whoever else reads them
        return self.subscribers(topic) if self.are_subscribers_known(topic) else iter(())

    def _unfinished(
        self, topic: str, groups: Iterator[str], *, can_pin: bool = False
    ) -> Steps[dict[int, tuple[int, str | None]]]:
        """Find each queue's first offset that one of `groups` has yet to finish. Without a group, all are unread."""
        queue_ids = self._queues.queues_of(topic)
        first: dict[int, tuple[int, str | None]] = {}
        for group in groups if queue_ids else ():
            # The offsets are read first, because a pop takes messages from there into flight.
            offsets = yield from _by_queue(queue_ids, partial(self._received, group, topic))
            in_flight = {} if can_pin else (yield from self._tables.pop.find_first_in_flight(group, topic))
            for number, (queue_id, offset) in enumerate(offsets.items(), 1):
                if not number % (4 * PART_ROWS):
                    yield from repeat(None, STEPS_AT_ONCE)
                if offset is not None:
                    offset = min(offset, in_flight.get(queue_id, offset))
                    if queue_id not in first or offset < first[queue_id][0]:
                        first[queue_id] = offset, group
            yield from repeat(None, 1 + len(queue_ids) // QUEUES_PER_STEP)
        for group in () if can_pin else self.departed(topic):
            for queue_id, offset in (yield from self._tables.pop.find_first_in_flight(group, topic)).items():
                if queue_id in first and offset < first[queue_id][0]:
                    first[queue_id] = offset, None
            yield
        # Only an offset releases messages, also in a queue that was closed before the groups came.
        return (yield from _by_queue(queue_ids, lambda at: first.get(at, (0, None))))

    # ------------------------------------------------------------------------------------------------------- searching

    def _search(self, found: dict[tuple[str, int], Hold], trimmed: set[str]) -> Steps[int]:
        """Put the holds into `found`, and return the position of the oldest needed message. Raises OSError.

        `trimmed` gets the topics that would need a message before the start of the log.
        """
        tables, floor = self._tables, NOTHING_NEEDED

        def add(topic: str, first: dict[int, tuple[int, str | None]], *, is_held: bool = True) -> Steps[None]:
            nonlocal floor
            for queue_id, (offset, group) in first.items():
                if self._queues.is_trimmed_from(topic, queue_id, offset):
                    trimmed.add(topic)
                if (position := self._queues.first_position(topic, queue_id, offset)) is not None:
                    floor, known = min(floor, position), found.get((topic, queue_id))
                    if is_held and (known is None or position < known.position):
                        found[topic, queue_id] = Hold(position, topic, group, queue_id, offset)
                yield

        holders = dict.fromkeys(tables.claims.committed)
        for topic in list(self.topics):
            yield from add(topic, (yield from self.first_needed(topic)))
            for group in (*self.subscribers(topic), *self.departed(topic)):  # at once, since one may be deleted
                holders[group] = None
                for name in retry_topics_of(tables, group, topic):
                    yield from add(name, (yield from self._unfinished(name, iter([group]))))
                yield
            yield
        for number, group in enumerate(holders, 1):
            if not self.is_work_queue(dead := dlq_topic(group)):
                yield from add(dead, dict.fromkeys(self._queues.queues_of(dead), (0, group)))
            for name in self.claimed(group) or [retry_topic(group)]:
                yield from add(name, (yield from self._unfinished(name, iter([group]))))
            if not number % QUEUES_PER_STEP:
                yield
        for group, topic in tables.pop.readers():
            in_flight = yield from tables.pop.find_first_in_flight(group, topic)
            yield
            yield from add(topic, {queue_id: (offset, group) for queue_id, offset in in_flight.items()}, is_held=False)
        for needed in self._needed_by_ordered(tables.pop_order.windows()):
            if needed is not None:
                (group, topic, queue_id), offset = needed
                yield from add(topic, {queue_id: (offset, group)}, is_held=False)
            yield
        for topic in list(self.long_lived):
            yield from add(topic, dict.fromkeys(self._queues.queues_of(topic), (0, None)), is_held=False)
        # The due times of trimmed timer messages are unknown, so only the logged start shows which were delivered.
        waiting = self._undelivered(tables.timers.begin[0])
        trimmed.update(each[0] for each in waiting if self._queues.is_trimmed_from(*each))
        return floor

    def _undelivered(self, first_timer: int) -> list[tuple[str, int, int]]:
        """Return the (topic, queue id, offset) from which each queue of delayed or half messages is needed."""
        tables = self._tables
        waiting = [(SCHEDULE_TOPIC, level - 1, tables.delay.get(level) or 0) for level in range(1, MAX_LEVEL + 1)]
        waiting.append((HALF_TOPIC, 0, tables.transactions.oldest_copy()))
        return [*waiting, (TIMER_TOPIC, 0, first_timer)]

    def _needed_if_committed(self) -> Iterator[int | None]:
        """Yield the positions of the `pending_needs`, and of unapplied pops. Raises OSError."""
        tables, queues, needs = self._tables, self._queues, self.pending_needs()
        if any(map(queues.queues_of, needs.topics)):
            yield 0
            return
        yield from (queues.first_position(topic, *each) for topic, rows in needs.offsets.items() for each in rows)
        for key in tables.pop.opening_keys:
            yield queues.first_position(key.topic, key.queue_id, key.start)
        yield from (queues.first_position(*each) for each in tables.pop_order.opening)

    def floor(self) -> int:
        """Return the log position before which no message is needed, or 0 if a ConsumeQueue cannot be read now."""
        tables, queues, search = self._tables, self._queues, self._search({}, set())
        try:
            waiting = self._undelivered(tables.timers.oldest_offset(queues))
            positions = [position for each in waiting if (position := queues.first_position(*each)) is not None]
            positions += (each.position for each in chain(*self.popping.values()))
            positions += (each for each in self._needed_if_committed() if each is not None)
            for _ in range(STEPS_AT_ONCE):
                next(search)
        except StopIteration as end:
            return min([int(end.value), *positions])
        except OSError as error:
            if is_transient(error):
                return 0
            raise
        return min([self._known, *positions])

    async def run_steps[T](self, steps: Steps[T]) -> T | None:
        """Return the result of `steps`, or None if the tables are loaded again meanwhile. Other tasks can run."""
        loads = self._loads
        while self._loads == loads:
            try:
                for _ in range(STEPS_AT_ONCE):
                    next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            await trio.lowlevel.checkpoint()
        return None

    async def needs_trimmed(self) -> bool:
        """Return whether a message before the start of this node's log may be needed. Raises OSError."""
        trimmed: set[str] = set()
        return await self.run_steps(self._search({}, trimmed)) is None or bool(trimmed)

    async def refresh(self) -> None:
        """Update `found` and `oldest`, and let other tasks run meanwhile. Raises OSError."""
        found: dict[tuple[str, int], Hold] = {}
        trimmed: set[str] = set()
        self._needed_since = self._held_since = self._raft.committed_position
        if (floor := await self.run_steps(self._search(found, trimmed))) is None:
            return
        self._known, self.found, self.trimmed = min(floor, self._needed_since), found, trimmed
        self.found_before = self._held_since
        oldest = min(found.values(), default=None)
        head = None if oldest is None else await self._raft.read_cold(oldest.position, STORE_TIMESTAMP_END)
        self.oldest = None if oldest is None else (oldest, None if head is None else store_timestamp_of(head))
