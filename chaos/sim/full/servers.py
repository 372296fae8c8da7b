"""Sets up the simulated machines of a cluster: a name server, three brokers and the clients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import trio

from broker.config import BrokerConfig
from broker.node import BrokerNode
from chaos.sim.full.plan import NAME_SERVER
from chaos.sim.full.system import RaftSystem, excuses
from chaos.sim.full.world import World
from chaos.sim.machines.process import Process
from dledger.group import RaftGroup
from namesrv.config import NamesrvConfig
from namesrv.server import NameServer

NAMESRV_PORT: Final = 9876
BROKER_PORT: Final = 10_911
PEER_PORT: Final = 10_912
GROUP: Final = "broker-a"


class ServerSystem(RaftSystem):
    """The servers of a simulated cluster. Subclasses add the client programs and their checks."""

    port = PEER_PORT
    stops_removed = True  # a removed broker that is not notified would keep serving pulls

    def __init__(self, world: World, programs: Sequence[str]) -> None:
        """Create simulated machines for the servers, and one client machine for each name in `programs`."""
        super().__init__(world)
        for name in (NAME_SERVER, *programs):
            world.add_machine(name)
        self.nodes: dict[str, BrokerNode] = {}
        self.name_server: NameServer | None = None
        """The most recently started name server."""

    @property
    def namesrv(self) -> str:
        """The name server's address, in the form that `connect` takes."""
        return f"{self._world.machines[NAME_SERVER].host}:{NAMESRV_PORT}"

    @property
    def groups(self) -> Mapping[str, RaftGroup]:
        return {name: node.group for name, node in self.nodes.items()}

    def folder(self, name: str) -> str:
        return f"/{name}/data/raft"

    async def run_node(self, process: Process, task_status: trio.TaskStatus[Any]) -> None:
        task_status.started()
        name = process.machine.name
        if name == NAME_SERVER:
            await self._run_namesrv(process)
        elif name in self._plan.members:
            node = BrokerNode(process.env, self.broker_config(name), log=self._world.logger(name))
            if self._plan.hot_bytes:
                node.group._hot_bytes = self._plan.hot_bytes  # the real minimum exceeds every simulated log
            self.built(process, node)
            self.nodes[name] = node
            try:
                await self.run_group(node.run, name)
            finally:
                self._world.counts["early_pops"] += node.broker.pops.early_pops
        else:
            await self.run_program(process)

    async def _run_namesrv(self, process: Process) -> None:
        config = NamesrvConfig(
            listen=(process.machine.host, NAMESRV_PORT),
            data_dir=f"/{NAME_SERVER}/data",
            log=self._world.logger(NAME_SERVER),
            **self.security(NAME_SERVER),
        )
        self.name_server = NameServer(process.env, config)
        await self.name_server.run()

    async def run_program(self, process: Process) -> None:
        """Run a client program in `process` until cancelled. Subclasses choose the program by the machine's name."""
        await trio.sleep_forever()

    def built(self, process: Process, node: BrokerNode) -> None:
        """Called after a broker is constructed and before it starts, so that subclasses can observe it."""

    def security(self, name: str) -> dict[str, Any]:
        """Return a server's settings for access control."""
        return {}

    def broker_config(self, name: str, **settings: Any) -> BrokerConfig:
        address = (self._world.machines[name].host, BROKER_PORT)
        return BrokerConfig(
            cluster="sim",
            broker_name=GROUP,
            node_id=name,
            broker_id=int(name[1:]),
            listen=address,
            advertised=address,
            namesrv=(self.namesrv,),
            group=self.group_config(name, GROUP),
            data_dir=f"/{name}/data",
            **self.security(name),
            **settings,
        )

    async def stop_node(self, name: str) -> None:
        if name in self.nodes:
            await self.nodes[name].stop(0.5)

    def is_excused(self, process: Process, error: BaseException) -> bool:
        return excuses(process, error)

    def leftovers(self) -> str | None:
        return self.waiting_records()
