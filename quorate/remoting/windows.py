"""The JSON body of OPEN_WINDOW's response and of COMMIT_WINDOW, the Quorate extensions for order by key.

A group that handles keys concurrently finishes messages out of order, which one offset cannot record. Its *window* in
a queue lists the unfinished messages instead. `broker.consume.windows` describes the protocol.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import pairwise
from typing import Annotated, Final, Literal

import msgspec

from quorate._limits import WINDOW_MESSAGES

DELAYED_MAX: Final = 10
"""How many delayed keys a window names."""
DELAYED_ROWS: Final = 16
"""A delayed key with its texts can take as much memory as this many rows."""
TEXT_CHARS: Final = 200
"""The length to which the key and the error of a delayed key are cut."""

Outcome = Literal["stored", "offset only", "ignored"]
"""The header field `outcome` of the response to a commit. After "ignored", the window must be opened again."""

Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS)]


class DelayedKey(msgspec.Struct, frozen=True):
    """A key whose first unfinished message has failed, or is slow."""

    key: Text
    offset: Number
    attempts: Number
    """The attempts that have failed."""
    error: Text
    """The exception of the last attempt. Empty if there was none."""


class Window(msgspec.Struct, frozen=True):
    """A group's progress in one queue. Every message before `end` is finished, unless `unfinished` has its offset."""

    end: Number
    unfinished: Annotated[list[Number], msgspec.Meta(max_length=WINDOW_MESSAGES)] = []
    retries: Annotated[list[tuple[Number, Number, Number]], msgspec.Meta(max_length=WINDOW_MESSAGES)] = []
    """For each unfinished message that has failed: its offset, its attempts, and the milliseconds until its retry."""
    delayed: Annotated[list[DelayedKey], msgspec.Meta(max_length=DELAYED_MAX)] = []

    def __post_init__(self) -> None:
        if any(earlier >= later for earlier, later in pairwise([*self.unfinished, self.end])):
            raise ValueError("the unfinished offsets must ascend, and be below the end")

    @property
    def offset(self) -> int:
        """The group's offset, which is that of its first unfinished message."""
        return self.unfinished[0] if self.unfinished else self.end

    @property
    def size(self) -> int:
        """The number of rows."""
        return len(self.unfinished) + len(self.retries) + DELAYED_ROWS * len(self.delayed)

    def count_finished(self, low: int, high: int) -> int:
        """Return how many messages from offset `low` to just before `high` are finished."""
        high = max(low, min(high, self.end))
        return high - low - (bisect_left(self.unfinished, high) - bisect_left(self.unfinished, low))
