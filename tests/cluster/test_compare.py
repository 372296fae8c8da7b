"""Runs `benchmarks.compare` with the cheap client, against real clusters."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import systems
from benchmarks.harness import driver, wire
from benchmarks.harness.clusters import REPOSITORY, QuorateCluster
from tests.support.cluster.marked import processes_with

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(600),  # the first run builds NATS
    pytest.mark.skipif(shutil.which("go") is None, reason="Go is not installed"),
]

COMPARE = [sys.executable, "-m", "benchmarks.compare", "--systems=nats,quorate", "--warm=0.3", "--stolen-max=100"]


def test_both_systems_take_every_cheap_load_in_scheduler_groups_of_their_own(tmp_path: Path) -> None:
    loads = ",".join(load for load in systems.LOADS if load.startswith("cheap-"))
    command = [*COMPARE, f"--only={loads}", "--rounds=1", "--seconds=0.5", f"--data={tmp_path}", "--json"]
    found = json.loads(subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, check=True).stdout)
    assert [list(row["values"]) for row in found["rows"]] == [["nats", "quorate"]] * 14, found["notes"]
    assert len(set(found["scheduler_groups"].values())) == 5
    assert found["broker_python"] == {"quorate": found["machine"]["python"]}


def test_a_delay_of_all_syncs_is_a_lower_bound_for_each_send_of_both_checkouts(tmp_path: Path) -> None:
    checkout = tmp_path / "checkout"
    checkout.mkdir()
    (checkout / ".venv").symlink_to(sys.prefix)
    command = [sys.executable, "-m", "benchmarks.compare", "--paired", f"--baseline={checkout}", "--quick", "--json"]
    command += ["--sync-delays=20", "--only=1x1,4x8", f"--data={tmp_path}"]
    found = json.loads(subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, check=True).stdout)
    medians = [line for line in found["lines"] if line["unit"] == "ms at p50"]
    assert len(medians) == 2, found["notes"]
    assert min(each["p50_ms"] for line in medians for each in line["subject"] + line["baseline"]) >= 20


def test_a_rejected_send_fails_the_load(tmp_path: Path) -> None:
    with driver.Driver(driver.build_cheap(), tmp_path / "client") as client, QuorateCluster(data=tmp_path) as cluster:
        cluster.start()
        leader = cluster.wait_until_healthy().address
        with pytest.raises(driver.LoadFailed, match="a send was rejected"):
            client.measure(["rocketmq", leader, "no.such/topic", "async 4 8"], 0.0, 30.0, [])


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "Ctrl-C"])
@pytest.mark.parametrize("moment", ["start", "load"])
def test_a_signal_ends_every_process_and_deletes_the_data(tmp_path: Path, number: signal.Signals, moment: str) -> None:
    command = [*COMPARE, "--only=cheap-4x8", f"--data={tmp_path}"]
    environment = os.environ | {"STARTED_FOR": str(tmp_path)}
    with subprocess.Popen(
        command, cwd=REPOSITORY, env=environment, stderr=subprocess.PIPE, text=True, process_group=0
    ) as run:
        try:
            if moment == "start":
                wire.wait_until(lambda: next(tmp_path.glob("*/quorate-bench-*/*"), None), 600.0, "`quorate up`")
            else:
                next(line for line in run.stderr if "quorate warms up" in line)
            started = processes_with(f"STARTED_FOR={tmp_path}")
        finally:
            os.killpg(run.pid, number)
        assert "Traceback" not in run.stderr.read()
    assert run.returncode == 128 + number
    assert len(started) > 7
    assert processes_with(f"STARTED_FOR={tmp_path}") == []
    assert list(tmp_path.iterdir()) == []
