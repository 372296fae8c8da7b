"""Runs container commands without a container engine, each in its own network and mount namespace.

As in Kubernetes, every start gets a new IP address, a container finds its own name in /etc/hosts, and other names come
from a DNS server that learns them late. The machine's own network and mounts are not changed. Requires root.
"""

from __future__ import annotations

import os
import shlex
import shutil
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest
from attrs import define
from trio._core import _thread_cache

from quorate.runtime.faults import namespaces
from tests.support.env import HANG_S

IPV4, IPV6 = ip_interface("10.88.0.1/24"), ip_interface("fd00:88::1/64")
"""The bridge's address in a network of each kind. Containers get the following ones."""
DNS_DELAY_S = 3.0
"""How long a name keeps its previous address, or none, after its container has started."""
OWN_ADDRESS = "status.podIP"
SERVER_FAILURE, _NO_SUCH_NAME, REFUSED = 2, 3, 5
_RECORD_TYPES = {4: b"\0\x01", 6: b"\0\x1c"}


def needs(*programs: str) -> pytest.MarkDecorator:
    """Skip a test unless this machine has network namespaces and these programs."""
    missing = [program for program in programs if shutil.which(program) is None]
    reason = f"install {', '.join(missing)}" if missing else namespaces.unavailable_reason()
    return pytest.mark.skipif(reason is not None, reason=f"{reason}")


@contextmanager
def private_network(address: str) -> Iterator[None]:
    """Run the block, and every thread and process that it starts, in a network namespace that has only `address`."""
    namespace = namespaces.Namespace(address, "255.255.255.255")
    try:
        # A thread keeps its namespace, so trio must reuse no idle thread across this boundary.
        with namespace.entered(), patch.object(_thread_cache, "THREAD_CACHE", _thread_cache.ThreadCache()):
            yield
    finally:
        namespace.close()


@define
class Container:
    address: str
    process: subprocess.Popen[bytes]
    prefix: list[str]
    """The command that runs a program as the container's user, with its environment."""

    def run(self, *command: str, within_s: float = HANG_S) -> subprocess.CompletedProcess[str]:
        """Run a command in the container, as `kubectl exec` does."""
        entering = ["nsenter", f"--target={self.process.pid}", "--net", "--mount", "--uts"]
        whole = [*entering, *self.prefix, *command]
        return subprocess.run(whole, capture_output=True, text=True, timeout=within_s, check=False)

    def output(self, *command: str) -> str:
        ran = self.run(*command)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout


class Containers:
    """The running containers by host name, on one bridge, and their DNS server."""

    def __init__(self, folder: Path, gateway: IPv4Interface | IPv6Interface) -> None:
        self.folder = folder
        self.dns_failures: dict[str, int | None] = {}
        """The names whose queries fail, each with the response code, or None for no response."""
        self._gateway = gateway
        self.running: dict[str, Container] = {}
        self._records: dict[str, list[tuple[float, str]]] = {}
        self._numbers = count(2)

    def start(
        self, host: str, command: Sequence[str], environment: Mapping[str, str], mounts: Mapping[str, Path], user: int
    ) -> None:
        """Start a container. `mounts` maps paths below /etc and /var/lib to directories or files of this machine.

        A variable with the value `OWN_ADDRESS` gets the container's IP address.
        """
        number = next(self._numbers)
        address, etc = str(self._gateway.network[number]), self.folder / f"etc-{number}"
        etc.mkdir()
        (etc / "hosts").write_text(f"127.0.0.1 localhost\n{address} {host}\n")
        (etc / "resolv.conf").write_text(f"nameserver {self._gateway.ip}\n")
        (etc / "nsswitch.conf").write_text("hosts: files dns\n")
        steps = [
            ["hostname", host.partition(".")[0]],
            ["ip", *_adding(ip_interface((address, self._gateway.network.prefixlen)), "eth0").split()],
            *(["ip", "link", "set", device, "up"] for device in ("lo", "eth0")),
            ["mount", "-n", "--bind", str(etc), "/etc"],
            *(["mount", "-n", "-t", "tmpfs", "tmpfs", path] for path in ("/var/lib", "/dev/shm")),
        ]
        for target, source in mounts.items():
            create = ["mkdir", "-p", target] if source.is_dir() else ["install", "-D", "/dev/null", target]
            steps += [create, ["mount", "-n", "--bind", str(source), target]]
        variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **environment}
        # The user may read all files, because this Python may be installed in root's home directory.
        reading = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
        prefix = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *reading, "env", "-i", "-C", "/"]
        prefix += [f"{name}={address if value == OWN_ADDRESS else value}" for name, value in variables.items()]
        script = " && ".join(["echo", "read -r _", *map(shlex.join, steps), f"exec {shlex.join([*prefix, *command])}"])
        with (self.folder / f"{host}.log").open("ab") as log:
            unsharing = ["unshare", "--net", "--uts", "--mount", "--propagation=private", "sh", "-c", f"{script} >&2"]
            process = subprocess.Popen(unsharing, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
        self.running[host] = Container(address, process, prefix)
        assert process.stdin is not None and process.stdout is not None
        with process.stdin, process.stdout:
            process.stdout.readline()  # the namespaces exist
            _ip(f"link add v{number} up master pods type veth peer name eth0 netns {process.pid}")
            process.stdin.write(b"\n")
        self.publish(host, address)

    def publish(self, name: str, address: str) -> None:
        """Make `name` resolve to `address`, after `DNS_DELAY_S`."""
        self._records.setdefault(name, []).append((time.monotonic() + DNS_DELAY_S, address))

    def kill(self, host: str) -> None:
        process = self.running.pop(host).process
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        with suppress(OSError):  # the container has ended by itself
            for child in children.read_text().split():
                os.kill(int(child), 9)
        process.kill()
        process.wait()

    def serve_dns(self, server: socket.socket) -> None:
        """Respond to queries for addresses, until an empty datagram arrives."""
        while (received := server.recvfrom(512))[0]:
            query, client = received
            labels, at = [], 12
            while query[at]:
                labels.append(query[at + 1 : at + 1 + query[at]].decode())
                at += 1 + query[at]
            name, kind, record = ".".join(labels), query[at + 1 : at + 3], b""
            known = [found for since, found in self._records.get(name, ()) if since <= time.monotonic()]
            code = self.dns_failures.get(name, 0 if known else _NO_SUCH_NAME)
            if code is None:
                continue
            if code == 0 and kind == _RECORD_TYPES[self._gateway.version]:
                packed = ip_address(known[-1]).packed
                record = struct.pack(">H2sHIH", 0xC00C, kind, 1, 1, len(packed)) + packed
            header = struct.pack(">2sHHHHH", query[:2], 0x8580 | code, 1, bool(record), 0, 0)
            server.sendto(header + query[12 : at + 5] + record, client)


def _adding(address: IPv4Interface | IPv6Interface, device: str) -> str:
    """Return the arguments of `ip` that add an address, which can be bound at once."""
    return f"address add {address} dev {device}" + " nodad" * (address.version == 6)


def _ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


@contextmanager
def containers(folder: Path, gateway: IPv4Interface | IPv6Interface = IPV4) -> Iterator[Containers]:
    """Yield an empty set of containers, which the calling thread can reach by IP address. Kills them at the end."""
    family, dns_address = socket.AF_INET if gateway.version == 4 else socket.AF_INET6, (str(gateway.ip), 53)
    with private_network("10.89.0.1"), socket.socket(family, socket.SOCK_DGRAM) as server:
        _ip("link add pods up address 02:00:00:00:00:01 type bridge")
        _ip(_adding(gateway, "pods"))
        server.bind(dns_address)
        started = Containers(folder, gateway)
        dns = threading.Thread(target=started.serve_dns, args=(server,))
        dns.start()
        try:
            yield started
        finally:
            for host in list(started.running):
                started.kill(host)
            server.sendto(b"", dns_address)
            dns.join()
