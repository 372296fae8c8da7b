"""The recorded stores of Apache brokers in tests/formats/apache."""

from __future__ import annotations

from pathlib import Path

from tests.support.formats import unpack
from tests.support.trees import TESTS

SAMPLES = TESTS / "formats" / "apache"
RECORDED_MS = 1_798_292_920_000
"""A time shortly after both stores were written. Their shortest pending delay ends within two hours of it."""


def sample_store(kind: str, folder: Path) -> Path:
    """Unpack the store of the `plain` or the `dledger` broker into `folder`/store, and return that directory."""
    unpack(SAMPLES / f"{kind}.tar.gz", folder / "store")
    return folder / "store"
