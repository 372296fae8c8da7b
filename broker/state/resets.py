"""What an offset reset leaves to be done, which a new leader must know too. Each table has at most a row per offset."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain, count, islice
from typing import Any, Final

from broker.shares import ReaderShares
from broker.state.former_offsets import FORMER_MAX
from broker.state.pop_batches import BatchKey, QueueKey
from broker.state.pop_leases import Owner
from broker.state.table import Cleanup, LazyRows, Operation, QueueRows, deletions
from broker.steps import PART_ROWS

EPOCHS_MAX: Final = 1_000
_MARKS: Final = 2**20
"""The remainder of an id by this is the mark of its epoch, or 0 before the first."""


def _id_after(former: int, wall_ms: int, mark: int) -> int:
    """Return a higher id, of 63 bits. The time keeps it from recurring after a deletion or a restore."""
    return max(former // _MARKS + 1, wall_ms % 2**42) * _MARKS + mark % _MARKS


class _ByQueue:
    """Rows by (group, topic, queue id), which by default end with the queue's next pop at the latest."""

    def __init__(self) -> None:
        self.rows: QueueRows[Any] = QueueRows()

    def operations(self) -> dict[str, Operation]:
        return {
            "pop": Operation(apply=self._forget),
            "pop_ordered": Operation(apply=lambda term, *row: self._forget(term, [row])),
            **deletions(self._remove),
        }

    def _forget(self, _term: int, rows: Iterable[Sequence[Any]]) -> None:
        for group, topic, queue_id, *_rest in rows if self.rows else ():
            if (key := (group, topic, queue_id)) in self.rows:
                self._delete(key)

    def _delete(self, key: QueueKey) -> None:
        del self.rows[key]

    def _remove(self, part: int, names: Collection[str]) -> None:
        self.rows.remove(part, names)


class UnseenResets(_ByQueue):
    """The queues whose stored offset was reset, and whose consumers may still be at the former one."""

    def operations(self) -> dict[str, Operation]:
        """["resets_unseen", queues, time] follows a reset's "offsets", and ["resets_seen", queues] a redirect."""
        return super().operations() | {
            "resets_unseen": Operation(apply=lambda _term, queues, _wall_ms: self._add(queues)),
            "resets_seen": Operation(apply=self._forget),
            "offsets": Operation(apply=self._forget),
        }

    def _add(self, queues: list[list[Any]]) -> None:
        self.rows.update(dict.fromkeys(map(tuple, queues)))

    def snapshot(self) -> LazyRows:
        return self.rows.lazy(lambda key, _none: list(key))

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self.rows = QueueRows()
        self._add(snapshot or [])


class ResetIds(_ByQueue):
    """A growing id for each offset's latest reset. A consumer repeats it, which shows if its request is from before.

    Each leader also begins an *epoch*, which advances all ids but resets nothing. As in Kafka's KIP-320, a consumer
    with an earlier id has seen no message of that epoch. If its offset says otherwise, the log has lost its tail.
    A lost id may be higher than its successors if a clock was wrong, so an id names its epoch by a mark.
    """

    rows: QueueRows[int]

    def __init__(self) -> None:
        super().__init__()
        self.deleted: dict[str, int] = {}
        """The ids of the latest deletions of topics, oldest first. A deletion resets all offsets in its topic."""
        self.epochs: list[tuple[int, int]] = []
        """The id and the first log position of the latest epochs, oldest first."""

    @property
    def epoch(self) -> int:
        return self.epochs[-1][0] if self.epochs else 0

    def epochs_after(self, reset_id: int) -> list[tuple[int, int]] | None:
        """Return the epochs that have followed that of an id, or None if this log lacks it."""
        for place in reversed(range(len(self.epochs))):
            if self.epochs[place][0] % _MARKS == reset_id % _MARKS:
                return self.epochs[place + 1 :]
        return None if reset_id % _MARKS else self.epochs

    def end_position(self, reset_id: int, default: int = 0) -> int:
        """Return where the epoch of an id has ended: at 0 if it is lost, and at `default` if it goes on."""
        later = self.epochs_after(reset_id)
        return 0 if later is None else later[0][1] if later else default

    def latest(self, key: QueueKey) -> int:
        return max(self.last_reset(key), self.epoch)

    def last_reset(self, key: QueueKey) -> int:
        return self.rows.get(key) or self.deleted.get(key[1], 0)

    def operations(self) -> dict[str, Operation]:
        """["topic_reset", topic, time] precedes a "topic_del", and ["epoch", position, time] a leader's messages."""
        return deletions(self._remove) | {
            "resets_unseen": Operation(apply=self._advance, has_timestamp=True),
            "topic_reset": Operation(apply_run=self._advance_topics, has_timestamp=True),
            "epoch": Operation(apply=self._begin_epoch, has_timestamp=True),
        }

    def _begin_epoch(self, _term: int, position: int, wall_ms: int) -> None:
        newest = (max(rows.values()) for rows in self.rows.by_reader().values())
        former = max([self.epoch, *newest, *self.deleted.values()])
        used = {0, *(epoch % _MARKS for epoch, _position in self.epochs)}
        mark = next(each for each in count(wall_ms) if each % _MARKS not in used)
        self.epochs = [*self.epochs, (_id_after(former, wall_ms, mark), position)][-EPOCHS_MAX:]

    def _advance(self, _term: int, queues: list[list[Any]], wall_ms: int) -> None:
        self.rows.update({key: _id_after(self.latest(key), wall_ms, self.epoch) for key in map(tuple, queues)})

    def _advance_topics(self, _term: int, run: list[Any]) -> None:
        newest = {topic: 0 for topic, _wall_ms in run}
        for (_group, topic), rows in self.rows.by_reader().items():
            if topic in newest:
                newest[topic] = max(newest[topic], max(rows.values()))
        for topic, wall_ms in run:
            self.deleted[topic] = _id_after(
                max(self.epoch, self.deleted.pop(topic, 0), newest[topic]), wall_ms, self.epoch
            )
            if len(self.deleted) > FORMER_MAX:
                del self.deleted[next(iter(self.deleted))]

    def snapshot(self) -> LazyRows:
        own = self.rows.lazy(lambda key, reset_id: [*key, reset_id])
        others = [["", topic, age, reset_id] for age, (topic, reset_id) in enumerate(self.deleted.items())]
        others += [["", "", position, epoch] for epoch, position in self.epochs]
        return LazyRows(own.length + len(others), chain(own, others))

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        rows = sorted(snapshot or (), key=lambda row: 0 if row[0] else row[2])
        self.rows = QueueRows()
        self.rows.update(((row[0], row[1], row[2]), row[3]) for row in rows if row[0])
        self.deleted = {row[1]: row[3] for row in rows if not row[0] and row[1]}
        self.epochs = [(row[3], row[2]) for row in rows if not row[1]]


class InterruptedPops(_ByQueue):
    """The time and the owner of each ordered pop that a reset has discarded. The owner's call may still be running."""

    rows: QueueRows[tuple[int, Owner]]

    def __init__(self, shares: Callable[[], ReaderShares], cleanup: Cleanup) -> None:
        """Each row counts as one message in the `shares` of the ordered pops, which must be restored first."""
        super().__init__()
        self._shares, self._cleanup = shares, cleanup
        self.by_owner: dict[str, dict[QueueKey, None]] = {}
        """The queues by token. Those of a deleted topic or group stay for a few steps."""

    def of_owner(self, token: str) -> Iterator[tuple[BatchKey, Owner]]:
        """Yield an owner's pops. The table may change meanwhile."""
        for key in list(self.by_owner.get(token, ())):
            if (row := self.rows.get(key)) is not None and row[1].token == token:
                yield BatchKey(*key, 0, row[0]), row[1]

    def operations(self) -> dict[str, Operation]:
        """A row also ends when the invisible time of its pop is ended."""
        return super().operations() | {"pop_ordered_later": Operation(apply=self._end)}

    def add(self, key: QueueKey, pop_ms: int, owner: Owner) -> None:
        if key in self.rows:
            self._delete(key)
        self.rows[key] = pop_ms, owner
        self.by_owner.setdefault(owner.token, {})[key] = None
        self._shares().count_in(key[0], key[1], 1)

    def _delete(self, key: QueueKey) -> None:
        self._unindex(key, self.rows.pop(key)[1].token)
        self._shares().count_in(key[0], key[1], -1)

    def _unindex(self, key: QueueKey, token: str) -> None:
        if (row := self.rows.get(key)) is None or row[1].token != token:
            self.by_owner.get(token, {}).pop(key, None)
            if not self.by_owner.get(token):
                self.by_owner.pop(token, None)

    def _end(self, _term: int, group: str, topic: str, queue_id: int, pop_ms: int, *_change: int) -> None:
        if (key := (group, topic, queue_id)) in self.rows and self.rows[key][0] == pop_ms:
            self._delete(key)

    def _remove(self, part: int, names: Collection[str]) -> None:
        removed = self.rows.remove(part, names)
        for reader in removed:
            self._shares().remove(*reader)
        left = (((*reader, at), row[1].token) for reader, rows in removed.items() for at, row in rows.items())

        def unindex_some(_number: int) -> None:
            for key, token in islice(left, PART_ROWS):
                self._unindex(key, token)

        self._cleanup.for_each(range(math.ceil(sum(map(len, removed.values())) / PART_ROWS)), unindex_some)

    def snapshot(self) -> LazyRows:
        return self.rows.lazy(lambda key, row: [*key, row[0], *row[1]])

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self.rows, self.by_owner = QueueRows(), {}
        for row in snapshot or ():
            self.add((row[0], row[1], row[2]), row[3], Owner(*row[4:]))
