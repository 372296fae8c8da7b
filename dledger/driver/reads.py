"""Tracks linearizable reads until leadership is confirmed and the read index is applied.

Reads that arrive together go to the Raft core as one request, so one round of heartbeats confirms them all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

Done = Callable[[str | None], None]
"""A completion callback. It is called once: with None on success, else with the reason for the failure."""

READS_WAITING_MAX = 10_000


class Reads:
    """Holds the callbacks of pending linearizable reads. A read completes once a heartbeat round has confirmed
    leadership and the read index is applied."""

    __slots__ = ("_confirmed", "_next_token", "_refused", "_waiting", "asked", "is_settled", "rounds")

    def __init__(self) -> None:
        self.asked: list[Done] = []
        """The completion callbacks of the linearizable reads that wait for the next round of heartbeats to confirm
        leadership."""
        self.rounds: dict[int, list[Done]] = {}
        """The completion callbacks of the reads whose leadership check (a round of heartbeats) is in progress, keyed by
        the id of that round."""
        self.is_settled = False
        """Whether any read has been confirmed or rejected and still waits for `complete` to call its callback."""
        self._confirmed: deque[tuple[int, list[Done]]] = deque()
        self._refused: list[tuple[str, list[Done]]] = []
        self._waiting = 0
        self._next_token = 1

    def ask(self, done: Done) -> None:
        """Queue a linearizable read with its completion callback `done`.

        If too many reads are pending, the read is rejected: the next call of `complete` passes an error to `done`.
        """
        if self._waiting >= READS_WAITING_MAX:
            self._refused.append(("too many reads wait for a confirmation", [done]))
            self.is_settled = True
            return
        self._waiting += 1
        self.asked.append(done)

    def begin_round(self) -> int:
        """Put all queued linearizable reads into one batch, and return a token that identifies it. One round of
        heartbeats confirms leadership for the whole batch."""
        token = self._next_token
        self._next_token += 1
        self.rounds[token] = self.asked
        self.asked = []
        return token

    def confirm(self, token: int, index: int) -> None:
        """Record that a quorum has confirmed leadership for the group of reads identified by `token`. Those reads
        complete once entry `index` is applied."""
        self._confirmed.append((index, self.rounds.pop(token)))
        self.is_settled = True

    def refuse(self, token: int, reason: str) -> None:
        done = self.rounds.pop(token)
        self._waiting -= len(done)
        self._refused.append((reason, done))
        self.is_settled = True

    def complete(self, applied_index: int) -> None:
        """Run the callbacks of rejected reads, and of confirmed reads whose read index is at most `applied_index`."""
        refused, self._refused = self._refused, []
        for reason, waiting in refused:
            for done in waiting:
                done(reason)
        confirmed = self._confirmed
        while confirmed and confirmed[0][0] <= applied_index:
            waiting = confirmed.popleft()[1]
            self._waiting -= len(waiting)
            for done in waiting:
                done(None)
        self.is_settled = bool(confirmed or self._refused)  # a callback may have started another read

    def stop(self, reason: str) -> None:
        everything = [self.asked, *self.rounds.values(), *(waiting for _, waiting in self._confirmed)]
        self.asked, self.rounds, self._waiting = [], {}, 0
        self._confirmed.clear()
        self._refused.extend((reason, waiting) for waiting in everything if waiting)
        self.complete(0)
