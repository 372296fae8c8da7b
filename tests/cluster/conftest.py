"""What several files of this suite use."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.runtime.system.ports import take_ports
from tests.support.procedures.shell import Shell, open_shell


@pytest.fixture(autouse=True)
def interrupt_on_sigterm() -> Iterator[None]:
    """Clusters run in sessions of their own, so a test that is terminated must unwind to stop them."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture
def other_ports() -> Iterator[int]:
    """The port base of a cluster that `harness.cluster` does not start."""
    with take_ports() as first:
        yield first


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    """A shell in `tmp_path`, for the commands of a page."""
    with open_shell(tmp_path) as opened:
        yield opened
