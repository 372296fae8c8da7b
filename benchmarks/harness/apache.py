"""Runs Apache RocketMQ's name server, brokers and gRPC proxy as a baseline for comparisons.

Maven downloads the jars (``apache_server/pom.xml`` and ``apache_proxy/pom.xml``) once; later starts need only ``java``.
``python -m benchmarks.harness.apache dledger --proxy`` keeps one cluster running until Ctrl-C.

All servers advertise and dial only loopback addresses. The name server and the brokers' client ports also listen only
on loopback. Apache has no such setting for its replication ports or for the proxy, which listen on every interface.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

from benchmarks.harness import java, kernel, wire
from benchmarks.harness.clusters import Cluster, Node
from benchmarks.harness.session import Session
from chaos.live.apache import (
    BROKER_CLASS,
    CLUSTER_NAME,
    HEAP,
    NAMESRV_CLASS,
    broker_settings,
    dledger_settings,
    java_command,
    namesrv_settings,
)
from quorate.runtime.system.ports import PortRange, take_ports

VERSION = "5.3.3"
_CONFIGURATION = "conf/server.conf"
_LOOPBACK_ONLY = {"bindAddress": "127.0.0.1"}
_PROXY_CLASS = "org.apache.rocketmq.proxy.ProxyStartup"
_PROXY_READY = b"rocketmq-proxy startup successfully"
_PROXY_LIMIT_S = 180.0


class ApacheCluster(Cluster):
    """An Apache RocketMQ cluster with asynchronous flush: a DLedger group of three brokers, or one unreplicated master.

    :param mode: ``dledger`` or ``plain``
    :param port_base: first of 60 free ports
    :param data: parent of the temporary data directory
    :param heap: heap size of each broker, in JVM notation
    :param settings: extra properties for each broker's configuration file
    :param leader: the name of a DLedger member, such as ``n0``, to which leadership returns after every election
    """

    def __init__(
        self,
        mode: str,
        port_base: int | None = None,
        data: Path | None = None,
        heap: str = HEAP,
        settings: Mapping[str, str] | None = None,
        leader: str | None = None,
    ) -> None:
        if mode not in ("dledger", "plain"):
            raise ValueError(f"unknown mode: {mode}")
        self.mode = mode
        self.title = f"Apache {VERSION} " + ("DLedger" if mode == "dledger" else "plain master")
        self.broker_name = "apache-a" if mode == "dledger" else "apache-p"
        self.replicas = 3 if mode == "dledger" else 1
        self._ports: PortRange | None = None
        if port_base is None:
            self._ports = take_ports()
            port_base = self._ports.first
        self._base = port_base
        self._parent = data
        self._heap = heap
        self._settings = dict(settings or {}) | ({} if leader is None else {"preferredLeaderId": leader})
        self._preferred = leader
        self._folder: Path | None = None
        self._servers: list[java.Server] = []
        self._session = Session()
        self._frozen = False

    @property
    def namesrv(self) -> str:
        return f"127.0.0.1:{self._base}"

    @property
    def proxy(self) -> str:
        """The address at which the proxy serves gRPC after `start_proxy`, with and without TLS."""
        return f"127.0.0.1:{self._base + 50}"

    @property
    def nodes(self) -> list[Node]:
        return [
            Node(server.name, server.kind, pid, server.address)
            for server in self._servers
            if (pid := server.pid) is not None
        ]

    def start(self) -> None:
        """Start all processes without waiting for them to become ready.

        :raises java.ToolMissing: Java or the server jars are unavailable
        """
        jars = java.class_path("apache_server", VERSION)
        folder = self._folder = Path(tempfile.mkdtemp(prefix=f"apache-{self.mode}-", dir=self._parent))
        namesrv_home = folder / "namesrv"
        namesrv_file = java.write_properties(
            namesrv_home / _CONFIGURATION, namesrv_settings(str(namesrv_home), self._base) | _LOOPBACK_ONLY
        )
        self._servers = [
            java.Server(
                "namesrv",
                "namesrv",
                self.namesrv,
                java_command(str(namesrv_home), "256m", jars, NAMESRV_CLASS, str(namesrv_file)),
                namesrv_home / "out.log",
            )
        ]
        ports = [self._base + 10 + 10 * k for k in range(self.replicas)]
        peers = {f"n{k}": f"127.0.0.1:{port + 5}" for k, port in enumerate(ports)}
        for k, port in enumerate(ports):
            home = folder / f"n{k}"
            properties = broker_settings(str(home), self.broker_name, port, self.namesrv) | _LOOPBACK_ONLY
            if self.mode == "dledger":
                properties |= dledger_settings(self.broker_name, f"n{k}", peers)
            file = java.write_properties(home / _CONFIGURATION, properties | self._settings)
            command = java_command(str(home), self._heap, jars, BROKER_CLASS, str(file))
            self._servers.append(java.Server(f"n{k}", "broker", f"127.0.0.1:{port}", command, home / "out.log"))
        for server in self._servers:
            server.launch(self._session)

    def start_proxy(self, settings: Mapping[str, object] | None = None) -> None:
        """Start Apache's proxy in cluster mode in front of the started brokers, and wait until it serves gRPC.

        :param settings: extra fields for the proxy's JSON configuration
        :raises java.ToolMissing: Java or the proxy's jars are unavailable
        :raises TimeoutError: the brokers or the proxy did not become ready
        :raises ChildProcessError: the proxy exited
        """
        assert self._folder is not None
        jars = java.class_path("apache_proxy", VERSION)
        self.wait_until_stable(quiet=1.0)  # The proxy exits if it cannot create its system topic.
        home = self._folder / "proxy"
        home.mkdir()
        file = home / "proxy.json"
        configuration = {
            "proxyMode": "cluster",
            "rocketMQClusterName": CLUSTER_NAME,
            "namesrvAddr": self.namesrv,
            "localServeAddr": "127.0.0.1",
            "grpcServerPort": wire.parse_address(self.proxy)[1],
            "remotingListenPort": self._base + 51,
        }
        file.write_text(json.dumps({**configuration, **(settings or {})}))
        properties = {
            "RMQ_PROXY_HOME": str(home),
            "java.io.tmpdir": str(home),
            "rmq.logback.configurationFile": "rmq.proxy.logback.xml",
            # Without this address, the clients inside the proxy would ask a public web server for one.
            "rocketmq.namesrv.addr": self.namesrv,
        }
        program, *arguments = java_command(str(home), self._heap, jars, _PROXY_CLASS, str(file), option="-pc")
        command = [program, *(f"-D{name}={value}" for name, value in properties.items()), *arguments]
        server = java.Server("proxy", "proxy", self.proxy, command, home / "out.log")
        self._servers.append(server)
        server.launch(self._session)

        def ready() -> bool | None:
            if server.pid is None:
                raise ChildProcessError(f"Apache's proxy exited: {server.log.read_text()[-1500:]}")
            return True if _PROXY_READY in server.log.read_bytes() else None

        wire.wait_until(ready, _PROXY_LIMIT_S, "Apache's proxy to start", pause=0.2)

    def stop(self) -> None:
        """Kill all processes and delete the data. Idempotent."""
        self._session.close()
        self._servers = []
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)
            self._folder = None
        if self._ports is not None:
            self._ports.release()

    def restart(self, name: str) -> None:
        """Restart a killed broker on its existing data."""
        next(server for server in self._servers if server.name == name).launch(self._session)

    def freeze(self) -> None:
        """Suspend all processes with SIGSTOP, so that the cluster stays warm but uses no CPU."""
        kernel.signal_all([node.pid for node in self.nodes], signal.SIGSTOP)
        self._frozen = True

    def thaw(self) -> None:
        """Resume the suspended processes and wait until they accept sends. DLedger elects a new leader first."""
        if not self._frozen:
            return
        kernel.signal_all([node.pid for node in self.nodes], signal.SIGCONT)
        self._frozen = False
        self.wait_until_stable()

    def wait_until_stable(self, quiet: float = 3.0) -> None:
        """Wait until every probe send has succeeded for ``quiet`` consecutive seconds, under the preferred leader.

        :raises TimeoutError: the cluster did not stabilize within three minutes
        """
        end = time.monotonic() + 180
        probe = self.probe("settle")
        try:
            good_since: float | None = None
            while good_since is None or time.monotonic() - good_since < quiet:
                if time.monotonic() > end:
                    raise TimeoutError(f"{self.title} did not stabilize within 180 s")
                if not probe.try_send() or not self._has_preferred_leader():
                    good_since = None
                elif good_since is None:
                    good_since = time.monotonic()
                time.sleep(0.05)
        finally:
            probe.close()
        self.wait_until_healthy()

    def _has_preferred_leader(self) -> bool:
        if self._preferred is None:
            return True
        try:
            node = self.leader()
        except wire.WireError:  # The name server is slow to respond right after a thaw.
            return False
        return node is not None and node.name == self._preferred


def jar_folder() -> Path:
    """Return a directory that holds all server jars, like ``lib`` in Apache's distribution.

    :raises java.ToolMissing: Java or the server jars are unavailable
    """
    folder = java.CACHE / "apache_server" / f"lib-{VERSION}"
    folder.mkdir(parents=True, exist_ok=True)
    for jar in map(Path, java.class_path("apache_server", VERSION).split(":")):
        if not (folder / jar.name).exists():
            (folder / jar.name).symlink_to(jar)
    return folder


def main() -> None:
    """Run one cluster until Ctrl-C or SIGTERM."""
    parser = argparse.ArgumentParser(description="Run an Apache RocketMQ cluster on loopback until Ctrl-C")
    parser.add_argument("mode", choices=["dledger", "plain"])
    parser.add_argument("--port-base", type=int, default=None)
    parser.add_argument("--data", type=Path, default=None)
    parser.add_argument("--heap", default=HEAP, help="JVM heap size of each broker")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="set a broker property")
    parser.add_argument("--proxy", action="store_true", help="also start the gRPC proxy")
    arguments = parser.parse_args()
    settings = dict(line.split("=", 1) for line in arguments.set)
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit(0))
    with ApacheCluster(arguments.mode, arguments.port_base, arguments.data, arguments.heap, settings) as cluster:
        begin = time.monotonic()
        cluster.start()
        probe = cluster.probe("first")
        first = probe.until_acknowledged(300)
        probe.close()
        cluster.wait_until_healthy()
        if arguments.proxy:
            cluster.start_proxy()
        nodes = [{"name": n.name, "kind": n.kind, "pid": n.pid, "listen": n.address} for n in cluster.nodes]
        summary = {"namesrv": cluster.namesrv, "first_acknowledged_s": round(first, 2), "nodes": nodes}
        print(json.dumps(summary), flush=True)
        print(f"up after {time.monotonic() - begin:.1f} s, pid {os.getpid()}; press Ctrl-C to stop", file=sys.stderr)
        try:
            signal.pause()
        except KeyboardInterrupt:
            pass


if __name__ == "__main__":
    main()
