"""The files and commands of the guide for three hosts, extracted from the docs and run in network namespaces."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.cluster.containers import Containers, containers, needs
from tests.support.cluster.harness import wait_for
from tests.support.env import HANG_S
from tests.support.trees import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400), needs("ip", "unshare", "nsenter", "setpriv", "haproxy")]

HOSTS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
BALANCER = "10.0.0.10"
CONFIG = ("--config", "/etc/quorate/cluster.toml")
SYSTEMCTL = r"""#!/bin/sh
# Stands in for `systemctl enable --now UNIT...`. Each unit leaves its log and its pid in /var/lib/run.
[ "$1 $2" = "enable --now" ] || exit 1
shift 2
for unit; do
    case $unit in
        haproxy) start="haproxy -db -f /etc/haproxy/haproxy.cfg" ;;
        *) start=$(sed -n "s|^ExecStart=/opt/quorate/bin/||p" "/etc/systemd/system/${unit%@*}@.service" |
            sed "s|%i|${unit#*@}|") ;;
    esac
    $start >> "/var/lib/run/$unit.log" 2>&1 &
    echo $! > "/var/lib/run/$unit.pid"
done
"""
ASK_MASTER = """
import sys, quorate.blocking
from quorate.remoting.bodies import decode_topic_route
from quorate.remoting.codes import MASTER_ID, RequestCode
with quorate.blocking.connect(sys.argv[1]) as mq:
    route = decode_topic_route(mq.admin.call(sys.argv[1], RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "orders"}).body)
    master = route.broker_datas[0].broker_addrs[MASTER_ID]
    try:
        print(master, mq.admin.raft.describe(master)["role"])
    except quorate.Unavailable as error:
        print(error)
"""
"""Prints the master in a stock client's route, and the role of the node that responds there."""


def blocks(page: str, heading: str) -> list[tuple[str, str]]:
    """Return the language and the text of each code block between a page's heading and the next heading."""
    text = (ROOT / "docs" / "guides" / page).read_text(encoding="utf-8")
    section = re.split(r"\n##+ ", text.partition(f"# {heading}\n")[2])[0]
    return re.findall(r"```(\w+)\n(.*?)```", section, re.DOTALL)


class Hosts:
    """The guide's machines. Each has its own address, /etc and /var/lib, and they share the backup directory."""

    def __init__(self, started: Containers) -> None:
        self._containers = started
        self.folder = started.folder
        self.guide = blocks("operations.md", "On several hosts")
        self._files = {"/etc/haproxy/haproxy.cfg": ROOT / "deploy" / "haproxy" / "haproxy.cfg"}
        for text in (text for language, text in self.guide if language != "sh"):
            target = text.partition("\n")[0].removeprefix("# ")
            self._files[target] = self.folder / Path(target).name
            self._files[target].write_text(text)
        (self.folder / "bin").mkdir()
        (self.folder / "bin" / "systemctl").write_text(SYSTEMCTL)
        (self.folder / "bin" / "systemctl").chmod(0o755)

    def boot(self, host: str) -> None:
        folders = {f"/var/lib/{name}": self.folder / host / name for name in ("quorate", "run")}
        folders["/var/backups"] = self.folder / "backups"
        for folder in folders.values():
            folder.mkdir(parents=True, exist_ok=True)
        path = f"{self.folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {"PATH": path, "QUORATE__GROUP__SEGMENT_BYTES": str(8 << 20)}
        script = f"ip address add {host}/24 dev eth0 && touch /var/lib/run/booted && exec sleep infinity"
        self._containers.start(host, ["sh", "-c", script], environment, {**self._files, **folders}, 0)
        wait_for((self.folder / host / "run" / "booted").exists, HANG_S, f"the boot of {host}")

    def run(self, host: str, *command: str) -> str:
        return self._containers.running[host].output(*command)

    def follow(self, block: str) -> str:
        """Run a block of commands, each on the host that the comment above it names. Return the output."""
        parts = re.split(r"^# on (\S+)\n", block, flags=re.MULTILINE)
        assert parts[0] == "", "the block does not name its host"
        return "".join(
            self.run(host, "sh", "-ec", script) for host, script in zip(parts[1::2], parts[2::2], strict=True)
        )

    def kill_units(self, host: str) -> None:
        for path in (self.folder / host / "run").glob("*.pid"):
            pid = int(path.read_text())
            path.unlink()
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            wait_for(lambda pid=pid: not Path(f"/proc/{pid}/cwd").exists(), HANG_S, "its exit")  # type: ignore[misc]


@contextmanager
def guide_hosts(folder: Path) -> Iterator[Hosts]:
    with containers(folder) as started:
        hosts = Hosts(started)
        try:
            for host in (*HOSTS, BALANCER):
                hosts.boot(host)
            yield hosts
        except BaseException:
            for log in sorted(folder.glob("*/run/*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-10:], sep="\n")
            raise
        finally:
            for host in (*HOSTS, BALANCER):
                hosts.kill_units(host)


def test_the_guide_builds_a_cluster_that_survives_a_host_and_is_restored(tmp_path: Path) -> None:
    with guide_hosts(tmp_path) as hosts:
        start, trial = (text for language, text in hosts.guide if language == "sh")
        hosts.follow(start)
        output = hosts.follow(trial)
        assert "offset 0  hello" in output and "body        hello" in output and "control plane: 0 users" in output

        def quorate(host: str, *arguments: str) -> str:
            return hosts.run(host, "quorate", *arguments, *CONFIG)

        def behind_master(host: str) -> str:
            return hosts.run(host, "python", "-c", ASK_MASTER, f"{host}:9876").strip()

        leader = json.loads(quorate(HOSTS[0], "raft", "list", "--json"))[0]["leader"]
        wait_for(lambda: behind_master(HOSTS[0]) == f"{BALANCER}:10911 leader", HANG_S, "the leader at the address")
        lost, survivor = HOSTS[int(leader[1])], HOSTS[int(leader[1]) - 1]
        hosts.kill_units(lost)
        quorate(survivor, "produce", "orders", "later", "--timeout", "30")
        wait_for(lambda: behind_master(survivor) == f"{BALANCER}:10911 leader", HANG_S, "the next leader there")
        assert re.findall(r"  (\w+)\n", quorate(survivor, "consume", "orders")) == ["hello", "later"]

        # All disks are lost, and the guide's backup is restored on every host.
        ((_, restore),) = blocks("recovery.md", "Restoring")
        for host in (*HOSTS, BALANCER):
            hosts.kill_units(host)
            for directory in (tmp_path / host / "quorate").glob("n*"):
                shutil.rmtree(directory)
        for number, host in enumerate(HOSTS):
            hosts.run(host, "sh", "-ec", re.sub(r"--node (ns?)1", rf"--node \g<1>{number}", restore))
        hosts.follow(start)
        quorate(survivor, "health", "--wait")
        quorate(survivor, "produce", "orders", "restored")
        assert re.findall(r"  (\w+)\n", quorate(survivor, "consume", "orders")) == ["hello", "restored"]
