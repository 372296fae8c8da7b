"""Recorded data folders."""

from __future__ import annotations

import tarfile
from pathlib import Path
from typing import Any


def unpack(archive: Path, into: Path) -> None:
    """As users would do it. The first versions of Python 3.11 know no filter for what they unpack."""
    options: dict[str, Any] = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
    with tarfile.open(archive) as tar:
        tar.extractall(into, **options)
