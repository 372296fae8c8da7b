"""Process faults: kills, pauses, CPU starvation and graceful restarts."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterable
from typing import Final

import trio

from chaos.live.cluster import Cluster
from chaos.live.faults.fault import Fault, NoEffect
from chaos.live.replication import are_caught_up
from quorate.runtime.system.processes import ProcessId, is_stopped

POLL_S: Final = 0.005
TAKES_EFFECT_WITHIN_S: Final = 5.0
CAUGHT_UP_POLL_S: Final = 0.25
QUOTA_S: Final = 0.02
STARVED_S: Final = 0.08


async def see(cluster: Cluster, processes: Iterable[ProcessId], is_so: Callable[[ProcessId], bool], what: str) -> None:
    """Wait until the predicate `is_so` is true for every process. Raises NoEffect on timeout.

    `what` names the expected state in the error message.
    """
    clock = cluster.env.clock
    for process in processes:
        with clock.move_on_after(TAKES_EFFECT_WITHIN_S):
            while not is_so(process):
                await clock.sleep(POLL_S)
            continue
        raise NoEffect(f"pid {process.pid} is not {what} after {TAKES_EFFECT_WITHIN_S:g} s")


async def kill(cluster: Cluster, names: Iterable[str]) -> str:
    """Send SIGKILL to all named nodes at once, and return a description of the killed processes.

    Raises NoEffect if a node was not running or does not exit.
    """
    names = tuple(names)
    hit = cluster.signal(names, signal.SIGKILL)
    if len(hit) < len(names):
        raise NoEffect(f"{', '.join(set(names) - hit.keys())} did not run")
    await see(cluster, hit.values(), lambda process: not process.is_running, "gone")
    return ", ".join(f"{name}'s pid {process.pid} is gone" for name, process in hit.items())


class Kill(Fault):
    kind = "kill"
    sentence = "kill -9, and restart when the fault ends"

    async def begin(self) -> str:
        return await kill(self.cluster, self.targets)

    async def end(self) -> str:
        await self.cluster.start(*self.targets)
        return ", ".join(f"{name} is running again" for name in self.targets)


class KillForGood(Kill):
    kind = "kill-for-good"
    sentence = "kill -9, and never restart"

    async def end(self) -> str:
        self.cluster.lost |= set(self.targets)
        return ", ".join(f"{name} stays down" for name in self.targets)


class FallBehind(Kill):
    kind = "fall-behind"
    sentence = "kill -9, and restart when the fault ends; the load continues until the node has caught up"

    async def end(self) -> str:
        await super().end()
        while not await are_caught_up(self.cluster):
            await self.cluster.env.clock.sleep(CAUGHT_UP_POLL_S)
        return f"{', '.join(self.targets)} caught up"


class Pause(Fault):
    kind = "pause"
    sentence = "SIGSTOP, and SIGCONT when the fault ends"

    async def begin(self) -> str:
        hit = self.cluster.signal(self.targets, signal.SIGSTOP)
        await see(self.cluster, hit.values(), lambda process: is_stopped(process.pid), "stopped")
        return ", ".join(f"{name}'s pid {process.pid} is stopped" for name, process in hit.items())

    async def end(self) -> str:
        hit = self.cluster.signal(self.targets, signal.SIGCONT)
        await see(self.cluster, hit.values(), lambda process: not is_stopped(process.pid), "running")
        return ", ".join(f"{name} is running again" for name in hit)


class Starve(Pause):
    kind = "starve"
    sentence = "the targets are stopped for 80 of every 100 ms, as by a CPU quota"

    async def last(self, seconds: float) -> None:
        with self.cluster.env.clock.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for name in self.targets:
                    nursery.start_soon(self._throttle, name)

    async def _throttle(self, name: str) -> None:
        """Let a stopped node run for a part of each period. However this ends, the node runs afterwards."""
        clock = self.cluster.env.clock
        try:
            await clock.sleep(self.rng.random() * STARVED_S)  # the periods of different hosts are not aligned
            while True:
                self.cluster.signal([name], signal.SIGCONT)
                await clock.sleep(QUOTA_S)
                self.cluster.signal([name], signal.SIGSTOP)
                await clock.sleep(STARVED_S)
        finally:
            self.cluster.signal([name], signal.SIGCONT)


class Restart(Fault):
    kind = "restart"
    sentence = "graceful restart with SIGTERM, one node at a time"

    async def begin(self) -> str:
        for name in self.targets:
            self.cluster.signal([name], signal.SIGTERM)
            await self.cluster.start(name)
        return f"{', '.join(self.targets)} restarted"

    async def end(self) -> str:
        return "all targets are running"
