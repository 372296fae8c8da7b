"""The replicated history of moves, with which an offset from before a move is translated to the offset of its copy.

Release 0.5.0 copied the last messages of a queue to its end, so that retention could delete the originals. No move is
proposed any more, but logs and consumers may still have its offsets. A move left one offset unused between the
originals and the copies, so any consumer's offset shows by itself whether it predates the move.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from broker.state.table import Operation, PendingTable

MOVES_KEPT: Final = 16
"""How many moves of one queue are remembered. A consumer with an older offset continues at the queue's start."""


class Move(NamedTuple):
    """The messages from offset `first` to just before `end` have copies from `end + 1` on."""

    first: int
    end: int
    dropped: Sequence[int]
    """The ascending offsets that were not copied."""


class QueueMoves(PendingTable[tuple[str, int], tuple[Move, ...]]):
    """Maps (topic, queue id) to the queue's latest moves, oldest first."""

    __slots__ = ()

    def has_any(self, topic: str, queue_ids: Iterable[int]) -> bool:
        """Return whether a queue has been moved. Its messages' times may then be older than their place in the log."""
        return any((topic, queue_id) in self.committed for queue_id in queue_ids)

    def translate(self, topic: str, queue_id: int, offset: int) -> int:
        """Return the offset at which a consumer continues that has come as far as `offset`."""
        for first, end, dropped in self.committed.get((topic, queue_id), ()):
            if first <= offset <= end:
                offset += end + 1 - first - bisect_left(dropped, offset)
        return offset

    def operations(self) -> dict[str, Operation]:
        """["queue_moved", topic, queue id, *move] records a `Move`. The offset table then translates its offsets."""
        return {
            "queue_moved": Operation(
                stage=self._stage,
                apply=lambda _term, topic, queue_id, *_move: self.apply((topic, queue_id)),
                discard=lambda topic, queue_id, *_move: self.discard((topic, queue_id)),
            ),
            "topic_del": Operation(apply_run=self._forget),
        }

    def _stage(self, topic: str, queue_id: int, *move: Any) -> None:
        earlier = self.get_pending((topic, queue_id)) or ()
        self.stage((topic, queue_id), (*earlier, Move(*move))[-MOVES_KEPT:])

    def _forget(self, _term: int, run: list[Any]) -> None:
        names = {name for name, _wall_ms in run}
        self.committed = {key: moves for key, moves in self.committed.items() if key[0] not in names}

    def snapshot(self) -> list[list[Any]]:
        return [[*key, list(map(list, moves))] for key, moves in self.committed.items()]

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        rows = snapshot or ()
        self.committed = {(topic, queue_id): tuple(Move(*move) for move in moves) for topic, queue_id, moves in rows}
        self._pending.clear()
