"""Finished Celery tasks free the disk and unfinished ones stay, with real brokers, producers and workers."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.celery_app import TASK_BYTES
from tests.support.cluster.harness import BROKERS, cluster, config_with
from tests.support.cluster.installation import RELEASE_0_4, Installation
from tests.support.cluster.task_load import ABANDONED, BUSY, kill_and_restart_leader, task_load, used_bytes

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(1200)]

SEGMENT_BYTES = 5 << 20
DISK_BYTES = 100 << 20
REJECTING_BYTES = DISK_BYTES * 9 // 10
"""The third watermark, above which a leader rejects sends."""


@pytest.mark.parametrize("delete_when_full", [False, True], ids=["rejecting", "deleting"])
def test_a_queue_passes_ten_times_its_disk_while_old_tasks_stay_and_leaders_are_killed(
    tmp_path: Path, delete_when_full: bool
) -> None:
    """No limit of size or age applies, so only the completion of tasks can free space without a loss."""
    config = config_with(segment_bytes=SEGMENT_BYTES, delete_when_full=delete_when_full)
    disk = {"total_bytes": DISK_BYTES, "free_bytes": DISK_BYTES}
    with (
        cluster(tmp_path / "data", "--no-restart", "--no-console", config=config, faults=disk) as running,
        task_load(running, tmp_path) as load,
    ):
        peak = 0

        def has_passed(disks: int) -> bool:
            nonlocal peak
            peak = max(peak, *(used_bytes(running, name) for name in BROKERS))
            # The client retries a rejected send for some seconds, so the producer might not notice a short rejection.
            assert peak < REJECTING_BYTES, f"a disk is full after {load.sent} tasks"
            return load.sent * TASK_BYTES >= disks * DISK_BYTES

        for disks in range(1, 11):
            load.wait_for(lambda disks=disks: has_passed(disks), f"tasks of {disks} times the disk's size")
            if disks % 2:
                # At the full rate, a whole disk of tasks would pass while one node restarts on a busy machine.
                with load.slowed():
                    kill_and_restart_leader(running, DISK_BYTES)
        repeated = load.finish()
        written = running.status()[running.leader()]["committed_position"]
        print(
            f"{load.sent} tasks, {repeated.total()} repeated, {written >> 20} MiB logged, at most {peak >> 20} MiB used"
        )
        assert written >= 10 * DISK_BYTES
        load.check_old_tasks()


def test_a_rolling_upgrade_runs_each_task_once_and_then_finished_tasks_free_their_segments(tmp_path: Path) -> None:
    """The producer and the workers stay on release 0.4.0."""
    brokers, clients = (Installation(tmp_path / name, RELEASE_0_4) for name in ("brokers", "clients"))
    config = config_with(segment_bytes=SEGMENT_BYTES, delete_when_full=False)
    with (
        cluster(tmp_path / "data", "--no-console", config=config, python=brokers.python) as running,
        task_load(running, tmp_path, clients.python) as load,
    ):
        load.wait_more(100)
        brokers.upgrade()
        for count, name in enumerate(BROKERS):
            running.restart(name)
            # The upgraded node leads older ones, and then follows one.
            for leader in (name, *BROKERS[count + 1 : count + 2]):
                running.run_json("raft", "transfer-leadership", "--to", leader)
                load.wait_more(40)
        running.restart("ns0")
        load.wait_more(40)

        written = {path for name in BROKERS for path in running.segments(name)}
        assert running.status()[running.leader()]["first_position"] == 0, "a held topic keeps its replay"
        for topic in (BUSY, ABANDONED):
            running.run_json("topic", "create", topic, "--work-queue")
            running.run_json("group", "create", topic, "--topic", topic)
        running.run_json("topic", "create", "celery-exchange-celeryev", "--retention-hours", "0.1")
        load.wait_for(lambda: not any(path.exists() for path in written), "the deletion of all earlier segments")
        assert load.finish() == {}
        print(f"{load.sent} tasks, {len(written)} segments deleted")
        load.check_old_tasks()
