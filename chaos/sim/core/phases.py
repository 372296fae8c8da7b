"""The phases of a simulation of the Raft core: inject faults under load, end all faults, and check the result."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from chaos.sim.core.driver import Driver
from chaos.sim.core.nemesis import Nemesis
from chaos.sim.core.timeline import PropertyBroken
from chaos.sim.core.world import World
from chaos.sim.randomness import stream
from chaos.sim.scenario import Fault
from dledger.core.quorum import majority
from dledger.core.types import EntryType

LEADER_WITHIN = 10.0
"""The time limit for electing a leader after the last fault: five election timeouts."""
EQUAL_WITHIN = 20.0


def run_phases(world: World, faults: Sequence[Fault], until: float | None = None) -> None:
    """Run a simulation: inject `faults` under load, end them, and check the final state.

    Raises AssertionError if an invariant is violated. If `until` is given, stop after that many simulated seconds and
    skip the final check.
    """
    plan, timeline = world.plan, world.timeline
    for name in plan.initial_members:
        node = world.nodes[name]
        timeline.at(0.5 * node.chance.random(), node.start)
    for number in range(plan.clients):
        rng = stream(plan.seed, f"client/{number}")
        timeline.at(0.5 + rng.random() * 0.1, world.send, rng)
        if plan.reads_per_second:
            rng = stream(plan.seed, f"reader/{number}")
            timeline.at(0.5 + rng.random() * 0.1, world.read, rng)
    nemesis = Nemesis(world)
    for fault in faults:
        timeline.at(fault.at, nemesis.apply, fault)
    timeline.run_until(min(plan.fault_seconds, until or plan.fault_seconds))
    if until is not None and until <= plan.fault_seconds:
        return
    _heal(world)
    healed_at = timeline.now
    if until is not None:
        timeline.run_until(until)
        return
    if not timeline.run_until(healed_at + LEADER_WITHIN, lambda: _has_leader(world)):
        raise PropertyBroken(f"liveness: no leader {LEADER_WITHIN:.0f} s after the last fault; {world.summary()}")
    if not timeline.run_until(healed_at + EQUAL_WITHIN, lambda: _is_equal(world)):
        raise PropertyBroken(f"convergence: logs differ {EQUAL_WITHIN:.0f} s after healing; {world.summary()}")
    _check_final_state(world)


# Healing


def _heal(world: World) -> None:
    """End all faults. Some runs leave a minority of the nodes down or partitioned permanently."""
    plan, connections = world.plan, world.connections
    world.is_healed = True
    rng = stream(plan.seed, "heal")
    left_down = _choose_left_down(world, rng)
    healthy = frozenset(name for name in plan.targets if name not in left_down)
    world.timeline.note("all", f"healed{' but for ' + ', '.join(sorted(left_down)) if left_down else ''}")
    if left_down:
        world.timeline.reached("healed-in-the-core-only")
    connections.heal_all(healthy)
    for node in world.nodes.values():
        node.crash_countdown = 0
        node.crash_before = ""
        node.late_until = 0.0
        if node.name in left_down:
            node.is_left_down = True
            if rng.random() < 0.5:
                node.kill(power=plan.sync and rng.random() < 0.5)
            else:
                for other in plan.targets:
                    if other != node.name:
                        connections.cut(node.name, other)
                        connections.cut(other, node.name)
            continue
        node.disk.heal()
        if not node.is_alive and (node.name in plan.initial_members or node.incarnation):
            node.start_later(0.1 + rng.random() * 0.4)


def _choose_left_down(world: World, rng: Random) -> frozenset[str]:
    """Choose a minority of the voters that stay down or partitioned after all other faults have ended.

    This exposes bugs in which the group waits for a dead node. The result may be empty.
    """
    voters = world.properties.members.voters
    leader = world.leader()
    is_settled = (
        leader is not None and leader.raft is not None and world.properties.config_index == leader.raft.configs.index
    )
    sound = [name for name in voters if not world.nodes[name].disk.recovering]
    needed = majority(len(voters))
    if not world.plan.heal_core or len(sound) < needed or (world.plan.spares and not is_settled):
        return frozenset()
    core = rng.sample(sound, needed)
    return frozenset(name for name in voters if name not in core)


# Final check


def _has_leader(world: World) -> bool:
    leader = world.leader()
    return leader is not None and leader.raft is not None and 0 < leader.raft.noop_index <= leader.raft.commit_index


def _healthy_members(world: World) -> list[Driver]:
    """Return the group's members, except those that are deliberately left down for the rest of the run."""
    leader = world.leader()
    assert leader is not None and leader.raft is not None
    members = [world.nodes[name] for name in leader.raft.members.all]
    return [node for node in members if not node.is_left_down]


def _is_equal(world: World) -> bool:
    leader = world.leader()
    if leader is None or leader.raft is None:
        return False
    end = leader.raft.last_index
    if leader.raft.commit_index != end:
        return False
    return all(
        node.raft is not None
        and node.raft.commit_index == node.raft.last_index == end
        and node.raft.leader == leader.name
        and not node.disk.recovering
        for node in _healthy_members(world)
    )


def _check_final_state(world: World) -> None:
    """Check that all logs are identical, and contain every acknowledged proposal and no rejected one."""
    nodes = _healthy_members(world)
    frames = [b"".join(entry.frame for entry in node.log) for node in nodes]
    if any(other != frames[0] for other in frames[1:]):
        raise PropertyBroken("replicas differ: the logs are not equal after convergence")
    found: dict[int, int] = {}
    for entry in nodes[0].log:
        if entry.type != EntryType.DATA:
            continue
        for i in range(entry.count):
            proposal = int.from_bytes(entry.body[8 * i : 8 * i + 8], "big")
            if proposal in found:
                raise PropertyBroken(f"stored twice: proposal {proposal}")
            found[proposal] = entry.index
    for proposal, (index, _) in world.clients.acknowledged.items():
        if found.get(proposal) != index:
            raise PropertyBroken(f"acknowledged and lost: proposal {proposal} of entry {index}")
    for proposal in world.clients.refused:
        if proposal in found:
            raise PropertyBroken(f"refused and stored: proposal {proposal}")
