"""A bounded pool that makes room for a newcomer by evicting its stalest holder.

A pool that made newcomers wait, or rejected them, could be filled by a few peers that connect and then stay silent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

import trio


class Slot:
    """One holder's place in a pool."""

    __slots__ = ("_progress", "_ticks", "freshness", "scope")

    def __init__(self, ticks: Iterator[int]) -> None:
        self._ticks = ticks
        self._progress = next(ticks)
        self.scope = trio.CancelScope()
        self.freshness: Callable[[], Any] | None = None
        """Optionally replaces the order of `refresh` calls: the holder that returns the lowest value is evicted."""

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
            stalest = min(self._held, key=Slot.rank)
            del self._held[stalest]
            stalest.scope.cancel()
        slot = Slot(self._ticks)
        self._held[slot] = None
        try:
            with slot.scope:
                yield slot
        finally:
            self._held.pop(slot, None)
