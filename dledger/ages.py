"""Computes the age of log segments for retention, in a way that tolerates a wrong wall clock.

Message timestamps come from the wall clock, which can be set to any time. Five rules protect against that:

- Ages count up to the latest time that a majority of the voters' clocks has reached, and messages are stamped no
  earlier than a majority of peers allows. One wrong clock of three therefore expires nothing early.
- If the clock jumps ahead while this process runs, the jump is subtracted until the clock is set back.
- While a voter is absent, a leader may stamp with the slowest clock, so that one counts for one retention time. So
  does the majority's former time, if it jumps ahead because peers have restarted. Any member may lead later, so they
  share and store that time.
- If a full segment has timestamps in the future, its age counts from the moment when this node first saw it full.
- A clock that was set ahead before a start looks like downtime. So for an hour, the time between the newest message and
  the start does not count. If even that message appears expired, nothing is deleted by age in that hour.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf

from dledger.core.quorum import majority, quorum_mark
from quorate.runtime.env import Clock, Env, Files
from quorate.runtime.logs import Logger

JUMP_MS = 60_000
"""The threshold for detecting that someone has set the wall clock. A smaller difference between elapsed wall time and
elapsed monotonic time counts as drift."""
ABSENT_SECONDS = 5.0
DOUBT_SECONDS = 3600.0
SKEW_MS = 1000
"""A leader stamps messages with its own clock unless that is further behind the majority than this."""
START_GAP_FILE = "start-gap"
_START_GAP = struct.Struct("<qq")
"""The wall-clock time of a start, and the apparent age of the newest message then. Or 0, and a jump of the clock."""

SLOW_CLOCK_FILE = "slow-clock"
_SLOW_CLOCK = struct.Struct("<qqq")
"""The fields of `LogAges.report`."""


class LogAges:
    """Tracks the members' wall clocks and the ages of log segments. Call `now_ms` periodically, so that jumps of this
    node's clock are detected."""

    def __init__(self, clock: Clock, log: Logger, node_id: str = "") -> None:
        self._clock = clock
        self._log = log
        self._node_id = node_id
        self.voters: Callable[[], Sequence[str]] = lambda: (node_id,)
        self._offsets_ms: dict[str, float] = {}
        """The last time that each peer reported, minus this node's monotonic time. It outlasts the connection."""
        self._stamp_offset_ms = -inf
        """The time that a majority of the voters has reached without this node, minus this node's monotonic time."""
        self._now_ms = 0
        self._heard_s: dict[str, float] = {}
        self._slowest = self._saved_slowest = (inf, -inf)
        """The offset of the slowest clock that may not have been outvoted, and when one was last seen."""
        self._majority_offset_ms = inf
        self._start_gap_ms = 0
        self._ahead_ms = self._saved_ahead_ms = 0
        self._wall_ms = 0
        """The wall clock at the last reading; 0 before the first."""
        self._monotonic = 0.0
        self._seen_s: dict[int, float] = {}
        """The monotonic time at which each segment was first seen closed, by the segment's start position."""
        self._start: tuple[int, float] | None = None
        """The store time of the newest message at startup, and the monotonic time of that moment."""
        self._has_warned = False

    def report(self) -> tuple[int, ...]:
        """Return `own_ms`. If a slow clock may not have been outvoted, add its time and how many ms ago it was seen."""
        own_ms, (offset_ms, seen_s) = self.own_ms(), self._slowest
        if offset_ms == inf:
            return (own_ms,)
        return own_ms, max(0, round(self._monotonic * 1000 + offset_ms)), round((self._monotonic - seen_s) * 1000)

    def _learn_slowest(self, time_ms: int, ago_ms: int) -> None:
        # Small differences are delays, which would add up as the members repeat each other's reports.
        now_s, (known_ms, known_s) = self._clock.monotonic(), self._slowest
        offset_ms, seen_s = time_ms - now_s * 1000, now_s - ago_ms / 1000
        self._slowest = (
            offset_ms if offset_ms < known_ms - ABSENT_SECONDS * 1000 else known_ms,
            seen_s if seen_s > known_s + ABSENT_SECONDS else known_s,
        )

    def heard(self, peer: str, time_ms: int, slowest_ms: int | None = None, ago_ms: int = 0) -> None:
        """Record a peer's `report`."""
        if slowest_ms is not None:
            self._learn_slowest(slowest_ms, ago_ms)
        self._offsets_ms[peer] = time_ms - self._clock.monotonic() * 1000
        voters = self.voters()
        others = sorted(offset for name, offset in self._offsets_ms.items() if name in voters)
        needed = majority(len(voters))  # one peer alone may be the wrong one, and store times never go back
        self._stamp_offset_ms = others[-needed] - SKEW_MS if 0 < needed <= len(others) else -inf
        now_s = self._heard_s[peer] = self._clock.monotonic()
        heard_s = [self._heard_s.setdefault(name, now_s) for name in voters if name != self._node_id]
        if peer in voters and min(heard_s) < now_s - ABSENT_SECONDS and abs(time_ms - self.own_ms()) > JUMP_MS:
            self._slowest = min(self._slowest[0], min(time_ms, self.own_ms()) - now_s * 1000), now_s

    def stamp_ms(self) -> int:
        """Return the store time for a new message: the wall clock, unless that is behind the majority."""
        return int(max(self._clock.wall_ms(), self._clock.monotonic() * 1000 + self._stamp_offset_ms))

    def now_ms(self) -> int:
        """Return the latest time that a majority of the voters has reached, or 0 if too few have reported theirs."""
        own_ms = self.own_ms()
        times = {name: round(self._monotonic * 1000 + offset) for name, offset in self._offsets_ms.items()}
        times[self._node_id] = own_ms
        self._now_ms = quorum_mark([times.get(name, 0) for name in self.voters()] or [0])
        if self._now_ms:
            before_ms, self._majority_offset_ms = self._majority_offset_ms, self._now_ms - self._monotonic * 1000
            if self._majority_offset_ms > before_ms + JUMP_MS:
                self._slowest = min(self._slowest[0], before_ms), self._monotonic
        return self._now_ms

    def lag_ms(self, retention_ms: float, *, is_manual: bool = False) -> int:
        """Return how far the store times of the last `retention_ms` may be behind the last `now_ms`.

        An operator who asks for a deletion, which `is_manual`, vouches for the clock with which this node has started.
        """
        offset_ms, seen_s = self._slowest
        if (self._monotonic - seen_s) * 1000 >= retention_ms:
            offset_ms = inf
        if self._start and self._start_gap_ms and not is_manual and self._monotonic < self._start[1] + DOUBT_SECONDS:
            before_ms = self._start[0] - self._start[1] * 1000
            offset_ms = min(offset_ms, before_ms if self._majority_offset_ms > before_ms + JUMP_MS else inf)
        skew_ms = SKEW_MS if len(self.voters()) > 1 else 0
        return round(max(skew_ms, self._now_ms - self._monotonic * 1000 - offset_ms))

    async def save_jump(self, env: Env, folder: str) -> None:
        """Record for `started` that the clock was set ahead, since the messages that it stamps seem to confirm it."""
        self.own_ms()
        if (ahead_ms := self._ahead_ms) > self._saved_ahead_ms:
            with suppress(OSError):  # the next call tries again
                record = _START_GAP.pack(0, ahead_ms + self._start_gap_ms)
                await env.run_in_thread(env.files.write_atomic, f"{folder}/{START_GAP_FILE}", record)
                self._saved_ahead_ms = ahead_ms

    async def save_slowest(self, env: Env, folder: str) -> None:
        """Record the slowest clock for `started`, since all members may restart at once."""
        if (slowest := self._slowest) != self._saved_slowest:
            with suppress(OSError):  # the next call tries again
                record = _SLOW_CLOCK.pack(*self.report())
                await env.run_in_thread(env.files.write_atomic, f"{folder}/{SLOW_CLOCK_FILE}", record)
                self._saved_slowest = slowest

    def own_ms(self) -> int:
        """Return the wall-clock time in milliseconds. If the clock has been set ahead while this process runs, that
        jump is subtracted."""
        wall_ms, monotonic = self._clock.wall_ms(), self._clock.monotonic()
        jump_ms = round(wall_ms - self._wall_ms - (monotonic - self._monotonic) * 1000) if self._wall_ms else 0
        self._wall_ms, self._monotonic = wall_ms, monotonic
        if abs(jump_ms) > JUMP_MS:
            self._ahead_ms = max(0, self._ahead_ms + jump_ms)
            self._log.warning("the wall clock was set: no message is older for it", seconds=jump_ms // 1000)
        return wall_ms - self._ahead_ms

    def closed_ms(self, base: int, stored_ms: int | None) -> int | None:
        """Return the time at which a log segment became full. Subtract it from `now_ms()` to get the segment's age.

        `base` is the log position at which the segment starts. `stored_ms` is the store timestamp of the first message
        after the segment. If that timestamp is unknown (None), the result is None too.
        """
        seen_for_s = self._monotonic - self._seen_s.setdefault(base, self._monotonic)
        seen_ms = self._now_ms - round(seen_for_s * 1000)
        return None if stored_ms is None else min(stored_ms, seen_ms)

    def forget_before(self, base: int) -> None:
        self._seen_s = {each: seen_s for each, seen_s in self._seen_s.items() if each >= base}

    def started(self, newest_ms: int | None, files: Files, folder: str) -> None:
        """Note the newest store time, before a wrong clock can stamp a message that would seem to confirm it.

        A restart within the hour would find such messages, so it takes the gap from a file in `folder`. Blocks.
        """
        own_ms, path = self.own_ms(), f"{folder}/{START_GAP_FILE}"
        gap_ms, earlier_ms = own_ms - (newest_ms or own_ms), 0
        with suppress(OSError, struct.error):
            at_ms, saved_ms = _START_GAP.unpack(files.read_bytes(path))
            earlier_ms = max(0, saved_ms + min(0, own_ms - at_ms)) if own_ms - at_ms < DOUBT_SECONDS * 1000 else 0
            gap_ms = gap_ms if at_ms else max(gap_ms, saved_ms)
        if gap_ms > max(JUMP_MS, earlier_ms):
            with suppress(OSError):  # a node with a full disk must start too
                files.write_atomic(path, _START_GAP.pack(own_ms, gap_ms))
        self._start_gap_ms = max(gap_ms, earlier_ms)
        self._start = own_ms - self._start_gap_ms, self._monotonic
        with suppress(OSError, struct.error):
            at_ms, slowest_ms, ago_ms = _SLOW_CLOCK.unpack(files.read_bytes(f"{folder}/{SLOW_CLOCK_FILE}"))
            if min(at_ms, slowest_ms, ago_ms) >= 0 and max(at_ms, ago_ms) <= own_ms:  # or this clock was ahead
                self._learn_slowest(min(slowest_ms, at_ms) + own_ms - at_ms, ago_ms + own_ms - at_ms)

    def are_certain(self, newest_ms: int | None, retention_ms: float) -> bool:
        """Return whether the wall clock can be trusted for deleting the messages older than `retention_ms`.

        If even the newest message appeared expired at startup, the clock may be wrong, and the result is False for an
        hour. Without a call of `started`, the first `newest_ms` stands for that message's store time.
        """
        if self._start is None:
            if newest_ms is None:
                return True
            self._start = newest_ms, self._monotonic
        newest_ms, elapsed_s = self._start[0], self._monotonic - self._start[1]
        if elapsed_s >= DOUBT_SECONDS or newest_ms >= self._now_ms - elapsed_s * 1000 - retention_ms:
            return True
        if not self._has_warned:
            self._has_warned = True
            self._log.warning(
                "all messages are older than the retention: nothing is trimmed by age for an hour; check this "
                "host's wall clock",
                newest_ms=newest_ms,
            )
        return False
