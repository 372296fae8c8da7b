"""The shell commands of the tutorial and the README run as written; only the ports change.

`test_chaos_applications.py` runs the scenario of the tutorial's last step.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.runtime.system.ports import take_ports
from tests.support.cluster.harness import stop_cluster
from tests.support.procedures.guides import section

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]


@pytest.fixture
def shell(tmp_path):
    """Return a function that runs commands in a shell with the tutorial's environment, and returns their output."""
    data, programs = tmp_path / "data", Path(sys.executable).parent
    environment = os.environ | {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "QUORATE_DATA": str(data),
    }

    def run(commands):
        script = re.sub(r"(?<=--port-base )\d+", str(base), "\n".join(commands))
        done = subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    with take_ports() as base:
        try:
            yield run
        finally:
            stop_cluster(data)


def step(heading):
    return re.findall(r"(?m)^\$ (.*)", section("tutorial.md", heading).text)


def bodies(output):
    return sorted(re.findall(r"(?m)^broker-a queue \d offset \d  ([a-z ]+)$", output))


def test_the_tutorial_reads_each_message_once_across_a_failover(shell):
    assert re.search(r"n\d +\* leader", shell(step("1. Start a cluster")))
    assert len(shell(step("2. Send messages")).splitlines()) == 2
    assert bodies(shell(step("3. Consume them"))) == ["apples", "pears"]
    output = shell(step("4. Kill the leader"))
    assert "(leader)" in output and bodies(output) == ["plums"] and "stopped" in output


def test_the_tutorials_scenario_is_valid_and_writes_its_report(shell, tmp_path):
    page = section("tutorial.md", "5. Run a chaos scenario")
    assert "leader-kill: VALID" in shell(step("5. Run a chaos scenario"))
    assert (tmp_path / page.inline("chaos-out/")).is_file()


def test_the_readme_reads_both_messages_across_a_failover(shell):
    shell(step("1. Start a cluster"))
    activation, *commands = section("../README.md", "Kill the leader").block("").splitlines()
    assert activation == "source .venv/bin/activate"
    assert bodies(shell(commands)) == ["hello", "still here"]
