"""Decides whether a member is slow, by comparing its delays with those of the other voters. Performs no I/O.

There is one rule for every cause: a member adds up the delays that a send would suffer if it led, and is slow if they
stay far above those of another voter. Leadership moves only to where commits would be faster. See
docs/decisions/0021-health-is-relative.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from math import inf
from statistics import fmean, median_low
from typing import Final

from dledger.core.quorum import majority
from dledger.disk_health import Hysteresis
from quorate.runtime.node_health import FROM_LOAD, Health

RATIO: Final = 4
MARGIN_SECONDS: Final = 0.010
TOTAL_RATIO: Final = 1.5
"""A member is much worse than another if its delays exceed RATIO times the other's by MARGIN_SECONDS, cause by cause,
and its total exceeds TOTAL_RATIO times the other's by as much. A delay that both have thus hides no other."""
GAIN_RATIO: Final = 1.25
GAIN_SECONDS: Final = 0.005
"""Another voter would commit clearly faster if this member takes GAIN_RATIO times as long, plus GAIN_SECONDS."""
DISK_WAITS: Final = 1.5
"""An entry waits for its own write or sync, and on average for half of the one before."""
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


def commit_seconds(own: Health, peers: Iterable[tuple[float, Health]], voters: int, *, is_sync: bool) -> float | None:
    """Estimate a commit under a leader with the delays `own`, or return None if too few of the `voters` are known.

    `peers` has the round-trip time and the report of each other voter that is known.
    """

    def disk(member: Health, *, syncs: bool = is_sync) -> float:
        return DISK_WAITS * ((member.write or 0.0) + syncs * (member.sync or 0.0))

    copies = sorted([disk(own), *(trip + disk(report) for trip, report in peers)])
    if len(copies) < majority(voters):
        return None
    return (own.loop or 0.0) + max(disk(own, syncs=False), copies[majority(voters) - 1])


def _from_load(own: Health, causes: Iterable[str]) -> float:
    """Return the part of a member's delays that any leader would have under its load."""
    delays = own.delays() if own.is_busy else {}
    return min(BUSY_SECONDS, sum(delays.get(cause, 0.0) for cause in causes if cause in FROM_LOAD))


def _is_faster(other: Health, own: Health) -> bool:
    """Return whether commits would be clearly faster under `other`. An unknown time is no gain."""
    if own.commit is None or other.commit is None:
        return False
    # A late event loop also delays both ends of a round trip.
    return own.commit - _from_load(own, (*FROM_LOAD, "loop", "loop")) > GAIN_RATIO * other.commit + GAIN_SECONDS


class HealthRule:
    """Tracks whether this member is slow, and limits how often it gives up leadership for that reason."""

    def __init__(self, *, is_sync: bool) -> None:
        self._is_sync = is_sync
        self._hysteresis = Hysteresis(RECOVERY_SECONDS)
        self._worse_rounds = 0
        self._better: dict[str, float] = {}
        """The commit time of each voter that was much healthier in the latest round."""
        self._no_gain: set[str] = set()
        """Those of them that would not be clearly faster. 0.6.0 reports no commit time, and is never here."""
        self._faster_rounds: dict[str, int] = {}
        """For how many consecutive rounds each voter would have committed clearly faster."""
        self._acted_at = self._slow_until = -inf
        self._pause = 0.0

    def update(self, now: float, own: Health, voters: Mapping[str, Health]) -> bool:
        """Compare `own` with the current reports of the other voters, once per round. Return whether it is slow."""
        excess = {name: self._excess(own, other) for name, other in voters.items() if not other.is_slow}
        faster = [name for name in excess if _is_faster(voters[name], own)]
        self._faster_rounds = {name: self._faster_rounds.get(name, 0) + 1 for name in faster}
        healthier = {name: voters[name] for name in excess if excess[name] > 1}
        self._better = {
            name: other.commit or sum(other.delays(is_sync=self._is_sync).values()) for name, other in healthier.items()
        }
        self._no_gain = {name for name in healthier if name not in faster and voters[name].commit is not None}
        is_good = max(excess.values(), default=0.0) < 0.5
        if voters:  # the fault itself may hold back the reports
            self._worse_rounds = 0 if is_good else self._worse_rounds + bool(healthier)
        is_bad = bool(healthier) and self._worse_rounds >= SLOW_AFTER_ROUNDS
        is_stable = self._hysteresis.update(now, is_good=is_good, is_bad=is_bad)
        return not is_stable or now < self._slow_until

    def _excess(self, own: Health, other: Health) -> float:
        """Return this member's delay as a multiple of the highest that is tolerable next to `other`."""
        ours, theirs = own.delays(is_sync=self._is_sync), other.delays(is_sync=self._is_sync)
        causes = [cause for cause in ours if cause in theirs]
        excused = _from_load(own, causes)
        unusual = sum(max(0.0, ours[cause] - RATIO * theirs[cause]) for cause in causes) - excused
        total = sum(ours[cause] for cause in causes) - excused
        tolerable = TOTAL_RATIO * sum(theirs[cause] for cause in causes) + MARGIN_SECONDS
        return min(unusual / MARGIN_SECONDS, total / tolerable)

    def take_successor(self, now: float, distances: Mapping[str, float]) -> str | None:
        """Return the voter to which this leader should transfer leadership now because it is slow, if any.

        `distances` has the round-trip time to each available voter, which the clients of this leader would add.
        """
        costs = {name: delay + distances[name] for name, delay in self._better.items() if name in distances}
        successor = min(costs, key=costs.__getitem__, default=None)
        if successor is None or successor in self._no_gain or self._hysteresis.is_stable:
            return None
        return successor if self.take_attempt(now) else None

    def take_faster(self, now: float, available: Iterable[str]) -> str | None:
        """Return the voter to which a leader that replaced a slow one should transfer leadership now, if any."""
        successor = next((name for name in available if self._faster_rounds.get(name, 0) >= SLOW_AFTER_ROUNDS), None)
        return successor if successor and self.take_attempt(now, is_slow=False) else None

    def take_attempt(self, now: float, *, is_slow: bool = True) -> bool:
        """Return whether this leader may try to give up leadership now, and if so, count the attempt.

        Each attempt doubles the pause before the next one, until there has been none for twice the longest pause.
        """
        if now < self._acted_at + self._pause:
            return False
        is_repeated = now - self._acted_at < 2 * PAUSE_SECONDS_MAX
        self._pause = min(2 * self._pause, PAUSE_SECONDS_MAX) if is_repeated else PAUSE_SECONDS_MIN
        self._acted_at = now
        if is_slow:
            self._slow_until = now + min(SLOW_FOR_PAUSES * self._pause, PAUSE_SECONDS_MAX)
        return True
