"""The package and the changelog state the same version."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from datetime import date

from tests.support.trees import ROOT

VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]


def test_the_version_is_read_only_on_first_use() -> None:
    code = "import quorate, sys; print('importlib.metadata' in sys.modules, quorate.__version__)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["False", VERSION]


def test_the_changelog_begins_with_this_version_and_dates_every_release() -> None:
    headings = re.findall(r"(?m)^## (.*)", (ROOT / "docs" / "changelog.md").read_text(encoding="utf-8"))
    assert headings[0].startswith(f"{VERSION} (")
    released = [each for each in headings if each != f"{VERSION} (unreleased)"]
    dates = [date.fromisoformat(each.partition(" ")[2].strip("()")) for each in released]
    assert dates and dates == sorted(dates, reverse=True)
