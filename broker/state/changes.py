"""Lets background tasks that poll the replicated state sleep while that state does not change."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import trio

from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.runtime.env import Clock

if TYPE_CHECKING:
    from broker.state.staging import Staged

_POLLED_TOPICS: Final = frozenset({SCHEDULE_TOPIC, TIMER_TOPIC})


class Changes:
    """Announces that a node has applied a log entry, changed its Raft role, or reloaded its tables."""

    __slots__ = ("_next", "_second")

    def __init__(self) -> None:
        self._next: trio.Event | None = None
        self._second = 0

    def entry_applied(self, staged: Staged) -> None:
        """Announce a log entry, unless it has only ordinary messages and consumer offsets, which give no task work.

        One entry per second of store time is announced anyway, so that `DelayTimes` notices when the node catches up.
        """
        if staged.count and staged.store_ms // 1000 != self._second:
            self._second = staged.store_ms // 1000
            self.announce()
        for queue in staged.by_queue:
            if queue.topic in _POLLED_TOPICS:
                self.announce()
        for operation in staged.ops:
            if operation[0] != "offsets":
                self.announce()

    def announce(self) -> None:
        """Wake the tasks that wait for a change. Also call this after giving such a task work outside the tables."""
        if self._next is not None:
            self._next.set()
            self._next = None

    def upcoming(self) -> trio.Event:
        """Return an event that the next change sets."""
        if self._next is None:
            self._next = trio.Event()
        return self._next


class IdleWait:
    """Replaces the pause between two polls of one background task, at times when that task has no work."""

    def __init__(self, changes: Changes, clock: Clock) -> None:
        self._changes = changes
        self._clock = clock
        self._change: trio.Event | None = None
        """The event for the first change after `until_change` last returned False."""

    async def until_change(self, deadline: float = math.inf) -> bool:
        """Wait until the state changes or the monotonic time `deadline` is reached, and return True. Cancel-safe.

        If the state has changed recently, return False at once. The task must then pause for its usual interval and
        poll again. So it misses no change, and does not poll after every log entry.
        """
        change = self._change
        if change is None or change.is_set():
            self._change = self._changes.upcoming()
            return False
        with self._clock.move_on_at(deadline):
            await change.wait()
        return True
