"""The virtual clock, event queue and event trace of a simulation of the Raft core."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

from dledger.core.raft import Raft

STEPS_MAX = 2_000_000


class PropertyBroken(AssertionError):
    """An invariant of the Raft group is violated. The message says which."""


class Timeline:
    """Runs scheduled actions in order of virtual time, and keeps a trace of the simulation's events."""

    def __init__(self, *, keep_trace: bool = False) -> None:
        self.now = 0.0
        self.steps = 0
        """The number of events that the Raft cores have handled."""
        self.counts: Counter[str] = Counter()
        self.states_reached: Counter[str] = Counter()
        self.faults_applied: Counter[str] = Counter()
        self.trace: list[str] | None = [] if keep_trace else None
        self._hash = hashlib.blake2b(digest_size=16)
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._scheduled = 0

    def at(self, when: float, action: Callable[..., None], *details: Any) -> None:
        """Run `action(*details)` at virtual time `when`."""
        self._scheduled += 1
        heappush(self._heap, (when, self._scheduled, action, details))

    def run_until(self, end: float, is_done: Callable[[], bool] | None = None) -> bool:
        """Run the scheduled actions up to time `end`. Stop early and return True if `is_done()` becomes true."""
        heap = self._heap
        while heap and heap[0][0] <= end:
            when, _, action, details = heappop(heap)
            self.now = when
            action(*details)
            if self.steps > STEPS_MAX:
                raise PropertyBroken(f"no end of work: {self.steps} steps in {self.now:.3f} simulated seconds")
            if is_done is not None and is_done():
                return True
        self.now = end
        return is_done is not None and is_done()

    def note(self, name: str, text: str) -> None:
        """Add a line to the run's trace, and update the hash that is used to check that reruns are identical."""
        self._hash.update(f"{self.now!r} {name} {text}\n".encode())
        if self.trace is not None:
            self.trace.append(f"{self.now:9.4f}  {name:<4}{text}")

    def note_turn(self, name: str, raft: Raft) -> None:
        """Add a node's Raft state to the hash that is used to check that reruns are identical.

        Called after each iteration of the node's event loop.
        """
        self._hash.update(
            b"%r %s %d %d %d %d %d"
            % (
                self.now,
                name.encode(),
                raft.role,
                raft.term,
                raft.log.last_crc,
                raft.commit_index,
                raft.log.durable_index,
            )
        )

    def reached(self, state: str) -> None:
        """Count an occurrence of a rare situation that `chaos.sim.core.coverage` lists."""
        self.states_reached[state] += 1

    @property
    def trace_hash(self) -> str:
        return self._hash.hexdigest()
