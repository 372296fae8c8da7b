"""A name server and brokers with access control, in this process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

import quorate
from namesrv.config import NamesrvConfig
from namesrv.server import NameServer
from quorate.access.config import AccessConfig, AccessMode
from quorate.runtime.cluster_secrets import ClusterSecrets
from tests.support.broker.node_rig import Cluster, cluster_of
from tests.support.env import test_env


@asynccontextmanager
async def secured_cluster(
    folder: Path, brokers: int = 1, *, open_routes: bool = True
) -> AsyncIterator[tuple[quorate.Client, str, Cluster]]:
    """Yield the administrator's client, the address of the name server, and the brokers."""
    env, admin_file = test_env(folder), folder / "admin.toml"
    admin_file.touch(0o600)
    admin_file.write_text('access_key = "admin"\nsecret_key = "admin-secret"\n')
    security: dict[str, Any] = {
        "access": AccessConfig(AccessMode.ENFORCE, str(admin_file), open_routes),
        "secrets": ClusterSecrets(b"a secret that only the nodes know"),
    }
    async with trio.open_nursery() as nursery:
        config = NamesrvConfig(listen=("127.0.0.1", 0), data_dir=f"{folder}/ns0", **security)
        host, port = await nursery.start(NameServer(env, config).run)
        namesrv = f"{host}:{port}"
        async with (
            cluster_of(brokers, folder, (namesrv,), **security) as (cluster, _),
            quorate.connect(namesrv, env=env, credentials=admin_file) as admin,
        ):
            await cluster.leader()
            while [len(each.broker_addrs) for each in (await admin.admin.cluster()).broker_addr_table.values()] != [
                brokers
            ]:
                await env.clock.sleep(0.05)
            yield admin, namesrv, cluster
        nursery.cancel_scope.cancel()
