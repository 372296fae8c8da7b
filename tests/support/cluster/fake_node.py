"""Stands in for `quorate serve`. It reports what a node reports, and does what files in the data folder tell it.

DATA/leader with "n1 2" makes that node lead in that term. DATA/n1.exit has words to print and an exit code, and ends
the node at once. If DATA/n1.filled exists, n1 reports that it has been filled. While DATA/n1.late exists, n1 is not
ready. While DATA/n1.loading exists, n1 does not even have its signal handlers. While DATA/unregistered exists, no
leader registers. While DATA/n1.stopping exists, n1 does not exit after SIGTERM.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path


def main() -> None:
    arguments = sys.argv[1:]
    name, data = arguments[1], Path(arguments[3])
    events = int(arguments[arguments.index("--event-fd") + 1])

    def say(**event: object) -> None:
        os.write(events, json.dumps(event).encode() + b"\n")

    def wait_while(state: str) -> None:
        while (data / f"{name}.{state}").exists():
            time.sleep(0.05)

    def stop(*_: object) -> None:
        wait_while("stopping")
        sys.exit(0)

    with (data / f"{name}.starts").open("a") as starts:
        starts.write(" ".join(arguments) + "\n")
    order = data / f"{name}.exit"
    if order.exists():
        words, code = order.read_text().rsplit(" ", 1)
        sys.stderr.write(words + "\n")
        sys.exit(int(code))
    wait_while("loading")
    signal.signal(signal.SIGTERM, stop)
    signal.signal(signal.SIGINT, lambda *_: sys.exit(0))
    (data / name / "raft").mkdir(parents=True, exist_ok=True)
    (data / name / "raft" / "format.json").touch()
    wait_while("late")
    say(event="ready")
    is_filled = "--join" not in arguments
    told, is_routed = "", False
    parent = os.getppid()
    while os.getppid() == parent:
        leader = (data / "leader").read_text()
        if leader and leader != told and not name.startswith("ns"):
            told = leader
            who, term = leader.split()
            role = "leader" if who == name else "follower"
            say(event="role", role=role, term=int(term), leader=who, ready=who == name)
        if not is_routed and told.startswith(name) and not (data / "unregistered").exists():
            is_routed = True
            say(event="routed")
        if not is_filled and (data / f"{name}.filled").exists():
            is_filled = True
            say(event="filled")
        time.sleep(0.005)


main()
