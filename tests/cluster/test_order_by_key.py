"""Four worker processes handle each key's events in order, through leader kills, worker kills and a deployment."""

from __future__ import annotations

import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

import quorate.blocking
from tests.support.cluster import keyed_worker
from tests.support.cluster.faults import kill_leader
from tests.support.cluster.harness import Cluster, cluster, wait_for
from tests.support.cluster.keyed_worker import GROUP, TOPIC
from tests.support.env import HANG_S
from tests.support.trees import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

WORKERS = 4
KEYS = 1000
FAULTS = ("leader", "worker", "leader", "worker", "worker leader", *["deploy"] * WORKERS, "leader")
EVENTS_PER_FAULT = 10_000


class Line(NamedTuple):
    worker: int
    word: str
    key: int
    sequence: int

    @classmethod
    def parse(cls, text: str) -> Line:
        worker, word, key, sequence = text.split()
        return cls(int(worker), word, int(key), int(sequence))


def violations(lines: Sequence[Line], killed: Collection[int]) -> list[str]:
    """Return the calls that overlap another of their key, skip an event, or repeat one without a kill as the cause."""
    last_line_of = {line.worker: at for at, line in enumerate(lines)}
    running: dict[int, int] = {}
    latest: dict[int, int] = {}
    handled_by: dict[tuple[int, int], int] = {}
    found = []
    for at, (worker, word, key, sequence) in enumerate(lines):
        call = f"line {at + 1}: worker {worker}, key {key}, event {sequence}"
        if word == "began":
            other, earlier = running.get(key), handled_by.get((key, sequence))
            if other is not None and (other not in killed or last_line_of[other] >= at):
                found.append(f"overlap with worker {other}, {call}")
            if sequence > latest.get(key, -1) + 1:
                found.append(f"skip from event {latest.get(key)}, {call}")
            if earlier is not None and (earlier == worker or earlier not in killed):
                found.append(f"repeat after worker {earlier}, {call}")
            running[key] = worker
        elif word != "joined":
            running.pop(key, None)
            if word == "handled":
                latest[key], handled_by[key, sequence] = sequence, worker
    return found


class Workers:
    """The worker processes and their journal."""

    def __init__(self, stack: ExitStack, namesrv: str, folder: Path) -> None:
        self._stack, self._namesrv, self._folder = stack, namesrv, folder
        self._journal = stack.enter_context((folder / "journal").open("w+"))
        self._unfinished_line = ""
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._joined: set[int] = set()
        self._handled: set[tuple[int, int]] = set()
        self.lines: list[Line] = []
        self.killed: set[int] = set()

    def start(self) -> None:
        number = len(self._joined)
        command = [sys.executable, "-m", keyed_worker.__name__, self._namesrv, self._journal.name, str(number)]
        with (self._folder / f"worker-{number}.log").open("w") as log:
            process = self._stack.enter_context(subprocess.Popen(command, cwd=ROOT, stderr=log))
        self._stack.callback(process.kill)
        self._running[number] = process
        wait_for(lambda: self.read() >= 0 and number in self._joined, HANG_S, f"worker {number} to join")

    def kill_newest(self) -> None:
        number = max(self._running)
        self.killed.add(number)
        self._running.pop(number).kill()

    def stop_oldest(self) -> None:
        process = self._running.pop(min(self._running))
        process.terminate()
        assert process.wait(HANG_S) == 0

    def read(self) -> int:
        """Read the journal's new lines, and return the number of distinct events that have been handled."""
        assert [number for number, process in self._running.items() if process.poll() is not None] == []
        *whole, self._unfinished_line = (self._unfinished_line + self._journal.read()).split("\n")
        lines = [Line.parse(text) for text in whole]
        self.lines += lines
        self._joined.update(line.worker for line in lines)
        self._handled.update((line.key, line.sequence) for line in lines if line.word == "handled")
        return len(self._handled)

    def wait_until_handled(self, count: int) -> None:
        wait_for(lambda: self.read() >= count, HANG_S, f"{count} handled events", 0.05)


def send(mq: quorate.blocking.Client, first: int) -> None:
    """Send the events of one fault, slowly enough for the fault to hit the sends too."""
    for number in range(first, first + EVENTS_PER_FAULT):
        sequence, key = divmod(number, KEYS)
        mq.send_soon(TOPIC, f"{key} {sequence}", order_key=f"account-{key}")
        if number % 100 == 0:
            time.sleep(0.03)
    mq.flush()


def inject(fault: str, running: Cluster, workers: Workers) -> None:
    if fault == "deploy":
        workers.start()
        workers.stop_oldest()
    if "worker" in fault:
        workers.kill_newest()
    if "leader" in fault:
        pids = {name: running.pid(name) for name in running.brokers()}
        hit = wait_for(lambda: kill_leader(running), HANG_S, "a leader to kill")
        running.wait_restarted(hit, than_pid=pids[hit])
    if "worker" in fault:
        workers.start()


def test_no_key_skips_or_overlaps_through_kills_and_a_deployment(tmp_path: Path) -> None:
    with ExitStack() as stack:
        running = stack.enter_context(cluster(tmp_path / "data"))
        mq = stack.enter_context(quorate.blocking.connect(running.namesrv))
        sender = stack.enter_context(ThreadPoolExecutor(1))
        mq.admin.create_topic(TOPIC, queues=8)
        workers = Workers(stack, running.namesrv, tmp_path)
        for _ in range(WORKERS):
            workers.start()
        for stage, fault in enumerate(FAULTS):
            first, began = stage * EVENTS_PER_FAULT, time.monotonic()
            sent = sender.submit(send, mq, first)
            workers.wait_until_handled(first + KEYS)
            inject(fault, running, workers)
            sent.result()
            workers.wait_until_handled(first + EVENTS_PER_FAULT)
            print(f"{fault}: {EVENTS_PER_FAULT} events in {time.monotonic() - began:.1f} s")
        for _ in range(WORKERS):
            workers.stop_oldest()
        events, calls = workers.read(), Counter(line.word for line in workers.lines)
        print(f"{events} events, {calls['failed']} failed calls, {calls['handled'] - events} repeats")
        assert violations(workers.lines, workers.killed)[:20] == []
        assert (events, calls["failed"] > events // 200) == (len(FAULTS) * EVENTS_PER_FAULT, True)
        assert (mq.admin.describe_group(GROUP).lag, mq.admin.dead_letters(GROUP)) == (0, [])


@pytest.mark.parametrize(
    ("journal", "kinds"),
    [
        ("0 began 7 0, 1 began 7 0", ["overlap"]),
        ("9 began 7 0, 1 began 7 0, 9 began 8 0", ["overlap"]),
        ("0 began 7 0, 0 failed 7 0, 0 began 7 1", ["skip"]),
        ("0 began 7 0, 0 handled 7 0, 1 began 7 0", ["repeat"]),
        ("9 began 7 0, 9 handled 7 0, 9 began 7 1, 1 began 7 0, 1 handled 7 0, 1 began 7 1", []),
    ],
)
def test_a_violation_is_found(journal: str, kinds: list[str]) -> None:
    found = violations([Line.parse(text) for text in journal.split(",")], killed={9})
    assert [text.split()[0] for text in found] == kinds
