"""Applies `user_due_per_second`. Messages are delivered in order of due time, so one user's burst delays the others.

A user's load is what its messages that are due in one half second cost to deliver, counted in small messages. No load
is forgotten before it is due, because the user could then add to it without a limit.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from broker.shares import Shares
from dledger.driver.batch import SMALL_BATCH_BYTES

_HALF_SECOND_MS: Final = 500
_PAGE_LOADS: Final = 64
"""A page holds a user's loads of this many consecutive half seconds."""
PAGES_MAX: Final = 131_072
"""One user needs 108,000 for the longest delay."""
_FOLDED_LOADS: Final = 8_192
"""For a user without room for more pages, one page covers this many half seconds, whose loads add up in its cells.

Messages with a shorter delay always get an ordinary page.
"""
_FURTHER_QUEUE_LOAD: Final = 4
_DISK_READ_LOAD: Final = 8
_CACHED_MS: Final = 30_000
"""A message with a shorter delay is assumed to be in the page cache when it is due."""
_TOGETHER_MS: Final = 1_000
_PLACES_MAX: Final = 40_000

type _PageKey = tuple[int, int, str]
"""The number of half seconds that a page covers, the first one after them, and the user."""


def _key(span: int, half: int, user: str) -> _PageKey:
    return span, half - half % span + span, user


class DueLoads:
    """The loads that this node has admitted."""

    def __init__(self) -> None:
        self._pages: dict[_PageKey, array[int]] = {}
        self._shares = Shares()
        self._swept_at = 0
        self._begun_ms: OrderedDict[tuple[int, str], int] = OrderedDict()
        """When the first message of each load was sent, if that was within `_TOGETHER_MS`."""
        self._places: set[Hashable] = set()
        """The queues and the parts of the log that have recently counted towards each load."""

    def admit(
        self, user: str, limit: int, now_ms: int, delay_ms: int, cost: int, queue: Hashable, position: int
    ) -> bool:
        """Count a message for `queue` that will be stored at a log position. Return False instead at the limit."""
        half = (now_ms + delay_ms) // _HALF_SECOND_MS
        before, own, after = (self._load(at, user) for at in (half - 1, half, half + 1))
        if own + max(before, after) >= limit:
            return False
        self._forget(now_ms)
        if not own:
            self._begun_ms[half, user] = now_ms
        if self._is_new((half, user, "queue", queue)) and own:
            cost += _FURTHER_QUEUE_LOAD
        # Messages that were sent together are read no faster than the log was written, however far others spread them.
        is_apart = delay_ms >= _CACHED_MS and (half, user) not in self._begun_ms
        if self._is_new((half, user, position // SMALL_BATCH_BYTES)) and is_apart:
            cost += _DISK_READ_LOAD
        self._page(half, user, may_fold=delay_ms > _FOLDED_LOADS * _HALF_SECOND_MS)[half % _PAGE_LOADS] += cost
        return True

    def _load(self, half: int, user: str) -> int:
        pages = (self._pages.get(_key(span, half, user)) for span in (_PAGE_LOADS, _FOLDED_LOADS))
        return sum(page[half % _PAGE_LOADS] for page in pages if page)

    def _page(self, half: int, user: str, *, may_fold: bool) -> array[int]:
        key = _key(_PAGE_LOADS, half, user)
        if may_fold and key not in self._pages and not self._shares.room(user, PAGES_MAX):
            key = _key(_FOLDED_LOADS, half, user)
        if key not in self._pages:
            self._pages[key] = array("I", [0]) * _PAGE_LOADS
            self._shares.add(user, 1)
        return self._pages[key]

    def _is_new(self, place: Hashable) -> bool:
        if is_new := place not in self._places:
            if len(self._places) >= _PLACES_MAX:
                self._places.clear()
            self._places.add(place)
        return is_new

    def _forget(self, now_ms: int) -> None:
        """Remove the pages that lie in the past, and the old rows of `_begun_ms`."""
        while self._begun_ms and abs(now_ms - next(iter(self._begun_ms.values()))) > _TOGETHER_MS:
            self._begun_ms.popitem(last=False)
        if abs((half := now_ms // _HALF_SECOND_MS) - self._swept_at) >= _PAGE_LOADS:
            self._swept_at = half
            for key in [key for key in self._pages if key[1] < half]:
                del self._pages[key]
                self._shares.add(key[2], -1)
