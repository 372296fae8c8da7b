"""The counters, latency histograms and periodic samples of a Raft group.

All histograms have the same fixed buckets, from 50 us to 10 s. Each bucket's bound is 2 to 2.5 times the previous one.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Mapping

from attrs import frozen

from dledger.core.messages import PreVoteReply
from dledger.core.progress import Progress

BOUNDS = (
    0.000_05,
    0.000_1,
    0.000_25,
    0.000_5,
    0.001,
    0.002_5,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)
"""Upper bounds of the buckets, in seconds. One more bucket takes everything above them."""

LAG_SAMPLES_MAX = 2400
"""The number of samples of the log's last index that are kept: ten minutes at four per second."""
SATURATION_SECONDS = 1.0


@frozen
class Distribution:
    """An immutable snapshot of a histogram."""

    bounds: tuple[float, ...]
    """The buckets' upper bounds in seconds. `counts` has one extra bucket, for values above the last bound."""
    counts: tuple[int, ...]
    total: float
    """Sum of all values, in seconds."""
    maximum: float

    @property
    def count(self) -> int:
        return sum(self.counts)


class Histogram:
    """A histogram of durations in seconds."""

    __slots__ = ("_counts", "_maximum", "_total", "last")

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS) + 1)
        self._total = 0.0
        self._maximum = 0.0
        self.last = 0.0

    def record(self, seconds: float) -> None:
        self._counts[bisect_left(BOUNDS, seconds)] += 1
        self._total += seconds
        self.last = seconds
        if seconds > self._maximum:
            self._maximum = seconds

    def snapshot(self) -> Distribution:
        return Distribution(BOUNDS, tuple(self._counts), self._total, self._maximum)


COUNTERS = (
    "elections",
    "elections_won",
    "role_changes",
    "cuts",
    "entries_proposed",
    "records_proposed",
    "entries_applied",
    "syncs",
    "orphaned",
    "entries_dropped",
    "messages_dropped",
    "app_dropped",
    "damage_found",
    "writes_in_thread",
    "slow_transfers",
)


class GroupMetrics:
    def __init__(self) -> None:
        self.counters = dict.fromkeys(COUNTERS, 0)
        self.write = Histogram()
        """The duration of a write to the page cache. Sampled in every eighth driver iteration, and for every write done
        in a worker thread."""
        self.fsync = Histogram()
        self.replicate = Histogram()
        """The round-trip time of an Append with entries. One message per peer is sampled at a time."""
        self.commit = Histogram()
        """The time from proposing an entry to applying it. When several entries are applied together, only the oldest
        is measured."""
        self.apply = Histogram()
        """The time that the state machine takes to apply one batch of committed entries. Measured in every eighth
        iteration of the Raft driver's loop."""
        self.steps_down: dict[str, int] = {}
        self.pre_votes_refused: dict[str, int] = {}

    def step_down(self, reason: str) -> None:
        """Count a loss of leadership under its `reason` (see `dledger.core.transitions.Cause`)."""
        self.steps_down[reason] = self.steps_down.get(reason, 0) + 1

    def refuse_pre_vote(self, reply: PreVoteReply) -> None:
        reason = "a leader is heard" if reply.has_leader else "the term or log is behind"
        self.pre_votes_refused[reason] = self.pre_votes_refused.get(reason, 0) + 1

    def distributions(self) -> dict[str, Distribution]:
        return {
            "write": self.write.snapshot(),
            "fsync": self.fsync.snapshot(),
            "replicate": self.replicate.snapshot(),
            "commit": self.commit.snapshot(),
            "apply": self.apply.snapshot(),
        }


class LagHistory:
    """Samples the log's last index over time, to express a peer's lag in seconds."""

    def __init__(self) -> None:
        self._ends: deque[tuple[float, int]] = deque(maxlen=LAG_SAMPLES_MAX)
        self._caught_up_at: dict[str, float] = {}
        """The time at which each peer was last caught up. A newly seen peer starts as caught up."""

    def note(self, now: float, last_index: int) -> None:
        """Record the log's last index. Call it periodically."""
        if not self._ends or self._ends[-1][1] != last_index:
            self._ends.append((now, last_index))

    def note_peers(self, now: float, written: Mapping[str, int]) -> None:
        """Record which peers are caught up at time `now`. `written` maps each peer to the index of its last written
        entry. Call `note` before this method."""
        # Under load, the newest entries are always in flight, so the previous sample is the one to reach.
        wanted = self._ends[-1 if self._ends[-1][0] < now or len(self._ends) == 1 else -2][1]
        self._caught_up_at = {
            peer: now if index >= wanted else self._caught_up_at.get(peer, now) for peer, index in written.items()
        }

    def seconds(self, peer: str, now: float, written_index: int, last_index: int) -> float:
        """Return a peer's lag in seconds: how long ago the log grew beyond `written_index`, the peer's last entry.

        If the recorded history does not reach back that far, or the peer has not replied yet (`written_index` is 0),
        return the time since the peer was last caught up.
        """
        if written_index >= last_index:
            return 0.0
        if not written_index or not self._ends or self._ends[0][1] > written_index:
            return now - self._caught_up_at.get(peer, now)
        return next((now - at for at, end_index in self._ends if end_index > written_index), 0.0)


class Saturation:
    """Measures the fraction of the last second that the event loop spent running Raft for one group."""

    def __init__(self, now: float) -> None:
        self.busy = 0.0
        """The seconds spent in the Raft driver since the last measurement. `update` turns them into a fraction and
        resets them."""
        self.share = 0.0
        self._since = now

    def update(self, now: float) -> None:
        """Recompute `share`, the fraction of time spent running Raft. The value changes at most once a second, but call
        this a few times a second."""
        elapsed = now - self._since
        if elapsed >= SATURATION_SECONDS:
            self.share = min(1.0, self.busy / elapsed)
            self.busy, self._since = 0.0, now


class RoundTrips:
    """Samples the round-trip time of Append messages with entries, one message per peer at a time."""

    def __init__(self, seconds: Histogram) -> None:
        self._seconds = seconds
        self.in_flight: dict[str, tuple[int, float]] = {}
        """For each peer, the sequence number of the sampled message and the time it was first seen in flight."""

    def update(self, progress_of: Mapping[str, Progress], now: float) -> None:
        """Time one Append message per peer: record the round trips that have completed, and start timing new ones.

        `progress_of` maps each peer to its replication progress.
        """
        in_flight = self.in_flight
        for peer, progress in progress_of.items():
            sample = in_flight.get(peer)
            if sample is None:
                if progress.inflight:
                    in_flight[peer] = (progress.seq, now)
            elif progress.reply_seq >= sample[0]:
                self._seconds.record(now - sample[1])
                del in_flight[peer]

    def forget(self) -> None:
        self.in_flight.clear()
