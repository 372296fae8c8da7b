"""The shell commands of the tutorial and the README run as written; only the ports change.

`test_installation_page.py` runs those that install packages.
"""

import re

import pytest

from tests.support.procedures.guides import section

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]


def step(heading):
    return section("tutorial.md", heading).prompted()


def bodies(output):
    return sorted(re.findall(r"(?m)^broker-a queue \d offset \d  ([a-z ]+)$", output))


def test_the_tutorial_reads_each_message_once_across_a_failover(shell):
    assert re.search(r"n\d +\* leader", shell.run(step("1. Start a cluster")))
    assert len(shell.run(step("2. Send messages")).splitlines()) == 2
    assert bodies(shell.run(step("3. Consume them"))) == ["apples", "pears"]
    output = shell.run(step("4. Kill the leader"))
    assert "(leader)" in output and bodies(output) == ["plums"] and "stopped" in output


def test_the_tutorials_scenario_is_valid_and_writes_its_report(shell, tmp_path):
    page = section("tutorial.md", "5. Run a chaos scenario")
    assert "leader-kill: VALID" in shell.run(step("5. Run a chaos scenario"))
    assert (tmp_path / page.inline("chaos-out/")).is_file()


def test_the_readme_reads_both_messages_across_a_failover(shell):
    shell.run(step("1. Start a cluster"))
    activation, commands = section("../README.md", "Kill the leader").block("").split("\n", 1)
    assert activation == "source .venv/bin/activate"
    assert bodies(shell.run(commands)) == ["hello", "still here"]
