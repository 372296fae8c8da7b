"""Checks pops that race with a reset, a purge, a change of permission or a planned leadership transfer.

No other fault happens meanwhile, so every request has a known outcome. No message is acknowledged or returns.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from itertools import count
from typing import Any, Final

import trio

from chaos.sim.full.servers import BROKER_PORT, ServerSystem
from chaos.sim.full.world import World, until
from chaos.sim.randomness import stream
from chaos.workloads.pipelines import Dial
from chaos.workloads.pop_steps import BARRIER, CLOSE, OPEN, POP, PURGE, RESET, SEND, take_step

TRANSFER: Final = "transfer"
CHANGES: Final = (RESET, PURGE, CLOSE, TRANSFER)
ROUNDS: Final = 32
"""A round takes up to a second, and all must end before the run does and before the first message returns."""
WAIT_MS: Final = 50
PAUSE_SECONDS: Final = 0.1


class PopRaces:
    """Each round shuffles one change among a few sends and pops, and then pops what is left."""

    def __init__(self, world: World, system: ServerSystem, dial: Dial) -> None:
        self._world = world
        self._system = system
        self._dial = dial
        self._rng = stream(world.plan.seed, "pop races")
        self._numbers = count()

    async def run(self) -> None:
        await self._ask(OPEN)
        await self._ask(POP)  # the group begins
        for _ in range(ROUNDS):
            await self._race(self._rng.choice(CHANGES))

    async def _race(self, change: str) -> None:
        rng, system = self._rng, self._system
        backlog = {
            number
            for _ in range(rng.choice((0, 6) if change == RESET else (0, 0, 2)))
            for number in await self._ask(SEND)
        }
        steps = [change, *[SEND] * rng.randint(1, 4), *[POP] * rng.randint(2, 5)]
        rng.shuffle(steps)
        at, leader = steps.index(change), system.leader()
        assert leader is not None
        results: list[set[int]] = [set() for _ in steps]

        async def take(index: int, node: str | None) -> None:
            # A pop that waits could get a message between its commit and that of the purge.
            results[index] = await self._ask(steps[index], node, WAIT_MS if index < at or change != PURGE else 0)

        async with trio.open_nursery() as nursery, nullcontext() if change == TRANSFER else self._in_order(leader):
            for index, step in enumerate(steps):
                if step == TRANSFER:
                    nursery.start_soon(self._transfer, leader)
                else:
                    nursery.start_soon(take, index, rng.choice(system.members()) if change == TRANSFER else leader)
                await trio.sleep(rng.uniform(0.01, 1) * self._world.plan.latency)
        await self._ask(OPEN)
        late: set[int] = set()
        while popped := await self._ask(POP):
            late |= popped

        def numbers(step: str, start: int = 0, end: int | None = None) -> set[int]:
            return set().union(*(results[index] for index in range(len(steps))[start:end] if steps[index] == step))

        before, after = numbers(SEND, end=at), numbers(SEND, at)
        forbidden = {
            RESET: backlog & late,
            PURGE: (backlog & late) | (before & (numbers(POP, at) | late)),
            CLOSE: after & numbers(POP),
        }.get(change)
        # A reset finds the end of the queue only after earlier entries are committed, so it may skip later sends too.
        due = {RESET: set(), PURGE: after}.get(change, backlog | before | after)
        if forbidden:
            self._world.fail(f"a pop gets message {min(forbidden)} in spite of a {change}: {steps}")
        if repeated := numbers(POP) & late:
            self._world.fail(f"message {min(repeated)} is popped again after a {change}: {steps}")
        if missing := due - numbers(POP) - late:
            self._world.fail(f"no pop gets message {min(missing)} after a {change}: {steps}")

    async def _transfer(self, leader: str) -> None:
        """Hand over, and pause the leader briefly, so that its responses may come after its successor is known."""
        self._system.groups[leader].transfer_leadership(None)
        await trio.sleep(self._rng.uniform(0, 2) * self._world.plan.latency)
        self._world.machines[leader].pause(stops=False)
        await trio.sleep(PAUSE_SECONDS)
        self._world.machines[leader].resume()

    @asynccontextmanager
    async def _in_order(self, leader: str) -> AsyncIterator[None]:
        """Make the leader execute the block's requests in their order, and commit none before it has read all."""
        followers = [self._world.machines[name] for name in self._system.members() if name != leader]
        group: Any = self._system.groups[leader]
        group.read_index = lambda done: done(None)  # as if an admin request had arrived a round trip earlier
        for machine in followers:
            machine.pause(stops=False)
        try:
            yield
            await self._ask(BARRIER, leader)
        finally:
            del group.read_index
            for machine in followers:
                machine.resume()

    async def _ask(self, step: str, node: str | None = None, wait_ms: int = 0) -> set[int]:
        """Make a request to `node` or the leader, and return the numbers of the messages that it has sent or popped."""
        await until(lambda: bool(node or self._system.leader()))
        node = node or self._system.leader()
        assert node is not None
        connection = await self._dial(f"{self._world.machines[node].host}:{BROKER_PORT}")
        return await take_step(connection, step, next(self._numbers), wait_ms, self._world.fail)
