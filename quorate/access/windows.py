"""Limits what one user has in transit on a connection between nodes, which carries the requests of all users.

Whatever is in transit delays the requests behind it. So a user's further requests wait at the node that has received
them. Without access control the user is "", who has no limit.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final, Generic, TypeVar

from quorate._limits import FORWARDED_BYTES, FORWARDED_POLL_BYTES
from quorate.access.token_buckets import Rate
from quorate.runtime.shares import Shares

T = TypeVar("T", bound=Hashable)
LARGE_BYTES: Final = 2_048
"""Requests up to this size, except sends, have a window of their own, which limits their number."""


def is_full(in_transit: Shares, user: str) -> bool:
    return bool(user) and in_transit.by_user.get(user, 0) >= FORWARDED_BYTES


class LargeRequests:
    """Limits the rate of a user's large requests that cannot use its window, as they get a late response or none."""

    def __init__(self) -> None:
        self._rate = Rate()
        self._rate.per_second, self._rate.burst_s = FORWARDED_POLL_BYTES, 0.5

    def admit(self, user: str, nbytes: int, now: float) -> bool:
        if not user or nbytes <= LARGE_BYTES:
            return True
        if is_allowed := self._rate.allows(user, nbytes, now):
            self._rate.take(user, nbytes, now)
        return is_allowed


class Windows(Generic[T]):
    """Admits each user's requests in their order of arrival. The caller bounds those that wait."""

    def __init__(self) -> None:
        self._bytes = Shares()
        self._admitted: dict[T, int] = {}
        self._waiting: dict[str, OrderedDict[T, int]] = {}

    def enter(self, user: str, request: T, nbytes: int) -> bool:
        """Return whether the request is admitted now. Otherwise a later `leave` returns it."""
        if is_full(self._bytes, user):
            self._waiting.setdefault(user, OrderedDict())[request] = nbytes
            return False
        self._admitted[request] = nbytes
        self._bytes.add(user, nbytes)
        return True

    def leave(self, user: str, request: T) -> list[T]:
        """Forget a request, whether it was admitted or not. Return those that are admitted in its place."""
        self._bytes.add(user, -self._admitted.pop(request, 0))
        if (waiting := self._waiting.get(user)) is None:
            return []
        waiting.pop(request, None)
        admitted = []
        while waiting and not is_full(self._bytes, user):
            request, nbytes = waiting.popitem(last=False)
            self.enter(user, request, nbytes)
            admitted.append(request)
        if not waiting:
            del self._waiting[user]
        return admitted
