"""Runs the shell commands of a page on this machine."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from attrs import frozen

from quorate.runtime.system.ports import take_ports
from tests.support.cluster.harness import stop_cluster
from tests.support.cluster.scenarios import environment


@frozen
class Shell:
    """Runs scripts in `folder`, with the programs of the tests on the path, and `folder`/data as the data directory.

    A `quorate up` in a script gets free ports, and returns once its cluster is ready.
    """

    folder: Path
    variables: dict[str, str]
    _ports: ExitStack

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script up to its first command that fails."""

        def detached(up: re.Match[str]) -> str:
            options = re.sub(r" --detach| --port-base \d+", "", up[1])
            return f"quorate up --detach --port-base {self._ports.enter_context(take_ports())}{options}"

        command = ["bash", "-ec", re.sub(r"quorate up\b(.*)", detached, script)]
        return subprocess.run(
            command, cwd=self.folder, env=self.variables, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its output."""
        ran = self.attempt(script)
        assert ran.returncode == 0, f"{script}\n{ran.stdout}{ran.stderr}"
        return ran.stdout


@contextmanager
def open_shell(folder: Path) -> Iterator[Shell]:
    """Yield a shell. At the end, stop the clusters whose data directories are in `folder`."""
    with ExitStack() as ports:
        try:
            yield Shell(folder, environment(QUORATE_DATA=str(folder / "data")), ports)
        finally:
            for state in folder.glob("*/up.json"):
                stop_cluster(state.parent)
