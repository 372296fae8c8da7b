"""Rules for the tests themselves: shared code lives in tests/support, and request and response codes have names."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.trees import ROOT, TESTS

RULES = {
    "move what is shared to tests/support": re.compile(r"^\s*(?:from|import) (?:tests(?!\.support\b)\b|\.)"),
    "use a name from quorate.remoting.codes": re.compile(r"(?<!ended\.value)\.code (?:==|!=|in|not in) [(\[{]?\d"),
}


def broken_rules(line: str) -> list[str]:
    return [rule for rule, pattern in RULES.items() if pattern.search(line)]


def test_the_tests_follow_the_rules() -> None:
    faults = [
        f"{path.relative_to(ROOT)}:{number}: {rule}"
        for path in sorted(TESTS.rglob("*.py"))
        if path != Path(__file__)
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        for rule in broken_rules(line)
    ]
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("line", "count"),
    [
        ("from tests.unit.broker.test_pull import heartbeat", 1),
        ("    from .test_pull import heartbeat", 1),
        ("from tests.support.env import wait_until", 0),
        ("assert response.code == 14", 1),
        ("assert response.code in (19, 20)", 1),
        ("assert response.code == ResponseCode.SUCCESS", 0),
        ("assert ended.value.code == 130", 0),  # the exit code in a SystemExit
    ],
)
def test_a_broken_rule_is_found(line: str, count: int) -> None:
    assert len(broken_rules(line)) == count
