"""A real cluster for one test, with its own folder and ports: `quorate up --detach --json` starts it, `down` stops
it."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from attrs import define, field

from chaos.live.disks import Disks
from quorate.cli.exits import NOBODY_REACHED
from quorate.cluster.config import default_text
from quorate.runtime.real import real_env
from quorate.runtime.system.ports import take_ports

QUORATE = (sys.executable, "-P", "-m", "quorate")
VERB_WITHIN_S = 120
"""Timeout for one command. All timeouts here suit a busy machine; a test that checks a duration sets its own."""
STATUS_EVERY_S = 0.25
"""Interval between status polls. Each starts a process, which must not slow down the nodes."""
BROKERS = ("n0", "n1", "n2")
"""The brokers of a cluster of one group, as shipped."""
SEGMENT_NAME_DIGITS = 20
JOINING = """
[[group.node]]
name = "n3"
listen = "127.0.0.1:10941"
peer = "127.0.0.1:10945"
join = true
"""
"""Appended to the shipped configuration, this adds a fourth broker that is no member yet."""


def quorate(
    *arguments: str,
    check: bool = True,
    within_s: float = VERB_WITHIN_S,
    environment: Mapping[str, str] | None = None,
    python: str | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run a command as a user would."""
    ran = subprocess.run(
        [python or QUORATE[0], *QUORATE[1:], *arguments],
        capture_output=True,
        text=True,
        timeout=within_s,
        check=False,
        env=None if environment is None else {**os.environ, **environment},
    )
    if check and ran.returncode != 0:
        raise AssertionError(f"quorate {' '.join(arguments)} ended with {ran.returncode}: {ran.stdout}{ran.stderr}")
    return ran


def config_with(*, flush: str = "async", **settings: int) -> str:
    """The configuration as shipped, with some settings of its group changed."""
    text, shipped = default_text(), 'flush = "async"'
    assert text.count(shipped) == 1
    lines = [f'flush = "{flush}"', *(f"{name} = {json.dumps(value)}" for name, value in settings.items())]
    return text.replace(shipped, "\n".join(lines))


def wait_for(condition: Callable[[], Any], within_s: float, what: str, every_s: float = 0.02) -> Any:
    """The first true value of `condition()`."""
    deadline = time.monotonic() + within_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            raise AssertionError(f"{what}: not within {within_s:g} s")
        time.sleep(every_s)


@define
class Cluster:
    """A running cluster and the commands that tests need."""

    data: Path
    document: Mapping[str, Any]
    port_base: int
    up_seconds: float
    _disks: Disks | None
    killed: list[str] = field(factory=list)

    @property
    def disks(self) -> Disks:
        assert self._disks is not None, "this cluster was started without faults"
        return self._disks

    @property
    def namesrv(self) -> str:
        return str(self.document["namesrv"])

    @property
    def credentials(self) -> str:
        """The path of the administrator's credentials file, in a cluster that was started with `secure`."""
        return str(self.document["credentials"])

    @property
    def keys(self) -> tuple[str, str]:
        """The administrator's access key and secret key."""
        document = tomllib.loads(Path(self.credentials).read_text())
        return document["access_key"], document["secret_key"]

    @property
    def ca(self) -> str:
        """The path of the certificate authority that `secure` generated."""
        return str(self.data / "security" / "ca.crt")

    def run_json(self, *arguments: str) -> Any:
        """The JSON document that a command prints."""
        return json.loads(quorate(*arguments, "--data", str(self.data), "--json").stdout)

    def processes(self) -> dict[str, dict[str, Any]]:
        """Return the processes listed in DATA/up.json, as `quorate ps` shows them."""
        state = json.loads((self.data / "up.json").read_bytes())
        return {node["name"]: node for node in state["nodes"]}

    def brokers(self) -> list[str]:
        return [name for name, node in self.processes().items() if node["kind"] == "broker"]

    def pid(self, name: str) -> int | None:
        process = self.processes()[name]["process"]
        return process["pid"] if process else None

    def address(self, name: str) -> tuple[str, int]:
        host, _, port = str(self.processes()[name]["listen"]).rpartition(":")
        return host, int(port)

    def kill(self, name: str) -> str:
        """`quorate kill`. Returns the node that it killed."""
        hit = str(self.run_json("kill", name)["killed"])
        self.killed.append(hit)
        return hit

    def signal(self, name: str, number: signal.Signals) -> None:
        pid = self.pid(name)
        assert pid is not None, f"{name} does not run"
        os.kill(pid, number)

    def stop(self, name: str) -> None:
        """Kill a node of a cluster that restarts none, and wait until it is gone."""
        self.kill(name)
        self.wait_down(name)

    def wait_down(self, *names: str, within_s: float = 30.0) -> None:
        """Wait until none of these nodes runs."""
        wait_for(lambda: not any(map(self.pid, names)), within_s, f"{', '.join(names)} down")

    def restart(self, name: str) -> None:
        """`quorate restart`. Returns when the node is ready."""
        self.run_json("restart", name)

    def kill_all_brokers_at_once(self) -> dict[str, int]:
        """Returns the pids that died."""
        pids: dict[str, int] = {}
        for name in self.brokers():
            pid = self.pid(name)
            assert pid is not None, f"{name} does not run"
            pids[name] = pid
        for pid in pids.values():
            os.kill(pid, signal.SIGKILL)
        return pids

    def cut_power_of_all_brokers(self) -> dict[str, int]:
        """Cut the power of all machines at the same moment and start them again: unsynced bytes are gone and the boot
        id has changed. Only works on disks that lose unsynced data. Returns the pids that died."""
        self.disks.boot_anew()
        return self.kill_all_brokers_at_once()

    def leader(self, within_s: float = 30.0, *, other_than: str | None = None) -> str:
        """The broker that says it leads and serves."""

        def find() -> str | None:
            found = [one for one in self.status().values() if one.get("role") == "leader"]
            newest = max(found, key=lambda one: int(one["term"]), default=None)
            return None if newest is None or newest["name"] == other_than else str(newest["name"])

        return str(wait_for(find, within_s, "a leader", STATUS_EVERY_S))

    def wait_restarted(self, name: str, than_pid: int | None, within_s: float = 60) -> None:
        """Wait until the node runs in another process than before, and is ready."""
        wait_for(
            lambda: (node := self.processes()[name])["state"] == "up" and node["process"]["pid"] != than_pid,
            within_s,
            f"{name} is back",
        )

    def wait_all_restarted(self, than_pids: Mapping[str, int | None]) -> None:
        """Wait until each of these nodes runs in another process than before, and is ready."""
        for name, pid in than_pids.items():
            self.wait_restarted(name, pid)

    def status(self) -> dict[str, dict[str, Any]]:
        ran = quorate("status", "--data", str(self.data), "--json", check=False)
        return {one["name"]: one for one in json.loads(ran.stdout)}

    def segments(self, name: str) -> list[Path]:
        """The files of the node's log, in order."""
        return sorted((self.data / name / "raft" / "log").glob("[0-9]" * SEGMENT_NAME_DIGITS))

    def retained_files(self, name: str) -> list[Path]:
        """The node's retained files, in order."""
        return sorted((self.data / name / "raft" / "retained").glob("*"))

    def log_bytes(self, name: str, start: int, end: int) -> bytes:
        """The node's log from position `start` to `end`, read from its segment files."""
        found = bytearray()
        for path in self.segments(name):
            with suppress(FileNotFoundError), path.open("rb") as file:  # compaction may have just deleted it
                base, size = int(path.name), os.fstat(file.fileno()).st_size
                if base < end and base + size > start:
                    file.seek(max(0, start - base))
                    found += file.read(min(end, base + size) - max(start, base))
        return bytes(found)

    def last_logs(self) -> str:
        """Return the end of each node's log file, for the message of a failed test."""
        parts = []
        for path in sorted((self.data / "logs").iterdir()):
            lines = path.read_text(errors="replace").splitlines()[-15:]
            parts.append("\n".join([f"--- {path.name}", *lines]))
        return "\n".join(parts)


@contextmanager
def cluster(
    data: Path,
    *flags: str,
    config: str | None = None,
    faults: Mapping[str, Any] | None = None,
    parts: Sequence[str] = (),
    python: str | None = None,
    secure: bool = False,
    keeps_ports: bool = False,
) -> Iterator[Cluster]:
    """Start a cluster, run the block, and stop the cluster. If the block fails, the last lines of all logs are printed.

    `faults` are those of every broker's disk from the start. Without them the fault layer is off. `parts` are folders
    within a broker's folder that get faults of their own. `python` runs the supervisor and the nodes.
    `secure` starts the cluster with `--secure`. `keeps_ports` uses the ports of `config` or `flags`.
    """
    with take_ports() as base:
        print(f"cluster in {data}, ports from {base}")
        disks = Disks(real_env().files, str(data), f"{data}.faults") if faults is not None else None
        if disks is not None:
            assert faults is not None
            disks.start(BROKERS, faults, parts)
        arguments: list[str] = ["up", "--detach", "--json", "--data", str(data), *flags]
        arguments += [] if keeps_ports else ["--port-base", str(base)]
        arguments += ["--secure"] if secure else []
        if config is not None:
            path = data.parent / f"{data.name}.toml"
            path.write_text(config)
            arguments += ["--config", str(path)]
        started = time.monotonic()
        try:  # the supervisor is detached, so it outlives an `up` that is interrupted or times out
            ran = quorate(*arguments, environment=None if disks is None else disks.environment, python=python)
            running = Cluster(data, json.loads(ran.stdout), base, time.monotonic() - started, disks)
            try:
                yield running
            except BaseException:
                print(running.last_logs())
                raise
        finally:
            stop_cluster(data)


def stop_cluster(data: Path) -> None:
    """Stop the cluster in `data`, if one runs. Fail if it may still run."""
    ran = quorate("down", "--data", str(data), check=False)
    assert ran.returncode in (0, NOBODY_REACHED), f"the cluster in {data} may still run: {ran.stdout}{ran.stderr}"


def differing(parts: Sequence[bytes]) -> int | None:
    """Return the index of the first byte that differs, or None if all parts are equal."""
    if all(part == parts[0] for part in parts):
        return None
    same, different = 0, min(map(len, parts)) + 1
    while different - same > 1:
        middle = (same + different) // 2
        if all(part[same:middle] == parts[0][same:middle] for part in parts):
            same = middle
        else:
            different = middle
    return same
