"""The group service: registers clients, creates consumer groups on first use, and grants queue locks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from broker.access.service import AccessService, weight_of
from broker.consume.clients import ClientTable, ConsumerGroup, Member
from broker.consume.heartbeats import ClientInfo, ConsumerInfo, validate_client_id, validate_heartbeat
from broker.consume.offsets import validate_queue
from broker.consume.pop_waits import PopWaits
from broker.consume.subscribers import Subscribers
from broker.peer_versions import LOCK_FENCES_SINCE, WINDOWS_SINCE
from broker.service import OUTCOME_UNKNOWN, Callback, Caller, ErrorCode, Failure
from broker.settings import BrokerSettings
from broker.shares import Shares, text_bytes, user_of
from broker.sql92.errors import InvalidExpression
from broker.sql92.filters import Filter, filter_of
from broker.state.groups import retry_topic_config
from broker.state.locks import NO_FENCE, Fence, Holder
from broker.state.machine import BrokerState
from broker.state.retry_topics import retry_topics_of
from broker.steps import Steps, by_weight, in_parts
from quorate._limits import (
    CLIENT_ID_CHARS,
    CONNECTION_GROUPS,
    NAME_CHARS,
    OWNER_TOKEN_CHARS,
    QUEUE_LOCKS,
    REQUEST_LOCKS,
    SQL92_CHARS,
    SQL92_SEARCHES,
)
from quorate.access.control import Principal
from quorate.remoting.bodies import SubscriptionGroupConfig
from quorate.remoting.codes import SQL92
from quorate.remoting.message import MessageQueue
from quorate.remoting.names import GROUP_NAME_LIMIT, validate_group, validate_size
from quorate.remoting.pop_info import RETRY, pop_retry_topic
from quorate.runtime.logs import Logger

CREATING_MAX: Final = 1_000
"""Maximum number of consumer groups and retry topics whose auto-creation may be waiting for a commit.

Beyond the limit and the user's share of the reserve, nothing is created, and a later client request tries again.
"""
REJECTED_NAMED_MAX: Final = 32


class Locks(NamedTuple):
    """The result of a lock request."""

    granted: list[MessageQueue]
    problems: list[str]
    """Error messages for an unknown group or unknown queues."""
    since: int
    has_omitted: bool = False
    """Whether the owner has other locks, which a request with a later fence would release."""


_DEPARTURES_MAX: Final = 4 * CONNECTION_GROUPS
"""A paused heartbeat ends after this many departures. No client leaves more groups than it can be in."""
_UNLOCK_BYTES, _UNLOCKING_BYTES_MAX = 1_024, 4 * 1024 * 1024
"""What the release of a departed client's locks keeps, and all of them. They wait among the log's confirmations."""
_NAME_CHARS_MAX: Final = max(NAME_CHARS, CLIENT_ID_CHARS)
Departures = set[tuple[str, str, str]]
"""(client id, role, group) for each group that a client has left while a heartbeat on its connection was paused."""


class GroupService:
    """Registers this node's clients. On the leader, also auto-creates consumer groups and grants queue locks."""

    def __init__(
        self, state: BrokerState, settings: BrokerSettings, pop_waits: PopWaits, access: AccessService, log: Logger
    ) -> None:
        self._state = state
        self._settings = settings
        self._pop_waits = pop_waits
        self._access = access
        self._log = log
        self._creating: set[str] = set()
        self._creators = Shares()
        self._unlocking = Shares()
        self._departures: dict[Caller, dict[int, Departures]] = {}
        self._unnotified: set[str] = set()
        self.clients = ClientTable(state.config.client_expiry_s, self._notify_members, state.tables.cleanup)
        self.subscribers = Subscribers(state, self.clients)
        self.on_rebalance: list[Callable[[Caller, str], None]] = []
        """Callbacks that tell a consumer to rebalance. Each gets the member's connection and the group name."""

    # ------------------------------------------------------------------------------------------- automatic creation

    def find_or_create(self, name: str, principal: Principal | None = None) -> SubscriptionGroupConfig | None:
        """Return a consumer group's settings, auto-creating the group if allowed. None if it cannot be created."""
        found = self._state.groups.committed.get(name)
        if found is not None:
            return found
        config = self._state.groups.find(name)
        if config is not None and self._state.groups.get_pending(name) is None:
            self.create_once(f"group {name}", ("group_put", config), user_of(principal))
        return config

    def ensure(self, name: str, principal: Principal | None = None) -> SubscriptionGroupConfig | None:
        """Return a consumer group's settings, auto-creating the group and its retry topic if allowed.

        Returns None if the group does not exist and cannot be created.
        """
        if validate_group(name) is not None:
            return None
        config = self.find_or_create(name, principal)
        if config is not None and config.retry_queue_nums > 0:
            topic = retry_topic_config(config)
            if self._state.topics.get_pending(topic.topic_name) is None:
                op = "topic_put", self._access.within_width(principal, topic)
                self.create_once(f"topic {topic.topic_name}", op, user_of(principal))
        return config

    def create_once(self, what: str, op: tuple[Any, ...], user: str = "") -> None:
        """Propose the log operation `op`, which auto-creates a consumer group or a topic.

        `what` names the new object, as in "topic orders". Does nothing if that object is already being created, too
        many creations are pending, or this node is not the leader.
        """
        if (
            not self._state.raft.is_ready_leader
            or what in self._creating
            or not self._creators.room(user, CREATING_MAX)
        ):
            return
        self._creating.add(what)
        self._creators.add(user, 1)

        def done(failure: Failure | None) -> None:
            self._creating.discard(what)
            self._creators.add(user, -1)
            if failure is not None:
                self._log.info("automatic creation was not logged", what=what, reason=failure.message)

        self._state.proposer.propose_op(op, done)

    # --------------------------------------------------------------------------------------------------- membership

    def heartbeat(
        self, caller: Caller, client: ClientInfo, consumers: Sequence[ConsumerInfo], producer_groups: Sequence[str]
    ) -> bool | Failure:
        """Register the caller in the given groups. Return whether a consumer group's members or topics changed.

        Consumer groups that do not exist and cannot be created are ignored. If the caller lacks the rights for some
        consumer groups, it is registered in the others, and the result is a failure that names the rejected groups.
        A heartbeat that exceeds a limit changes nothing.
        """
        if (excess := validate_heartbeat(self.clients, caller, client, consumers, producer_groups)) is not None:
            return excess
        rejected: dict[str, Failure] = {}
        deque(self._check_rights(caller, client.client_id, consumers, rejected), maxlen=0)
        result, joined = self._register(caller, client, consumers, producer_groups, rejected)
        deque(self.subscribers.joined(joined, client.client_id), maxlen=0)
        return result

    @contextmanager
    def tracking(self, caller: Caller) -> Iterator[Departures]:
        """Collect the departures on a connection while a heartbeat may pause, because later requests overtake it."""
        left: Departures = set()
        own = self._departures.setdefault(caller, {})
        own[id(left)] = left
        try:
            yield left
        finally:
            del own[id(left)]
            if not own:
                del self._departures[caller]

    def heartbeat_in_steps(
        self,
        caller: Caller,
        client: ClientInfo,
        consumers: Sequence[ConsumerInfo],
        producer_groups: Sequence[str],
        left: Departures,
    ) -> Steps[bool | Failure]:
        """Like `heartbeat`, for any number of groups. It skips those that the client has `left` meanwhile."""
        if (excess := validate_heartbeat(self.clients, caller, client, consumers, producer_groups)) is not None:
            return excess
        results, check = [], partial(self._access.check_consume, caller.principal)

        def weight(consumer: ConsumerInfo) -> int:
            """It may create a group and a retry topic, and replaces or restores the client's former subscriptions."""
            group = self.clients.consumer_group(consumer.group)
            former = 0 if group is None else len(group.reported.get(client.client_id, ()))
            if group is not None and getattr(group.members.get(caller), "client_id", None) != client.client_id:
                former = group.weight_of_change()
            return 16 + sum(1 + len(each.expression) // 128 for each in consumer.subscriptions or ()) + former

        yield from _compile_filters(consumers)
        consumer_parts = in_parts(consumers, weight=weight)
        producer_parts = in_parts(list(dict.fromkeys(producer_groups)))
        for (part, _), (producers, _) in zip_longest(consumer_parts, producer_parts, fillvalue=((), None)):
            yield from (pause := consumer_parts[0][1] or producer_parts[0][1])
            part = [self._without_foreign_retries(each) for each in part] if self._access.is_on else part
            rejected: dict[str, Failure] = {}
            version = None
            while version != self._access.control.version:  # rules may change during a pause
                version = self._access.control.version
                rejected.clear()
                for _ in self._check_rights(caller, client.client_id, part, rejected):
                    pause = [None]
                    yield None
            if caller.is_closed or len(left) > _DEPARTURES_MAX:
                break
            part = [each for each in part if (client.client_id, "consumer", each.group) not in left]
            producers = [name for name in producers if (client.client_id, "producer", name) not in left]
            # Other heartbeats may have reached a limit meanwhile.
            excess = validate_heartbeat(self.clients, caller, client, part, producers) if pause else None
            result, joined = (excess, []) if excess else self._register(caller, client, part, producers, rejected)
            denial = yield from self.subscribers.joined(joined, client.client_id, check)
            results.append(denial or result)
        return next((each for each in results if isinstance(each, Failure)), any(results))

    def _without_foreign_retries(self, consumer: ConsumerInfo) -> ConsumerInfo:
        """Leave out the V1 retry topics to which a Java consumer subscribes by itself, unless they are its group's.

        Otherwise, another user's group with a colliding name would get the whole heartbeat rejected.
        """
        group, tables, wanted = consumer.group, self._state.tables, consumer.subscriptions or ()
        names = {pop_retry_topic(group, each.topic, RETRY): each.topic for each in wanted}
        kept = [
            each
            for each in wanted
            if each.topic not in names or each.topic in retry_topics_of(tables, group, names[each.topic])
        ]
        return consumer if len(kept) == len(wanted) else consumer._replace(subscriptions=kept)

    def _check_rights(
        self, caller: Caller, client_id: str, consumers: Sequence[ConsumerInfo], rejected: dict[str, Failure]
    ) -> Iterator[None]:
        """Add the groups that the caller may not join to `rejected`. Yield where a pause is due."""
        for group, _settings, subscriptions in consumers if self._access.is_on else ():
            named = [each.topic for each in subscriptions or ()]
            filters = (each.expression for each in subscriptions or () if each.expression_type == SQL92)
            if (failure := next(filter(None, map(_too_many_searches, filters)), None)) is not None:
                rejected[group] = failure
                continue
            if subscriptions is None:  # the former ones apply, and their topics may have been created since
                named = list(self.subscribers.unsubscribed(group, client_id))
            for topics, pause in in_parts(named, weight=weight_of):
                if (failure := self._access.check_consume(caller.principal, group, topics)) is not None:
                    rejected[group] = failure
                    break
                yield from pause

    def _register(
        self,
        caller: Caller,
        client: ClientInfo,
        consumers: Sequence[ConsumerInfo],
        producer_groups: Sequence[str],
        rejected: dict[str, Failure],
    ) -> tuple[bool | Failure, list[str]]:
        """Return the heartbeat's result, and the consumer groups in which the client is registered."""
        access = self._access
        if access.is_on:
            consumers = [consumer for consumer in consumers if consumer.group not in rejected]
            if (consumers or producer_groups) and (taken := access.claim_client_id(caller.principal, client.client_id)):
                return taken, []
        clock = self._state.env.clock
        now, wall_ms = clock.monotonic(), clock.wall_ms()
        changed, joined = False, []
        for group, settings, subscriptions in consumers:
            if self.ensure(group, caller.principal) is not None:
                compiled = subscriptions and [each.compiled() for each in subscriptions]
                changed |= self.clients.heartbeat_consumer(caller, *client, group, settings, compiled, now, wall_ms)
                joined.append(group)
        for name in producer_groups:
            self.clients.heartbeat_producer(caller, *client, name, now, wall_ms)
        return _groups_rejected(rejected) if rejected else changed, joined

    def drop_unauthorized(self) -> None:
        """Unregister the consumers and producers whose user has lost a right that the registration needs."""
        clients, access = self.clients, self._access

        def check(row: tuple[ConsumerGroup, Member]) -> None:
            group, member = row
            parts = in_parts(list(group.reported.get(member.client_id, ())), weight=weight_of)
            if any(access.recheck_consume(member.principal, group.name, topics) for topics, _pause in parts):
                clients.unregister(member.conn, member.client_id, "", group.name)

        def check_group(group: ConsumerGroup) -> None:
            members = [(group, member) for member in group.members.values()]
            self._state.steps.for_each(members, check)

        self._state.steps.for_each(list(clients.consumer_groups()), check_group)
        self._state.steps.for_each(clients.connections(), partial(clients.drop_producers, is_valid=access.is_user))

    def unregister(
        self, caller: Caller, client_id: str, producer_group: str, consumer_group: str, fence: Fence = NO_FENCE
    ) -> None:
        """Remove a client from the named groups, and release its locks. Either name may be empty."""
        for left in self._departures.get(caller, {}).values():
            for row in (client_id, "consumer", consumer_group), (client_id, "producer", producer_group):
                if len(left) <= _DEPARTURES_MAX and max(map(len, row)) <= _NAME_CHARS_MAX:
                    left.add(row)
        self.clients.unregister(caller, client_id, producer_group, consumer_group)
        if consumer_group:
            # Otherwise a waiting pop would take messages for a client that is about to exit.
            self._pop_waits.end_of(consumer_group, caller)
            self._unlock_all(caller, consumer_group, client_id, fence)

    def _unlock_all(self, caller: Caller, group: str, client_id: str, fence: Fence) -> None:
        """Release all locks of a client that leaves its consumer group. Has an effect only on the leader.

        The broker cannot rely on the client to unlock its queues. The unlock request may be lost, and RocketMQ's C++
        client can omit a queue from it. If its user has too many requests waiting, the locks are left to expire.
        """
        state, principal, user = self._state, caller.principal, user_of(caller.principal)
        nbytes = _UNLOCK_BYTES + sum(map(text_bytes, (group, client_id, fence.session)))
        if nbytes > self._unlocking.room(user, _UNLOCKING_BYTES_MAX):
            return

        def unlock(problem: object) -> None:
            if problem is None and (queues := state.locks.queues_of(group, client_id)):
                state.steps.start(caller, self._release(group, client_id, queues, fence), end, len(queues))
            else:
                end(None)

        def end(_failure: Failure | None) -> None:
            self._unlocking.add(user, -nbytes)

        self._unlocking.add(user, nbytes)
        # Queue behind the client's earlier lock requests, which wait for leader confirmation.
        state.raft.read_index(lambda problem: unlock(problem) if problem else state.turns.take(principal, unlock))

    def may_notify(self, group: ConsumerGroup) -> bool:
        """Return whether the group's members share its queues, and the settings allow telling them to rebalance."""
        if group.message_model == "BROADCASTING" or not self._settings.notify_consumer_ids_changed:
            return False
        config = self._state.groups.get(group.name)
        return config is None or config.notify_consumer_ids_changed_enable

    def notify(self, member: Caller, group: str) -> None:
        """Tell one member of a consumer group to rebalance."""
        for listener in self.on_rebalance:
            listener(member, group)

    def _notify_members(self, group: ConsumerGroup) -> None:
        """Tell all members to rebalance. Changes that come together share one notification."""
        self._unnotified.add(name := group.name)
        self._state.steps.once(("notify", name), self._notify_in_steps(name), self.clients.shares.user_of(name))

    def _notify_in_steps(self, name: str) -> Steps[None]:
        while name in self._unnotified:
            yield None
            self._unnotified.discard(name)
            if (group := self.clients.consumer_group(name)) is not None and self.may_notify(group):
                yield from self._state.steps.each(list(group.members), partial(self.notify, group=name))

    def compile_filter(self, expression_type: str | None, expression: str) -> Filter | Failure:
        """Compile an SQL92 filter expression. Return a failure if it is invalid or the broker's settings forbid it."""
        failure = self._settings.validate_filter_type(expression_type)
        if failure is not None:
            return failure
        try:
            compiled = filter_of(expression)
        except InvalidExpression as error:
            return Failure(ErrorCode.INVALID_FILTER, str(error))
        return (_too_many_searches(expression) if self._access.is_on else None) or compiled

    # -------------------------------------------------------------------------------------------------- queue locks

    def lock(
        self, caller: Caller, group: str, holder: Holder, queues: Sequence[MessageQueue], fence: Fence = NO_FENCE
    ) -> Steps[Locks | Failure]:
        """Acquire or renew queue locks for ordered consumption. Queues that do not exist are not locked.

        The caller must first confirm that this node is still the leader, because a renewal is not written to the Raft
        log.
        """
        client_id = holder.client_id
        failure = _validate_locks(group, client_id, queues)
        problem = validate_client_id(client_id) or validate_size("the owner", len(holder.owner), OWNER_TOKEN_CHARS)
        problem = problem or validate_size("the lock session", len(fence.session), OWNER_TOKEN_CHARS)
        if failure is None and problem is not None:
            failure = Failure(ErrorCode.INVALID_ARGUMENT, problem)  # an earlier release's longer id may still unlock
        if failure is not None:
            return failure
        locks = Locks([], [], 0)
        if self._state.groups.find(group) is None:
            locks.problems.append(f"Group {group} not exist!")
        owner = (
            (*holder[1:3], *(caller.principal or ())[:2])
            if holder.owner and not self._state.raft.older_members(WINDOWS_SINCE)
            else ()
        )
        if not fence.session or self._state.raft.older_members(LOCK_FENCES_SINCE):
            fence = NO_FENCE

        def lock(wanted: list[MessageQueue], is_last: bool, done: Callback[list[MessageQueue]]) -> None:
            self._state.locks.lock(
                group,
                client_id,
                wanted,
                done,
                *owner,
                fence=fence,
                applied_index=self._state.applied_index,
                is_last_part=is_last,
            )

        term, parts = self._state.term, in_parts(() if locks.problems else queues)
        user = user_of(caller.principal)
        for part, pause in parts:
            yield from pause
            if pause and not (self._state.is_ready_leader and self._state.term == term):
                return OUTCOME_UNKNOWN
            wanted = []
            for queue in part:
                if (problem := validate_queue(self._state, queue.topic, queue.queue_id)) is None:
                    wanted.append(queue)
                else:
                    locks.problems.append(problem)
            admitted = self._state.locks.admitted(group, user, wanted)
            if len(admitted) < len(wanted):
                locks.problems.append(f"this Raft group has its limit of {QUEUE_LOCKS} queue locks: unlock unused ones")
            (shares := self._state.locks.shares).add(user, len(admitted))  # they count before their commit too
            granted = yield partial(lock, admitted, part is parts[-1][0])
            shares.add(user, -len(admitted))
            shares.claim(group, user)
            if isinstance(granted, Failure):
                return OUTCOME_UNKNOWN
            locks.granted.extend(granted)
            locks = locks._replace(since=max(locks.since, self._state.locks.since(group, granted)))
        return locks._replace(has_omitted=self._state.locks.has_expired(holder.owner))

    def unlock(
        self, group: str, client_id: str, queues: Sequence[MessageQueue], fence: Fence = NO_FENCE
    ) -> Steps[Failure | None]:
        """Release the client's own locks on these queues."""
        if (failure := _validate_locks(group, client_id, queues)) is not None:
            return failure
        return (yield from self._release(group, client_id, queues, fence))

    def _release(
        self, group: str, client_id: str, queues: Sequence[MessageQueue], fence: Fence
    ) -> Steps[Failure | None]:
        state, term, began = self._state, self._state.term, self._state.env.clock.monotonic()
        for part, pause in in_parts(queues):
            yield from pause
            if pause:  # the client relies on the locks for which it has asked again meanwhile
                part = [queue for queue in part if not state.locks.is_renewed_since(group, queue, began)]
            if state.term != term or (yield partial(state.locks.unlock, group, client_id, part, fence=fence)):
                return OUTCOME_UNKNOWN
        return None


def group_not_found(name: str) -> Failure:
    """Return the failure for a consumer group that does not exist and is not created automatically."""
    return Failure(
        ErrorCode.GROUP_NOT_FOUND,
        f"consumer group {name} does not exist: create it with `quorate group create {name}`",
    )


def _compile_filters(consumers: Sequence[ConsumerInfo]) -> Steps[None]:
    """Put the consumers' SQL92 filters into the cache, so that registering them costs little."""
    filters = {
        each.expression for one in consumers for each in one.subscriptions or () if each.expression_type == SQL92
    }
    for expression, pause in by_weight(sorted(filters), len, SQL92_CHARS // 8):
        yield from pause
        with suppress(InvalidExpression):
            filter_of(expression)


def _too_many_searches(expression: str) -> Failure | None:
    """A filter's evaluation of one message cannot be interrupted, and each search may take a third of a millisecond."""
    with suppress(InvalidExpression):
        if (count := filter_of(expression).searches) > SQL92_SEARCHES:
            remark = (
                f"The filter has {count} CONTAINS terms, over the limit of {SQL92_SEARCHES} (SQL92_SEARCHES): use IN."
            )
            return Failure(ErrorCode.INVALID_FILTER, remark)
    return None


def _groups_rejected(rejected: dict[str, Failure]) -> Failure:
    names = ", ".join(name[:GROUP_NAME_LIMIT] for name in list(rejected)[:REJECTED_NAMED_MAX])
    reason = next(iter(rejected.values())).message
    return Failure(ErrorCode.FORBIDDEN, f"{reason} These consumer groups were not registered: {names}")


def _validate_locks(group: str, client_id: str, queues: Sequence[MessageQueue]) -> Failure | None:
    problem = validate_group(group) if group and client_id else "consumerGroup and clientId must not be empty"
    if problem is None and len(queues) > REQUEST_LOCKS:
        problem = f"more than {REQUEST_LOCKS} queues in one request"
    return None if problem is None else Failure(ErrorCode.FAILED, problem)
