"""Decides how many messages a POP request asks for."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import trio

from quorate.runtime.env import Clock

RATE_WINDOW_S: Final = 0.1
MAX_PER_POP: Final = 32
"""Maximum number of messages that brokers allow in one POP request."""


class Demand:
    """Estimates how many messages to pop, so that a consumer does not hoard messages that others could handle.

    The estimate is the number of tasks that are waiting for a message, plus the number of messages that user code
    finished in the last `RATE_WINDOW_S` seconds.
    """

    def __init__(
        self, clock: Clock, receivers: trio.lowlevel.ParkingLot, batch_size: int, is_full: Callable[[], bool] = bool
    ) -> None:
        self.ready = 0
        """Number of popped messages that are ready for delivery."""
        self.per_receiver = 1
        """How many messages a waiting task wants."""
        self._clock = clock
        self._receivers = receivers
        self._is_full = is_full
        self._batch_size = min(batch_size, MAX_PER_POP)
        self._finished = self._finished_before = 0
        self._window_start = 0.0
        self._was_missed = False
        self._missed_at = self.finished_at = -math.inf
        self._idle = trio.lowlevel.ParkingLot()

    def count(self) -> int:
        """Return how many messages to request from a broker. The result may be 0."""
        if self._is_full():
            return 0
        now = self._clock.monotonic()
        if now >= self._window_start + RATE_WINDOW_S:
            is_next = now < self._window_start + 2 * RATE_WINDOW_S
            self._finished_before = self._finished if is_next else 0
            self._finished = 0
            self._window_start = now
        rate = max(self._finished, self._finished_before)
        was_missed, self._was_missed = self._was_missed, False
        waiting = len(self._receivers) * self.per_receiver or int(was_missed and not self.ready)
        # If tasks wait although messages are ready, those messages are blocked by an ordered or paused queue.
        return min(waiting + max(0, rate - self.ready), self._batch_size)

    def finished(self) -> None:
        """Record that user code has finished handling a message."""
        self._finished += 1
        self.finished_at = self._clock.monotonic()
        self.grows()

    def missed(self) -> None:
        """Record that a receive call timed out without a message.

        The next POP request then asks for a message even if no task is waiting at that moment.
        """
        self._was_missed, self._missed_at = True, self._clock.monotonic()
        self.grows()

    def has_asked_since(self, moment: float) -> bool:
        """Return whether a task is waiting for a message, or has given up waiting since a monotonic time."""
        return bool(self._receivers) or self._missed_at > moment

    def grows(self) -> None:
        """Signal that the consumer may need more messages. This wakes the tasks that are waiting to send a POP
        request."""
        if self._idle:
            self._idle.unpark_all()

    async def wait(self) -> None:
        """Wait until the consumer may need more messages, which a call to `grows` signals. Cancel-safe."""
        await self._idle.park()
