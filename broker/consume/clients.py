"""Tracks the members of consumer and producer groups, by connection.

The table is built from client heartbeats and is not replicated. Clients send heartbeats to every node they know, so
each node keeps its own table. A member is removed when it disconnects, unregisters, or sends no heartbeat for 120 s.
gRPC clients talk to one node only, so `broker.consume.sessions` enters them into the tables of all nodes.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import filterfalse, islice
from typing import Any, Final

from attrs import Factory, define

from broker.consume.subscriptions import Subscription
from broker.service import Caller
from broker.shares import KeyedShares, text_bytes, user_of
from broker.state.table import Cleanup
from broker.steps import Steps
from quorate.access.control import Principal

SCAN_INTERVAL_S: Final = 10.0
CLIENTS_GONE_MAX: Final = 16
"""Maximum number of former members whose subscriptions a consumer group remembers."""

_MEMBERSHIP: Final = "memberships"
_GROUP_BYTES: Final = 800
_MEMBER_BYTES: Final = 400
_SUBSCRIPTION_BYTES: Final = 300
"""The estimated memory of a consumer group, a membership and a subscription, without their texts."""
_EXPIRED_AT_ONCE: Final = 10_000
_LEFT_AT_ONCE: Final = 20_000
"""How many subscriptions one step removes."""
PRODUCERS_TRIED: Final = 64
"""How many of one user's producers a check-back tries. Any user can join any producer group."""


def bytes_of(subscriptions: Iterable[Subscription]) -> int:
    """Return the estimated memory of subscriptions."""
    return sum(
        _SUBSCRIPTION_BYTES + sum(map(text_bytes, (each.topic, each.expression, each.expression_type)))
        for each in subscriptions
    )


class Session:
    """The `Caller` that represents a gRPC client in the table, whichever node the client is connected to.

    Remoting requests cannot be sent to such a client.
    """

    __slots__ = ("attributes", "client_id", "peer", "principal")

    is_closed = False
    is_forwarded = False

    def __init__(self, client_id: str) -> None:
        self.client_id = client_id
        self.peer = ("", 0)
        self.principal: Principal | None = None
        self.attributes: dict[str, Any] = {}

    @property
    def peer_text(self) -> str:
        return f"{self.peer[0]}:{self.peer[1]}"


@define(eq=False)
class Member:
    """A client's membership in a group, through one connection."""

    conn: Caller
    client_id: str
    language: str
    version: int
    last_seen: float
    """Time of the last heartbeat, in monotonic seconds."""
    last_seen_ms: int
    """Wall time of the last heartbeat, for display."""
    principal: Principal | None
    """The sender of the last heartbeat."""
    is_broadcast: bool = False
    is_pushed: bool = False
    """Whether it is a push consumer, which commits no offset from before a redirect."""
    joined: float = Factory(lambda self: self.last_seen, takes_self=True)
    """Time of the first heartbeat, in monotonic seconds."""

    @property
    def nbytes(self) -> int:
        """The estimated memory of this membership."""
        return _MEMBER_BYTES + text_bytes(self.client_id) + text_bytes(self.language)

    @property
    def is_grpc(self) -> bool:
        return isinstance(self.conn, Session)


@define(eq=False)
class ConsumerGroup:
    """The members of one consumer group and the subscriptions that they share.

    The group subscribes to the topics of all its members. If their filters for one topic differ, the change that
    reaches this node last applies to the whole group. The subscriptions' version numbers cannot be used to order the
    changes, because they are timestamps from different clients' clocks.
    """

    name: str
    consume_type: str
    message_model: str
    consume_from_where: str
    members: dict[Caller, Member] = Factory(dict)
    subscriptions: dict[str, Subscription] = Factory(dict)
    reported: dict[str, dict[str, Subscription]] = Factory(dict)
    """Maps a client id to the subscriptions in its last heartbeat, by topic.

    An entry outlives the connection, so that a client that reconnects does not seem to change its subscriptions.
    """
    nbytes: int = _GROUP_BYTES
    """The estimated memory of the group and of `reported`, without the members."""
    _connections: Counter[str] = Factory(Counter)
    """The number of members with each client id."""
    _subscribers: Counter[str] = Factory(Counter)
    """The number of connected clients that have reported each topic."""

    def client_ids(self) -> list[str]:
        """Return the distinct client ids, in order of arrival."""
        return list(dict.fromkeys(member.client_id for member in self.members.values()))

    def oldest_members(self) -> dict[str, Member]:
        """Return each client's oldest membership, in order of arrival. With a group address, a client may have two."""
        members: dict[str, Member] = {}
        for member in self.members.values():
            members.setdefault(member.client_id, member)
        return members

    def rebalancing_ids(self) -> list[str]:
        """Return the ids of the clients that divide the queues among themselves, which gRPC clients never do."""
        return list(dict.fromkeys(member.client_id for member in self.members.values() if not member.is_grpc))

    def has_subscriber(self, *topics: str) -> bool:
        """Return whether one connected member subscribes to all of the topics."""
        reports = (self.reported.get(member.client_id, ()) for member in self.members.values())
        return any(all(topic in own for topic in topics) for own in reports)

    def pulls(self, topic: str) -> bool:
        """Return whether the members subscribe to the topic, and keep their own offsets while they run."""
        return topic in self.subscriptions and self.consume_type != "CONSUME_POP"

    def count_member(self, client_id: str, sign: int) -> None:
        """Note that a connection of the client has joined (1) or left (-1)."""
        self._connections[client_id] += sign
        if self._connections[client_id] == max(sign, 0):
            self._count_subscriber(self.reported.get(client_id, ()), sign)
        if not self._connections[client_id]:
            del self._connections[client_id]

    def _count_subscriber(self, topics: Iterable[str], sign: int) -> None:
        """Count one subscriber more or less, and drop the topics that lose their last one."""
        for topic in topics:
            self._subscribers[topic] += sign
            if not self._subscribers[topic]:
                del self._subscribers[topic]
                self.subscriptions.pop(topic, None)

    def reported_by(self, conn: Caller, topic: str) -> Subscription | None:
        """Return the subscription to `topic` that the member on `conn` last reported."""
        member = self.members.get(conn)
        return None if member is None else self.reported.get(member.client_id, {}).get(topic)

    def newest_reported(self, topic: str) -> list[Subscription]:
        """Return the members' subscriptions to `topic`, first of the one that has last joined or changed its filter."""
        if topic not in self._subscribers:
            return []
        connected = {member.client_id for member in self.members.values() if not member.is_broadcast}
        return [own[topic] for name, own in reversed(self.reported.items()) if topic in own and name in connected]

    def version_known_of(self, conn: Caller, topic: str) -> int:
        """Return the version of the subscription to `topic` that the client on `conn` last reported.

        If that client has reported none, return the version of the group's subscription.
        """
        return (self.reported_by(conn, topic) or self.subscriptions[topic]).version

    def record(self, client_id: str, subscriptions: list[Subscription]) -> dict[str, Subscription]:
        """Record a connected client's subscriptions, and return its previous ones."""
        before = self.reported.get(client_id, {})
        if client_id not in self.reported and len(self.reported) >= 2 * len(self.members) + CLIENTS_GONE_MAX:
            for name in list(islice(filterfalse(self._connections.__contains__, self.reported), 2)):
                self.nbytes -= text_bytes(name) + bytes_of(self.reported.pop(name).values())
        self.nbytes += 0 if client_id in self.reported else text_bytes(client_id)
        own = {subscription.topic: subscription for subscription in subscriptions}
        if any(topic in before and before[topic].expression != each.expression for topic, each in own.items()):
            del self.reported[client_id]  # see `newest_reported`
        self.reported[client_id] = own
        self._count_subscriber(own.keys() - before.keys(), 1)
        self._count_subscriber(before.keys() - own.keys(), -1)
        self.nbytes += bytes_of(own.values()) - bytes_of(before.values())
        return before

    def weight_of_change(self) -> int:
        """Return how many subscriptions a change of members may visit at most."""
        return self.nbytes // _SUBSCRIPTION_BYTES

    def find(self, client_id: str) -> Member | None:
        """Return the member with this client id, or None. If the client has several connections, the newest wins."""
        found = None
        for member in self.members.values():
            if member.client_id == client_id:
                found = member
        return found


class _Memberships:
    """The groups that one connection has joined, stored on the connection for fast cleanup."""

    __slots__ = ("consumers", "producer_id", "producers", "seen_since")

    def __init__(self) -> None:
        self.seen_since = math.inf
        """No membership has had its last heartbeat before this time."""
        self.consumers: dict[str, None] = {}
        self.producers: dict[str, Member] = {}
        self.producer_id = ""
        """The client id in the connection's latest heartbeat as a producer."""


def _memberships(conn: Caller) -> _Memberships:
    found: _Memberships | None = conn.attributes.get(_MEMBERSHIP)
    if found is None:
        found = conn.attributes[_MEMBERSHIP] = _Memberships()
    return found


class ClientTable:
    """Tracks a node's connected clients, and calls `notify(group)` when a consumer group's members or topics change."""

    def __init__(
        self, expiry_s: float, notify: Callable[[ConsumerGroup], None], cleanup: Cleanup | None = None
    ) -> None:
        self._cleanup = cleanup or Cleanup()
        self._expiry_s = expiry_s
        self._notify = notify
        self._consumers: dict[str, ConsumerGroup] = {}
        self._producers: dict[str, dict[str, dict[Caller, Member]]] = {}
        """By group and user."""
        self._producer_ids: dict[str, dict[Caller, Principal | None]] = {}
        self._connections: dict[Caller, _Memberships] = {}
        """The connections that have a membership."""
        self.shares: KeyedShares[str] = KeyedShares()
        """The estimated memory of the table. The keys are the consumer groups, without their members."""
        self.changes = 0
        """Counts changes of members and subscriptions. When the count changes, cached pulls must be validated again."""

    # --------------------------------------------------------------------------------------------------- reading

    def consumer_group(self, name: str) -> ConsumerGroup | None:
        """Return the consumer group, or None if it has no connected member."""
        return self._consumers.get(name)

    def broadcasts(self, group: str) -> bool:
        connected = self.consumer_group(group)
        return connected is not None and connected.message_model == "BROADCASTING"

    def asks_first(self, group: str) -> bool:
        """Return whether the group has push consumers, which query an offset only to start from it."""
        connected = self.consumer_group(group)
        return (
            connected is not None
            and connected.consume_type == "CONSUME_PASSIVELY"
            and connected.message_model == "CLUSTERING"
        )

    def is_member(self, group: str, caller: Caller) -> bool:
        connected = self.consumer_group(group)
        return connected is not None and caller in connected.members

    def may_consume(self, group: str, caller: Caller) -> bool:
        """Return False if the group has members, and `caller` is known not to be one."""
        return self.consumer_group(group) is None or caller.is_forwarded or self.is_member(group, caller)

    def consumer_groups(self) -> Iterable[ConsumerGroup]:
        return self._consumers.values()

    def connections(self) -> list[Caller]:
        return list(self._connections)

    def producers(self, group: str) -> list[Member]:
        return [member for members in self._producers.get(group, {}).values() for member in members.values()]

    def producers_in_turn(self, group: str) -> Iterator[Member]:
        """Yield some of each user's producers in a group. The next call begins with those that were not yielded."""
        users = self._producers.get(group, {})
        for user, members in list(users.items()):
            for member in list(islice(members.values(), PRODUCERS_TRIED)):
                if member.conn in members:  # the caller may have closed connections
                    users[user], members[member.conn] = users.pop(user), members.pop(member.conn)
                    yield member

    def producer_connections(self, client_id: str) -> Iterable[tuple[Caller, Principal | None]]:
        """Return a remoting producer's connections with their users, first the one with the latest heartbeat."""
        return reversed(self._producer_ids.get(client_id, {}).items())

    def producer_group_names(self) -> list[str]:
        return list(self._producers)

    def groups_of_topic(self, topic: str) -> list[str]:
        """Return the names of the connected consumer groups that subscribe to the topic."""
        return [group.name for group in self._consumers.values() if topic in group.subscriptions]

    @staticmethod
    def groups_of(conn: Caller) -> tuple[Collection[str], Collection[str]]:
        """Return the names of the consumer groups and of the producer groups that a connection has joined."""
        own = _memberships(conn)
        return own.consumers, own.producers

    # ------------------------------------------------------------------------------------------------ heartbeats

    def _renew(self, members: dict[Caller, Member], new: Member) -> None:
        """Add a member, or update the membership that its connection already has."""
        member = members.setdefault(new.conn, new)
        own = self._connections.setdefault(new.conn, _memberships(new.conn))
        own.seen_since = min(own.seen_since, new.last_seen)
        self.shares.add(user_of(member.principal), 0 if member is new else -member.nbytes)
        self.shares.add(user_of(new.principal), new.nbytes)
        member.client_id, member.language, member.version = new.client_id, new.language, new.version
        member.last_seen, member.last_seen_ms, member.principal = new.last_seen, new.last_seen_ms, new.principal
        member.is_broadcast, member.is_pushed = new.is_broadcast, new.is_pushed

    def heartbeat_consumer(
        self,
        conn: Caller,
        client_id: str,
        language: str,
        version: int,
        group_name: str,
        settings: tuple[str, str, str],
        subscriptions: list[Subscription] | None,
        now: float,
        wall_ms: int,
    ) -> bool:
        """Register a member of a consumer group from its heartbeat.

        If the group's members or subscribed topics change as a result, notify the members and return True. `settings`
        is RocketMQ's (ConsumeType, MessageModel, ConsumeFromWhere). If `subscriptions` is None, as in a V2 heartbeat
        that omits them, the previous subscriptions are kept.
        """
        group = self._consumers.get(group_name)
        if group is None:
            group = self._consumers[group_name] = ConsumerGroup(group_name, *settings)
        member = group.members.get(conn)
        changed = member is None or member.client_id != client_id
        if changed:
            group.count_member(client_id, 1)
            if member is not None:
                group.count_member(member.client_id, -1)
        _memberships(conn).consumers[group_name] = None
        kind = settings[1] == "BROADCASTING", settings[0] != "CONSUME_ACTIVELY"
        self._renew(group.members, Member(conn, client_id, language, version, now, wall_ms, conn.principal, *kind))
        reported = group.reported.get(client_id)
        affects_pulls = changed or settings != (group.consume_type, group.message_model, group.consume_from_where)
        group.consume_type, group.message_model, group.consume_from_where = settings
        if subscriptions is None and changed and reported:
            subscriptions = list(reported.values())  # its topics left the group with its last connection
        if subscriptions is not None:
            changed |= self._replace_subscriptions(group, client_id, subscriptions)
            affects_pulls |= changed or reported != group.reported[client_id]
        self.shares.count(group_name, group.nbytes - self.shares.by_key.get(group_name, 0))
        self.shares.claim(group_name, user_of(conn.principal))
        self.changes += affects_pulls
        if changed:
            self._notify(group)
        return changed

    @staticmethod
    def _replace_subscriptions(group: ConsumerGroup, client_id: str, subscriptions: list[Subscription]) -> bool:
        table = group.subscriptions
        count, reported = len(table), group.record(client_id, subscriptions)
        changed = len(table) < count
        for subscription in subscriptions:
            topic = subscription.topic
            old, before = table.get(topic), reported.get(topic)
            if old is None:
                changed = True
                table[topic] = subscription
                continue
            # A client that repeats its subscription does not undo another client's later change.
            wanted = old if before is not None and before.is_like(subscription) else subscription
            version = max(old.version, subscription.version)
            if wanted is not old or version != old.version:
                table[topic] = wanted.in_place_of(old, version)
        return changed

    def heartbeat_producer(
        self, conn: Caller, client_id: str, language: str, version: int, group_name: str, now: float, wall_ms: int
    ) -> None:
        """Register a member of a producer group."""
        own, user = _memberships(conn), user_of(conn.principal)
        if (old := own.producers.get(group_name)) is not None and user_of(old.principal) != user:
            self._leave_producers(own, group_name, conn)
        if not isinstance(conn, Session):
            self._forget_producer_id(own, conn)
            own.producer_id = client_id
            self._producer_ids.setdefault(client_id, {})[conn] = conn.principal
        members = self._producers.setdefault(group_name, {}).setdefault(user, {})
        self._renew(members, Member(conn, client_id, language, version, now, wall_ms, conn.principal))
        own.producers[group_name] = members[conn]

    # -------------------------------------------------------------------------------------------------- leaving

    def unregister(self, conn: Caller, client_id: str, producer_group: str, consumer_group: str) -> None:
        """Remove this connection's client from the named groups."""
        own = _memberships(conn)
        if producer_group and (member := own.producers.get(producer_group)) and member.client_id == client_id:
            self._leave_producers(own, producer_group, conn)
        if consumer_group and consumer_group in own.consumers:
            member = self._consumers[consumer_group].members.get(conn)
            if member is not None and member.client_id == client_id:
                self._leave_consumers(own, consumer_group, conn)

    def disconnected(self, conn: Caller) -> None:
        """Remove a closed connection from all groups."""
        deque(self.disconnected_in_steps(conn), maxlen=0)

    def disconnected_in_steps(self, conn: Caller) -> Steps[None]:
        """Like `disconnected`, for a connection that may have any number of subscriptions."""
        own: _Memberships | None = conn.attributes.get(_MEMBERSHIP)
        if own is None:
            return
        for name in list(own.producers):
            self._leave_producers(own, name, conn)
        weight = 0
        for name in list(own.consumers):
            if weight >= _LEFT_AT_ONCE:
                weight = 0
                yield None
            if name in own.consumers:
                weight += self._consumers[name].weight_of_change()
                self._leave_consumers(own, name, conn)

    def drop_producers(self, conn: Caller, is_valid: Callable[[Principal | None], bool]) -> None:
        """Remove a connection from the producer groups that it has joined with a principal that is no longer valid."""
        own = _memberships(conn)
        for name in [name for name, member in own.producers.items() if not is_valid(member.principal)]:
            self._leave_producers(own, name, conn)

    def expire(self, now: float) -> list[Caller]:
        """Remove the members whose heartbeats have timed out. Return their connections, which the caller must close.

        If very many are due, the next call continues.
        """
        limit, examined, weight, silent = now - self._expiry_s, 0, 0, []
        for conn, own in [row for row in self._connections.items() if row[1].seen_since < limit]:
            if examined >= _EXPIRED_AT_ONCE:
                break
            rows = [(member.last_seen, self._leave_producers, name) for name, member in own.producers.items()]
            rows += [
                (self._consumers[name].members[conn].last_seen, self._leave_consumers, name) for name in own.consumers
            ]
            examined += len(rows)
            own.seen_since = min((row[0] for row in rows if row[0] >= limit), default=now)
            expired, is_closing = [row for row in rows if row[0] < limit], not isinstance(conn, Session)
            if expired and is_closing:
                silent.append(conn)
                weight += sum(self._consumers[name].weight_of_change() for name in own.consumers)
                if weight > _LEFT_AT_ONCE:
                    continue  # it leaves its groups in steps once it is closed
            for _seen, leave, name in expired:
                leave(own, name, conn)
        return silent

    def _forget_if_idle(self, own: _Memberships, conn: Caller) -> None:
        if not (own.consumers or own.producers):
            del self._connections[conn]

    def _forget_producer_id(self, own: _Memberships, conn: Caller) -> None:
        connections = self._producer_ids.get(own.producer_id, {})
        connections.pop(conn, None)
        if not connections:
            self._producer_ids.pop(own.producer_id, None)

    def _leave_producers(self, own: _Memberships, name: str, conn: Caller) -> None:
        member = own.producers.pop(name)
        if not own.producers:
            self._forget_producer_id(own, conn)
        self._forget_if_idle(own, conn)
        users, user = self._producers[name], user_of(member.principal)
        self.shares.add(user, -member.nbytes)
        del users[user][conn]
        if not users[user]:
            del users[user]
        if not users:
            del self._producers[name]

    def _leave_consumers(self, own: _Memberships, name: str, conn: Caller) -> None:
        del own.consumers[name]
        self._forget_if_idle(own, conn)
        self.changes += 1
        group = self._consumers[name]
        member = group.members.pop(conn)
        self.shares.add(user_of(member.principal), -member.nbytes)
        if group.members:
            group.count_member(member.client_id, -1)
            self._notify(group)
        else:
            self.shares.count(name, -self._consumers.pop(name).nbytes)
            if group.weight_of_change() > _LEFT_AT_ONCE:
                reports, group.reported = list(group.reported.values()), {}
                self._cleanup.free(reports, 1)
