"""Compact storage for checkers: 8 bytes per message, so that a run may last for hours."""

from __future__ import annotations

from array import array
from typing import Final

EMPTY: Final = -1
_GROWTH: Final = 4096
_OFFSET_BITS: Final = 40
_QUEUE_BITS: Final = 16


class Column:
    """A growable array of integers. An index that was never set reads as EMPTY.

    Memory use is proportional to the highest index that was set.
    """

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows = array("q")

    def __getitem__(self, row: int) -> int:
        return self._rows[row] if row < len(self._rows) else EMPTY

    def __setitem__(self, row: int, value: int) -> None:
        missing = row + 1 - len(self._rows)
        if missing > 0:
            self._rows.extend([EMPTY] * (missing + _GROWTH))
        self._rows[row] = value

    def rows(self) -> list[tuple[int, int]]:
        """Return (index, value) for every index that has been set."""
        return [(row, value) for row, value in enumerate(self._rows) if value != EMPTY]


class Topics:
    """Packs a message's location (topic, queue, offset) into one integer for a `Column`."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}

    def pack(self, topic: str, queue: int, offset: int) -> int:
        number = self._numbers.setdefault(topic, len(self._numbers))
        return (number << _QUEUE_BITS | queue) << _OFFSET_BITS | offset

    def unpack(self, place: int) -> str:
        """Format `place`, an integer from `pack`, as readable text with the topic, queue and offset."""
        queue, offset = place >> _OFFSET_BITS, place & ((1 << _OFFSET_BITS) - 1)
        topic = list(self._numbers)[queue >> _QUEUE_BITS]
        return f"{topic}, queue {queue & ((1 << _QUEUE_BITS) - 1)}, offset {offset}"
