"""The fault file layer with a real process and real threads."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import trio

from quorate.runtime.real import FAULTS_VARIABLE
from tests.support.env import wait_until
from tests.support.faulty_disk import Disk
from tests.support.trees import ROOT


def test_a_killed_process_loses_what_it_did_not_sync(tmp_path: Path) -> None:
    """A real process, with the variable set as for a node."""
    lossy = Disk(tmp_path, lose_unsynced=True)
    lossy.synced("log", bytes(8))
    program = f"""
import os, signal
from quorate.runtime.real import real_env
env = real_env()
assert env.ids.boot_id.startswith("other boot/")
with env.files.lock({lossy.path("lock")!r}):
    file = env.files.open({lossy.path("log")!r})
    file.pwrite(b"kept", 0)
    file.sync_now()
    file.pwrite(b"lost", 4)
    assert file.pread(8, 0) == b"keptlost"
    os.kill(os.getpid(), signal.SIGKILL)
"""
    document = json.loads(lossy.plan.read_text()) | {"boot_id": "other boot"}
    lossy.plan.write_text(json.dumps(document))
    environment = os.environ | {FAULTS_VARIABLE: str(lossy.plan)}
    ended = subprocess.run([sys.executable, "-c", program], env=environment, cwd=ROOT, check=False)
    assert ended.returncode == -9
    assert Path(lossy.path("log")).read_bytes() == b"kept" + bytes(4)


async def test_stalls_end_when_the_plan_says_so(tmp_path: Path) -> None:
    disk = Disk(tmp_path, stall_writes=True, stall_syncs=True)
    file = disk.files.open(disk.path("a"), create=True)
    done: list[str] = []

    def write() -> None:
        file.pwrite(b"x", 0)
        done.append("write")

    async def sync() -> None:
        await file.sync()
        done.append("sync")

    async with trio.open_nursery() as nursery:
        writer = threading.Thread(target=write)
        writer.start()
        nursery.start_soon(sync)
        await trio.sleep(0.1)
        assert done == []
        disk.change(stall_syncs=True)
        await wait_until(lambda: done == ["write"])
        disk.change()
    assert done == ["write", "sync"]
    writer.join()
