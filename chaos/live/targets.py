"""Resolves a fault's target, such as "leader", to the nodes that currently match it."""

from __future__ import annotations

from random import Random
from typing import Final

from chaos.live.cluster import Cluster

TARGETS: Final = {
    "leader": "the leader",
    "follower": "one follower",
    "followers": "all followers",
    "minority": "the largest minority of the brokers, including the leader",
    "majority": "the smallest majority of the brokers, including the leader",
    "all": "all brokers",
    "any": "one broker",
    "ex-leader": "the node that led before the current leader",
    "namesrv": "one name server",
    "namesrvs": "all name servers",
}

MANY: Final = frozenset({"followers", "minority", "majority", "all", "namesrvs"})
"""The target names in a scenario that select several nodes.

A fault with such a target starts on schedule, even if other faults are still active.
"""


def resolve(target: str, cluster: Cluster, ex_leader: str | None, rng: Random) -> list[str]:
    """Return the running nodes that match `target`, which is a role or a node name. The list may be empty."""
    nodes = cluster.nodes()
    up = {name for name, node in nodes.items() if node.state == "up"}
    brokers = [name for name in cluster.brokers() if name in up]
    leader = cluster.leader()
    first = [leader] if leader in brokers else []
    others = rng.sample([name for name in brokers if name != leader], len(brokers) - len(first))
    can_lose = (len(cluster.brokers()) - 1) // 2
    namesrvs = [name for name, node in nodes.items() if node.kind == "namesrv" and name in up]
    match target:
        case "leader":
            return first
        case "follower":
            return others[:1]
        case "followers":
            return others
        case "minority":
            return (first + others)[:can_lose]
        case "majority":
            return (first + others)[: can_lose + 1]
        case "all":
            return brokers
        case "any":
            return rng.sample(brokers, min(1, len(brokers)))
        case "ex-leader":
            return [ex_leader] if ex_leader in brokers and ex_leader != leader else []
        case "namesrv":
            return rng.sample(namesrvs, min(1, len(namesrvs)))
        case "namesrvs":
            return namesrvs
        case _:
            return [target] if target in up else []
