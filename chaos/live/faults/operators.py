"""Operator actions under load: leadership transfer and member replacement."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

from chaos.live.faults.fault import Fault, NoEffect
from chaos.live.faults.processes import kill
from quorate._admin.raft import RaftAdmin
from quorate.errors import RequestRefused, Unavailable

POLL_S: Final = 0.2
CHANGED_WITHIN_S: Final = 50.0
TRANSFER_TIMEOUT_S: Final = 15.0


class _OperatorFault(Fault):
    """The base class of faults that send the same admin requests as `quorate raft`."""

    @asynccontextmanager
    async def administration(self) -> AsyncIterator[RaftAdmin]:
        async with self.cluster.connect() as client:
            yield client.admin.raft

    def address(self) -> str:
        """Return the address for admin requests: that of a running broker that this fault does not target.

        The broker need not be the leader, since followers forward requests.
        """
        nodes = self.cluster.nodes()
        for name in self.cluster.brokers():
            if name not in self.targets and nodes[name].state == "up":
                return nodes[name].listen
        raise NoEffect("no other broker runs")


class Transfer(_OperatorFault):
    kind = "transfer"
    sentence = "an operator transfers leadership away from the targets"

    async def begin(self) -> str:
        """Transfer leadership away from the target nodes, retrying until another node is the leader."""
        clock, last_error = self.cluster.env.clock, ""
        async with self.administration() as raft:
            with clock.move_on_after(TRANSFER_TIMEOUT_S):
                while True:
                    leader = self.cluster.leader()
                    if leader is not None and leader not in self.targets:
                        return f"{leader} leads"
                    for name in self.targets:
                        try:
                            await raft.transfer_leadership(self.cluster.nodes()[name].listen)
                        except (RequestRefused, Unavailable) as error:
                            last_error = str(error)
                    await clock.sleep(POLL_S)
        raise NoEffect(last_error or "the targets still lead")

    async def end(self) -> str:
        return "the new leader stays"


class Replace(_OperatorFault):
    kind = "replace"
    sentence = "a member dies with its disk, is removed from the group, and a blank node takes its place"
    takes_data = True

    async def begin(self) -> str:
        gone = await kill(self.cluster, self.targets)
        async with self.administration() as raft:
            for name in self.targets:
                await self.cluster.wait(name, "down")
                self.cluster.env.files.remove_tree(self.cluster.folder(name))
                await self._persist(raft.remove, name)
        return f"{gone}, and is removed from the group"

    async def end(self) -> str:
        peers = {node.name: str(node.peer) for node in self.cluster.config.groups[0].nodes}
        async with self.administration() as raft:
            for name in self.targets:
                await self._persist(raft.add_learner, name, peers[name])
                await self.cluster.start(name)
                members = await self._persist(raft.promote, name)
        return f"voters are {', '.join(members['voters'])}"

    async def _persist(self, change: Callable[..., Awaitable[dict[str, Any]]], *words: str) -> dict[str, Any]:
        """Call `change(broker_address, *words)`, an admin request for a membership change, until it succeeds.

        Retries are needed because the request fails while there is no leader, or while a learner is still catching up.
        Raises NoEffect on timeout.
        """
        clock, last_error = self.cluster.env.clock, ""
        with clock.move_on_after(CHANGED_WITHIN_S):
            while True:
                try:
                    return await change(self.address(), *words)
                except (RequestRefused, Unavailable) as error:
                    last_error = str(error)
                await clock.sleep(POLL_S)
        raise NoEffect(last_error)
