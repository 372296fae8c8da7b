"""Keeps the write markers of each test apart from those of the rest of the machine."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.runtime import witness

HAS_MEMORY = Path(witness.MOUNTS_FILE).exists() and witness._is_memory(witness.MEMORY_FOLDER)


@pytest.fixture(autouse=True)
def private_write_markers() -> Iterator[None]:
    """Every node scans the markers in shared memory when it starts, and other test runs leave hundreds there."""
    if not HAS_MEMORY:
        yield
        return
    with tempfile.TemporaryDirectory(dir=witness.MEMORY_FOLDER) as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(witness, "MEMORY_FOLDER", folder)
        patch.setattr(witness, "_is_memory", lambda path: path == folder)
        yield
