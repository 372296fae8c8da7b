"""Derives default leader priorities from cluster.toml, so that the leaders of several Raft groups use different hosts.

Every node computes the same priorities from the same file, so the Raft groups need no coordination.
"""

from __future__ import annotations

from collections import Counter

import attrs

from quorate.cluster.sections import ClusterConfig, GroupSection, NodeSection


def with_spread_leaders(config: ClusterConfig) -> ClusterConfig:
    """Return `config` with priority 1 for the nodes that should lead, so that all hosts have about as many leaders.

    A Raft group in which any node has a priority is left unchanged. So is a Raft group that may lead on any of its
    hosts, as in a cluster with one Raft group or on one machine.
    """
    leaders: Counter[str] = Counter()
    free: list[GroupSection] = []
    for group in config.present_groups:
        if any(node.priority for node in group.present) or len(_hosts(group)) == 1:
            highest = max(node.priority for node in group.present)
            hosts = {_host(node) for node in group.present if node.priority == highest}
            leaders.update(hosts if len(hosts) == 1 else ())
        else:
            free.append(group)

    # Groups choose in the order of the file, so appending a group does not change the first choice of the others.
    preferred: dict[str, set[str]] = {}
    for group in free:
        host = min(_hosts(group), key=leaders.__getitem__)
        preferred[group.name] = {host}
        leaders[host] += 1
    # A host without a leader is as good as a group's first choice, so leadership need not move away from it.
    for group in free:
        unused = [host for host in _hosts(group) if not leaders[host]]
        preferred[group.name].update(unused)
        leaders.update(unused)
    return attrs.evolve(config, groups=tuple(_preferring(group, preferred.get(group.name)) for group in config.groups))


def _host(node: NodeSection) -> str:
    return node.peer.pair[0]


def _hosts(group: GroupSection) -> list[str]:
    """Return the hosts of the Raft group's nodes, in the order of the file and without duplicates."""
    return list(dict.fromkeys(map(_host, group.present)))


def _preferring(group: GroupSection, hosts: set[str] | None) -> GroupSection:
    """Return the Raft group with priority 1 for its nodes on `hosts`, or unchanged if that would prefer none or all."""
    if hosts is None or hosts.issuperset(_hosts(group)):
        return group
    nodes = (attrs.evolve(node, priority=int(_host(node) in hosts and not node.removed)) for node in group.nodes)
    return attrs.evolve(group, nodes=tuple(nodes))
