"""Observes and delays the simulated worker threads of a unit test."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from tests.support.virtual import THREAD_S


class Threads:
    """Replaces `trio.to_thread.run_sync`. Each thread awaits `before(function)` first, and cannot be cancelled."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, before: Callable[[Callable[..., Any]], Awaitable[None]] | None = None
    ) -> None:
        self.is_inside = False
        """Whether the code that runs now was called in a thread."""
        self._before = before
        monkeypatch.setattr(trio.to_thread, "run_sync", self._run)

    async def _run(
        self, function: Callable[..., Any], *args: object, limiter: trio.CapacityLimiter | None = None
    ) -> Any:
        async with limiter or trio.to_thread.current_default_thread_limiter():
            with trio.CancelScope(shield=True):
                await trio.sleep(THREAD_S)
                if self._before is not None:
                    await self._before(function)
            self.is_inside = True
            try:
                return function(*args)
            finally:
                self.is_inside = False
