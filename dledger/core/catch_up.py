"""Decides when a lagging peer should fetch whole segment files, and from which index normal replication resumes."""

from __future__ import annotations

from dledger.core.config import RaftConfig
from dledger.core.log import LogView


def bytes_behind(log: LogView, index: int, position_end: int) -> int | None:
    """Return the size of the log after entry `index`, or None if some of those entries have been trimmed.

    `position_end` is the log position just after the last entry.
    """
    if index >= log.last_index:
        return 0
    position = log.position_of(index + 1)
    return None if position is None else position_end - position


def first_to_send(log: LogView, commit_index: int, position_end: int, config: RaftConfig) -> int:
    """Return the index at which normal replication resumes for a follower that is far behind.

    The follower fetches all earlier entries as whole segment files, so those entries must lie in closed segments.
    Uncommitted entries are always replicated normally, because the leader may need this follower's acknowledgement to
    commit them.

    The index is chosen to leave the follower about `config.segments_behind_bytes / 2` behind. That is half the lag that
    can trigger a fetch, so the follower does not need a second fetch at once.
    """
    closed_end = position_end - position_end % config.segment_bytes
    wanted = min(closed_end, position_end - config.segments_behind_bytes // 2)
    low, high = log.first_index, commit_index + 1
    while low < high:
        middle = (low + high) // 2
        position = log.position_of(middle)
        if position is not None and position < wanted:
            low = middle + 1
        else:
            high = middle
    return low


def is_far_behind(log: LogView, index: int, commit_index: int, position_end: int, config: RaftConfig) -> bool:
    """Return whether a peer whose log ends at `index` is so far behind that it should fetch whole segment files.

    A fetch is expensive, because the peer must rewrite its log and rebuild its indexes. So a peer fetches segments only
    if it lacks more than `config.segments_behind_bytes` and more than half of the log.
    """
    behind = bytes_behind(log, index, position_end)
    if behind is None or behind <= config.segments_behind_bytes:
        return False
    kept = bytes_behind(log, log.first_index - 1, position_end)
    if kept is not None and behind <= kept // 2:
        return False
    return index + 1 < first_to_send(log, commit_index, position_end, config)
