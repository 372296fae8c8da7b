"""Simulates an operator destroying one node's data at the worst moment.

Follower A is taken down, so that only the leader and follower B store the newest entries. Then B's directory is
reformatted or replaced by an old copy. Usually the leader is also killed before A returns.
"""

from __future__ import annotations

from random import Random
from typing import Final

import trio

from chaos.sim.full.plan import FORMAT, INITIAL_MEMBERS
from chaos.sim.full.world import RaftNodes, World

VOTERS_MIN: Final = 3
BEHIND_SECONDS: Final = 0.7
"""How long one follower is kept down, missing entries, before the other follower's data is destroyed."""
LEADER_DIES_SHARE: Final = 0.75
WAYS_TO_PUT_BACK: Final = ("cp -a", "cp -a and a reboot", "a volume snapshot")


async def make_mistake(world: World, system: RaftNodes, kind: str, seconds: float, rng: Random) -> str | None:
    """Simulate an operator error that destroys a follower's data, and return that follower's name.

    `kind` selects the error: the follower's directory is reformatted, or replaced with an old copy. Sometimes the
    leader is killed too, and then stays down for `seconds`. Returns None without destroying anything if the group could
    not survive the error now.
    """
    leader = system.leader()
    if leader is None or not system.is_healthy():
        return None
    group = system.groups[leader]
    term, acknowledged = group.term, group.statistics().acknowledged
    followers = [name for name in group.members.voters if name != leader]
    victims = [name for name in followers if name in INITIAL_MEMBERS and acknowledged[name]]
    if not victims or len(followers) + 1 < VOTERS_MIN:
        return None
    victim = rng.choice(victims)
    disk = world.machines[victim].disk
    copy, copied_index = disk.copy_of(f"/{victim}"), system.groups[victim].statistics().last_index
    behind = rng.choice([name for name in followers if name != victim])
    world.kill_process(behind, power=False, down_seconds=BEHIND_SECONDS + 0.1)
    await trio.sleep(BEHIND_SECONDS)
    is_leader_intact = system.leader() == leader and system.groups[leader] is group and group.term == term
    if not is_leader_intact or world.machines[leader].disk.failing_syncs or not system.is_usable(victim):
        return None
    if min(group.statistics().commit_index, system.groups[victim].statistics().durable_index) <= copied_index:
        return None
    way = FORMAT if kind == FORMAT else rng.choice(WAYS_TO_PUT_BACK)
    world.note("!!", f"{victim} loses acknowledged entries by {way}")
    world.kill_process(victim, power="reboot" in way, down_seconds=0.1)
    disk.wipe(f"/{victim}")
    if kind != FORMAT:
        disk.put_back(copy, keeps_inodes="snapshot" in way)
    system.lost_directory(victim, is_formatted=kind == FORMAT)
    if rng.random() < LEADER_DIES_SHARE:
        world.kill_process(leader, power=False, down_seconds=seconds)
    return victim
