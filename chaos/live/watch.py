"""Polls the name servers for the leader that they report to clients."""

from __future__ import annotations

from typing import Final

import trio

import quorate
from chaos.history import History, RouteSeen
from chaos.live.cluster import Cluster

EVERY_S: Final = 0.1
REQUEST_TIMEOUT_S: Final = 1.0
LEADER_ID: Final = 0


async def watch_routes(cluster: Cluster, history: History) -> None:
    """Poll each name server every 100 ms and record leader changes in the history, until cancelled."""
    async with trio.open_nursery() as nursery:
        for namesrv in cluster.config.namesrvs:
            nursery.start_soon(_watch, cluster, history, namesrv.name, str(namesrv.listen))


async def _watch(cluster: Cluster, history: History, name: str, address: str) -> None:
    group = cluster.config.groups[0]
    nodes = {str(node.advertise or node.listen): node.name for node in group.nodes}
    clock, reported = cluster.env.clock, None
    async with cluster.connect(address) as client:
        while True:
            try:
                with clock.fail_after(REQUEST_TIMEOUT_S):
                    known = (await client.admin.cluster()).broker_addr_table
            except (trio.TooSlowError, quorate.QuorateError):
                pass  # the name server may be the target of a fault
            else:
                leader = nodes.get(known[group.name].broker_addrs.get(LEADER_ID, ""), "") if group.name in known else ""
                if leader != reported:
                    reported = leader
                    history.add(RouteSeen(history.now(), name, leader))
            await clock.sleep(EVERY_S)
