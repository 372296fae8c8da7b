"""Keeps real time out of the chaos commands."""

from __future__ import annotations

from types import SimpleNamespace

import pytest


@pytest.fixture(autouse=True)
def stopped_stopwatch(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a slow machine, the commands would otherwise end shrinking early and print progress lines."""
    monkeypatch.setattr("chaos.commands.Stopwatch", lambda: SimpleNamespace(elapsed=0.0))
