"""Caches the routes of topics across all Raft groups, and handles QueryRoute and QueryAssignment."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from attrs import frozen

from broker.consume.groups import group_not_found
from broker.grpc.rpc import Rpc
from broker.service import Callback, ErrorCode, Failure
from broker.shares import Shares, user_of
from broker.state.topics import is_system_topic
from broker.steps import PART_CALLS, Steps
from quorate._limits import FRAME_BYTES, NAME_CHARS
from quorate.grpc import messages as pb
from quorate.grpc.clients import traits_of
from quorate.grpc.routes import Address, GroupRoute, Viewer, assigned_queues, ip_version, route_queues
from quorate.grpc.status import OK_RESPONSE
from quorate.remoting.bodies import BrokerData, QueueData, TopicRouteData
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, PERM_INHERIT, RETRY_TOPIC_PREFIX, SYSTEM_TOPIC_TEMPLATE
from quorate.remoting.errors import RemotingError
from quorate.remoting.message_types import LITE, LITE_UNSUPPORTED, accepted_types
from quorate.remoting.names import validate_group, validate_topic
from quorate.remoting.pool import parse_address
from quorate.runtime.tls.config import TlsMode

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.context import BrokerContext

FRESH_S: Final = 2.0
"""An older route is refreshed in the background when it is used."""
USABLE_S: Final = 30.0
"""An older route is used only if no name server responds."""
ROUTES_MAX: Final = 10_000
WAITING_MAX: Final = 10_000
"""Maximum number of calls that wait for a name server."""
WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
"""The same for the size of those that are larger than `_SMALL_BYTES`."""
_SMALL_BYTES: Final = 8_192
RESOLVED_S: Final = 30.0
"""How long the IP address of a broker's host name is cached."""
RESOLVED_MAX: Final = 1_000
ACCESS_POINT_BYTES_MAX: Final = 512
"""The largest list of a client's own endpoints that a route repeats for each queue."""
NEW_TOPIC_QUEUES: Final = 4
"""The number of queues per Raft group that a send asks for when it creates a topic, as remoting clients do."""

_ORDER_PART: Final = re.compile(r"(?:^|;)([^:;]+):([0-9]{1,4})(?=;|$)")
_TOO_MANY: Final = Failure(ErrorCode.OVERLOADED, "too many calls wait for a name server: try again later")
_ROW_BYTES: Final = 48
_TOO_WIDE: Final = Failure(ErrorCode.INVALID_ARGUMENT, f"the route exceeds {FRAME_BYTES} bytes: use fewer queues")


@frozen
class Queues:
    """Numbers the queues of several Raft groups, without an object for each of up to 65,535 in a group."""

    counts: tuple[tuple[str, int], ...] = ()
    """The broker name of each Raft group, and its number of queues."""

    def __len__(self) -> int:
        return sum(map(itemgetter(1), self.counts))

    def pick(self, number: int) -> tuple[str, int]:
        """Return the broker name and id of the queue `number`, modulo the number of queues."""
        number %= len(self)
        rest = iter(self.counts)
        while number >= (row := next(rest))[1]:
            number -= row[1]
        return row[0], number

    def numbers_of(self, broker_name: str) -> range:
        """Return the numbers of one Raft group's queues."""
        start = 0
        for name, count in self.counts:
            if name == broker_name:
                return range(start, start + count)
            start += count
        return range(0)

    def without(self, broker_name: str) -> Queues:
        return Queues(tuple(row for row in self.counts if row[0] != broker_name))


class Route(NamedTuple):
    """A topic's queues in all Raft groups. For a topic that does not exist yet, the queues that a send would create."""

    groups: tuple[GroupRoute, ...]
    """The Raft groups that have the topic, sorted by broker name."""
    writable: Queues
    """The writable queues, in the same order on all nodes."""
    pinned: Queues = Queues()
    """The queues for message groups, if the topic has an order configuration. They stay listed while they are down."""


def pinned_queues(order_conf: str) -> Queues:
    """Return the queues in an order configuration such as "broker-a:8;broker-b:8". Invalid parts are ignored."""
    counts = {name: int(count) for name, count in _ORDER_PART.findall(order_conf)}
    return Queues(tuple(sorted(counts.items())))


def _repeatable(topic: pb.Resource) -> pb.Resource:
    """Return a request's topic without the unknown or overlong fields that each queue of a response would repeat."""
    return pb.Resource(name=topic.name, resource_namespace=topic.resource_namespace[:NAME_CHARS])


def _assignments(queues: list[pb.MessageQueue]) -> pb.QueryAssignmentResponse:
    return pb.QueryAssignmentResponse(assignments=[pb.Assignment(message_queue=queue) for queue in queues])


def topic_not_found(topic: str) -> Failure:
    """Return the failure for a topic that does not exist and that no send can create."""
    if topic.startswith(DLQ_TOPIC_PREFIX):
        return Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic {topic} does not exist until the group has a dead letter")
    return Failure(
        ErrorCode.TOPIC_NOT_FOUND, f"topic {topic} does not exist: create it with `quorate topic create {topic}`"
    )


def is_usable_topic(rpc: Rpc, topic: str, config: BrokerConfig) -> bool:
    """Return whether clients may use a topic with this name. If not, reject the call."""
    if topic.startswith(DLQ_TOPIC_PREFIX):
        problem = validate_group(topic.removeprefix(DLQ_TOPIC_PREFIX))
    else:
        problem = validate_topic(topic)
    if problem is None and is_system_topic(topic, config):
        problem = "It is a system topic: choose another name."
    if problem is not None:
        rpc.reject(pb.Code.ILLEGAL_TOPIC, f"topic {topic!r} cannot be used. {problem}")
    return problem is None


class RouteCache:
    """Caches the routes that the name servers report, for a bounded number of topics."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._clock = broker.env.clock
        self._routes: dict[str, tuple[float, Route]] = {}
        """Maps a topic to the time of its last lookup and its route, oldest first."""
        self._waiting: dict[str, list[tuple[Rpc, Callback[Route], int]]] = {}
        """The calls, callbacks and charged bytes of each lookup that is in flight."""
        self._waiting_count, self._waiting_bytes = Shares(), Shares()
        self._in_turn = Shares()
        """The calls that have their route, and wait for their user's turn. Its later calls must not overtake them."""
        self._resolved: dict[str, tuple[float, str | None]] = {}

    def get(self, rpc: Rpc, topic: str) -> Route | None:
        """Return the topic's cached route, or None if the caller must use `fetch`."""
        return None if user_of(rpc.principal) in self._in_turn.by_user else self._cached(rpc, topic)

    def _cached(self, rpc: Rpc, topic: str) -> Route | None:
        found = self._routes.get(topic)
        if found is None:
            return None
        age_s = self._clock.monotonic() - found[0]
        if age_s > USABLE_S:
            return None
        if age_s > FRESH_S:
            self._start(topic, self.turn_of(rpc))
        return found[1]

    def fetch(self, rpc: Rpc, topic: str, done: Callback[Route], *, may_be_cached: bool = True) -> None:
        """Ask the name servers for the topic's route. The callbacks for one topic are called in order of arrival."""
        user, nbytes = self.turn_of(rpc), len(rpc.body) if len(rpc.body) > _SMALL_BYTES else 0
        fits = nbytes <= self._waiting_bytes.room(user, WAITING_BYTES_MAX)
        if may_be_cached and (route := self._cached(rpc, topic)) is not None:
            self._deliver(rpc, done, route)
        elif not (fits and self._waiting_count.room(user, WAITING_MAX) and self._start(topic, user)):
            done(_TOO_MANY)
        else:
            self._waiting[topic].append((rpc, done, nbytes))
            self._waiting_count.add(user, 1)
            self._waiting_bytes.add(user, nbytes)

    def turn_of(self, rpc: Rpc) -> str:
        """With access control, unsigned calls count as one user, because work without a user is the node's own."""
        return user_of(rpc.principal) or ("(unsigned)" if self._broker.access.is_on else "")

    def _start(self, topic: str, user: str) -> bool:
        """Start a lookup unless one is in flight. Return False if too many background jobs are running."""
        if topic not in self._waiting:
            if not self._broker.jobs.start(
                partial(self._refresh, topic), partial(self._finish, topic), "name server", user=user
            ):
                return False
            self._waiting[topic] = []
        return True

    async def _refresh(self, topic: str) -> None:
        try:
            result = await self._look_up(topic)
        except RemotingError as error:
            result = Failure(ErrorCode.UNAVAILABLE, f"no name server returned the route of topic {topic}: {error}")
        old = self._routes.pop(topic, None)
        if old is not None and isinstance(result, Failure) and result.code is ErrorCode.UNAVAILABLE:
            result = old[1]
        if isinstance(result, Route):
            if len(self._routes) >= ROUTES_MAX:
                del self._routes[next(iter(self._routes))]
            self._routes[topic] = self._clock.monotonic(), result
        self._finish(topic, result)

    def _finish(self, topic: str, result: Route | Failure) -> None:
        waiting = self._waiting.pop(topic, [])
        for rpc, _done, nbytes in waiting:
            self._waiting_count.add(self.turn_of(rpc), -1)
            self._waiting_bytes.add(self.turn_of(rpc), -nbytes)
        for rpc, done, _nbytes in waiting:
            self._deliver(rpc, done, result)

    def _deliver(self, rpc: Rpc, done: Callback[Route], result: Route | Failure) -> None:
        """Waiting is cheap, so a user can have many costly calls become ready at once."""

        def serve(busy: Failure | None) -> None:
            self._in_turn.add(user, -1)
            if busy is not None:
                rpc.fail(busy)
            rpc.resume(done, busy or result)

        if user := user_of(rpc.principal):
            self._in_turn.add(user, 1)
            self._broker.loop.turns.take(rpc.principal, serve, len(rpc.body) + rpc.header_bytes)
        else:
            rpc.resume(done, result)

    async def _look_up(self, topic: str) -> Route | Failure:
        """Build the topic's route from the name servers' data. Raises RemotingError."""
        data = await self._route_data(topic)
        is_new = data is None
        topics = self._broker.state.topics
        if is_new and topics.get(topic) is not None and topic not in topics.first_sends:
            # A name server that has just started does not know all topics yet.
            return Failure(ErrorCode.UNAVAILABLE, f"the name servers do not know topic {topic} yet: try again")
        if is_new and not topic.startswith((DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX)):
            data = await self._route_data(SYSTEM_TOPIC_TEMPLATE)
        if data is None:
            return topic_not_found(topic)
        brokers = {broker.broker_name: broker for broker in data.broker_datas if broker.broker_addrs}
        groups = []
        for queues in sorted(data.queue_datas, key=lambda queues: queues.broker_name):
            if queues.broker_name in brokers and (not is_new or queues.perm & PERM_INHERIT):
                counts = queues.read_queue_nums, queues.write_queue_nums
                read, write = [min(NEW_TOPIC_QUEUES, counts[1])] * 2 if is_new else counts
                broker = brokers[queues.broker_name]
                addresses = await self._addresses(broker)
                balancer = None if broker.group_address is None else parse_address(broker.group_address)
                groups.append(GroupRoute(queues.broker_name, read, write, queues.perm, *addresses, balancer))
        writable = Queues(tuple((group.broker_name, group.writable) for group in groups))
        pinned = pinned_queues(data.order_topic_conf or "")
        return Route(tuple(groups), writable, pinned) if groups else topic_not_found(topic)

    async def _route_data(self, topic: str) -> TopicRouteData | None:
        """Return the name servers' route of the topic. A broker without name servers describes only itself."""
        broker = self._broker
        if broker.config.namesrv:
            return await broker.registration.route(topic)
        config, name = broker.state.topics.get(topic), broker.config.broker_name
        if config is None:
            return None
        read, write = config.read_queue_nums, config.write_queue_nums
        return TopicRouteData(
            broker_datas=[BrokerData(broker_name=name, broker_addrs={0: broker.address})],
            queue_datas=[QueueData(broker_name=name, read_queue_nums=read, write_queue_nums=write, perm=config.perm)],
        )

    async def _addresses(self, broker: BrokerData) -> tuple[tuple[Address, ...], tuple[Address, ...]]:
        """Return the Raft group's addresses for `GroupRoute.addresses` and `GroupRoute.members`.

        Clients reject a list of host names, and a list that mixes IP versions. Names are therefore resolved here.
        """
        live = tuple(parse_address(address) for _id, address in sorted(broker.broker_addrs.items()))
        everyone = {*live, *map(parse_address, broker.down_addrs or ())}
        if len(everyone) < 2:
            return live, ()
        resolved = {(ip, port) for host, port in sorted(everyone) if (ip := await self._resolve(host)) is not None}
        ipv4 = {address for address in resolved if ip_version(address[0]) == 4}
        return live, tuple(sorted(ipv4 or resolved))

    async def _resolve(self, host: str) -> str | None:
        """Return the host's IP address. If a name no longer resolves, return its last address, or None."""
        if ip_version(host) is not None:
            return host
        env = self._broker.env
        until, address = self._resolved.get(host, (0.0, None))
        if until <= self._clock.monotonic():
            address = await env.run_in_thread(env.resolve_host, host) or address
            if len(self._resolved) >= RESOLVED_MAX:
                self._resolved.clear()
            self._resolved[host] = self._clock.monotonic() + RESOLVED_S, address
        return address


class RouteHandlers:
    """Handles QueryRoute and QueryAssignment, on any node. Neither call creates a topic or a consumer group."""

    def __init__(self, broker: BrokerContext, routes: RouteCache) -> None:
        self._broker = broker
        self._routes = routes
        self._needs_tls = broker.config.tls is not None and broker.config.tls.mode is TlsMode.ENFORCING

    def query_route(self, rpc: Rpc, request: pb.QueryRouteRequest) -> None:
        """Respond with all queues of the topic. Clients keep a route for 30 s, so it is not taken from the cache."""

        def respond(route: Route, types: tuple[str, ...]) -> None:
            queues = route_queues(_repeatable(request.topic), route.groups, types, self._viewer(rpc, request))
            self._reply(rpc, route, queues, lambda part: pb.QueryRouteResponse(message_queues=part))

        topic = rpc.name_of(request.topic)
        if is_usable_topic(rpc, topic, self._broker.config):
            self._routes.fetch(rpc, topic, partial(self._found, rpc, topic, respond), may_be_cached=False)

    def query_assignment(self, rpc: Rpc, request: pb.QueryAssignmentRequest) -> None:
        """Respond with the queues from which a push consumer receives. All members of a group get the same queues."""
        topic, name = rpc.name_of(request.topic), rpc.name_of(request.group)

        def respond(route: Route, types: tuple[str, ...]) -> None:
            group = self._broker.state.groups.find(name)
            if group is None:
                rpc.fail(group_not_found(name))
                return
            viewer, is_ordered = self._viewer(rpc, request), group.consume_message_orderly
            queues = assigned_queues(_repeatable(request.topic), route.groups, types, viewer, is_ordered=is_ordered)
            if any(each.readable for each in route.groups):
                self._reply(rpc, route, queues, _assignments)
            else:
                rpc.reject(pb.Code.FORBIDDEN, f"topic {topic} has no readable queue: check the topic's permission")

        if (problem := validate_group(name)) is not None:
            rpc.reject(pb.Code.ILLEGAL_CONSUMER_GROUP, problem)
        elif is_usable_topic(rpc, topic, self._broker.config):
            found = partial(self._found, rpc, topic, respond)
            if (route := self._routes.get(rpc, topic)) is not None:
                found(route)
            else:
                self._routes.fetch(rpc, topic, found)

    def _reply(
        self, rpc: Rpc, route: Route, queues: Iterator[pb.MessageQueue], build: Callable[[list[pb.MessageQueue]], Any]
    ) -> None:
        """Respond with the `queues`. They are encoded in steps, because protobuf merges concatenated messages."""

        first = list(islice(queues, 1))
        queues = chain(first, queues)

        def steps() -> Steps[bytes | Failure]:
            encoded = bytearray(OK_RESPONSE)
            while not rpc.is_closed and (part := list(islice(queues, PART_CALLS))):
                encoded += build(part).SerializeToString()
                if len(encoded) > FRAME_BYTES:
                    return _TOO_WIDE
                if len(part) == PART_CALLS:
                    yield None
            return bytes(encoded)

        def done(result: bytes | Failure) -> None:
            if isinstance(result, Failure):
                rpc.fail(result)
            else:
                rpc.reply(result)
            self._broker.loop.flush_responses()

        # Responses that end together must fit into the connection to a name server, which all users share.
        count = sum(max(group.read_queues, group.write_queues) for group in route.groups)
        rows = count * sum(each.ByteSize() for each in first) // _ROW_BYTES
        self._broker.loop.steps.start_for(self._routes.turn_of(rpc), steps(), done, rows)

    def _viewer(self, rpc: Rpc, request: pb.QueryRouteRequest | pb.QueryAssignmentRequest) -> Viewer:
        """Describe the client. Only its request tells under which address it reaches the name server."""
        endpoints = request.endpoints
        is_usable = rpc.sender.is_proxied and endpoints.addresses and endpoints.ByteSize() <= ACCESS_POINT_BYTES_MAX
        uses_tls = self._needs_tls or rpc.sender.uses_tls
        return Viewer(traits_of(rpc.language), uses_tls, endpoints if is_usable else None)

    def _found(
        self, rpc: Rpc, topic: str, respond: Callable[[Route, tuple[str, ...]], None], route: Route | Failure
    ) -> None:
        """Call `respond` with the route and the message types that the topic accepts.

        Only the Raft groups that have the topic know its type, so any other group passes the call on.
        """
        if isinstance(route, Failure):
            raft = self._broker.raft
            if route.code is ErrorCode.UNAVAILABLE and raft.leader_id not in (None, raft.node_id):
                # Name servers relay these calls to leaders, so the leader may have the route in its cache.
                route = Failure(ErrorCode.NOT_LEADER, route.message)
            rpc.fail(route)
            return
        names = [group.broker_name for group in route.groups]
        if self._broker.config.broker_name not in names and not rpc.is_final:
            rpc.forward_to_group(names[0])
            return
        types = accepted_types(self._broker.state.topics.attributes_of(topic))
        if LITE in types:
            rpc.reject(pb.Code.NOT_IMPLEMENTED, f"cannot use topic {topic}: {LITE_UNSUPPORTED}")
        else:
            rpc.in_turn(partial(respond, route, types))
