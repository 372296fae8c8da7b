"""Runs tests against the mutants of tests/mutants/, without changing a file.

`run_forked` collects the tests once, and forks for each mutant. The child swaps the code of the patched module's
functions, so nothing is imported again. That misses a patch that takes effect on import, such as a changed constant, or
that changes the variables of a closure. `run_imported` covers those: it starts a process that imports the patched code.
"""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
import tempfile
import tomllib
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType

import pytest

from tests.support.trees import ROOT

MUTANTS: list[dict[str, str]] = [
    mutant
    for path in sorted((ROOT / "tests" / "mutants").glob("*.toml"))
    for mutant in tomllib.loads(path.read_text(encoding="utf-8"))["mutant"]
]
LIMIT_S = 25
"""A mutant may make its test hang, which counts as a failure of that test. The unpatched tests have no such limit."""
WORKERS = 2
OPTIONS = ("-q", "-m", "", "--tb=no", "--capture=sys", "-p", "no:cacheprovider")


def run_forked(names: Sequence[str]) -> dict[str, int]:
    """Return pytest's exit code for each of these mutants, and, by their ids, for their tests without a patch."""
    with tempfile.TemporaryDirectory() as folder:
        ran = _run("forked", folder, *names)
        assert ran.returncode == pytest.ExitCode.OK, ran.stdout + ran.stderr
        return json.loads(Path(folder, "outcomes").read_text())


def run_imported(name: str) -> int:
    """Return pytest's exit code for the test of one mutant."""
    return _run("imported", name).returncode


def _run(*arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "QUORATE_NATIVE": "0"}  # the C extension would bypass the patched code
    command = [sys.executable, "-m", __name__, *arguments]
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


def _compiled(mutant: dict[str, str], *, is_patched: bool) -> CodeType:
    path = ROOT / mutant["file"]
    source = path.read_text(encoding="utf-8")
    assert source.count(mutant["old"]) == 1, f"{mutant['file']} must hold the guard exactly once"
    source = source.replace(mutant["old"], mutant["new"]) if is_patched else source
    return compile(source, str(path), "exec", dont_inherit=True)


def _nested(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested(constant)


class _Forker:
    """A pytest plugin that runs the collected tests in child processes, with and without each patch."""

    def __init__(self, mutants: list[dict[str, str]]) -> None:
        self.mutants = mutants
        self.outcomes: dict[str, int] = {}
        self._functions: dict[str, list[FunctionType]] = defaultdict(list)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        for mutant in self.mutants:
            import_module(mutant["file"].removesuffix(".py").removesuffix("/__init__").replace("/", "."))
        gc.unfreeze()
        for function in gc.get_objects():
            if type(function) is FunctionType:
                self._functions[function.__code__.co_filename].append(function)
        gc.freeze()
        session.config._tmp_path_factory.getbasetemp()  # otherwise each child would empty it
        jobs = {mutant["name"]: partial(self._run_patched, session, mutant) for mutant in self.mutants}
        jobs |= {mutant["test"]: partial(_run_test, session, mutant["test"], 0) for mutant in self.mutants}
        running: dict[int, str] = {}
        while jobs or running:
            while jobs and len(running) < WORKERS:
                name = next(iter(jobs))
                running[fork(jobs.pop(name))] = name
            child, status = os.wait()
            self.outcomes[running.pop(child)] = os.waitstatus_to_exitcode(status)
        return True

    def _run_patched(self, session: pytest.Session, mutant: dict[str, str]) -> int:
        before, after = (list(_nested(_compiled(mutant, is_patched=each))) for each in (False, True))
        for function in self._functions[str(ROOT / mutant["file"])]:
            # Lambdas and property setters share their names, so they are paired by their order.
            code = function.__code__
            old, new = ([one for one in codes if one.co_qualname == code.co_qualname] for codes in (before, after))
            patched = dict(zip(old, new, strict=True))[code]
            assert patched.co_freevars == code.co_freevars
            function.__code__ = patched
        return _run_test(session, mutant["test"], LIMIT_S)


def _run_test(session: pytest.Session, test: str, limit_s: int) -> int:
    items = [item for item in session.items if item.nodeid == test or item.nodeid.startswith(f"{test}[")]
    for item, following in zip(items, [*items[1:], None], strict=True):
        item.add_marker(pytest.mark.timeout(limit_s), append=False)
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        if session.testsfailed:
            return pytest.ExitCode.TESTS_FAILED
    return pytest.ExitCode.OK


def fork(job: Callable[[], int]) -> int:
    """Run `job` in a child process, which exits with its result. Return the child's id."""
    if child := os.fork():
        return child
    try:
        os._exit(job())
    except BaseException:  # a forked child must never return into its parent's code
        traceback.print_exc(file=sys.__stderr__)
        os._exit(pytest.ExitCode.INTERNAL_ERROR)


def _main_forked(folder: str, *names: str) -> int:
    forker = _Forker([mutant for mutant in MUTANTS if mutant["name"] in names])
    tests = sorted({mutant["test"] for mutant in forker.mutants})
    code = pytest.main([*OPTIONS, f"--basetemp={folder}/tests", *tests], plugins=[forker])
    Path(folder, "outcomes").write_text(json.dumps(forker.outcomes))
    return code


def _main_imported(name: str) -> int:
    (mutant,) = (mutant for mutant in MUTANTS if mutant["name"] == name)
    patched, get_code = _compiled(mutant, is_patched=True), SourceFileLoader.get_code
    SourceFileLoader.get_code = lambda self, name: patched if self.path == patched.co_filename else get_code(self, name)
    return pytest.main([*OPTIONS, "-x", f"--timeout={LIMIT_S}", mutant["test"]])


if __name__ == "__main__":
    sys.exit({"forked": _main_forked, "imported": _main_imported}[sys.argv[1]](*sys.argv[2:]))
