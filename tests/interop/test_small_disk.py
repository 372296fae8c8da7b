"""A Celery queue passes many times its disk, beside messages of every kind that must stay."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
from pathlib import Path
from zlib import crc32

import pytest

from quorate.blocking import connect
from tests.support import celery_app
from tests.support.celery_app import TASK_BYTES, program, runs, url_of
from tests.support.cluster.harness import BROKERS, Cluster, cluster, config_with, quorate, wait_for
from tests.support.cluster.task_load import WAIT_S, kill_and_restart_leader, task_load, used_bytes
from tests.support.interop.programs import java_command

pytestmark = [pytest.mark.interop, pytest.mark.slow, pytest.mark.timeout(2400)]

DISK_BYTES = 256 << 20
DISKS = 20
AUDIT_SHARE = 0.02
AUDIT_BYTES = 4096
BACKLOG = "celery-queue-backlog"
STORED_BYTES = TASK_BYTES * 4 // 3
"""The size of a task in the log, because kombu encodes it in Base64."""
BACKLOG_TASKS = DISK_BYTES // 4 // STORED_BYTES
CONFIG = config_with(segment_bytes=5 << 20)
_SEND_LASTING_TASKS = f"""
import base64, os
from {celery_app.__name__} import app
app.tasks["wait_late"].delay("long")
for number in range({BACKLOG_TASKS}):
    padding = base64.b64encode(os.urandom({TASK_BYTES * 3 // 4})).decode()
    app.tasks["run"].apply_async([f"backlog{{number}}"], {{"padding": padding}}, queue="backlog")
"""


def read_with_java(running: Cluster, home: Path) -> list[list[str]]:
    """Return the topic, queue, offset, position and checksum of each message of the backlog and the audit topic."""
    command = [*java_command("5.3.3", "ReadAll", home), running.namesrv, "audit", BACKLOG]
    lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    return sorted(line.split()[1:] for line in lines if line.startswith("message "))


def replace_follower(running: Cluster) -> None:
    """Start a follower with an empty disk, and make it the leader."""
    name = next(name for name in BROKERS if name != running.leader())
    committed = running.status()[running.leader()]["committed_index"]
    running.stop(name)
    shutil.rmtree(running.data / name)
    running.disks.change(name, free_bytes=DISK_BYTES)
    running.restart(name)
    wait_for(lambda: (running.status()[name]["applied_index"] or 0) >= committed, WAIT_S, f"{name} caught up", 1)
    running.run_json("raft", "transfer-leadership", "--to", name)


def test_twenty_disks_of_tasks_pass_a_running_task_a_backlog_and_an_audit_topic(tmp_path: Path) -> None:
    disk = {"total_bytes": DISK_BYTES, "free_bytes": DISK_BYTES}
    audited: list[int] = []
    with (
        cluster(tmp_path / "data", "--no-restart", "--no-console", config=CONFIG, faults=disk) as running,
        connect(running.namesrv) as mq,
        task_load(running, tmp_path) as load,
    ):
        running.run_json("topic", "create", "audit", "--retention-hours", "8760")
        command = [sys.executable, "-c", _SEND_LASTING_TASKS]
        with load.slowed(), program(url_of(running.namesrv), tmp_path, command) as sender:
            assert sender.wait(WAIT_S) == 0
        peak = 0

        def has_passed(disks: int) -> bool:
            nonlocal peak
            peak = max(peak, *(used_bytes(running, name) for name in BROKERS))
            # Clients retry a rejected send for some seconds, so they might not notice a short rejection.
            assert peak < DISK_BYTES * 0.9, f"a disk reached the watermark for rejections after {load.sent} tasks"
            while len(audited) * AUDIT_BYTES < load.sent * STORED_BYTES * AUDIT_SHARE:
                body = random.Random(len(audited)).randbytes(AUDIT_BYTES)
                mq.send("audit", body)
                audited.append(crc32(body))
            return load.sent * STORED_BYTES >= disks * DISK_BYTES

        for disks in range(1, DISKS + 1):
            load.wait_for(lambda disks=disks: has_passed(disks), f"tasks of {disks} times the disk's size")
            print(f"{disks} disks: {[used_bytes(running, name) >> 20 for name in BROKERS]} MiB, peak {peak >> 20}")
            if disks == 11:  # the free space must hold ten seconds of tasks, and the audit topic keeps shrinking it
                (tmp_path / "half").touch()
            if disks % 3 == 1:
                with load.slowed():
                    kill_and_restart_leader(running, DISK_BYTES)
        (tmp_path / "long").touch()
        repeated = load.finish("long")
        written = running.status()[running.leader()]["committed_position"]
        print(f"{load.sent} tasks, {repeated.total()} repeated, {written >> 20} MiB logged, peak {peak >> 20} MiB")
        assert written >= DISKS * DISK_BYTES and runs(tmp_path)["long"] == 1

        stored = read_with_java(running, tmp_path)
        assert sorted(int(row[4]) for row in stored if row[0] == "audit") == sorted(audited)
        assert sum(row[0] == BACKLOG for row in stored) == BACKLOG_TASKS
        replace_follower(running)
        assert read_with_java(running, tmp_path) == stored
        running.run_json("backup", str(tmp_path / "saved"))
        load.check_old_tasks()
    quorate("restore", str(tmp_path / "saved"), "--data", str(tmp_path / "restored"))
    with cluster(tmp_path / "restored", config=CONFIG) as running:
        assert read_with_java(running, tmp_path) == stored
