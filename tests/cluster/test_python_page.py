"""The programs of the Python guides and docs/reference/python-api.md that need a whole cluster.

`tests/integration/quorate/test_snippets.py` has the others. These share one cluster and its topics, so they must
not run at the same time (`--dist loadfile`).
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import quorate.blocking
from quorate.testing import Cluster
from tests.support.procedures.guides import PYTHON_GUIDES
from tests.support.trees import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]

PAGE = "".join((ROOT / name).read_text(encoding="utf-8") for name in PYTHON_GUIDES)
REFERENCE = (ROOT / "docs" / "reference" / "python-api.md").read_text(encoding="utf-8")
PROGRAMS = re.findall(r"```python\n# ([\w.]+)(.*?)```", PAGE + REFERENCE, re.DOTALL)
COMMANDS = re.findall(r"^quorate (?!up)(.*?)(?:  .*)?$", PAGE, re.MULTILINE)


@pytest.fixture
def project(quorate_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with all programs of the page. Commands mean the cluster of these tests."""
    for name, text in PROGRAMS:
        (tmp_path / name).write_text(text.replace("127.0.0.1:9876", quorate_cluster.namesrv))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("QUORATE_NAMESRV", quorate_cluster.namesrv)
    return tmp_path


def run(*arguments: str) -> str:
    ran = subprocess.run([sys.executable, *arguments], stdout=subprocess.PIPE, text=True, check=False)
    assert ran.returncode == 0, (arguments, ran.stdout)
    return ran.stdout


def give_up_a_message(namesrv: str) -> None:
    """The group `billing` gets a dead letter."""
    with quorate.blocking.connect(namesrv) as mq:
        mq.send("orders", "no order")
        with mq.subscribe("orders", group="billing", start="earliest") as inbox:
            for message in inbox:
                message.reject()
                break


def test_groups_are_watched_and_managed(project: Path, quorate_cluster: Cluster) -> None:
    give_up_a_message(quorate_cluster.namesrv)
    assert "billing is 0 messages behind" in run("lag.py")
    assert len(COMMANDS) == 6
    for command in COMMANDS:
        needs_yes = ["--yes"] if command.startswith(("dlq resend", "dlq dismiss")) else []  # there is nobody to ask
        printed = run("-P", "-m", "quorate", *command.split(), *needs_yes)
        assert printed, command

    give_up_a_message(quorate_cluster.namesrv)
    assert re.search(r"^2 messages in queue \d from \d+\nstored as \w+\n$", run("options.py"))
    assert run("read.py").splitlines().count("on its way") == 1
    assert run("read.py") == "", "it goes on where it was"
    printed = run("manage.py")
    for part in ("found b'can be filtered", "orders 0 is", "given up", "\n1 sent again"):
        assert part in printed
    assert re.search(r"would repeat [1-9]\d* messages", printed), "how many depends on the queues they went to"


def test_a_message_that_waits_is_recalled(project: Path) -> None:
    assert run("later.py") == "nobody will hear of the flowers\n"


def test_a_transaction_is_committed(project: Path) -> None:
    assert run("shop.py") == "the warehouse hears of it\n"


def test_a_query_is_answered(project: Path) -> None:
    with subprocess.Popen([sys.executable, "answer.py"]) as answering:
        assert run("ask.py") == "an apple is 30 cents\n"
        answering.terminate()
    assert answering.returncode == 0


def test_a_job_is_done(project: Path) -> None:
    with subprocess.Popen([sys.executable, "-u", "resize.py"], stdout=subprocess.PIPE, text=True) as working:
        assert working.stdout is not None
        assert working.stdout.readline() == "resized cat.jpg\n"
        working.terminate()
    assert working.returncode == 0


def test_the_events_of_a_key_are_applied_in_order(project: Path) -> None:
    with subprocess.Popen([sys.executable, "-u", "accounts.py"], stdout=subprocess.PIPE, text=True) as working:
        assert working.stdout is not None
        assert [working.stdout.readline().split()[-1] for _ in range(3)] == ["opened", "credited", "closed"]
        working.terminate()
    assert working.returncode == 0


def test_the_higher_priority_comes_first(project: Path) -> None:
    assert run("urgent.py") == "2 password reset\n0 weekly report\n"


def test_every_test_of_the_testing_guide_passes(project: Path) -> None:
    files = ("test_reminders.py", "test_retries.py", "test_tasks.py", "test_shop.py")
    assert "4 passed" in run("-m", "pytest", "-p", "no:cacheprovider", *files)
