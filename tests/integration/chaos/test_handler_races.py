"""The blocking and asyncio clients in real threads, under the checker of the `handlers` workload."""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from chaos.checkers.handlers import Handled
from chaos.history import Called, Consuming, Event, Returned, Sending, Sent
from quorate import aio, blocking
from quorate.testing import Cluster
from tests.support.client.timeouts import raise_timeouts
from tests.support.env import HANG_S

KEYS = 12
MESSAGES = 720
SHIFT = 60
"""After this many finished messages, a member joins and the oldest of three stops."""


@pytest.fixture(autouse=True)
def _frequent_thread_switches(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    raise_timeouts(monkeypatch)
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(before)


class Group:
    """Runs members in threads, and feeds their calls to the checker."""

    def __init__(self, namesrv: str, topic: str, mode: str, way: str) -> None:
        self.checker = Handled()
        self.finished: set[int] = set()
        self.callers: set[str] = set()
        self._changed = threading.Condition()
        self._namesrv, self._topic, self._mode, self._way = namesrv, topic, mode, way
        self._options: dict[str, Any] = {"group": topic, "start": "first", "backoff": 0.01}
        self._options |= {"by key": {"order_by": "key"}, "orderly": {"orderly": True}}.get(mode, {})
        self.record(Consuming, topic, mode, 16)

    def record(self, kind: Callable[..., Event], *fields: object) -> None:
        with self._changed:
            event = kind(time.monotonic(), *fields)
            self.checker.feed(event)
            if isinstance(event, Returned) and not event.has_failed:
                self.finished.update(event.messages)
                self.callers.add(event.by)
            self._changed.notify_all()

    def wait_for(self, count: int) -> None:
        with self._changed:
            is_over = self._changed.wait_for(lambda: len(self.finished) >= count or self.checker.violations, HANG_S)
        assert is_over and not self.checker.violations, self.checker.finish()

    def _begin(self, name: str, argument: Any) -> Callable[[], None]:
        """Record the start of a call, and return a function that ends it. Some first attempts fail."""
        messages = argument if isinstance(argument, list) else [argument]
        numbers = tuple(int(each.body) for each in messages)
        self.record(Called, name, numbers, tuple(each.reconsume_times for each in messages))
        fails = any(int(each.body) % 50 == 0 and not each.reconsume_times for each in messages)

        def end() -> None:
            self.record(Returned, name, numbers, fails)
            if fails:
                raise ValueError("a deliberate failure")

        return end

    def _run(self, inbox: Any, handle: Callable[[Any], object]) -> Any:
        if self._way == "batches":
            return inbox.run_batches(handle, max_messages=4, max_wait=0.001, concurrency=3)
        return inbox.run_handler(handle, concurrency=4, order_by="key" if self._mode == "pull by key" else None)

    def run_blocking(self, name: str, stop: threading.Event) -> None:
        def handle(argument: Any) -> None:
            end = self._begin(name, argument)
            time.sleep(0.005)
            end()

        with blocking.connect(self._namesrv) as mq, mq.subscribe(self._topic, **self._options) as inbox:
            threading.Thread(target=lambda: (stop.wait(), inbox.stop())).start()
            self._run(inbox, handle)

    def run_asyncio(self, name: str, stop: threading.Event) -> None:
        async def handle(argument: Any) -> None:
            end = self._begin(name, argument)
            await asyncio.sleep(0.005)
            end()

        async def main() -> None:
            async with aio.connect(self._namesrv) as mq, mq.subscribe(self._topic, **self._options) as inbox:
                worker = asyncio.create_task(self._run(inbox, handle))
                await asyncio.to_thread(stop.wait)
                inbox.stop()
                await worker

        asyncio.run(main())


@pytest.mark.parametrize(
    ("mode", "way"), [("by key", "handler"), ("by key", "batches"), ("pull by key", "handler"), ("orderly", "batches")]
)
def test_keys_stay_in_order_while_members_join_and_stop(
    quorate_cluster: Cluster, quorate_topic: str, mode: str, way: str
) -> None:
    group = Group(quorate_cluster.namesrv, quorate_topic, mode, way)
    with blocking.connect(quorate_cluster.namesrv) as mq:
        for number in range(MESSAGES):
            group.record(Sending, "shop", number, quorate_topic, f"key-{number % KEYS}")
            group.record(Sent, "shop", number, "done")
            mq.send_soon(quorate_topic, str(number), order_key=f"key-{number % KEYS}")
        mq.flush()

    stops = [threading.Event() for _ in range(MESSAGES // SHIFT)]
    members = []
    with ThreadPoolExecutor(len(stops)) as threads:
        try:
            for number, stop in enumerate(stops):
                members.append(threads.submit((group.run_blocking, group.run_asyncio)[number % 2], f"m{number}", stop))
                if number >= 2:
                    stops[number - 2].set()
                group.wait_for((number + 1) * SHIFT)
        finally:
            for stop in stops:
                stop.set()
    for member in members:
        member.result()
    assert group.checker.finish().outcome == "valid", group.checker.finish()
    assert len(group.callers) > 1
