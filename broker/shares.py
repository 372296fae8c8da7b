"""Divides a bounded table among users, so that one who fills it does not lock the others out.

Anyone may fill a table to its limit. Beyond the limit lies a reserve, from which a user may take for as long as it has
less in the whole table than is left of the reserve. Each newcomer therefore gets half of what is left. Without access
control the user is "", who has no part in the reserve.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Generic, TypeVar

from quorate._limits import RESERVE_PERCENT
from quorate.access.control import Principal

K = TypeVar("K", bound=Hashable)


def user_of(principal: Principal | None) -> str:
    return "" if principal is None else principal.user


class Shares:
    """Counts how much of a table each user has."""

    def __init__(self) -> None:
        self.total = 0
        self.by_user: dict[str, int] = {}

    def add(self, user: str, amount: int) -> None:
        """A negative amount gives back."""
        self.total += amount
        if own := self.by_user.pop(user, 0) + amount:
            self.by_user[user] = own

    def room(self, user: str, limit: int) -> int:
        """Return how much more the user may take."""
        free = limit - self.total
        share = (free + limit * RESERVE_PERCENT // 100 - self.by_user.get(user, 0)) // 2 if user else 0
        return max(0, free, share)


class KeyedShares(Shares, Generic[K]):
    """For rows that name no user. Those of one key, such as a consumer group, count for whoever has last claimed it."""

    def __init__(self) -> None:
        super().__init__()
        self.by_key: dict[K, int] = {}
        self._users: dict[K, str] = {}

    def count(self, key: K, amount: int) -> None:
        self.add(self._users.get(key, ""), amount)
        if held := self.by_key.pop(key, 0) + amount:
            self.by_key[key] = held
        else:
            self._users.pop(key, None)

    def claim(self, key: K, user: str) -> None:
        """Charge the key's rows to `user` on this node, until the last of them has gone."""
        if user and (held := self.by_key.get(key)):
            self.add(self._users.get(key, ""), -held)
            self.add(user, held)
            self._users[key] = user
