"""Assembles a simulated Raft group: its nodes, their connections and its clients."""

from __future__ import annotations

from random import Random

from chaos.sim.core.budget import Budget
from chaos.sim.core.clients import Clients
from chaos.sim.core.connections import Connections
from chaos.sim.core.driver import Driver, GroupContext, MakeRaft
from chaos.sim.core.plan import Plan
from chaos.sim.core.properties import Properties
from chaos.sim.core.timeline import Timeline
from dledger.core.raft import Raft
from dledger.core.types import Role


class World:
    """The complete state of one simulation of the Raft core."""

    def __init__(self, plan: Plan, make_raft: MakeRaft = Raft, *, keep_trace: bool = False) -> None:
        self.plan = plan
        self.timeline = timeline = Timeline(keep_trace=keep_trace)
        self.clients = Clients()
        self.nodes: dict[str, Driver] = {}
        self.properties = Properties(
            self.nodes,
            sync=plan.sync,
            segment_bytes=plan.segment_bytes,
            bootstrap=plan.initial_members,
            reached=timeline.reached,
        )
        self.budget = Budget(plan, self.properties, self.nodes)
        self.connections = Connections(plan, timeline, self.nodes)
        context = GroupContext(
            plan=plan,
            timeline=timeline,
            properties=self.properties,
            connections=self.connections,
            budget=self.budget,
            clients=self.clients,
            make_raft=make_raft,
        )
        for name in plan.targets:
            self.nodes[name] = Driver(name, context)
        self.is_healed = False
        """Whether the fault phase is over. Clients then stop sending requests."""

    # Inspection

    def summary(self) -> str:
        return "; ".join(self.describe(node) for node in self.nodes.values())

    def describe(self, node: Driver) -> str:
        """Describe the state of one node in one line."""
        raft = node.raft
        if raft is None:
            return f"{node.name} down"
        return (
            f"{node.name} {raft.role.name} term={raft.term} leader={raft.leader} last={raft.last_index} "
            f"commit={raft.commit_index}{' recovering' if node.disk.recovering else ''}"
        )

    def leader(self) -> Driver | None:
        """Return the leader with the highest term, if there is one."""
        best, best_term = None, -1
        for node in self.nodes.values():
            if node.raft is not None and node.raft.role is Role.LEADER and node.raft.term > best_term:
                best, best_term = node, node.raft.term
        return best

    # Clients

    def _leaders(self) -> list[Driver]:
        """Return all nodes that believe they lead, since a client with a stale route may reach a deposed leader."""
        return [node for node in self.nodes.values() if node.raft is not None and node.raft.is_leader]

    def send(self, rng: Random) -> None:
        """Submit one client's burst of proposals, and schedule that client's next burst."""
        if self.is_healed:
            return
        plan, timeline = self.plan, self.timeline
        timeline.at(timeline.now + rng.expovariate(plan.proposals_per_second / plan.clients), self.send, rng)
        leaders = self._leaders()
        if not leaders:
            return
        node = rng.choice(leaders)
        for _ in range(rng.randint(1, plan.burst_max)):
            proposal = self.clients.sent
            self.clients.sent += 1
            if not node.submit(proposal):
                self.clients.refuse((proposal,))

    def read(self, rng: Random) -> None:
        """Issue one client's read, and schedule that client's next read."""
        if self.is_healed:
            return
        plan, timeline = self.plan, self.timeline
        timeline.at(timeline.now + rng.expovariate(plan.reads_per_second / plan.clients), self.read, rng)
        leaders = self._leaders()
        if leaders:
            self.clients.reads += 1
            rng.choice(leaders).ask_read(self.clients.reads, self.clients.acknowledged_index)
