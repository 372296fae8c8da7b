"""Starts the servers of one system in a session of their own, as `quorate up --detach` does.

With ``kernel.sched_autogroup_enabled``, the scheduler shares the CPU between sessions first. A server in its client's
session waits behind the client's threads, and so handles larger batches. A process cannot join an existing session, so
this file also runs as the session's leader, and starts the servers on request.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path


class Session:
    """A session whose processes are killed by `close`, or when this process ends in any way."""

    def __init__(self) -> None:
        pipe = subprocess.PIPE
        command = [sys.executable, "-I", __file__]
        self._leader = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, bufsize=1, start_new_session=True)

    def launch(self, command: Sequence[str], log: Path) -> int:
        """Start a process that appends its output to `log`, and return its id. Raises ChildProcessError."""
        assert self._leader.stdout is not None
        print(json.dumps([command, str(log)]), file=self._leader.stdin)
        answer = self._leader.stdout.readline()
        if not answer:
            raise ChildProcessError(f"could not start {command[0]}")
        return int(answer)

    def close(self) -> None:
        """Kill the processes and wait for them to exit. Idempotent."""
        with self._leader:
            pass


def _lead() -> None:
    """Start a process for each line of the input, and kill them all at its end."""
    started = []  # reaped only at the end, so that no other process gets the id of one that has died
    try:
        for line in sys.stdin:
            command, path = json.loads(line)
            with open(path, "ab") as log:
                started.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
            print(started[-1].pid, flush=True)
    finally:
        for process in started:
            process.kill()
        for process in started:
            process.wait()


if __name__ == "__main__":
    _lead()
