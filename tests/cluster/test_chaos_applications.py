"""Chaos scenarios catch five faulty applications, pass their correct twins, and judge the examples.

QUORATE_APPLICATION_RUNS sets the number of runs of each application.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from tests.support.cluster.scenarios import run_scenario
from tests.support.procedures.guides import section
from tests.support.trees import ROOT, TESTS

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(300)]

RUNS = int(os.environ.get("QUORATE_APPLICATION_RUNS", "1"))
COMMON = """
name = "mine"
summary = "For a test."
cluster = { brokers = 1 }
workload = { rate = 20.0 }
phases = { warm = "1s", chaos = "2s", settle = "10s" }
"""
APPLICATIONS = {
    "not-idempotent": (
        "idempotent",
        "changed the state",
        """
        program = [
            { name = "worker", run = "python shop.py not_idempotent" },
            { name = "customers", run = "python shop.py customers", load = true },
        ]
        fault = [{ do = "pause", target = "worker", for = "1s" }]
        expect = { min_acknowledged = 20 }
        [application]
        groups = ["billing"]
        setup = "python shop.py create_topic"
        state = 'cd "$QUORATE_RUN"; wc -l invoice-*'
        """,
    ),
    "acknowledges-first": (
        "check",
        "these orders are lost",
        """
        fault = [{ do = "kill", target = "worker", at = "1s" }]
        expect = { min_acknowledged = 20 }
        application = { groups = ["shop-queue-celery"], check = "python shop.py all_are_billed" }
        [[program]]
        name = "worker"
        run = "celery -A tasks worker --pool threads --concurrency 32 --without-mingle --without-gossip"
        [[program]]
        name = "customers"
        run = "python tasks.py"
        load = true
        """,
    ),
    "never-reconnects": (
        "finished",
        "group billing has no members",
        """
        program = [
            { name = "worker", run = "python shop.py never_reconnects" },
            { name = "customers", run = "python shop.py customers", load = true },
        ]
        fault = [{ do = "kill", target = "leader", for = "3s" }]
        expect = { min_acknowledged = 20 }
        [application]
        groups = ["billing"]
        setup = "python shop.py create_topic"
        check = "python shop.py all_are_billed"
        """,
    ),
    "drops-a-failed-send": (
        "check",
        "these orders are lost",
        """
        program = [{ name = "customers", run = "python shop.py drops_a_failed_send", load = true }]
        fault = [{ do = "kill", target = "leader", for = "3s" }]
        expect = { min_acknowledged = 20 }
        application = { check = "python shop.py all_are_stored" }
        """,
    ),
    "hangs-on-a-bad-message": (
        "finished",
        "group billing has 1 member",
        """
        program = [
            { name = "worker", run = "python shop.py hangs_on_a_bad_message" },
            { name = "customers", run = "python shop.py customers_with_a_bad_message", load = true },
        ]
        fault = [{ do = "clients-cut", target = "all", for = "1s" }]
        expect = { min_acknowledged = 20, max_dead_letters = 1 }
        [application]
        groups = ["billing"]
        setup = "python shop.py create_topic"
        check = "python shop.py all_are_billed"
        """,
    ),
}


@pytest.mark.parametrize("is_faulty", [True, False], ids=["faulty", "correct"])
@pytest.mark.parametrize("name", APPLICATIONS)
@pytest.mark.parametrize("run", range(RUNS))
def test_only_the_faulty_twin_fails(tmp_path: Path, run: int, name: str, is_faulty: bool) -> None:
    checker, says, text = APPLICATIONS[name]
    project = shutil.copytree(TESTS / "support/applications", tmp_path / "project")
    (project / "mine.toml").write_text(COMMON + text)
    summary = run_scenario(project / "mine.toml", tmp_path, "--seed", str(run), FAULTY="yes" * is_faulty)
    assert summary["outcome"] == ("broken" if is_faulty else "valid"), summary["sentence"]
    assert summary["checkers"][checker]["outcome"] == summary["outcome"], summary["sentence"]
    assert (says in summary["checkers"][checker]["sentence"]) == is_faulty


@pytest.mark.parametrize("example", ["fastapi_service", "celery_project"])
def test_the_scenario_of_an_example_passes(tmp_path: Path, example: str) -> None:
    summary = run_scenario(ROOT / "examples" / example / "chaos.toml", tmp_path)
    assert summary["outcome"] == "valid", summary["sentence"]


@pytest.mark.parametrize(
    ("heading", "checkers"),
    [("Test your application", {"finished", "check", "idempotent"}), ("Writing a scenario", set())],
    ids=["application", "faults"],
)
def test_the_scenarios_of_the_guide_pass(tmp_path: Path, heading: str, checkers: set[str]) -> None:
    project = shutil.copytree(TESTS / "support/applications", tmp_path / "project")
    (project / "guide.toml").write_text(section("guides/chaos.md", heading).block("toml"))
    summary = run_scenario(project / "guide.toml", tmp_path, "--seed", "1")
    assert summary["outcome"] == "valid", summary["sentence"]
    assert checkers <= set(summary["checkers"])


def test_the_report_shows_why_the_faulty_variant_of_the_service_fails(tmp_path: Path) -> None:
    summary = run_scenario(ROOT / "examples/fastapi_service/chaos-faulty.toml", tmp_path)
    assert [name for name, checker in summary["checkers"].items() if checker["outcome"] != "valid"] == ["idempotent"]
    assert 'line 1 was "pears|' in summary["sentence"]
    assert "\n+pears|" in Path(summary["folder"], "report.html").read_text()


@pytest.mark.parametrize(
    ("worker", "state", "says"),
    [
        ("pyton shop.py", "true", "did not start: worker exited 3 times soon after its start"),
        ("python shop.py not_idempotent", "date +%N", "idempotent: the state changes without a replay"),
        (
            "python shop.py retries_much_later",
            "true",
            "finished: after the faults, a retry or a delayed message is not",
        ),
    ],
    ids=["cannot start", "unstable state", "pending retry"],
)
def test_a_run_that_proves_nothing_is_inconclusive(tmp_path: Path, worker: str, state: str, says: str) -> None:
    project = shutil.copytree(TESTS / "support/applications", tmp_path / "project")
    text = APPLICATIONS["not-idempotent"][2].replace("python shop.py not_idempotent", worker)
    without_setup = text.rpartition("setup =")[0]  # the first send creates the topic
    (project / "mine.toml").write_text(f'{COMMON}{without_setup}state = "{state}"')
    summary = run_scenario(project / "mine.toml", tmp_path, "--secure")
    assert summary["outcome"] == "unknown" and says in summary["sentence"], summary["sentence"]
