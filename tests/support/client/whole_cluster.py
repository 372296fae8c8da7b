"""A real name server, broker and client in this process, for tests that the fake cluster cannot support."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio

import quorate
from namesrv.config import NamesrvConfig
from namesrv.server import NameServer
from quorate.access.config import AccessConfig
from quorate.remoting.errors import ConnectFailed
from tests.support.broker.node_rig import Cluster, cluster_of
from tests.support.env import test_env
from tests.support.security import SECRETS, access_config


@asynccontextmanager
async def whole_cluster(
    folder: Path, brokers: int = 1, *, access: AccessConfig | None = None, **settings: Any
) -> AsyncIterator[tuple[quorate.Client, str, Cluster]]:
    """Yield a client, the address of the name server, and the brokers. `settings` go to `BrokerConfig`.

    With `access`, all nodes enforce it and the client is the administrator.
    """
    env = test_env(folder)
    security: dict[str, Any] = {"access": access, "secrets": SECRETS} if access else {}
    async with trio.open_nursery() as nursery:
        config = NamesrvConfig(listen=("127.0.0.1", 0), data_dir=f"{folder}/ns0", **security)
        host, port = await nursery.start(NameServer(env, config).run)
        namesrv = f"{host}:{port}"
        async with (
            cluster_of(brokers, folder, (namesrv,), **security, **settings) as (cluster, _),
            quorate.connect(namesrv, env=env, credentials=access and access.admin_file) as mq,
        ):
            await cluster.leader()
            yield mq, namesrv, cluster
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def secured_cluster(
    folder: Path, brokers: int = 1, *, open_routes: bool = True, **settings: Any
) -> AsyncIterator[tuple[quorate.Client, str, Cluster]]:
    """Run a `whole_cluster` with access control, and wait until the route lists all brokers."""
    access = access_config(folder, open_routes=open_routes)
    async with whole_cluster(folder, brokers, access=access, **settings) as (admin, namesrv, cluster):
        while sum(len(one.broker_addrs) for one in (await admin.admin.cluster()).broker_addr_table.values()) < brokers:
            await admin.clock.sleep(0.05)
        yield admin, namesrv, cluster


def now(mq: quorate.Client) -> datetime:
    """Return the time on the client's wall clock, which is virtual in unit tests."""
    return datetime.fromtimestamp(mq.clock.wall_ms() / 1000, UTC)


async def unreachable(*_: object) -> None:
    """Replace `Registration.invoke` with this to cut a node off from the other Raft groups."""
    raise ConnectFailed("partitioned")


@asynccontextmanager
async def second_raft_group(folder: Path, namesrv: str, **settings: Any) -> AsyncIterator[Cluster]:
    """Run `broker-b` with one node, and wait until the name server lists it."""
    async with cluster_of(1, folder / "b", (namesrv,), broker_name="broker-b", **settings) as (cluster, _):
        await cluster.nodes[await cluster.leader()].registration.routed.wait()
        yield cluster
