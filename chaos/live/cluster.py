"""The cluster under test: real processes on this host, and the operations that faults use on them."""

from __future__ import annotations

import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from itertools import count
from types import MappingProxyType
from typing import Any, ClassVar, Final

import attrs
import trio

import quorate
from chaos.history import History, NodeChanged, RoleSeen
from chaos.live.disks import Disks
from chaos.live.links import Links
from chaos.live.programs import ProgramCopy
from chaos.live.scenario import Topology
from chaos.workloads.workload import AccessPoint
from quorate.cluster.config import (
    ClusterConfig,
    ConfigError,
    GroupSection,
    check,
    default_text,
    group_from,
    parse,
    with_port_base,
)
from quorate.cluster.credentials import cluster_credentials
from quorate.cluster.layout import Layout, RunningNode
from quorate.cluster.secure_up import generate_files, with_generated_security
from quorate.cluster.supervisor import Event, Supervisor
from quorate.runtime.boundaries import REPORT_VARIABLE
from quorate.runtime.env import Env
from quorate.runtime.system.ports import take_ports
from quorate.runtime.system.processes import ProcessId

POLL_S: Final = 0.01
SEGMENT_BYTES: Final = 16 << 20
"""The log segment size, small enough that a short run fills several segments."""
CONTAINED_FILE: Final = "contained-exceptions.txt"
METRICS_PORTS_FROM: Final = 50
"""The first metrics port, relative to the base port. The other ports of a single Raft group lie below it."""
PREFIX: Final = "chaos-"
WORKLOAD_USER: Final = "chaos-workloads"
CHECKED_PORT_BASE: Final = 20_000
"""A placeholder base port for configurations that are validated but never started."""


class Cluster:
    """A cluster that was started for one chaos run.

    A killed node is restarted only when the fault that killed it ends.
    """

    is_ours: ClassVar[bool] = True
    """Whether the brokers are Quorate's rather than Apache's."""
    prefix: str = PREFIX
    """The beginning of the name of every topic and group of the workloads."""
    workload_credentials: quorate.Credentials | None = None
    """The keys of the workloads' own user, or None if the workloads connect like the rest of the kit."""
    programs: Mapping[str, ProgramCopy] = MappingProxyType({})
    """The copies of the scenario's programs. `signal` and `start` accept their names like those of nodes."""
    lost: frozenset[str] = frozenset()
    """The nodes that were killed for good. The final checks leave them out."""
    contained_report: str | None = None
    """The file to which the nodes report contained exceptions, or None if the kit has not started them itself."""

    def __init__(self, env: Env, supervisor: Supervisor, disks: Disks | None, links: Links | None) -> None:
        self.env = env
        self.disks = disks
        """The disk fault injector, or None if the nodes were started without one."""
        self.links = links
        """The network fault injector, or None if the nodes were started without one."""
        self._supervisor = supervisor
        self.data = supervisor.layout.data
        self.contained_report = f"{self.data}/{CONTAINED_FILE}"

    @property
    def config(self) -> ClusterConfig:
        return self._supervisor.config

    @property
    def namesrv(self) -> str:
        """The name server addresses, in the form that `connect` takes."""
        return ";".join(self.config.namesrv_addresses())

    def connect(
        self, namesrv: str | None = None, credentials: quorate.Credentials | None = None, **options: Any
    ) -> AbstractAsyncContextManager[quorate.Client]:
        """Open a client, by default through all name servers and, if the cluster is secured, as its administrator."""
        credentials = credentials or cluster_credentials(self.env.files, self.config)
        return quorate.connect(namesrv or self.namesrv, env=self.env, credentials=credentials, **options)

    def access_point(self) -> AccessPoint:
        """Return the addresses and keys with which a workload's own client connects."""
        credentials = self.workload_credentials or cluster_credentials(self.env.files, self.config)
        return AccessPoint(self.env, self.namesrv.split(";"), credentials)

    async def create_workload_user(self, topics: Sequence[str]) -> None:
        """Create the user that the workloads connect as. This user may only send to and consume from `topics`."""
        async with self.connect() as client:
            secret = await client.admin.access.create_user(WORKLOAD_USER, produce=topics, consume=topics, groups=["*"])
        tls = cluster_credentials(self.env.files, self.config).tls
        self.workload_credentials = quorate.Credentials(WORKLOAD_USER, secret, tls)

    def nodes(self) -> Mapping[str, RunningNode]:
        return {node.name: node for node in self._supervisor.state().nodes}

    def brokers(self) -> list[str]:
        return [name for name, node in self.nodes().items() if node.kind == "broker"]

    def remaining_brokers(self) -> list[str]:
        """Return the brokers that have not been killed for good."""
        return [name for name in self.brokers() if name not in self.lost]

    def leader(self) -> str | None:
        """Return the name of the node that was last reported as the leader of the cluster's first Raft group."""
        return self._supervisor.leader_of(self.config.groups[0].name)

    def folder(self, name: str) -> str:
        """Return a node's data directory."""
        return self._supervisor.layout.node(name)

    def signal(self, names: Sequence[str], number: signal.Signals) -> dict[str, ProcessId]:
        """Send a signal to the named nodes. Return the processes that received it, which excludes nodes that are
        down."""
        nodes, hit = self.nodes(), {}
        for name in names:
            if name in self.programs:
                if (process := self.programs[name].signal(number)) is not None:
                    hit[name] = process
            elif (process := nodes[name].process) is not None and process.send_signal(number):
                hit[name] = process
        return hit

    def format_at_next_start(self, name: str) -> None:
        self._supervisor.format_at_next_start(name)

    async def wait(self, name: str, state: str) -> None:
        """Wait until a node's state is `state`, which is "up" or "down"."""
        while self.nodes()[name].state != state:
            await self.env.clock.sleep(POLL_S)

    async def start(self, *names: str) -> None:
        """Restart nodes that were killed, and wait until they are ready."""
        for name in names:
            if name in self.programs:
                await self.programs[name].start_again()
            else:
                await self.wait(name, "down")
                self._supervisor.start_again(name)
        for name in names:
            if name not in self.programs:
                await self.wait(name, "up")


def shape_config(topology: Topology, base: int) -> ClusterConfig:
    """Build the cluster configuration for a scenario's topology, with ports starting at `base`. Raises ConfigError."""
    config = parse(default_text(), "the scenario's cluster")
    group = config.groups[0]
    known = {attribute.name for attribute in attrs.fields(GroupSection)} - {"name", "nodes"}
    unknown = sorted(topology.settings.keys() - known)
    if unknown:
        raise ConfigError(
            f'the scenario\'s cluster: unknown setting "{unknown[0]}"; see docs/reference/configuration.md'
        )
    first = group.nodes[0]
    nodes = tuple(
        attrs.evolve(first, name=f"n{number}", listen=first.listen.at(1024 + number), peer=first.peer.at(2048 + number))
        for number in range(topology.brokers)
    )
    given = group_from({"segment_bytes": SEGMENT_BYTES, **topology.settings}, config.source)
    settings = {name: getattr(given, name) for name in ("segment_bytes", *topology.settings)}
    namesrv = config.namesrvs[0]
    namesrvs = tuple(
        attrs.evolve(
            namesrv,
            name=f"ns{number}",
            listen=namesrv.listen.at(3072 + number),
            peer=namesrv.listen.at(4096 + number) if topology.namesrvs > 1 else None,
        )
        for number in range(topology.namesrvs)
    )
    config = attrs.evolve(config, namesrvs=namesrvs, groups=(attrs.evolve(group, nodes=nodes, **settings),))
    check(config)
    return with_port_base(config, base)


def _with_metrics(config: ClusterConfig, first_port: int) -> ClusterConfig:
    ports, group = count(first_port), config.groups[0]
    nodes = tuple(attrs.evolve(node, metrics=node.listen.at(next(ports))) for node in group.nodes)
    namesrvs = tuple(attrs.evolve(node, metrics=node.listen.at(next(ports))) for node in config.namesrvs)
    return attrs.evolve(config, namesrvs=namesrvs, groups=(attrs.evolve(group, nodes=nodes),))


@asynccontextmanager
async def running_cluster(
    env: Env,
    topology: Topology,
    data: str,
    history: History,
    *,
    faults: Mapping[str, Any] | None = None,
    links: Links | None = None,
    secured_topics: Sequence[str] | None = None,
    has_metrics: bool = False,
) -> AsyncIterator[Cluster]:
    """Run a cluster in the empty directory `data` for the duration of the `async with` block.

    Node starts, exits and role changes are recorded in `history`. `faults` holds the initial disk faults of every
    broker, or is None to disable disk fault injection. `links` is the network fault injector, if the run needs one.
    With `secured_topics`, the cluster is secured as by `quorate up --secure`, and the workloads get a user who may use
    only these topics. `has_metrics` gives every node a metrics port. Raises ConfigError or ClusterError.
    """
    with take_ports() as base, nullcontext() if links is None else links.returning():
        config = shape_config(topology, base)
        config = attrs.evolve(config, cluster=attrs.evolve(config.cluster, data=data))

        def event(change: Event) -> None:
            if change.node is not None:
                history.add(NodeChanged(history.now(), change.node, change.kind, change.text))

        def role(node: str, status: Mapping[str, Any]) -> None:
            history.add(RoleSeen(history.now(), node, status["role"], status["term"], status["ready"]))

        disks: Disks | None = None
        if faults is not None:
            disks = Disks(env.files, data, f"{data}.faults")
            disks.start([node.name for node in config.nodes() if node.kind == "broker"], faults)
        async with trio.open_nursery() as nursery:
            if links is not None:
                config = await links.put_between(config, nursery)
            if has_metrics:
                config = _with_metrics(config, base + METRICS_PORTS_FROM)
            if secured_topics is not None:
                config = with_generated_security(config, Layout(data))
                generate_files(env, config, Layout(data))
            supervisor = Supervisor(
                env,
                config,
                Layout(data),
                restarts_dead_nodes=False,
                on_event=event,
                on_role=role,
                environment={
                    REPORT_VARIABLE: f"{data}/{CONTAINED_FILE}",
                    **({} if disks is None else disks.environment),
                },
                enter_machine=None if links is None else links.enter_machine,
            )
            nursery.start_soon(_run_to_the_end, supervisor, nursery)
            await supervisor.ready.wait()
            try:
                cluster = Cluster(env, supervisor, disks, links)
                if secured_topics is not None:
                    await cluster.create_workload_user(secured_topics)
                yield cluster
            finally:
                supervisor.request_stop()


async def _run_to_the_end(supervisor: Supervisor, nursery: trio.Nursery) -> None:
    """Run the supervisor of the node processes. When it exits, cancel the other tasks in `nursery`."""
    await supervisor.run()
    nursery.cancel_scope.cancel()
