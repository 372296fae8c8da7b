"""An auto-reset event for a single waiting task.

It behaves like a `trio.Event` that is recreated after each wait, but is cheaper. The cost matters because the Raft main
loop wakes several background tasks in every iteration.
"""

from __future__ import annotations

import trio


class WakeUp:
    """An auto-reset event. One task waits for it; any code on the trio thread may notify it."""

    __slots__ = ("_is_pending", "_task")

    def __init__(self) -> None:
        self._is_pending = False
        self._task: trio.lowlevel.Task | None = None

    def notify(self) -> None:
        """Wake the waiting task. If there is none, the next `wait` returns at once."""
        task = self._task
        if task is not None:
            self._task = None
            trio.lowlevel.reschedule(task)
        else:
            self._is_pending = True

    def clear(self) -> None:
        """Drop a pending notification, so that the next `wait` blocks until a new one arrives."""
        self._is_pending = False

    async def wait(self) -> None:
        """Wait for a notification and consume it. A cancelled wait consumes none."""
        if self._is_pending:
            await trio.lowlevel.checkpoint()
            self._is_pending = False
        else:
            self._task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._abort)

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED
