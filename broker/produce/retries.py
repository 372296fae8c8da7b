"""The send-back service: schedules the redelivery of a message that a consumer failed to handle."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from attrs import Factory, define, frozen

from broker.delay_levels import DELAYS_MS
from broker.jobs import TOO_MANY_READS, Jobs
from broker.produce.pending_topics import SEND_BYTES, ParkedSends
from broker.produce.policy import invalid_size
from broker.produce.spent_properties import ERROR_TEXT, ERROR_TYPE, pairs_of_retry
from broker.produce.target import Target, delayed
from broker.service import LOG_UNAVAILABLE, Caller, Done, ErrorCode, Failure, failure_of
from broker.shares import RecentRows, Shares, text_bytes, user_of
from broker.state.groups import retry_topic_config, validate_retry_topic
from broker.state.origins import carried_position
from broker.state.topics import dlq_topic, one_queue_topic, retry_topic
from broker.storage.records import (
    MAX_V1_TOPIC_BYTES,
    SYS_TRANSACTION_MASK,
    Record,
    decode_record,
    find_property,
    join_properties,
)
from broker.turns import BUSY
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate._limits import COPIED_BYTES, ERROR_TEXT_CHARS, ERROR_TYPE_CHARS
from quorate.access.control import Principal
from quorate.access.model import Action
from quorate.remoting.bodies import SubscriptionGroupConfig
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, PERM_WRITE
from quorate.remoting.message import offset_msg_id
from quorate.remoting.message_codec import RECONSUME_TIMES_MAX
from quorate.remoting.pop_info import normal_topic

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.consume.clients import ClientTable
    from broker.consume.subscribers import Subscribers
    from broker.produce.due_times import DueTimes
    from broker.produce.quotas import Quotas
    from broker.state.machine import BrokerState
    from broker.stats import BrokerStats
    from broker.turns import Turns


VERSION_READS_LONG_TOPICS: Final = 413
"""The version code of RocketMQ 5.0.0. Older clients cannot decode messages with long topic names."""
MESSAGE_GONE: Final = "look message by offset failed"
REMEMBERED_S: Final = 5.0
"""How long the broker remembers a consumer's redelivery request (send-back), to detect duplicates.

Clients stop retrying within this time.
"""
REMEMBERED_MAX: Final = 10_000

Key = tuple[str, int, int, bool]
"""Identifies a consumer's redelivery request (send-back).

The fields are (group, log position of the message, delay level, whether the message becomes a dead letter).
"""


@define(eq=False)
class _Attempt:
    since: float
    due_at: float
    """The earliest time at which the copy can be delivered."""
    failed_ms: int | None
    waiting: list[Done] = Factory(list)
    is_done: bool = False


class RecentSendBacks:
    """Detects duplicate redelivery requests (send-backs), which consumers send if a response is late or lost.

    A message that is delivered again, for example after a reset, and fails again causes an equal request. A request
    therefore counts as a duplicate only while the first one's copy is still to come, or if both name the same time
    of failure.

    This state is only in the leader's memory, so after a leader change a message may be redelivered twice.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._attempts: RecentRows[Key, _Attempt] = RecentRows(REMEMBERED_MAX)
        """The send-backs of the last few seconds, oldest first."""

    def begin(self, user: str, key: Key, delay_s: float, done: Done, failed_ms: int | None) -> Done | None:
        """Register a consumer's redelivery request. Return a callback, which the caller must call with the outcome.

        If the request is a duplicate, return None instead. `done` then receives the outcome of the first request.
        `delay_s` is the time for which its copy will wait.
        """
        now = self._monotonic()
        self._forget_old(now)
        found = self._attempts.get(key)
        if found is None or (
            found.is_done and found.due_at <= now and (failed_ms is None or failed_ms != found.failed_ms)
        ):
            self._attempts.put(user, key, found := _Attempt(now, now + delay_s, failed_ms, [done]))
            return partial(self._end, key, found)
        if found.is_done:
            done(None)
        else:
            found.waiting.append(done)
        return None

    def forget_group(self, group: str) -> None:
        """Forget a deleted group's send-backs, so that a recreated group starts fresh."""
        for key in [key for key, _attempt in self._attempts.items() if key[0] == group]:
            self._attempts.pop(key)

    def _forget_old(self, now: float) -> None:
        while self._attempts:
            key, oldest = next(iter(self._attempts.items()))
            if oldest.since > now - REMEMBERED_S:
                break
            self._attempts.pop(key)

    def _end(self, key: Key, ended: _Attempt, failure: Failure | None) -> None:
        ended.is_done = failure is None
        if not ended.is_done and self._attempts.get(key) is ended:
            self._attempts.pop(key)
        waiting, ended.waiting = ended.waiting, []
        for done in waiting:
            done(failure)


@frozen
class SendBack:
    """A consumer's request to have a message redelivered later."""

    group: str
    position: int
    """The position of the message in the log."""
    delay_level: int = 0
    """The delay level of the redelivery.

    0 lets the broker choose a level from the redelivery count. A negative level sends the message to the dead-letter
    topic.
    """
    delay_ms: int | None = None
    """An exact delay for the redelivery. If set, it replaces `delay_level`, unless that is negative."""
    failed_ms: int | None = None
    """The time of the failure on the consumer's clock, which is the same in each retry of this request."""
    max_reconsume_times: int | None = None
    """Overrides the consumer group's redelivery limit."""
    origin_topic: str = ""
    """The message's original topic, used only for statistics."""
    unit_mode: bool = False
    client_version: int = VERSION_READS_LONG_TOPICS
    local_retries: int = 0
    """How often the consumer has retried the message itself, which the stored record does not show."""
    error_type: str = ""
    error_text: str = ""
    """The consumer's exception, which is stored if the message becomes a dead letter."""
    is_named: bool = True
    """Whether the client has named `position`. Checking that a record begins there can take milliseconds."""

    @property
    def nbytes(self) -> int:
        """The memory that the request takes while it waits."""
        return SEND_BYTES + text_bytes(self.error_type + self.error_text + self.origin_topic)


def _dead_letter_properties(
    pairs: dict[bytes, bytes], added: dict[bytes, bytes], request: SendBack, limit: int
) -> bytes:
    """Encode `pairs` with as much of `added` and of the consumer's exception as fits into `limit` bytes.

    A message that could not become a dead letter would block its consumer.
    """
    error = {ERROR_TYPE: request.error_type[:ERROR_TYPE_CHARS], ERROR_TEXT: request.error_text[:ERROR_TEXT_CHARS]}
    encoded = {name: text.encode(errors="replace").translate(None, b"\x01\x02") for name, text in error.items()}
    for name, value in {**added, b"DELAY": b"0", **encoded}.items():
        free = max(0, limit - len(join_properties({**pairs, name: b""})))
        fitted = value[:free].decode(errors="ignore").encode() if name == ERROR_TEXT else value
        if 0 < len(fitted) <= free:
            pairs[name] = fitted
    return join_properties(pairs)


def count_dead_letter(state: BrokerState, stats: BrokerStats, dead_letter_topic: bytes, properties: bytes) -> None:
    """Count a stored dead letter under its consumer group and its original topic."""
    name = dead_letter_topic.decode()
    origin = (find_property(properties, b"RETRY_TOPIC\x01") or b"").decode("utf-8", "replace")
    stats.count_dead_letter(_counted_topic(state, origin, name), name.removeprefix(DLQ_TOPIC_PREFIX))


def _counted_topic(state: BrokerState, named: str, stored: str) -> str:
    """A client can name any text as a message's origin, which must not become a key of statistics or a label."""
    return stored if state.topics.get(named) is None else named


class SendBackService:
    """Handles messages that a consumer failed to process, by copying them to its group's retry or dead-letter topic."""

    def __init__(
        self,
        state: BrokerState,
        due_times: DueTimes,
        clients: ClientTable,
        subscribers: Subscribers,
        stats: BrokerStats,
        jobs: Jobs,
        access: AccessService,
        parked: ParkedSends,
        turns: Turns,
        quotas: Quotas,
    ) -> None:
        self._parked = parked
        self._turns = turns
        self._quotas = quotas
        self._uncommitted = Shares()
        """The bytes of each user's copies. A small request can cause a large one."""
        self._state = state
        self._due_times = due_times
        self._access = access
        self._clients = clients
        self._subscribers = subscribers
        self._stats = stats
        self._jobs = jobs
        self._config = state.config
        self._rng = state.env.rng("broker.send_back")
        self._recent = RecentSendBacks(state.env.clock.monotonic)
        state.on_groups_changed.append(self._groups_changed)

    def _groups_changed(self, names: list[str]) -> None:
        for name in names:
            if self._state.groups.get(name) is None:
                self._recent.forget_group(name)

    def send_back(self, caller: Caller, request: SendBack, done: Done) -> None:
        """Schedule a failed message for redelivery, or make it a dead letter if it has no retries left."""
        self._send_back(caller, caller.principal, request, done, None)

    def _send_back(
        self, caller: Caller, principal: Principal | None, request: SendBack, done: Done, from_disk: bytes | None
    ) -> None:
        """Read the message that a consumer failed to process, and schedule its redelivery.

        If the message is not in memory, a background job reads it and calls this method again. `from_disk` is then the
        message, or b"" if it was not found.
        """
        state, position, is_named = self._state, request.position, request.is_named
        group = self._validate(request)
        if isinstance(group, Failure):
            done(group)
            return

        def retry(busy: Failure | None) -> None:
            if busy is None:
                self._send_back(caller, principal, request, done, from_disk)
            else:
                done(busy)

        if self._must_wait(user := user_of(principal)):
            self._turns.take_after_commit(user, retry, request.nbytes + len(from_disk or b""))
            return

        async def read_and_retry() -> None:
            data = await state.reader.read_message_cold(position, is_named=is_named)
            self._send_back(caller, principal, request, done, data or b"")
            state.raft.schedule_iteration()

        data = from_disk or (state.reader.read_message(position, is_named=is_named) if position >= 0 else None)
        if data is not None:
            self._redeliver(caller, principal, request, group, decode_record(data), done)
        elif from_disk is not None or not state.reader.is_cold(position):
            may_exist = state.reader.is_damaged(position)
            done(LOG_UNAVAILABLE if may_exist else Failure(ErrorCode.FAILED, f"{MESSAGE_GONE}, {position}"))
        elif not self._jobs.start(read_and_retry, done, caller.peer_text, user=user):
            done(TOO_MANY_READS)

    def _must_wait(self, user: str) -> bool:
        return bool(user) and self._uncommitted.by_user.get(user, 0) >= COPIED_BYTES

    def _validate(self, request: SendBack) -> SubscriptionGroupConfig | Failure:
        """Return the consumer group's configuration, or the reason to reject the request."""
        state, name, delay_ms = self._state, request.group, request.delay_ms
        longest_ms = self._config.timer_max_delay_s * 1000
        if delay_ms is not None and not 0 <= delay_ms <= longest_ms:
            return Failure(ErrorCode.INVALID_ARGUMENT, f"delayMs must be 0 to {longest_ms}, not {delay_ms}")
        if not state.is_ready_leader:
            return Failure(ErrorCode.UNAVAILABLE, "this node is not the leader of its group")
        group = state.groups.find(name)
        if group is None:
            return Failure(ErrorCode.GROUP_NOT_FOUND, f"subscription group not exist, {name}: create it first")
        problem = validate_retry_topic(name) or self._why_unreadable(name, request.client_version)
        if problem is not None:
            return Failure(ErrorCode.INVALID_MESSAGE, problem)
        if not state.broker_permission & PERM_WRITE:
            return Failure(
                ErrorCode.FORBIDDEN, f"the broker[{self._config.advertised[0]}] sending message is forbidden"
            )
        return state.check_open() or group

    def _redeliver(
        self,
        caller: Caller,
        principal: Principal | None,
        request: SendBack,
        group: SubscriptionGroupConfig,
        record: Record,
        done: Done,
    ) -> None:
        """Schedule the redelivery of the failed message `record`, or store it as a dead letter.

        The group's retry or dead-letter topic is created if needed.
        """
        state, name, user = self._state, request.group, user_of(principal)
        if state.tables.is_dropped(record.topic, record):
            state.proposer.after_in_flight(done)  # the deletion or purge of its topic may never be committed
            return
        denied = self._access.check_stored(principal, Action.SUB, record, name)
        if denied is not None:
            done(denied)
            return
        if (origin := record.topic.decode()) in state.holds and not state.offsets.has_offsets(name, origin):
            denied = self._access.check_consume(principal, name, [origin])  # it admits the subscription
            if denied is not None or self._subscribers.postpone(name, origin, user):
                done(denied or BUSY)
                return
            self._subscribers.subscribe(name, origin, user)  # only a subscriber's copies are held
            state.proposer.log_offsets()
        stored = record
        record = record._replace(reconsume_times=max(0, record.reconsume_times, request.local_retries))
        limit = group.retry_max_times if request.max_reconsume_times is None else request.max_reconsume_times
        dead = record.reconsume_times >= limit or request.delay_level < 0 or group.retry_queue_nums <= 0
        topic = one_queue_topic(dlq_topic(name)) if dead else retry_topic_config(group, unit_mode=request.unit_mode)
        topic = self._access.within_width(principal, topic)
        retry = partial(self._send_back, caller, principal, request, done, None)  # it does not keep the message
        if self._parked.park_copy(user, topic, request.nbytes, retry, done):
            return
        self._stats.count_send_back(_counted_topic(state, request.origin_topic, origin), name)
        preferred = 0 if dead else self._rng.randrange(group.retry_queue_nums)
        level = request.delay_level if request.delay_level > 0 else 3 + record.reconsume_times
        levels = self._due_times.levels
        delay_ms = levels[min(level, len(levels)) - 1] if request.delay_ms is None else request.delay_ms
        delay_s = math.inf if dead else delay_ms / 1000
        key = name, request.position, -1 if dead else request.delay_level, dead
        if (finish := self._recent.begin(user, key, delay_s, done, request.failed_ms)) is None:
            return

        def count(target: Target, failure: Failure | None) -> None:
            if failure is None:
                count_dead_letter(state, self._stats, target.topic, target.properties)
            finish(failure)

        queue_id = state.topics.queue_to_write(topic.topic_name, preferred)
        assert queue_id is not None
        refused = self._quotas.charge_copy(topic.topic_name, len(record.body)) if user else None
        target = refused or self._target(user, record, request, queue_id, level, dead=dead)
        if isinstance(target, Failure):
            finish(target)
        else:
            first = carried_position(stored, target.topic)
            with state.log_reserve.share(principal, record.size):
                self._store(user, partial(count, target) if dead else finish, record, target, first)

    def _why_unreadable(self, group_name: str, version: int) -> str | None:
        """Return an error message if some client of the group could not read the group's retry topic, else None.

        Clients before RocketMQ 5 cannot decode messages with long topic names. `version` is the calling client's
        version.
        """
        limit = MAX_V1_TOPIC_BYTES - len(retry_topic(""))
        if len(group_name) <= limit:
            return None
        group = self._clients.consumer_group(group_name)
        versions = [member.version for member in group.members.values()] if group is not None else []
        if min([version, *versions]) >= VERSION_READS_LONG_TOPICS:
            return None
        return (
            f"clients before RocketMQ 5.0 cannot read retried messages of the group[{group_name}]: "
            f"use a name of up to {limit} characters, or newer clients"
        )

    def _target(
        self, user: str, record: Record, request: SendBack, queue_id: int, level: int, *, dead: bool
    ) -> Target | Failure:
        """Return where to store a failed message: the dead-letter topic if `dead` is set, else a delay queue.

        From the delay queue, the message goes to the group's retry topic when it is due. The request's `delay_ms`
        replaces `level`.
        """
        group, delay_ms = request.group, request.delay_ms
        topic = (dlq_topic(group) if dead else retry_topic(group)).encode()
        pairs = pairs_of_retry(record)
        origin = {
            b"RETRY_TOPIC": normal_topic(group, record.topic.decode()).encode(),
            b"ORIGIN_MESSAGE_ID": offset_msg_id(record.store_host, record.physical_offset).encode(),
        }
        added = {name: value for name, value in origin.items() if name not in pairs} | {b"WAIT": b"false"}
        if dead:
            properties = _dead_letter_properties(pairs, added, request, self._config.max_properties_bytes)
            return Target(topic, queue_id, properties, queue_id, pairs.get(b"UNIQ_KEY", b""))
        pairs |= added
        if delay_ms is None:
            level = self._due_times.level_with_room(self._due_times.levels, level, pairs, user, record.size, topic)
            return self._due_times.at_level(topic, queue_id, level, pairs)
        return self._after(topic, queue_id, delay_ms, pairs, user, record.size)

    def _after(
        self, topic: bytes, queue_id: int, delay_ms: int, pairs: dict[bytes, bytes], user: str, nbytes: int
    ) -> Target | Failure:
        """Return where a message waits for `delay_ms`. While timer messages are rejected, round up to a delay level."""
        # The queues of the schedule topic always have the default delays, whatever `delay_levels` says.
        if delay_ms not in DELAYS_MS:
            timed = {key: value for key, value in pairs.items() if key != b"DELAY" and not key.startswith(b"TIMER_")}
            timed[b"TIMER_DELAY_MS"] = b"%d" % max(1, delay_ms)
            failure = self._due_times.validate(timed, user, nbytes, topic)
            if failure is None and (target := self._due_times.target_of(topic, queue_id, timed)) is not None:
                return target
            if failure is not None and delay_ms > DELAYS_MS[-1]:
                return failure
        level = self._due_times.level_with_room(
            DELAYS_MS, 1 + bisect_left(DELAYS_MS, delay_ms), pairs, user, nbytes, topic
        )
        return delayed(topic, queue_id, level, pairs)

    def _store(self, user: str, done: Done, record: Record, target: Target, first: int) -> None:
        """Append a copy of `record` to `target`, whose topic must exist. It carries the position `first`."""
        if len(target.properties) > self._config.max_properties_bytes:
            done(invalid_size(self._config))
            return
        try:
            staged, _physical, _queue_offset = self._state.proposer.append(
                target.topic,
                target.queue_id,
                record.flag,
                record.sys_flag & ~SYS_TRANSACTION_MASK,
                record.born_timestamp,
                record.born_host,
                min(record.reconsume_times + 1, RECONSUME_TIMES_MAX),
                record.body,
                target.properties,
                is_copy=True,
                prepared_offset=first,
            )
        except (NotLeader, Overloaded, TooLarge) as error:
            done(failure_of(error))
        else:
            self._uncommitted.add(user, size := record.size)
            staged.callbacks += lambda _failure: self._uncommitted.add(user, -size), done
            if self._must_wait(user):  # its next request then keeps its place and its deadline
                self._turns.suspend(user)
