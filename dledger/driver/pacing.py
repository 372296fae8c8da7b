"""Makes log entries larger while the CPU is short and the sends of many producers trickle in.

A round of replication costs three nodes about the same for one message as for a hundred. A leader that proposes each
handful at once then takes CPU time from whatever shares its machine, often the producers themselves.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import trio

from quorate.runtime.env import Env
from quorate.runtime.poller import postpone_reads, resume_reads

PACE_SECONDS: Final = 0.003
"""A batch may wait for more records until this long after the previous entry."""
GRACE_SECONDS: Final = 0.001
"""The timer fires this much later, because the next send usually comes first, and costs no pass of the event loop."""
RECORDS_MAX: Final = 16
"""A batch with this many records never waits."""
WINDOW_SECONDS: Final = 0.1
WAITING_SHARE: Final = 0.15
"""The CPU is short if the event loop has waited for one during more than this share of a window."""
RECORDS_PER_ENTRY_MIN: Final = 2
"""With a lower average, sends rarely overlap, and waiting would only delay them."""


class Pacer:
    """Decides whether the open batch waits for more records. Start `run` as a task."""

    def __init__(self, env: Env, schedule_iteration: Callable[[], None]) -> None:
        self._clock = env.clock
        self._cpu_wait = env.cpu_wait
        self._schedule_iteration = schedule_iteration
        self.wanted = 0
        """A batch with fewer records may wait. At most half of those recently in flight, so that the rest can come."""
        self._until = self._window_start = env.clock.monotonic()
        self._waited: float | None = None
        """`Env.cpu_wait` at the start of the window, or None if it was not needed."""
        self._entries = self._records = self._peak = 0
        self._seconds_per_record = 0.0
        self._timer = trio.CancelScope()
        self._is_armed = False
        self._is_request_expected = False

    def holds(self) -> bool:
        """Return whether a batch with fewer than `wanted` records must wait now. If so, an iteration will follow."""
        left = self._until - self._clock.monotonic()
        if left > 0 and not self._is_armed:
            self._is_armed = True
            self._timer.relative_deadline = left + GRACE_SECONDS
            is_sparse = self.wanted * self._seconds_per_record >= left  # the batch will hardly fill sooner
            if is_sparse and not self._is_request_expected:
                postpone_reads(left)  # waking up for each send costs more than the round
        return left > 0

    def expect_request(self) -> None:
        """Read clients without delay until the next entry, because a request is coming that will end the wait."""
        self._is_request_expected = True
        if self.wanted:
            resume_reads()

    def proposed(self, now: float, records: int, in_flight: int) -> None:
        """Note a new entry with `records`. `in_flight` counts all uncommitted records, or is 0 after a lone request."""
        self._until, self._is_request_expected = now + PACE_SECONDS, False
        if self._is_armed:
            self._is_armed = False
            self._timer.relative_deadline = math.inf
        self._entries += 1
        self._records += records
        if in_flight > self._peak:
            self._peak = in_flight
        if now - self._window_start >= WINDOW_SECONDS:
            self._end_window(now)

    def _end_window(self, now: float) -> None:
        before = self._waited
        waited = self._waited = self._cpu_wait() if self._records >= RECORDS_PER_ENTRY_MIN * self._entries else None
        is_short = False
        if before is not None and waited is not None:
            is_short = waited - before > WAITING_SHARE * (now - self._window_start)
        self.wanted = min(RECORDS_MAX, self._peak // 2) if is_short else 0
        self._seconds_per_record = (now - self._window_start) / max(1, self._records)
        self._window_start = now
        self._entries = self._records = self._peak = 0

    async def run(self) -> None:
        """Start an iteration whenever a batch has waited in vain."""
        while True:
            with self._timer:
                await trio.sleep_forever()
            self._timer, self._is_armed = trio.CancelScope(), False
            self._schedule_iteration()
