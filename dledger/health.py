"""Decides whether a member is slow, by comparing its delays with those of the other voters. Performs no I/O.

There is one rule for every cause: a member adds up the delays that a send would suffer if it led, and is slow if they
stay far above those of another voter. See docs/decisions/0021-health-is-relative.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from math import inf
from statistics import fmean, median_low
from typing import Final

from dledger.disk_health import Hysteresis
from quorate.runtime.node_health import FROM_LOAD, Health

RATIO: Final = 4
MARGIN_SECONDS: Final = 0.010
TOTAL_RATIO: Final = 1.5
"""A member is much worse than another if its delays exceed RATIO times the other's by MARGIN_SECONDS, cause by cause,
and its total exceeds TOTAL_RATIO times the other's by as much. A delay that both have thus hides no other."""
BUSY_SECONDS: Final = 0.250
"""How much of a busy member's event-loop and network delay is put down to its load, which any leader would have."""
SLOW_AFTER_ROUNDS: Final = 5
RECOVERY_SECONDS: Final = 15.0
PAUSE_SECONDS_MIN: Final = 4.0
PAUSE_SECONDS_MAX: Final = 600.0
SLOW_FOR_PAUSES: Final = 8
"""A member that has given up leadership counts as slow for this many pauses, up to PAUSE_SECONDS_MAX. Its fault may
show only while it leads, and a priority would bring leadership back before it may act again."""
ROUNDS_MIN: Final = 3
ROUNDS_MAX: Final = 5
KEPT_SECONDS: Final = 20.0


class Delay:
    """Estimates one delay as the median of the means of its latest rounds, so that a single stall changes nothing."""

    def __init__(self) -> None:
        self.samples: list[float] = []
        self._rounds: deque[tuple[float, float]] = deque(maxlen=ROUNDS_MAX)

    def end_round(self, now: float) -> float | None:
        """Consume `samples`. Return the estimate, or None if too few recent rounds had a sample."""
        if self.samples:
            self._rounds.append((now, fmean(self.samples)))
            self.samples.clear()
        recent = [mean for at, mean in self._rounds if now - at <= KEPT_SECONDS]
        return median_low(recent) if len(recent) >= ROUNDS_MIN else None


def attribute(
    write: float | None, sync: float | None, loop: float | None, network: float | None, *, writes_block: bool
) -> Health:
    """Assign measured delays to their causes, so that none is counted twice.

    A write on the event loop (`writes_block`) delays timers. A late event loop delays both the start and the end of
    whatever it awaits: a write in a thread, a sync or a probe.
    """

    def less(seconds: float | None, other: float | None) -> float | None:
        return None if seconds is None else max(0.0, seconds - 2 * (other or 0.0))

    if writes_block:
        return Health(write, less(sync, loop), less(loop, write), less(network, loop))
    return Health(less(write, loop), less(sync, loop), loop, less(network, loop))


class HealthRule:
    """Tracks whether this member is slow, and limits how often it gives up leadership for that reason."""

    def __init__(self, *, is_sync: bool) -> None:
        self._is_sync = is_sync
        self._hysteresis = Hysteresis(RECOVERY_SECONDS)
        self._worse_rounds = 0
        self._better: dict[str, float] = {}
        """The total delay of each voter that was much better in the latest round."""
        self._acted_at = -inf
        self._pause = 0.0

    def update(self, now: float, own: Health, voters: Mapping[str, Health]) -> bool:
        """Compare `own` with the current reports of the other voters, once per round. Return whether it is slow."""
        excess = {name: self._excess(own, other) for name, other in voters.items() if not other.is_slow}
        better = (name for name in excess if excess[name] > 1)
        self._better = {name: sum(voters[name].delays(is_sync=self._is_sync).values()) for name in better}
        is_good = max(excess.values(), default=0.0) < 0.5
        self._worse_rounds = 0 if is_good else self._worse_rounds + bool(self._better)
        is_bad = bool(self._better) and self._worse_rounds >= SLOW_AFTER_ROUNDS
        is_stable = self._hysteresis.update(now, is_good=is_good, is_bad=is_bad)
        return not is_stable or now < self._acted_at + min(SLOW_FOR_PAUSES * self._pause, PAUSE_SECONDS_MAX)

    def _excess(self, own: Health, other: Health) -> float:
        """Return this member's delay as a multiple of the highest that is tolerable next to `other`."""
        ours, theirs = own.delays(is_sync=self._is_sync), other.delays(is_sync=self._is_sync)
        causes = [cause for cause in ours if cause in theirs]
        from_load = sum(ours[cause] for cause in causes if cause in FROM_LOAD) if own.is_busy else 0.0
        excused = min(from_load, BUSY_SECONDS)
        unusual = sum(max(0.0, ours[cause] - RATIO * theirs[cause]) for cause in causes) - excused
        total = sum(ours[cause] for cause in causes) - excused
        tolerable = TOTAL_RATIO * sum(theirs[cause] for cause in causes) + MARGIN_SECONDS
        return min(unusual / MARGIN_SECONDS, total / tolerable)

    def take_successor(self, now: float, distances: Mapping[str, float]) -> str | None:
        """Return the voter to which this leader should transfer leadership now, if any.

        `distances` has the round-trip time to each available voter. Each attempt doubles the pause before the next one,
        until there has been none for twice the longest pause.
        """
        costs = {name: delay + distances[name] for name, delay in self._better.items() if name in distances}
        successor = min(costs, key=costs.__getitem__, default=None)
        if successor is None or self._hysteresis.is_stable or now < self._acted_at + self._pause:
            return None
        is_repeated = now - self._acted_at < 2 * PAUSE_SECONDS_MAX
        self._pause = min(2 * self._pause, PAUSE_SECONDS_MAX) if is_repeated else PAUSE_SECONDS_MIN
        self._acted_at = now
        return successor
