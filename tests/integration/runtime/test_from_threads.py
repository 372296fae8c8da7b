"""What several threads do at the same time."""

from __future__ import annotations

import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from quorate._bridge import portal
from quorate._bridge.thread_events import ThreadEvent
from quorate._bridge.thread_side import ThreadPortal, ThreadPrefetchBuffer
from tests.support.env import HANG_S


def test_an_event_can_be_cleared() -> None:
    event = ThreadEvent()
    event.set()
    assert event.wait(0)
    event.clear()
    assert not event.is_set() and not event.wait(0)


def test_a_batch_and_another_thread_get_different_things(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other thread asks while the batch looks at the last thing."""
    monkeypatch.setattr(portal, "MAX_AGE_S", HANG_S)
    nothing: Any = None
    prefetch: ThreadPrefetchBuffer[int] = ThreadPrefetchBuffer(ThreadPortal(nothing, "test"), nothing, nothing)
    prefetch.arrive([1, 2])
    this_thread = threading.current_thread()
    others: list[threading.Thread] = []
    got: list[int | None] = []

    def look_at_clock() -> float:
        if threading.current_thread() is this_thread and len(prefetch._items) == 1:
            others.append(threading.Thread(target=lambda: got.append(prefetch.get(0))))
            others[0].start()
            others[0].join(0.1)
        return time.time()

    monkeypatch.setattr(portal, "time", SimpleNamespace(time=look_at_clock, monotonic=time.monotonic))
    assert list(iter(prefetch.take, None)) == [1, 2]
    others[0].join()
    assert got == [None]


def test_a_call_during_the_exit_of_the_context_is_harmless() -> None:
    """A function of the program is still at work then, and does what was posted meanwhile."""
    refused: list[str] = []

    def call_late() -> None:
        with pytest.raises(RuntimeError) as caught:
            running.call(trio.lowlevel.checkpoint)
        refused.append(str(caught.value))

    late = threading.Thread(target=call_late)

    def work() -> None:
        late.start()
        while not running._posted:
            late.join(0.001)

    @asynccontextmanager
    async def context() -> AsyncIterator[None]:
        yield
        await running.call_out(work)

    running: ThreadPortal[None] = ThreadPortal(context, "test")
    running.open()
    running.close()
    late.join()
    assert refused == ["the client is closed"]
