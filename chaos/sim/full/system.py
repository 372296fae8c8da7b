"""The base class for simulations of one Raft group, with or without brokers.

It also simulates an operator who changes the group's membership, one change at a time. The operator confirms the leader
with a ReadIndex request, checks the group's health, and then requests the change. A new or previously removed node
joins with an empty directory, as `quorate raft add-node` requires.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Final

import trio

from chaos.sim.full.acknowledgement_check import AcknowledgementChecker
from chaos.sim.full.catch_up import fall_behind
from chaos.sim.full.mistakes import make_mistake
from chaos.sim.full.plan import INITIAL_MEMBERS, PRIORITY
from chaos.sim.full.quorum_check import proven_on
from chaos.sim.full.recovery_check import RecoveryChecker
from chaos.sim.full.vote_check import VoteChecker
from chaos.sim.full.world import Broken, World
from chaos.sim.machines.process import Process
from chaos.sim.member_changes import possible_changes
from dledger.config import Address, GroupConfig
from dledger.core.membership import AddLearner, Change, Members, Promote, Remove
from dledger.errors import LedgerError
from dledger.group import GroupStatistics, RaftGroup
from dledger.store.format import LOG_FOLDER, RETAINED_FOLDER
from dledger.store.incoming import INCOMING_FOLDER

POLL_SECONDS: Final = 0.1
READ_INDEX_SECONDS: Final = 2.0
JOIN_SECONDS_MAX: Final = 1.0
COUNTERS: Final = ("repairs", "installs")


class RaftSystem(ABC):
    """Manages the machines and the membership of one Raft group. Subclasses add the application and its clients."""

    port: int
    """The port on which members accept peer connections."""
    stops_removed = False
    """Whether a node is shut down once it has been removed from the group."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._plan = world.plan
        for name in world.plan.members:
            world.add_machine(name, is_spare=name not in INITIAL_MEMBERS)
        self.victim = world.plan.victim
        self.has_retained_damage = False
        """Whether a fault has damaged a retained file of the victim."""
        self._formatted: dict[str, None] = {}
        self._joins: dict[str, None] = {}
        """The nodes that join the existing group with an empty directory."""
        self._is_changing = False
        self._has_fallen_behind = False
        self.is_busy = False
        self._members: tuple[str, ...] = INITIAL_MEMBERS
        acknowledgements = AcknowledgementChecker(world, self.log_folder)
        votes = VoteChecker(world.machines, self.folder, world.fail, acknowledgements.sent)
        world.network.taps[self.port] = votes.sent
        self._recovery = RecoveryChecker(world, votes)

    @property
    @abstractmethod
    def groups(self) -> Mapping[str, RaftGroup]:
        """Maps each node's name to its `RaftGroup` object. After a restart, this is the object of the new process."""

    @abstractmethod
    def folder(self, name: str) -> str:
        """Return a node's Raft data directory."""

    def log_folder(self, name: str) -> str:
        return f"{self.folder(name)}/log/"

    def log_bytes(self, name: str) -> Counter[str]:
        """Return the size of a node's segments, retained files and install, by the name of their directory."""
        disk, folder = self._world.machines[name].disk, self.folder(name)
        return Counter(
            {each: disk.bytes_below(f"{folder}/{each}") for each in (LOG_FOLDER, RETAINED_FOLDER, INCOMING_FOLDER)}
        )

    def _address(self, name: str) -> Address:
        return self._world.machines[name].host, self.port

    def group_config(self, name: str, group: str, **settings: Any) -> GroupConfig:
        """Return the configuration of node `name` in the Raft group `group`.

        Its peer list has the initial members, plus the node itself if it joined later.
        """
        plan = self._plan
        return GroupConfig(
            cluster="sim",
            group=group,
            node_id=name,
            peers={each: self._address(each) for each in (*INITIAL_MEMBERS, name)},
            founders=INITIAL_MEMBERS,
            data_dir=self.folder(name),
            flush=plan.flush,
            segment_bytes=plan.segment_bytes,
            retention_bytes=plan.retention_bytes or None,
            delete_when_full=plan.delete_when_full,
            retention_hours=plan.retention_seconds / 3600,
            delete_hour=-1,
            fetch_bytes_per_second=plan.fetch_bytes_per_second,
            segments_behind_bytes=plan.segments_behind_bytes,
            priorities={self.victim: 1} if plan.complication == PRIORITY else {},
            join=name in self._joins,
            format_if_empty=name not in self._formatted and name not in self._joins,
            **settings,
        )

    async def run_group(self, run: Callable[..., Any], name: str) -> None:
        """Call `run`, the main function of node `name`, and add the node's Raft counters to `world.counts` on exit."""
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(run)
                self._formatted[name] = None
        finally:
            counters = self.groups[name].statistics().counters
            self._world.counts.update({counter: counters[counter] for counter in COUNTERS})

    async def run_workload(self) -> None:
        """Keep the clients generating load, until cancelled."""
        self.is_busy = True
        try:
            await trio.sleep_forever()
        finally:
            self.is_busy = False

    # Inspection

    def is_usable(self, name: str) -> bool:
        machine = self._world.machines[name]
        process = machine.process
        return name in self.groups and process is not None and not process.is_dead and not machine.is_paused

    def running(self) -> list[str]:
        return [name for name in self._plan.members if self.is_usable(name)]

    def leader(self) -> str | None:
        """Return the name of the running leader that serves requests, or None.

        If several nodes believe that they lead, the one with the highest term is returned.
        """
        leaders = [name for name in self.running() if self.groups[name].is_ready_leader]
        return max(leaders, key=lambda name: self.groups[name].term, default=None)

    def members(self) -> Sequence[str]:
        """Return the voters and learners in the last known leader's configuration."""
        leader = self.leader()
        if leader is not None:
            self._members = self.groups[leader].members.all
        return self._members

    def is_healthy(self) -> bool:
        """Return whether every member is running, has an undamaged disk, and has all entries that any node has
        applied."""
        members = self.members()
        if not all(self.is_usable(name) for name in members):
            return False
        statistics = {name: self.groups[name].statistics() for name in self.running()}
        applied = max(each.applied_index for each in statistics.values())
        return not any(
            statistics[name].recovering
            or statistics[name].retained_damaged
            or self._recovery.is_replaced(name)
            or statistics[name].written_index < applied
            or self._world.machines[name].disk.corrupted
            for name in members
        )

    def may_damage_victim(self, *, with_power_cut: bool) -> bool:
        if self.victim not in self.members() or not self.is_healthy():
            return False
        stats = self.groups[self.victim].statistics()
        # With flush = "sync", a leader may apply what the two others have synced before it has done so itself.
        stored = stats.durable_index if self._plan.flush == "sync" else stats.written_index
        if with_power_cut:
            stored = min(stored, proven_on(self._world.machines[self.victim].disk, self.folder(self.victim)))
        self._recovery.damaged(self.victim, min(stats.applied_index, stored))
        return True

    def may_lose_power(self, name: str) -> bool:
        """Return whether node `name` may lose power now without the group losing acknowledged data.

        With sync flush, that is always true. With async flush, all members must be running, undamaged and caught up,
        and no other may be about to lose its unsynced entries in a failed sync.
        """
        if self._plan.flush == "sync" or name not in self._plan.members:
            return True
        disks = (self._world.machines[other].disk for other in self._plan.members if other != name)
        return self.is_healthy() and not any(disk.failing_syncs for disk in disks)

    def describe(self, name: str) -> str:
        """Describe the state of one node in one line."""
        if not self.is_usable(name):
            return f"{name} {'paused' if self._world.machines[name].is_paused else 'down'}"
        now = self.groups[name].statistics()
        return (
            f"{name} {now.state} {self.groups[name].role.name} term={now.term} last={now.last_index} "
            f"applied={now.applied_index}{' recovering' if now.recovering else ''}"
        )

    # Operator actions

    def transfer(self, target: str) -> None:
        leader = self.leader()
        if leader is not None:
            group = self.groups[leader]
            group.transfer_leadership(target if target != leader and target in group.members.voters else None)

    def delete_expired(self) -> None:
        leader = self.leader()
        if leader is not None:
            self.groups[leader].delete_expired()

    async def change_members(self, rng: Random) -> None:
        """Make one valid membership change and wait for its outcome, unless another change is in progress."""
        if self._is_changing:
            return
        self._is_changing = True
        try:
            await self._change_members(rng)
        finally:
            self._is_changing = False

    async def make_mistake(self, kind: str, seconds: float, rng: Random) -> None:
        """Simulate an operator error that destroys a node's data. Membership changes pause until the node recovers."""
        if self._is_changing:
            return
        self._is_changing = True
        try:
            victim = await make_mistake(self._world, self, kind, seconds, rng)
            while victim is not None and self._recovery.is_replaced(victim):  # noqa: ASYNC110 - no event to wait for
                await trio.sleep(POLL_SECONDS)
        finally:
            self._is_changing = False

    def lost_directory(self, name: str, *, is_formatted: bool) -> None:
        self._world.counts["mistakes"] += 1
        self._world.machines[name].lost_at = self._world.time.now
        self._recovery.replaced(name)
        if is_formatted:
            self._joins.pop(name, None)
            self._formatted.pop(name, None)

    async def fall_behind(self, rng: Random) -> None:
        """Take a follower down and check that it catches up. This is slow, so it happens at most once per run."""
        leader = self.leader()
        if not self._has_fallen_behind and leader is not None and len(self.members()) > 1:
            self._has_fallen_behind = True
            await fall_behind(self._world, self, leader, rng)

    async def _change_members(self, rng: Random) -> None:
        leader = self.leader()
        if leader is None:
            return
        group, process = self.groups[leader], self._world.machines[leader].process
        if process is None or not await self._confirm_leadership(group) or process.is_dead:
            return
        change = self._pick(group.members, rng)
        if change is None:
            return
        self._note(f"{leader} is asked for {change}")
        if isinstance(change, AddLearner):
            self._prepare(change.node, rng)
        term = group.term
        outcome: list[str] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask, group, change, outcome)
            # If the leader is deposed, only the next leader's log can tell whether the change was committed.
            while not outcome and group.term == term and not process.is_dead:  # noqa: ASYNC110 - three conditions
                await trio.sleep(POLL_SECONDS)
            nursery.cancel_scope.cancel()
        if outcome == ["done"]:
            self._world.counts["changes"] += 1
            if isinstance(change, Remove) and self.stops_removed:
                self._world.machines[change.node].is_spare = True
                self._world.kill_process(change.node, power=False, down_seconds=0.0)
        self._note(f"{change}: {outcome[0] if outcome else 'unknown'}")

    def _note(self, what: str) -> None:
        self._world.note("!!", what)

    async def _confirm_leadership(self, group: RaftGroup) -> bool:
        responded = trio.Event()
        results: list[str | None] = []

        def on_result(reason: str | None) -> None:
            results.append(reason)
            responded.set()

        group.read_index(on_result)
        with trio.move_on_at(self._world.time.now + READ_INDEX_SECONDS):
            await responded.wait()
        return results == [None] and group.is_ready_leader

    def _pick(self, members: Members, rng: Random) -> Change | None:
        outside = {name: self._address(name) for name in self._plan.members if name not in members}
        changes = possible_changes(members, outside)
        if not changes:
            return None
        change = rng.choice(changes)
        # Removing a member is unsafe while a replica is damaged or missing.
        if isinstance(change, Remove) and not self.is_healthy():
            return None
        if isinstance(change, Promote) and not self.is_usable(change.node):
            return None
        return change

    async def _ask(self, group: RaftGroup, change: Change, outcome: list[str]) -> None:
        try:
            await group.change_members(change)
        except LedgerError as error:
            outcome.append(f"refused: {error}")
        else:
            outcome.append("done")

    def _prepare(self, name: str, rng: Random) -> None:
        """Wipe a joining node's directory, and schedule the node's start."""
        machine = self._world.machines[name]
        if machine.process is not None:
            machine.process.die(power=False, rng=rng)
        machine.disk.wipe(f"/{name}")
        machine.lost_at = self._world.time.now
        self._recovery.wiped(name)
        machine.is_spare = False
        machine.restart_at = self._world.time.now + rng.random() * JOIN_SECONDS_MAX
        self._joins[name] = None
        self._formatted.pop(name, None)

    # Final check

    def why_not_converged(self) -> str | None:
        """Describe why the members are not yet in sync, or return None if they are.

        They are in sync when there is a leader, and all logs have the same length and are fully committed.
        """
        members = self.members()
        for name in members:
            if not self.is_usable(name):
                return f"{name} is not running"
        statistics: dict[str, GroupStatistics] = {name: self.groups[name].statistics() for name in members}
        if not any(each.ready for each in statistics.values()):
            return "no leader"
        ends = {name: (each.end_position, each.committed_position) for name, each in statistics.items()}
        if len({end for pair in ends.values() for end in pair}) != 1:
            return f"logs end, and are committed, at {ends}"
        recovering = [name for name, each in statistics.items() if each.recovering]
        return f"{recovering[0]} is recovering" if recovering else None

    def waiting_records(self) -> str | None:
        """Describe a node that still reports uncommitted proposals, or return None.

        Once all work has finished, such proposals indicate a leak.
        """
        for name in self.running():
            if self.groups[name].statistics().waiting_records:
                return f"{name} still counts waiting records"
        return None

    def check_logs_equal(self) -> None:
        """Check that the Raft logs of all members are byte for byte equal, over the committed range that all still
        store."""
        members = self.members()
        begin = max(self.groups[name].log_position for name in members)
        end = min(self.groups[name].committed_position for name in members)
        logs = {name: self._bytes_of_log(name, begin)[: end - begin] for name in members}
        for name in members:
            if logs[name] != logs[members[0]]:
                raise Broken(f"the logs of {members[0]} and {name} differ between {begin} and {end}")
            if len(logs[name]) != end - begin:
                raise Broken(f"the log of {name} has {len(logs[name])} bytes between {begin} and {end}")

    def _bytes_of_log(self, name: str, begin: int) -> bytes:
        disk, folder = self._world.machines[name].disk, self.log_folder(name)
        log = bytearray()
        for file in disk.names_in(folder):
            path = folder + file
            inode = disk.find(path)
            if file.isdigit() and inode is not None and int(file) + len(inode.cached) > begin:
                if int(file) != begin + len(log) and log:
                    raise Broken(f"{name} lacks a segment before {file}")
                content = bytearray(inode.cached)
                for corrupted, offset, before in disk.corrupted:
                    if corrupted == path:
                        content[offset] = before  # a bit flip that has not been read, and so not repaired
                log += content[max(0, begin - int(file)) :]
        return bytes(log)


def excuses(process: Process, error: BaseException) -> bool:
    """Return whether an injected disk fault (a full or failing disk) explains why `process` exited with `error`."""
    disk = process.machine.disk
    return isinstance(error, OSError) and (disk.was_full_until > 0 or disk.has_failed)
