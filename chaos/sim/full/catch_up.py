"""Tests that a follower catches up after a long outage under load.

The follower may fall back on copying whole log segments, but only once.
"""

from __future__ import annotations

from random import Random
from typing import Final

import trio

from chaos.sim.full.plan import FAR_BEHIND, OUTAGE_SECONDS
from chaos.sim.full.world import POLL_SECONDS, RaftNodes, World

INSTALLS_MAX: Final = 1
ENTRIES_SECONDS: Final = 5.0
"""The seconds that a follower gets to catch up, on top of the time that copying the whole log once would take."""


async def fall_behind(world: World, system: RaftNodes, leader: str, rng: Random) -> None:
    """Take a follower down, and check that it catches up after its restart.

    The check is abandoned if another fault is injected in the meantime.
    """
    leading = system.groups[leader]
    name = rng.choice([name for name in leading.members.all if name != leader])
    faults_before = _other_faults(world)
    world.kill_process(name, power=False, down_seconds=OUTAGE_SECONDS)
    await trio.sleep(OUTAGE_SECONDS + POLL_SECONDS)
    # The segments come from any other member, whose files may begin earlier than the leader's.
    first = min(system.groups[other].first_position for other in leading.members.all if other != name)
    allowed = (leading.end_position - first) / world.plan.fetch_bytes_per_second + ENTRIES_SECONDS
    deadline = world.time.now + allowed
    while _other_faults(world) == faults_before:
        follower = system.groups[name].statistics()
        lag = leading.end_position - follower.committed_position
        if follower.counters["installs"] > INSTALLS_MAX:
            world.fail(f"{name} does not catch up: it has installed segments again")
        elif lag < world.plan.segment_bytes:
            world.counts["catch_ups"] += 1
            return
        elif world.time.now > deadline:
            world.fail(f"{name} does not catch up: it lacks {lag} bytes after {allowed:.0f} s")
        await trio.sleep(POLL_SECONDS)


def _other_faults(world: World) -> int:
    return sum(count for kind, count in world.faults_applied.items() if kind != FAR_BEHIND)
