"""The watchdog's thread samples a real event loop. The test controls its clock and the moment of each sample."""

from __future__ import annotations

import sys
import threading
import time
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from quorate.runtime.logs import Logger, get_logger
from quorate.runtime.watchdog import Watchdog
from tests.support.env import HANG_S


class Sampler:
    """Replaces the event on which the watchdog's thread waits between two samples."""

    def __init__(self, watchdog: Watchdog, monkeypatch: pytest.MonkeyPatch) -> None:
        self._now = 0.0
        self._loop_thread = threading.get_ident()
        self._pauses: SimpleQueue[float] = SimpleQueue()
        self._stops: SimpleQueue[bool] = SimpleQueue()
        monkeypatch.setattr(watchdog, "_stop", self)
        monkeypatch.setattr("quorate.runtime.watchdog.time", SimpleNamespace(perf_counter=lambda: self._now))

    def wait(self, pause: float) -> bool:
        self._pauses.put(pause)
        return self._stops.get()

    def set(self) -> None:
        self._stops.put(True)

    def advance(self, seconds: float) -> None:
        """Let the watchdog take the samples of `seconds`, and return after the last one."""
        end, pause = self._now + seconds, self._pauses.get(timeout=HANG_S)
        while self._now < end:
            self._now += pause
            self._stops.put(False)
            pause = self._pauses.get(timeout=HANG_S)
        self._pauses.put(pause)

    async def idle(self, seconds: float) -> None:
        """Advance while the event loop waits for I/O."""

        def advance_once_idle() -> None:
            while sys._current_frames()[self._loop_thread].f_code.co_name != "get_events":
                time.sleep(0.001)
            self.advance(seconds)

        await trio.testing.wait_all_tasks_blocked()
        await trio.to_thread.run_sync(advance_once_idle)


def hold_the_loop(sampler: Sampler, seconds: float) -> None:
    sampler.advance(seconds)


@pytest.fixture
def events(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, dict[str, Any]]]:
    seen: list[tuple[str, dict[str, Any]]] = []
    monkeypatch.setattr(Logger, "warning", lambda _self, event, **fields: seen.append((event, fields)))
    return seen


async def test_a_stall_is_reported_once_with_its_place(
    events: list[tuple[str, dict[str, Any]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    watchdog = Watchdog(get_logger("test"), stall_ms=40)
    sampler = Sampler(watchdog, monkeypatch)
    with watchdog.watch():
        await trio.lowlevel.checkpoint()
        hold_the_loop(sampler, 0.3)
        await sampler.idle(1.0)
    assert [event for event, _ in events] == ["loop stalled"]
    assert watchdog.stalls == 1
    fields = events[0][1]
    assert fields["held_ms"] >= 150
    assert "test_watchdog.py" in fields["where"]
    assert "hold_the_loop" in fields["where"]


async def test_an_idle_loop_is_no_stall(
    events: list[tuple[str, dict[str, Any]]], monkeypatch: pytest.MonkeyPatch
) -> None:
    watchdog = Watchdog(get_logger("test"), stall_ms=20)
    sampler = Sampler(watchdog, monkeypatch)
    with watchdog.watch():
        await sampler.idle(0.2)
    assert not events
    assert watchdog.last is None
