"""Keeps retention from deleting the leader's log while a lagging peer catches up by fetching whole segments.

After installing the segments, the peer needs the entries that follow them. If retention had deleted those meanwhile,
the peer would have to fetch the whole log again, and under load it would never catch up.
"""

from __future__ import annotations

from dledger.core.progress import Progress
from dledger.core.raft import Raft
from dledger.recovery.fetch import LEASE_SECONDS
from dledger.store.log_store import LogStore
from quorate.runtime.logs import Logger


class CatchUpLease:
    """Tracks the lagging peers that are downloading segments, so that the leader keeps the entries that they will need
    afterwards. Tracking ends when a peer has caught up or has been silent for too long."""

    def __init__(self, core: Raft, store: LogStore, log: Logger) -> None:
        self._core = core
        self._store = store
        self._log = log
        self._announced: set[str] = set()
        self.short_until: dict[str, float] = {}
        """Until when each peer that has reported a lack of space counts as full."""

    def _holders(self, now: float) -> dict[str, Progress]:
        return {
            peer: progress
            for peer, progress in self._core.progress.items()
            if progress.offered_at is not None and now - progress.last_reply_at < LEASE_SECONDS
        }

    def position(self, now: float) -> int | None:
        """Return the first log position that is still needed by a peer that is fetching whole segments, or None. Raises
        LogDamaged.

        Peers with a full disk are ignored. They cannot catch up until retention frees space, so they must not block
        retention.
        """
        holders = (each for peer, each in self._holders(now).items() if now >= self.short_until.get(peer, now))
        ends = [max(each.written, each.segments_until - 1) for each in holders if each.disk_ok]
        return self._store.end_of(min(ends)) if ends else None

    def announce(self, now: float) -> None:
        """Log which peers have started or finished catching up since the last call."""
        peers, progress = set(self._holders(now)), self._core.progress
        for peer in sorted(peers - self._announced):
            self._log.warning("a peer is far behind; the log may exceed its retention until it catches up", peer=peer)
        for peer in sorted(self._announced - peers):
            if peer in progress and progress[peer].offered_at is None:
                self._log.info("the peer has caught up", peer=peer)
        self._announced = peers
