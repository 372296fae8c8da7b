"""Decides whether one backup's log continues another's, even if compaction has left them no segment in common.

A Raft group's UUID cannot tell, because a cluster that is formatted again or restored may derive the same one.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec


class History(msgspec.Struct, frozen=True):
    """What a node has reported of its log's past. Releases up to 0.6.0 report nothing."""

    epochs: Sequence[tuple[int, int]] = ()
    """The id and the first position of each leader's epoch, oldest first. The first leader has none."""
    stamps: Sequence[str] = ()
    """Logs that share one of these have the same origin."""

    def continues(self, older: History, end: int) -> bool:
        """Return whether this log is known to begin with the log `older`, which ends at the position `end`."""
        if older.epochs:
            if older.epochs[-1] not in self.epochs:
                return False
            later = self.epochs[self.epochs.index(older.epochs[-1]) + 1 :]
        elif set(older.stamps) & set(self.stamps):
            later = self.epochs
        else:
            return False
        return not later or later[0][1] >= end  # a restored log begins an epoch where its backup ended
