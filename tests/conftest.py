"""Settings of every test run: Hypothesis, options, collection, and the workers."""

from __future__ import annotations

import gc
import os
import shutil
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from quorate.runtime.boundaries import REPORT_VARIABLE, observe_contained
from quorate.runtime.limits import keep_freed_memory

# Property tests draw the same examples in every run, and none fails because the machine is slow.
settings.register_profile("repeatable", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("repeatable")
# Hypothesis would also draw constants from all imported modules. Parsing them takes seconds, and the examples of a test
# would depend on which other tests are selected.
providers._get_local_constants = lambda: providers._local_constants

# Tests allocate large buffers, for which the kernel would otherwise zero new pages each time.
keep_freed_memory()

# Clusters run without a console unless a test passes --console. Earlier releases ignore the variable.
os.environ["QUORATE_CONSOLE"] = "off"

SEED_WEEKS = 4


@pytest.fixture(scope="session")
def contained_report(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The file to which this process and its child processes report the exceptions that they contain."""
    report = tmp_path_factory.mktemp("contained") / "report"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(REPORT_VARIABLE, str(report))
        yield report


@pytest.fixture(autouse=True)
def no_contained_exception(contained_report: Path) -> Iterator[None]:
    """Fail a test in which a failure boundary contained an exception. See `contained` for expected ones."""
    yield
    if contained_report.exists():
        lines = contained_report.read_text()
        contained_report.unlink()
        pytest.fail(f"a failure boundary contained an exception:\n{lines}", pytrace=False)


@pytest.fixture
def contained() -> Iterator[list[str]]:
    """Collects the exceptions that a test provokes on purpose. The test fails if it provokes none."""
    with observe_contained() as seen:
        yield seen
    assert seen, "no exception was contained"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--virtual-seed", type=int, default=0, help="seed of task order and latencies in tests/unit")
    parser.addoption("--week", type=int, help=f"run one in {SEED_WEEKS} seeds of each slow test, chosen by this number")


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int | None:
    """Run the default suite on all cores, and a selection of tests or a marked suite in one process."""
    is_whole = config.args_source is pytest.Config.ArgsSource.TESTPATHS
    return os.cpu_count() if is_whole and "not cluster" in config.getoption("markexpr") else 0


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the directories whose tests are all deselected by the marker of the same name."""
    suite = collection_path.parent
    if suite.parent == Path(__file__).parent and suite.name in ("cluster", "interop"):
        return config.getoption("markexpr").startswith("not interop and not cluster and ") or None
    return None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let every second worker collect directories backwards. Each then compiles only half of the uncached modules."""
    report = yield
    worker = getattr(collector.config, "workerinput", {}).get("workerid", "gw0")
    if isinstance(collector, pytest.Directory) and int(worker.removeprefix("gw")) % 2:
        report.result.reverse()
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (week := config.getoption("week")) is not None:
        config.hook.pytest_deselected(items=[item for item in items if not _is_due(item, week)])
        items[:] = [item for item in items if _is_due(item, week)]
    if hasattr(config, "workerinput"):  # all workers must list the tests in the same order
        items.sort(key=lambda item: item.nodeid.partition("::")[0])


def _is_due(item: pytest.Item, week: int) -> bool:
    seed = item.callspec.params.get("seed") if hasattr(item, "callspec") else None
    return seed is None or item.get_closest_marker("slow") is None or (seed - week) % SEED_WEEKS == 0


def pytest_collection_finish() -> None:
    """Exclude the collected tests and their modules from garbage collection, where each pass over them would take
    tenths of a second."""
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Function, nextitem: pytest.Item | None) -> bool | None:
    """In a worker, send one report for a test that passes instead of five, and release what the test has used."""
    option = item.config.option
    if not hasattr(item.config, "workerinput") or option.verbose > 0 or option.durations is not None or option.xmlpath:
        return None
    fixtures = item.funcargs
    reports = runtestprotocol(item, log=False, nextitem=nextitem)
    # Outside tests/unit, pytest would reuse a deleted directory's name, under which a node has left its write marker.
    folder = fixtures.get("tmp_path") if "virtual_machine" in fixtures else None
    fixtures.clear()
    # Garbage is cheapest to collect while it is in the CPU's cache, and what survives need not be scanned again.
    gc.collect()
    gc.freeze()
    is_passed = all(report.passed for report in reports)
    for report in reports:
        if report.when == "call" or not report.passed:
            report.unused_folder = str(folder) if folder and is_passed else None
            item.ihook.pytest_runtest_logreport(report=report)
    return True


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Delete the directory of a test that a worker has passed. The controller has time to wait for the disk, whereas
    pytest would delete thousands of directories at the end of a later run."""
    if hasattr(report, "node") and (folder := getattr(report, "unused_folder", None)):
        shutil.rmtree(folder, ignore_errors=True)
