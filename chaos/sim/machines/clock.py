"""Virtual time for a trio run, and the clock of each simulated machine.

When no task is runnable, `VirtualTime` jumps to the next deadline, so waiting costs no real time. Each machine reads
the time through its own `NodeClock`, which can drift, have its wall time stepped, and stop during a pause. "World time"
is the true virtual time.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from heapq import heappop, heappush
from random import Random
from types import TracebackType
from typing import Final

import trio
from trio._core import _run as trio_run

from chaos.sim.randomness import NotDeterministic

EPOCH_MS: Final = 1_767_225_600_000
"""The wall time at which every simulation starts: 2026-01-01."""
SPIN_READS_MAX: Final = 2_000_000
"""If the clock is read this often without advancing, a task is assumed to be in a busy loop."""
PROBE_TASKS: Final = 50


class VirtualTime(trio.abc.Clock):
    """A trio clock in seconds since the start of the run. Jumps to the next deadline when no task is runnable."""

    def __init__(self, on_spin: Callable[[], None]) -> None:
        self.now = 0.0
        self.is_over = False
        """Whether the simulation's main function has ended. From then on, trio is only cleaning up."""
        self._reads = 0
        self._on_spin = on_spin
        self._sleeper: trio.lowlevel.Task | None = None
        self._alarm = math.inf

    def start_clock(self) -> None:
        """Do nothing, since virtual time starts at 0."""

    def current_time(self) -> float:
        self._reads += 1
        if self._reads == SPIN_READS_MAX:
            self._on_spin()
        return self.now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        if self.is_over:
            return 0.0
        deadline = min(deadline, self._alarm)
        if deadline == math.inf:
            raise RuntimeError("every task waits without a deadline: the simulation is deadlocked")
        if deadline > self.now:
            self.now = deadline
            self._reads = 0
        self.wake_by(self._alarm)
        return 0.0

    async def wait_for_alarm(self, when: float) -> None:
        """Sleep until the future time `when`, or an earlier one that `wake_by` sets. Only one task may do so.

        This happens for every packet, and a cancel scope with a deadline would cost several times as much.
        """
        assert self._sleeper is None
        self._sleeper, self._alarm = trio.lowlevel.current_task(), when
        await trio.lowlevel.wait_task_rescheduled(self._clear_alarm)

    def wake_by(self, when: float) -> None:
        if self._sleeper is None:
            return
        self._alarm = min(self._alarm, when)
        if when <= self.now:
            trio.lowlevel.reschedule(self._sleeper)
            self._clear_alarm()

    def _clear_alarm(self, _raise_cancel: object = None) -> trio.lowlevel.Abort:
        self._sleeper, self._alarm = None, math.inf
        return trio.lowlevel.Abort.SUCCEEDED


class EventQueue:
    """Runs the simulator's own callbacks, such as packet deliveries, at their scheduled virtual times in one task."""

    def __init__(self, time: VirtualTime) -> None:
        self._time = time
        self._due: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def call_at(self, when: float, act: Callable[[], None]) -> None:
        """Schedule the callback `act` for the virtual time `when`. Callbacks with equal times run in the order of
        scheduling."""
        self._count += 1
        heappush(self._due, (when, self._count, act))
        self._time.wake_by(when)

    def call_after(self, seconds: float, act: Callable[[], None]) -> None:
        self.call_at(self._time.now + seconds, act)

    async def run(self) -> None:
        """Run due callbacks until cancelled. An exception from a callback is a simulator bug, and ends the run."""
        due = self._due
        while True:
            while due and due[0][0] <= self._time.now:
                heappop(due)[2]()
            await self._time.wait_for_alarm(due[0][0] if due else math.inf)


class _Timed(AbstractContextManager[trio.CancelScope]):
    """A cancel scope whose deadline is measured on one simulated machine's clock."""

    __slots__ = ("_clock", "_fails", "_scope", "deadline")

    def __init__(self, clock: NodeClock, deadline: float, *, fails: bool) -> None:
        self._clock = clock
        self.deadline = deadline
        self._fails = fails
        self._scope = trio.CancelScope()

    def set(self) -> None:
        self._scope.deadline = -math.inf if self._clock.is_retired else self._clock.to_world(self.deadline)

    def stop(self) -> None:
        self._scope.deadline = math.inf

    def __enter__(self) -> trio.CancelScope:
        clock = self._clock
        clock.open_scopes[self] = None
        if not clock.is_paused:
            self.set()
        return self._scope.__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        del self._clock.open_scopes[self]
        if self._scope.deadline == -math.inf and kind is trio.Cancelled:
            self._clock.skip_to(self.deadline)
        swallowed = self._scope.__exit__(kind, error, trace)
        if self._fails and self._scope.cancelled_caught:
            raise trio.TooSlowError
        return swallowed


class NodeClock:
    """The clock of one simulated machine. It implements `quorate.runtime.env.Clock`, and has its own speed and wall
    clock offset."""

    def __init__(self, time: VirtualTime, *, rate: float = 1.0, wall_offset_ms: int = 0) -> None:
        self._time = time
        self._rate = rate
        self._own_zero = 1000.0
        self._world_zero = time.now
        self._spent_until = 0.0
        self._frozen_at: float | None = None
        self._wall_offset_ms = wall_offset_ms
        self.steps: list[float] = []
        """The virtual times at which the wall clock was stepped."""
        self.is_paused = False
        self.is_retired = False
        """If set, new timers expire at once. A killed client then wastes no time on a shutdown that has no effect."""
        self.open_scopes: dict[_Timed, None] = {}

    # The Clock interface

    def wall_ms(self) -> int:
        """Return milliseconds since the Unix epoch. The value may jump in either direction."""
        return EPOCH_MS + self._wall_offset_ms + int(self._time.now * self._rate * 1000)

    def monotonic(self) -> float:
        """Return seconds on a clock that never goes back. All deadlines of this class use it."""
        if self._frozen_at is not None:
            return self._frozen_at
        return max(self._spent_until, self._own_zero + (self._time.now - self._world_zero) * self._rate)

    def cpu_seconds(self) -> float:
        """Return 0, because simulated code takes no time."""
        return 0.0

    @property
    def ahead(self) -> float:
        """How many seconds this machine's clock is ahead of the simulation's global time.

        A simulated blocking call advances only this machine's clock (see `spend`), so the clock runs ahead for a while.
        """
        if self._frozen_at is not None:
            return 0.0
        return max(0.0, self._spent_until - self._own_zero - (self._time.now - self._world_zero) * self._rate)

    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds` of this machine's time. Cancel-safe."""
        if seconds <= 0:
            await trio.lowlevel.checkpoint()
        else:
            await self.sleep_until(self.monotonic() + seconds)

    async def sleep_until(self, deadline: float) -> None:
        """Sleep until `monotonic` reaches `deadline`. Cancel-safe."""
        with _Timed(self, deadline, fails=False):
            await trio.sleep_forever()

    def move_on_at(self, deadline: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a scope that is cancelled when `monotonic` reaches `deadline`."""
        return _Timed(self, deadline, fails=False)

    def move_on_after(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        return _Timed(self, self.monotonic() + seconds, fails=False)

    def fail_after(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        """Return a scope that raises trio.TooSlowError after `seconds`."""
        return _Timed(self, self.monotonic() + seconds, fails=True)

    # Control by the simulator

    def to_world(self, deadline: float) -> float:
        """Convert a deadline on this machine's monotonic clock to the simulation's global time."""
        when = self._world_zero + (deadline - self._own_zero) / self._rate
        while self._own_zero + (when - self._world_zero) * self._rate < deadline:
            when = math.nextafter(when, math.inf)  # otherwise a loop around `sleep_until` could spin forever
        return when

    def spend(self, seconds: float) -> None:
        """Advance the clock for a call that blocked the node's event loop for `seconds`."""
        self._spent_until = self.monotonic() + seconds

    def skip_to(self, deadline: float) -> None:
        """Advance the clock to the deadline of a timer that expired early, or a retry loop would never time out."""
        if deadline < math.inf:
            self._spent_until = max(self._spent_until, deadline)
            for scope in self.open_scopes:  # those from before the retirement would wait for the global time
                if scope.deadline <= deadline:
                    scope.set()

    def step_wall(self, milliseconds: int) -> None:
        self.steps.append(self._time.now)
        self._wall_offset_ms += milliseconds

    def pause(self, *, stops: bool) -> None:
        """Pause this machine's timers, so that no sleep or timeout ends before `resume`.

        If `stops` is True, the monotonic clock freezes too, as in a suspended virtual machine. Otherwise the clock
        keeps running, as after SIGSTOP, and all overdue timers fire on resume.
        """
        if stops:
            self._frozen_at = self.monotonic()
        self.is_paused = True
        for scope in self.open_scopes:
            scope.stop()

    def resume(self) -> None:
        if self._frozen_at is not None:
            self._own_zero, self._world_zero = self._frozen_at, self._time.now
            self._frozen_at = None
        self.is_paused = False
        for scope in self.open_scopes:
            scope.set()


@contextmanager
def repeatable_scheduler(seed: int) -> Iterator[None]:
    """Inside the `with` block, `seed` determines the order in which trio runs tasks. Raises NotDeterministic."""
    state = vars(trio_run)
    chance = state.get("_r")
    if not isinstance(chance, Random) or "_ALLOW_DETERMINISTIC_SCHEDULING" not in state:
        raise NotDeterministic(f"trio {trio.__version__} has no switch for deterministic scheduling")
    before, kept = state["_ALLOW_DETERMINISTIC_SCHEDULING"], chance.getstate()
    state["_ALLOW_DETERMINISTIC_SCHEDULING"] = True
    chance.seed(seed)
    try:
        yield
    finally:
        state["_ALLOW_DETERMINISTIC_SCHEDULING"] = before
        chance.setstate(kept)


@contextmanager
def collecting_later() -> Iterator[None]:
    """Disable garbage collection inside the `with` block, because collections at unpredictable times would make a run
    irreproducible."""
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_collecting:
            gc.enable()
            gc.collect()


def run_virtually(main: Callable[[VirtualTime], Awaitable[None]], seed: int, on_spin: Callable[[], None]) -> float:
    """Run `main` on virtual time and return the virtual seconds that it took. Its exceptions propagate.

    `seed` determines the order of tasks. `on_spin` is called if a task seems to be stuck in a busy loop.
    """
    time = VirtualTime(on_spin)

    async def play() -> None:
        try:
            await main(time)
        finally:
            time.is_over = True

    with repeatable_scheduler(seed):
        trio.run(play, clock=time)
    return time.now


def probe_scheduler() -> None:
    """Check that a seed controls the order in which trio runs tasks. Raises NotDeterministic if not.

    Equal seeds must give the same order, and different seeds must give different orders.
    """
    first, second, other = _probe(1), _probe(1), _probe(2)
    if first != second or first == other:
        raise NotDeterministic(f"trio {trio.__version__} does not schedule by the seed")


def _probe(seed: int) -> list[tuple[int, int]]:
    order: list[tuple[int, int]] = []

    async def walk(number: int, time: VirtualTime, bell: trio.Event) -> None:
        for step in range(3):
            await trio.sleep_until(step + 1 + number % 3)
            order.append((number, step))
        if number == PROBE_TASKS - 1:
            bell.set()
        await bell.wait()
        order.append((number, 3))

    async def main(time: VirtualTime) -> None:
        bell = trio.Event()
        async with trio.open_nursery() as nursery:
            for number in range(PROBE_TASKS):
                nursery.start_soon(walk, number, time, bell)

    run_virtually(main, seed, lambda: None)
    return order
