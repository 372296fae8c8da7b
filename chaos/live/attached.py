"""Runs chaos tests on a cluster that the user has already started on this host with `quorate up`.

That command supervises the nodes from another process. This module therefore reads the list of running nodes from
up.json in the cluster's data directory, and asks the brokers for their Raft roles.
"""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

import trio

import quorate
from chaos.history import History, NodeChanged, RoleSeen
from chaos.live.cluster import Cluster
from chaos.live.scenario import Scenario
from chaos.live.undo import Undo, alone
from quorate.cluster.config import ClusterConfig
from quorate.cluster.hints import command
from quorate.cluster.layout import ClusterError, Layout, Running, RunningNode, UpState, find_running
from quorate.cluster.node_control import restart_node
from quorate.errors import QuorateError
from quorate.runtime.env import Env, Files
from quorate.runtime.system.processes import ProcessId

POLL_S: Final = 0.02
REQUEST_TIMEOUT_S: Final = 0.5
HEALS_WITHIN_S: Final = 30.0
POSSIBLE: Final = frozenset({"kill", "pause", "restart", "transfer"})
"""The kinds of fault that are allowed on a user's running cluster. They leave its data intact."""


def find_cluster(files: Files, data: str) -> Running:
    """Return the cluster that runs in a data directory. Raises ClusterError."""
    if (running := find_running(files, Layout(data))) is None:
        raise ClusterError(f"no cluster runs in {data}; start one with `{command('up', data=data)}`")
    return running


def validate_scenario(target: Running, scenario: Scenario, kinds: Iterable[str]) -> None:
    """Raise ClusterError if the scenario cannot run on this cluster."""
    wrong = sorted(set(kinds) - POSSIBLE)
    if wrong:
        raise ClusterError(
            f"{scenario.name} needs {', '.join(wrong)}, which only a cluster that the kit has started can have: leave "
            "out --data"
        )
    if len(target.config.groups) > 1:
        raise ClusterError(f"the cluster in {target.layout.data} has several Raft groups; the kit supports only one")


def touched(target: Running, prefix: str) -> str:
    """Describe in one line which processes, topics and groups a run may affect."""
    nodes = ", ".join(f"{node.name} (pid {node.pid})" for node in target.state.nodes)
    return f"may signal {nodes}; creates topics and groups named {prefix}*, and deletes them at the end"


class RunningCluster(Cluster):
    """A cluster that a separate `quorate up` process supervises. That process may or may not restart killed nodes."""

    def __init__(self, env: Env, target: Running, undo: Undo) -> None:
        self.env = env
        self.prefix = undo.prefix
        self.disks = None
        self.links = None
        self.data = target.layout.data
        self._target = target
        self._undo = undo
        self._hit: dict[str, ProcessId] = {}
        """For each node that was signalled to exit and has not restarted yet, the process that got the signal."""
        self._leader: tuple[int, str] | None = None
        """The term and name of the latest known leader."""

    @property
    def config(self) -> ClusterConfig:
        return self._target.config

    @property
    def namesrv(self) -> str:
        return self._target.state.namesrv

    def state(self) -> UpState:
        """Read the cluster state that the `quorate up` process last wrote to up.json. Raises ClusterError."""
        return find_cluster(self.env.files, self.data).state

    def nodes(self) -> Mapping[str, RunningNode]:
        return {node.name: node for node in self.state().nodes}

    def leader(self) -> str | None:
        return None if self._leader is None else self._leader[1]

    def folder(self, name: str) -> str:
        return self._target.layout.node(name)

    def signal(self, names: Sequence[str], number: signal.Signals) -> dict[str, ProcessId]:
        nodes = self.nodes()
        processes = {name: process for name in names if (process := nodes[name].process) is not None}
        if number == signal.SIGSTOP:
            self._undo.will_stop(processes)
        elif number != signal.SIGCONT:
            self._hit |= processes
            if not self._target.state.restarts_dead_nodes:
                for name in processes:
                    self._undo.will_end(name)
        hit = {name: process for name, process in processes.items() if process.send_signal(number)}
        if number == signal.SIGCONT:
            for name in names:
                self._undo.goes_on(name)
        return hit

    async def start(self, *names: str) -> None:
        """Wait until the named nodes are ready again after a kill. Raises ClusterError.

        If `quorate up` does not restart dead nodes automatically, this method requests the restarts.
        """
        clock = self.env.clock
        for name in names:
            before = self._hit.pop(name, None)
            while before is not None and before.is_running:
                await clock.sleep(POLL_S)
            if not self._target.state.restarts_dead_nodes:
                await restart_node(self._target.state, name)
                self._undo.runs_again(name)
            while (node := self.nodes()[name]).state != "up" or node.process == before or node.pid is None:
                await clock.sleep(POLL_S)

    async def watch(self, history: History) -> None:
        """Record in `history` when a node starts, exits or changes its Raft role. Runs until cancelled."""
        async with self.connect() as client, trio.open_nursery() as nursery:
            for name in self.brokers():
                nursery.start_soon(self._watch_role, client, name, history)
            for name in self.nodes():
                nursery.start_soon(self._watch_process, name, history)

    async def _watch_role(self, client: quorate.Client, name: str, history: History) -> None:
        address, reported = self.nodes()[name].listen, ("", 0, False)
        while True:
            try:
                info = await client.admin.broker_info(address, timeout=REQUEST_TIMEOUT_S)
            except QuorateError:
                reported = "", 0, False  # the node is down or paused
            else:
                current = info["raftRole"], int(info["raftTerm"]), info["raftReady"] == "true"
                if current != reported:
                    reported = role, term, is_ready = current
                    history.add(RoleSeen(history.now(), name, role, term, is_ready))
                    if role == "leader" and is_ready and (self._leader is None or self._leader[0] < term):
                        self._leader = term, name
                        history.add(NodeChanged(history.now(), name, "leader", f"{name} leads, term {term}"))
            await self.env.clock.sleep(POLL_S)

    async def _watch_process(self, name: str, history: History) -> None:
        seen = self.nodes()[name].process
        is_up = True
        while True:
            node = self.nodes()[name]
            if is_up and node.pid is None:
                is_up = False
                history.add(NodeChanged(history.now(), name, "killed", f"{name} has ended"))
            elif not is_up and node.state == "up" and node.process != seen and node.pid is not None:
                is_up, seen = True, node.process
                history.add(NodeChanged(history.now(), name, "started", f"{name} started, pid {node.pid}"))
                history.add(NodeChanged(history.now(), name, "ready", f"{name} ready on {node.listen}"))
            await self.env.clock.sleep(POLL_S)


@asynccontextmanager
async def attached_cluster(env: Env, target: Running, prefix: str, history: History) -> AsyncIterator[Cluster]:
    """Use a running cluster for the duration of the `async with` block. Raises ClusterError.

    On exit, the cluster is restored: paused nodes resume, killed nodes restart, and the topics and groups whose names
    begin with `prefix` are deleted.
    """
    with alone(env.files, target.layout):
        undo = Undo.read(env.files, target.layout)
        await undo.heal(env, target.state)
        undo.will_create(prefix)
        cluster = RunningCluster(env, target, undo)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.watch, history)
                while cluster.leader() is None:
                    await env.clock.sleep(POLL_S)
                yield cluster
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True), env.clock.move_on_after(HEALS_WITHIN_S):
                await undo.heal(env, cluster.state())
