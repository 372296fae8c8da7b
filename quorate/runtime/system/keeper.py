"""A script that runs a shell command, and kills all its processes when the command ends or standard input closes.

The kernel's parent-death signal reaches no grandchild, so it cannot end what a shell has started. The script prints the
id of the command's process group, and stays outside that group, so that it also works while the group is stopped.

It runs without `site`, and may import only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36


def _kill_group(group: int) -> None:
    with suppress(OSError):
        os.killpg(group, signal.SIGKILL)


def _kill_at_end_of_input(group: int) -> None:
    os.read(0, 1)
    _kill_group(group)


def _kill_orphans() -> None:
    """Kill the processes that have left the group. On Linux, each becomes our child once its parent is dead."""
    with suppress(ChildProcessError):
        while True:
            if os.waitpid(-1, os.WNOHANG)[0]:
                continue
            for stat in Path("/proc").glob("[0-9]*"):
                with suppress(OSError):
                    if int((stat / "stat").read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                        os.kill(int(stat.name), signal.SIGKILL)
            os.wait()


def main(command: str) -> int:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)  # unlike SIG_IGN, a handler is not inherited
    # With the trap, the shell lets its running command shut down after SIGTERM.
    argv = ["/bin/sh", "-c", f"trap exit TERM; {command}"]
    shell = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=2, process_group=0)
    threading.Thread(target=_kill_at_end_of_input, args=[shell.pid], daemon=True).start()
    with suppress(BrokenPipeError):
        os.write(1, b"%d" % shell.pid)
    while (ended := os.wait())[0] != shell.pid:
        pass
    _kill_group(shell.pid)
    _kill_orphans()
    code = os.waitstatus_to_exitcode(ended[1])
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
