"""A steady load of large Celery tasks, sent after three kinds of old task that must outlast it."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio
from attrs import frozen

from tests.support import celery_app
from tests.support.celery_app import program, runs, url_of, worker
from tests.support.cluster.harness import STATUS_EVERY_S, Cluster, wait_for
from tests.support.cluster.workload import delayed_messages

BUSY, ABANDONED = "celery-queue-celery", "celery-queue-abandoned"
"""The topics and consumer groups of the queue that gets the load, and of the one that no worker reads."""
ABANDONED_TASKS = [f"abandoned{number}" for number in range(3)]
WAIT_S = 180
MONTH_S = 30 * 86_400
_SEND_OLD_TASKS = f"""
from {celery_app.__name__} import app
for name in {ABANDONED_TASKS}:
    app.tasks["run"].apply_async([name], queue="abandoned")
app.tasks["run"].apply_async(["scheduled"], countdown={MONTH_S})
app.tasks["rejected_once"].delay("dead")
"""


@frozen
class TaskLoad:
    """Observes and ends the load that `task_load` has started."""

    running: Cluster
    folder: Path
    producer: subprocess.Popen[bytes]
    due_ms: int
    """The due time of the scheduled task."""

    @property
    def sent(self) -> int:
        """The number of tasks whose sends have succeeded."""
        return (self.folder / "sent").stat().st_size

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition, and fail at once if a send fails."""

        def is_true() -> object:
            assert self.producer.poll() is None, f"a send failed after {self.sent} tasks; see the producer's output"
            return condition()

        wait_for(is_true, WAIT_S, what, STATUS_EVERY_S)

    def wait_more(self, count: int) -> None:
        """Wait until `count` more tasks have run."""
        wanted = len(runs(self.folder)) + count
        self.wait_for(lambda: len(runs(self.folder)) >= wanted, f"{count} more tasks")

    @contextmanager
    def slowed(self) -> Iterator[None]:
        """Send at a fifth of the rate during the block."""
        (self.folder / "slow").touch()
        yield
        (self.folder / "slow").unlink()

    def finish(self, *others: str) -> Counter[str]:
        """Stop the producer, wait until the queue is empty, and check that every task ran. Return the extra runs.

        `others` names the tasks that the test has sent to the busy queue itself.
        """
        (self.folder / "stop").touch()
        assert self.producer.wait(WAIT_S) == 0, "a send failed; see the producer's output"
        _wait_until_drained(self.running, BUSY)
        expected, ran = Counter([*map(str, range(self.sent)), "dead", *others]), runs(self.folder)
        assert ran.keys() == expected.keys(), f"lost or unexpected: {sorted(ran.keys() ^ expected.keys())}"
        return ran - expected

    def check_old_tasks(self) -> None:
        """Check that the scheduled task is pending, and run the dead letter and the abandoned tasks."""
        running, folder = self.running, self.folder
        delayed = trio.run(delayed_messages, running.namesrv)
        assert [(each.topic, each.is_cancelled) for each in delayed] == [(BUSY, False)], f"delayed: {delayed}"
        # Each leader converts the due time with its own wall clock.
        assert abs(delayed[0].due_ms - self.due_ms) < 1_000, f"due at {delayed[0].due_ms}, not at {self.due_ms}"
        letters = running.run_json("dlq", "list", BUSY)
        assert [each["topic"] for each in letters] == [BUSY], f"dead letters: {letters}"
        before = runs(folder)
        assert running.run_json("dlq", "resend", BUSY, "--yes")["sent"] == 1
        expected = Counter([*ABANDONED_TASKS, "dead"])
        with worker(url_of(running.namesrv), folder, "late", "-Q", "abandoned"):
            for name in expected:
                wait_for(lambda name=name: runs(folder)[name] > before[name], WAIT_S, f"a run of {name}")
            for group in (BUSY, ABANDONED):
                _wait_until_drained(running, group)
        assert runs(folder) - before == expected, f"these ran: {runs(folder) - before}"


def used_bytes(running: Cluster, name: str) -> int:
    total = 0
    for path in filter(Path.is_file, (running.data / name).rglob("*")):
        with suppress(FileNotFoundError):  # the node has just deleted it
            total += path.stat().st_size
    return total


def kill_and_restart_leader(running: Cluster, disk_bytes: int) -> None:
    leader = running.leader()
    running.stop(leader)
    # A process counts its simulated free space from its own start.
    running.disks.change(leader, free_bytes=disk_bytes - used_bytes(running, leader))
    running.leader(other_than=leader)
    running.restart(leader)
    committed = running.status()[running.leader()]["committed_index"]
    wait_for(lambda: (running.status()[leader]["applied_index"] or 0) >= committed, WAIT_S, f"{leader} caught up", 1)


def _wait_until_drained(running: Cluster, group: str) -> None:
    wait_for(lambda: running.run_json("group", "describe", group)["lag"] == 0, WAIT_S, f"no lag of {group}", 1)


@contextmanager
def task_load(running: Cluster, folder: Path, python: str = sys.executable) -> Iterator[TaskLoad]:
    """Leave an abandoned queue, a dead letter and a task due in a month, and then run the load during the block.

    `python` runs the producers and the two workers, which have Celery's default options.
    """
    url = url_of(running.namesrv)
    with program(url, folder, [python, "-c", _SEND_OLD_TASKS]) as sender:
        assert sender.wait(WAIT_S) == 0
    (scheduled,) = trio.run(delayed_messages, running.namesrv)
    (folder / "sent").touch()
    with worker(url, folder, "a", python=python), worker(url, folder, "b", python=python):
        wait_for(lambda: running.run_json("dlq", "list", BUSY), WAIT_S, "the dead letter", 1)
        with program(url, folder, [python, "-m", celery_app.__name__]) as producer:
            yield TaskLoad(running, folder, producer, scheduled.due_ms)
