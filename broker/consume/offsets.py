"""The offset service: commits, queries, resets and clones the offsets of consumer groups, and finds offsets by time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import starmap
from typing import Final, NamedTuple

from attrs import evolve, frozen

from broker.access.service import AccessService
from broker.consume.clients import ClientTable
from broker.consume.long_poll import LongPollTable
from broker.consume.pending_resets import RESETS_MAX, PendingResets
from broker.consume.pop_waits import PopWaits
from broker.consume.recreated_topics import RecreatedTopics, keys_by_user
from broker.consume.subscribers import Subscribers, limited_start
from broker.consume.task_reads import TaskReads
from broker.jobs import TOO_MANY_READS, Jobs
from broker.loop import NodeLoop
from broker.peer_versions import OPEN_STARTS_SINCE, UNSEEN_RESETS_SINCE
from broker.service import (
    BUSY,
    LOG_UNAVAILABLE,
    OUTCOME_UNKNOWN,
    Callback,
    Caller,
    Done,
    ErrorCode,
    Failure,
    ignore_result,
    is_backpressure,
)
from broker.settings import BrokerSettings
from broker.shares import user_of
from broker.state.locks import Fence
from broker.state.machine import BrokerState
from broker.state.offsets import LATEST_START, OffsetRow
from broker.state.open_starts import ANYONE
from broker.state.pop_batches import QueueKey
from broker.state.task_readers import Filters
from broker.state.topics import open_queues, owner_of
from broker.steps import PART_CALLS, PART_ROWS, Steps, in_parts, lazy_parts
from broker.storage.queue_repair import UnitsLost
from broker.storage.records import UNIT
from broker.storage.store_times import LOWER, NotCached, search_by_time
from broker.turns import BUSY as USER_BUSY
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.names import validate_group, validate_subscription

PULLED_MAX: Final = 200_000
_RESET_PENDING: Final = Failure(ErrorCode.INVALID_ARGUMENT, "the group has not pulled since its reset: reset it again")
_MAY_BE_STALE: Final = Failure(ErrorCode.INVALID_ARGUMENT, "the topic was recreated: reset the group's offset instead")


@frozen
class ResetRequest:
    """A request to move a group's offsets in one topic."""

    group: str
    topic: str
    timestamp_ms: int = -1
    """Move to the first message stored at or after this time. -1 means the end of the queue."""
    is_forced: bool = False
    """If False, a reset by time only moves offsets back."""
    queue_id: int = -1
    """The only queue to reset, unless negative."""
    offset: int = -1
    """An explicit offset to move to. If negative, `timestamp_ms` is used."""


class Reset(NamedTuple):
    """The result of resetting a consumer group's offsets in one topic."""

    offsets: dict[int, int]
    """The new offset of each queue."""
    is_stored: bool
    """Whether the broker has stored the new offsets.

    False if useServerSideResetOffset is off. The caller must then send the offsets to the consumers.
    """


class OffsetService:
    """Commits, queries and resets consumer offsets. Only the leader may change them."""

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        settings: BrokerSettings,
        clients: ClientTable,
        long_poll: LongPollTable,
        pop_waits: PopWaits,
        flush_pops: Callable[[], None],
        jobs: Jobs,
        subscribers: Subscribers,
        access: AccessService,
    ) -> None:
        self._state = state
        self._loop = loop
        self._queues = state.queues
        self._settings = settings
        self._clients = clients
        self._long_poll = long_poll
        self._pop_waits = pop_waits
        self._flush_pops = flush_pops
        self._jobs = jobs
        self._subscribers = subscribers
        self.tasks = TaskReads(state, clients, subscribers, flush_pops, access)
        self.resets = PendingResets(state.tables)
        self._epoch_start: int | None = None
        """The position at which this leader's epoch begins, until that is committed."""
        state.holds.resetting = self.resets.in_progress
        self.pulled: dict[tuple[str, str, int], int] = {}
        """Maps (group, topic, queue id) to the offset of the latest pull. `evict` bounds it."""
        self.on_reset: list[Callable[[str, str, int], None]] = []
        """Called as (group, topic, queue id) when the reset of an offset has been committed."""
        self.recreated = RecreatedTopics(state, clients, self.pulled)
        state.on_topics_changed.append(self._topics_changed)
        state.on_groups_changed.append(self._groups_changed)
        state.on_leading.append(self._begin_epoch)
        state.on_role.append(self._role_changed)

    def _topics_changed(self, names: list[str]) -> None:
        for name in names:
            if self._state.topics.get(name) is None:
                self.resets.forget(topic=name)

    def _groups_changed(self, names: list[str]) -> None:
        for name in names:
            if self._state.groups.get(name) is None:
                self.resets.forget(group=name)
                for key in [key for key in self.pulled if key[0] == name]:
                    del self.pulled[key]

    def _begin_epoch(self) -> None:
        """Note where this leader's messages begin (see `ResetIds`). No log precedes the first term."""
        state = self._state
        if state.term > 1 and not state.raft.older_members(UNSEEN_RESETS_SINCE):
            self._epoch_start = state.committed_position
            state.proposer.propose_until_accepted(("epoch", self._epoch_start), self._epoch_logged)

    def _role_changed(self, *_role: object) -> None:
        self.resets.role_changed(is_leading=self._state.ready)
        if not self._state.ready:
            self._epoch_start = None

    def _epoch_logged(self, _failure: Failure | None) -> None:
        self._epoch_start = None  # even with an unknown outcome, the entry precedes all that this leader commits later
        self.resets.count += 1

    def redirect(
        self, key: QueueKey, caller: Caller, offset: int, reset_id: int | None, *, has_waited: bool
    ) -> int | None:
        """Like `PendingResets.redirect`, but keep later leaders from repeating a reset that has been seen."""
        if key[:2] in self.resets.in_progress and self._state.offsets.has_unlogged(*key):
            return None  # the reset may never be committed, and has no id yet
        was_pending = self.resets.get(*key) is not None
        if reset_id and key in self._state.tables.unseen_resets.rows and not self.tasks.is_changing(key):
            self.resets.take(*key)  # the caller has checked the id, which any node may have told
        reset = self.resets.redirect(key, caller, offset, has_waited=has_waited)
        if was_pending and reset is None and not self._state.raft.older_members(UNSEEN_RESETS_SINCE):
            self._state.proposer.propose_op(("resets_seen", [list(key)]), ignore_result)
        return reset

    def moved_back(self, caller: Caller, key: QueueKey, offset: int, *, has_waited: bool) -> None:
        """On the leader, treat the redirect of a stock push member as a reset, which ignores commits until it pulls.

        Java 4.9 and Go go on committing their former offset for 10 s.
        """
        state, clients = self._state, self._clients
        if (
            not (clients.asks_first(key[0]) and clients.may_consume(key[0], caller))
            or self.resets.get(*key) is not None
        ):
            return
        self.update(caller, *key, offset)  # the member restarts from the stored offset
        self.resets.put_move(caller, key, offset)
        self.resets.redirect(key, caller, offset, has_waited=has_waited)
        if not state.raft.older_members(UNSEEN_RESETS_SINCE):
            state.proposer.log_offsets()
            state.proposer.propose_op(("resets_unseen", [list(key)]), ignore_result)

    def has_missed_reset(self, key: QueueKey, reset_id: int | None) -> bool:
        """Return whether a request is from before the queue's latest reset. Stock clients send no id."""
        if reset_id is None:
            return False
        ids = self._state.tables.reset_ids
        # A higher id is from before a deletion or a restore, unless this node lags.
        is_unknown = reset_id > ids.latest(key) and self._state.raft.is_ready_leader and key in ids.rows
        return is_unknown or reset_id < ids.last_reset(key)

    def epoch_end(self, key: QueueKey, reset_id: int | None) -> int | None:
        """Return the queue's offset at which the epoch of `reset_id` has ended, if it has. Raises UnitsLost."""
        ids = self._state.tables.reset_ids
        if reset_id is None or (later := ids.epochs_after(reset_id)) == []:
            return None
        if later is None:  # the whole epoch is lost, so only the group's offset is surely of this log
            if (stored := self._state.offsets.query(*key)) is not None:
                return stored
            later = [each for each in ids.epochs if each[0] > reset_id] or ids.epochs[-1:]
        return self._state.queues.offset_at(*key[1:], later[0][1] if later else 0)

    def checked_id(self, reset_id: int | None, sent_back_at: int) -> int | None:
        """Return a commit's reset id, or an outdated one if the log has lost a retry on which the commit relies."""
        end = sent_back_at if self._epoch_start is None else self._epoch_start
        return -1 if sent_back_at > self._state.tables.reset_ids.end_position(reset_id or 0, end) else reset_id

    def is_outdated(self, key: QueueKey, reset_id: int | None, offset: int) -> bool:
        """Return whether a consumer's offset is from before a reset, or may count messages that the log has lost."""
        try:
            end = self.epoch_end(key, reset_id)
            if end is None and reset_id is not None and self._epoch_start is not None:
                end = self._state.queues.offset_at(*key[1:], self._epoch_start)
        except UnitsLost:
            return True
        return self.has_missed_reset(key, reset_id) or (end is not None and offset > end)

    def evict(self) -> None:
        """Forget the latest pull offsets of the users with the most, if they are too many. Call this periodically."""
        self.resets.evict()
        if len(self.pulled) > PULLED_MAX:
            by_size = sorted(keys_by_user(self._clients, self.pulled).values(), key=len)
            while len(self.pulled) > PULLED_MAX:
                for key in by_size.pop():
                    del self.pulled[key]

    # --------------------------------------------------------------------------------------------------- committing

    def note_pull(self, caller: Caller, key: QueueKey, offset: int, filters: Filters) -> bool:
        """Record the filters of a pull from a work queue. Return False if the log has rejected them.

        After a change, each member starts at the group's offset.
        """
        start = self.tasks.note_pull(caller, key, offset, filters)
        if start is not None and self.resets.get(*key) is None:
            self.resets.put_move(caller, key, start)
        return not self._subscribers.is_new_filter(*key[:2], filters)

    def update(
        self, caller: Caller, group: str, topic: str, queue_id: int, offset: int, *, is_tool: bool = False
    ) -> bool | Failure:
        """Buffer a consumer offset, to be written to the log within 200 ms. The caller must have validated the queue.

        Returns False and ignores the offset if the consumer has not yet seen an offset reset, or if the offset refers
        to a deleted topic of the same name or to retries that do not exist, or may be a start from before a hold.
        A tool would report success, so it gets a failure in the first two cases, and its start is trusted.
        """
        if self.resets and self.resets.get(group, topic, queue_id) is not None:
            return _RESET_PENDING if is_tool else False
        if self.recreated and self.recreated.is_stale(group, topic, queue_id, offset, is_tool=is_tool):
            return _MAY_BE_STALE if is_tool else False
        if offset < 0:  # the Node client sends -1 before its first message
            return True
        holds, end = self._state.holds, self._queues.max_offset(topic, queue_id)
        # Such an offset, as from before a restore, would finish held messages that are yet to be sent.
        if offset > end and (holds.may_hold(topic) or holds.is_held_for(group, topic)):
            message = f"queue {queue_id} of the held topic {topic} ends at {end}: commit at most that, not {offset}"
            return Failure(ErrorCode.INVALID_ARGUMENT, message)
        if offset > end and owner_of(topic) == group:  # its retries may become held at any time
            return False
        if self.tasks.is_beginning(topic):
            return BUSY
        if (closed := self._check_open(group, topic)) is not None:
            return closed
        if not self.doubts_start(caller, key := (group, topic, queue_id)):
            self._close_start(caller, key)
        elif not is_tool and offset > self._held_start(key):
            return False
        if holds.is_work_queue(topic):
            if self._subscribers.postpone(group, topic, user_of(caller.principal)):
                return USER_BUSY
            failure = self.tasks.advance(caller, key, offset, is_tool=is_tool)
            return failure or self._update_work_queue(caller, key, offset)
        self._state.offsets.update(group, topic, queue_id, offset)
        return True

    def _check_open(self, group: str, topic: str) -> Failure | None:
        """Reject a group's first offset in a closed Raft group, because no other one might learn the subscription."""
        closed = self._state.check_open()
        return None if closed is None or self._state.offsets.is_subscribed(group, topic) else closed

    def _update_work_queue(self, caller: Caller, key: QueueKey, offset: int) -> bool:
        """Buffer an offset so that it repeats no finished tasks."""
        state, (group, topic, queue_id), end = self._state, key, self._queues.max_offset(*key[1:])
        offset, stored = state.tables.moves.translate(topic, queue_id, offset), state.offsets.query(*key)
        if stored is None:  # or it would read its other queues from their first messages
            self._subscribers.subscribe(group, topic, user_of(caller.principal))
        reached = max(stored or 0, state.offsets.uncommitted(*key) or 0, state.tables.pop.next_offset(key) or 0)
        # An offset that was stored beyond the end, as by 0.5.0, may be corrected.
        if stored is None or (offset < reached and stored <= end):
            offset = state.holds.reserve(group, topic, {queue_id: offset}, reached)[queue_id]
        if reached == (stored or 0) or not min(reached, end) <= offset <= reached:  # otherwise it is on its way
            state.offsets.update(*key, offset)
        return True

    def commit(
        self,
        caller: Caller,
        group: str,
        topic: str,
        queue_id: int,
        offset: int,
        done: Callback[bool] | None,
        *,
        reset_id: int | None = None,
        is_first: bool = False,
        may_be_tool: bool = False,
        lock: tuple[str, Fence] | None = None,
    ) -> None:
        """Commit a consumer offset.

        `done` receives True once the offset is replicated, or False if the offset is outdated and was ignored. If
        `done` is None, the offset is kept in memory until the next periodic write of offsets to the log. An offset that
        `is_first` replaces no other. `lock` has the client id and the fence of a consumer that locks the queue.
        A commit that `may_be_tool` counts as an operator's decision, unless a member sends it.
        """
        state, key = self._state, (group, topic, queue_id)
        is_gained = state.holds.has_other_raft_groups and topic in state.tables.gained.topics
        # The group may only seem new, or have asked before the hold.
        subscribes = is_first and (is_gained or state.holds.may_hold(topic)) and state.check_open() is None
        is_postponed = subscribes and self._subscribers.postpone(group, topic, user_of(caller.principal))
        if subscribes and not is_postponed:
            self._subscribers.subscribe(group, topic, user_of(caller.principal))
        outcome: bool | Failure
        if is_postponed:
            outcome = USER_BUSY
        elif state.groups.get_pending(group) is None:
            outcome = Failure(ErrorCode.GROUP_NOT_FOUND, f"Group {group} not exist!")
        elif state.topics.get_pending(topic) is None:
            outcome = Failure(ErrorCode.TOPIC_NOT_FOUND, f"Topic {topic} not exist!")
        elif (problem := validate_queue(state, topic, queue_id)) is not None:
            outcome = Failure(ErrorCode.INVALID_ARGUMENT, problem)
        elif lock is not None and not state.locks.is_current(key, *lock):
            outcome = False  # a later holder may have repeated only some of the messages before this offset
        elif self.is_outdated(key, reset_id, offset) or (
            is_first and (not state.offsets.is_unset(*key) or state.offsets.began_in_parts(group, topic))
        ):
            outcome = False
        elif is_first and (start := limited_start(state, *key, offset)) < offset:
            updated = self.update(caller, *key, start)
            outcome = updated if isinstance(updated, Failure) else False  # so the consumer asks for the stored offset
        else:
            is_tool = may_be_tool and not self._clients.is_member(group, caller)
            outcome = self.update(caller, group, topic, queue_id, offset, is_tool=is_tool)
        if done is None:
            return
        if outcome is True and not state.offsets.has_unlogged(*key):
            state.proposer.confirm(lambda failure: done(failure or True))
        elif outcome is True:
            # Log the whole batch, so that an older update waiting in it cannot overwrite this one.
            state.proposer.log_offsets(lambda failure: done(failure or True))
        else:
            done(outcome)

    # ----------------------------------------------------------------------------------------------------- querying

    def query(
        self,
        caller: Caller,
        group: str,
        topic: str,
        queue_id: int,
        done: Callback[int],
        *,
        is_held: bool = False,
        zero_if_new: bool = True,
    ) -> None:
        """Look up a group's committed offset in a queue. A buffered offset commit is written to the log first.

        A group without an offset gets OFFSET_NOT_FOUND. With `zero_if_new`, it gets 0 instead if the queue is empty or
        its message at offset 0 is still in memory. In a held topic, it always gets the first held offset.

        Set `is_held` if the consumer will keep its own offset and not continue from the result. If the topic was
        recreated, the broker then knows that the consumer's offset still needs correcting.
        """
        offsets, key = self._state.offsets, (group, topic, queue_id)
        look_up = partial(self._committed, *key, zero_if_new=zero_if_new)

        def begun(failure: Failure | None) -> None:
            done(failure or look_up())

        def logged(failure: Failure | None) -> None:
            if failure is not None:
                # A leader whose log accepts nothing at the moment still knows the newest offset.
                unlogged = offsets.unlogged(group, topic, queue_id) if is_backpressure(failure) else None
                if unlogged is not None or not (is_backpressure(failure) and offsets.is_unset(*key)):
                    done(failure if unlogged is None else unlogged)
                    return
            result = look_up()
            if self.recreated and not is_held:
                self.recreated.asked(key, caller, None if isinstance(result, Failure) else result, is_stock=zero_if_new)
            if isinstance(result, Failure) and zero_if_new:
                self._open_start(caller, key, begun)
            else:
                done(result)

        if offsets.has_unlogged(group, topic, queue_id):
            self._state.proposer.log_offsets(logged)
        else:
            logged(None)

    def _open_start(self, caller: Caller, key: QueueKey, done: Done) -> None:
        """Log that a consumer chooses its start. A hold may come before its first commit, even under another leader."""
        state, is_push = self._state, self._clients.asks_first(key[0])
        is_starting = self._clients.may_consume(key[0], caller) and (is_push or key not in self.pulled)
        if (
            not is_starting
            or state.raft.older_members(OPEN_STARTS_SINCE)
            or validate_subscription(*key[:2]) is not None
        ):
            done(None)
        elif ops := state.tables.open_starts.changes(key, caller.peer_text, is_open=True, is_push=is_push):
            state.proposer.propose_ops([*state.tables.open_starts.making_room(key), *ops], done)
            state.tables.open_starts.claim(key, user_of(caller.principal))
        else:
            state.proposer.after_in_flight(done)

    def _close_start(self, caller: Caller, key: QueueKey) -> None:
        if (starts := self._state.tables.open_starts).is_open(key, caller.peer_text):
            self._state.proposer.propose_ops(starts.changes(key, caller.peer_text, is_open=False), ignore_result)

    def doubts_start(self, caller: Caller, key: QueueKey) -> bool:
        """Return whether a consumer may have chosen a start behind held messages."""
        starts = self._state.tables.open_starts
        if not (starts.is_open(key, caller.peer_text) and self._state.holds.may_hold(key[1])):
            return False
        if (connected := self._clients.consumer_group(key[0])) is None:
            return starts.is_open(key, ANYONE)
        # A program that assigns its queues has no subscription, and may keep its own offsets.
        return connected.pulls(key[1]) and not self._clients.broadcasts(key[0])

    def _held_start(self, key: QueueKey) -> int:
        if (stored := self._state.offsets.query(*key)) is None:
            return self._state.holds.reserve_start(*key)
        return max(stored, self._queues.min_offset(*key[1:]))

    def correct_start(self, caller: Caller, key: QueueKey, offset: int) -> int | None:
        """On the leader, return where a pull must go back to. Only a pull that skips nothing ends the doubt."""
        if self.doubts_start(caller, key):
            if offset > (start := self._held_start(key)):
                return start
            self._close_start(caller, key)
        elif not self._state.tables.open_starts.is_open(key, ANYONE):  # only a push consumer is sure to commit
            self._close_start(caller, key)
        return None

    def _committed(self, group: str, topic: str, queue_id: int, *, zero_if_new: bool) -> int | Failure:
        offset = self._state.offsets.query(group, topic, queue_id)
        if offset is not None and offset >= 0:
            return offset
        holds = self._state.holds
        if holds.may_hold(topic) or holds.is_held_for(group, topic) or self._state.offsets.began_in_parts(group, topic):
            return holds.reserve_start(group, topic, queue_id)
        if not zero_if_new:
            return Failure(ErrorCode.OFFSET_NOT_FOUND, "Not found, do not set to zero, maybe this group boot first")
        if is_new_queue(self._state, topic, queue_id):
            return 0
        return Failure(ErrorCode.OFFSET_NOT_FOUND, "Not found, V3_0_6_SNAPSHOT maybe this group consumer boot first")

    def has_start(self, topic: str) -> bool:
        """Return whether any group would start at the topic's first messages, whatever its members' setting.

        A topic with messages in very many queues counts as old, because examining them would take too long.
        """
        state = self._state
        if topic in state.holds or len(state.queues.pending.get(topic.encode(), ())) > PART_CALLS:
            return topic in state.holds
        return all(is_new_queue(state, topic, each) for each in state.queues.queues_of(topic))

    def resume_offset(self, group: str, topic: str, queue_id: int, low: int, high: int) -> int:
        """Return the offset at which a consumer should continue after it has pulled beyond the end of the queue.

        `low` and `high` are the queue's minimum and maximum offset. The result is the first of these that applies:

        - The group's committed offset, if it is in that range. This covers a log that lost its end in a power failure.
        - In a held topic, the offset at which a new group starts.
        - `low`, if the topic was deleted and recreated.
        - `high`, as in RocketMQ.
        """
        offsets = self._state.offsets
        committed = offsets.query(group, topic, queue_id)
        if committed is not None and low <= committed <= high:
            return committed
        if self._state.holds.is_held_for(group, topic):
            return self._state.holds.reserve_start(group, topic, queue_id)
        return low if offsets.was_recreated(group, topic) else high

    def search(
        self, caller: Caller, topic: str, queue_id: int, timestamp_ms: int, boundary: str, done: Callback[int]
    ) -> None:
        """Find the offset of the first message stored at or after `timestamp_ms`.

        If `boundary` is UPPER, find the last message stored at or before that time instead.
        """
        self._with_store_times(
            caller,
            lambda known: done(search_by_time(self._queues, topic, queue_id, timestamp_ms, boundary, known)),
            done,
        )

    def _with_store_times[R](
        self, caller: Caller, attempt: Callable[[dict[int, int]], None], done: Callback[R]
    ) -> None:
        """Run `attempt`, which searches a queue by timestamp, without blocking on the disk.

        See `MessageReader.with_store_times`. `done` is called only to report a failure.
        """

        async def from_disk(missing: NotCached) -> None:
            if not await self._state.reader.with_store_times(attempt, missing):
                done(LOG_UNAVAILABLE)

        try:
            attempt({})
        except NotCached as missing:
            if not self._jobs.start(
                partial(from_disk, missing), done, caller.peer_text, user=user_of(caller.principal)
            ):
                done(TOO_MANY_READS)

    # ---------------------------------------------------------------------------------------------------- resetting

    def reset(self, caller: Caller, request: ResetRequest, done: Callback[Reset]) -> None:
        """Reset a consumer group's offsets in one topic.

        As in RocketMQ 5.3, the broker stores the new offsets, so the group need not be connected. A running consumer
        learns a queue's new offset from its next pull. With useServerSideResetOffset=false, the new offsets are
        returned without being stored, as in RocketMQ 4.9, except in a work queue: clients would ignore its bound.

        The new offsets are computed from committed state. So the group's earlier pops are committed first, or their
        messages would be repeated.
        """
        if isinstance(config := self._validate_reset(request), Failure):
            done(config)
            return
        finish = self.pause_pops(request.group, {request.topic}, done)
        steps = self._reset_parts(caller, request)
        self._after_in_flight(caller, steps, finish, config.read_queue_nums)

    def _reset_parts(self, caller: Caller, request: ResetRequest) -> Steps[Reset | Failure]:
        state, group, topic = self._state, request.group, request.topic
        if isinstance(config := self._validate_reset(request), Failure):
            return config
        reset = Reset({}, self._settings.server_side_reset or state.holds.is_work_queue(topic))
        queue_ids: Sequence[int] = range(config.read_queue_nums) if request.queue_id < 0 else (request.queue_id,)
        if not reset.is_stored:
            queue_ids = [each for each in state.offsets.of_topic(group, topic) if each < config.write_queue_nums]
            if not queue_ids:
                return Failure(ErrorCode.FAILED, f"THe consumer group <{group}> not exist")  # RocketMQ's spelling
        elif self._clients.consumer_group(group) is not None and not self.resets.admits(
            user_of(caller.principal), group, topic, queue_ids
        ):
            message = f"{RESETS_MAX} resets await their consumers: stop the members of {group}, then reset again"
            return Failure(ErrorCode.FAILED, message)
        if not state.offsets.has_offsets(group, topic):
            request = evolve(request, is_forced=True)

        def reset_part(part: Sequence[int], done: Callback[Reset]) -> None:
            # Results are kept between attempts. With hundreds of queues, searching them all again would take minutes.
            found: dict[int, int] = {}
            self._with_store_times(caller, partial(self._reset, request, part, reset.is_stored, done, found), done)

        if (failure := (yield from self._subscribe_first(group, [topic], len(queue_ids)))) is not None:
            return failure
        for part, pause in in_parts(queue_ids):
            yield from pause
            result = yield partial(reset_part, part)
            if isinstance(result, Failure):
                return OUTCOME_UNKNOWN if reset.offsets else result
            reset.offsets.update(result.offsets)
        return reset

    def _subscribe_first(self, group: str, topics: list[str], count: int) -> Steps[Failure | None]:
        """Subscribe a group to new work queues in steps, unless one entry can do that and move `count` offsets."""
        state = self._state
        widths = {
            topic: open_queues(config)
            for topic in topics
            if state.holds.is_work_queue(topic)
            and not state.offsets.has_offsets(group, topic)
            and (config := state.topics.get(topic)) is not None
        }
        for topic, width in widths.items() if max(count, sum(widths.values())) > PART_ROWS else ():
            if (failure := (yield from self._subscribers.in_steps(group, topic, width))) is not None:
                return failure
        return None

    def _after_in_flight[R](self, caller: Caller, steps: Steps[R | Failure], done: Callback[R], rows: int) -> None:
        """Run a reset or clone once all earlier proposals are committed. See `Stepper.start`."""
        principal = caller.principal

        def begin(busy: Failure | None = None) -> None:
            if busy is not None:
                done(busy)
                return
            latest, caller.principal = caller.principal, principal
            self._loop.steps.start(caller, steps, done, rows)
            caller.principal = latest

        def committed(failure: Failure | None) -> None:
            # Messages are readable only at the end of the driver iteration.
            self._loop.defer(
                partial(self._loop.turns.take, principal, begin) if failure is None else partial(done, failure)
            )
            self._state.raft.schedule_iteration()

        if self._state.in_flight:
            self._state.proposer.after_in_flight(committed)
        else:
            begin()

    def pause_pops[R](self, group: str, topics: set[str], done: Callable[[R], None]) -> Callable[[R], None]:
        """Pause the group's pops in these topics until the returned function is called, which then calls `done`.

        A pop behind an uncommitted change of its offset would continue from the former offset, and undo the change.
        """
        keys = Counter((group, topic) for topic in topics)
        self._flush_pops()
        self.resets.in_progress += keys

        def resume(result: R) -> None:
            self.resets.in_progress -= keys
            for topic in topics:
                self._pop_waits.wake_topic(group, topic)
            done(result)

        return resume

    def _reset(
        self,
        request: ResetRequest,
        queue_ids: Sequence[int],
        is_stored: bool,
        done: Callback[Reset],
        found: dict[int, int],
        known: dict[int, int],
    ) -> None:
        state, group, topic = self._state, request.group, request.topic
        config = self._validate_reset(request)
        if isinstance(config, Failure):
            done(config)
            return
        offsets = {}
        for queue_id in queue_ids:
            if request.offset >= 0 and is_stored:
                low, high = self._queues.offsets_of(topic, queue_id)
                offsets[queue_id] = min(high, max(low, state.tables.moves.translate(topic, queue_id, request.offset)))
            else:
                offsets[queue_id] = self._reset_target(request, queue_id, found, known)
        if is_stored:
            self._store_reset(group, topic, offsets, done)
        else:
            done(Reset(offsets, is_stored=False))

    def _validate_reset(self, request: ResetRequest) -> TopicConfig | Failure:
        state, group, topic = self._state, request.group, request.topic
        config = state.topics.get(topic)
        if config is None or state.topics.is_being_deleted(topic):
            return Failure(ErrorCode.TOPIC_NOT_FOUND, f"Topic {topic} does not exist")
        if state.groups.get(group) is None or state.groups.is_being_deleted(group):
            return Failure(ErrorCode.GROUP_NOT_FOUND, f"Group {group} does not exist")
        if request.queue_id >= config.read_queue_nums:
            message = (
                f"queueId[{request.queue_id}] is illegal, topic:[{topic}] readQueueNums:[{config.read_queue_nums}]"
            )
            return Failure(ErrorCode.INVALID_ARGUMENT, message)
        return config

    def _reset_target(self, request: ResetRequest, queue_id: int, found: dict[int, int], known: dict[int, int]) -> int:
        """Return the offset to which `request` resets one queue.

        Two caches speed up the search by timestamp: `found` maps queue ids to earlier search results, and `known` maps
        log positions to message store times. Raises NotCached if a store time must be read from disk. The caller must
        then add it to `known` and call again.
        """
        if request.timestamp_ms == -1:
            offset = self._queues.max_offset(request.topic, queue_id)
        elif request.timestamp_ms < 0:
            offset = 0
        else:
            if queue_id not in found:
                found[queue_id] = search_by_time(
                    self._queues, request.topic, queue_id, request.timestamp_ms, LOWER, known
                )
            offset = found[queue_id]
        consumed = self._state.holds.offset_of(request.group, request.topic, queue_id)
        return offset if request.is_forced or consumed is None else min(offset, consumed)

    def _store_reset(self, group: str, topic: str, offsets: dict[int, int], done: Callback[Reset]) -> None:
        offsets, rows = self._changes(group, topic, offsets)
        earlier = {queue_id: self.resets.get(group, topic, queue_id) for *_, queue_id, _offset in rows}
        # Ignore the members' updates from now on, and drop the unlogged ones, which would overwrite the reset.
        for *_, queue_id, offset in rows:
            self.resets.put(group, topic, queue_id, offset, is_admitted=self._clients.consumer_group(group) is not None)
            self._state.offsets.drop_unlogged(group, topic, queue_id)

        def logged(failure: Failure | None) -> None:
            if failure is None:
                self.resets.count += 1
                self._long_poll.wake_topics({topic})
            for *_, queue_id, _offset in rows:
                if failure is None:
                    self.resets.committed((group, topic, queue_id))
                    for listener in self.on_reset:
                        listener(group, topic, queue_id)
                elif (unseen := earlier[queue_id]) is not None and is_backpressure(failure):
                    self.resets.put(group, topic, queue_id, unseen)
                else:
                    self.resets.take(group, topic, queue_id)
            done(failure or Reset(offsets, is_stored=True))

        self._log_moves(rows, logged)

    def _log_moves(self, rows: list[OffsetRow], done: Done, *, is_clone: bool = False) -> None:
        if any(map(self.tasks.is_beginning, {row[1] for row in rows})):
            done(BUSY)
            return
        if closed := next(filter(None, starmap(self._check_open, {(row[0], row[1]) for row in rows})), None):
            done(closed)
            return
        skips = self.tasks.skipping({tuple(row[:3]): row[3] for row in rows}, is_clone=is_clone)
        is_told = not is_clone and not self._state.raft.older_members(UNSEEN_RESETS_SINCE)
        unseen = [("resets_unseen", [row[:3] for row in rows])] if is_told else []
        former = self._state.proposer.after_offsets(rows) if is_clone else []  # a reset redirects by itself
        self._state.proposer.propose_ops([*skips, ("offsets", rows), *unseen, *former], done)

    def _changes(self, group: str, topic: str, wanted: dict[int, int]) -> tuple[dict[int, int], list[OffsetRow]]:
        """Return the offsets that a reset or clone sets instead of `wanted`, and the rows to log for them.

        A work queue is not rewound over finished tasks. A group that is already as far back as it may be gets no row,
        which would undo what it finishes meanwhile.
        """
        state = self._state
        config = state.topics.get(topic)
        if config is None or not state.holds.is_work_queue(topic):
            return wanted, [[group, topic, queue_id, offset] for queue_id, offset in wanted.items()]
        asked = dict(wanted)
        if wanted and not state.offsets.has_offsets(group, topic):
            # The rows subscribe the group, which would then read a queue without an offset from its first message.
            for queue_id in range(open_queues(config)):
                key = (group, topic, queue_id)
                if self.resets.get(*key) is None and state.offsets.is_unset(*key):
                    asked.setdefault(queue_id, 0)
        offsets = state.holds.reserve_above(topic, asked, lowest := state.holds.lowest(group, topic, asked))
        rows: list[OffsetRow] = [
            [group, topic, queue_id, offsets[queue_id]]
            for queue_id, start in lowest.items()
            if offsets[queue_id] > start or state.offsets.query(group, topic, queue_id) != start
        ]
        return {queue_id: offsets[queue_id] for queue_id in wanted}, rows

    def clone(self, caller: Caller, source: str, destination: str, topic: str, done: Done) -> None:
        """Copy the offsets of group `source` in `topic` to group `destination`. An empty `topic` means all topics."""
        state = self._state
        problem = validate_group(destination)
        if problem is not None:
            done(Failure(ErrorCode.INVALID_ARGUMENT, problem))
            return
        topics = [topic] if topic else list(state.offsets.topics_of(source))
        finish = self.pause_pops(destination, set(topics), done)
        count = sum(len(state.offsets.row_of(source, name)) for name in topics)
        steps = self._clone_parts(source, destination, topics)
        self._after_in_flight(caller, steps, finish, count)

    def _clone_parts(self, source: str, destination: str, topics: list[str]) -> Steps[Failure | None]:
        offsets = self._state.offsets
        widths = {name: len(row) for name in topics if (row := offsets.row_of(source, name))}
        if (failure := (yield from self._subscribe_first(destination, list(widths), sum(widths.values())))) is not None:
            return failure
        weights = {name: 4 * offsets.weight_of(name) for name in widths}  # a call costs as much as several rows
        pause = [None] * (sum(widths.values()) + sum(weights.values()) > PART_ROWS)
        queues = ((name, queue_id) for name in widths for queue_id in sorted(offsets.row_of(source, name)))
        for number, part in enumerate(lazy_parts(queues, lambda queue: weights.pop(queue[0], 1))):
            yield from pause or [None] * bool(number)
            failure = yield partial(self._clone, source, destination, part)
            if failure is not None:
                return OUTCOME_UNKNOWN if number else failure
        return None

    def _clone(self, source: str, destination: str, queues: Sequence[tuple[str, int]], done: Done) -> None:
        state = self._state
        wanted: dict[str, dict[int, int]] = {}
        limits: dict[str, int] = {}
        for name, queue_id in queues:
            if (offset := state.offsets.query(source, name, queue_id)) is not None:
                if validate_queue(state, name, queue_id) is None:  # no limit counts a closed queue that was never used
                    wanted.setdefault(name, {})[queue_id] = offset
            elif queue_id == LATEST_START and (position := state.offsets.latest_start(source, name)) is not None:
                limits[name] = position  # the source may have begun only in other Raft groups
        rows: list[OffsetRow] = []
        for name in {**wanted, **limits}:
            if state.topics.get(name) is not None and not state.topics.is_being_deleted(name):
                rows += self._changes(destination, name, wanted.get(name, {}))[1]
                rows += [[destination, name, LATEST_START, ~limits[name]]] if name in limits else []

        def logged(failure: Failure | None) -> None:
            for row in rows if failure is None else ():
                self.resets.take(*row[:3])  # an earlier reset no longer applies
            done(failure)

        for row in rows:
            state.offsets.drop_unlogged(*row[:3])
        if rows:
            self._log_moves(rows, logged, is_clone=True)
        else:
            done(None)


def is_new_queue(state: BrokerState, topic: str, queue_id: int) -> bool:
    """Return whether a queue is so new that a group without an offset starts at 0 instead of at the end.

    As in RocketMQ, a queue is new if its message at offset 0 is still in memory. An empty queue is also new, so that a
    first message that arrives while the group starts is not skipped.
    """
    if state.queues.min_offset(topic, queue_id) > 0:
        return False
    if state.queues.max_offset(topic, queue_id) == 0:
        return state.topics.get(topic) is not None
    try:
        units = state.queues.units(topic, queue_id, 0, 1)
    except OSError:
        return True  # after an error the consumer would skip messages
    return bool(units) and state.raft.is_hot(UNIT.unpack_from(units)[0])


def validate_queue(state: BrokerState, topic: str, queue_id: int) -> str | None:
    """Return an error message if the queue does not exist, else None.

    A queue that has held messages stays valid after the topic's queue count is reduced. RocketMQ accepts offsets and
    locks for any queue. Quorate does not, because clients could then make its replicated tables grow without bound.
    """
    config = state.topics.get_pending(topic)
    count = open_queues(config) if config is not None else 0
    if 0 <= queue_id < count or (config is not None and state.queues.exists(topic, queue_id)):
        return None
    return f"queueId[{queue_id}] is illegal, topic:[{topic}] has {count} queues"
