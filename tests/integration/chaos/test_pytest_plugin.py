"""The pytest plugin in a project of its own: the example of docs/guides/chaos.md, and misuse."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.trees import ROOT

(EXAMPLE,) = re.findall(
    r"```python\n(# test_shop.py.*?)```", (ROOT / "docs/guides/chaos.md").read_text("utf-8"), re.DOTALL
)
TOO_EARLY = "        self.accepted.add(number)\n"
STORED = '        await self.mq.send("orders", str(number), timeout=1)\n'
SEEDS_THAT_FIND_IT = 8
MISUSED = """
import pytest

@pytest.mark.chaos(seeds=2)
def test_plain(quorate_simulation):
    pass
"""
NOT_TRIO = """
import asyncio, pytest, quorate.aio, quorate.blocking

pytestmark = pytest.mark.chaos(seeds=1)

async def test_asyncio_client(quorate_simulation):
    async with quorate.aio.connect(quorate_simulation.namesrv):
        pass

async def test_blocking_client(quorate_simulation):
    with quorate.blocking.connect(quorate_simulation.namesrv):
        pass

async def test_asyncio_call(quorate_simulation):
    await asyncio.sleep(1)
"""
WITHOUT_A_CLUSTER = """
import trio
from chaos.sim.full.user_program import SimulatedCluster

SimulatedCluster.play = lambda self, program: trio.run(program)
"""
EACH_KIND = """
import pytest, trio


class TestShop:
    @pytest.mark.parametrize("what", ["apples", "pears"])
    @pytest.mark.chaos(seeds=[7, 9])
    async def test_method(self, quorate_simulation, tmp_path, what):
        await trio.sleep(0)
        assert tmp_path.exists() and quorate_simulation.seed in (7, 9)


@pytest.mark.trio
@pytest.mark.chaos(seeds=1)
async def test_skipped(quorate_simulation):
    pytest.skip("not today")


@pytest.mark.chaos(seeds=1)
async def test_failing(quorate_simulation):
    assert quorate_simulation.seed
"""


def run_pytest(folder: Path, text: str, *arguments: str) -> str:
    """Run pytest in a separate project, and return its output."""
    (folder / "test_shop.py").write_text(text)
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-W", "error", "--strict-markers", *arguments]
    return subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=False).stdout


@pytest.mark.timeout(300)
def test_an_order_that_is_accepted_too_early_is_found_and_the_run_can_be_repeated(tmp_path: Path) -> None:
    few = EXAMPLE.replace("seeds=50", f"seeds={SEEDS_THAT_FIND_IT}")
    found = run_pytest(tmp_path, few, "-x")
    (again,) = set(re.findall(r"To replay this run: pytest (.*)", found))  # on CI pytest's summary has it too
    story = re.compile(r"^E .*", re.MULTILINE)
    repeated = run_pytest(tmp_path, few, *shlex.split(again))
    assert "Faults injected into the cluster" in found and story.findall(repeated) == story.findall(found)

    mended = few.replace(TOO_EARLY + STORED, STORED + TOO_EARLY)
    assert mended != few
    passed = run_pytest(tmp_path, mended)
    assert f"{SEEDS_THAT_FIND_IT} passed" in passed, passed


def test_a_test_that_cannot_be_simulated_is_told_how_to_be(tmp_path: Path) -> None:
    printed = run_pytest(tmp_path, MISUSED)
    assert "test_plain: a test with a simulated cluster is an `async def` marked with" in printed


@pytest.mark.parametrize("is_trio_mode", ["true", "false"])
def test_plugins_for_event_loops_do_not_get_in_the_way(tmp_path: Path, is_trio_mode: str) -> None:
    (tmp_path / "conftest.py").write_text(WITHOUT_A_CLUSTER)
    printed = run_pytest(tmp_path, EACH_KIND, "-o", f"trio_mode={is_trio_mode}")
    assert "1 failed, 4 passed, 1 skipped" in printed, printed
    assert "To replay this run: pytest 'test_shop.py::test_failing[seed0]'" in printed
    assert "conftest.py" not in printed, "only the test's own part of the traceback is shown"


def test_a_program_that_does_not_use_trio_is_told_the_fixture_for_it(tmp_path: Path) -> None:
    printed = run_pytest(tmp_path, NOT_TRIO, "--tb=short")
    assert "3 failed" in printed
    assert len(re.findall(r"^E +RuntimeError: .* use quorate_memory_cluster$", printed, re.MULTILINE)) == 3, printed
