"""Builds and runs the clients of a comparison: ``benchmarks/driver`` in Java, and ``benchmarks/cheap_client`` in Go."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from benchmarks.harness import go, java, kernel, recorded, stock_sends
from benchmarks.harness.clusters import REPOSITORY

_SOURCE = REPOSITORY / "benchmarks" / "driver"


class LoadFailed(Exception):
    """A load could not be applied, or had no result."""


def build_cheap() -> list[str]:
    """Build the Go program and return its command. Raises java.ToolMissing."""
    return [str(go.build("cheap_client")), str(recorded.FOLDER / f"{stock_sends.REFERENCE}.jsonl")]


def build_java() -> list[str]:
    """Compile the Java program and return its command. Raises java.ToolMissing."""
    jars, classes = java.class_path("driver", "1"), java.CACHE / "driver" / "classes"
    command = ["javac", "-proc:none", "-cp", jars, "-d", str(classes), *map(str, _SOURCE.glob("*.java"))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise java.ToolMissing(f"javac could not compile benchmarks/driver: {done.stderr[-1500:]}")
    return ["java", "-Xms1g", "-Xmx1g", "-XX:+UseParallelGC", "-Duser.home=.", "-cp", f"{classes}:{jars}", "Driver"]


class Driver:
    """One process with the clients of one system, in a session of its own. Leaving the context kills it.

    :param home: a directory for the clients' logs
    """

    def __init__(self, command: Sequence[str], home: Path) -> None:
        home.mkdir(parents=True)
        self._log = home / "driver.log"
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                command,
                cwd=home,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                bufsize=1,
                preexec_fn=kernel.die_with_parent,
                start_new_session=True,
            )
        self.pid = self._process.pid

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        with self._process:
            self._process.kill()

    def run(self, *words: object) -> dict[str, Any]:
        """Run a command that measures nothing. `Driver.java` lists the commands. Raises LoadFailed."""
        self._write(words)
        return self._result()

    def measure(self, words: Sequence[object], ramp_s: float, seconds: float, pids: Sequence[int]) -> dict[str, Any]:
        """Apply a load, and return its figures with the CPU usage of the servers `pids`. Raises LoadFailed."""
        self._write([*words, ramp_s, seconds])
        used = []
        for _mark in ("begin", "end"):
            self._read()
            used.append((kernel.cpu_seconds(pids), kernel.cpu_seconds([self.pid]), kernel.stolen_seconds()))
        servers, client, stolen = (after - before for before, after in zip(*used, strict=True))
        found = self._result()
        if not found["messages"]:
            raise LoadFailed(f"no message succeeded: {found['errors']}")
        return found | {
            "per_second": found["messages"] / seconds,
            "broker_us_per_message": servers / found["messages"] * 1e6,
            "generator_cpu": client / seconds,
            "stolen_percent": 100 * stolen / seconds / (os.cpu_count() or 1),
        }

    def _write(self, words: Sequence[object]) -> None:
        print(*words, file=self._process.stdin)

    def _read(self) -> str:
        assert self._process.stdout is not None
        line: str = self._process.stdout.readline()
        if not line or line.startswith("failed"):
            raise LoadFailed(line.strip() or f"the driver has exited: {self._log.read_text()[-500:]}")
        return line

    def _result(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self._read())
        return found
