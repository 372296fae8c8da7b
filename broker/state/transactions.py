"""The replicated table of open transactions.

A half message is an ordinary record in queue 0 of RMQ_SYS_TRANS_HALF_TOPIC, and its queue offset is the transaction's
id. One log entry both closes the transaction and stores the committed message, so a commit is atomic and happens once.

Beginning a transaction does not change the table. Instead, the table keeps a boundary id (`frontier`), and all ids at
or above it count as open. Open transactions below the boundary are listed individually.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, dropwhile, filterfalse, groupby, islice, repeat, takewhile
from typing import Any, Final

from broker.state.table import LazyRows, Operation, Partitions

RESUMED_MAX: Final = 10_000
"""Number of transactions remembered as reopened by an administrator, so that none is reopened twice."""
ENDS_MAX: Final = 4_096
"""Number of recent transaction outcomes that are remembered, to respond to a repeated commit or rollback."""
PARTITION_IDS: Final = 8_192
"""Number of consecutive transaction ids whose check-back counts are kept in one dict."""


class CheckCounts(Mapping[int, int]):
    """Check-back counts by ascending transaction id. Copying or resizing one dict of all would stall the node."""

    __slots__ = ("_length", "_parts")

    def __init__(self) -> None:
        self._parts: Partitions[int, int, int] = Partitions()
        self._length = 0

    def __getitem__(self, transaction: int) -> int:
        return self._parts[transaction // PARTITION_IDS][transaction]

    def __contains__(self, transaction: Any) -> bool:
        return transaction in self._parts.get(transaction // PARTITION_IDS, ())

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._parts.values())

    def __len__(self) -> int:
        return self._length

    @property
    def newest(self) -> int:
        """The highest id, or -1."""
        return next(chain.from_iterable(map(reversed, reversed(self._parts.values()))), -1)

    def put(self, rows: Iterable[tuple[int, int]]) -> None:
        """Set counts. A new id must be above all present ones."""
        for name, run in groupby(rows, lambda row: row[0] // PARTITION_IDS):
            part = self._parts.writable(name)
            self._length -= len(part)
            part.update(run)
            self._length += len(part)

    def discard(self, transaction: int) -> None:
        if transaction in self:
            self._parts.remove(transaction // PARTITION_IDS, transaction)
            self._length -= 1

    def share(self) -> Collection[Mapping[int, int]]:
        """Return the present counts in ascending parts, which later changes do not affect."""
        return self._parts.share().values()


class TransactionTable:
    """Tracks which transactions are open, their check-back counts, and their uncommitted decisions."""

    __slots__ = (
        "_resuming",
        "_settling",
        "checks",
        "ends",
        "frontier",
        "moved",
        "postponed",
        "resumed",
        "rounds",
    )

    def __init__(self) -> None:
        self.frontier = 0
        """Every transaction with this id or a higher one is open and has had no check-back."""
        self.checks = CheckCounts()
        """The check-back count of each open transaction with an id below `frontier`, in ascending order of ids."""
        self.postponed: dict[int, str | None] = {}
        """The decisions that wait for room in the log, oldest first: a commit's topic, or None for a rollback."""
        self.moved: dict[int, int] = {}
        """Maps a transaction id to the queue offset of its half message's newest copy.

        Releases up to 0.5.0 copied half messages to the end of the log, so that retention could delete the old segment.
        """
        self._settling: set[int] = set()
        self.ends: dict[int, bool] = {}
        """The outcomes of the most recently ended transactions, as {transaction id: whether it was committed}."""
        self.resumed: dict[int, None] = {}
        """The transactions that an administrator reopened after the broker had given up on them.

        Each is identified by the queue offset of its half message in TRANS_CHECK_MAX_TIME_TOPIC.
        """
        self._resuming: set[int] = set()
        self.rounds = 0
        """Number of log entries that recorded check-backs, among those applied since this node started."""

    # ------------------------------------------------------------------------------------------------------ reading

    def is_open(self, transaction: int) -> bool:
        """Return whether the transaction is still unresolved.

        The caller must check that the id exists, because an id that has not been assigned yet also counts as open.
        """
        return transaction >= self.frontier or transaction in self.checks

    def is_settling(self, transaction: int) -> bool:
        """Return whether a log entry that resolves the transaction is still being replicated."""
        return transaction in self._settling

    def undecided(self, transactions: Iterable[int]) -> set[int]:
        """Return those of `transactions` that are open and have no decision in the log, not even an uncommitted one."""
        return set(filter(self.is_open, transactions)) - self._settling

    def times_checked(self, transaction: int) -> int:
        return self.checks.get(transaction, 0)

    def copy_of(self, transaction: int) -> int:
        """Return the offset of a transaction's message in the half-message queue.

        The message may have been copied to the end of the log so that retention would not delete it. The result is then
        the offset of the newest copy.
        """
        return self.moved.get(transaction, transaction)

    def transaction_of(self, copy: int) -> int:
        """Return the id of the transaction whose message is at offset `copy` in the half-message queue.

        A transaction's id is its message's original offset, so the id equals `copy` unless the message was moved.
        """
        return next((transaction for transaction, newest in self.moved.items() if newest == copy), copy)

    def is_resumed(self, given_up: int) -> bool:
        """Return whether a transaction that the broker gave up on has been reopened, even if that is not committed yet.

        `given_up` is the queue offset of its half message in TRANS_CHECK_MAX_TIME_TOPIC.
        """
        return given_up in self.resumed or given_up in self._resuming

    def open_before(self, end: int) -> Iterator[int]:
        """Yield the id of each open transaction, oldest first, stopping before the id `end`.

        Do not change the table while iterating.
        """
        for transaction in self.checks:
            if transaction >= end:
                return
            yield transaction
        yield from range(self.frontier, end)

    def open_between(self, start: int, end: int) -> Iterator[int]:
        """Return the ids from `start` on that `open_before` yields now. The table may change meanwhile."""
        parts = [part for part in self.checks.share() if next(iter(part)) + PARTITION_IDS > start]
        listed = takewhile(end.__gt__, dropwhile(start.__gt__, chain.from_iterable(parts)))
        return chain(listed, range(max(start, self.frontier), end))

    def open_after(self, transaction: int, end: int, limit: int) -> list[int]:
        """Return the ids of the oldest `limit` open transactions that lie between the ids `transaction` and `end`."""
        tracked = (each for each in self.checks if each > transaction)
        return list(islice(chain(tracked, range(max(self.frontier, transaction + 1), end)), limit))

    def count_open(self, end: int) -> int:
        """Return the number of open transactions, given the end offset of the half-message queue."""
        return len(self.checks) + max(0, end - self.frontier)

    def oldest_copy(self) -> int:
        """Return the lowest offset in the half-message queue that an open transaction still needs."""
        first = next((transaction for transaction in self.checks if transaction not in self.moved), self.frontier)
        return min(first, min(self.moved.values(), default=first))

    # --------------------------------------------------------------------------------------------------- operations

    def check_invariants(self) -> None:
        assert self.checks.newest < self.frontier, "only ids below the frontier are tracked"
        assert len(self.moved) <= len(self.checks), "only an open transaction has a copy"

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of this table's log operations.

        - ["half_settled", transaction ids, ids of those that committed] closes transactions.
        - ["half_checked", [[transaction id, count], ...]] records check-back counts.
        - ["half_postponed", [[transaction id, topic or None], ...]] records decisions for later leaders.
        - ["half_moved", [[transaction id, new queue offset], ...]] records that half messages were copied.
        - ["half_resumed", offset in TRANS_CHECK_MAX_TIME_TOPIC] records that an abandoned transaction was reopened.
        """
        return {
            "half_settled": Operation(
                stage=lambda transactions, _committed: self._settling.update(transactions),
                apply=self._apply_settled,
                discard=lambda transactions, _committed: self._settling.difference_update(transactions),
            ),
            "half_checked": Operation(apply=self._apply_checked),
            "half_postponed": Operation(apply=self._apply_postponed),
            "half_moved": Operation(apply=self._apply_moved),
            "half_resumed": Operation(
                stage=self._resuming.add, apply=self._apply_resumed, discard=self._resuming.discard
            ),
        }

    def _apply_settled(self, _term: int, transactions: Iterable[int], committed: Iterable[int]) -> None:
        self._settling.difference_update(transactions)
        settled = set(transactions)
        for transaction in filter(self.frontier.__gt__, settled):
            self.checks.discard(transaction)
        for tracked in (self.moved, self.postponed):
            for transaction in tracked.keys() & settled:
                del tracked[transaction]
        passed = range(self.frontier, max(settled, default=-1) + 1)
        self.checks.put(zip(filterfalse(settled.__contains__, passed), repeat(0)))
        self.frontier += len(passed)
        self.ends.update(dict.fromkeys(transactions, False))
        self.ends.update(dict.fromkeys(committed, True))
        for oldest in list(islice(self.ends, max(0, len(self.ends) - ENDS_MAX))):
            del self.ends[oldest]

    def _settle(self, transaction: int) -> None:
        self._track(transaction)
        self.checks.discard(transaction)
        self.moved.pop(transaction, None)

    def _track(self, transaction: int) -> None:
        """Give a check-back count of 0 to each id up to and including `transaction` that is not tracked yet."""
        if transaction >= self.frontier:
            self.checks.put(zip(range(self.frontier, transaction + 1), repeat(0)))
            self.frontier = transaction + 1

    def _apply_checked(self, _term: int, rows: Sequence[tuple[int, int]]) -> None:
        self.rounds += any(times for _transaction, times in rows)
        self._track(max((transaction for transaction, _times in rows), default=-1))
        self.checks.put((transaction, times) for transaction, times in rows if transaction in self.checks)

    def _apply_postponed(self, _term: int, rows: Iterable[tuple[int, str | None]]) -> None:
        for transaction, topic in rows:
            if self.is_open(transaction):
                self.postponed.setdefault(transaction, topic)

    def _apply_moved(self, _term: int, rows: Iterable[tuple[int, int]]) -> None:
        for transaction, copy in rows:
            self._settle(copy)  # a copy is not a transaction of its own
            if transaction in self.checks:
                self.moved[transaction] = copy

    def _apply_resumed(self, _term: int, given_up: int) -> None:
        self._resuming.discard(given_up)
        self.resumed[given_up] = None
        if len(self.resumed) > RESUMED_MAX:
            del self.resumed[next(iter(self.resumed))]

    # -------------------------------------------------------------------------------------------------- checkpoints

    def snapshot(self) -> dict[str, Any]:
        parts, count = self.checks.share(), len(self.checks)
        return {
            "frontier": self.frontier,
            "open": LazyRows(count, chain.from_iterable(parts), are_small=True),
            "checks": LazyRows(count, chain.from_iterable(part.values() for part in parts), are_small=True),
            "moved": [[transaction, copy] for transaction, copy in self.moved.items()],
            "ends": list(self.ends),
            "committed": [transaction for transaction, is_committed in self.ends.items() if is_committed],
            "resumed": list(self.resumed),
            **({"postponed": LazyRows.of(self.postponed, lambda *row: list(row))} if self.postponed else {}),
        }

    def restore(self, snapshot: dict[str, Any] | None) -> None:
        self._settling.clear()
        self._resuming.clear()
        if snapshot is None:
            snapshot = TransactionTable().snapshot()
        self.frontier = snapshot["frontier"]
        self.checks = CheckCounts()
        self.checks.put(zip(snapshot["open"], snapshot["checks"], strict=True))
        self.moved = dict(snapshot["moved"])
        self.postponed = dict(iter(snapshot.get("postponed", ())))
        self.ends = dict.fromkeys(snapshot["ends"], False) | dict.fromkeys(snapshot["committed"], True)
        self.resumed = dict.fromkeys(snapshot["resumed"])
