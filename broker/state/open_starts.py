"""The replicated table of the queues in which a stock consumer is choosing its start.

Such a consumer was told that its group has no offset, and asks for the queue's end in a later request. If the topic
becomes held in between, that end lies behind held messages.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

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

    def operations(self) -> dict[str, Operation]:
        """["start_open", [group, topic, queue id], client addresses] replaces a row."""
        return {"start_open": Operation(self._stage, self._apply, lambda key, _row: self._rows.discard(tuple(key)))}

    def _stage(self, key: list[Any], row: list[str]) -> None:
        self._rows.stage(tuple(key), row or None)

    def _apply(self, _term: int, key: list[Any], _row: list[str]) -> None:
        self._rows.apply(tuple(key))
        if len(rows := self._rows.committed) > OPEN_STARTS_MAX:
            del rows[next(iter(rows))]

    def snapshot(self) -> LazyRows:
        return LazyRows.of(self._rows.committed, lambda key, row: [*key, row])

    def restore(self, snapshot: Iterable[list[Any]] | None) -> None:
        self._rows = PendingTable()
        self._rows.committed = {tuple(key): row for *key, row in snapshot or ()}
