"""Applies the rule of `quorate.runtime.shares` to the tables of a broker."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable, ItemsView
from typing import Final

from quorate._limits import RESERVE_PERCENT
from quorate.access.control import Principal
from quorate.runtime.shares import Shares

__all__ = ["KeyedShares", "ReaderShares", "RecentRows", "Reserve", "Shares", "user_of"]

_SWEPT_ROWS: Final = 16


def user_of(principal: Principal | None) -> str:
    return "" if principal is None else principal.user


def text_bytes(text: str) -> int:
    """Return the most memory that a text's characters take. One emoji makes each of them take four bytes."""
    return len(text) if text.isascii() else 4 * len(text)


class KeyedShares[K: Hashable](Shares):
    """For rows that name no user. Those of one key, such as a consumer group, count for whoever has last claimed it."""

    def __init__(self) -> None:
        super().__init__()
        self.by_key: dict[K, int] = {}
        self._users: dict[K, str] = {}

    def user_of(self, key: K) -> str:
        return self._users.get(key, "")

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


class ReaderShares(KeyedShares[str]):
    """Shares by consumer group that know each topic's part, so that a deletion need not add up its rows."""

    def __init__(self) -> None:
        super().__init__()
        self._by_reader: dict[tuple[str, str], int] = {}

    def count_in(self, group: str, topic: str, amount: int) -> None:
        self.count(group, amount)
        if held := self._by_reader.pop((group, topic), 0) + amount:
            self._by_reader[group, topic] = held

    def remove(self, group: str, topic: str) -> None:
        self.count(group, -self._by_reader.pop((group, topic), 0))


class RecentRows[K: Hashable, V]:
    """A map with at most `limit` rows. When it is full, the user with the most rows loses its oldest."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._rows: OrderedDict[K, V] = OrderedDict()
        self._users: dict[K, str] = {}
        self._by_user: dict[str, OrderedDict[K, None]] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, key: K) -> bool:
        return key in self._rows

    def get(self, key: K) -> V | None:
        return self._rows.get(key)

    def items(self) -> ItemsView[K, V]:
        """Return the rows, oldest first."""
        return self._rows.items()

    def largest_share(self) -> Collection[K]:
        """Return the keys of the user with the most rows, oldest first."""
        return max(self._by_user.values(), key=len, default=())

    def put(self, user: str, key: K, value: V) -> None:
        """Add or replace a row, which becomes the newest."""
        self.pop(key)
        if len(self._rows) >= self.limit:
            self.pop(next(iter(self.largest_share())))
        self._rows[key], self._users[key] = value, user
        self._by_user.setdefault(user, OrderedDict())[key] = None

    def pop_in_turn(self) -> tuple[K, V]:
        """Remove and return the oldest row of the user whose turn it is."""
        user = next(iter(self._by_user))
        keys = self._by_user[user] = self._by_user.pop(user)
        row = (key := next(iter(keys))), self._rows[key]
        self.pop(key)
        return row

    def pop(self, key: K) -> V | None:
        if (user := self._users.pop(key, None)) is not None:
            del self._by_user[user][key]
            if not self._by_user[user]:
                del self._by_user[user]
        return self._rows.pop(key, None)

    def clear(self) -> None:
        self._rows, self._users, self._by_user = OrderedDict(), {}, {}


class Reserve:
    """The reserve of a table whose rows cannot be traced to a user, such as those that the C extension adds.

    It counts only what this process has admitted beyond the limit, so the user who filled the table gets a share too.
    """

    def __init__(self) -> None:
        self._shares = Shares()
        self._rows: OrderedDict[Hashable, tuple[str, int, Callable[[], object]]] = OrderedDict()

    def take(
        self, user: str, limit: int, key: Hashable, exists: Callable[[], object], amount: int = 1, total: int = 0
    ) -> bool:
        """Return whether the user may add the row `key` to the full table. It counts for as long as it `exists`.

        `total` is the size of the table, if known, which includes what other processes have admitted.
        """
        for _ in range(min(len(self._rows), _SWEPT_ROWS)):
            oldest, row = self._rows.popitem(last=False)
            if row[2]():
                self._rows[oldest] = row
            else:
                self._shares.add(row[0], -row[1])
        if key in self._rows and self._rows[key][0] == user:
            return True
        left = limit * RESERVE_PERCENT // 100 - max(self._shares.total, total - limit)
        if not user or 2 * amount > left - self._shares.by_user.get(user, 0):
            return False
        former, freed, _exists = self._rows.get(key, (user, 0, exists))
        self._shares.add(former, -freed)
        self._shares.add(user, amount)
        self._rows[key] = user, amount, exists
        return True
