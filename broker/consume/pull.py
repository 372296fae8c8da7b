"""The pull service: validates a pull, selects messages from a ConsumeQueue, and reads their bytes from the log.

Messages are returned as stored, and only an SQL92 filter decodes them. A pull that finds nothing waits in the long-poll
table. A pull whose data is not in memory waits for a background reader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from enum import Enum, IntEnum, auto
from functools import partial
from itertools import chain
from typing import Final, Protocol

import trio
from attrs import frozen
from msgspec import Struct

from broker.access.service import AccessService
from broker.cluster.forwarding import Forwarder
from broker.consume.filters import UNITS_SCANNED_MAX, PropertyScan, pick_units, units_scanned
from broker.consume.groups import GroupService
from broker.consume.leader_checks import WAIT_MS_MAX, LeaderChecks, Move, Position
from broker.consume.long_poll import SHORT_POLLING_MS, SUSPEND_MAX_MS, LongPollTable, Parked
from broker.consume.offsets import OffsetService
from broker.consume.rates import ConsumeRates
from broker.consume.subscriptions import (
    ALL,
    Subscription,
    as_filters,
    is_tag_type,
    tag_hashes,
    validate_filter,
    waiting_slots,
)
from broker.loop import NodeLoop
from broker.service import BUSY, LOG_UNAVAILABLE, Callback, Caller, ErrorCode, Failure
from broker.settings import BrokerSettings
from broker.shares import Shares, user_of
from broker.sql92.filters import Filter
from broker.state.machine import BrokerState
from broker.state.pop_batches import QueueKey
from broker.state.task_readers import Filters
from broker.stats import BrokerStats
from broker.storage.queue_repair import UnitsLost
from broker.storage.records import UNIT, UNIT_BYTES, Ranges, bytes_of_messages, ranges_of
from quorate.access.control import Principal
from quorate.remoting.bodies import SubscriptionGroupConfig
from quorate.remoting.codes import PERM_READ, SQL92
from quorate.runtime.boundaries import Boundary
from quorate.runtime.env import Buffer

COLD_READERS: Final = 2
COLD_JOBS_MAX: Final = 1_024
COLD_MESSAGES_MAX: Final = 8
COLD_BYTES_MAX: Final = 64 * 1024
"""Maximum bytes per pull for a consumer that is far behind."""
RANGE_WORTH_ITS_OWN_WRITE: Final = 16_384
"""If a response's pieces average fewer bytes than this, they are joined into one buffer before being sent.

Copying small pieces is cheaper than writing each one to the socket.
"""
_NOT_LATEST: Final = Failure(ErrorCode.SUBSCRIPTION_OUTDATED, "the consumer's subscription not latest")


class PullRequest(Struct, gc=False):
    """A request for the messages of one queue, from `offset` on."""

    group: str
    topic: str
    queue_id: int
    offset: int
    messages_max: int
    wait_ms: int | None = None
    """How long to wait for a message. None disables long polling."""
    commit_offset: int = -1
    """An offset to commit for the group, unless negative."""
    has_subscription: bool = True
    """If False, the filter comes from the group's heartbeats instead of `expression`."""
    expression: str | None = None
    expression_type: str | None = None
    subscription_version: int = 0
    is_lite: bool = False
    reset_id: int | None = None
    """The id that the consumer got with its latest redirect, at first 0. See `ResetIds`."""
    has_reported_filter: bool = False
    """Whether `expression` was taken from a heartbeat, which a later one may replace while the pull waits."""
    has_unknown_tags: bool = False
    """Whether the client may filter by tags that it has yet to report."""


class PullStatus(IntEnum):
    """What the consumer should do with the result of a pull."""

    FOUND = auto()
    NOTHING_NEW = auto()
    """There is no message at this offset yet."""
    RETRY = auto()
    """Messages were skipped. Pull again at once, from `next_offset`."""
    MOVED = auto()
    """The offset is invalid or was reset. Continue from `next_offset`."""


class PullResult(Struct, gc=False):
    """The outcome of a valid pull."""

    status: PullStatus
    reason: str
    """RocketMQ's name for the detailed status."""
    next_offset: int
    min_offset: int
    max_offset: int
    nbytes: int = 0
    parts: Sequence[Buffer] = ()
    """Buffers that hold the messages in their stored format. Empty for a zero-copy response, which uses `units`."""
    units: bytes = b""
    """For a zero-copy response, the ConsumeQueue entries that locate the messages in the log."""
    suggested_broker_id: int = 0
    reset_id: int | None = None
    epoch_end: int | None = None
    epoch_position: int | None = None


class Filtering(Enum):
    """The kind of filter that a valid pull has. A pull of all messages counts as `TAGS`."""

    TAGS = auto()
    SQL92 = auto()


class Scope(Enum):
    """The kind of setting (broker, group, topic or broadcasting) that forbids a pull."""

    BROKER = auto()
    GROUP = auto()
    TOPIC = auto()
    BROADCASTING = auto()


@frozen
class Forbidden(Failure):
    """A pull was rejected as FORBIDDEN. `scope` says which kind of setting forbids it."""

    scope: Scope


class ZeroCopy(Protocol):
    """Hooks with which a protocol handler sends a pull's messages straight from the log, without copying them."""

    def map(self, units: bytes, is_hot: bool) -> int | None:
        """Memory-map the messages that the ConsumeQueue entries `units` point to, replacing any earlier mapping.

        Return the messages' total size in bytes, or None if they cannot be mapped. `is_hot` means that the messages are
        recent enough to be in the page cache.
        """

    def can_defer(self, nbytes: int) -> bool:
        """Return whether to postpone reading `nbytes` of messages until the client's socket is writable."""


class _Pull(Struct):
    """A pull in progress."""

    caller: Caller
    request: PullRequest
    done: Callback[PullResult]
    zero_copy: ZeroCopy | None
    principal: Principal | None
    sql92: Filter | None = None
    messages_max: int = 0
    """What the request asks for, as far as its group's rate allows."""
    low: int = 0
    high: int = 0
    """The queue's minimum and maximum offset at the start of the current attempt."""


class PullService:
    """Serves pulls on any node, leader or follower."""

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        settings: BrokerSettings,
        groups: GroupService,
        offsets: OffsetService,
        long_poll: LongPollTable,
        rates: ConsumeRates,
        forwarder: Forwarder,
        stats: BrokerStats,
        access: AccessService,
        host: str,
    ) -> None:
        """`host` names this broker in error messages."""
        self._state = state
        self._loop = loop
        self._queues = state.queues
        self._raft = state.raft
        self._settings = settings
        self._groups = groups
        self._offsets = offsets
        self._long_poll = long_poll
        self._rates = rates
        self._stats = stats
        self._access = access
        self._host = host
        self._monotonic = state.env.clock.monotonic
        self._memory_reach = state.env.ids.memory_bytes * 2 // 5
        self._cold: dict[str, deque[tuple[_Pull, Callable[[], Awaitable[PullResult | Failure]]]]] = {}
        """The pulls that wait for the disk, by user. The first user has the next turn."""
        self._cold_shares, self._cold_count = Shares(), trio.Semaphore(0)
        self._leader_checks = LeaderChecks(state, forwarder, self._move_for)

    def fetch(
        self, caller: Caller, request: PullRequest, done: Callback[PullResult], zero_copy: ZeroCopy | None = None
    ) -> Filtering | None:
        """Serve a pull, and pass the result to `done`. Return how its messages are filtered, or None if it is invalid.

        This may modify `request`. In particular, `request.expression` becomes the tag filter that applies.

        If the caller disconnects while the pull waits for messages, `done` is never called.
        """
        pull = _Pull(caller, request, done, zero_copy, caller.principal)
        failure = self._validate(pull)
        if failure is not None:
            done(failure)
            return None
        key = request.group, request.topic, request.queue_id
        if self._redirect_outdated(pull, key):
            return None
        self._offsets.pulled[key] = request.offset
        filters, subscribers = None, self._groups.subscribers
        if request.has_subscription and self._takes_tasks(caller, request):
            used = as_filters(request.expression_type, request.expression)
            if self._raft.is_ready_leader:
                if (failure := self._note_tasks_pull(caller, key, request.offset, used)) is not None:
                    done(failure)
                    return None
            elif subscribers.is_new_filter(*key[:2], used) or subscribers.is_changing(*key):
                filters = used
            pull.done = partial(self._tasks_served, caller, key, request.offset, used, done)
        if not self._raft.is_ready_leader and self._offsets.doubts_start(caller, key):  # filters force a check
            filters = as_filters(request.expression_type, request.expression)
        commits = request.commit_offset >= 0 and self._raft.is_ready_leader
        if commits and not self._offsets.is_outdated(key, request.reset_id, request.commit_offset):
            self._offsets.update(caller, *key, request.commit_offset)
        if subscribers.is_noting(request.group, request.topic):  # another leader would not know this filter
            self._state.proposer.after_in_flight(partial(self._checked, pull))
            return None
        if self._raft.is_ready_leader or not self._ask_leader(pull, filters):
            self._attempt(pull)
        return Filtering.TAGS if pull.sql92 is None else Filtering.SQL92

    def _note_tasks_pull(self, caller: Caller, key: QueueKey, offset: int, filters: Filters) -> Failure | None:
        is_new = self._groups.subscribers.is_new_filter(*key[:2], filters)
        if is_new and (failure := self._access.check_filter(caller.principal, *key[:2], filters)):
            return failure
        return None if self._offsets.note_pull(caller, key, offset, filters) else BUSY

    def _redirect_outdated(self, pull: _Pull, key: QueueKey) -> bool:
        """If the pull is from before a reset, respond with the group's offset and the reset's id, and return True."""
        if not self._offsets.has_missed_reset(key, pull.request.reset_id):
            return self._announce_epoch(pull, key)
        stored, latest = self._state.offsets.query(*key), self._state.tables.reset_ids.latest(key)
        (low, high), recreated = self._queues.offsets_of(*key[1:]), self._offsets.recreated
        offsets = low if stored is None else stored, low, high
        if self._raft.is_ready_leader and recreated.is_lost(*key, pull.caller):  # or it would be moved twice
            recreated.move(*key, pull.caller, low)
        self._leader_checks.make_due(key)  # or the leader would repeat the reset after some messages
        pull.done(PullResult(PullStatus.MOVED, "OFFSET_RESET", *offsets, reset_id=latest))
        return True

    def _announce_epoch(self, pull: _Pull, key: QueueKey) -> bool:
        """If the pull's epoch has ended, respond with its end, the group's offset and the new id, and return True."""
        reset_id = pull.request.reset_id
        if reset_id and not self._raft.is_ready_leader and self._state.tables.reset_ids.epochs_after(reset_id) is None:
            pull.done(Failure(ErrorCode.UNAVAILABLE, "this node lags, or the log has lost its tail: ask the leader"))
            return True
        try:
            end = self._offsets.epoch_end(key, reset_id)
        except UnitsLost as error:
            pull.done(Failure(ErrorCode.UNAVAILABLE, str(error)))
            return True
        if end is not None:
            stored, ids = self._state.offsets.query(*key) or 0, self._state.tables.reset_ids
            result = PullResult(PullStatus.MOVED, "NEW_EPOCH", stored, 0, 0, reset_id=ids.latest(key), epoch_end=end)
            result.epoch_position = ids.end_position(reset_id or 0)
            pull.done(result)
        return end is not None

    def _takes_tasks(self, caller: Caller, request: PullRequest) -> bool:
        """Return whether a pull reads a work queue for a consumer whose offsets the broker keeps."""
        if not self._state.holds.may_be_work_queue(request.topic):
            return False
        group = self._groups.clients.consumer_group(request.group)
        if group is not None and caller in group.members:
            return not group.members[caller].is_broadcast
        return (
            group is None
            or group.message_model != "BROADCASTING"
            or self._state.offsets.has_offsets(group.name, request.topic)
        )

    def _tasks_served(
        self,
        caller: Caller,
        key: QueueKey,
        start: int,
        filters: Filters,
        done: Callback[PullResult],
        result: PullResult | Failure,
    ) -> None:
        if isinstance(result, PullResult) and result.status is not PullStatus.MOVED:
            self._offsets.tasks.note_served(caller, key, (start, result.next_offset), filters)
        done(result)

    def resume(
        self,
        caller: Caller,
        principal: Principal | None,
        request: PullRequest,
        done: Callback[PullResult],
        zero_copy: ZeroCopy,
    ) -> None:
        """Like `fetch`, for a pull of `principal` that has waited elsewhere. Its rights are checked again."""
        self._resume(_Pull(caller, request, done, zero_copy, principal), request.offset)

    def verifier(self, request: PullRequest) -> Callable[[bytes], bool]:
        """Return the check for the ConsumeQueue entries of the messages that a valid pull finds in memory."""
        is_strict = (
            request.has_unknown_tags
            or tag_hashes(request.expression) is not None
            or not self._state.holds.is_ordinary(request.topic)
        )
        return self._are_intact if is_strict else self._are_fresh_or_intact

    def _are_fresh_or_intact(self, units: bytes) -> bool:
        return self._state.reader.is_fresh(int.from_bytes(units[:8])) or self._are_intact(units)

    def _are_intact(self, units: bytes) -> bool:
        """Verify the messages of the ConsumeQueue entries `units`, which should be in the page cache."""
        return self._raft.is_intact([unit[0] for unit in UNIT.iter_unpack(units)])

    def seconds_to_wait(self, wait_ms: int | None) -> float | None:
        """Return how long a pull that asks for `wait_ms` waits for a message, or None if it does not wait."""
        if wait_ms is not None and not self._settings.long_polling_enable:
            wait_ms = SHORT_POLLING_MS
        return min(wait_ms, SUSPEND_MAX_MS) / 1000 if wait_ms is not None and wait_ms > 0 else None

    # ------------------------------------------------------------------------------- pulls through a group address

    def _ask_leader(self, pull: _Pull, filters: Filters | None) -> bool:
        """On a follower, pass the pull's offset and new filters to the leader if due. Return whether the pull waits."""
        request = pull.request
        if filters is None and self._state.config.group_address is None:
            return False
        if request.wait_ms is not None:
            request.wait_ms = min(request.wait_ms, WAIT_MS_MAX)
        key = request.group, request.topic, request.queue_id
        position = Position(*key, request.offset, filters, self._offsets.tasks.last_served(pull.caller, key, filters))
        return self._leader_checks.start_if_due(pull.caller, position, partial(self._checked, pull))

    def _checked(self, pull: _Pull, move: Move | Failure | None) -> None:
        if pull.caller.is_closed:
            return
        if isinstance(move, Failure):
            pull.done(move)
            return
        group = self._groups.clients.consumer_group(pull.request.group)
        is_broadcast = group is not None and group.message_model == "BROADCASTING"
        if move is not None and move.reason == "OFFSET_RESET" and is_broadcast and pull.request.reset_id is not None:
            move = None  # the member may have begun after this reset, which only its id tells
        if move is None or not self._raft.is_serving:  # any number of pulls may have waited for the same commit
            self._loop.turns.take(pull.principal, lambda busy: pull.done(busy) if busy else self._resume(pull))
            return
        queue = pull.request.topic, pull.request.queue_id
        if self._offsets.recreated:
            self._offsets.recreated.mark_positioned(pull.request.group, *queue, pull.caller)
        pull.low, pull.high = self._queues.offsets_of(*queue)
        pull.done(self._empty(pull, PullStatus.MOVED, *move))

    def _move_for(self, caller: Caller, position: Position) -> Move | Failure | None:
        """On the leader, decide whether a consumer that pulls from a follower must move to another offset."""
        if self._state.topics.get(position.topic) is None:
            return None
        self._offsets.pulled[position[:3]] = position.offset
        filters = position.filters
        if filters is not None and position.served is not None:
            self._offsets.tasks.note_served(caller, position[:3], position.served, filters)
        if filters is not None and (failure := self._note_tasks_pull(caller, position[:3], position.offset, filters)):
            return failure
        results: list[PullResult | Failure] = []
        self._attempt(_Pull(caller, PullRequest(*position[:4], 0), results.append, None, None), may_read=False)
        moves = (each for each in results if isinstance(each, PullResult) and each.status is PullStatus.MOVED)
        return next((Move(each.reason, each.next_offset) for each in moves), None)

    # --------------------------------------------------------------------------------------------------- validation

    def _validate(self, pull: _Pull, *, is_resumed: bool = False) -> Failure | None:
        """Validate the pull, with the same order of checks as RocketMQ, and determine its filter.

        An SQL92 filter is stored in `pull.sql92`, and a tag filter in `pull.request.expression`.
        """
        request, settings = pull.request, self._settings
        pull.sql92 = None
        if not self._raft.is_serving:
            return LOG_UNAVAILABLE
        if not settings.broker_permission & PERM_READ:
            return _forbidden(Scope.BROKER, f"the broker[{self._host}] pulling message is forbidden")
        if request.is_lite and not settings.lite_pull_enable:
            return Failure(ErrorCode.FORBIDDEN, f"the broker[{self._host}] for lite pull consumer is forbidden")
        # A waiting pull can outlive its consumer, and must not recreate a group that was deleted meanwhile.
        name = request.group
        group = self._state.groups.find(name) if is_resumed else self._groups.find_or_create(name, pull.principal)
        if group is None:
            message = f"subscription group [{request.group}] does not exist, create it first"
            return Failure(ErrorCode.GROUP_NOT_FOUND, message)
        if not group.consume_enable:
            return _forbidden(Scope.GROUP, f"subscription group no permission, {request.group}")
        topic = self._state.topics.get(request.topic)
        if topic is None:
            return Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic[{request.topic}] not exist, apply first please!")
        if not topic.perm & PERM_READ:
            return _forbidden(Scope.TOPIC, f"the topic[{request.topic}] pulling message is forbidden")
        if not 0 <= request.queue_id < topic.read_queue_nums:
            return Failure(
                ErrorCode.INVALID_ARGUMENT,
                f"queueId[{request.queue_id}] is illegal, topic:[{request.topic}] "
                f"topicConfig.readQueueNums:[{topic.read_queue_nums}] consumer:[{pull.caller.peer_text}]",
            )
        if self._takes_tasks(pull.caller, request) and (failure := self._agree_on_filter(pull)) is not None:
            return failure
        if not request.has_subscription:
            return self._use_subscription(pull, group)
        if request.expression != ALL and (problem := validate_filter(request.expression)) is not None:
            return Failure(ErrorCode.INVALID_FILTER, problem)
        if is_tag_type(request.expression_type):
            return None
        if not request.expression:
            return Failure(ErrorCode.INVALID_FILTER, "parse the consumer's subscription failed")
        return self._use_filter(pull, request.expression_type, request.expression)

    def _agree_on_filter(self, pull: _Pull) -> Failure | None:
        """Reject a member that would skip tasks by another filter than the newest member's, as during a deploy.

        Any other member's pull gets that member's own filter, because clients drop what that does not match.
        """
        request, group = pull.request, self._groups.clients.consumer_group(pull.request.group)
        key, subscribers = (request.group, request.topic), self._groups.subscribers
        own, reported = group.reported_by(pull.caller, request.topic) if group else None, subscribers.reported(*key)
        members: Iterable[Filters] = (each.filters for each in {each.digest: each for each in reported}.values())
        if not request.has_subscription:
            if own is None:  # its filter is unknown until a heartbeat, which may come on another connection
                is_unknown = group is not None and all(
                    each.version != request.subscription_version for each in reported
                )
                has_filters = any(members) or self._state.tables.task_readers.has_had_filter(*key)
                return _NOT_LATEST if is_unknown or has_filters else None
            if own.version < request.subscription_version:
                return _NOT_LATEST
            request.has_subscription = request.has_reported_filter = True
            request.expression_type, request.expression = own.expression_type, own.expression
        elif own and request.has_reported_filter and own.expression != request.expression:
            return _NOT_LATEST
        if own and reported:
            filters = own.filters
        elif reported or (request.subscription_version and subscribers.is_deployed(*key)):  # no heartbeat has come yet
            members = chain([filters := as_filters(request.expression_type, request.expression)], members)
        else:
            return None  # a program that pulls by hand may choose any filter for each pull
        if filters != subscribers.agreed_filter(*key, members):
            message = f"a newer member reads the work queue {request.topic} with another filter: give all the same"
            return Failure(ErrorCode.SUBSCRIPTION_OUTDATED, message)
        return None

    def _use_subscription(self, pull: _Pull, config: SubscriptionGroupConfig) -> Failure | None:
        """Use the filter that the group sent in its heartbeats. Fails unless the group subscribes to the topic."""
        request = pull.request
        group = self._groups.clients.consumer_group(request.group)
        if group is None:
            return Failure(ErrorCode.SUBSCRIPTION_NOT_FOUND, "the consumer's group info not exist")
        if not config.consume_broadcast_enable and group.message_model == "BROADCASTING":
            message = f"the consumer group[{request.group}] can not consume by broadcast way"
            return _forbidden(Scope.BROADCASTING, message)
        subscription = group.subscriptions.get(request.topic)
        if subscription is None:
            return Failure(ErrorCode.SUBSCRIPTION_NOT_FOUND, "the consumer's subscription not exist")
        if group.version_known_of(pull.caller, request.topic) < request.subscription_version:
            if is_tag_type(request.expression_type) and is_tag_type(subscription.expression_type):
                # The newer subscription may have other tags. Clients check tags themselves, so filter nothing.
                request.expression, request.has_unknown_tags = ALL, True
                return None
            # Clients do not evaluate SQL92, and the older expression could skip messages that the newer one matches.
            return _NOT_LATEST
        if is_tag_type(subscription.expression_type):
            request.expression = subscription.expression
            return None
        return _invalid_filter(subscription, request.subscription_version) or self._use_filter(
            pull, subscription.expression_type, subscription.valid_expression or ""
        )

    def _use_filter(self, pull: _Pull, expression_type: str | None, expression: str) -> Failure | None:
        compiled = self._groups.compile_filter(expression_type, expression)
        if isinstance(compiled, Failure):
            return compiled
        pull.sql92 = compiled
        return None

    # ------------------------------------------------------------------------------------- offsets and long polling

    def _attempt(self, pull: _Pull, may_read: bool = True, *, waited: bool = False) -> None:
        """Serve a validated pull: read messages, wait for new ones, or tell the consumer to use another offset.

        Without `may_read`, a pull whose offset is valid gets no result.
        """
        request, offsets = pull.request, self._offsets
        group, topic, queue_id, offset = request.group, request.topic, request.queue_id, request.offset
        low, high = pull.low, pull.high = self._queues.offsets_of(topic, queue_id)
        if self._redirect_outdated(pull, key := (group, topic, queue_id)):
            return
        if offsets.resets and self._raft.is_ready_leader:
            reset = offsets.redirect(key, pull.caller, offset, request.reset_id, has_waited=waited)
            if reset is not None:
                pull.done(self._empty(pull, PullStatus.MOVED, "OFFSET_RESET", reset))
                return
        if self._raft.is_ready_leader and (start := offsets.correct_start(pull.caller, key, offset)) is not None:
            pull.done(self._empty(pull, PullStatus.MOVED, "OFFSET_RESET", start))
            return
        if offsets.recreated:
            offsets.recreated.note_pull(key, pull.caller, offset, low, has_reset_id=request.reset_id is not None)
        if offset > low and offsets.recreated and offsets.recreated.is_lost(group, topic, queue_id, pull.caller):
            if self._raft.is_ready_leader:
                offsets.recreated.move(group, topic, queue_id, pull.caller, low)
                self._move_back(pull, "OFFSET_OF_DELETED_TOPIC", low, waited=waited)
            else:
                # The leader may already have moved the consumer without this follower knowing it.
                self._wait(pull, "OFFSET_OF_DELETED_TOPIC")
        elif not may_read and low <= offset <= high:
            return
        elif low <= offset < high:
            if not (allowed := self._rates.allowance(group)):
                self._wait_for_turn(pull)
                return
            pull.messages_max = max(1, min(request.messages_max, allowed))
            try:
                if pull.sql92 is None:
                    self._read(pull)
                else:
                    self._read_filtered(pull, pull.sql92)
            except UnitsLost as error:
                pull.done(Failure(ErrorCode.UNAVAILABLE, str(error)))
        elif offset == high or (offset > high and not self._raft.is_ready_leader):
            # A follower may lag behind the commits, so it never moves a consumer back.
            self._wait(pull, "OFFSET_OVERFLOW_ONE" if high else "NO_MESSAGE_IN_QUEUE")
        elif high == 0:
            self._move_back(pull, "NO_MESSAGE_IN_QUEUE", 0, waited=waited)
        elif (moved := self._state.tables.moves.translate(topic, queue_id, offset)) != offset:
            pull.done(self._empty(pull, PullStatus.RETRY, "NO_MATCHED_MESSAGE", max(moved, low)))
        elif offset < low and self._raft.has_trimmed_alone:  # the other members may have those messages
            pull.done(LOG_UNAVAILABLE)
        elif offset < low:
            pull.done(self._empty(pull, PullStatus.MOVED, "OFFSET_TOO_SMALL", low))
        else:
            resume = offsets.resume_offset(group, topic, queue_id, low, high)
            self._move_back(pull, "OFFSET_OVERFLOW_BADLY", resume, waited=waited)

    def _move_back(self, pull: _Pull, reason: str, offset: int, *, waited: bool) -> None:
        request = pull.request
        if request.reset_id is None and offset < request.offset:
            key = request.group, request.topic, request.queue_id
            self._offsets.moved_back(pull.caller, key, offset, has_waited=waited)
        pull.done(self._empty(pull, PullStatus.MOVED, reason, offset))

    def _wait_for_turn(self, pull: _Pull) -> None:
        """Make the pull wait until its group's rate allows a message."""
        request = pull.request
        queue = f"{request.topic}@{request.group}", request.queue_id  # no new message wakes the pulls under this key
        self._rates.wait(request.group, queue, partial(self._long_poll.wake_queue, queue))
        self._wait(pull, "OFFSET_OVERFLOW_ONE", queue)

    def _wait(self, pull: _Pull, reason: str, queue: tuple[str, int] | None = None) -> None:
        """Make the pull wait for a new message. If it may not wait, complete it with an empty result."""
        request = pull.request
        wait_s, request.wait_ms = self.seconds_to_wait(request.wait_ms), None  # a pull waits only once
        if wait_s is not None:
            deadline = self._monotonic() + wait_s
            queue = queue or (request.topic, request.queue_id)
            parked = Parked(pull.caller, queue, request.offset, deadline, partial(self._resume, pull, request.offset))
            parked.user = user_of(pull.principal)
            parked.slots = waiting_slots(request.expression, request.expression_type)
            if pull.sql92 is None:
                parked.codes = tag_hashes(request.expression)
            else:
                parked.sql92 = pull.sql92
                parked.has_match = partial(self._has_match, request, pull.sql92)
            if self._long_poll.park(parked):
                return
        pull.done(self._empty(pull, PullStatus.NOTHING_NEW, reason, request.offset))

    def _resume(self, pull: _Pull, parked_at: int | None = None) -> None:
        """Run a waiting pull again, because a message has arrived or its wait has expired."""
        with self._boundary(pull):
            failure = None
            if pull.principal is not None:
                failure = self._access.recheck_consume(pull.principal, pull.request.group, [pull.request.topic])
            failure = failure or self._validate(pull, is_resumed=True)
            if failure is not None:
                pull.done(failure)
            elif parked_at is not None and self._has_unlogged_filter(pull):  # the next pull logs it
                pull.low, pull.high = self._queues.offsets_of(pull.request.topic, pull.request.queue_id)
                pull.done(self._empty(pull, PullStatus.RETRY, "NO_MATCHED_MESSAGE", parked_at))
            else:
                self._attempt(pull, waited=parked_at is not None)

    def _has_unlogged_filter(self, pull: _Pull) -> bool:
        """Return whether a pull would skip tasks uncounted, because it has outlasted a conversion or its filter."""
        request = pull.request
        if not self._takes_tasks(pull.caller, request):
            return False
        used = as_filters(request.expression_type, request.expression)
        return bool(used) and self._groups.subscribers.is_new_filter(request.group, request.topic, used)

    # ------------------------------------------------------------------------------------------------------ reading

    def _read(self, pull: _Pull) -> None:
        """Read the messages for a pull without an SQL92 filter. A message must exist at the pull's offset."""
        request, zero_copy, settings = pull.request, pull.zero_copy, self._settings
        wanted = pull.messages_max
        codes = tag_hashes(request.expression)
        messages_max = min(wanted, settings.pull_max_messages)
        # If most messages match a filter, few units are needed. So read them in growing steps.
        step = messages_max if codes is None else min(2 * messages_max, max(UNITS_SCANNED_MAX, messages_max))
        units = self._queues.units(request.topic, request.queue_id, request.offset, step)
        bytes_max = settings.pull_max_bytes
        position = int.from_bytes(units[:8])
        # Only the end of the log is certainly in memory. Waiting for the disk here would block the event loop.
        is_hot = self._raft.is_hot(position)
        if not is_hot and self._is_far_behind(position):
            messages_max, bytes_max = min(wanted, COLD_MESSAGES_MAX), COLD_BYTES_MAX
        mapped = None
        if codes is None:
            units = units[: messages_max * UNIT_BYTES]
            mapped = zero_copy.map(units, is_hot) if zero_copy is not None else None
            nbytes = bytes_of_messages(units) if mapped is None else mapped
            next_offset = request.offset + len(units) // UNIT_BYTES
        if codes is not None or nbytes > bytes_max:
            units, nbytes, next_offset = self._select(pull, units, codes, messages_max, bytes_max)
            if not units:
                pull.done(self._empty(pull, PullStatus.RETRY, "NO_MATCHED_MESSAGE", next_offset))
                return
            mapped = zero_copy.map(units, is_hot) if zero_copy is not None else None
        is_zero_copy = mapped is not None or (is_hot and zero_copy is not None and zero_copy.can_defer(nbytes))
        parts = () if is_zero_copy else self._read_from_memory(ranges_of(units), nbytes, is_hot=is_hot)
        if parts is None:
            self._read_later(pull, partial(self._read_cold, pull, units, next_offset))
        elif not self.verifier(request)(units):
            pull.done(LOG_UNAVAILABLE)
        else:
            count = len(units) // UNIT_BYTES
            pull.done(self._found(pull, next_offset, count, nbytes, parts, units if is_zero_copy else b""))

    def _select(
        self, pull: _Pull, units: bytes, codes: frozenset[bytes] | None, messages_max: int, bytes_max: int
    ) -> tuple[bytes, int, int]:
        """Select the messages for a pull by tag hash. `codes` holds the accepted hashes, or is None for all.

        `units` holds ConsumeQueue entries from the pull's offset on. Further entries are read as needed. Returns
        (selected entries, total size of their messages, next offset to pull).
        """
        request = pull.request
        next_offset = request.offset
        scan_end = min(next_offset + max(UNITS_SCANNED_MAX, messages_max), pull.high)
        step = len(units) // UNIT_BYTES
        found = b""
        nbytes = 0
        while True:
            count = len(found) // UNIT_BYTES
            picked, nbytes, scanned = pick_units(units, codes, count, nbytes, messages_max, bytes_max)
            found += picked
            next_offset += scanned
            is_full = scanned < len(units) // UNIT_BYTES or len(found) == messages_max * UNIT_BYTES
            if is_full or next_offset >= scan_end:
                return found, nbytes, next_offset
            step *= 4
            units = self._queues.units(request.topic, request.queue_id, next_offset, min(step, scan_end - next_offset))

    def _read_from_memory(self, ranges: Ranges, nbytes: int, *, is_hot: bool) -> Sequence[Buffer] | None:
        """Return the bytes of these log ranges, or None if reading them would block on the disk.

        `nbytes` is their total size. `is_hot` means that they are recent enough to be in the page cache.
        """
        if not is_hot:
            return _gather(self._raft.read_cached, ranges, nbytes, 4 * nbytes + RANGE_WORTH_ITS_OWN_WRITE)
        if len(ranges) == 1 or nbytes >= RANGE_WORTH_ITS_OWN_WRITE * len(ranges):
            return _gather(self._raft.read, ranges, nbytes, 0)
        data = self._raft.read_parts(ranges, nbytes)
        return None if data is None else [data]

    def _is_far_behind(self, position: int) -> bool:
        """Return whether a consumer that reads at log `position` is so far behind that it probably reads from disk.

        As in RocketMQ, this is assumed once the rest of the log is larger than 40 % of the host's memory.
        """
        return self._raft.stored_from(position) > self._memory_reach

    # ------------------------------------------------------------------------------------------------ SQL92 filters

    def _read_filtered(self, pull: _Pull, sql92: Filter) -> None:
        messages_max = min(pull.messages_max, self._settings.pull_max_messages)
        scan = self._start_scan(pull.request, sql92, messages_max, self._settings.pull_max_bytes)
        if scan.run(self._raft.read_cached) or scan.found:
            pull.done(self._scanned(pull, scan))
        else:
            self._read_later(pull, partial(self._scan_cold, pull, scan))

    def _start_scan(self, request: PullRequest, sql92: Filter, messages_max: int, bytes_max: int) -> PropertyScan:
        """Start an SQL92 filter scan at the pull's offset. A message must exist at that offset.

        Raises UnitsLost if the queue's index cannot be read.
        """
        units = self._queues.units(request.topic, request.queue_id, request.offset, units_scanned(sql92))
        if self._is_far_behind(UNIT.unpack_from(units)[0]):
            messages_max, bytes_max = min(messages_max, COLD_MESSAGES_MAX), COLD_BYTES_MAX
        raft, segment_bytes = self._raft, self._state.config.group.segment_bytes
        context = raft.log_position, raft.is_intact, self._state.env.clock.monotonic
        return PropertyScan(sql92, units, request.offset, messages_max, bytes_max, segment_bytes, *context)

    def _has_match(self, request: PullRequest, sql92: Filter, parked: Parked) -> bool:
        """Return whether a waiting pull should resume, because a new message may match its filter `sql92`.

        As a side effect, the pull's offset advances past the messages that do not match.
        """
        if not self._raft.is_serving:
            return True
        low, high = self._queues.offsets_of(request.topic, request.queue_id)
        if not low <= request.offset < high:
            return True
        with self._loop.failures.request("pull", parked.caller.peer_text):
            scan = self._start_scan(request, sql92, 1, 0)
            is_complete = scan.run(self._raft.read_cached)
            request.offset = parked.offset = scan.next_offset - len(scan.found)
            return not is_complete or request.offset < high
        return True  # `_resume` meets the same error, and responds

    # ---------------------------------------------------------------------------------------------------- cold data

    async def run_cold_reader(self) -> None:
        """Serve the pulls that need a disk read, one at a time. Cancel-safe.

        This runs as a background task, so that pulls served from memory never wait for the disk.
        """
        while True:
            await self._cold_count.acquire()
            own = self._cold.pop(user := next(iter(self._cold)))
            pull, read = own.popleft()
            self._cold_shares.add(user, -1)
            if own:
                self._cold[user] = own
            with self._boundary(pull):
                result = await read()
                if not pull.caller.is_closed:
                    pull.done(result)
            self._loop.flush_responses()

    def _read_later(self, pull: _Pull, read: Callable[[], Awaitable[PullResult | Failure]]) -> None:
        if self._cold_shares.room(user := user_of(pull.principal), COLD_JOBS_MAX):
            self._cold_shares.add(user, 1)
            self._cold.setdefault(user, deque()).append((pull, read))
            self._cold_count.release()
        else:
            pull.done(Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many pulls wait for the disk"))

    async def _read_cold(self, pull: _Pull, units: bytes, next_offset: int) -> PullResult | Failure:
        data = await self._raft.read_cold_parts(ranges_of(units))
        if data is None or not self._are_intact(units):
            return self._unreadable(pull)
        return self._found(pull, next_offset, len(units) // UNIT_BYTES, len(data), [data])

    async def _scan_cold(self, pull: _Pull, scan: PropertyScan) -> PullResult | Failure:
        while (part := scan.next_range()) is not None:
            if not scan.feed(await self._raft.read_cold(*part)):
                if scan.found:
                    break
                return self._unreadable(pull)
        return self._scanned(pull, scan)

    # ------------------------------------------------------------------------------------------------------ results

    def _found(
        self, pull: _Pull, next_offset: int, count: int, nbytes: int, parts: Sequence[Buffer], units: bytes = b""
    ) -> PullResult:
        request = pull.request
        has_choice = self._settings.slave_read_enable and next_offset < pull.high
        suggested = self._suggested_broker_id(request, next_offset) if has_choice else 0
        self._stats.count_get(request.topic, request.group, count, nbytes)
        self._rates.charge(request.group, count)
        return PullResult(PullStatus.FOUND, "FOUND", next_offset, pull.low, pull.high, nbytes, parts, units, suggested)

    def _suggested_broker_id(self, request: PullRequest, next_offset: int) -> int:
        """Return the broker id that the consumer should pull from next.

        This is 0 (the leader), unless the consumer is far behind and should read from a follower.
        """
        units = self._queues.units(request.topic, request.queue_id, next_offset, 1)
        if not units or not self._is_far_behind(int.from_bytes(units[:8])):
            return 0
        config = self._state.groups.get(request.group)
        return config.which_broker_when_consume_slowly if config is not None else 1

    def _scanned(self, pull: _Pull, scan: PropertyScan) -> PullResult:
        found = scan.found
        if not found:
            return self._empty(pull, PullStatus.RETRY, "NO_MATCHED_MESSAGE", scan.next_offset)
        parts: Sequence[Buffer] = [b"".join(found)] if scan.nbytes < RANGE_WORTH_ITS_OWN_WRITE * len(found) else found
        return self._found(pull, scan.next_offset, len(found), scan.nbytes, parts)

    def _empty(self, pull: _Pull, status: PullStatus, reason: str, next_offset: int) -> PullResult:
        self._stats.count_miss()
        return PullResult(status, reason, next_offset, pull.low, pull.high)

    def _unreadable(self, pull: _Pull) -> PullResult | Failure:
        """Return the result of a pull whose messages could not be read.

        If retention has removed the messages, the consumer is told to skip them. Otherwise the result is a failure.
        """
        request = pull.request
        low = self._queues.min_offset(request.topic, request.queue_id) if self._raft.is_serving else 0
        if low <= request.offset:
            return LOG_UNAVAILABLE
        pull.low, pull.high = low, max(low, pull.high)
        return self._empty(pull, PullStatus.RETRY, "MESSAGE_WAS_REMOVING", low)

    def _boundary(self, pull: _Pull) -> Boundary:
        def respond(description: str) -> None:
            pull.done(Failure(ErrorCode.INTERNAL, description))

        return self._loop.failures.request("pull", pull.caller.peer_text, respond)


def _forbidden(scope: Scope, message: str) -> Forbidden:
    return Forbidden(ErrorCode.FORBIDDEN, message, scope)


def _invalid_filter(subscription: Subscription, client_version: int) -> Failure | None:
    """Return a failure if a consumer group's SQL92 filter is invalid or outdated, else None.

    The filter is outdated if it is older than `client_version`, the subscription version in the pull request.
    """
    if subscription.expression_type != SQL92:
        return None
    if subscription.valid_expression is None:
        return Failure(ErrorCode.FILTER_NOT_FOUND, f"the consumer's filter does not exist: {subscription.fault}")
    if subscription.valid_version < client_version:
        return Failure(ErrorCode.FILTER_OUTDATED, f"the consumer's filter is not the latest: {subscription.fault}")
    return None


def _gather(
    read: Callable[[int, int], Buffer | None], ranges: Ranges, total: int, span_max: int
) -> Sequence[Buffer] | None:
    """Read the (position, size) `ranges` of the log, which hold `total` bytes. Return None if `read` fails.

    Ranges that together span at most `span_max` bytes are fetched with one read, including the unrelated bytes between
    them. This is cheaper than separate reads, each of which costs as much as copying 16 KiB.
    """
    if len(ranges) == 1:
        only = read(*ranges[0])
        return None if only is None else [only]
    parts: list[Buffer] = []
    first, last = ranges[0][0], sum(ranges[-1])
    if first < last and last - first <= span_max:
        # This fails only if a segment ends in between.
        span = read(first, last - first)
        if span is not None:
            view = memoryview(span)
            parts += [view[position - first : position - first + size] for position, size in ranges]
    if not parts:
        for position, size in ranges:
            part = read(position, size)
            if part is None:
                return None
            parts.append(part)
    return parts if total >= RANGE_WORTH_ITS_OWN_WRITE * len(parts) else [b"".join(parts)]
