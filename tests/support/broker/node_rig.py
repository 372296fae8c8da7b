"""Whole broker nodes of one group in this process, on the network of `test_env()`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio
import trio.testing
from attrs import evolve

from broker.config import BrokerConfig
from broker.node import BrokerNode
from quorate.remoting.pool import Client, open_client
from quorate.runtime.env import Env
from quorate.runtime.logs import get_logger
from tests.support.broker.memory import node_config
from tests.support.env import test_env, wait_until

LOG = get_logger("test")


class Cluster:
    """The nodes of one group in this process. Each has its own nursery, so that it can be killed alone."""

    def __init__(
        self, env: Env, folder: Path, nursery: trio.Nursery, namesrv: tuple[str, ...], settings: dict[str, Any]
    ) -> None:
        self.env = env
        self.folder = folder
        self.namesrv = namesrv
        self.settings = settings
        self._nursery = nursery
        self.nodes: dict[str, BrokerNode] = {}
        self._scopes: dict[str, trio.CancelScope] = {}
        self._ended: dict[str, trio.Event] = {}
        self.configs: dict[str, BrokerConfig] = {}

    async def start_all(self, count: int) -> None:
        listeners = {f"n{k}": await self.env.net.listen("127.0.0.1", 0) for k in range(count)}
        peer_listeners = {f"n{k}": await self.env.net.listen("127.0.0.1", 0) for k in range(count)}
        for number, node_id in enumerate(listeners):
            config = node_config(
                f"{self.folder}/{node_id}",
                listeners[node_id].address,
                {name: listener.address for name, listener in peer_listeners.items()},
                number=number,
                namesrv=self.namesrv,
                **{"segment_bytes": 4 * 1024 * 1024, **self.settings.get("group", {})},
            )
            self.configs[node_id] = evolve(config, **{**self.settings, "group": config.group})
        for node_id in listeners:
            await self.start(node_id, listener=listeners[node_id], peer_listener=peer_listeners[node_id])

    async def start(self, node_id: str, **listeners: Any) -> BrokerNode:
        node = BrokerNode(self.env, self.configs[node_id], **listeners)
        self._ended[node_id] = trio.Event()
        self._scopes[node_id] = await self._nursery.start(self._run, node, self._ended[node_id])
        self.nodes[node_id] = node
        return node

    @staticmethod
    async def _run(node: BrokerNode, ended: trio.Event, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        try:
            with trio.CancelScope() as scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(node.run)
                    task_status.started(scope)
        finally:
            ended.set()

    async def kill(self, node_id: str) -> None:
        """Stop a node as if its process had died, without any further writes."""
        self._scopes.pop(node_id).cancel()
        del self.nodes[node_id]
        await self._ended.pop(node_id).wait()  # a sync that was under way takes as long as it takes

    def address(self, node_id: str) -> str:
        host, port = self.configs[node_id].listen
        return f"{host}:{port}"

    async def leader(self) -> str:
        await wait_until(lambda: any(node.group.is_ready_leader for node in self.nodes.values()), what="a leader")
        return next(name for name, node in self.nodes.items() if node.group.is_ready_leader)


@asynccontextmanager
async def cluster_of(
    count: int, folder: Path, namesrv: tuple[str, ...] = (), **settings: Any
) -> AsyncIterator[tuple[Cluster, Client]]:
    """Run a group of `count` nodes. `settings` go to `BrokerConfig`, and the mapping `group` to `GroupConfig`."""
    env = test_env(folder)
    async with trio.open_nursery() as nursery:
        cluster = Cluster(env, folder, nursery, namesrv, settings)
        await cluster.start_all(count)
        async with open_client(env, log=LOG) as client:
            yield cluster, client
        nursery.cancel_scope.cancel()


async def roles(cluster: Cluster) -> list[str]:
    """Return the leader and then the followers, once all have caught up."""
    leader = await cluster.leader()
    await cluster.env.clock.sleep(1)
    return [leader, *(name for name in cluster.nodes if name != leader)]


def send_ext(queue: int = 0, key: str = "", topic: str = "T") -> dict[str, Any]:
    properties = f"TAGS\x01TagA\x02UNIQ_KEY\x01{key}\x02KEYS\x01k{key}\x02" if key else "TAGS\x01TagA\x02"
    return {
        "a": "PG", "b": topic, "c": "TBW102", "d": 4, "e": queue, "f": 0, "g": 1, "h": 0, "i": properties, "j": 0,
        "k": False, "m": False,
    }  # fmt: skip
