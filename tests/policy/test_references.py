"""Checks that readers can open what comments, docstrings and pages refer to."""

from __future__ import annotations

import ast
import io
import re
import tokenize
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.trees import ROOT

SKIPPED = frozenset({"node_modules", "vectors"})
REGRESSIONS = ROOT / "tests" / "paper" / "regressions.md"

_PAGE = re.compile(r"(?<![\w/.-])(?:[\w.-]+/)*[\w.-]+\.md\b|(?<![\w/.-])docs/[\w./-]+\w")
"""A page by its path, or anything under docs/."""
_LINK = re.compile(r"\]\((?!https?:|mailto:)([^)#\s]*)(?:#([^)\s]*))?\)")
_SOURCE_PATH = re.compile(
    r"(?<!\S)(?:(?:benchmarks|broker|chaos|dledger|docs|namesrv|quorate|tests|\.ci|\.github)/[\w./*-]*"
    r"|[\w/*-]+\.(?:py|c|h)\b)"
)
"""A path in one of the repository's directories, or the name of a source file."""
_NAMED_CHECK = re.compile(r"\[`(\w[\w -]*)`\]\(([^)#]*(?:/tests/|/chaos/checkers/)[^)#]*\.py)\)")
"""A link to a module of tests or checkers, whose text names one of them."""
_ELSEWHERE = re.compile(r"\b[Dd]esign,? (?:§ ?|section )?\d|\b(?<!#)[Ii]ssue \d|\bDone when \d")
"""Chapters and tasks that are not part of this repository. A public issue has a project and a number: `etcd#8243`."""
_KEYWORDS = (".md", "docs/", "esign", "ssue ", "Done when")
"""Every match of `_PAGE` and `_ELSEWHERE` contains one of these, which are much faster to search for."""


def comments_of(source: str) -> Iterator[tuple[int, str]]:
    """(line, text) of each comment and docstring."""
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type == tokenize.COMMENT:
            yield token.start[0], token.string
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str):
            for number, line in enumerate(node.value.value.split("\n")):
                yield node.lineno + number, line


def exists(name: str, folder: Path) -> bool:
    """Whether a path leads somewhere from the repository's root, or from the folder of the file that names it."""
    return (ROOT / name).exists() or (folder / name).exists()


def faults_in(text: str, folder: Path) -> list[str]:
    """References in one line that lead nowhere."""
    faults = [name for name in _PAGE.findall(text) if not exists(name, folder)]
    return faults + _ELSEWHERE.findall(text)


def files(pattern: str) -> list[Path]:
    tops = [path for path in ROOT.iterdir() if path.is_dir() and not path.name.startswith(".")]
    found = [*ROOT.glob(pattern), *(path for top in tops for path in top.rglob(pattern))]
    return sorted(path for path in found if not SKIPPED & set(path.relative_to(ROOT).parts))


def test_comments_refer_only_to_what_is_here() -> None:
    faults = []
    for path in files("*.py"):
        source = path.read_text(encoding="utf-8")
        name = str(path.relative_to(ROOT))
        if not any(word in source for word in _KEYWORDS) or not faults_in(source, path.parent):
            continue
        for line, text in comments_of(source):
            faults += [f"{name}:{line}: {fault}" for fault in faults_in(text, path.parent)]
    assert not faults, "give the reason itself, or a page of docs/:\n" + "\n".join(faults)


def test_mutants_refer_only_to_what_is_here() -> None:
    faults = [
        f"{path.name}: {fault}"
        for path in files("*.toml")
        for line in path.read_text(encoding="utf-8").splitlines()
        for fault in faults_in(line, path.parent)
    ]
    assert not faults, "\n".join(faults)


def anchors_of(page: Path) -> set[str]:
    """What GitHub makes of a page's headings."""
    heads = re.findall(r"(?m)^#+ (.+)$", page.read_text(encoding="utf-8"))
    return {re.sub(r"[^\w\- ]", "", head.lower()).replace(" ", "-") for head in heads}


def test_links_between_pages_lead_somewhere() -> None:
    faults = []
    for page in files("*.md"):
        text = page.read_text(encoding="utf-8")
        for name, anchor in _LINK.findall(text):
            target = page.parent / name if name else page
            if not target.exists() or (anchor and target.suffix == ".md" and anchor not in anchors_of(target)):
                faults.append(f"{page.relative_to(ROOT)}: {name}#{anchor}")
        faults += [f"{page.relative_to(ROOT)}: {found}" for found in _ELSEWHERE.findall(text)]
    assert not faults, "\n".join(faults)


def missing_source_paths(text: str) -> list[str]:
    """Return the source paths in backticks that do not exist relative to the repository's root."""
    spans = re.findall(r"`([^`\n]+)`", re.sub(r"(?ms)^ *```.*?^ *```", "", text))
    paths = [path for span in spans for path in _SOURCE_PATH.findall(span)]
    return [path for path in paths if not any(ROOT.glob(path))]


def test_source_paths_in_the_docs_exist() -> None:
    faults = [
        f"{page.relative_to(ROOT)}: {path}"
        for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
        for path in missing_source_paths(page.read_text(encoding="utf-8"))
    ]
    assert not faults, "write each path from the repository's root:\n" + "\n".join(faults)


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("`broker/node.py`, `dledger/core/`, `quorate/_native/*.c` and `bash .ci/run`", []),
        ("`raft/format.json`, `broker-a/n1` and `/etc/quorate/cluster.toml`", []),
        ("`broker/gone.py` and `pytest tests/gone`", ["broker/gone.py", "tests/gone"]),
        ("`raft.py` and `core/raft.py`", ["raft.py", "core/raft.py"]),
    ],
)
def test_a_missing_source_path_is_found(text: str, missing: list[str]) -> None:
    assert missing_source_paths(text) == missing


def missing_checks(text: str) -> list[str]:
    """Return the tests and checkers that a page in docs/ names, but that the linked modules do not define."""
    missing = re.findall(r"`(test_\w+)`", _NAMED_CHECK.sub("", text))
    for name, link in _NAMED_CHECK.findall(text):
        module = ROOT / "docs" / link
        source = module.read_text(encoding="utf-8") if module.exists() else ""
        if not re.search(rf'(?m)^(async )?def {name}\(|^    name: ClassVar\[str\] = "{name}"$', source):
            missing.append(name)
    return missing


def test_every_section_of_the_guarantees_names_checks_that_exist() -> None:
    text = (ROOT / "docs" / "guarantees.md").read_text(encoding="utf-8")
    sections = re.split(r"(?m)^#+ ", text)[1:]
    assert [each.partition("\n")[0] for each in sections if not _NAMED_CHECK.search(each)] == []
    assert missing_checks(text) == []


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("[`test_a_missing_check_is_found`](../tests/policy/test_references.py)", []),
        ("[`due times`](../chaos/checkers/due_times.py)", []),
        ("[`test_a_missing_check`](../tests/policy/test_references.py)", ["test_a_missing_check"]),
        ("[`test_anything`](../tests/policy/test_gone.py)", ["test_anything"]),
        ("[`phantoms`](../chaos/checkers/due_times.py)", ["phantoms"]),
        ("`test_without_a_link`", ["test_without_a_link"]),
    ],
)
def test_a_missing_check_is_found(text: str, missing: list[str]) -> None:
    assert missing_checks(text) == missing


def test_the_index_links_to_every_page() -> None:
    docs = ROOT / "docs"
    indexes = (docs / "index.md", docs / "decisions" / "README.md")
    linked = {index.parent / name for index in indexes for name, _ in _LINK.findall(index.read_text(encoding="utf-8"))}
    assert set(docs.rglob("*.md")) - linked == {docs / "index.md"}


def test_every_listed_regression_has_a_named_test() -> None:
    listed = {int(number) for number in re.findall(r"(?m)^\| (\d+) \|", REGRESSIONS.read_text(encoding="utf-8"))}
    tested: set[int] = set()
    for path in files("test_*.py"):
        tested |= {int(number) for number in re.findall(r"def test_scenario_(\d\d)_", path.read_text(encoding="utf-8"))}
    assert listed, "the page has no table"
    assert listed == tested


@pytest.mark.parametrize(
    "text",
    [
        "see raft.md 4.2",
        "(store.md 3)",
        "docs/no-such-page.md",
        "design 4",
        "design §3",
        "design, section 6",
        "issue 11",
    ],
)
def test_a_reference_to_nowhere_is_found(text: str) -> None:
    assert len(faults_in(text, ROOT / "broker")) == 1


@pytest.mark.parametrize(
    "text",
    [
        "docs/internals/damage.md explains it",
        "Raft 5.4.2",
        "dissertation 4.1",
        "etcd#8243",
        "README.md",
        "the design of 3 nodes",
    ],
)
def test_a_valid_reference_is_accepted(text: str) -> None:
    assert not faults_in(text, ROOT / "broker")
