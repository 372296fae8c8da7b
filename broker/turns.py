"""Shares the event loop among users, for requests that cannot be left waiting on their client's connection.

Forwarded requests, gRPC calls and requests that have waited for the same event become ready in bursts of any size.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from broker.service import Done, ErrorCode, Failure
from broker.shares import Shares, user_of
from quorate.remoting.time_slices import SOFT_LIMIT_S, TimeSlices

if TYPE_CHECKING:
    from quorate.access.control import Principal
    from quorate.runtime.boundaries import Boundary
    from quorate.runtime.env import Clock

WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
WAIT_MAX_S: Final = 2.0
_OVERHEAD_BYTES: Final = 1_024
BUSY: Final = Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many requests of this user are waiting: send fewer at once")


class Turns:
    """Serves requests at once until a time slice is used up, and then one of each user in turn."""

    def __init__(self, clock: Clock, boundary: Boundary) -> None:
        self._monotonic = clock.monotonic
        self._boundary = boundary
        self._slices = TimeSlices()
        self._waiting: dict[str, deque[tuple[Done, int, float]]] = {}
        self._bytes = Shares()
        self._work: trio.Event | None = None

    def take(self, principal: Principal | None, serve: Done, nbytes: int = 0) -> None:
        """Call `serve` after the user's earlier requests, or with BUSY. It must check again whether this node leads."""
        user, now, slices = user_of(principal), self._monotonic(), self._slices
        slices.begin(now)
        if self._work is None or (slices.spent < SOFT_LIMIT_S and user not in self._waiting):
            serve(None)
            slices.spent += self._monotonic() - now
        elif nbytes + _OVERHEAD_BYTES > self._bytes.room(user, WAITING_BYTES_MAX):
            serve(BUSY)
        else:
            self._bytes.add(user, nbytes + _OVERHEAD_BYTES)
            self._waiting.setdefault(user, deque()).append((serve, nbytes + _OVERHEAD_BYTES, now + WAIT_MAX_S))
            self._work.set()

    async def run(self, flush: Callable[[], None]) -> None:
        """Serve the waiting requests until cancelled, and call `flush` after each time slice."""
        while True:
            self._work = trio.Event()
            if self._waiting:
                self._work.set()
            await self._work.wait()
            until = self._monotonic() + SOFT_LIMIT_S
            while self._waiting and self._monotonic() < until:
                user = next(iter(self._waiting))
                requests = self._waiting[user] = self._waiting.pop(user)
                serve, nbytes, expires = requests.popleft()
                self._bytes.add(user, -nbytes)
                if not requests:
                    del self._waiting[user]
                with self._boundary:
                    serve(None if self._monotonic() < expires else BUSY)
            flush()
