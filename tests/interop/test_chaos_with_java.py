"""`quorate chaos run --java`: the stock Java client works through a leader's death, and the checkers judge."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness import apache, java
from tests.support.cluster.scenarios import run_scenario
from tests.support.trees import ROOT

pytestmark = [pytest.mark.interop, pytest.mark.timeout(120)]

SCENARIO = """
name = "one-death"
summary = "For a test."
[phases]
warm = "500ms"
chaos = "4s"
[[fault]]
do = "kill"
target = "leader"
at = "1s"
for = "500ms"
[expect]
min_acknowledged = 100
min_leader_changes = 1
"""


def test_a_java_client_goes_through_a_leaders_death(tmp_path: Path) -> None:
    try:
        jars = apache.jar_folder()
    except java.ToolMissing as error:
        pytest.skip(str(error))
    (tmp_path / "one-death.toml").write_text(SCENARIO)
    command = [sys.executable, "-m", "quorate", "chaos", "run", str(tmp_path / "one-death.toml"), "--json"]
    command += ["--java", str(jars), "--out", str(tmp_path / "out")]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    summary = json.loads(done.stdout)
    checkers = {checker["name"]: checker for checker in summary["checkers"]}
    print(checkers["java-client"]["sentence"])
    assert checkers["java-client"]["sentence"].startswith("Apache's client V5_3_3 reported ")
    assert checkers["delivered"]["numbers"]["received"] >= checkers["acked-durable"]["numbers"]["acknowledged"] >= 100
    history = Path(summary["folder"], "history.jsonl").read_text()
    outcomes = [event["outcome"] for line in history.splitlines() if (event := json.loads(line))["event"] == "sent"]
    assert "refused" in outcomes  # nobody was there, and the client says so


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_the_scenario_of_the_java_example_passes(tmp_path: Path) -> None:
    try:
        jars = apache.jar_folder()
    except java.ToolMissing as error:
        pytest.skip(str(error))
    summary = run_scenario(ROOT / "examples/java_consumer/chaos.toml", tmp_path, ROCKETMQ_LIB=str(jars))
    assert summary["outcome"] == "valid", summary["sentence"]
    assert summary["checkers"]["idempotent"]["numbers"]["replayed"] > 0
