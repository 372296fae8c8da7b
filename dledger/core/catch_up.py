"""When a peer is better served by whole segments than by entries, and how far segments take it."""

from __future__ import annotations

from dledger.core.config import RaftConfig
from dledger.core.log import LogView


def bytes_behind(log: LogView, index: int, position_end: int) -> int | None:
    """Bytes of the log after entry `index`; None if some of the entries after it are no longer retained."""
    if index >= log.last_index:
        return 0
    position = log.position_of(index + 1)
    return None if position is None else position_end - position


def first_to_send(log: LogView, commit_index: int, position_end: int, config: RaftConfig) -> int:
    """The first entry that the leader sends as an entry. The closed segments hold everything before it, and it is
    committed.

    Half of the allowed distance is left, so that the peer does not fall too far behind again at once. Segments hold
    only what is committed, and this peer may be the one that the group needs to commit anything new.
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
    """Whether a peer that ends at `index` should get segments. Only if they take it further, and if it lacks more than
    half of the log: with segments it writes all of the log again, and makes its indexes from all of it."""
    behind = bytes_behind(log, index, position_end)
    if behind is None or behind <= config.segments_behind_bytes:
        return False
    kept = bytes_behind(log, log.first_index - 1, position_end)
    if kept is not None and behind <= kept // 2:
        return False
    return index + 1 < first_to_send(log, commit_index, position_end, config)
