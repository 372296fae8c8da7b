"""Backpressure for sends: limits the number and size of the messages in flight."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

import trio

MESSAGES = 1024
"""Maximum number of messages in flight. This keeps a broker busy, without making messages queue until they time out."""
BYTES = 16 * 1024 * 1024
"""Maximum bytes in flight. Must stay well below 64 MiB, because a connection is closed if it has that much unsent
data."""


class Signal(Protocol):
    """The interface common to trio, asyncio and thread events."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...

    def wait(self) -> Any: ...


class Waiter:
    """A send that is waiting because too many messages or bytes are in flight."""

    __slots__ = ("admitted", "nbytes")

    def __init__(self, nbytes: int, admitted: Signal) -> None:
        self.nbytes = nbytes
        self.admitted = admitted


class InFlight:
    """Counts the sends in flight, and admits waiting sends in FIFO order as capacity becomes free.

    `event_type` creates the events that waiters block on. Threads must hold a lock around each call.
    """

    __slots__ = ("_bytes", "_event_type", "_max_bytes", "_max_messages", "_messages", "_waiting")

    def __init__(self, max_messages: int, max_bytes: int, event_type: Callable[[], Signal] = trio.Event) -> None:
        self._event_type = event_type
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._messages = 0
        self._bytes = 0
        self._waiting: deque[Waiter] = deque()

    def enter_now(self, nbytes: int) -> bool:
        """Reserve capacity without waiting. Return False if there is too little or other sends are waiting."""
        if self._waiting or not self._has_capacity(nbytes):
            return False
        self._messages += 1
        self._bytes += nbytes
        return True

    async def enter(self, nbytes: int) -> None:
        """Count a message of `nbytes` as in flight, first waiting until it fits within the limits. Cancel-safe."""
        if self.enter_now(nbytes):
            return
        waiter = self.add_waiter(nbytes)
        is_admitted = False
        try:
            await waiter.admitted.wait()
            is_admitted = True
        finally:
            if not is_admitted:
                self.cancel_waiter(waiter)

    def add_waiter(self, nbytes: int) -> Waiter:
        """Queue a send of `nbytes` until it fits within the in-flight limits.

        Returns a `Waiter`, whose `admitted` event is set once the send may proceed.
        """
        waiter = Waiter(nbytes, self._event_type())
        self._waiting.append(waiter)
        return waiter

    def cancel_waiter(self, waiter: Waiter) -> None:
        """Remove a cancelled waiter. If capacity had already been reserved for it, release that capacity."""
        if waiter.admitted.is_set():
            self.leave(waiter.nbytes)
        else:
            self._waiting.remove(waiter)
            self._admit_waiters()  # it may have blocked smaller sends

    def leave(self, nbytes: int, count: int = 1) -> None:
        """Release the capacity of `count` completed messages with a total size of `nbytes`."""
        self._messages -= count
        self._bytes -= nbytes
        self._admit_waiters()

    def _has_capacity(self, nbytes: int) -> bool:
        return self._messages < self._max_messages and (self._bytes + nbytes <= self._max_bytes or not self._messages)

    def _admit_waiters(self) -> None:
        while self._waiting and self._has_capacity(self._waiting[0].nbytes):
            waiter = self._waiting.popleft()
            self._messages += 1
            self._bytes += waiter.nbytes
            waiter.admitted.set()
