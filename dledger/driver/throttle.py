"""Throttles producers while a live follower is falling far behind.

Two of three replicas are enough to commit, so under heavy load the third could lag by gigabytes. If the leader then
died, the group could commit nothing until that replica had caught up. The leader slows producers down by delaying its
responses to them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dledger.core.catch_up import bytes_behind
from dledger.core.progress import Progress
from dledger.core.raft_log import RaftLog
from dledger.core.transitions import PeerState

BEHIND_BYTES_MAX: Final = 32 * 1024 * 1024
SILENT_SECONDS_MAX: Final = 1.0
"""If a lagging follower has not replied for this long, it may be down, so the leader does not throttle producers for
it.

The value must exceed 0.8 s. A busy disk can keep a live follower from replying for that long, and the follower falls
100 MB behind meanwhile.
"""
STALLED_SECONDS_MAX: Final = 0.5
"""If a lagging follower replies but writes nothing for this long, the leader does not throttle producers for it. The
follower's disk is full or stalled, so throttling would not help."""
PATIENCE_SECONDS: Final = 10.0
"""If a follower is still lagging after this long, the leader stops throttling producers for it. The follower must catch
up before it can cause throttling again."""
HELD_SECONDS_MAX: Final = 1.0
"""The longest time for which throttling delays a response to a producer. The value must stay below `orphan_after_ms`
(2.5 s by default), after which a send fails with "outcome unknown"."""
FREE_SECONDS: Final = 0.25
"""After responses have been delayed for `HELD_SECONDS_MAX`, throttling is switched off for this long."""


class Throttle:
    """Decides whether the leader should delay its responses to producers so that a lagging follower can catch up.
    Create a new instance for each term as leader."""

    def __init__(self) -> None:
        self._near_at: dict[str, float] = {}
        """For each connected follower, the last time at which its lag was too small to cause throttling."""
        self._grown: dict[str, tuple[int, float]] = {}
        """For each follower, (index of the last entry that it has written, time at which that index last changed)."""
        self._held_since: float | None = None
        self._free_until = 0.0

    def must_wait(self, now: float, followers: Iterable[Progress], log: RaftLog) -> bool:
        """Return whether the leader should delay its responses to producers, because a live follower is too far
        behind."""
        is_late = False
        for progress in followers:
            peer = progress.peer
            if not progress.is_connected:
                self._near_at.pop(peer, None)
                continue
            if progress.written != self._grown.get(peer, (-1, 0.0))[0]:
                self._grown[peer] = progress.written, now
            behind = bytes_behind(log.view, progress.written, log.position_end)
            if behind is not None and behind <= BEHIND_BYTES_MAX:
                self._near_at[peer] = now
            elif (
                progress.state is PeerState.REPLICATE
                and now - progress.last_reply_at < SILENT_SECONDS_MAX
                and progress.last_reply_at - self._grown[peer][1] < STALLED_SECONDS_MAX
                and now - self._near_at.get(peer, -PATIENCE_SECONDS) < PATIENCE_SECONDS
            ):
                is_late = True
        if not is_late or now < self._free_until:
            self._held_since = None
            return False
        if self._held_since is None:
            self._held_since = now
        if now - self._held_since < HELD_SECONDS_MAX:
            return True
        self._held_since, self._free_until = None, now + FREE_SECONDS
        return False
