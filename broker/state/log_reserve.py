"""Divides the reserve of an overloaded log among users, so that one user's flood of messages rejects no other's."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from math import ceil
from typing import TYPE_CHECKING, Final

from broker.service import Done
from broker.shares import Shares, user_of
from quorate._limits import RESERVE_PERCENT

if TYPE_CHECKING:
    from dledger.config import GroupConfig
    from dledger.group import RaftGroup
    from quorate.access.control import Principal

_PARTS: Final = 1_000_000
"""The reserve is counted in this many parts, because the log limits both messages and bytes."""
_UNUSED: Final = nullcontext()


class LogReserve:
    """Counts each user's uncommitted messages that the log has accepted beyond its limits."""

    def __init__(
        self, raft: RaftGroup, limits: GroupConfig, after_in_flight: Callable[[Done], None], staged: Callable[[], int]
    ) -> None:
        """`staged` returns the bytes that uncommitted messages count as, in addition to their size."""
        self._staged = staged
        self._raft = raft
        self._limits = limits
        self._after_in_flight = after_in_flight
        self._is_in_use = False
        self.shares = Shares()

    def has_room(self, user: str) -> bool:
        """Return whether the user has less in the reserve than is left of it."""
        return bool(user) and self.shares.by_user.get(user, 0) < _PARTS - self.shares.total

    def share(
        self, principal: Principal | None, nbytes: int, count: Callable[[], int] = lambda: 1
    ) -> AbstractContextManager[None]:
        """Enclose the appending of `count()` messages, which may use the reserve if their user has room in it."""
        user = user_of(principal)
        if self._is_in_use or not (self.has_room(user) and self._raft.is_overloaded):
            return _UNUSED
        return self._taking(user, nbytes, count())

    @contextmanager
    def _taking(self, user: str, nbytes: int, count: int) -> Iterator[None]:
        limits, staged = self._limits, self._staged()
        self._is_in_use = True
        try:
            with self._raft.using_reserve():
                yield
        finally:
            self._is_in_use = False
            nbytes += max(0, self._staged() - staged)
            of_limit = max(count / limits.waiting_records_max, nbytes / limits.uncommitted_bytes_max)
            # Even the largest requests of several users leave some for others.
            parts = min(ceil(of_limit * 100 / RESERVE_PERCENT * _PARTS), ceil((_PARTS - self.shares.total) / 3))
            self.shares.add(user, parts)
            self._after_in_flight(lambda _failure: self.shares.add(user, -parts))
