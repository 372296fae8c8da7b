"""A bounded pool that makes room for a newcomer by evicting its stalest holder.

A pool that made newcomers wait, or rejected them, could be filled by a few peers that connect and then stay silent.
The holders of a user that has little of the pool go last, so that another user's leak cannot displace them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from heapq import nsmallest
from itertools import count
from typing import Any, Final

import trio

SMALL_SHARE: Final = 8
"""A user has little of a pool while it holds at most the capacity divided by this."""
_CAPACITY_PER_EVICTION: Final = 512
"""A larger pool evicts several holders at once, because it must rank all of them for that."""


class Slot:
    """One holder's place in a pool."""

    __slots__ = ("_progress", "_ticks", "freshness", "scope", "user")

    def __init__(self, ticks: Iterator[int]) -> None:
        self._ticks = ticks
        self._progress = next(ticks)
        self.scope = trio.CancelScope()
        self.freshness: Callable[[], Any] | None = None
        """Optionally replaces the order of `refresh` calls: the holder that returns the lowest value is evicted."""
        self.user: Callable[[], str] = str

    def refresh(self) -> None:
        """Record that the holder has made progress, so that all others are evicted before it."""
        self._progress = next(self._ticks)

    @property
    def is_evicted(self) -> bool:
        return self.scope.cancel_called

    def rank(self) -> tuple[bool, Any]:
        """Return the key by which holders are evicted, lowest first. Those without `freshness` go before the others."""
        return (False, self._progress) if self.freshness is None else (True, self.freshness())


class Slots:
    """Limits the number of tasks that are inside `hold` to `capacity`."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self._held: dict[Slot, None] = {}
        self._ticks = count()

    def __len__(self) -> int:
        return len(self._held)

    @contextmanager
    def hold(self) -> Iterator[Slot]:
        """Take a slot without waiting. If the holder is evicted, its block is cancelled, as by a cancel scope."""
        if len(self._held) >= self.capacity:
            self._evict()
        slot = Slot(self._ticks)
        self._held[slot] = None
        try:
            with slot.scope:
                yield slot
        finally:
            self._held.pop(slot, None)

    def _evict(self) -> None:
        users = {slot: slot.user() for slot in self._held}
        counts, little = Counter(users.values()), self.capacity // SMALL_SHARE
        at_once = max(1, self.capacity // _CAPACITY_PER_EVICTION)
        for stalest in nsmallest(at_once, users, key=lambda slot: (counts[users[slot]] <= little, slot.rank())):
            del self._held[stalest]
            stalest.scope.cancel()
