"""Keeps later sends from overtaking one whose outcome is unknown.

A request that timed out may still wait in a stalled connection or a frozen node, and nothing can recall it. So its send
goes on in the background, and its queue gets no new message meanwhile. Once the message is stored, brokers take the
late request for a retry. Memory is bounded, because each queue keeps only the sends that were in flight together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from quorate.remoting.message import MessageQueue

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance

IN_DOUBT = "an earlier message for this queue is neither stored nor rejected yet"


class Doubts:
    """The sends to each queue that have failed for their callers, and go on in the background."""

    def __init__(self, client: ClientInstance) -> None:
        self._client = client
        self._resolved: dict[MessageQueue, list[trio.Event]] = {}
        self._waiting: Counter[MessageQueue | None] = Counter()
        """The number of later sends that wait for each queue."""
        self._has_waiting = trio.Event()

    def __contains__(self, queue: MessageQueue | None) -> bool:
        return queue in self._resolved

    def add(self, queue: MessageQueue, resolve: Callable[[], Awaitable[None]]) -> None:
        """Run `resolve` in the background, and hold up new sends to `queue` until it returns."""
        resolved = trio.Event()

        async def run() -> None:
            await resolve()
            self._resolved[queue].remove(resolved)
            if not self._resolved[queue]:
                del self._resolved[queue]
            resolved.set()

        with suppress(RuntimeError):  # a closed client sends nothing more
            self._client.start_soon(run)
            self._resolved.setdefault(queue, []).append(resolved)

    async def pause(self, queue: MessageQueue | None, seconds: float) -> None:
        """Pause the retries of a send, unless or until a later one needs its queue."""
        with self._client.clock.move_on_after(seconds):
            while not self._waiting[queue]:
                await self._has_waiting.wait()

    async def wait(self, queue: MessageQueue | None, deadline: float) -> bool:
        """Wait until no send to `queue` is in doubt. Return False if one still is at `deadline`."""
        if queue not in self:
            return True
        self._waiting[queue] += 1
        self._has_waiting.set()
        self._has_waiting = trio.Event()
        try:
            with self._client.clock.move_on_at(deadline):
                while queue in self._resolved:
                    await self._resolved[queue][0].wait()
        finally:
            self._waiting -= Counter([queue])
        return queue not in self
