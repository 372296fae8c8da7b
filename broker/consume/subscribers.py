"""Declares the subscriptions of consumer groups.

A subscription is stored as the group's starting offset in each queue of the topic, so lag, drains and holds follow it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, filterfalse, islice
from typing import TYPE_CHECKING, Final

from broker.consume.subscription_queue import TURN_ROWS, SubscriptionQueue
from broker.peer_versions import FORMER_OFFSETS_SINCE, LATEST_STARTS_SINCE, TASK_READERS_SINCE
from broker.service import OUTCOME_UNKNOWN, ErrorCode, Failure
from broker.shares import RecentRows
from broker.state.offsets import BEGUN, DELTA_LIMIT, IN_PARTS, LATEST_START
from broker.state.task_readers import Filters
from broker.state.topics import is_subscribable, open_queues
from broker.steps import PART_ROWS, Steps, by_weight, in_parts
from broker.turns import BUSY
from quorate._limits import HEARTBEAT_SUBSCRIPTIONS

if TYPE_CHECKING:
    from broker.consume.clients import ClientTable
    from broker.consume.subscriptions import Subscription
    from broker.state.machine import BrokerState
    from quorate.remoting.bodies import TopicConfig

ROLLBACK_S: Final = 35.0
"""How long a group's former filter waits for members with the present one, whose heartbeats are up to 30 s apart."""
QUEUES_PER_WEIGHT: Final = 64
"""A waiting first pop keeps its starts in memory, so each this many count like one postponed subscription."""


def limited_start(state: BrokerState, group: str, topic: str, queue_id: int, wanted: int) -> int:
    """Lower a group's first offset so that it skips nothing that was sent since it began in another Raft group."""
    position = state.offsets.latest_start(group, topic)
    if position is None and state.holds.has_other_raft_groups:  # it may have begun while this one was down
        position = state.holds.polled_earlier.get(topic, state.holds.unpolled_from)
    try:
        return wanted if position is None else min(wanted, state.queues.offset_at(topic, queue_id, position))
    except OSError:
        return state.queues.min_offset(topic, queue_id)  # any later start might skip messages


def _begin_in_parts(state: BrokerState, group: str, topic: str) -> bool:
    """Buffer the row that keeps a partly logged subscription from skipping messages, if all members can read it."""
    is_readable = not state.raft.older_members(LATEST_STARTS_SINCE)
    if is_readable and not state.offsets.began_in_parts(group, topic):
        state.offsets.begin(group, topic, IN_PARTS)
    return is_readable


class Subscribers:
    """Stores new subscriptions on the leader."""

    def __init__(self, state: BrokerState, clients: ClientTable) -> None:
        self._state = state
        self._clients = clients
        self._queue = SubscriptionQueue(state)
        self._noting: dict[tuple[str, str], tuple[Filters, bool]] = {}
        """By (group, topic), the latest filters that are not committed yet, and whether they replace any."""
        self._rollbacks: RecentRows[tuple[str, str], tuple[int, float]] = RecentRows(HEARTBEAT_SUBSCRIPTIONS)
        """By (group, topic), the term and time from which only the former filters have been in use."""
        self._postponed: dict[tuple[str, str], tuple[int | None, int]] = {}
        """By (group, topic), the fence and the width of the topic for which a postponed subscription was admitted."""
        self._finished_at = -1
        self._finished_in: dict[str, dict[int, bool]] = {}
        """By topic, what `_finished` has found at that commit position. One entry may add thousands of subscribers."""
        state.offsets.on_moving.append(self._offset_moving)

    def _offset_moving(self, group: str, topic: str, _queue_id: int, distance: int, _by_pop: bool) -> None:
        if not distance and not self._state.offsets.has_offsets(group, topic):
            self._start_closed(group, topic)

    def _start_closed(self, group: str, topic: str) -> None:
        """Give a new subscriber offsets in a held topic's closed queues: at the end if the others have finished one.

        In a work queue, it gets one only if it may have subscribed elsewhere before the queue's last tasks.
        """
        state, holds, offsets = self._state, self._state.holds, self._state.offsets
        if topic not in holds or not state.is_ready_leader or (config := state.topics.get(topic)) is None:
            return
        used = state.queues.queues_of(topic)
        closed = used[bisect_left(used, open_queues(config)) :]
        spans = ((at, *state.queues.offsets_of(topic, at)) for at in closed if offsets.is_unset(group, topic, at))
        filled = [(at, low, high, holds.polled_to(topic, at)) for at, low, high in spans if low < high]
        if filled and not holds.is_work_queue(topic):
            if self._finished_at != state.raft.committed_position:
                self._finished_at, self._finished_in = state.raft.committed_position, {}
            if (finished := self._finished_in.get(topic)) is None:
                ends = {at: high for at, _low, high, _polled in filled}
                finished = self._finished_in[topic] = self._finished(topic, ends)
            for at, low, high, polled in filled:
                offsets.update(group, topic, at, max(low, min(high, polled)) if finished.get(at) else low)
        elif wanted := {at: 0 for at, _low, high, polled in filled if polled < high}:
            for at, start in holds.reserve(group, topic, wanted).items():
                offsets.update(group, topic, at, start)

    def _finished(self, topic: str, ends: Mapping[int, int]) -> dict[int, bool]:
        """Return whether all subscribers with an offset in a queue have reached its end, if there are any."""
        state, offsets = self._state, self._state.offsets
        finished: dict[int, bool] = {}
        for group in (subscribers := set(state.holds.subscribers(topic))):
            row, in_flight = offsets.row_of(group, topic), state.tables.pop.queues_in(group, topic)
            for at in row.keys() & ends.keys():
                if row[at] >= 0 and finished.get(at, True):
                    finished[at] = row[at] == ends[at] and at not in in_flight
        for key in offsets.uncommitted_in(topic) if finished else ():
            if key[0] in subscribers and offsets.query(*key) is None and not offsets.is_unset(*key):
                finished[key[2]] = False
        return finished

    def log_starts(
        self, group: str, topic: str, count: int, starts_of: Callable[[Iterable[int]], dict[int, int]], user: str | None
    ) -> Steps[Failure | None]:
        """Log a group's first offsets in a topic's first `count` queues. `starts_of` chooses those of some queues.

        Its choice may depend on whether the group is new, so all are chosen before any is logged. They are logged in
        the turn of `user`, which is None for an administrative request, because the router makes those take turns.
        """
        state, queue = self._state, self._queue
        if (closed := state.check_open()) is not None:
            return closed
        term, offsets, had_group = state.term, state.offsets, state.groups.get_pending(group) is not None
        starts: dict[int, int] = {}
        deleted_at, was_held = state.tables.fences.get_pending(topic), state.holds.may_hold(topic)
        has_waited = False
        # An earlier request has fixed the start, so this one need not choose and keep its own.
        if user is not None and state.holds.is_waiting(group, topic):
            if not queue.has_room(user):
                return BUSY
            yield from queue.wait(user, 1)
            has_waited = True
        for part, pause in in_parts(range(count)):
            yield from pause
            starts |= starts_of(part)
        # If the leader changes between two parts, the other queues are read from their start. So the zeros come last.
        for part, pause in in_parts(sorted(starts, key=lambda queue_id: not starts[queue_id])):
            yield from pause
            if part and user is not None and queue.is_waiting(user):
                if not (pause or queue.has_room(user)):
                    return BUSY
                state.holds.begin_waiting(group, topic)
                yield from queue.wait(user, 0 if pause else 1 + count // QUEUES_PER_WEIGHT)
                state.holds.end_waiting(group, topic)
                has_waited = True
            is_gone = not self._exist(group if had_group else None, topic)
            is_gone |= state.tables.fences.get_pending(topic) != deleted_at
            if (pause or has_waited) and (is_gone or not state.is_ready_leader or state.term != term):
                return OUTCOME_UNKNOWN
            if pause:
                _begin_in_parts(state, group, topic)
            if state.holds.may_hold(topic) and not was_held:
                starts |= starts_of(part)
            keys = ((group, topic, queue_id) for queue_id in part)
            new = [key for key in keys if offsets.is_unset(*key) and state.tables.pop.next_offset(key) is None]
            for key in new:
                offsets.update(*key, starts[key[2]])
            if user is not None:
                queue.charge(user, len(new))
            failure: Failure | None = yield state.proposer.log_offsets
            if failure is not None:
                return failure
        return None

    def _exist(self, group: str | None, topic: str) -> bool:
        state = self._state
        return bool(state.topics.get_pending(topic) and (group is None or state.groups.get_pending(group)))

    def declare(self, group: str, topic: str) -> Steps[Failure | None]:
        """Subscribe a group to a topic, unless it is subscribed. It starts at the end of a topic that is not held."""
        state = self._state
        if state.groups.get_pending(group) is None:
            return Failure(ErrorCode.GROUP_NOT_FOUND, f"consumer group {group} does not exist")
        if state.topics.get(topic) is None or state.topics.is_being_deleted(topic):
            return Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic {topic} does not exist")
        if not is_subscribable(state.config, topic):
            return Failure(ErrorCode.INVALID_ARGUMENT, f"{topic} is a system or retry topic: subscribe to another one")
        starts_of = partial(self._starts, group, topic, is_declared=True)
        return (yield from self.log_starts(group, topic, self.count_new(group, topic), starts_of, None))

    def unsubscribed(self, group: str, client_id: str) -> Iterator[str]:
        """Yield the held topics that a member has reported, and in which its group has no offsets."""
        state, connected = self._state, self._clients.consumer_group(group)
        if connected is not None:
            for topic in list(connected.reported.get(client_id, ())):
                if topic in state.holds and not state.offsets.has_offsets(group, topic):
                    yield topic

    def joined(
        self, groups: Iterable[str], client_id: str, check: Callable[[str, list[str]], Failure | None] | None = None
    ) -> Steps[Failure | None]:
        """Subscribe a member's groups to its held topics. In other topics, the member chooses the start itself.

        A caller that pauses passes `check(group, topics)`, because a topic may have been created since its own check.
        Its last failure is returned. If too many of the user's subscriptions are postponed, such a caller waits for its
        turn. Any other leaves the rest to a later heartbeat or read.
        """
        state, buffered = self._state, self._state.offsets.delta_size
        denial = None
        clustering = filterfalse(self._clients.broadcasts, groups)
        new = ((group, topic) for group in clustering for topic in self.unsubscribed(group, client_id))
        for key, pause in by_weight(new if state.is_ready_leader else (), lambda key: state.offsets.weight_of(key[1])):
            user = self._clients.shares.user_of(key[0])
            if pause:
                state.proposer.log_offsets()
                yield None
                buffered = 0
            if must_wait := check is not None and self._queue.is_full(user) and not self._queue.has_room(user):
                yield None  # which bounds the memory of the heartbeats that wait
                yield from self._queue.wait(user)
                buffered = 0
            if not state.is_ready_leader or state.check_open() is not None:
                return denial
            if check is not None and (failure := check(key[0], [key[1]])) is not None:
                denial = failure
            elif must_wait or not self.postpone(*key, user):
                self.subscribe(*key, user)
        if state.offsets.delta_size > buffered:  # no later message may be committed without these subscriptions
            state.proposer.log_offsets()
        return denial

    def postpone(self, group: str, topic: str, user: str) -> bool:
        """Return whether a new subscription must wait for the user's earlier ones. It is then queued, if it fits."""
        if not self._queue.is_full(user):
            return False
        offsets, count = self._state.offsets, self.count_new(group, topic)
        if offsets.has_unlogged(group, topic, IN_PARTS):
            return False
        if not any(offsets.is_unset(group, topic, queue_id) for queue_id in range(count)):
            return False
        if self._queue.has_room(user):
            self._state.holds.begin_waiting(group, topic)
            self._postponed[group, topic] = self._state.tables.fences.get_pending(topic), count
            self._queue.add(user, (group, topic), partial(self._subscribe_postponed, group, topic, user), weight=1)
        return True

    def _subscribe_postponed(self, group: str, topic: str, user: str) -> None:
        state, present = self._state, self._state.tables.fences.get_pending(topic)
        fence, count = self._postponed.pop((group, topic), (present, 0))
        # Like the other groups of a deleted topic, this one must then subscribe again, within the limits.
        is_outgrown = fence != present and self.count_new(group, topic) > count
        try:
            if state.is_ready_leader and state.check_open() is None and not is_outgrown:
                self.subscribe(group, topic, user)
        finally:
            self._state.holds.end_waiting(group, topic)

    def filter_of(self, group: str, topic: str) -> Filters:
        """Return the filters to which the log attributes a group's next commits in a work queue."""
        noting = self._noting.get((group, topic))
        return noting[0] if noting else self._state.tables.task_readers.filter_of(group, topic)

    def is_changing(self, group: str, topic: str, queue_id: int) -> bool:
        """Like `TaskReaders.is_changing`, but including a change that is not committed yet."""
        noting = self._noting.get((group, topic))
        return bool(noting and noting[1]) or self._state.tables.task_readers.is_changing(group, topic, queue_id)

    def is_noting(self, group: str, topic: str) -> bool:
        """Return whether a group's latest filters are not committed yet."""
        return (group, topic) in self._noting

    def reported(self, group: str, topic: str) -> list[Subscription]:
        """Return the subscriptions by which a group's members read a topic, newest first."""
        if (connected := self._clients.consumer_group(group)) is None:
            return []
        # Java's manual pull consumer reports `*` without a version, whatever it pulls.
        is_pushed = connected.consume_type != "CONSUME_ACTIVELY"
        return [each for each in connected.newest_reported(topic) if is_pushed or each.version or each.digest]

    def is_deployed(self, group: str, topic: str) -> bool:
        """Return whether members read a work queue. Unlike programs that pull by hand, they can wait and go back."""
        is_logged = (group, topic) not in self._noting and self._state.tables.task_readers.is_deployed(group, topic)
        return is_logged or bool(self.reported(group, topic))

    def agreed_filter(self, group: str, topic: str, used: Iterable[Filters]) -> Filters:
        """Return which of the filters that a group's members use, newest first, may pull from a work queue.

        After a change of leader or a broken connection, an old member can look like the newest or the only one. So the
        filter that the log shows as replaced has to wait.
        """
        state, key = self._state, (group, topic)
        present, former = self.filter_of(*key), state.tables.task_readers.former_filter(*key)
        term, since = self._rollbacks.pop(key) or (0, 0.0)
        for each in used:
            if not each or each == present or each != former:  # a member without a filter skips nothing
                return each
        now = state.env.clock.monotonic()
        since = since if term == state.term else now
        self._rollbacks.put(self._clients.shares.user_of(group), key, (state.term, since))
        return former if now >= since + ROLLBACK_S else present

    def is_new_filter(self, group: str, topic: str, filters: Filters) -> bool:
        """Return whether a group reads a work queue with other filters than the log says, and the log can say so."""
        is_new = self._state.holds.may_be_work_queue(topic) and filters != self.filter_of(group, topic)
        return is_new and not self._state.raft.older_members(TASK_READERS_SINCE)

    def note_filter(self, group: str, topic: str, filters: Filters, user: str) -> None:
        """Log the valid filters with which a group reads a work queue, if they are new. The next request retries."""
        state, key = self._state, (group, topic)
        if not state.is_ready_leader or not self.is_new_filter(group, topic, filters):
            return

        def logged(_failure: Failure | None) -> None:
            if key in self._noting and self._noting[key][0] is filters:
                del self._noting[key]

        failures: list[Failure | None] = []
        state.proposer.log_offsets(failures.append)  # these were reached with the former filters
        config = None if state.topics.is_being_deleted(topic) else state.topics.get_pending(topic)
        if config is not None and state.groups.get_pending(group) is not None and not any(failures):
            is_change = key in self._noting or state.tables.task_readers.has_had_filter(*key)
            count = max([config.read_queue_nums - 1, *state.queues.queues_of(topic)[-1:]]) + 1 if is_change else 0
            if is_change and self._queue.is_full(user):
                return
            ends = [0] * count
            for queue_id, queue in state.queues.pending.get(topic.encode(), {}).items() if count else ():
                if queue_id < count:
                    ends[queue_id] = queue.next_offset
            self._noting[key] = filters, is_change
            self._clients.changes += 1  # a cached pull would continue with a former filter unnoticed
            state.proposer.propose_op(("task_filter", *key, filters, bool(self.reported(*key)), *ends), logged)
            self._queue.charge(user, count)

    def resize(self, changes: Iterable[tuple[TopicConfig, TopicConfig]]) -> bool | Failure:
        """Give each subscriber an offset in the queues that each (old, new) configuration is about to open or close.

        Without one, a client may start at the end of an added queue, and an unreadable one counts as closed before
        the group came. This buffers at most one part, and returns whether that was the last.
        """
        state, room = self._state, PART_ROWS
        for old, new in changes:
            topic, count, missing = new.topic_name, 0, []
            for group, queue_ids in self._without_offsets(old, new):
                missing.append((group, queue_ids))
                if (count := count + len(queue_ids)) >= DELTA_LIMIT:
                    is_closing = new.read_queue_nums < old.read_queue_nums
                    step = "close fewer at a time, or purge it" if is_closing else "add fewer at a time"
                    problem = f"too many groups have yet to read these queues of {topic}: {step}"
                    return Failure(ErrorCode.INVALID_ARGUMENT, problem)
            keys = ((group, topic, each) for group, queue_ids in missing for each in queue_ids)
            for key in islice((key for key in keys if state.offsets.is_unset(*key)), room):
                state.offsets.update(*key, state.queues.min_offset(*key[1:]))
                room -= 1
            if not room:
                return False
            failures: list[Failure | None] = []
            if count:
                state.proposer.log_offsets(failures.append)
            if failures and failures[0] is not None:  # the configuration must not precede them in the log
                return failures[0]
        return True

    def _without_offsets(self, old: TopicConfig, new: TopicConfig) -> Iterator[tuple[str, Sequence[int]]]:
        """Yield each subscriber with the queues that `resize` concerns, and in which it has no committed offset."""
        state, topic = self._state, new.topic_name
        before, after = (open_queues(each) for each in (old, new))
        first = min(old.read_queue_nums, new.read_queue_nums)
        opened = range(first, after if is_subscribable(state.config, topic) else 0)
        others = range(max(first, opened.stop), max(before, after))
        queues = state.queues.pending.get(topic.encode(), {}) if others else {}
        filled = [at for at, queue in queues.items() if at in others and queue.min_offset < queue.next_offset]
        # The start of a group that has begun only in other Raft groups covers new queues, but no closed ones.
        is_closing = after < before or new.read_queue_nums < old.read_queue_nums
        groups = state.offsets.subscribed_to(topic) if is_closing else state.offsets.groups_of(topic)
        for group in groups if opened or filled else ():
            offset_of = state.offsets.row_of(group, topic).get
            yield group, [each for each in chain(opened, filled) if offset_of(each, BEGUN) < 0]

    def subscribe(self, group: str, topic: str, user: str = "") -> None:
        """Buffer the offsets of a new subscription, at the first messages, or those that it lacks in closed queues.

        In a wide topic, one part subscribes the group at once, and the others follow in the turns of `user`.
        """
        state, count, buffered = self._state, self.count_new(group, topic), self._state.offsets.delta_size
        is_divided = False
        if count and not state.offsets.has_unlogged(group, topic, IN_PARTS):
            first: Iterable[int] = range(count)
            if is_divided := count > PART_ROWS and _begin_in_parts(state, group, topic):
                # Later parts of a work queue cannot leave out the tasks that other groups have just finished.
                used = (each for each in state.queues.queues_of(topic) if each < count)
                first = dict.fromkeys(islice(chain(used, first), TURN_ROWS))
            self._buffer(group, topic, first)
        if count or state.offsets.has_offsets(group, topic):
            self._start_closed(group, topic)
        self._queue.charge(user, max(0, state.offsets.delta_size - buffered))
        if is_divided:
            self._queue_rest(group, topic, range(count), user)

    def _buffer(self, group: str, topic: str, queue_ids: Iterable[int]) -> int:
        """Buffer the first offsets that a group lacks in some queues, and return their number."""
        state = self._state
        starts = self._starts(group, topic, queue_ids)
        for queue_id, start in starts.items():
            if state.tables.pop.next_offset((group, topic, queue_id)) is None:
                state.offsets.update(group, topic, queue_id, start)
        return len(starts)

    def _queue_rest(self, group: str, topic: str, rest: range, user: str) -> None:
        """Buffer the next part of a wide subscription in the user's turn, unless its topic or group goes meanwhile."""
        state = self._state
        began = state.term, state.tables.fences.get_pending(topic)

        def buffer_part() -> None:
            is_current = state.is_ready_leader and began == (state.term, state.tables.fences.get_pending(topic))
            if is_current and self._exist(group, topic) and state.offsets.began_in_parts(group, topic):
                self._queue.charge(user, self._buffer(group, topic, rest[:TURN_ROWS]))
                if rest[TURN_ROWS:]:
                    self._queue_rest(group, topic, rest[TURN_ROWS:], user)

        self._queue.add(user, buffer_part, buffer_part)

    def limit_start(self, group: str, topic: str, position: int) -> None:
        """Buffer the `latest_start` of another Raft group's subscriber, and its offsets in queues closed since then."""
        state, config = self._state, self._state.topics.get(topic)
        if config is None or state.offsets.latest_start(group, topic) is not None:
            return
        state.offsets.update(group, topic, LATEST_START, ~position)
        opened = open_queues(config)
        for queue_id in (each for each in state.queues.queues_of(topic) if each >= opened):
            end = state.queues.max_offset(topic, queue_id)
            if (start := limited_start(state, group, topic, queue_id, end)) < end:
                state.offsets.update(group, topic, queue_id, start)

    def in_steps(self, group: str, topic: str, count: int) -> Steps[Failure | None]:
        """Log a new subscription to the topic's `count` queues, at the first messages."""
        return self.log_starts(group, topic, count, partial(self._starts, group, topic), None)

    def count_new(self, group: str, topic: str) -> int:
        """Return the number of queues in which a subscription would give the group an offset."""
        state, offsets = self._state, self._state.offsets
        config, connected = state.topics.get_pending(topic), self._clients.consumer_group(group)
        if config is None or state.groups.get_pending(group) is None or offsets.has_offsets(group, topic):
            return 0
        may_be_stale = offsets.was_recreated(group, topic) and connected is not None and connected.pulls(topic)
        if may_be_stale and state.raft.older_members(FORMER_OFFSETS_SINCE):
            return 0  # a stored offset would hide that the members must be redirected, which subscribes the group too
        return open_queues(config)

    def _starts(self, group: str, topic: str, queue_ids: Iterable[int], *, is_declared: bool = False) -> dict[int, int]:
        state = self._state
        new = [queue_id for queue_id in queue_ids if state.offsets.is_unset(group, topic, queue_id)]
        at_end = is_declared and not state.holds.may_hold(topic)
        wanted = {queue_id: state.queues.max_offset(topic, queue_id) if at_end else 0 for queue_id in new}
        wanted = {
            queue_id: end and limited_start(state, group, topic, queue_id, end) for queue_id, end in wanted.items()
        }
        return state.holds.reserve(group, topic, wanted)
