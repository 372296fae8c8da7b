"""Resumes the tasks of relayed calls in turns, because one event can end the waits of thousands of them.

Just waking that many tasks, only to queue them in `TimeSlices`, would stall the event loop. Most therefore stay asleep,
and each task that has had its turn wakes the next.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import trio
from attrs import define, field

from quorate.remoting.time_slices import USER_WAKEUPS_MAX, TimeSlices
from quorate.runtime.env import Clock
from quorate.runtime.shares import Shares

AWAKE_MAX: Final = 4 * USER_WAKEUPS_MAX
"""The most tasks of one user that are awake and await their turn. `TimeSlices` resumes a quarter of them at once."""


@define
class Wakeups:
    """Limits how many tasks of each user are awake."""

    clock: Clock
    slices: TimeSlices
    awake: Shares = field(factory=Shares)
    _due: dict[str, deque[Callable[[], None]]] = field(factory=dict)

    def call(self, user: str, wake: Callable[[], None], *, is_urgent: bool = False) -> None:
        """Call `wake` as soon as `user` may have another task awake."""
        if self.awake.by_user.get(user, 0) < AWAKE_MAX:
            wake()
        else:
            due = self._due.setdefault(user, deque())
            (due.appendleft if is_urgent else due.append)(wake)

    async def take_turn(self, user: str) -> None:
        """Wait for the turn of a task that has been woken, and pass its place on."""
        try:
            await trio.lowlevel.checkpoint_if_cancelled()
            if user and self.awake.total > USER_WAKEUPS_MAX:
                await self.slices.wait(user)
        finally:
            self.awake.add(user, -1)
            while (due := self._due.get(user)) and self.awake.by_user.get(user, 0) < AWAKE_MAX:
                due.popleft()()
            if not due:
                self._due.pop(user, None)


@define(eq=False)
class Wakeup:
    """An event for which one task of `user` waits."""

    _wakeups: Wakeups
    _user: str
    _is_set: bool = False
    _task: trio.lowlevel.Task | None = None

    def set(self) -> None:
        self._is_set = True
        self._end_wait()

    async def wait(self, timeout_s: float) -> bool:
        """Wait for the event or the timeout, and in a burst for the user's turn. Return whether the event is set."""
        if not self._is_set:
            self._task = trio.lowlevel.current_task()
            with self._wakeups.clock.move_on_after(timeout_s):
                await trio.lowlevel.wait_task_rescheduled(self._abort)
            await self._wakeups.take_turn(self._user)
        return self._is_set

    def _abort(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        """Keep trio from waking the task itself at a timeout or a cancellation."""
        self._end_wait()
        return trio.lowlevel.Abort.FAILED

    def _end_wait(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            self._wakeups.call(self._user, partial(self._wake, task))

    def _wake(self, task: trio.lowlevel.Task) -> None:
        self._wakeups.awake.add(self._user, 1)
        trio.lowlevel.reschedule(task)
