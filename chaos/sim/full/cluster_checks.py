"""Checks of a simulated cluster's key indexes, routes and open connections."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping

from broker.node import BrokerNode
from broker.storage.records import UNIT, decode_record, find_property
from chaos.sim.full.world import Broken
from chaos.sim.machines.network import Network
from namesrv.route_manager import RouteManager

FOUND_MAX = 64
LEADER_ID = 0
"""The broker id with which a leader registers."""
CONNECTIONS_MAX = 2
"""The most connections that a node may have to one server port: one in use, and an old one that is closing."""
LAST_MS = 1 << 50


def check_keys(name: str, node: BrokerNode, topic: str) -> None:
    """Check that a broker finds each message of a topic by its unique key. Raises Broken."""
    state = node.state
    queues = state.queues
    for queue_id in queues.queues_of(topic):
        first, end = queues.min_offset(topic, queue_id), queues.max_offset(topic, queue_id)
        for position, size, _ in UNIT.iter_unpack(queues.units(topic, queue_id, first, end - first)):
            record = node.group.read(position, size)
            key = None if record is None else find_property(decode_record(record).properties, b"UNIQ_KEY\x01")
            if key and position not in state.index.lookup(topic, key.decode(), FOUND_MAX, 0, LAST_MS):
                raise Broken(f"{name} does not find the message at {position} by its key")


def wrong_route(routes: RouteManager, names: Mapping[str, str], leaders: Mapping[int, str]) -> str | None:
    """Return an error message if the name server lists a broker as the leader of a term that it did not lead.

    `names` maps the addresses of one Raft group to node names, and `leaders` maps terms to node names.
    """
    for broker in routes.live_brokers():
        name, term = names.get(broker.address), broker.raft_term or 0
        if name is not None and broker.broker_id == LEADER_ID and leaders.get(term) != name:
            return f"{name} is registered as the leader of term {term}, which {leaders.get(term)} led"
    return None


def check_connections(network: Network, nodes: Collection[str], ports: Mapping[int, str]) -> None:
    """Raise Broken if a node leaves old connections open after reconnecting.

    Only connections to `ports` are checked. Its values are the ports' names, for use in error messages.
    """
    opened = Counter((stream.process.machine.name, *stream.peer) for stream in network.unclosed)
    for (name, host, port), count in opened.items():
        if name in nodes and port in ports and count > CONNECTIONS_MAX:
            raise Broken(f"{name} has {count} connections to the {ports[port]} of {host}")
