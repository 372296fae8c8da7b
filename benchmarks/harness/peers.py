"""Runs a NATS JetStream cluster, and the Go program in ``benchmarks/peers`` that generates load for NATS and Kafka.

Go downloads and builds the server and the program into ``.cache/``, at the versions that ``go.mod`` pins.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, Self

from attrs import frozen

from benchmarks.harness import java, wire
from benchmarks.harness.clusters import REPOSITORY

_SOURCE = REPOSITORY / "benchmarks" / "peers"
_SERVER_MODULE = "github.com/nats-io/nats-server/v2"
_REPLICAS = 3
_READY_WITHIN_S = 120.0


class LoadFailed(Exception):
    """A load generator exited with an error or did not finish."""


@cache
def build() -> Path:
    """Build the NATS server and the load generator unless they are up to date, and return their directory.

    :raises java.ToolMissing: Go is missing, or the build failed
    """
    if shutil.which("go") is None:
        raise java.ToolMissing("go is not on PATH; install it to build benchmarks/peers")
    target = java.CACHE / "peers"
    command = ["go", "build", "-buildvcs=false", "-o", f"{target}/", ".", _SERVER_MODULE]
    done = subprocess.run(command, cwd=_SOURCE, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise java.ToolMissing(f"Go could not build benchmarks/peers: {done.stderr[-500:]}")
    return target


def run_generator(command: Sequence[str], limit_s: float) -> dict[str, Any]:
    """Run a load generator and return the JSON object that it prints. Raises LoadFailed."""
    try:
        done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False, timeout=limit_s)
    except subprocess.TimeoutExpired as error:
        raise LoadFailed(str(error)) from error
    if done.returncode != 0:
        raise LoadFailed(done.stderr.strip()[-300:])
    found: dict[str, Any] = json.loads(done.stdout)
    return found


@frozen
class PeerTopic:
    """A Kafka topic or a NATS stream, to which the Go program applies load.

    :ivar system: ``kafka`` or ``nats``
    :ivar addresses: the servers, separated by commas
    """

    system: str
    addresses: str
    pids: list[int]
    name: str

    def create(self) -> None:
        """Create the topic, waiting for the servers to start and for all replicas to be in sync. Raises LoadFailed."""
        failure = ""

        def created() -> dict[str, Any] | None:
            nonlocal failure
            try:
                return self.load("create", 0.0, 0.0)
            except LoadFailed as error:
                failure = str(error)
                return None

        try:
            wire.wait_until(created, _READY_WITHIN_S, f"{self.system} to create {self.name}", pause=0.5)
        except TimeoutError as error:
            raise LoadFailed(f"{error}: {failure}") from error

    def load(self, mode: str, warm: float, seconds: float, *options: str) -> dict[str, Any]:
        """Run one mode of the Go program and return its result. Raises LoadFailed."""
        command = [str(build() / "peers"), f"{self.system}-{mode}", f"-address={self.addresses}", f"-topic={self.name}"]
        command += [f"-pids={','.join(map(str, self.pids))}", f"-warm={warm}", f"-seconds={seconds}", *options]
        return run_generator(command, warm + seconds + 30)


class NatsCluster(java.ServerGroup):
    """Three NATS servers with JetStream and default settings. Leaving the context kills them and deletes the data.

    :param data: parent of the temporary data directory
    """

    def __init__(self, data: Path | None = None) -> None:
        self._program = str(build() / "nats-server")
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
