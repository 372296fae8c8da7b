"""The machine of one consumer, which a workload can kill, pause or cut off. It records what happens to the consumer."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from chaos.history import History, MemberChange, MemberChanged, Warned
from chaos.sim.full.programs import connect
from chaos.sim.full.world import World
from chaos.sim.machines.process import Process
from quorate.client import Client, background_nursery

POLL_SECONDS: Final = 0.2
LINK_DELAYS_S: Final = (0.001, 0.005, 0.02)
TRANSFERS_AFTER_S: Final = ((0.1,), (5.6,), (2.0, 5.6, 9.0, 12.0))
"""When leadership moves after a kill. The locks of the killed member last for 6 s."""


class MemberHost:
    """A simulated `chaos.workloads.workload.Host`."""

    def __init__(
        self,
        world: World,
        history: History,
        namesrv: str,
        serving: Callable[[], str | None],
        transfer: Callable[[], None],
        name: str,
    ) -> None:
        """Add the machine `name`. `serving()` returns the name of the leader, or None if no node can commit."""
        self._world = world
        self._history = history
        self._namesrv = namesrv
        self._serving = serving
        self._transfer = transfer
        self._machine = world.add_machine(name)
        self._process = Process(self._machine, world.network)
        if "far" in world.plan.features:
            delay = world.rng.choice(LINK_DELAYS_S)
            for pair in world.links_of(name):
                world.network.link(*pair).latency = delay
        self._last = ""
        self._leader = serving()
        world.warning_listeners[name] = lambda text: history.add(Warned(history.now(), name, text))
        self._record("joined")

    async def run(self, program: Callable[[Client], Awaitable[None]]) -> None:
        with self._process.scope:
            async with background_nursery() as nursery, connect(self._world, self._process, self._namesrv) as client:
                nursery.start_soon(self._watch)
                await program(client)
        self._record("left")
        self._process.die(power=False, rng=self._world.rng)

    def kill(self) -> None:
        self._record("killed")
        self._process.die(power=False, rng=self._world.rng)
        if "transfers after kills" in self._world.plan.features:
            for seconds in self._world.rng.choice(TRANSFERS_AFTER_S):
                self._world.event_queue.call_after(seconds, self._transfer)

    def cut_off(self, how: str, seconds: float, keepalive_s: float) -> None:
        world, machine = self._world, self._machine
        self._record("disconnected" if how == "disconnect" else "cut off")
        if how == "pause":
            machine.pause(stops=world.rng.random() < 0.4)
            world.event_queue.call_after(seconds, machine.resume)
            return
        reset = partial(world.network.reset_connections, machine.host, lambda: True)
        if how == "disconnect":
            reset()
        elif how == "partition" and 0 < keepalive_s < seconds:
            world.event_queue.call_after(keepalive_s, reset)
        world.partition(world.links_of(machine.name), seconds)

    def observe(self) -> None:
        world, host = self._world, self._machine.host
        reached = [name for name in world.plan.members if world.network.is_open(host, world.machines[name].host)]
        if self._machine.is_paused or not reached:
            self._record("cut off")
        else:
            before, self._leader = self._leader, self._serving()  # a failover can be shorter than the poll
            self._record("back" if self._leader in reached and self._leader == before else "leaderless")

    async def _watch(self) -> None:
        try:
            while True:
                self.observe()
                await trio.sleep(POLL_SECONDS)
        finally:
            self._machine.clock.is_retired = True

    def _record(self, what: MemberChange) -> None:
        if not self._process.is_dead and what != self._last:
            self._last = what
            self._history.add(MemberChanged(self._history.now(), self._machine.name, what))
