"""The deadline that all steps of closing a client share."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorate.errors import InvalidArgument
from quorate.runtime.env import Clock

LEAVE_S = 6.0
"""The default of `shutdown_timeout`."""
STEP_S: Final = 0.25
"""Unless the user chose the timeout, each step gets at least this long, which is enough if its brokers are healthy."""
GOES_ON_S: Final = 1.0
"""A program that starts no further step for this long was not closing, and gets the whole time again."""
AFTER_COMMIT_S: Final = 2.5
"""The time that a consumer needs after its last commit, to release its locks and to unregister."""


class Shutdown:
    """Limits the total time of rollbacks, leaving consumer groups and sending the last buffered messages.

    A program exits its blocks one by one, and only the last of them closes the client. So steps count together if they
    overlap or follow each other closely.
    """

    def __init__(self, clock: Clock, timeout: float | None) -> None:
        if timeout is not None and not (isinstance(timeout, int | float) and 0 < timeout < math.inf):
            raise InvalidArgument(f"shutdown_timeout must be a positive number of seconds, not {timeout!r}")
        self._clock = clock
        self.is_set = timeout is not None
        """Whether the user chose the timeout."""
        self.timeout = timeout or LEAVE_S
        self._steps = 0
        self._idle_since, self._deadline = -math.inf, 0.0

    def restart(self) -> None:
        """Give later steps the whole time, because the program has begun new work."""
        self._idle_since = self._clock.monotonic()
        self._deadline = self._idle_since + self.timeout

    @contextmanager
    def step(self) -> Iterator[None]:
        """Cancel the block when the time is used up."""
        if not self._steps:
            idle_s = self._clock.monotonic() - self._idle_since
            self._deadline += idle_s
            if idle_s > GOES_ON_S:
                self.restart()
        self._steps += 1
        try:
            with self._clock.move_on_at(max(self._deadline, self._clock.monotonic() + (0 if self.is_set else STEP_S))):
                yield
        finally:
            self._steps -= 1
            self._idle_since = self._clock.monotonic()

    def commit_s(self, usual_s: float) -> float:
        """Return how long a consumer that is leaving tries to commit. A long timeout of the user extends `usual_s`."""
        return max(usual_s, self._deadline - self._clock.monotonic() - AFTER_COMMIT_S) if self.is_set else usual_s
