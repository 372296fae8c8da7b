"""The real clocks: wall-clock time for timestamps, and trio's monotonic time for timeouts and sleeps."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager

import trio

from quorate.runtime.env import Clock


def next_tick(clock: Clock, interval_s: float) -> float:
    """Return the next monotonic time that is a multiple of `interval_s`.

    Periodic tasks that sleep until such times share their wake-ups. On an idle node, waking the process costs more than
    the work of any of these tasks.
    """
    # Without the margin, a rounding error could return the current tick again.
    return (clock.monotonic() / interval_s + 1.001) // 1 * interval_s


class PlainTime(trio.abc.Clock):
    """A trio clock that is cheap to read, because a broker reads the time about a dozen times per message.

    trio's default clock adds a random offset in Python code. This clock has no offset, so reading it is a single C
    call.
    """

    current_time = staticmethod(time.perf_counter)

    def start_clock(self) -> None:
        pass

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - time.perf_counter()


class RealClock:
    """Implements `quorate.runtime.env.Clock` with the operating system's clock and trio.

    `monotonic` is trio's own time, so deadlines computed from it work with trio's cancel scopes and test clocks.
    """

    __slots__ = ("monotonic",)

    def __init__(self, monotonic: Callable[[], float] = trio.current_time) -> None:
        """Create a clock. `monotonic` is a function that returns trio's current time.

        If trio was started with this module's `PlainTime` as its clock, pass `PlainTime.current_time`, which is faster
        than the default.
        """
        # Bound once, so that hot paths call it without another Python frame in between.
        self.monotonic = monotonic

    def wall_ms(self) -> int:
        """Return milliseconds since the Unix epoch. The value may jump."""
        return time.time_ns() // 1_000_000

    def cpu_seconds(self) -> float:
        return time.process_time()

    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`. Cancel-safe."""
        await trio.sleep(max(seconds, 0.0))

    async def sleep_until(self, deadline: float) -> None:
        """Sleep until `deadline`, in `monotonic` seconds. Cancel-safe."""
        await trio.sleep_until(deadline)

    def move_on_at(self, deadline: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a scope that silently cancels its body at `deadline`, in `monotonic` seconds."""
        return trio.move_on_at(deadline)

    def move_on_after(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a scope that silently cancels its body after `seconds`."""
        return trio.move_on_after(max(seconds, 0.0))

    def fail_after(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a scope that raises trio.TooSlowError if its body takes longer than `seconds`."""
        return trio.fail_after(max(seconds, 0.0))


class MisdatedClock(RealClock):
    """A clock whose wall-clock time is skewed by `off_by_ms()`, for fault injection."""

    __slots__ = ("_off_by_ms",)

    def __init__(self, off_by_ms: Callable[[], int], monotonic: Callable[[], float] = trio.current_time) -> None:
        super().__init__(monotonic)
        self._off_by_ms = off_by_ms

    def wall_ms(self) -> int:
        return super().wall_ms() + self._off_by_ms()


class Stopwatch:
    """Measures the time since its creation. Thread-safe.

    Use it only to report durations. Timeouts must use a `Clock`, which the simulator can replace.
    """

    __slots__ = ("_began",)

    def __init__(self) -> None:
        self._began = time.perf_counter()

    @property
    def elapsed(self) -> float:
        return time.perf_counter() - self._began
