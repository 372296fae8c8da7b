"""Faults that simulate an operator destroying one follower's data at the worst moment.

First, other followers are killed, so that only a bare majority stores the newest messages. Then the leader and the
target follower are killed, and the target's data is destroyed. All nodes but the leader restart. The group must wait
for the old leader instead of electing a node that lacks those messages.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Final

from chaos.live.faults.fault import Fault, NoEffect
from chaos.live.faults.processes import kill
from quorate.runtime.files import copy_tree

BEHIND_S: Final = 1.0
"""How many seconds the other followers miss new messages before the target follower's data is destroyed."""


class _Mistake(Fault):
    takes_data = True
    _leader: str | None = None

    async def prepare(self, name: str) -> None:
        """Do any setup that needs the node's intact data, such as taking a copy to restore later."""

    @abstractmethod
    async def make(self, name: str) -> str:
        """Destroy the data of the stopped node `name`, and return a description of what was done."""

    async def begin(self) -> str:
        cluster, leader, name = self.cluster, self.cluster.leader(), self.targets[0]
        if leader in (None, name) or len(self.targets) > 1:
            raise NoEffect(f'{self.kind} needs a leader and target = "follower"')
        assert leader is not None
        await self.prepare(name)
        others = [each for each in cluster.brokers() if each not in (leader, name)]
        behind = others[: (len(others) + 1) // 2]
        await kill(cluster, behind)
        await cluster.env.clock.sleep(BEHIND_S)
        self._leader = leader
        await kill(cluster, (leader, name))
        await cluster.wait(name, "down")
        done = await self.make(name)
        await cluster.start(name, *behind)
        return f"{done}; {', '.join(behind)} missed {BEHIND_S:g} s of messages, and {leader} is down"

    async def end(self) -> str:
        if self._leader is None:
            raise NoEffect("the mistake was not made")
        await self.cluster.start(self._leader)
        return f"{self._leader} is running again"


class FormatAgain(_Mistake):
    kind = "format"
    sentence = "a follower gets a new disk and --format, while the leader is down and another follower is behind"

    async def make(self, name: str) -> str:
        env, folder = self.cluster.env, self.cluster.folder(name)
        await env.run_in_thread(env.files.remove_tree, folder)
        self.cluster.format_at_next_start(name)
        return f"{name} has an empty directory and --format"


class OldCopy(_Mistake):
    kind = "old-copy"
    sentence = "a follower's directory is replaced by an old copy, while the leader is down and another one is behind"

    def _copy(self, name: str) -> str:
        return f"{self.cluster.folder(name)}.copy"

    async def prepare(self, name: str) -> None:
        cluster = self.cluster
        await kill(cluster, [name])
        await cluster.wait(name, "down")
        await cluster.env.run_in_thread(copy_tree, cluster.folder(name), self._copy(name))
        await cluster.start(name)

    async def make(self, name: str) -> str:
        env, folder = self.cluster.env, self.cluster.folder(name)
        await env.run_in_thread(env.files.remove_tree, folder)
        await env.run_in_thread(env.files.rename, self._copy(name), folder)
        return f"{name}'s directory is replaced by an old copy"
