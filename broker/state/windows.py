"""The replicated table of windows, which record the progress of groups that consume in order by key."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from broker.shares import ReaderShares
from broker.state.moves import QueueMoves
from broker.state.pop_batches import QueueKey
from broker.state.table import Cleanup, LazyRows, Operation, QueueRows, deletions
from quorate.remoting.windows import Window

FREED_AT_ONCE: Final = 16


class Committed(NamedTuple):
    """The latest commit of a window."""

    writer: str
    """Identifies the opening of the window. Only requests that name it may commit."""
    serial: int
    window: Window
    at: float
    """When this node applied the commit, on its monotonic clock. The times until the retries count from then."""


class WindowTable:
    """Holds a window for each (group, topic, queue id), until anything else changes the group's offset there."""

    def __init__(self, moves: QueueMoves, monotonic: Callable[[], float], cleanup: Cleanup) -> None:
        self._cleanup = cleanup
        self._moves = moves
        self._monotonic = monotonic
        self._rows: QueueRows[Committed] = QueueRows()
        self.shares = ReaderShares()
        """The sizes of the windows, by consumer group."""
        self.counts = ReaderShares()
        """Their numbers."""

    def get(self, key: QueueKey) -> Window | None:
        row = self._rows.get(key)
        return None if row is None else row.window

    def of_reader(self, group: str, topic: str) -> Mapping[int, Committed]:
        return self._rows.by_reader().get((group, topic), {})

    def committed(self, key: QueueKey) -> Committed | None:
        return self._rows.get(key)

    def operations(self) -> dict[str, Operation]:
        """["window", group, topic, queue id, writer, serial, window] follows the "offsets" operation of its queue."""
        forget = Operation(apply=lambda _term, rows: self._forget(rows))
        return {
            "window": Operation(apply=lambda _term, *row: self._put(*row)),
            "offsets": forget,
            "pop": forget,
            "pop_ordered": Operation(apply=lambda _term, *row: self._forget([row])),
            "queue_moved": Operation(apply=self._queue_moved),
            **deletions(self._remove),
        }

    def _put(self, group: str, topic: str, queue_id: int, writer: str, serial: int, window: Any) -> None:
        key = group, topic, queue_id
        self._forget([key])
        row = self._rows[key] = Committed(writer, serial, msgspec.convert(window, Window), self._monotonic())
        self.shares.count_in(group, topic, row.window.size)
        self.counts.count_in(group, topic, 1)

    def _forget(self, rows: Iterable[Any]) -> None:
        for group, topic, queue_id, *_rest in rows if self._rows else ():
            if (row := self._rows.get(key := (group, topic, queue_id))) is not None:
                del self._rows[key]
                self.shares.count_in(group, topic, -row.window.size)
                self.counts.count_in(group, topic, -1)

    def _remove(self, part: int, names: Collection[str]) -> None:
        removed: list[Committed] = []
        for reader, rows in self._rows.remove(part, names).items():
            self.shares.remove(*reader)
            self.counts.remove(*reader)
            removed += rows.values()
        self._cleanup.free(removed, FREED_AT_ONCE)

    def _queue_moved(self, _term: int, topic: str, queue_id: int, _first: int, _end: int, _dropped: list[int]) -> None:
        """Translate a queue's windows. Their writers have the old offsets, and must open them again."""
        translate = partial(self._moves.translate, topic, queue_id)
        groups = [group for (group, name), rows in self._rows.by_reader().items() if name == topic and queue_id in rows]
        for key in ((group, topic, queue_id) for group in groups):
            window = self._rows[key].window
            end = translate(window.end)
            unfinished = sorted({offset for offset in map(translate, window.unfinished) if offset < end})
            retries = [(translate(offset), *rest) for offset, *rest in window.retries]
            self._put(*key, "", 0, {"end": end, "unfinished": unfinished, "retries": retries})

    def snapshot(self) -> LazyRows:
        return self._rows.lazy(lambda key, row: [*key, row.writer, row.serial, msgspec.to_builtins(row.window)])

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self._rows, self.shares, self.counts = QueueRows(), ReaderShares(), ReaderShares()
        for row in snapshot or ():
            self._put(*row)
