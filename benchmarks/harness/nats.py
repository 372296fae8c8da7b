"""Runs a NATS JetStream cluster for comparisons. Go builds the version that ``nats_server/go.mod`` pins."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Self

from benchmarks.harness import go, java, wire
from benchmarks.harness.generator import Security
from benchmarks.harness.secured import write_certificates

_REPLICAS = 3


class NatsCluster(java.ServerGroup):
    """Three NATS servers with JetStream and default settings. Leaving the context kills them and deletes the data.

    :param data: parent of the temporary data directory
    :param syncs: set ``sync_interval: always``, with which a server syncs each write
    :param is_secured: require TLS and a user with permissions of every client
    """

    def __init__(self, data: Path | None = None, *, syncs: bool = False, is_secured: bool = False) -> None:
        self._syncs = syncs
        self._program = str(go.build("nats_server", "github.com/nats-io/nats-server/v2"))
        super().__init__("nats", data)
        self.security = Security()
        if is_secured:
            write_certificates(self._folder)
            self.security = Security(wire.Keys("bench-user", f"s{secrets.token_hex(16)}"), str(self._folder / "ca.crt"))

    @property
    def addresses(self) -> str:
        """The addresses for clients, separated by commas."""
        return ",".join(server.address for server in self._servers)

    def __enter__(self) -> Self:
        """Start all processes without waiting for them to become ready."""
        routes = [f"nats://127.0.0.1:{self._ports.first + _REPLICAS + k}" for k in range(_REPLICAS)]
        config = self._folder / "server.conf"
        settings = "jetstream { sync_interval: always }\n" if self._syncs else ""
        if (keys := self.security.keys) is not None:
            rules = '{ allow: ">", deny: "load_private.>" }'
            user = f"user: {keys.access_key}, password: {keys.secret_key}"
            settings += f"authorization {{ users: [{{ {user}, permissions: {{ publish: {rules} }} }}] }}\n"
            settings += f'tls {{ cert_file: "{self._folder}/node.crt", key_file: "{self._folder}/node.key" }}\n'
        config.write_text(settings)
        for k, route in enumerate(routes):
            name, port = f"n{k}", self._ports.first + k
            command = [self._program, f"--name={name}", "--addr=127.0.0.1", f"--port={port}", "--jetstream"]
            command += [f"--store_dir={self._folder / name}", "--cluster_name=bench", f"--cluster={route}"]
            command += [f"--routes={','.join(routes)}"]
            command += [f"--config={config}"] if settings else []
            self._servers.append(
                java.Server(name, "broker", f"127.0.0.1:{port}", command, self._folder / f"{name}.log")
            )
            self._servers[-1].launch(self._session)
        return self
