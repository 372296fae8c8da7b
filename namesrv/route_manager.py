"""The routing tables of a name server (topic queues, Raft groups, clusters, live brokers). Does no I/O.

Registration follows RocketMQ's rules, plus three for Raft groups:

- A leader's registration is ignored if a higher term has been seen. Terms are compared only within one group UUID.
- A Raft group is rejected if another live Raft group has the same broker name.
- A registration may be incremental, carrying only the topics that changed since the previous one, or one part
  of a large table.

Apache's brokers send no term, UUID or increment, so only RocketMQ's rules apply to them. Times are monotonic seconds. A
connection is any object, compared by identity.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import count, takewhile

from attrs import asdict, define, field, frozen

from quorate._limits import NAME_CHARS, REGISTERED_BROKERS
from quorate.remoting.bodies import BrokerData, BrokerMemberGroup, ClusterInfo, DataVersion, QueueData, TopicConfig
from quorate.remoting.bodies import TopicRouteData as Route
from quorate.remoting.codes import MASTER_ID, PERM_READ_WRITE, PERM_WRITE, TOPIC_UNIT, TOPIC_UNIT_SUBSCRIPTION
from quorate.remoting.names import validate_size
from quorate.remoting.paging import SortedNames

EXPIRY_S = 120.0
_TERMS_KEPT = 1_000
DOWN_MEMBER_S = 3_600.0
"""How long after its last heartbeat a broker still counts as a member of its Raft group that is down."""
_DOWN_MEMBERS_KEPT = 4
_DOWN_GROUPS_KEPT = 64


@frozen
class Registration:
    """A decoded REGISTER_BROKER request."""

    cluster: str
    broker_name: str
    broker_id: int
    address: str
    connection: object
    topics: Mapping[str, TopicConfig]
    data_version: DataVersion
    ha_server_address: str = ""
    expiry_s: float = EXPIRY_S
    enable_acting_master: bool = False
    zone_name: str | None = None
    raft_term: int | None = None
    raft_group: str | None = None
    """The UUID of the broker's Raft group, in hex."""
    group_address: str | None = None
    """The address of the load balancer in front of the broker's Raft group, if it has one."""
    topics_version: str | None = None
    """Version of the broker's whole topic table, if the broker sends one."""
    topics_since: str | None = None
    """Set if this registration is incremental: `topics` and `topics_gone` then list only the changes since this version
    of the broker's topic table."""
    topics_gone: Collection[str] = ()
    topics_after: str = ""
    """If the topic table comes in parts: the `topics_until` of the previous part."""
    topics_until: str | None = None
    """Set if another part follows: the name up to which `topics` is complete."""

    @property
    def is_leader(self) -> bool:
        return self.broker_id == MASTER_ID


@frozen
class Registered:
    """Result of an accepted registration. For a follower it carries the leader's addresses."""

    master_address: str | None = None
    ha_server_address: str | None = None
    topics_version: str = ""
    """Version of the group's topic table that the name server now holds, or "" if unknown."""


@frozen
class DeltaMismatch:
    """Result of an incremental registration that was not applied because its base version is missing.

    An incremental registration lists only the topics that changed since a base version of the broker's topic table.
    """

    topics_version: str


@frozen
class Ignored:
    """Result of a registration that was ignored as outdated, for example because it comes from an old Raft term."""

    reason: str


@frozen
class Rejected:
    """Result of an invalid registration, such as one that uses another Raft group's broker name.

    The broker's operator has to fix the cause.
    """

    reason: str


@define(eq=False)
class LiveBroker:
    """A registered broker process that has neither expired nor lost its connection."""

    cluster: str
    broker_name: str
    broker_id: int
    address: str
    connection: object
    last_seen: float
    expiry_s: float
    data_version: DataVersion
    ha_server_address: str
    raft_term: int | None
    raft_group: str | None
    group_address: str | None = None


@define
class _Group:
    """The brokers that are registered under one broker name."""

    cluster: str
    addresses: dict[int, str] = field(factory=dict)
    enable_acting_master: bool = False
    zone_name: str | None = None
    topics_version: DataVersion | None = None
    """The version of the topic table that was last accepted from this group."""
    held_version: str = ""
    """The last accepted `Registration.topics_version`, or "" if the broker sent none."""
    next_part: str | None = None
    """The name after which the next part of the topic table must begin, if one is expected."""
    is_edited: bool = False
    """Whether an operator has edited this group's routes on this name server. If so, the broker must register all of
    its topics again."""
    down: dict[str, float] = field(factory=dict)
    """Maps the address of each member that was removed to the time of its last heartbeat, oldest first."""

    def note_down(self, live: LiveBroker) -> None:
        """Remember a broker that has left the routes."""
        self.down[live.address] = live.last_seen
        if len(self.down) > _DOWN_MEMBERS_KEPT:
            del self.down[next(iter(self.down))]


class RouteManager:
    """Tracks the routes of all live brokers. Synchronous and not thread-safe."""

    def __init__(self) -> None:
        self._topics: dict[str, dict[str, QueueData]] = {}
        self._names = SortedNames()
        self._groups: dict[str, _Group] = {}
        self._clusters: dict[str, dict[str, None]] = {}  # ordered sets of broker names
        self._live: dict[tuple[str, str], LiveBroker] = {}
        self._leader_terms: dict[str, int] = {}
        self._down: dict[str, dict[str, QueueData]] = {}
        """The queues by topic of each Raft group that has left the routes, oldest first."""
        self._wiped: frozenset[str] = frozenset()

    # ---------------------------------------------------------------------------------------------------- registration

    def register(
        self, registration: Registration, now: float, *, drop_missing_topics: bool = False
    ) -> Registered | DeltaMismatch | Ignored | Rejected:
        """Update the routes from a broker's registration.

        With `drop_missing_topics`, a leader's registration also removes the topics that it no longer lists.
        """
        problem = self._excess(registration) or self._check(registration) or self._delta_mismatch(registration)
        if problem is not None:
            return problem
        key = (registration.cluster, registration.address)
        before = self._live.get(key)
        if before is not None and before.broker_name != registration.broker_name:
            self._remove(before)
        group = self._groups.get(registration.broker_name)
        if group is not None and group.cluster != registration.cluster:
            self._leave_cluster(registration.broker_name, group)
        if group is None:
            group = self._groups[registration.broker_name] = _Group(registration.cluster)
        group.cluster = registration.cluster
        group.enable_acting_master = registration.enable_acting_master
        group.zone_name = registration.zone_name
        self._clusters.setdefault(registration.cluster, {})[registration.broker_name] = None

        # The same address under another id is the same process in a new role.
        for other_id in [number for number, address in group.addresses.items() if address == registration.address]:
            del group.addresses[other_id]
        replaced = self._live.get((registration.cluster, group.addresses.get(registration.broker_id, "")))
        if replaced is not None:
            group.note_down(replaced)
        group.down.pop(registration.address, None)
        group.addresses[registration.broker_id] = registration.address

        if registration.is_leader:
            self._remember_term(registration)
            self._store_topics(registration, group, drop_missing_topics)
        self._live[key] = LiveBroker(
            cluster=registration.cluster,
            broker_name=registration.broker_name,
            broker_id=registration.broker_id,
            address=registration.address,
            connection=registration.connection,
            last_seen=now,
            expiry_s=registration.expiry_s,
            data_version=registration.data_version,
            ha_server_address=registration.ha_server_address,
            raft_term=registration.raft_term,
            raft_group=registration.raft_group,
            group_address=registration.group_address,
        )
        if registration.is_leader:
            return Registered(topics_version=group.held_version)
        leader = group.addresses.get(MASTER_ID)
        live = self._live.get((registration.cluster, leader)) if leader is not None else None
        return Registered(leader, live.ha_server_address if live is not None else None, group.held_version)

    def _excess(self, registration: Registration) -> Rejected | None:
        """Return a rejection if the registration exceeds a limit."""
        sizes = {name: len(value) for name, value in asdict(registration, recurse=False).items() if type(value) is str}
        sizes["topic"] = max(map(len, registration.topics), default=0)
        for name, size in sizes.items():
            if (problem := validate_size(f"the registration's {name}", size, NAME_CHARS)) is not None:
                return Rejected(problem)
        if len(self._live) >= REGISTERED_BROKERS and (registration.cluster, registration.address) not in self._live:
            return Rejected(f"this name server is at its limit of {REGISTERED_BROKERS} brokers; stop unused ones")
        return None

    def _check(self, registration: Registration) -> Ignored | Rejected | None:
        """Return why the registration must be ignored or rejected, or None if it is acceptable."""
        others = [
            live
            for live in self._live.values()
            if live.broker_name == registration.broker_name and live.address != registration.address
        ]
        for live in others:
            if live.raft_group != registration.raft_group:
                return Rejected(
                    f"broker name {registration.broker_name} belongs to raft group {live.raft_group or '(none)'},"
                    f" which is at {live.address}; group {registration.raft_group or '(none)'} must use another name"
                )
        group = self._groups.get(registration.broker_name)
        if registration.raft_group is not None:
            return self._stale_term(registration)
        taken_by = group.addresses.get(registration.broker_id) if group is not None else None
        if taken_by is not None and taken_by != registration.address:
            holder = self._live.get((registration.cluster, taken_by))
            if holder is not None and holder.data_version.state_version > registration.data_version.state_version:
                self._live.pop((registration.cluster, registration.address), None)
                return Ignored(f"id {registration.broker_id} is held by {taken_by} with a newer state version")
        if taken_by is None and len(registration.topics) == 1:
            # 5.x brokers register a single new topic incrementally, which is meaningless before a full registration.
            return Rejected("register broker failed")
        return None

    def _delta_mismatch(self, registration: Registration) -> DeltaMismatch | None:
        """Return a DeltaMismatch if a leader's incremental registration cannot be applied, and None otherwise.

        Such a registration lists only the topics that changed since a base version. This name server must have that
        version. Likewise, it must have the previous part of a table that comes in parts.
        """
        group = self._groups.get(registration.broker_name)
        if registration.topics_after and (group is None or group.next_part != registration.topics_after):
            return DeltaMismatch("")
        if registration.topics_since is None or not registration.is_leader:
            return None
        if group is None or (group.is_edited and registration.topics_since == registration.topics_version):
            return DeltaMismatch("")
        is_next = group.held_version in (registration.topics_since, registration.topics_version)
        return None if is_next else DeltaMismatch(group.held_version)

    def _stale_term(self, registration: Registration) -> Ignored | None:
        term = registration.raft_term or 0
        newest = self._leader_terms.get(registration.raft_group or "", 0)
        if registration.is_leader and term < newest:
            return Ignored(f"term {term} is over: a leader of term {newest} has registered")
        before = self._live.get((registration.cluster, registration.address))
        if before is not None and before.raft_group == registration.raft_group and term < (before.raft_term or 0):
            return Ignored(f"term {term} is older than this broker's last registration ({before.raft_term})")
        return None

    def _remember_term(self, registration: Registration) -> None:
        if registration.raft_group is None:
            return
        self._leader_terms.pop(registration.raft_group, None)
        self._leader_terms[registration.raft_group] = registration.raft_term or 0
        while len(self._leader_terms) > _TERMS_KEPT:
            del self._leader_terms[next(iter(self._leader_terms))]

    def _store_topics(self, registration: Registration, group: _Group, drop_missing: bool) -> None:
        name = registration.broker_name
        is_full = registration.topics_since is None
        after, until = registration.topics_after, registration.topics_until
        is_whole = is_full and not after and until is None
        changed = group.topics_version != registration.data_version or group.is_edited or not is_whole
        group.topics_version = registration.data_version
        group.held_version = (registration.topics_version or "") if until is None else ""
        group.next_part = until
        if until is None:
            self._down.pop(name, None)
        group.is_edited = group.is_edited and not (is_full and not after)
        for topic, config in registration.topics.items():
            if (queues := self._topics.get(topic)) is None:
                queues = self._topics[topic] = {}
                self._names.add(topic)
            if changed or name not in queues:
                perm = config.perm & ~PERM_WRITE if name in self._wiped else config.perm
                queues[name] = QueueData(
                    broker_name=name,
                    read_queue_nums=config.read_queue_nums,
                    write_queue_nums=config.write_queue_nums,
                    perm=perm,
                    topic_sys_flag=config.topic_sys_flag,
                )
        if not drop_missing:
            return
        gone = registration.topics_gone
        if is_full:
            covered = takewhile(lambda topic: until is None or topic <= until, self._names.after(after))
            gone = [topic for topic in covered if topic not in registration.topics]
        self._drop_queues(name, ((topic, self._topics[topic]) for topic in gone if topic in self._topics))

    # --------------------------------------------------------------------------------------------------------- removal

    def unregister(self, cluster: str, address: str) -> bool:
        """Remove a broker that is shutting down. Return False if it was not registered."""
        live = self._live.get((cluster, address))
        if live is None:
            return False
        self._remove(live)
        return True

    def connection_lost(self, connection: object) -> list[LiveBroker]:
        """Remove every broker that last registered over this connection, and return them."""
        return self._remove_all([live for live in self._live.values() if live.connection is connection])

    def expire(self, now: float) -> list[LiveBroker]:
        """Remove and return the brokers whose heartbeats have timed out. The caller must close their connections."""
        return self._remove_all([live for live in self._live.values() if live.last_seen + live.expiry_s < now])

    def _remove_all(self, gone: list[LiveBroker]) -> list[LiveBroker]:
        for live in gone:
            self._remove(live)
        return gone

    def _remove(self, live: LiveBroker) -> None:
        self._live.pop((live.cluster, live.address), None)
        group = self._groups.get(live.broker_name)
        if group is None:
            return
        for number in [number for number, address in group.addresses.items() if address == live.address]:
            del group.addresses[number]
        group.note_down(live)
        if not group.addresses:
            del self._groups[live.broker_name]
            self._leave_cluster(live.broker_name, group)
            self._remember_queues(live.broker_name, self._drop_queues(live.broker_name, self._topics.items()))

    def _remember_queues(self, name: str, queues: dict[str, QueueData]) -> None:
        if queues:
            self._down[name] = self._down[name] | queues if name in self._down else queues
        if len(self._down) > _DOWN_GROUPS_KEPT:
            del self._down[next(iter(self._down))]

    def _leave_cluster(self, broker_name: str, group: _Group) -> None:
        names = self._clusters.get(group.cluster)
        if names is not None:
            names.pop(broker_name, None)
            if not names:
                del self._clusters[group.cluster]

    def _drop_queues(self, broker_name: str, items: Iterable[tuple[str, dict[str, QueueData]]]) -> dict[str, QueueData]:
        """Remove a Raft group's queues from some items of `_topics`, and return them by topic."""
        dropped, gone = {}, []
        for topic, queues in items:
            if (own := queues.pop(broker_name, None)) is not None:
                dropped[topic] = own
                if not queues:
                    gone.append(topic)
        for topic in gone:
            del self._topics[topic]
        self._names.discard_all(gone)
        return dropped

    # -------------------------------------------------------------------------------------------------------- liveness

    def query_data_version(
        self, cluster: str, address: str, broker_name: str, broker_id: int, version: DataVersion, now: float
    ) -> tuple[bool, DataVersion | None]:
        """Handle QUERY_DATA_VERSION, with which a broker asks whether its registration is still current.

        `version` is the version of the broker's topic table. Returns (whether the broker must register again, the
        version that it last registered or None). If the registration is current, the query counts as a heartbeat.
        """
        live = self._live.get((cluster, address))
        if live is None:
            return True, None
        group = self._groups.get(broker_name)
        placed = group is not None and group.addresses.get(broker_id) == address
        changed = live.data_version != version or not placed
        if not changed:
            live.last_seen = now
        return changed, live.data_version

    def heartbeat(self, cluster: str, address: str, now: float, expiry_s: float | None = None) -> None:
        """Record a BROKER_HEARTBEAT from a registered broker. Heartbeats of unknown brokers are ignored.

        If `expiry_s` is given, it becomes the broker's heartbeat timeout, in seconds.
        """
        live = self._live.get((cluster, address))
        if live is not None:
            live.last_seen = now
            if expiry_s is not None:
                live.expiry_s = expiry_s

    # --------------------------------------------------------------------------------------------------------- queries

    def route(self, topic: str) -> Route | None:
        """Return a topic's queues and the brokers that host them, or None if no live broker has the topic."""
        queues = self._topics.get(topic)
        if not queues:
            return None
        names = sorted(queues)
        brokers = [self._broker_data(name) for name in names]
        for broker in brokers:
            broker.group_address = self._group_address(broker)
        return Route(queue_datas=[queues[name] for name in names], broker_datas=brokers)

    def balanced_route(self, topic: str) -> Route | None:
        """Return a topic's route for stock clients, in which a Raft group's address takes the place of its leader.

        The group address is the master even during an election. The leader stays listed, under the lowest free id,
        because a member serves a consumer's pulls only if it gets that consumer's heartbeats.
        """
        route = self.route(topic)
        for broker in route.broker_datas if route is not None else ():
            if broker.group_address is not None:
                members = broker.broker_addrs
                if MASTER_ID in members:
                    members[next(number for number in count(1) if number not in members)] = members[MASTER_ID]
                members[MASTER_ID] = broker.group_address
                broker.broker_addrs, broker.group_address = dict(sorted(members.items())), None
        return route

    def _group_address(self, broker: BrokerData) -> str | None:
        """Return the group address that the Raft group's members have registered, or None.

        The members differ while a rolling restart changes the setting. The first one that has an address then decides,
        beginning with the leader.
        """
        for address in broker.broker_addrs.values():
            live = self._live.get((broker.cluster, address))
            if live is not None and live.group_address is not None:
                return live.group_address
        return None

    def _broker_data(self, broker_name: str) -> BrokerData:
        group = self._groups[broker_name]
        return BrokerData(
            broker_name=broker_name,
            cluster=group.cluster,
            broker_addrs=dict(sorted(group.addresses.items())),
            enable_acting_master=group.enable_acting_master,
            zone_name=group.zone_name,
        )

    def down_members(self, broker_name: str, now: float) -> list[str]:
        """Return the addresses of the Raft group's members that have left the routes in the last hour.

        The routes of gRPC clients keep listing these members, so that they do not change with a failover.
        """
        group = self._groups[broker_name]
        return [
            address
            for address, last_seen in group.down.items()
            if last_seen + DOWN_MEMBER_S > now and self._is_free_for(broker_name, group.cluster, address)
        ]

    def down_queues(self, topic: str) -> dict[str, int]:
        """Return `TopicRouteData.down_queues`. A Raft group is known once its leader has registered all topics."""
        up = [name for name, group in self._groups.items() if group.topics_version and group.next_part is None]
        down = {name: _writable(queues.get(topic)) for name, queues in self._down.items()}
        return down | dict.fromkeys([*up, *sorted(self._wiped)], 0)

    def _is_free_for(self, broker_name: str, cluster: str, address: str) -> bool:
        """Return whether no broker of another Raft group has taken over the address."""
        live = self._live.get((cluster, address))
        return live is None or live.broker_name == broker_name

    def cluster_info(self) -> ClusterInfo:
        return ClusterInfo(
            broker_addr_table={name: self._broker_data(name) for name in sorted(self._groups)},
            cluster_addr_table={cluster: sorted(names) for cluster, names in sorted(self._clusters.items())},
        )

    def member_group(self, cluster: str, broker_name: str) -> BrokerMemberGroup:
        """Return the addresses of the brokers named `broker_name`. The result has no addresses if the name is
        unknown."""
        group = self._groups.get(broker_name)
        addresses = dict(sorted(group.addresses.items())) if group is not None and group.cluster == cluster else {}
        return BrokerMemberGroup(broker_addrs=addresses, broker_name=broker_name, cluster=cluster)

    def topics(self) -> list[str]:
        return self._names.at()

    def topics_after(self, name: str) -> Iterator[str]:
        """Yield the topics that follow `name`, sorted."""
        return self._names.after(name)

    def topics_of_cluster(self, cluster: str) -> list[str]:
        """Return the topics that have queues on the brokers of `cluster`, sorted."""
        names = self._clusters.get(cluster, {})
        return [topic for topic in self._names.at() if not names.keys().isdisjoint(self._topics[topic])]

    def system_topics(self) -> tuple[list[str], str | None]:
        """Return (system topics, address of one broker). The address is None if no broker is registered.

        Each cluster name and each broker name counts as a system topic.
        """
        topics = dict.fromkeys([*self._clusters, *self._groups])
        addresses = [address for group in self._groups.values() for address in group.addresses.values()]
        return list(topics), min(addresses, default=None)

    def unit_topics(self) -> list[str]:
        """Return the topics that have RocketMQ's TOPIC_UNIT flag, sorted."""
        return self._with_flags(TOPIC_UNIT, TOPIC_UNIT)

    def unit_subscription_topics(self) -> list[str]:
        """Return the topics that have RocketMQ's TOPIC_UNIT_SUBSCRIPTION flag, sorted."""
        return self._with_flags(TOPIC_UNIT_SUBSCRIPTION, TOPIC_UNIT_SUBSCRIPTION)

    def ununit_subscription_topics(self) -> list[str]:
        """Return the topics that have the TOPIC_UNIT_SUBSCRIPTION flag but not TOPIC_UNIT, sorted."""
        return self._with_flags(TOPIC_UNIT | TOPIC_UNIT_SUBSCRIPTION, TOPIC_UNIT_SUBSCRIPTION)

    def _with_flags(self, mask: int, wanted: int) -> list[str]:
        return sorted(
            topic
            for topic, queues in self._topics.items()
            if next(iter(queues.values())).topic_sys_flag & mask == wanted
        )

    def live_brokers(self) -> list[LiveBroker]:
        """Return all live brokers, sorted by cluster and address."""
        return [self._live[key] for key in sorted(self._live)]

    # -------------------------------------------------------------------------------------------------- administration

    def set_wiped(self, broker_names: frozenset[str]) -> None:
        """Make `broker_names` the set of brokers whose write permission is revoked ("wiped").

        Brokers that were in the previous set but are not in the new one become writable again.
        """
        for name in sorted(broker_names - self._wiped):
            for queues in self._topics.values():
                if name in queues:
                    queues[name] = _with_perm(queues[name], queues[name].perm & ~PERM_WRITE)
        for name in sorted(self._wiped - broker_names):
            self.add_write_perm(name)
        self._wiped = broker_names

    def add_write_perm(self, broker_name: str) -> int:
        """Make every topic readable and writable on the Raft group `broker_name`, as RocketMQ does.

        Returns the number of topics on that Raft group.
        """
        for queues in self._topics.values():
            if broker_name in queues:
                queues[broker_name] = _with_perm(queues[broker_name], PERM_READ_WRITE)
        if broker_name in self._groups:
            self._groups[broker_name].is_edited = True
        return self.topic_count(broker_name)

    def topic_count(self, broker_name: str) -> int:
        return len(self._down.get(broker_name, ())) or sum(broker_name in queues for queues in self._topics.values())

    def delete_topic(self, topic: str, cluster: str | None = None) -> bool:
        """Remove a topic's route, or only its queues in `cluster`. A later broker registration can restore the
        route. Return whether there was anything to remove."""
        for down in self._down.values():
            down.pop(topic, None)
        queues = self._topics.get(topic)
        if queues is None:
            return False
        names, count = self._clusters.get(cluster, {}) if cluster else queues, len(queues)
        for name in list(names):
            if queues.pop(name, None) is not None:
                self._groups[name].is_edited = True
        if not queues:
            del self._topics[topic]
            self._names.discard(topic)
        return len(queues) < count


def _writable(queues: QueueData | None) -> int:
    return queues.write_queue_nums if queues is not None and queues.perm & PERM_WRITE else 0


def _with_perm(queues: QueueData, perm: int) -> QueueData:
    return QueueData(
        broker_name=queues.broker_name,
        read_queue_nums=queues.read_queue_nums,
        write_queue_nums=queues.write_queue_nums,
        perm=perm,
        topic_sys_flag=queues.topic_sys_flag,
    )
