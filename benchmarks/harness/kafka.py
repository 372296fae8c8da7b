"""Runs a Kafka cluster for comparisons: three nodes, each both broker and KRaft controller.

Maven downloads the jars (``kafka_server/pom.xml``) into ``.cache/`` once; later starts need only ``java``.
"""

from __future__ import annotations

import base64
import signal
import subprocess
import uuid
from pathlib import Path
from typing import Self

from benchmarks.harness import java, kernel

VERSION = "4.4.0"
REPLICAS = 3
# The JVM options of `kafka-server-start.sh`.
_JVM = "-Xms1g -Xmx1g -server -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35"
_LOG_LEVEL = "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"


class KafkaFailed(Exception):
    """Formatting a Kafka node's data directory failed."""


class KafkaCluster(java.ServerGroup):
    """A three-node Kafka cluster with replication factor 3, ``min.insync.replicas=2`` and otherwise default settings.

    Leaving the context kills the processes and deletes the data.

    :param data: parent of the temporary data directory
    """

    def __init__(self, data: Path | None = None) -> None:
        super().__init__("kafka", data)

    @property
    def addresses(self) -> str:
        """The bootstrap servers, separated by commas."""
        return ",".join(self._address(k) for k in range(REPLICAS))

    def __enter__(self) -> Self:
        """Start all processes without waiting for them to become ready.

        :raises java.ToolMissing: Java or the server jars are unavailable
        """
        jars = java.class_path("kafka_server", VERSION)
        cluster = base64.urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip("=")
        voters = ",".join(f"{k}@{self._address(REPLICAS + k)}" for k in range(REPLICAS))
        for k in range(REPLICAS):
            home = self._folder / f"n{k}"
            properties = {
                "process.roles": "broker,controller",
                "node.id": str(k),
                "controller.quorum.voters": voters,
                "controller.listener.names": "CONTROLLER",
                "listeners": f"PLAINTEXT://{self._address(k)},CONTROLLER://{self._address(REPLICAS + k)}",
                "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
                "log.dirs": f"{home}/logs",
                "default.replication.factor": str(REPLICAS),
                "min.insync.replicas": "2",
                "group.initial.rebalance.delay.ms": "0",  # As in the server.properties that Kafka ships.
                "offsets.topic.replication.factor": str(REPLICAS),
            }
            file = str(java.write_properties(home / "server.properties", properties))
            program = ["java", *_JVM.split(), _LOG_LEVEL, "-cp", jars]
            self._format([*program, "kafka.tools.StorageTool", "format", f"--cluster-id={cluster}", "-c", file])
            self._servers.append(
                java.Server(f"n{k}", "broker", self._address(k), [*program, "kafka.Kafka", file], home / "out.log")
            )
        for server in self._servers:
            server.launch(self._session)
        return self

    def freeze(self) -> None:
        """Suspend all processes with SIGSTOP, so that the cluster stays warm but uses no CPU."""
        kernel.signal_all(self.pids, signal.SIGSTOP)

    def thaw(self) -> None:
        """Resume the suspended processes. The nodes need a few seconds to reconnect to each other."""
        kernel.signal_all(self.pids, signal.SIGCONT)

    def _address(self, number: int) -> str:
        return f"127.0.0.1:{self._ports.first + number}"

    @staticmethod
    def _format(command: list[str]) -> None:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise KafkaFailed(f"cannot format the data directory: {done.stdout[-500:]}{done.stderr[-500:]}")
