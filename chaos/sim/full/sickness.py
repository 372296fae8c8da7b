"""Makes nodes slow without stopping them, and checks that leadership moves if and only if that helps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median
from typing import Final

import trio

from chaos.sim.full.groups import GroupSystem, Operation
from chaos.sim.full.nemesis import NEARLY_FULL_SHARE
from chaos.sim.full.plan import (
    BLACK_HOLE,
    DISTANCE,
    FULL_DISK,
    PACKET_LOSS,
    PRIORITY,
    SICK_FROM_SECONDS,
    SLOW_WRITES,
    STARVED,
)
from chaos.sim.full.world import POLL_SECONDS, World

WRITE_SECONDS: Final = 0.1
STOPPED_SECONDS: Final = 0.08
PERIOD_SECONDS: Final = 0.1
LOSS: Final = 0.1
RECOVERY_SECONDS: Final = 15.0
SLOWDOWN_MAX: Final = 2
DISTANT_SECONDS: Final = 0.04
ABSENCE_SECONDS: Final = 32.0
"""How long a node that has given up leadership stays without it. This doubles each time."""


class Sickness:
    """Applies `plan.sickness` to the nodes that `plan.sick` names, until the fault phase ends."""

    def __init__(self, world: World, system: GroupSystem) -> None:
        self._world = world
        self._system = system

    async def run(self) -> None:
        world, plan = self._world, self._world.plan
        if plan.complication == DISTANCE:
            for origin, target in world.links_of(self._system.victim):
                world.network.link(origin, target).distance = DISTANT_SECONDS
        await trio.sleep_until(SICK_FROM_SECONDS)  # the latency until then is the baseline
        if plan.complication == PRIORITY:
            await self._sicken_while_leading(self._system.victim)
        leader = self._system.leader()
        followers = [name for name in plan.members if name != leader]
        leaders = [name for name in plan.members if name == leader]
        choices = {"leader": leaders, "follower": followers[:1], "followers": followers, "all": leaders + followers}
        for name in choices.get(plan.sick, ()):
            self.begin(plan.sickness, name)
        if plan.complication == FULL_DISK and leader is not None:
            await trio.sleep(RECOVERY_SECONDS)  # by then, both followers count as slow
            disk = world.machines[leader].disk
            disk.reserved = int(disk.quota * NEARLY_FULL_SHARE)
        await trio.sleep_until(plan.fault_seconds - 1)  # the end of the fault phase heals every node
        if problem := self._problem(leader):
            world.fail(f"with {plan.sickness} on {plan.sick}, {problem}")

    def begin(self, sickness: str, name: str) -> None:
        begin: dict[str, Callable[[str], None]] = {
            SLOW_WRITES: self._slow_writes,
            STARVED: self._starve,
            PACKET_LOSS: self._lose_packets,
            BLACK_HOLE: self._drop_large_packets,
        }
        self._world.note("!!", f"{name} is sick: {sickness}")
        self._world.faults_applied[sickness] += 1
        begin[sickness](name)

    async def _sicken_while_leading(self, name: str) -> None:
        """Give the preferred node slow writes whenever it leads, and check that leadership neither sticks nor flaps."""
        world, system, absence = self._world, self._system, 0.0
        while True:
            left_at = world.time.now
            while system.leader() != name:  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(POLL_SECONDS)
            if (seconds := world.time.now - left_at) < absence - POLL_SECONDS:
                world.fail(f"{name} leads again {seconds:.0f} s after it gave up leadership, not {absence:.0f} s")
            self.begin(SLOW_WRITES, name)
            with trio.move_on_at(world.time.now + RECOVERY_SECONDS) as limit:
                while system.leader() == name:  # noqa: ASYNC110 - no event to wait for
                    await trio.sleep(POLL_SECONDS)
            if limit.cancelled_caught:
                world.fail(f"with {SLOW_WRITES} and {PRIORITY}, {name} still leads")
            world.machines[name].disk.write_seconds = 0.0
            absence = max(ABSENCE_SECONDS, 2 * absence)

    def _slow_writes(self, name: str) -> None:
        self._world.machines[name].disk.write_seconds = WRITE_SECONDS

    def _starve(self, name: str) -> None:
        world, machine = self._world, self._world.machines[name]
        if world.time.now < world.plan.fault_seconds:
            number = machine.pause(stops=False)
            world.event_queue.call_after(STOPPED_SECONDS, lambda: machine.resume(number))
            world.event_queue.call_after(PERIOD_SECONDS, lambda: self._starve(name))

    def _lose_packets(self, name: str) -> None:
        for origin, target in self._world.links_of(name):
            self._world.network.link(origin, target).loss = LOSS

    def _drop_large_packets(self, name: str) -> None:
        for origin, target in self._world.links_of(name):
            self._world.network.link(origin, target).drops_large = True

    def _problem(self, first_leader: str | None) -> str | None:
        system, sick = self._system, self._world.plan.sick
        moves = sum(group.statistics().counters["slow_transfers"] for group in system.groups.values())
        # A black hole on every link also holds back the reports, so each member may act once on outdated ones.
        is_cut_off = self._world.plan.sickness == BLACK_HOLE and sick in ("followers", "all")
        if sick != "leader" and moves > (len(system.groups) if is_cut_off else 0):
            return f"health caused {moves} leadership transfers"
        if self._world.plan.complication == FULL_DISK:
            return f"{first_leader} still leads with {FULL_DISK}" if system.leader() == first_leader else None
        if self._world.plan.complication == DISTANCE:  # every quorum has the sick or the distant node, and is slow
            leader = system.leader()
            return f"{leader} leads, and is sick or distant" if leader in (first_leader, system.victim) else None
        if sick in ("followers", "all"):
            return None
        before = _latencies(system.operations, 0.0, SICK_FROM_SECONDS)
        after = _latencies(system.operations, SICK_FROM_SECONDS + RECOVERY_SECONDS, self._world.time.now)
        if not before or not after:
            return f"{len(before)} proposals were acknowledged before, and {len(after)} after {RECOVERY_SECONDS:g} s"
        if median(after) > SLOWDOWN_MAX * median(before):
            return f"the median latency stays at {median(after) * 1000:.1f} ms, from {median(before) * 1000:.1f} ms"
        # Proposers run inside the leader's process, so their latency hides what its clients would wait for.
        if sick == "leader" and system.leader() == first_leader:
            return f"{first_leader} still leads"
        return None


def _latencies(operations: Sequence[Operation], start: float, stop: float) -> list[float]:
    return [each.seconds for each in operations if each.outcome == "acknowledged" and start <= each.born < stop]
