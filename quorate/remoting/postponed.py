"""Limits the memory of the requests that a server itself has postponed, by reading less from their users.

Closing a connection would lose its one-way sends. So the server also reads less before incomplete requests fill their
own pool, which then overflows only with those that their clients do not complete.
"""

from __future__ import annotations

from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import trio

from quorate._limits import POSTPONED_BYTES
from quorate.remoting.connection import Connection
from quorate.remoting.outbox import Backlog
from quorate.runtime.env import Clock
from quorate.runtime.shares import Shares

_SPARED_SHARE: Final = 64
"""A user is never throttled while it holds at most this part of the pool."""
_ADMITTED_S: Final = 1.0
_PROGRESS_BYTES: Final = 1_024
_ADMITTED_WEIGHT: Final = 4
"""Admitted frames fill only a quarter of the room, because those that still wait are unfinished too."""
_SLOW_AFTER_S: Final = 10.0
"""From then on, a frame counts only with its own size, so that a few slow ones do not keep the others waiting."""


class _Admission(NamedTuple):
    """Room for one large frame of a throttled user."""

    nbytes: int
    since: float
    until: float

    def weight(self, now: float) -> int:
        return self.nbytes * (_ADMITTED_WEIGHT if now < self.since + _SLOW_AFTER_S else 1)


class Postponed:
    """Counts the bytes of postponed requests by user, and admits large frames one by one while a pool is full."""

    def __init__(self, clock: Clock, unfinished: Backlog, bytes_max: int = POSTPONED_BYTES) -> None:
        self._clock = clock
        self._unfinished = unfinished
        self._bytes_max = bytes_max
        self._bytes = Shares()
        self._admitted: dict[Connection, _Admission] = {}
        self.waiting: set[Connection] = set()
        """The connections in `admit`. They are not idle, because it is the server that does not read."""
        self._freed = trio.Event()
        self._queues: WeakValueDictionary[tuple[str, bool], trio.Lock] = WeakValueDictionary()

    @property
    def is_full(self) -> bool:
        return self._bytes.total >= self._bytes_max or self._unfinished.is_nearly_full

    def is_crowded_by(self, user: str) -> bool:
        """Return whether a pool is full, and the user holds enough of it to be read less."""
        return self._is_over(user, 0) or (self._unfinished.is_nearly_full and self._unfinished.holds_much(user))

    def has_admitted(self, connection: Connection) -> bool:
        return connection in self._admitted and self._admitted[connection].until > self._clock.monotonic()

    def _is_over(self, user: str, more: int) -> bool:
        own = self._bytes.by_user.get(user, 0)
        return self._bytes.total + more >= self._bytes_max and own + more > self._bytes_max // _SPARED_SHARE

    def add(self, user: str, nbytes: int) -> None:
        """A negative amount gives back."""
        self._bytes.add(user, nbytes)
        if nbytes < 0:
            self._freed.set()

    async def admit(self, connection: Connection, frame_bytes: int) -> None:
        """Wait until there is room for the frames of this connection and of its user's connections before it.

        Admitting all at once would overfill the budget for unfinished frames. A stalled one soon stops counting. The
        largest frames have a queue and room of their own, because their uploads can take seconds.
        """
        self.waiting.add(connection)
        is_only_unfinished = not self._is_over(connection.user, 0)
        try:
            async with self._queues.setdefault((connection.user, self._is_huge(frame_bytes)), trio.Lock()):
                while not connection.is_closed and not self._try_admit(connection, frame_bytes):
                    if is_only_unfinished and not self.is_full:
                        break  # otherwise slow uploads would take turns, although there is room for many
                    if self._freed.is_set():
                        self._freed = trio.Event()
                    with self._clock.move_on_after(_ADMITTED_S):
                        await self._freed.wait()
        finally:
            self.waiting.remove(connection)
            connection.last_activity = self._clock.monotonic()

    def _is_huge(self, frame_bytes: int) -> bool:
        return frame_bytes > self._bytes_max // _SPARED_SHARE

    def _try_admit(self, connection: Connection, frame_bytes: int) -> bool:
        user, now = connection.user, self._clock.monotonic()
        self._admitted = {each: row for each, row in self._admitted.items() if row.until > now}
        own, is_huge = (row for each, row in self._admitted.items() if each.user == user), self._is_huge(frame_bytes)
        if self._is_over(user, sum(row.weight(now) for row in own if self._is_huge(row.nbytes) == is_huge)):
            return False
        self._admitted[connection] = _Admission(frame_bytes, now, now + _ADMITTED_S)
        return True

    def renew(self, connection: Connection, nbytes: int) -> None:
        """Note that `nbytes` more of a connection's frame have arrived.

        An expired admission can be renewed too, because `admit` removes it before it gives the room to another frame.
        """
        if nbytes >= _PROGRESS_BYTES and (row := self._admitted.get(connection)):
            self._admitted[connection] = row._replace(until=self._clock.monotonic() + _ADMITTED_S)

    def finish(self, connection: Connection) -> None:
        """Note that a connection's frame has ended."""
        if self._admitted.pop(connection, None):
            self._freed.set()
