"""Promises whose breach would cost users messages: each patch of tests/mutants/ takes one guard away in a copy of the
code, and the test it names must then fail.

Only guards of such promises belong there, about a hundred in all. One entry for each, in the file of its promise:
  name  the guard              why   what happens without it
  file, old, new               the patch: `old` occurs exactly once in `file` and is replaced by `new`
  test                         the test that notices

Leave comments out of `old`, so that they can be reworded.

uv run pytest -m slow tests/policy/test_mutants.py            # all of them
uv run pytest -m slow tests/policy/test_mutants.py -k vote    # those with "vote" in their names
"""

from __future__ import annotations

import compileall
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from py_compile import PycInvalidationMode
from queue import SimpleQueue
from typing import Any

import pytest

from tests.support.trees import PACKAGES, ROOT

MUTANTS: list[dict[str, Any]] = [
    mutant
    for path in sorted((ROOT / "tests" / "mutants").glob("*.toml"))
    for mutant in tomllib.loads(path.read_text(encoding="utf-8"))["mutant"]
]
COPIED = (*PACKAGES, "tests")
LIMIT_S = 25
"""A mutant may make its test hang, which counts as a failure of that test. The unpatched tests have no such limit."""
WORKERS = 2

# The patched copy must be imported instead of the installed code. With a wrong path every mutant would "survive".
#
# What all tests import is imported once. For each line (one test or several) the process forks, and reports how pytest
# ended. No bytecode is kept, because two patches of one file in the same second would share it.
SERVER = """
import os, sys
import attrs, cbor2, hypothesis, msgspec, pytest, pytest_timeout, pytest_trio, trio, trio.testing
import dledger.errors
assert dledger.errors.__file__.startswith(sys.argv[1]), "the copy is not what Python imports there"
del sys.modules["dledger.errors"], sys.modules["dledger"]
for line in sys.stdin:
    child = os.fork()
    if child == 0:
        said = os.open("said", os.O_CREAT | os.O_TRUNC | os.O_WRONLY)
        os.dup2(said, 1)
        os.dup2(said, 2)
        ended = pytest.main([*sys.argv[2:], *line.split()])
        sys.stdout.flush()
        os._exit(ended)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
"""
OPTIONS = ("-q", "-x", "-m", "", "--assert=plain", "-p", "no:cacheprovider")
"""Plain assertions, because rewriting them would compile the tests again for each patch."""


class Copy:
    """A copy of the code and its tests in which patches do no harm, and a process that runs the tests there."""

    def __init__(self, folder: Path, source: Path) -> None:
        self.folder = folder
        for name in COPIED:
            shutil.copytree(source / name, folder / name, ignore=shutil.ignore_patterns("node_modules"))
        for name in ("pyproject.toml", "cluster.toml", "README.md"):
            shutil.copy(source / name, folder / name)
        self.server = subprocess.Popen(
            [sys.executable, "-B", "-c", SERVER, str(folder), *OPTIONS, f"--timeout={LIMIT_S}"],
            cwd=folder,
            env={**os.environ, "PYTHONPATH": str(folder), "PYTHONPYCACHEPREFIX": "", "QUORATE_NATIVE": "0"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, *tests: str) -> tuple[int, str]:
        """Run tests. Returns how pytest ended and what it printed."""
        assert self.server.stdin is not None and self.server.stdout is not None
        self.server.stdin.write(" ".join(tests) + "\n")
        self.server.stdin.flush()
        ended = int(self.server.stdout.readline())
        return ended, (self.folder / "said").read_text(encoding="utf-8")

    def run_without(self, mutant: dict[str, Any]) -> tuple[int, str]:
        """Run the test of one mutant with the patch applied."""
        path = self.folder / mutant["file"]
        source = path.read_text(encoding="utf-8")
        assert source.count(mutant["old"]) == 1, f"{mutant['file']} must hold the guard exactly once:\n{mutant['old']}"
        path.write_text(source.replace(mutant["old"], mutant["new"]), encoding="utf-8")
        try:
            return self.run(mutant["test"])
        finally:
            path.write_text(source, encoding="utf-8")

    def close(self) -> None:
        assert self.server.stdin is not None and self.server.stdout is not None
        self.server.stdin.close()
        self.server.wait()
        self.server.stdout.close()


Outcomes = dict[str, Future[tuple[int, str]]]


@pytest.fixture(scope="session")
def copies(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleQueue[Copy]]:
    """The copies that are not in use."""
    source = tmp_path_factory.mktemp("guards")
    for name in COPIED:
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "node_modules"))
    for name in ("pyproject.toml", "cluster.toml", "README.md"):
        shutil.copy(ROOT / name, source / name)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "pycache_prefix", None)  # beside the sources, to be copied with them
        for name in COPIED:  # by content, not by time, since two patches may be applied in the same second
            compileall.compile_dir(str(source / name), quiet=2, invalidation_mode=PycInvalidationMode.CHECKED_HASH)
    made = [Copy(tmp_path_factory.mktemp(f"mutants{number}"), source) for number in range(WORKERS)]
    free: SimpleQueue[Copy] = SimpleQueue()
    for each in made:
        free.put(each)
    yield free
    for each in made:
        each.close()


@pytest.fixture(scope="session")
def outcomes(request: pytest.FixtureRequest, copies: SimpleQueue[Copy]) -> Iterator[Outcomes]:
    """By the names of the mutants that this session runs; as many at a time as there are copies of the code."""

    def run_without(mutant: dict[str, Any]) -> tuple[int, str]:
        copy = copies.get()
        try:
            return copy.run_without(mutant)
        finally:
            copies.put(copy)

    asked = [item.callspec.params["mutant"] for item in request.session.items if hasattr(item, "callspec")]
    with ThreadPoolExecutor(WORKERS) as pool:
        yield {mutant["name"]: pool.submit(run_without, mutant) for mutant in asked}
        pool.shutdown(cancel_futures=True)


@pytest.mark.slow
@pytest.mark.timeout(1500)
def test_the_named_tests_pass_with_the_guards_in_place(copies: SimpleQueue[Copy]) -> None:
    copy = copies.get()
    try:
        ended, said = copy.run("--timeout=0", *sorted({mutant["test"] for mutant in MUTANTS}))
    finally:
        copies.put(copy)
    assert ended == 0, said[-4000:]


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant["name"])
def test_without_the_guard_its_test_fails(mutant: dict[str, Any], outcomes: Outcomes) -> None:
    ended, said = outcomes[mutant["name"]].result()
    assert ended == 1, f"{mutant['name']}: {mutant['test']} ended with {ended}\n{said[-2000:]}"


def test_each_entry_is_complete_and_named_once() -> None:
    for mutant in MUTANTS:
        assert set(mutant) == {"name", "why", "file", "old", "new", "test"}, mutant["name"]
        assert mutant["old"] != mutant["new"], mutant["name"]
    names = [mutant["name"] for mutant in MUTANTS]
    assert len(set(names)) == len(names)


@pytest.mark.slow
def test_each_patch_applies_and_its_test_exists() -> None:
    """This runs only with the marked suite, so that rewording a guarded line does not fail the default one."""
    astray = []
    for mutant in MUTANTS:
        path, _, name = mutant["test"].partition("::")
        tests, source = ROOT / path, ROOT / mutant["file"]
        if not source.exists() or source.read_text(encoding="utf-8").count(mutant["old"]) != 1:
            astray.append(f"{mutant['name']}: {mutant['file']} must hold the guard exactly once")
        if not tests.exists() or f"def {name.partition('[')[0]}(" not in tests.read_text(encoding="utf-8"):
            astray.append(f"{mutant['name']}: there is no {mutant['test']}")
    assert astray == []
