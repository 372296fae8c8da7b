"""The access service: translates broker operations into the rights that they need, for every protocol.

Each `check` method returns the `Failure` with which to reject the request, or None if the request may be served. A
missing right is written to the audit log. In audit mode the result is still None, and with access control off nothing
is checked.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import replace

from broker.access.catalog import Catalog, OfRetries, new_subscriptions
from broker.access.catalog import Right as Right
from broker.access.topic_sizes import QueueCount, TopicSizes
from broker.service import ErrorCode, Failure, ignore_result
from broker.state.retry_topics import may_hold_pull_retries, pop_readers_of
from broker.state.task_readers import CREDIT_BYTES, Filters
from broker.state.topics import HALF_TOPIC
from broker.steps import PART_ROWS
from broker.storage.records import UNIT_RANGE, Record, find_property
from quorate._limits import NAME_CHARS, REQUEST_RIGHTS
from quorate.access.config import AccessMode
from quorate.access.control import AccessControl, Principal
from quorate.access.model import Action, Kind
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import (
    CHECK_MAX_TIME_TOPIC,
    RETRY_TOPIC_PREFIX,
    SCHEDULE_TOPIC,
    SYSTEM_TOPIC_TEMPLATE,
    TIMER_TOPIC,
    TRACE_TOPIC,
)

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from broker.state.table import ConfigTable


class _Implied(NamedTuple):
    """A `Right` that needs no Allow rule, but that a Deny rule can withdraw."""

    any_of: Action
    kind: Kind
    name: str


_TRACING: Final = _Implied(Action.PUB, Kind.TOPIC, TRACE_TOPIC)
READ: Final = Action.SUB | Action.GET
INSPECT: Final = Action.PUB | Action.SUB | Action.GET
"""The actions that allow a user to see a topic's offsets and configuration."""
CLIENT_IDS_MAX: Final = 200_000
CLIENT_IDS_PER_USER_MAX: Final = 50_000
CLIENT_ID_LENGTH: Final = 256
"""Client ids that begin with the same characters, up to this length, count as one id."""
USE_UNQUEUED: Final = "use a message that is in no queue"

_NOBODY: Final = Principal("", "")
WAITING_TOPICS: Final = frozenset({SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC, CHECK_MAX_TIME_TOPIC})
"""The system topics that hold messages of other topics. Only in these is REAL_TOPIC set by the broker."""
_READING_ALL_TOPICS: Final = frozenset(
    (any_of, Kind.TOPIC, name) for any_of in (Action.SUB, READ) for name in WAITING_TOPICS
)
"""The rights that a prefix rule does not grant, because they would bypass a rule that denies one topic."""


def weight_of(topic: str) -> int:
    """Return what a topic counts towards `REQUEST_RIGHTS`. A retry topic's name may be split in many ways."""
    return 8 + len(topic) // 4 if topic.startswith(RETRY_TOPIC_PREFIX) else 1


class AccessService:
    """Decides whether a principal may send, consume or administer. A principal of None has no rights."""

    def __init__(self, control: AccessControl, state: BrokerState) -> None:
        self.control = control
        self.is_on = control.is_on
        self.is_enforcing = control.mode is AccessMode.ENFORCE
        self._state = state
        self._catalog = Catalog(state)
        self._sizes = TopicSizes(state)
        self._queue_count = QueueCount(state)
        self._owners: OrderedDict[int, tuple[str, float]] = OrderedDict()
        """By `client_key`, a client's user and the monotonic time at which that claim expires, oldest first."""
        self._owned: Counter[str] = Counter()

    # --------------------------------------------------------------------------------------------------- principals

    def is_user(self, principal: Principal | None) -> bool:
        """Return whether the principal's user exists, is active, and still has the key that the principal signed
        with."""
        return principal is not None and self.control.revocation(principal) is None

    def check_user(self, principal: Principal | None) -> Failure | None:
        """Check only that the principal is an active user, whatever rights that user has."""
        principal = principal or _NOBODY
        reason = self.control.revocation(principal) if self.is_on else None
        return None if reason is None else self._reject(principal, reason)

    def check_super(self, principal: Principal | None, what: str, *, also_in_audit: bool = False) -> Failure | None:
        """Check that the principal is an administrator. The error message says "has no permission to <what>"."""
        return _failure(self.control.check_super(principal or _NOBODY, what, also_in_audit=also_in_audit))

    def _reject(self, principal: Principal, reason: str, action: Action | str = "") -> Failure | None:
        if not self.is_enforcing and not principal.user:
            return None  # audit mode has already recorded the missing signature
        return _failure(self.control.reject(principal, reason, action=action))

    # ------------------------------------------------------------------------------------------------------- rights

    def check(self, principal: Principal | None, rights: Iterable[Right]) -> Failure | None:
        """Check that the principal has all of the rights, and room for what it may create with them."""
        if not self.is_on:
            return None
        principal = principal or _NOBODY
        granted: list[Right] = []
        if (denial := self._denial(principal, rights, granted.append)) is not None:
            return self._reject(principal, *denial)
        if not (len(granted) > 1 or self._catalog.is_full()) or self.control.is_super(principal):
            return None
        excess = self._excess(principal.user, granted)
        return None if excess is None else self._reject(principal, excess)

    def _excess(self, user: str, rights: Sequence[Right]) -> str | None:
        if not (new := new_subscriptions(self._state, rights)) and not self._catalog.is_full():
            return None
        return self._catalog.denial(user, rights, new) or self._sizes.denial(user, new)

    def may_learn(self, group: str, topic: str) -> bool:
        """Return whether a subscription from another Raft group fits. Its user is unknown, so it gets no reserve."""
        if not self.is_enforcing or self._state.offsets.row_of(group, topic):
            return True
        return self._excess("", [(Action.SUB, Kind.GROUP, group), (Action.SUB, Kind.TOPIC, topic)]) is None

    def _check_room(self, principal: Principal | None, denial: Callable[[str], str | None]) -> Failure | None:
        """Reject a request for which `denial(user)` finds no room, unless it is an administrator's."""
        principal = principal or _NOBODY
        if not self.is_on or self.control.is_super(principal) or (excess := denial(principal.user)) is None:
            return None
        return self._reject(principal, excess)

    def check_width(
        self, principal: Principal | None, topic: str, queues: int, *, is_now: bool = False
    ) -> Failure | None:
        """Check that the principal may give a topic this many queues, in view of its groups and of other topics."""

        def denial(user: str) -> str | None:
            excess = self._sizes.widening_denial(user, topic, queues)
            excess = excess or self._queue_count.denial(user, topic, queues, self._catalog.used_queues(), is_now=is_now)
            return excess or self._catalog.widening_denial(user, topic, queues)

        return self._check_room(principal, denial)

    def within_width(self, principal: Principal | None, config: TopicConfig) -> TopicConfig:
        """Return the configuration of a missing retry topic, with one queue if the principal has no room for more."""
        name, queues = config.topic_name, config.write_queue_nums
        is_checked = queues > 1 and self._state.topics.get_pending(name) is None
        if not is_checked or self.check_width(principal, name, queues, is_now=True) is None:
            return config
        return replace(config, read_queue_nums=1, write_queue_nums=1)

    def check_change(self, principal: Principal | None, topic: str) -> Failure | None:
        """Check that a topic is small enough for the principal to change, purge or delete it."""
        return self._check_room(principal, lambda user: self._sizes.change_denial(user, topic))

    def check_growth(
        self, principal: Principal | None, table: ConfigTable[Any], name: str, config: object
    ) -> Failure | None:
        """Check that the principal has room for a new configuration of a topic or a group."""
        return self._check_room(principal, lambda user: self._catalog.growth_denial(user, table, name, config))

    def check_filter(self, principal: Principal | None, group: str, topic: str, filters: Filters) -> Failure | None:
        """Check that the principal has room for a group's new filters in a work queue, which are stored."""
        if not (self.is_on and self._catalog.is_full()):
            return None
        return self._check_room(principal, lambda user: self._catalog.filter_denial(user, group, topic, filters))

    def check_credit(
        self, principal: Principal | None, group: str, topic: str, nbytes: int, part: Hashable = None
    ) -> Failure | None:
        """Check that the principal has room for a record of how a group has passed a part of a work queue."""
        return self._check_room(principal, lambda user: self._catalog.credit_denial(user, group, topic, nbytes, part))

    def check_moves(self, principal: Principal | None, group: str, topics: Iterable[str]) -> Failure | None:
        """Like `check_credit`, for a move of a group's offsets in all queues of these topics."""
        queues = filter(self._state.holds.is_work_queue, topics)
        sizes = ((topic, CREDIT_BYTES * self._state.topics.width_of(topic)) for topic in queues)
        return next(filter(None, (self.check_credit(principal, group, *each) for each in sizes)), None)

    def check_unnamed(self, principal: Principal | None, rights: Iterable[Right], what: str) -> Failure | None:
        """Check rights on resources that the request has not named. Only the audit log names them."""
        if self.check(principal, rights) is None:
            return None
        user, host = (principal or _NOBODY)[:2]
        return _failure(f"User:{user} has no permission to {what} from {host}; the audit log has details.")

    def allows(self, principal: Principal | None, rights: Iterable[Right]) -> bool:
        """Return whether the principal has all of the rights. This logs nothing, and works the same in audit mode."""
        return self._denial(principal or _NOBODY, rights) is None

    def _denial(
        self, principal: Principal, rights: Iterable[Right], on_granted: Callable[[Right], None] = ignore_result
    ) -> tuple[str, Action] | None:
        """Return an error message and the actions for the first of the rights that the principal lacks."""
        weight = 0
        for right in rights:
            if len(right[2]) > NAME_CHARS:  # a granted name may be kept before its request is validated
                return (
                    f"User:{principal.user} has used a name that is over the limit of {NAME_CHARS} characters.",
                    right[0],
                )
            if isinstance(right, _Implied):
                weight += weight_of(right.name)
                reason = self.control.explicit_denial(principal, right.any_of, right.name)
            else:
                weight += 1
                reason = self.control.denial(principal, *right)
            if weight > REQUEST_RIGHTS:
                if self.control.is_super(principal):
                    return None
                reason = f"User:{principal.user} has named over {REQUEST_RIGHTS} topics and groups: name fewer at once."
            if reason is None and right in _READING_ALL_TOPICS:
                reason = self._prefix_denial(principal, right)
            if reason is not None:
                return reason, right[0]
            on_granted(right)
        return None

    def _prefix_denial(self, principal: Principal, right: Right) -> str | None:
        """Return an error message if only a prefix rule grants `right`, and otherwise None. Administrators are
        exempt."""
        any_of, kind, name = right
        user = self.control.user(principal.user)
        rules = [] if user is None else [user.deciding_rule(one, kind, name, principal.host) for one in any_of]
        if self.control.is_super(principal) or any(r and r.is_allowed and not r.resource.is_prefix for r in rules):
            return None
        return f"User:{principal.user} needs a rule for exactly Topic:{name}, which holds other topics' messages."

    def topic_rights(self, any_of: Action, topic: str, group: str = "") -> Iterator[Right]:
        """Yield the rights needed for an action on a topic. `group` is the requester's consumer group, if any.

        A retry topic needs rights on the group that owns it. If several groups share the topic because their names
        collide (see `broker.state.retry_topics`), it needs rights on all of them.
        """
        if not topic.startswith(RETRY_TOPIC_PREFIX):
            yield any_of, Kind.TOPIC, topic
            return
        yield _Implied(any_of, Kind.TOPIC, topic)
        if Action.PUB in any_of:
            any_of = any_of & ~Action.PUB | Action.SUB
        owner, plus, origin = topic.removeprefix(RETRY_TOPIC_PREFIX).partition("+")
        if plus:
            yield OfRetries(any_of, Kind.GROUP, owner)
            yield OfRetries(any_of, Kind.TOPIC, origin)
            return
        if group and owner.startswith(f"{group}_") and not may_hold_pull_retries(self._state.tables, group, topic):
            yield OfRetries(any_of, Kind.GROUP, group)
            yield OfRetries(any_of, Kind.TOPIC, owner[len(group) + 1 :])
        else:
            yield OfRetries(any_of, Kind.GROUP, owner)
        for reader in pop_readers_of(self._state.tables, topic):
            yield OfRetries(any_of, Kind.GROUP, reader)

    def group_rights(self, any_of: Action, group: str, topics: Iterable[str] = ()) -> Iterator[Right]:
        """Yield the rights needed for an action on a consumer group and on each of the topics."""
        yield any_of, Kind.GROUP, group
        for topic in topics:
            yield from self.topic_rights(any_of, topic, group)

    def check_cluster(self, principal: Principal | None, action: Action) -> Failure | None:
        return self.check(principal, [(action, Kind.CLUSTER, self._state.config.cluster)])

    # ---------------------------------------------------------------------------------------- sending and consuming

    def check_send(self, principal: Principal | None, topic: str, template: str = "") -> Failure | None:
        """Check that the principal may send to `topic`.

        `template` is the topic whose configuration is copied if this send creates `topic`.
        """
        if topic == TRACE_TOPIC:
            return self.check_user(principal) or self.check(principal, [_TRACING])
        return self.check(principal, self._send_rights(topic, template))

    def check_sends(self, principal: Principal | None, topics: Iterable[str]) -> Failure | None:
        """Like `check_send` for each of the topics, once the principal is known to be an active user."""
        rights = ([_TRACING] if topic == TRACE_TOPIC else self._send_rights(topic, "") for topic in topics)
        return self.check(principal, chain.from_iterable(rights))

    def _send_rights(self, topic: str, template: str) -> Iterator[Right]:
        state = self._state
        yield from self.topic_rights(Action.PUB, topic)
        if template != SYSTEM_TOPIC_TEMPLATE and state.topics.get(topic) is None and state.topics.get(template):
            yield from self.topic_rights(INSPECT, template)

    def check_reply(self, principal: Principal | None, topic: str) -> Failure | None:
        """Check that the principal may send a reply message (request-reply messaging) to `topic`.

        This also needs the right to send to `<cluster>_REPLY_TOPIC`, because a reply can reach any client regardless of
        its topic.
        """
        names = f"{self._state.config.cluster}_REPLY_TOPIC", topic
        return self.check(principal, (right for name in names for right in self._send_rights(name, "")))

    def check_consume(self, principal: Principal | None, group: str, topics: Iterable[str] = ()) -> Failure | None:
        """Check that the principal may consume each of the topics as a member of `group`."""
        return self.check(principal, self.group_rights(Action.SUB, group, topics))

    def check_consumer(self, principal: Principal | None) -> Failure | None:
        """Check that a rule allows the principal to consume in some group."""
        principal = principal or _NOBODY
        user = self.control.user(principal.user)
        rules = [rule for rule in (user.rules if user else ()) if rule.is_allowed and rule.actions & Action.SUB]
        if self.control.is_super(principal) or any(rule.resource.kind in (Kind.GROUP, None) for rule in rules):
            return None
        return self._reject(principal, f"User:{principal.user} has no permission to consume in any group.")

    def may_send(self, principal: Principal | None, topic: str) -> bool:
        """Return whether the principal may send to an existing topic. This logs nothing."""
        return self.allows(principal, self.topic_rights(Action.PUB, topic))

    def can_cache_send(self, principal: Principal, topic: str) -> bool:
        """Return whether the principal may send to an existing topic, and that permission may be cached.

        A cached permission is valid until `AccessControl.version` changes.
        """
        if topic.startswith(RETRY_TOPIC_PREFIX) or not self.is_user(principal):
            return False
        return self.allows(principal, [_TRACING] if topic == TRACE_TOPIC else self.topic_rights(Action.PUB, topic))

    def can_cache_consume(self, principal: Principal, group: str, topic: str) -> bool:
        """Return whether the principal may consume `topic` as a member of `group`, and that permission may be cached.

        A cached permission is valid until `AccessControl.version` changes.
        """
        # The rights on a retry topic also depend on the groups and offsets that exist.
        is_stable = not topic.startswith(RETRY_TOPIC_PREFIX)
        return is_stable and self.allows(principal, self.group_rights(Action.SUB, group, [topic]))

    def recheck_consume(self, principal: Principal | None, group: str, topics: Iterable[str]) -> Failure | None:
        """Repeat `check_consume` for a request that has waited, such as a long poll.

        If denials are only logged and not enforced (audit mode), this does nothing, so that none is logged twice.
        """
        return self.check_consume(principal, group, topics) if self.is_enforcing else None

    def check_offset(self, principal: Principal | None, action: Action, group: str, topic: str) -> Failure | None:
        """Check that the principal may read (GET) or write (UPDATE) a group's offset.

        The right to consume `topic` as a member of `group` is also enough.
        """
        if self.is_on and self.allows(principal, self.group_rights(action, group, [topic])):
            return self.check(principal, self.group_rights(action, group, [topic]))
        return self.check_consume(principal, group, [topic])

    def check_stored(
        self, principal: Principal | None, any_of: Action, message: Record, group: str = ""
    ) -> Failure | None:
        """Check that the principal may perform an action on a stored message's topic.

        For a delayed message or a half message, the destination topic is checked.
        """
        if not self.is_on:
            return None
        topic = message.topic.decode(errors="replace")
        unit = self._state.queues.units(topic, message.queue_id, message.queue_offset, 1)
        if not unit or UNIT_RANGE.unpack_from(unit)[0] != message.physical_offset:
            return self.check_super(principal, USE_UNQUEUED)
        if topic in WAITING_TOPICS:
            topic = real_topic(message)
        return self.check_unnamed(principal, self.topic_rights(any_of, topic, group), "access this message")

    def may_read(self, principal: Principal | None, message: Record) -> bool:
        """Return whether a search over many topics may show a message to the principal. This logs nothing."""
        return self.may_read_topic(principal, destination_topic(message))

    def may_read_topic(self, principal: Principal | None, topic: str, group: str = "") -> bool:
        """Return whether a report may show the principal any part of a topic's messages. This logs nothing."""
        return not self.is_enforcing or self.allows(principal, self.topic_rights(READ, topic, group))

    def candidates_to_read(self, principal: Principal | None) -> Iterator[str]:
        """Yield at least each topic that the principal may read, without visiting those of other users."""
        user, topics = self.control.user((principal or _NOBODY).user), self._state.topics
        if user is None or user.is_super or not self.is_enforcing:
            yield from self._state.queues.topics()
            return
        for resource in {rule.resource: None for rule in user.rules if rule.is_allowed and rule.actions & READ}:
            if resource.kind in (Kind.TOPIC, None):
                yield from topics.starting_with(resource.name) if resource.is_prefix else [resource.name]
            if resource.kind in (Kind.GROUP, None):
                yield (name := RETRY_TOPIC_PREFIX + resource.name)
                yield from topics.starting_with(name if resource.is_prefix else f"{name}+")

    def may_receive_check_back(self, principal: Principal | None, half: Record) -> bool:
        """Return whether the principal may receive a transaction check-back, which reveals the half message `half`."""
        return self.may_send(principal, real_topic(half))

    # --------------------------------------------------------------------------------------------------- client ids

    def claim_client_id(self, principal: Principal | None, client_id: str) -> Failure | None:
        """Reserve a client id for the principal's user. Fail if another user has reserved it.

        This protects a client's reply messages and queue locks, which are tied to its id. The reservation is local to
        this node, and expires unless it is renewed within `config.client_expiry_s` seconds.
        """
        if principal is None or not principal.user:
            return None
        now = self._state.env.clock.monotonic()
        owners, key = self._owners, client_key(name := client_id[:CLIENT_ID_LENGTH])
        if self._is_taken(principal, key):
            return self._reject(principal, f"User:{principal.user} cannot use the client id {name} of another user.")
        if key in owners:
            self._release(key)
        for _ in range(min(len(owners), PART_ROWS)):
            if len(owners) < CLIENT_IDS_MAX and owners[next(iter(owners))][1] > now:
                break
            self._release(next(iter(owners)))
        if self._owned[principal.user] >= CLIENT_IDS_PER_USER_MAX:
            return self._reject(principal, f"User:{principal.user} uses too many client ids.")
        owners[key] = principal.user, now + self._state.config.client_expiry_s
        self._owned[principal.user] += 1
        return None

    def may_receive_reply(self, principal: Principal | None, client_id: str) -> bool:
        """Return whether the principal may receive a reply message (request-reply messaging) sent to `client_id`."""
        if not self.is_enforcing:
            return True
        key = client_key(client_id[:CLIENT_ID_LENGTH])
        return self.is_user(principal) and not self._is_taken(principal or _NOBODY, key)

    def _is_taken(self, principal: Principal, key: int) -> bool:
        user, until = self._owners.get(key, (principal.user, 0.0))
        return (
            user != principal.user and until > self._state.env.clock.monotonic() and self.is_user(Principal(user, ""))
        )

    def _release(self, key: int) -> None:
        user, _until = self._owners.pop(key)
        self._owned[user] -= 1
        if not self._owned[user]:
            del self._owned[user]


def real_topic(waiting: Record) -> str:
    """Return the topic to which a delayed message or a half message will be delivered."""
    return (find_property(waiting.properties, b"REAL_TOPIC\x01") or waiting.topic).decode(errors="replace")


def client_key(client_id: str) -> int:
    """Return what a table keeps in place of a client id, which may be long. It differs between processes."""
    return hash(client_id)


def destination_topic(message: Record) -> str:
    """Return the topic that a message is in or, if a system topic holds it, the topic that it is on its way to."""
    topic = message.topic.decode(errors="replace")
    return real_topic(message) if topic in WAITING_TOPICS else topic


def _failure(reason: str | None) -> Failure | None:
    return None if reason is None else Failure(ErrorCode.FORBIDDEN, reason)
