"""README.md and the pages for users say what the code says."""

from __future__ import annotations

import json
import re

import pytest

from quorate.cli.main import VERBS
from quorate.cluster.config import (
    parse,
)
from tests.support.trees import ROOT

PAGE = (ROOT / "docs/reference/cli.md").read_text(encoding="utf-8")
SETTINGS = (ROOT / "docs/reference/configuration.md").read_text(encoding="utf-8")
OPERATIONS = (ROOT / "docs/guides/operations.md").read_text(encoding="utf-8")
README = (ROOT / "README.md").read_text(encoding="utf-8")


def test_the_sample_for_several_hosts_can_be_read() -> None:
    (sample,) = re.findall(r"```toml\n(.*?)```", OPERATIONS, re.DOTALL)
    assert [node.name for node in parse(sample, "sample").nodes()] == ["ns0", "ns1", "ns2", "n0", "n1", "n2"]


@pytest.mark.parametrize("page", [PAGE, SETTINGS, OPERATIONS, README], ids=["cli", "settings", "operations", "readme"])
def test_no_empty_line_parts_a_table(page: str) -> None:
    """What follows it would show as text. A table of its own begins with a header and a line of dashes."""
    assert re.findall(r"\|\n\n(\|.*\n)(?!\|-)", page) == []


def test_samples_are_json() -> None:
    samples = re.findall(r"```json\n(.*?)```", PAGE, re.DOTALL)
    assert len(samples) > 12
    for sample in samples:
        json.loads(sample)


def test_readme_names_only_subcommands_that_exist() -> None:
    words = set(re.findall(r"(?m)(?:^|`|-dev )quorate (\w+)", README))
    assert {"up", "kill", "produce", "consume"} <= words <= set(VERBS)


def test_readme_opens_with_the_two_commands() -> None:
    opening = README[:400]
    assert "pip install uv && uv run --no-dev quorate up" in opening
    assert "uv run pytest" in opening
