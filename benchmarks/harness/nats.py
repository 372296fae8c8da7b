"""Runs a NATS JetStream cluster for comparisons. Go builds the version that ``nats_server/go.mod`` pins."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Self

from benchmarks.harness import java
from benchmarks.harness.clusters import REPOSITORY

_REPLICAS = 3


def _build() -> Path:
    """Build the server into ``.cache/`` unless it is up to date, and return its path. Raises java.ToolMissing."""
    if shutil.which("go") is None:
        raise java.ToolMissing("go is not on PATH; install it to build benchmarks/nats_server")
    target, source = java.CACHE / "nats-server", REPOSITORY / "benchmarks" / "nats_server"
    command = ["go", "build", "-buildvcs=false", "-o", str(target), "github.com/nats-io/nats-server/v2"]
    done = subprocess.run(command, cwd=source, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise java.ToolMissing(f"Go could not build benchmarks/nats_server: {done.stderr[-500:]}")
    return target


class NatsCluster(java.ServerGroup):
    """Three NATS servers with JetStream and default settings. Leaving the context kills them and deletes the data.

    :param data: parent of the temporary data directory
    """

    def __init__(self, data: Path | None = None) -> None:
        self._program = str(_build())
        super().__init__("nats", data)

    @property
    def addresses(self) -> str:
        """The addresses for clients, separated by commas."""
        return ",".join(server.address for server in self._servers)

    def __enter__(self) -> Self:
        """Start all processes without waiting for them to become ready."""
        routes = [f"nats://127.0.0.1:{self._ports.first + _REPLICAS + k}" for k in range(_REPLICAS)]
        for k, route in enumerate(routes):
            name, port = f"n{k}", self._ports.first + k
            command = [self._program, f"--name={name}", "--addr=127.0.0.1", f"--port={port}", "--jetstream"]
            command += [f"--store_dir={self._folder / name}", "--cluster_name=bench", f"--cluster={route}"]
            command += [f"--routes={','.join(routes)}"]
            self._servers.append(
                java.Server(name, "broker", f"127.0.0.1:{port}", command, self._folder / f"{name}.log")
            )
            self._servers[-1].launch()
        return self
