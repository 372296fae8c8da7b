"""Limits how long a server handles client requests without a break, so that its other tasks are not starved.

The event loop runs every ready task before it polls sockets and timers again. Without a limit, a thousand simultaneous
pull requests would occupy it for a second, during which the broker would send no Raft heartbeats.

Client work therefore has a time budget, called a time slice. Once the slice is used up, clients with expensive requests
(pulls) are queued. A few of them are resumed in each event loop iteration. Users take turns at that, so that opening
many connections gains a user nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

SOFT_LIMIT_S: Final = 0.02
"""After this many seconds of serving clients without a break, expensive requests (pulls) are postponed."""
HARD_LIMIT_S: Final = 0.05
"""After this many seconds of serving clients without a break, all requests wait for the next event loop iteration."""
RESET_AFTER_S: Final = 0.005
"""The time budget for serving clients is renewed once the event loop has spent this many seconds idle or on other
tasks."""
WAKEUPS_PER_PASS: Final = 4
USER_WAKEUPS_MAX: Final = 64
"""A quarter of a user's clients are resumed, up to this many. Those that find the time slice used up wait again."""
SECONDS_PER_PASS: Final = 0.001
"""Other tasks get one more pass of the event loop for each such time that clients have taken."""


async def give_way(spent_s: float, monotonic: Callable[[], float]) -> None:
    """After `spent_s` of work for clients, let other tasks run for up to as long.

    A commit or a background scan needs many short passes, so one pass for each time slice would starve it.
    """
    spent_s = min(spent_s, SOFT_LIMIT_S)
    until = monotonic() + spent_s
    for _ in range(int(spent_s / SECONDS_PER_PASS)):
        await trio.lowlevel.checkpoint()
        if monotonic() >= until:
            return


class TimeSlices:
    """Limits how long the server handles client requests before it lets other tasks run.

    This time budget is called a time slice. When it is used up, clients wait in a queue. Start `run` as a task to
    resume them.
    """

    def __init__(self) -> None:
        self.spent = 0.0
        """Seconds spent on client requests since the time budget was last renewed."""
        self._since = 0.0
        self._waiting: dict[str, trio.lowlevel.ParkingLot] = {}
        """The waiting clients by user, in the order of the users' turns."""
        self._resumed: str | None = None
        """The user whose clients have been resumed since `run` last renewed the time slice."""
        self._has_waiters = trio.Event()

    def begin(self, now: float) -> None:
        """Renew the time budget for client requests if the event loop has spent enough time idle or on other tasks.

        Call this before handling a client's requests. `now` is the monotonic time.
        """
        if now - self._since - self.spent > RESET_AFTER_S:
            self._since, self.spent = now, 0.0

    @property
    def has_budget(self) -> bool:
        """Whether a pull request may be served now: the time budget for client requests is not used up, and no other
        client is waiting."""
        return self.spent < SOFT_LIMIT_S and not self._waiting

    async def wait(self, user: str = "") -> None:
        """Wait until it is this client's turn to be served, at least one event loop iteration from now. Cancel-safe."""
        while True:
            self._has_waiters.set()
            await self._waiting.setdefault(user, trio.lowlevel.ParkingLot()).park()
            if self._resumed not in (None, user):
                self.reset()  # tasks run in any order, so `run` may not have ended the previous user's turn yet
            if not (user and self._resumed == user and self.spent >= SOFT_LIMIT_S):
                self._resumed = user
                return

    def reset(self) -> None:
        """Renew the time budget for client requests. Call this after all other tasks have had a chance to run."""
        self.spent = 0.0

    async def run(self, monotonic: Callable[[], float] = float) -> None:
        """Resume the tasks blocked in `wait`, a few of one user in each event loop iteration, until cancelled."""
        while True:
            await self._has_waiters.wait()
            self._has_waiters = trio.Event()
            while self._waiting:
                await trio.lowlevel.checkpoint()
                await give_way(self.spent, monotonic)
                self.reset()
                self._resumed = None
                clients = self._waiting.pop(user := next(iter(self._waiting)))
                clients.unpark(count=max(WAKEUPS_PER_PASS, min(len(clients) // 4, USER_WAKEUPS_MAX) if user else 0))
                if clients:
                    self._waiting[user] = clients
