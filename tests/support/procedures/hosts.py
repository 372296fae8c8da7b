"""The machines of the guide for several hosts, in network and mount namespaces. Requires root.

Commands run as root and nodes as the service user, as in the guide. A script stands in for systemd.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import stat
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.cluster.containers import Containers, containers
from tests.support.cluster.harness import wait_for
from tests.support.env import HANG_S
from tests.support.procedures.guides import section
from tests.support.trees import ROOT

HOSTS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
BALANCER = "10.0.0.10"
NAMESRV = ";".join(f"{host}:9876" for host in HOSTS)
SERVICE_UID = 990
COMMAND_WITHIN_S = 400
SYSTEMCTL = r"""#!/bin/sh
# Each unit leaves its log and its pid in /var/lib/run.
verb=$1
shift
[ "$1" != --now ] || shift
case $verb in stop | restart | disable)
    for unit; do kill "$(cat "/var/lib/run/$unit.pid")"; done
    for unit; do
        while [ -e "/proc/$(cat "/var/lib/run/$unit.pid")/cwd" ]; do sleep 0.2; done
        rm "/var/lib/run/$unit.pid"
    done
esac
case $verb in start | restart | enable)
    for unit; do
        start="haproxy -db -f /etc/haproxy/haproxy.cfg"
        if [ "$unit" != haproxy ]; then
            file="/etc/systemd/system/${unit%@*}@.service"
            user=$(sed -n "s|^User=||p" "$file")
            start=$(sed -n "s|^ExecStart=/opt/quorate/bin/||p" "$file" | sed "s|%i|${unit#*@}|")
            start="setpriv --reuid=$user --regid=$user --clear-groups --inh-caps=-all --ambient-caps=-all $start"
        fi
        $start >> "/var/lib/run/$unit.log" 2>&1 &
        echo $! > "/var/lib/run/$unit.pid"
    done
esac
"""


def for_host(script: str, host: str) -> str:
    """Adapt commands that name the nodes of 10.0.0.2 to another host."""
    return re.sub(r"\b(ns?)1\b", rf"\g<1>{HOSTS.index(host)}", script)


def _toml(table: dict[str, Any], path: str = "") -> str:
    values, tables = "", ""
    for key, value in table.items():
        if isinstance(value, dict):
            tables += f"[{path}{key}]\n{_toml(value, f'{path}{key}.')}"
        elif isinstance(value, list):
            tables += "".join(f"[[{path}{key}]]\n{_toml(each, f'{path}{key}.')}" for each in value)
        else:
            values += f"{key} = {json.dumps(value)}\n"
    return values + tables


def _write_program(path: Path, text: str) -> None:
    draft = path.with_suffix(".new")
    draft.write_text(text)
    draft.chmod(0o755)
    draft.rename(path)


class Hosts:
    """Three hosts and a load balancer. Each has its own address, /etc and /var/lib, and they share /var/backups.

    `config` is the content of cluster.toml, which `configure` writes to the hosts.
    """

    def __init__(self, started: Containers, programs: Path) -> None:
        self._containers = started
        self._programs = [Path(sys.base_prefix), Path(sys.prefix), ROOT, programs]
        self.folder = started.folder
        self.guide = section("guides/operations.md", "On several hosts")
        self.config = tomllib.loads(self.guide.block("toml"))

    def etc(self, host: str) -> Path:
        """Return the directory that the host sees as /etc/quorate."""
        return self.folder / host / "etc"

    def data(self, host: str) -> Path:
        return self.folder / host / "data"

    def logs(self) -> list[Path]:
        return sorted(self.folder.glob("*/run/*.log"))

    def boot(self, host: str) -> None:
        run, unit = self.folder / host / "run", self.guide.block("ini")
        folders = {"/etc/quorate": self.etc(host), "/var/lib/quorate": self.data(host), "/var/lib/run": run}
        folders["/var/backups"] = self.folder / "backups"
        for folder in folders.values():
            folder.mkdir(parents=True, exist_ok=True)
        os.chown(self.data(host), SERVICE_UID, SERVICE_UID)
        _write_program(run / "systemctl", SYSTEMCTL)
        self.install(host, sys.executable)
        files = {
            unit.partition("\n")[0].removeprefix("# "): unit,
            "/etc/passwd": f"root:x:0:0::/:/bin/sh\nquorate:x:{SERVICE_UID}:{SERVICE_UID}::/:/bin/false\n",
            "/etc/group": f"root:x:0:\nquorate:x:{SERVICE_UID}:\n",
            "/etc/haproxy/haproxy.cfg": (ROOT / "deploy/haproxy/haproxy.cfg").read_text(),
        }
        for target, text in files.items():
            folders[target] = run / Path(target).name
            folders[target].write_text(text)
        folders |= {f"/var/lib/programs/{number}": path for number, path in enumerate(self._programs)}
        environment = {
            "PATH": f"/var/lib/run:{os.environ['PATH']}",
            "QUORATE_CONFIG": "/etc/quorate/cluster.toml",
            "QUORATE__GROUP__SEGMENT_BYTES": str(8 << 20),
        }
        steps = [*self._exposing_programs(), f"ip address add {host}/24 dev eth0", "touch /var/lib/run/booted"]
        self._containers.start(host, ["sh", "-ec", "; ".join([*steps, "exec sleep infinity"])], environment, folders, 0)
        wait_for((run / "booted").exists, HANG_S, f"the boot of {host}")

    def _exposing_programs(self) -> Iterator[str]:
        """Yield commands that let the service user reach Python and the code, even in root's home directory."""
        closed = {each for path in self._programs for each in path.parents if not each.stat().st_mode & stat.S_IXOTH}
        for folder in sorted(closed):
            yield f"mkdir -p {shlex.quote(str(folder))}; mount -n -t tmpfs tmpfs {shlex.quote(str(folder))}"
        for number, path in enumerate(map(shlex.quote, map(str, self._programs))):
            yield f"mkdir -p {path}; mount -n --bind /var/lib/programs/{number} {path}"

    def install(self, host: str, python: str) -> None:
        """Make `quorate` on the host run the code that this Python has."""
        program = f'#!/bin/sh\nexec {shlex.quote(python)} -P -m quorate "$@"\n'
        _write_program(self.folder / host / "run" / "quorate", program)

    def configure(self, changes: str = "") -> None:
        """Merge TOML tables into `config`, and write it to every host."""
        for name, table in tomllib.loads(changes).items():
            self.config.setdefault(name, {}).update(table)
        for host in HOSTS:
            (self.etc(host) / "cluster.toml").write_text(_toml(self.config))

    def copy(self, *patterns: str) -> None:
        """Copy files from /etc/quorate of the first host to the others, with their owners. n1 stands for their node."""
        source = self.etc(HOSTS[0])
        for host in HOSTS[1:]:
            names = " ".join(for_host(pattern, host) for pattern in patterns)
            subprocess.run(
                f"cp -a --parents {names} {shlex.quote(str(self.etc(host)))}", shell=True, cwd=source, check=True
            )

    def attempt(self, script: str, host: str = HOSTS[0]) -> subprocess.CompletedProcess[str]:
        return self._containers.running[host].run("sh", "-ec", script, within_s=COMMAND_WITHIN_S)

    def run(self, script: str, host: str = HOSTS[0]) -> str:
        """Run commands that must succeed, and return their output."""
        ran = self.attempt(script, host)
        assert ran.returncode == 0, f"on {host}: {script}\n{ran.stdout}{ran.stderr}"
        return ran.stdout

    def follow(self, block: str) -> str:
        """Run a block of a guide, each part where the comment above it says. Return the output."""
        parts = re.split(r"^# on (.+)\n", block, flags=re.MULTILINE)
        assert parts[0] == "", "the block does not name its host"
        output = ""
        for where, script in zip(parts[1::2], parts[2::2], strict=True):
            if not where.startswith("each host"):
                output += self.run(script, where)
            elif "at once" in where:
                with ThreadPoolExecutor(len(HOSTS)) as pool:
                    output += "".join(pool.map(self.run, [for_host(script, host) for host in HOSTS], HOSTS))
            else:
                output += "".join(self.run(for_host(script, host), host) for host in HOSTS)
        return output

    def start(self) -> None:
        self.follow(self.guide.blocks()[0])

    def restart(self, flags: str = "") -> None:
        """Do the guide's rolling restart. `flags` go to its `quorate` commands."""
        block = section("guides/operations.md", "Rolling restarts").block()
        self.follow(block.replace("quorate health", f"quorate health {flags}"))

    def kill_units(self, host: str) -> None:
        for path in (self.folder / host / "run").glob("*.pid"):
            pid = int(path.read_text())
            path.unlink()
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            wait_for(lambda pid=pid: not Path(f"/proc/{pid}/cwd").exists(), HANG_S, "its exit")  # type: ignore[misc]


@contextmanager
def guide_hosts(folder: Path, programs: Path) -> Iterator[Hosts]:
    """Yield the hosts with no unit running, in a network that the calling thread is part of.

    The service user can read the directory `programs`.
    """
    with containers(folder) as started:
        hosts = Hosts(started, programs)
        subprocess.run(["ip", "address", "add", "10.0.0.100/24", "dev", "pods"], check=True)
        try:
            for host in (*HOSTS, BALANCER):
                hosts.boot(host)
            hosts.configure()
            yield hosts
        finally:
            for host in (*HOSTS, BALANCER):
                hosts.kill_units(host)
            for log in hosts.logs():  # pytest shows this after a failure
                print(f"--- {log.name}", *log.read_text().splitlines()[-8:], sep="\n")
