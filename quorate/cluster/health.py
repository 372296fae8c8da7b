"""Runs the health checks of a cluster's nodes over their client ports, for `quorate health` and rolling restarts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import trio
from attrs import frozen

import quorate
from quorate.cluster.config import ClusterConfig, Node
from quorate.runtime.env import Env
from quorate.runtime.health import ALIVE, CHECKS, RUNNING, Verdict

POLL_S = 0.25


@frozen
class NodeHealth:
    """The results of one node's health checks. A check that is missing from `verdicts` is unknown, for `problem`."""

    node: Node
    verdicts: Mapping[str, Verdict]
    problem: str = ""

    def result(self, check: str) -> bool | None:
        return self.verdicts[check].ok if check in self.verdicts else None

    def reason(self, check: str) -> str:
        return self.verdicts[check].reason if check in self.verdicts else self.problem


@frozen
class HealthReader:
    """Queries the nodes in `config`. Its methods raise AccessDenied and CertificateError, which no wait can cure."""

    env: Env
    config: ClusterConfig
    credentials: quorate.Credentials

    async def read(self, nodes: Sequence[Node]) -> list[NodeHealth]:
        """Query `nodes` concurrently, over connections that are closed afterwards."""
        found: dict[str, NodeHealth] = {}

        async def query(node: Node) -> None:
            found[node.name] = await self._read_one(client, node)

        addresses = self.config.namesrv_addresses()
        async with (
            quorate.connect(addresses, env=self.env, credentials=self.credentials) as client,
            trio.open_nursery() as nursery,
        ):
            for node in nodes:
                nursery.start_soon(query, node)
        return [found[node.name] for node in nodes]

    async def _read_one(self, client: quorate.Client, node: Node) -> NodeHealth:
        address = str(self.config.client_address(node))
        try:
            document = await client.admin.health(address)
        except (quorate.AccessDenied, quorate.CertificateError):
            raise
        except quorate.RequestRefused as error:
            return NodeHealth(node, {ALIVE: RUNNING}, str(error))
        except quorate.QuorateError as error:
            return NodeHealth(node, {ALIVE: Verdict(False, str(error))}, str(error))
        if document is None:
            return NodeHealth(node, {ALIVE: RUNNING}, "the node's release has no health checks; use `quorate status`")
        return NodeHealth(node, {name: Verdict(document[name]["ok"], document[name]["reason"]) for name in CHECKS})

    async def wait(self, nodes: Sequence[Node], check: str, timeout_s: float) -> list[NodeHealth]:
        """Query `nodes` until all pass `check`, or `timeout_s` have passed. Return the last results."""
        deadline = self.env.clock.monotonic() + timeout_s
        while True:
            found = await self.read(nodes)
            if all(each.result(check) for each in found) or self.env.clock.monotonic() >= deadline:
                return found
            await self.env.clock.sleep(POLL_S)
