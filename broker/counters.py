"""Counts the requests that take the C extension's fast path, why the others do not, and the sends that fail."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final

from broker.service import BUSY, ErrorCode, Failure

FAST_REASONS: Final = {"send": ("immediate",), "pull": ("immediate", "waited")}
SLOW_REASONS: Final = {
    "send": (
        *("no_extension", "follower", "overload", "topic", "access"),
        *("special", "duplicate", "quota", "message", "header"),
    ),
    "pull": (
        *("no_extension", "follower", "rejected", "sql92", "first"),
        *("uncacheable", "not_in_memory", "invalid_offset", "changed", "mixed_read"),
    ),
}
"""The values of the label `reason`, by kind of request. `docs/reference/metrics.md` explains each of them."""


class PathCounts:
    """The number of requests since startup, by reason. The reason also determines the path."""

    __slots__ = ("pulls", "sends")

    def __init__(self) -> None:
        self.sends = dict.fromkeys(FAST_REASONS["send"] + SLOW_REASONS["send"], 0)
        self.pulls = dict.fromkeys(FAST_REASONS["pull"] + SLOW_REASONS["pull"], 0)

    def rows(self) -> Iterator[tuple[tuple[str, str, str], int]]:
        """Yield ((kind, path, reason), count) for every reason."""
        for kind, counts in (("send", self.sends), ("pull", self.pulls)):
            for reason, count in counts.items():
                yield (kind, "fast" if reason in FAST_REASONS[kind] else "slow", reason), count


class SendCounters:
    """Counts the sends that were not stored, whether they took the fast path or the slow path."""

    __slots__ = ("_monotonic", "busy", "dropped_oneway", "last_busy_at")

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self.last_busy_at = -math.inf
        """The monotonic time at which the Raft log last rejected a send because of overload."""
        self.busy = 0
        """Number of sends rejected because too much data was waiting for replication."""
        self.dropped_oneway = {"overload": 0, "no_leader": 0, "rejected": 0}
        """One-way sends that were not stored, by reason. Their producers never find out."""

    def count(self, failure: Failure, is_oneway: bool) -> None:
        is_busy = failure is BUSY
        if is_busy:
            self.busy += 1
            self.last_busy_at = self._monotonic()
        if is_oneway:
            reason = "overload" if is_busy else "no_leader" if failure.code is ErrorCode.NOT_LEADER else "rejected"
            self.dropped_oneway[reason] += 1

    def retract_busy_oneway(self) -> None:
        """Undo the counting of a one-way send that was rejected for overload, because the broker will retry it."""
        self.busy -= 1
        self.dropped_oneway["overload"] -= 1
