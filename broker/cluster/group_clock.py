"""The group clock: the time that a Raft group's nodes share to decide when timer messages are due.

The clock starts at the first leader's wall time, and then advances with the current leader's monotonic clock. The
leader broadcasts the time every second. So the next leader continues from the same time, even if its wall clock
differs.

A new leader that has just restarted gets the time from its followers. If no node knows the time, the leader computes it
from its wall clock and the difference between the two clocks that the log last recorded.

Network latency makes each received time slightly old, and this error would add up over many elections. So a node
ignores a received time that is only slightly behind its own group clock or wall clock, and uses that clock instead.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

from broker.peer_messages import TIME

if TYPE_CHECKING:
    from collections.abc import Callable

    from quorate.runtime.env import Clock

BROADCAST_S: Final = 1.0
BROADCAST_ON_SEND_S: Final = 0.02
"""Interval at which the leader broadcasts the shared time while producers are sending timer messages.

It is shorter than the usual interval, so that the next leader's clock agrees with the one that set their due times.
"""
_VERSION: Final = 1
_MESSAGE: Final = struct.Struct("<BBQQ")
"""Layout of the message that synchronizes the Raft group's clock: kind, version, Raft term, time in milliseconds."""
GUESS_S: Final = 1.0
"""For how many seconds a new leader lets a follower correct the Raft group's shared clock.

This applies only if the leader did not know the shared time, and had to start from its own wall clock.
"""
BEHIND_MS: Final = 20
"""A follower distrusts a time from the leader that is at least this far behind the follower's own estimate.

The message may have been delayed in the network, or the leader's process may have been suspended.
"""
BEHIND_MAX: Final = 3
"""A follower sets its clock back only after this many consecutive broadcasts from the leader were behind it."""


def is_time(payload: bytes | memoryview) -> bool:
    """Return whether `payload` from another node is a clock synchronization message in a supported version."""
    return len(payload) == _MESSAGE.size and payload[1] == _VERSION


class GroupClock:
    """One node's view of the Raft group's clock, in milliseconds since the Unix epoch."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ahead_ms: float | None = None
        """The Raft group's shared time minus this node's monotonic time, or None while the shared time is unknown."""
        self._term = 0
        """The Raft term of the leader from which this node has the shared time, or 0 if there was none yet."""
        self._guess_until_s = 0.0
        """Monotonic time until which this leader accepts a follower's correction of the shared time.

        It is set only when the leader had to guess the shared time from its own wall clock.
        """
        self.corrections = 0
        """How often a follower has set this clock. Nothing else can set it back while this node leads."""
        self._behind: list[float] = []
        """Candidate values for `_ahead_ms`, one for each consecutive leader broadcast that was behind this node's
        clock.

        If this node sets its clock back, it uses the last value. Earlier ones may be outdated, because the leader may
        have been suspended or the clocks may have drifted since.
        """

    @property
    def is_known(self) -> bool:
        """Whether this node knows the Raft group's shared time, from a leader or from having been the leader."""
        return self._ahead_ms is not None

    def now_ms(self) -> int:
        """Return the Raft group's shared time. Until this node knows the shared time, return its own wall time."""
        if self._ahead_ms is None:
            return self._clock.wall_ms()
        return int(self._clock.monotonic() * 1000 + self._ahead_ms)

    def lead(self, term: int, passed_ms: Callable[[], int], lag_ms: int = 0) -> None:
        """Take over the Raft group's shared clock, because this node has become the leader of `term`.

        If this node does not know the shared time, it estimates that time as its wall time minus `lag_ms`. The estimate
        is never earlier than `passed_ms()`, a time that the shared clock is known to have reached.

        If this node's time was ahead of the previous leader's, it is set back to match, so that timer messages are not
        delivered early.
        """
        if term <= self._term:
            return
        if self._ahead_ms is None:
            now_s = self._clock.monotonic()
            self._ahead_ms = max(self._clock.wall_ms() - lag_ms, passed_ms()) - now_s * 1000
            self._guess_until_s = now_s + GUESS_S
        elif self._behind:
            self._ahead_ms = self._behind[-1]
        self._behind = []
        self._term = term

    def encode(self) -> bytes:
        """Return a message that tells another node the Raft group's shared time."""
        return _MESSAGE.pack(TIME, _VERSION, self._term, self.now_ms())

    def from_leader(self, payload: bytes | memoryview) -> None:
        """Update the clock from a leader's time message. Messages from earlier terms are ignored."""
        _kind, _version, term, sent_ms = _MESSAGE.unpack(payload)
        if term < self._term:
            return
        received_ms = sent_ms - self._clock.monotonic() * 1000
        if term == self._term and self._ahead_ms is not None and self._ahead_ms - received_ms >= BEHIND_MS:
            self._behind.append(received_ms)
            if len(self._behind) < BEHIND_MAX:
                return
        self._behind = []
        self._term, self._ahead_ms = term, self._without_latency(received_ms, self._ahead_ms)

    def _without_latency(self, received_ms: float, known_ms: float | None) -> float:
        """Correct `received_ms`, a time from another node, for network latency.

        Return the latest of `received_ms`, this node's previous estimate `known_ms` and its wall time. A value that is
        20 ms or more ahead of `received_ms` is ignored. All times are offsets from this node's monotonic clock.
        """
        wall_ms = self._clock.wall_ms() - self._clock.monotonic() * 1000
        return max(ms for ms in (received_ms, known_ms, wall_ms) if ms is not None and ms - received_ms < BEHIND_MS)

    def from_follower(self, payload: bytes | memoryview) -> None:
        """On a new leader, adopt the Raft group's shared time from a follower's message.

        Does nothing unless the leader lacks that time, or has just guessed it from its wall clock.
        """
        now_s = self._clock.monotonic()
        if self._ahead_ms is None or now_s < self._guess_until_s:
            _kind, _version, _term, sent_ms = _MESSAGE.unpack(payload)
            self._ahead_ms = self._without_latency(sent_ms - now_s * 1000, None)
            self.corrections += 1
            self._guess_until_s = 0.0
