"""Injects scheduled faults into a simulated Raft group, skipping those that the group is not meant to survive."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from chaos.sim.core.coverage import REACHED
from chaos.sim.core.driver import Driver
from chaos.sim.core.world import World
from chaos.sim.member_changes import possible_changes
from chaos.sim.randomness import stream
from chaos.sim.scenario import LEADER, Fault
from dledger.core.events import Transfer
from dledger.core.membership import AddLearner, Change, Members, Promote, Remove, apply_change

EFFECTS = tuple(state.removeprefix("dies-before-") for state in REACHED if state.startswith("dies-before-"))
HASTY = 0.25
"""The probability that an operator starts a membership change before the previous one is committed."""


class Nemesis:
    """Injects faults into a simulated Raft group. Each fault has its own random number generator."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._plan = world.plan
        self._nodes = world.nodes
        self._timeline = world.timeline
        self._connections = world.connections
        self._properties = world.properties
        self._budget = world.budget
        self._kinds: dict[str, Callable[[Fault, Driver, Random], bool]] = {
            "crash": self._crash,
            "crash-at-effect": self._crash_at_effect,
            "crash-all": self._crash_all,
            "power-loss": self._lose_power,
            "power-loss-all": self._lose_power_everywhere,
            "pause": self._pause,
            "late-ticks": self._late_ticks,
            "clock-rate": self._clock_rate,
            "stall": self._stall,
            "disk-full": self._disk_full,
            "wipe": self._wipe,
            "partition": self._partition,
            "cut-link": self._cut_link,
            "cut-one-way": self._cut_one_way,
            "flap": self._flap,
            "slow-link": self._slow_link,
            "reset": self._reset,
            "transfer": self._transfer,
            "members": self._members,
        }

    def apply(self, fault: Fault) -> None:
        """Inject a fault now, unless it has no target or would destroy more data than the group can survive."""
        world = self._world
        if world.is_healed:
            return
        node = world.leader() if fault.target == LEADER else self._nodes.get(fault.target)
        if node is None:
            node = self._nodes[self._plan.targets[fault.number % len(self._plan.targets)]]
        if not node.incarnation and fault.target != LEADER:
            return  # a spare node that has never been started
        rng = stream(self._plan.seed, f"fault/{fault.number}")
        if self._kinds[fault.kind](fault, node, rng):
            self._timeline.note(node.name, f"fault {fault.number}: {fault.kind} for {fault.seconds} s")
            self._timeline.faults_applied[fault.kind] += 1

    # Processes and machines

    def _crash(self, fault: Fault, node: Driver, rng: Random) -> bool:
        return node.crash(fault.seconds)

    def _crash_at_effect(self, fault: Fault, node: Driver, rng: Random) -> bool:
        """Schedule a crash between two actions that the Raft core requests together, such as a write and a send."""
        if node.raft is None:
            return False
        if rng.random() < 0.5:
            node.crash_countdown = rng.randint(1, 12)
        else:
            node.crash_before = rng.choice(EFFECTS)
        node.crash_loses_power = rng.random() < 0.5
        node.crash_down_seconds = fault.seconds
        return True

    def _crash_all(self, fault: Fault, node: Driver, rng: Random) -> bool:
        for other in self._nodes.values():
            other.crash(fault.seconds * rng.random())
        return True

    def _lose_power(self, fault: Fault, node: Driver, rng: Random) -> bool:
        return node.crash(fault.seconds, power=True)

    def _lose_power_everywhere(self, fault: Fault, node: Driver, rng: Random) -> bool:
        for other in self._nodes.values():
            other.crash(fault.seconds * rng.random(), power=True)
        return True

    def _pause(self, fault: Fault, node: Driver, rng: Random) -> bool:
        if not node.is_alive:
            return False
        node.paused_until = max(node.paused_until, self._timeline.now + fault.seconds)
        return True

    def _late_ticks(self, fault: Fault, node: Driver, rng: Random) -> bool:
        node.late_until = self._timeline.now + fault.seconds
        return True

    def _clock_rate(self, fault: Fault, node: Driver, rng: Random) -> bool:
        """Make the node's monotonic clock run up to 5 % fast or slow."""
        node.set_clock_rate(1.0 + rng.uniform(-0.05, 0.05))
        return True

    # Disks

    def _stall(self, fault: Fault, node: Driver, rng: Random) -> bool:
        node.disk.stall(self._timeline.now + fault.seconds)
        return True

    def _disk_full(self, fault: Fault, node: Driver, rng: Random) -> bool:
        node.disk.fill(self._timeline.now + fault.seconds)
        return True

    def _wipe(self, fault: Fault, node: Driver, rng: Random) -> bool:
        """Crash the node and erase its disk, unless that could lose committed entries."""
        if not self._budget.may_wipe(node):
            return False
        node.crash(fault.seconds)
        node.disk.wipe()
        self._properties.wiped(node)
        self._timeline.reached("wiped")
        return True

    # The network

    def _cut_pairs(self, pairs: list[tuple[str, str]], seconds: float, what: str) -> None:
        self._timeline.counts["partitions"] += 1
        self._timeline.note("net", f"{what} for {seconds:.2f} s")
        for source, target in pairs:
            self._connections.cut(source, target)
        self._timeline.at(self._timeline.now + seconds, self._heal_pairs, pairs)

    def _heal_pairs(self, pairs: list[tuple[str, str]]) -> None:
        if not self._world.is_healed:
            for source, target in pairs:
                self._connections.heal(source, target)

    def _partition(self, fault: Fault, node: Driver, rng: Random) -> bool:
        """Partition the fault's target node, or a random subset of the nodes, from the other nodes."""
        names = self._plan.targets
        side = [node.name] if rng.random() < 0.6 else rng.sample(names, rng.randint(1, len(names) - 1))
        rest = [name for name in names if name not in side]
        pairs = [pair for a in side for b in rest for pair in ((a, b), (b, a))]
        self._cut_pairs(pairs, fault.seconds, f"{','.join(side)} | {','.join(rest)}")
        return True

    def _cut_link(self, fault: Fault, node: Driver, rng: Random) -> bool:
        """Partition only one pair of nodes, so that a third node still reaches both (Howard 2020)."""
        a = node.name
        b = rng.choice([name for name in self._plan.targets if name != a])
        self._cut_pairs([(a, b), (b, a)], fault.seconds, f"{a} - {b} cut")
        return True

    def _cut_one_way(self, fault: Fault, node: Driver, rng: Random) -> bool:
        others = [name for name in self._plan.targets if name != node.name]
        if rng.random() < 0.5:
            others = [rng.choice(others)]
        pairs = [(node.name, other) for other in others]
        if rng.random() < 0.5:
            pairs = [(target, source) for source, target in pairs]
        self._cut_pairs(pairs, fault.seconds, "one way " + ", ".join(f"{a} > {b}" for a, b in pairs))
        return True

    def _flap(self, fault: Fault, node: Driver, rng: Random) -> bool:
        """Break and heal one link repeatedly."""
        a = node.name
        b = rng.choice([name for name in self._plan.targets if name != a])
        period = rng.choice((0.3, 1.0))
        pairs = [(a, b), (b, a)]
        for number in range(int(fault.seconds / period / 2)):
            at = self._timeline.now + 2 * number * period
            self._timeline.at(at, self._flap_once, pairs, period)
        return True

    def _flap_once(self, pairs: list[tuple[str, str]], seconds: float) -> None:
        if not self._world.is_healed:
            self._cut_pairs(pairs, seconds, f"{pairs[0][0]} - {pairs[0][1]} flaps")

    def _slow_link(self, fault: Fault, node: Driver, rng: Random) -> bool:
        other = rng.choice([name for name in self._plan.targets if name != node.name])
        delay = rng.choice((0.02, 0.2, 0.8))
        for source, target in ((node.name, other), (other, node.name)):
            if rng.random() < 0.7:
                self._connections.slow(source, target, delay)
                self._timeline.at(self._timeline.now + fault.seconds, self._connections.slow, source, target, 0.0)
        return True

    def _reset(self, fault: Fault, node: Driver, rng: Random) -> bool:
        for conn in self._connections.conns.values():
            if rng.random() < 0.4:
                self._connections.reset(conn)
        return True

    # Operator actions

    def _transfer(self, fault: Fault, node: Driver, rng: Random) -> bool:
        leader = self._world.leader()
        if leader is None:
            return False
        target = None if rng.random() < 0.3 else rng.choice(self._plan.targets)
        leader.post(Transfer, target)
        return True

    def _members(self, fault: Fault, node: Driver, rng: Random) -> bool:
        """Request a valid membership change: add a new node, promote a learner or remove a member."""
        world = self._world
        leader = world.leader()
        if leader is None or leader.raft is None:
            return False
        is_hasty = rng.random() < HASTY
        if leader.raft.configs.index != self._properties.config_index and not is_hasty:
            return False  # one at a time, and only based on what is committed
        members = leader.raft.members
        changes: list[Change] = []
        for _ in range(2 if is_hasty else 1):
            change = self._draw_change(members, rng)
            if change is not None:
                changes.append(change)
                members = apply_change(members, change)
        for change in changes:
            if isinstance(change, AddLearner):
                self._prepare(self._nodes[change.node], rng)
        leader.want_changes(changes)
        return bool(changes)

    def _draw_change(self, members: Members, rng: Random) -> Change | None:
        # A node in the last committed configuration must keep its log, whatever the current leader's configuration is.
        outside = {
            name: (name, 1)
            for name in self._plan.targets
            if name not in members and name not in self._properties.members
        }
        changes = possible_changes(members, outside)
        if not changes:
            return None
        change = rng.choice(changes)
        if isinstance(change, Promote | Remove) and not self._may_change(change, members.voters):
            return None
        return change

    def _may_change(self, change: Change, voters: tuple[str, ...]) -> bool:
        """Return whether a membership change is safe now, given that some nodes may have lost data.

        Promoting a learner is unsafe if that learner may have lost data. Any other change is unsafe if a node in
        `voters` may have lost data.
        """
        nodes = self._nodes
        if isinstance(change, Promote):
            return not nodes[change.node].disk.recovering
        unsure = [name for name in voters if nodes[name].disk.recovering]
        return not unsure

    def _prepare(self, node: Driver, rng: Random) -> None:
        """Erase and start a node that is about to join the group. Real nodes also join with an empty data directory."""
        if node.is_alive:
            node.kill(power=False)
        node.disk.wipe()
        self._properties.wiped(node)
        node.disk.excused.clear()
        node.start_later(0.05 + rng.random())
        self._timeline.reached("blank-joins")
