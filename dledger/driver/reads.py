"""Tracks linearizable reads until leadership is confirmed and the read index is applied.

Reads that arrive together go to the Raft core as one request, so one round of heartbeats confirms them all.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

Done = Callable[[str | None], None]
"""A completion callback. It is called once: with None on success, else with the reason for the failure."""

READS_WAITING_MAX = 10_000
SLICE_SECONDS = 0.01
"""How long one iteration runs the callbacks of confirmed reads. Heartbeats wait meanwhile."""


class Reads:
    """Holds the callbacks of pending linearizable reads. A read completes once a heartbeat round has confirmed
    leadership and the read index is applied."""

    __slots__ = ("_confirmed", "_monotonic", "_next_token", "_refused", "_waiting", "asked", "is_settled", "rounds")

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self.asked: list[Done] = []
        """The completion callbacks of the linearizable reads that wait for the next round of heartbeats to confirm
        leadership."""
        self.rounds: dict[int, list[Done]] = {}
        """The completion callbacks of the reads whose leadership check (a round of heartbeats) is in progress, keyed by
        the id of that round."""
        self.is_settled = False
        """Whether any read has been confirmed or rejected and still waits for `complete` to call its callback."""
        self._confirmed: deque[tuple[int, Done]] = deque()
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
        self._confirmed.extend((index, done) for done in self.rounds.pop(token))
        self.is_settled = True

    def refuse(self, token: int, reason: str) -> None:
        done = self.rounds.pop(token)
        self._waiting -= len(done)
        self._refused.append((reason, done))
        self.is_settled = True

    def refuse_confirmed(self, reason: str) -> None:
        """Reject the reads whose callbacks have not had their turn yet."""
        self._refused.append((reason, [done for _, done in self._confirmed]))
        self._waiting -= len(self._confirmed)
        self._confirmed.clear()

    def complete(self, applied_index: int) -> bool:
        """Run the callbacks of rejected reads, and of confirmed reads whose read index is at most `applied_index`.

        Return True if time has run out, so that another call must follow.
        """
        refused, self._refused = self._refused, []
        for reason, waiting in refused:
            for done in waiting:
                done(reason)
        confirmed, until = self._confirmed, self._monotonic() + SLICE_SECONDS
        while confirmed and confirmed[0][0] <= applied_index:
            if self._monotonic() > until:
                return True
            self._waiting -= 1
            confirmed.popleft()[1](None)
        self.is_settled = bool(confirmed or self._refused)  # a callback may have started another read
        return False

    def stop(self, reason: str) -> None:
        self.refuse_confirmed(reason)
        everything = [self.asked, *self.rounds.values()]
        self.asked, self.rounds, self._waiting = [], {}, 0
        self._refused.extend((reason, waiting) for waiting in everything if waiting)
        self.complete(0)
