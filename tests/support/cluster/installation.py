"""A Python environment whose Quorate code can be replaced while processes that were started from it keep theirs."""

from __future__ import annotations

import os
import subprocess
import sysconfig
import venv
from pathlib import Path

from tests.support.formats import unpack
from tests.support.trees import ROOT

RELEASE_0_4 = "90afc59e"
RELEASE_0_5 = "c1f3c71b"
RELEASE_0_6 = "2f2e67d1"
LAST_RELEASE = "203567db"
"""The commit of release 0.7.0."""


def check_out(commit: str, folder: Path) -> Path:
    """Write the files of `commit` to a new directory in `folder`, and return it."""
    subprocess.run(["git", "-C", ROOT, "archive", "--output", folder / "code.tar", commit], check=True)
    unpack(folder / "code.tar", folder / "code")
    return folder / "code"


class Installation:
    """Starts with the code of `commit`. The dependencies are those of the test run."""

    def __init__(self, folder: Path, commit: str) -> None:
        venv.create(folder, symlinks=True)
        self.python = str(folder / "bin" / "python")
        self._paths = next(folder.glob("lib/python*/site-packages")) / "quorate.pth"
        # The installed C extension was built from the current code, so the release must not load it.
        self._use(check_out(commit, folder), native="0")

    def upgrade(self) -> None:
        """Processes that start from now on run the current code."""
        self._use(ROOT, native=os.environ.get("QUORATE_NATIVE", "1"))

    def _use(self, code: Path, native: str) -> None:
        setting = f"import os; os.environ['QUORATE_NATIVE'] = {native!r}"
        self._paths.write_text(f"{code}\n{sysconfig.get_path('platlib')}\n{setting}\n")
