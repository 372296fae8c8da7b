"""Chooses broker ports for `up --port-base` so that each broker can also open RocketMQ's VIP channel.

The VIP channel is a second client port, which is always 2 below the broker's main port.
"""

from __future__ import annotations

import attrs

from quorate.cluster.config import PORTS_PER_CLUSTER, VIP_PORT_BELOW, Address, ClusterConfig, check


def with_vip_room(config: ClusterConfig, known: ClusterConfig | None) -> ClusterConfig:
    """Return `config` with the brokers' ports rearranged to leave room for each broker's VIP channel.

    The VIP channel is RocketMQ's second client port, whose number is the main port minus 2. All ports stay within the
    --port-base range. If the range is too small, `config` is returned unchanged.

    `known` is the previous configuration, if any. Brokers that it lists keep their ports.
    """
    base = config.namesrvs[0].listen.port
    taken = {address.port for namesrv in config.namesrvs for address in (namesrv.listen, namesrv.peer) if address}
    taken.update(node.peer.port for group in config.groups for node in group.nodes)
    kept: dict[tuple[str | None, str], Address] = {}
    if known is not None and known.namesrvs[0].listen == config.namesrvs[0].listen:
        kept = {(node.group, node.id): node.listen for node in known.nodes() if node.listen.port not in taken}
    for address in kept.values():
        taken.update((address.port, address.port - VIP_PORT_BELOW))
    groups = []
    for group in config.groups:
        nodes = []
        for node in group.nodes:
            listen = kept.get((group.name, node.name))
            if listen is None:
                ports = range(node.listen.port, base + PORTS_PER_CLUSTER)
                port = next((port for port in ports if taken.isdisjoint((port, port - VIP_PORT_BELOW))), None)
                if port is None:
                    return config
                taken.update((port, port - VIP_PORT_BELOW))
                listen = node.listen.at(port)
            nodes.append(attrs.evolve(node, listen=listen))
        groups.append(attrs.evolve(group, nodes=tuple(nodes)))
    config = attrs.evolve(config, groups=tuple(groups))
    check(config)
    return config
