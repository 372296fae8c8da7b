"""Encodes a topic's route for gRPC clients, in the form that each client language can use.

Every queue lists the members of its Raft group as one set of endpoints. A client connects to any member that is up, so
a failover needs no new route. If the Raft group has a group address, that is the only endpoint. Clients that cannot
use such a list, according to `quorate.grpc.clients`, get other routes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from ipaddress import ip_address
from operator import itemgetter
from typing import Final, NamedTuple

from quorate.grpc import messages as pb
from quorate.grpc.clients import Traits
from quorate.remoting.codes import PERM_READ, PERM_WRITE
from quorate.remoting.message_types import TRANSACTION

Address = tuple[str, int]

ALL_QUEUES: Final = -1
"""The queue id that stands for all of a topic's queues in one Raft group."""
_PERMISSIONS: Final = {
    (True, True): pb.Permission.READ_WRITE,
    (True, False): pb.Permission.READ,
    (False, True): pb.Permission.WRITE,
    (False, False): pb.Permission.NONE,
}


class GroupRoute(NamedTuple):
    """A topic's queues in one Raft group, and the addresses of that group's members."""

    broker_name: str
    read_queues: int
    write_queues: int
    perm: int
    addresses: tuple[Address, ...]
    """The advertised addresses of the live members, the leader's first."""
    members: tuple[Address, ...]
    """The IP addresses of all members, including those that are down, in a fixed order."""
    group_address: Address | None = None
    """The address of the load balancer in front of the members, if there is one."""

    @property
    def readable(self) -> int:
        """The number of queues that consumers may read."""
        return self.read_queues if self.perm & PERM_READ else 0

    @property
    def writable(self) -> int:
        """The number of queues that producers may write to."""
        return self.write_queues if self.perm & PERM_WRITE else 0


class Viewer(NamedTuple):
    """Describes the client for which a route is encoded."""

    traits: Traits
    uses_tls: bool
    access_point: pb.Endpoints | None = None
    """The `pb.Endpoints` of the name server, if the client is to send its calls there instead of to the members."""


def ip_version(host: str) -> int | None:
    """Return 4 or 6 if `host` is an IP address, and None if it is a host name."""
    try:
        return ip_address(host).version
    except ValueError:
        return None


def route_queues(
    topic: pb.Resource, groups: Sequence[GroupRoute], types: Sequence[str], viewer: Viewer
) -> Iterator[pb.MessageQueue]:
    """Yield one `pb.MessageQueue` for each queue of `topic`, a `pb.Resource` that accepts the message `types`.

    The Raft groups alternate, because a simple consumer polls the queues in this order.
    """

    def of_group(group: GroupRoute) -> Iterator[tuple[float, pb.MessageQueue]]:
        count = max(group.read_queues, group.write_queues, 1)
        addresses = _members(group, viewer)
        sets = [_addresses(group, viewer)]
        if TRANSACTION in types and viewer.traits.reopens_stream_late and len(addresses) > 2 and group.addresses[1:]:
            # Check-backs travel on Telemetry streams. If each member is missing from some set, no node has them all.
            sets = [[*addresses[omitted + 1 :], *addresses[:omitted]] for omitted in range(len(addresses))]
        brokers = [_broker(group, each, viewer) for each in sets]
        for queue_id in range(count):
            broker = brokers[queue_id % len(brokers)]
            permission = _PERMISSIONS[queue_id < group.readable, queue_id < group.writable]
            yield (queue_id + 0.5) / count, _queue(topic, queue_id, permission, broker, types)

    return map(itemgetter(1), merge(*map(of_group, groups), key=itemgetter(0)))


def assigned_queues(
    topic: pb.Resource, groups: Sequence[GroupRoute], types: Sequence[str], viewer: Viewer, *, is_ordered: bool
) -> Iterator[pb.MessageQueue]:
    """Yield the `pb.MessageQueue`s from which a push consumer receives, with one open call for each.

    A consumer group that consumes in order gets every readable queue. Any other gets one entry per Raft group.
    """
    for group in groups:
        if group.readable:
            broker = _broker(group, _addresses(group, viewer), viewer)
            permission = pb.Permission.READ_WRITE  # after a change, C++ would discard the response that it awaits
            queue_ids = range(group.readable) if is_ordered else [ALL_QUEUES]
            yield from (_queue(topic, queue_id, permission, broker, types) for queue_id in queue_ids)


def _queue(
    topic: pb.Resource, queue_id: int, permission: int, broker: pb.Broker, types: Sequence[str]
) -> pb.MessageQueue:
    return pb.MessageQueue(topic=topic, id=queue_id, permission=permission, broker=broker, accept_message_types=types)


def _addresses(group: GroupRoute, viewer: Viewer) -> Sequence[Address]:
    """Return the addresses of the Raft group to give to the client."""
    return _members(group, viewer) if group.group_address is None else [group.group_address]


def _members(group: GroupRoute, viewer: Viewer) -> Sequence[Address]:
    """Return the addresses of those members of the Raft group that the client can use as one set of endpoints."""
    if viewer.traits.dials != "any":
        versions = {ip_version(host) for host, _port in group.addresses}
        return group.addresses if versions in ({4}, {6}) else group.addresses[:1]
    is_verifying = viewer.uses_tls and viewer.traits.verifies_name
    return group.addresses[:1] if is_verifying or len(group.members) < 2 else group.members


def _broker(group: GroupRoute, addresses: Sequence[Address], viewer: Viewer) -> pb.Broker:
    """Return the `pb.Broker` with these addresses, which are either one host name or IP addresses of one version."""
    if viewer.access_point is not None and group.group_address is None:
        return pb.Broker(name=group.broker_name, id=0, endpoints=viewer.access_point)
    version = ip_version(addresses[0][0])
    scheme = {4: pb.AddressScheme.IPv4, 6: pb.AddressScheme.IPv6, None: pb.AddressScheme.DOMAIN_NAME}[version]
    form = "[{}]" if version == 6 and not viewer.traits.adds_brackets else "{}"
    listed = [pb.Address(host=form.format(host), port=port) for host, port in addresses]
    if viewer.traits.needs_list_scheme and len(listed) > 1:
        listed[0].host = f"ipv{version}:{listed[0].host}"
    return pb.Broker(name=group.broker_name, id=0, endpoints=pb.Endpoints(scheme=scheme, addresses=listed))
