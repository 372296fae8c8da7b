"""The POP service: delivers messages to any client of a group, without assigning queues to clients.

Each pop is recorded in the Raft log before its messages are returned, so a new leader knows which messages were
delivered. The messages stay invisible to the group until they are acknowledged (`ack.py`) or their invisible time
expires (`revive.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from attrs import Factory, define, frozen

from broker.access.service import AccessService
from broker.consume.filters import TERMS_SCANNED_MAX
from broker.consume.groups import GroupService
from broker.consume.heartbeats import validate_client_id
from broker.consume.long_poll import SHORT_POLLING_MS, SUSPEND_MAX_MS
from broker.consume.offsets import OffsetService
from broker.consume.pop_waits import ANY_QUEUE, PopWaits, Waiting, WaitKey
from broker.consume.rates import ConsumeRates
from broker.consume.subscriptions import AnyFilter, as_filters, is_tag_type, tag_hashes, validate_filter, waiting_slots
from broker.jobs import Jobs
from broker.loop import NodeLoop
from broker.peer_versions import LEASES_SINCE, OWNER_USERS_SINCE, OWNERS_SINCE, POP_USERS_SINCE, RETRY_LIMITS_SINCE
from broker.pop.ack import AckService, validate_invisible_time
from broker.pop.batcher import PopBatcher
from broker.pop.memory import ResponseMemory
from broker.pop.select import DiskNeeded, MessageFilter, OrderedSelector, Selection, Selector, split_records
from broker.produce.policy import has_priorities
from broker.service import (
    BUSY,
    GROUP_DELETED,
    LOG_UNAVAILABLE,
    TOPIC_DELETED,
    Callback,
    Caller,
    Done,
    ErrorCode,
    Failure,
    ignore_result,
)
from broker.settings import BrokerSettings
from broker.shares import user_of
from broker.sql92.filters import Filter, filter_of
from broker.state.groups import STORED_TOPIC_LIMIT
from broker.state.holds import Hold
from broker.state.machine import BrokerState
from broker.state.pop_batches import BatchKey, QueueKey
from broker.state.pop_leases import Lease, Owner, Receiver
from broker.state.retry_topics import holds_pull_retries, retry_topics_of
from broker.state.task_readers import Filters
from broker.state.topics import open_queues
from broker.stats import BrokerStats
from broker.steps import PART_ROWS, by_weight
from broker.turns import WAIT_MAX_S
from quorate._limits import (
    ATTEMPT_ID_CHARS,
    GROUP_NAME_CHARS,
    LARGE_POP_BYTES,
    OWNER_TOKEN_CHARS,
    REQUEST_MODES,
    SQL92_CHARS,
)
from quorate.access.control import Principal
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import PERM_READ, RETRY_TOPIC_PREFIX, SQL92
from quorate.remoting.names import validate_group, validate_size, validate_topic
from quorate.remoting.pop_info import RETRY, RETRY_V2, pop_retry_topic

_ROWS_AT_ONCE: Final = 16
"""How many of the remembered filters are checked for expiry before the caller may pause."""
POP_TERMS_MAX: Final = 4 * TERMS_SCANNED_MAX
"""Bounds the work of one pop's filter in all queues together."""
MESSAGES_MAX: Final = 32
FILTERS_AT_ONCE: Final = 8
"""How many different filters of a group's recent pops from a work queue are remembered."""
SQL92_AT_ONCE: Final = 2 * SQL92_CHARS
"""The same for their characters of SQL92, because a pop may have to compile all of them."""
POPPING_S: Final = 60.0
"""How long after its last pop a group, or a filter, counts as in use. No long poll lasts longer."""
RETRY_FIRST: Final = 0.2
"""Probability that a pop reads the retry topics before the topic itself, so that neither starves the other."""
FORWARDED_WAIT_MS: Final = 400
"""The longest time that a pop may wait for messages if a follower has forwarded it.

The follower gives up after 2.5 s, and may have spent 2 s of that waiting for a leader.
"""
UNLEASED_MS: Final = 60_000
"""The invisible time of an auto-renewed pop while some member of the Raft group is too old to keep leases."""
OWNED_MS: Final = 100 * 365 * 86_400_000
"""The invisible time of a pop that has an owner. In practice, only `broker.pop.owners` ends it."""
MESSAGES_REMOVED: Final = Failure(ErrorCode.MESSAGE_NOT_FOUND, "MESSAGE_WAS_REMOVING")
"""The failure for a pop whose messages were selected, and then deleted before they were read."""
TOO_MANY_POLLS: Final = Failure(ErrorCode.TOO_MANY_POLLS, "too many pops of this group wait already")
_DISK_BUSY: Final = Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many requests wait for the disk")
_EVERYTHING: Final = SQL92, "TRUE"
"""Stands for a member without a filter among the filters of a group."""
_POP_RETRIES: Final = MessageFilter(sql92=filter_of("RETRY_TOPIC IS NULL"))
"""A filter that accepts only POP retries.

It is needed when a group's POP retry topic has the same name as the retry topic of another group's pull consumers.
"""


@frozen
class PopRequest:
    """A request for up to `messages_max` messages, which then stay invisible to the group for `invisible_ms`."""

    group: str
    topic: str
    messages_max: int
    invisible_ms: int
    queue_id: int = ANY_QUEUE
    wait_ms: int = 0
    from_end: bool = False
    """Whether a group without an offset starts at the end of a queue."""
    expression: str | None = None
    expression_type: str | None = None
    is_ordered: bool = False
    attempt_id: str = ""
    """Identifies an ordered pop, so that a retry after a lost response gets the same messages."""
    retry_limit: int | None = None
    """The redelivery limit that the consumer requests. It applies only if it is higher than the group's limit."""
    receiver: Receiver | None = None
    """If set, the messages are leased to this client (see `broker.pop.lease_service`)."""
    auto_renew: bool = False
    """Whether the invisible time ends early when the client of `receiver` has gone."""
    path: str = ""
    """For a lease, identifies the connections over which the response will travel."""
    deadline: float | None = None
    """The monotonic time at which the client stops waiting, if known. A forwarded pop may then wait in full."""
    owner: Owner | None = None
    """If set with `receiver`, the messages stay invisible while this owner is present (see `broker.pop.owners`)."""
    counts_remaining: bool = True
    """Whether the client is told `Popped.remaining`, which takes a pass over the queues."""
    through_follower: bool = False
    kept_bytes: int = 0
    """The memory that the front keeps while the pop waits, apart from its filter."""

    @property
    def wait_key(self) -> WaitKey:
        return self.group, self.topic, self.queue_id


class PoppedBatch(NamedTuple):
    """The messages that a pop received from one queue."""

    key: BatchKey
    """Identifies the batch in acknowledgements."""
    messages: dict[int, bytes]
    """The stored records by queue offset."""
    redeliveries: dict[int, int]
    """For an ordered pop, maps each message's queue offset to the number of times it was delivered before."""


@frozen
class Popped:
    """The result of a pop. It has no batches if no message was available."""

    pop_ms: int
    remaining: int = 0
    """The number of messages that the group has yet to receive. It covers at most `PART_ROWS` queues, and is 0 if the
    pop found nothing."""
    batches: list[PoppedBatch] = Factory(list)
    is_owned: bool = False
    """Whether the messages have an owner, which need not renew their invisible time."""


@define(eq=False)
class _Pop:
    """A validated pop in progress."""

    caller: Caller
    request: PopRequest
    done: Callback[Popped]
    wanted: MessageFilter
    retry_limit: int | None
    """The consumer's limit of redeliveries, or None if the group's limit applies."""
    principal: Principal | None
    user: str
    is_owned: bool = False
    is_at_limit: bool = False
    """Whether it has skipped a queue because of the limit on ordered pops."""
    nbytes: int = 0
    """The size of the selected messages."""


class PopService:
    """Serves pops on the leader."""

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        settings: BrokerSettings,
        groups: GroupService,
        offsets: OffsetService,
        batcher: PopBatcher,
        acks: AckService,
        waits: PopWaits,
        rates: ConsumeRates,
        stats: BrokerStats,
        jobs: Jobs,
        access: AccessService,
        host: str,
    ) -> None:
        """`host` names this broker in error messages."""
        self._state = state
        self._loop = loop
        self._settings = settings
        self._groups = groups
        self._batcher = batcher
        self._acks = acks
        self._offsets = offsets
        self._unread: list[tuple[_Pop, list[Selection], int]] = []
        self._tasks = offsets.tasks
        self._waits = waits
        self._rates = rates
        self._stats = stats
        self._jobs = jobs
        self._access = access
        self._host = host
        self.memory = ResponseMemory(state, loop, waits)
        self._selector = Selector(state, batcher, offsets.resets, waits)
        self._ordered = OrderedSelector(state, batcher, offsets.resets, waits, self._selector)
        self._clock = state.env.clock
        self._rng = state.env.rng("broker.pop")
        self.popped_at: dict[str, tuple[float, str]] = {}
        """The monotonic time and the user of each group's last pop."""
        self._filters: dict[tuple[str, str], dict[tuple[str, ...], float]] = {}
        """By (group, work queue), when each filter was last used, oldest first."""
        self._unused_filters: dict[tuple[str, str], set[tuple[str, ...]]] = {}
        """The filters that were taken from the log, and that no pop has had since. They are not taken from it again."""
        self._took_over_at = -math.inf
        """When this node began to lead a Raft group that had consumer groups."""
        state.on_leading.append(self._began_leading)
        self.early_pops = 0
        """How many pops were logged before all of their messages were committed."""

    def forget_before(self, moment: float) -> Iterator[None]:
        """Forget the groups and filters that have not popped since the monotonic time `moment`, in steps."""
        for key, pause in by_weight(list(self._filters), lambda _key: 1, _ROWS_AT_ONCE):
            yield from pause
            if (row := self._filters.get(key)) is not None and min(row.values(), default=-math.inf) < moment:
                self._filters[key] = {each: at for each, at in row.items() if at >= moment}
                if not self._filters[key]:
                    del self._filters[key]
        for key, pause in by_weight(list(self._unused_filters), lambda _key: 1, _ROWS_AT_ONCE):
            yield from pause
            if not self._state.tables.task_readers.filter_of(*key):
                self._unused_filters.pop(key, None)
        for group, pause in by_weight(list(self.popped_at), lambda _group: 1, _ROWS_AT_ONCE):
            yield from pause
            if self.popped_at[group][0] < moment:
                del self.popped_at[group]

    def receive(self, caller: Caller, request: PopRequest, done: Callback[Popped]) -> None:
        """Pop messages, waiting up to `request.wait_ms`. A waiting pop is dropped if its caller disconnects."""
        pop = self._validate(caller, request, done)
        if isinstance(pop, Failure):
            done(pop)
            return
        if not request.topic.startswith(RETRY_TOPIC_PREFIX):
            self.popped_at[request.group] = self._clock.monotonic(), pop.user
        elif (denied := self._withdrawn(pop)) is not None:  # another group may have created it while the pop waited
            done(denied)
            return
        if request.messages_max <= 0:
            done(Popped(self._clock.wall_ms(), self._remaining(request)))
        elif not self._state.offsets.has_offsets(request.group, request.topic):
            self._begin(pop)
        elif not self._attempt(pop):
            self._wait(pop)

    def _begin(self, pop: _Pop) -> None:
        """Serve a group's first pop from a topic, once its start is committed, so that no leader chooses another."""
        state, request = self._state, pop.request
        config = state.topics.get_pending(request.topic)
        assert config is not None
        had_group, arrived = state.groups.get_pending(request.group) is not None, self._clock.monotonic()
        count = open_queues(config)
        if state.holds.may_be_work_queue(request.topic):
            self._filters.setdefault((request.group, request.topic), {})  # it has not popped under another leader

        def resume(failure: Failure | None) -> None:
            if state.topics.get_pending(request.topic) is None:
                failure = failure or TOPIC_DELETED
            elif had_group and state.groups.get_pending(request.group) is None:
                failure = failure or GROUP_DELETED
            overdue_ms = max(0, int((self._clock.monotonic() - arrived - WAIT_MAX_S) * 1000))
            if (failure := failure or self._withdrawn(pop)) is not None:
                pop.done(failure)
            elif overdue_ms > max(0, self._wait_ms(pop)):  # its client may time out, which would cost attempts
                self._complete_empty(pop)
            elif not pop.caller.is_closed and not (state.is_ready_leader and self._attempt(pop)):
                self._wait(pop, overdue_ms)

        def logged(failure: Failure | None) -> None:
            # Messages are readable only at the end of the driver iteration.
            self._loop.defer(partial(self._loop.turns.take, pop.principal, lambda busy: resume(failure or busy)))
            state.raft.schedule_iteration()

        starts_of = partial(self._selector.starts, request.group, request.topic, from_end=request.from_end)
        steps = self._groups.subscribers.log_starts(request.group, request.topic, count, starts_of, pop.user)
        if count <= PART_ROWS:
            self._loop.steps.start(pop.caller, steps, logged, count)
        elif (request.group, request.topic) in self._offsets.resets.in_progress:
            pop.done(Popped(self._clock.wall_ms()))  # another request is setting the offsets
        else:
            self._loop.steps.start(
                pop.caller, steps, self._offsets.pause_pops(request.group, {request.topic}, logged), count
            )

    def _validate(self, caller: Caller, request: PopRequest, done: Callback[Popped]) -> _Pop | Failure:
        """Validate the request, with the same order of checks as RocketMQ."""
        if not self._settings.broker_permission & PERM_READ:
            return Failure(ErrorCode.FORBIDDEN, f"the broker[{self._host}] pop message is forbidden")
        if request.messages_max > MESSAGES_MAX and not request.auto_renew:  # the gRPC front has its own limit
            message = f"the broker[{self._host}] pop message's num is greater than {MESSAGES_MAX}"
            return Failure(ErrorCode.INVALID_ARGUMENT, message)
        if (
            problem := _validate_attempt_id(request.attempt_id)
            or _validate_owner(request)
            or validate_filter(request.expression)
        ):
            return Failure(ErrorCode.INVALID_ARGUMENT, problem)
        topic = self._state.topics.get_pending(request.topic)
        failure = _validate_topic(request.topic, topic, request.queue_id, f" consumer:[{caller.peer_text}]")
        if failure is not None:
            return failure
        group = self._groups.find_or_create(request.group, caller.principal)
        if group is None:
            message = f"subscription group [{request.group}] does not exist, create it first"
            return Failure(ErrorCode.GROUP_NOT_FOUND, message)
        if not group.consume_enable:
            return Failure(ErrorCode.FORBIDDEN, f"subscription group no permission, {request.group}")
        failure = validate_invisible_time(request.invisible_ms)
        if failure is not None:
            return failure
        if len(pop_retry_topic(request.group, request.topic)) > STORED_TOPIC_LIMIT:
            message = (
                f"the names of group[{request.group}] and topic[{request.topic}] are too long for a retry topic of up "
                f"to {STORED_TOPIC_LIMIT} characters"
            )
            return Failure(ErrorCode.INVALID_ARGUMENT, message)
        failure = self._batcher.upgrade_needed()
        if failure is not None:
            return failure
        if not request.expression or is_tag_type(request.expression_type):
            wanted = MessageFilter(codes=tag_hashes(request.expression))
        else:
            compiled = self._groups.compile_filter(request.expression_type, request.expression)
            if isinstance(compiled, Failure):
                return compiled
            wanted = MessageFilter(sql92=compiled)
        limit = request.retry_limit
        limit = limit if limit is not None and limit > group.retry_max_times else None
        return _Pop(caller, request, done, wanted, limit, caller.principal, user_of(caller.principal))

    # ---------------------------------------------------------------------------------------------------- selecting

    def _attempt(self, pop: _Pop) -> bool:
        """Select messages and record the pop in the log. Return False if no message is available."""
        group = pop.request.group
        takes_tasks = self._state.holds.may_be_work_queue(pop.request.topic)
        if takes_tasks and self._state.groups.get_pending(group) is None:  # its tasks might never return to the queue
            pop.done(GROUP_DELETED)
            return True
        if self._tasks.is_beginning(pop.request.topic):
            pop.done(BUSY)
            return True
        if takes_tasks and (failure := self._share_tasks(pop)) is not None:
            pop.done(failure)
            return True
        if not (allowed := self._rates.allowance(group)):
            key = pop.request.wait_key
            self._rates.wait(group, key, partial(self._waits.retry, key))
            return False
        capacity = self._batcher.capacity(group, pop.user)
        if capacity <= 0:
            message = f"group[{group}] has too many messages that it has not acknowledged"
            pop.done(Failure(ErrorCode.TOO_MANY_POLLS, message))
            return True
        try:
            selections = self._select(pop, min(pop.request.messages_max, capacity, allowed))
        except DiskNeeded as needed:
            rules = self._rules_of(pop.request)
            if self._jobs.start(
                partial(self._search_cold, pop, needed, rules), pop.done, pop.caller.peer_text, user=pop.user
            ):
                self._batcher.busy_queues.add(needed.queue)  # other pops may run before the job starts
            else:
                pop.done(_DISK_BUSY)
            return True
        found = [selection for selection in selections if selection.messages]
        if found:
            return self._take(pop, found)
        if selections:
            self._complete_empty(pop)  # a scan ended early, and the client pops again at once
        elif pop.is_at_limit:
            pop.done(
                Failure(ErrorCode.TOO_MANY_POLLS, "this user's ordered pops have too many unacknowledged messages")
            )
        return bool(selections) or pop.is_at_limit

    def _share_tasks(self, pop: _Pop) -> Failure | None:
        """Let a pop skip only the tasks that no recent pop of its group wants, as while a deploy changes the filter.

        Returns a failure if the filters cannot be logged.
        """
        request, subscribers = pop.request, self._groups.subscribers
        key, own = (request.group, request.topic), as_filters(request.expression_type, request.expression)
        self._tasks.note_pop(user_of(pop.principal), *key)
        if (recent := self._filters.get(key)) is None:
            recent = self._filters[key] = self._former_filters(*key)
        is_new = (used := tuple(*own) or _EVERYTHING) not in recent and subscribers.is_new_filter(*key, own)
        if is_new and (failure := self._access.check_filter(pop.principal, *key, own)) is not None:
            return failure
        recent.pop(used, None)
        recent[used] = self._clock.monotonic()
        self._unused_filters.get(key, set()).discard(used)
        others = [each for each in recent if each != _EVERYTHING]
        while len(others) > FILTERS_AT_ONCE or sum(len(text) for kind, text in others if kind == SQL92) > SQL92_AT_ONCE:
            recent[_EVERYTHING] = max(recent.pop(others.pop(0)), recent.get(_EVERYTHING, 0.0))  # it may match any task
        filters = sorted(map(list, recent)) if others else []
        if filters != own or pop.wanted.own:
            pop.wanted = MessageFilter(sql92=AnyFilter(filters), own=AnyFilter(own))
        self._tasks.note_filter(*key, filters, pop.user)
        return BUSY if subscribers.is_new_filter(*key, filters) else None

    def _former_filters(self, group: str, topic: str) -> dict[tuple[str, ...], float]:
        """Return the filters with which a group's members may have popped under another leader."""
        logged, now = self._state.tables.task_readers.filter_of(group, topic), self._clock.monotonic()
        unused = self._unused_filters.pop((group, topic), ())
        former = [each for each in map(tuple, logged) if each not in unused]
        if len(logged) > 1:
            self._unused_filters[group, topic] = set(former)
            return dict.fromkeys(former, now)
        is_new_leader = now < self._took_over_at + POPPING_S
        return dict.fromkeys(former or [_EVERYTHING], self._took_over_at) if is_new_leader else {}

    def _began_leading(self) -> None:
        self._filters, self._unused_filters = {}, {}
        self._took_over_at = self._clock.monotonic() if self._state.offsets.groups.at(0, 1) else -math.inf

    def _select(self, pop: _Pop, messages_max: int) -> list[Selection]:
        """Select up to `messages_max` messages from the topic's queues and the group's retry topics.

        Raises DiskNeeded if an SQL92 filter must read from disk.
        """
        selections: list[Selection] = []
        if pop.request.is_ordered and self._is_overtaken(pop.request):
            return selections
        bytes_left = self._settings.pull_max_bytes
        terms_end = self._selector.terms + POP_TERMS_MAX
        drained = self._drained(pop.request)
        for topic, queue_id in self._queues_in_order(pop.request):
            if queue_id in drained and topic == pop.request.topic:
                continue
            if self._selector.terms >= terms_end:
                return selections or [Selection(pop.request.group, topic, queue_id, 0)]  # like a scan that ended early
            try:
                selection = self._select_from(pop, topic, queue_id, messages_max, bytes_left)
            except DiskNeeded:
                if selections:
                    break
                raise
            if selection is not None:
                if (nbytes := selection.nbytes) > bytes_left and any(each.messages for each in selections):
                    break  # only a single message may exceed the limit, or a follower could not relay the response
                selections.append(selection)
                messages_max -= len(selection.messages)
                bytes_left -= nbytes
                if messages_max <= 0 or bytes_left <= 0:
                    break
        return selections

    def _drained(self, request: PopRequest) -> Collection[int]:
        """Return queues of the topic that the pop may skip. `_queues_of` does that for a very wide topic."""
        is_wide = len(self._state.offsets.row_of(request.group, request.topic)) > PART_ROWS
        if request.queue_id != ANY_QUEUE or is_wide:
            return ()
        return self._selector.drained_queues(request.group, request.topic)

    def _queues_in_order(self, request: PopRequest) -> list[tuple[str, int]]:
        """Return the queues that a pop reads, in the order in which it reads them."""
        new = self._queues_of(request.group, request.topic, request.queue_id)
        retries = self._retry_queues(request.group, request.topic)
        config = self._state.topics.get_pending(request.topic)
        if request.queue_id == ANY_QUEUE and config is not None and new:
            if not request.is_ordered and self._selector.follows_priorities(request.group, config):
                return sorted(retries + new, key=lambda queue: -queue[1])
            first = self._rng.randrange(len(new))
            new = new[first:] + new[:first]
        # An ordered group has retries only from before it was ordered, or from a resend. They are the older messages.
        return retries + new if retries and (request.is_ordered or self._rng.random() < RETRY_FIRST) else new + retries

    def _queues_of(self, group: str, topic: str, queue_id: int = ANY_QUEUE) -> list[tuple[str, int]]:
        """Return the queues to examine. In a very wide topic, that is a random part of those with messages."""
        if queue_id != ANY_QUEUE:
            return [(topic, queue_id)]
        config = self._state.topics.get_pending(topic)
        count = 0 if config is None else config.read_queue_nums
        numbers = range(count) if count <= PART_ROWS else self._selector.unread_queues(group, topic, count)
        if len(numbers) > PART_ROWS:
            assert config is not None
            numbers = sorted(numbers)[-PART_ROWS:] if has_priorities(config) else self._rng.sample(numbers, PART_ROWS)
            self._waits.wake_at(self._clock.monotonic(), group, topic, ANY_QUEUE)  # waiting pops try another part
        return [(topic, number) for number in numbers]

    def _retry_queues(self, group: str, topic: str) -> list[tuple[str, int]]:
        return [
            queue
            for name in retry_topics_of(self._state.tables, group, topic)
            for queue in self._queues_of(group, name)
        ]

    def _select_from(self, pop: _Pop, topic: str, queue_id: int, messages_max: int, bytes_max: int) -> Selection | None:
        request = pop.request
        where = request.group, topic, queue_id
        is_shared = topic != request.topic and holds_pull_retries(self._state.tables, topic)
        # A held message that the group has once received must not be skipped by a filter that has changed since.
        is_held_retry = topic != request.topic and self._state.holds.holds_retries(request.group, request.topic)
        wanted = _POP_RETRIES if is_shared else MessageFilter() if is_held_retry else pop.wanted
        if not request.is_ordered:
            return self._selector.select(*where, wanted, messages_max, bytes_max)
        if pop.user:
            messages_max = min(messages_max, self._batcher.ordered_capacity(where, pop.user))
            pop.is_at_limit |= not messages_max
        if not messages_max or self._is_kept_for_another(request, where):
            return None
        # Selecting uses up a reset, so such a pop cannot wait afterwards. Its size is not known yet.
        is_reset = self._offsets.resets.get(*where) is not None
        if is_reset and not self.memory.admits(pop.user, request.wait_key, LARGE_POP_BYTES + 1):
            return None
        return self._ordered.select(*where, wanted, messages_max, bytes_max, attempt_id=request.attempt_id)

    def _is_kept_for_another(self, request: PopRequest, queue: QueueKey) -> bool:
        """Return whether another member may still run a call from before a reset."""
        row = self._state.tables.interrupted_pops.rows.get(queue)
        return row is not None and (request.owner is None or request.owner.token != row[1].token)

    def _is_overtaken(self, request: PopRequest) -> bool:
        """Return whether a retry of this ordered pop has arrived first. Its receipts must not be replaced."""
        leases = self._state.tables.pop_leases
        return request.owner is not None and leases.is_overtaken(request.owner, request.attempt_id)

    def _rules_of(self, request: PopRequest) -> tuple[TopicConfig | None, Filters]:
        """Return what decides which messages a pop may skip. If that changes, a search starts over."""
        filters = self._groups.subscribers.filter_of(request.group, request.topic)
        return self._state.topics.get_pending(request.topic), filters

    async def _search_cold(self, pop: _Pop, needed: DiskNeeded, rules: tuple[TopicConfig | None, Filters]) -> None:
        try:
            selection = await self._selector.search_cold(needed, lambda: self._rules_of(pop.request) != rules)
        finally:
            self._waits.wake(*needed.queue)  # other pops have skipped this queue meanwhile
        if selection is not None and pop.request.is_ordered:
            selection = self._ordered.reconcile(selection, pop.request.attempt_id)
        if (failure := self._withdrawn(pop)) is not None:
            pop.done(failure)
        elif selection is not None and selection.messages:
            if not self._take(pop, [selection]):
                self._wait(pop)
        elif needed.selection.is_stopped:  # another attempt would read the same task again
            self._complete_empty(pop)
        elif not (self._state.is_ready_leader and self._attempt(pop)):
            self._wait(pop)

    # ---------------------------------------------------------------------------------------- logging and delivering

    def _take(self, pop: _Pop, selections: list[Selection]) -> bool:
        """Log the pop. Return False if it must wait for the memory of its response."""
        request, pop.nbytes = pop.request, sum([each.nbytes for each in selections])
        # Only this selection knows that a reset discards the queue's previous ordered pop. It was admitted before.
        is_reset = request.is_ordered and any(each.is_after_reset for each in selections)
        is_admitted = is_reset or self.memory.admits(pop.user, request.wait_key, pop.nbytes, request.through_follower)
        if is_admitted:
            self._log(pop, selections)
            if pop.user and not self._state.tables.pop_users.get_pending(request.group):
                # This precedes the batched pop in the log, so that its deadline counts for the user.
                self._log_for_group("pop_user", POP_USERS_SINCE, request.group, pop.user)
        return is_admitted

    def _log(self, pop: _Pop, selections: list[Selection]) -> None:
        request, batcher = pop.request, self._batcher
        # Damage ends this node's leadership, so messages that it has taken by then might lose an attempt.
        raft, committed = self._state.raft, self._state.raft.committed_position
        hot, holds, starts, count, last = [], [], [], 0, 0
        for each in selections:
            start, position, _size = each.messages[0]
            if position < committed and raft.is_hot(position):
                hot.append(each)
            holds.append(Hold(position, each.topic, each.group, each.queue_id, start))
            starts.append((each.queue, start))
            count, last = count + len(each.messages), max(last, each.messages[-1][1])
        if hot and not self._is_intact(pop, hot):
            pop.done(LOG_UNAVAILABLE)
            return
        self._rates.charge(request.group, count)
        self._state.holds.popping[id(selections)] = holds
        self.early_pops += self._state.in_flight.holds(last)
        pop_ms = batcher.pop_ms(starts)
        logged = partial(self._logged, pop, selections, pop_ms)
        lease = self._lease_operations(pop, selections, pop_ms)
        self.memory.reserved.add(pop.user, pop.nbytes)
        pop.is_owned = bool(lease) and request.owner is not None
        invisible_ms = OWNED_MS if pop.is_owned else request.invisible_ms
        if request.auto_renew and not lease:
            invisible_ms = UNLEASED_MS
        if not request.is_ordered:
            batcher.log(
                [selection.opened(pop_ms, invisible_ms) for selection in selections], (), logged, operations=lease
            )
            if self._state.tables.pop_retry_limits.get_pending(request.group) != pop.retry_limit:
                self._log_for_group("pop_retry_limit", RETRY_LIMITS_SINCE, request.group, pop.retry_limit)
            return
        queues = [selection.queue for selection in selections]
        ops = [self._ordered.operation(each, pop_ms, invisible_ms, request.attempt_id) for each in selections]
        batcher.busy_queues.update(queues)
        (shares := self._state.tables.pop_order.shares).add(pop.user, count)  # they count before their commit too

        def release(failure: Failure | None) -> None:
            batcher.busy_queues.difference_update(queues)
            shares.add(pop.user, -count)
            shares.claim(request.group, pop.user)
            for queue in queues:
                self._waits.wake(*queue)  # other pops have skipped this queue meanwhile
            logged(failure)

        batcher.log((), (), release, operations=ops + lease)

    def _lease_operations(self, pop: _Pop, selections: list[Selection], pop_ms: int) -> list[tuple[Any, ...]]:
        """Return the log operation that leases the selected messages to the client, or nothing if there is no lease."""
        request = pop.request
        owner: tuple[Any, ...] = request.owner.fields if request.owner else ()
        if owner and pop.principal and pop.principal.user and not self._state.raft.older_members(OWNER_USERS_SINCE):
            owner += pop.principal[:2]
        if request.receiver is None or self._state.raft.older_members(OWNERS_SINCE if owner else LEASES_SINCE):
            return []
        rows = [[*key, batch.bits] for key, batch, _next in (selection.opened(pop_ms, 0) for selection in selections)]
        sent = request.path, request.attempt_id
        return [
            ("pop_lease", *request.receiver, request.is_ordered, request.auto_renew or bool(owner), *sent, rows, *owner)
        ]

    def _log_for_group(self, operation: str, since: int, group: str, value: object) -> None:
        """Log what a pop has told about its group, if all members speak peer protocol `since`.

        A failed write is ignored, because the group's next pop calls this again.
        """
        state = self._state
        if state.groups.get_pending(group) is not None and not state.raft.older_members(since):
            state.proposer.propose_op((operation, group, value), ignore_result)

    def _logged(self, pop: _Pop, selections: list[Selection], pop_ms: int, failure: Failure | None) -> None:
        for hold in self._state.holds.popping.pop(id(selections), ()):
            self._state.holds.note_needed(hold.position, is_popped=True)
        for selection in selections if failure is not None or pop.wanted.own else ():
            self._waits.wake(*selection.queue)  # other pops may take these messages now, or those behind them
        if failure is not None:
            self.memory.reserved.add(pop.user, -pop.nbytes)
            pop.done(failure)
        else:
            self._state.tables.pop.shares.claim(pop.request.group, pop.user)
            key = BatchKey(*selections[0].queue, selections[0].start, pop_ms)
            if (lease := self._state.tables.pop_leases.of_batch(key)) is not None:
                lease.is_responding, pop.done = True, partial(_respond, lease, pop.done)
            # Messages that were committed together with the pop are readable only at the end of the driver iteration.
            if not self._unread:
                self._loop.defer(self._read_logged)
            self._unread.append((pop, selections, pop_ms))

    def _read_logged(self) -> None:
        """Respond in steps, because the gRPC front may decompress a small message to megabytes for each pop."""

        def read(logged: tuple[_Pop, list[Selection], int]) -> None:
            with self._loop.callback_boundary:
                self._read(*logged)

        unread, self._unread = self._unread, []
        self._loop.steps.for_each(unread, read, lambda logged: logged[0].user)

    def _read(self, pop: _Pop, selections: list[Selection], pop_ms: int) -> None:
        async def read_cold() -> None:
            try:
                await self._read_cold(pop, selections, pop_ms)
            finally:
                self.memory.reserved.add(pop.user, -pop.nbytes)

        self.memory.reserved.add(pop.user, -pop.nbytes)
        data = self._read_cached(selections, pop.nbytes)
        if all(map(all, data)) and self._is_intact(pop, selections):
            self._deliver(pop, selections, data, pop_ms)
        elif self._jobs.start(read_cold, pop.done, pop.caller.peer_text, user=pop.user):
            self.memory.reserved.add(pop.user, pop.nbytes)
        else:
            for selection in selections:
                self._give_back(pop, selection, pop_ms)
            pop.done(_DISK_BUSY)

    def _give_back(self, pop: _Pop, selection: Selection, pop_ms: int) -> None:
        key, batch, _next = selection.opened(pop_ms, 0)
        self._acks.withhold(key, batch.bits)
        self._acks.release(key, batch.bits, ignore_result, is_ordered=pop.request.is_ordered)

    def _is_intact(self, pop: _Pop, selections: list[Selection]) -> bool:
        state, is_filtered = self._state, pop.wanted.codes is not None or pop.wanted.sql92 is not None
        positions = [
            message[1]
            for each in selections
            if is_filtered or not (state.holds.is_ordinary(each.topic) and state.reader.is_fresh(each.messages[0][1]))
            for message in each.messages
        ]
        # In the order of the log, one read verifies the entries of all queues.
        return not positions or state.raft.is_intact(sorted(positions))

    def _read_cached(self, selections: list[Selection], nbytes: int) -> list[list[bytes | None]]:
        """Return the stored records of each selection, with None for each one that is not in memory."""
        raft, ranges = self._state.raft, sorted([message[1:] for each in selections for message in each.messages])
        joined = raft.read_parts(ranges, nbytes) if len(ranges) > 1 and raft.is_hot(ranges[0][0]) else None
        if joined is None:
            return [[raft.read_cached(*message[1:]) for message in each.messages] for each in selections]
        records = split_records(joined, ranges)
        return [[records[message[1]] for message in each.messages] for each in selections]

    async def _read_cold(self, pop: _Pop, selections: list[Selection], pop_ms: int) -> None:
        """Read and deliver the selections. One with a damaged message is given back whole, so that it has no gap."""
        raft = self._state.raft
        data: list[list[bytes | None]] = []
        failure = MESSAGES_REMOVED
        for selection in selections:
            joined = await raft.read_cold_parts(selection.ranges)
            records: list[bytes | None] = [] if joined is None else [*split_records(joined, selection.ranges).values()]
            is_damaged = False
            for position, size in selection.ranges if joined is None else ():  # retention may have deleted only some
                records.append(await raft.read_cold(position, size))
                if is_damaged := records[-1] is None and self._state.reader.is_damaged(position):
                    break
            if is_damaged or not self._is_intact(pop, [selection]):
                self._give_back(pop, selection, pop_ms)
                records, failure = [None] * len(selection.messages), LOG_UNAVAILABLE
            data.append(records)
        self._deliver(pop, selections, data, pop_ms, failure)

    def _deliver(
        self,
        pop: _Pop,
        selections: list[Selection],
        data: list[list[bytes | None]],
        pop_ms: int,
        if_empty: Failure = MESSAGES_REMOVED,
    ) -> None:
        request = pop.request
        batches: list[PoppedBatch] = []
        count = nbytes = 0
        for selection, records in zip(selections, data, strict=True):
            rows = zip(selection.messages, records, strict=True)
            messages = {row[0]: record for row, record in rows if record is not None}
            if messages:
                key = BatchKey(*selection.queue, selection.start, pop_ms)
                batches.append(PoppedBatch(key, messages, selection.times))
                count += len(messages)
                nbytes += sum(map(len, messages.values()))
        if not batches:
            pop.done(if_empty)
            return
        self._stats.count_get(request.topic, request.group, count, nbytes)
        self._state.raft.expect_request()  # the consumer pops again at once, and gets nothing until that is read
        remaining = self._remaining(request) - count * request.is_ordered if request.counts_remaining else 0
        pop.done(Popped(pop_ms, remaining, batches, pop.is_owned))

    def _remaining(self, request: PopRequest) -> int:
        """Return how many messages wait for the group. For all queues, that includes those of uncommitted pops."""
        if request.queue_id != ANY_QUEUE:
            return self._batcher.remaining(request.group, request.topic, request.queue_id)
        config = self._state.topics.get_pending(request.topic)
        return self._selector.backlog(request.group, request.topic, 0 if config is None else config.read_queue_nums)

    # ------------------------------------------------------------------------------------------------- long polling

    def _wait_ms(self, pop: _Pop) -> int:
        wait_ms = min(pop.request.wait_ms, SUSPEND_MAX_MS if self._settings.long_polling_enable else SHORT_POLLING_MS)
        return min(wait_ms, FORWARDED_WAIT_MS) if pop.caller.is_forwarded and pop.request.deadline is None else wait_ms

    def _wait(self, pop: _Pop, spent_ms: int = 0) -> None:
        request, wait_ms = pop.request, self._wait_ms(pop) - spent_ms
        if own := pop.wanted.own:  # it is not charged for the other members' filters, which each attempt adds again
            pop.wanted = MessageFilter(sql92=own, own=own)
        key = request.wait_key
        retry, expire = partial(self._retry, pop), partial(self._complete_empty, pop)
        slots = waiting_slots(request.expression, request.expression_type, request.kept_bytes)
        if not self._park(pop.caller, key, wait_ms, retry, expire, pop.user, slots, pop.wanted.sql92):
            pop.done(TOO_MANY_POLLS)

    def _retry(self, pop: _Pop) -> bool:
        config = self._state.topics.get(pop.request.topic)
        is_readable = config is not None and bool(config.perm & self._settings.broker_permission & PERM_READ)
        if is_readable and self._attempt(pop):
            return True
        request, is_filtered = pop.request, is_readable and pop.wanted.own is not None
        queues = self._queues_of(request.group, request.topic, request.queue_id) if is_filtered else ()
        if is_in_the_way := any(self._batcher.remaining(request.group, *queue) for queue in queues):
            self._complete_empty(pop)  # a pop that waits behind this one may want the next task
        return is_in_the_way

    def _complete_empty(self, pop: _Pop) -> None:
        pop.done(self._withdrawn(pop) or Popped(self._clock.wall_ms()))

    def _withdrawn(self, pop: _Pop) -> Failure | None:
        """Return a failure if the user lost the permission to consume while `pop` was waiting."""
        return self._access.recheck_consume(pop.principal, pop.request.group, [pop.request.topic])

    def _park(
        self,
        caller: Caller,
        key: WaitKey,
        wait_ms: int,
        retry: Callable[[], bool],
        expire: Callable[[], None],
        user: str,
        slots: int = 1,
        sql92: Filter | None = None,
    ) -> bool:
        """Hold a long-polling request for up to `wait_ms`. Return False if too many requests are already waiting.

        `retry` is called when messages may be available. `expire` is called when the wait ends, or at once if the
        request cannot wait.
        """
        if wait_ms <= 0 or not self._state.is_ready_leader:
            expire()
            return True
        group, topic, _queue_id = key
        topics = (topic, *(pop_retry_topic(group, topic, kind) for kind in (RETRY, RETRY_V2)))
        return self._waits.park(
            key, topics, Waiting(caller, self._clock.monotonic() + wait_ms / 1000, retry, expire, user, slots, sql92)
        )

    def watch(self, caller: Caller, key: WaitKey, wait_ms: int, attempt_id: str | None, done: Callback[bool]) -> None:
        """Wait up to `wait_ms` for a message to become available, without popping it.

        `done` receives True if a message is available. `key` is (group, topic, queue id). `attempt_id` is None for
        unordered consumption. Any string, even an empty one, means ordered consumption.
        """
        group, topic, queue_id = key
        failure = _validate_topic(topic, self._state.topics.get(topic), queue_id)
        problem = _validate_attempt_id(attempt_id or "") or validate_size("the group", len(group), GROUP_NAME_CHARS)
        if failure is None and problem is not None:
            failure = Failure(ErrorCode.INVALID_ARGUMENT, problem)
        if failure is not None:
            done(failure)
            return

        def poll() -> bool:
            found = self._has_message(*key, attempt_id)
            if found:
                done(True)
            return found

        wait_ms = min(wait_ms, FORWARDED_WAIT_MS if caller.is_forwarded else SUSPEND_MAX_MS)
        if not poll() and not self._park(caller, key, wait_ms, poll, lambda: done(False), user_of(caller.principal)):
            done(TOO_MANY_POLLS)

    def _has_message(self, group: str, topic: str, queue_id: int, attempt_id: str | None) -> bool:
        return any(
            (attempt_id is None or self._ordered.is_open((group, *queue), attempt_id))
            and self._batcher.remaining(group, *queue)
            for queue in self._queues_of(group, topic, queue_id) + self._retry_queues(group, topic)
        )

    def count_waiting(self, caller: Caller, key: WaitKey) -> int | Failure:
        """Return the number of long-polling requests that wait for `key`, which is (group, topic, queue id)."""
        _group, name, queue_id = key
        topic = self._state.topics.get(name)
        if topic is None:
            return _no_topic(name)
        return _illegal_queue(topic, queue_id) if queue_id >= topic.read_queue_nums else self._waits.count(key)

    # ------------------------------------------------------------------------------------------------- consume mode

    def set_mode(self, caller: Caller, group: str, topic: str, share_queues: int | None, done: Done) -> None:
        """Switch a consumer group to POP mode for a topic, or to pull mode if `share_queues` is None.

        In POP mode, each client pops from its own assigned queues and from those of N other clients, where N is
        `share_queues`. If N is 0 or less, every client pops from all queues.
        """
        state = self._state
        modes, user = state.tables.request_modes, user_of(caller.principal)

        def logged(failure: Failure | None) -> None:
            modes.shares.claim(topic, user)
            done(failure)

        if topic.startswith(RETRY_TOPIC_PREFIX):
            done(Failure(ErrorCode.FORBIDDEN, "retry topic is not allowed to set mode"))
        elif (problem := validate_topic(topic) or validate_group(group)) is not None:
            done(Failure(ErrorCode.INVALID_ARGUMENT, problem))
        elif (failure := self._batcher.upgrade_needed()) is not None:
            done(None if share_queues is None else failure)  # before the upgrade, every group pulls
        elif state.topics.get_pending(topic) is None:
            done(Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic[{topic}] not exist"))
        elif share_queues is not None and not (modes.shares.room(user, REQUEST_MODES) or modes.get(topic, group)):
            message = f"this broker keeps {REQUEST_MODES} modes already: set some groups back to PULL first"
            done(Failure(ErrorCode.FAILED, message))
        else:
            state.proposer.propose_op(("request_mode", topic, group, share_queues), logged)


def _respond(lease: Lease, done: Callback[Popped], result: Popped | Failure) -> None:
    lease.is_responding = False
    done(result)


def _validate_attempt_id(attempt_id: str) -> str | None:
    return validate_size("the attempt id", len(attempt_id), ATTEMPT_ID_CHARS)


def _validate_owner(request: PopRequest) -> str | None:
    if request.owner is None or request.receiver is None:
        return None
    problem = validate_size("the owner", len(request.owner.token), OWNER_TOKEN_CHARS)
    return problem or validate_client_id(request.receiver.client_id)


def _validate_topic(name: str, topic: TopicConfig | None, queue_id: int, suffix: str = "") -> Failure | None:
    if topic is None:
        return _no_topic(name)
    if not topic.perm & PERM_READ:
        return Failure(ErrorCode.FORBIDDEN, f"the topic[{name}] peeking message is forbidden")
    return None if ANY_QUEUE <= queue_id < topic.read_queue_nums else _illegal_queue(topic, queue_id, suffix)


def _no_topic(name: str) -> Failure:
    return Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic[{name}] not exist, apply first please!")


def _illegal_queue(topic: TopicConfig, queue_id: int, suffix: str = "") -> Failure:
    return Failure(
        ErrorCode.INVALID_ARGUMENT,
        f"queueId[{queue_id}] is illegal, topic:[{topic.topic_name}] "
        f"topicConfig.readQueueNums:[{topic.read_queue_nums}]{suffix}",
    )
