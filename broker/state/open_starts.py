"""The replicated table of the queues in which a stock consumer is choosing its start.

Such a consumer was told that its group has no offset, and asks for the queue's end in a later request. If the topic
becomes held in between, that end lies behind held messages.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from broker.shares import RecentRows
from broker.state.pop_batches import QueueKey
from broker.state.table import LazyRows, Operation, PendingTable

OPEN_STARTS_MAX: Final = 65_536
ADDRESSES_MAX: Final = 4
ANYONE: Final = ""
"""Stands for every address from a push consumer's query until the first has started, because it may reconnect."""


class OpenStarts:
    """Holds the newest rows, whether or not their group and topic exist: a consumer can precede and outlast both."""

    def __init__(self) -> None:
        self._rows: PendingTable[QueueKey, list[str]] = PendingTable()
        self._claims: RecentRows[QueueKey, None] = RecentRows(2 * OPEN_STARTS_MAX)
        """The rows that this node has proposed, pending ones too, by user. They are not replicated."""

    def is_open(self, key: QueueKey, address: str) -> bool:
        row = self._rows.get_pending(key)
        return row is not None and (ANYONE in row or address in row)

    def changes(self, key: QueueKey, address: str, *, is_open: bool, is_push: bool = False) -> list[tuple[Any, ...]]:
        """Return the operations that record whether the consumer at `address` is choosing its start."""
        old = self._rows.get_pending(key) or []
        others = [each for each in old if each not in (ANYONE, address)]
        anyone = [ANYONE] if is_push or ANYONE in old else []
        new = [*anyone, *[*others, address][-ADDRESSES_MAX:]] if is_open else others
        return [("start_open", list(key), new)] if set(new) != set(old) else []

    def making_room(self, key: QueueKey) -> list[tuple[Any, ...]]:
        """Return the operations by which the user with the most rows pays for a new one, instead of the oldest row."""
        if self._rows.size_bound < OPEN_STARTS_MAX or self._rows.get_pending(key):
            return []
        most, unknown = self._claims.largest_share(), max(0, len(self._rows.committed) - len(self._claims))
        return [("start_open", list(next(iter(most))), [])] if len(most) > unknown else []

    def claim(self, key: QueueKey, user: str) -> None:
        if user and key not in self._claims and self._rows.get_pending(key):
            self._claims.put(user, key, None)

    def _unclaim_if_gone(self, key: QueueKey) -> None:
        if not self._rows.get_pending(key):
            self._claims.pop(key)

    def operations(self) -> dict[str, Operation]:
        """["start_open", [group, topic, queue id], client addresses] replaces a row."""
        return {"start_open": Operation(self._stage, self._apply, self._discard)}

    def _stage(self, key: list[Any], row: list[str]) -> None:
        self._rows.stage(tuple(key), row or None)
        self._unclaim_if_gone(tuple(key))

    def _discard(self, key: list[Any], _row: list[str]) -> None:
        self._rows.discard(tuple(key))
        self._unclaim_if_gone(tuple(key))

    def _apply(self, _term: int, key: list[Any], _row: list[str]) -> None:
        self._rows.apply(tuple(key))
        if len(rows := self._rows.committed) > OPEN_STARTS_MAX:
            del rows[oldest := next(iter(rows))]
            self._unclaim_if_gone(oldest)

    def snapshot(self) -> LazyRows:
        return LazyRows.of(self._rows.committed, lambda key, row: [*key, row])

    def restore(self, snapshot: Iterable[list[Any]] | None) -> None:
        self._rows = PendingTable()
        self._claims.clear()
        self._rows.committed = {tuple(key): row for *key, row in snapshot or ()}
