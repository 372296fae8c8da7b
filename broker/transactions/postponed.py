"""Remembers the decisions of producers that the log had no capacity for.

Such a decision is final, and a commit keeps its place: its topic accepts no other message until it is in the log.
A small operation, for which even a full disk has room, tells later leaders of it.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING

from broker.peer_versions import POSTPONED_DECISIONS_SINCE
from broker.service import BUSY, Failure
from broker.steps import PART_ROWS

if TYPE_CHECKING:
    from broker.state.machine import BrokerState


class PostponedDecisions:
    """Holds, on the leader, at most one decision for each open transaction, oldest first."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self.topics: dict[int, str | None] = {}
        """By transaction id, the topic of a commit, or None for a rollback."""
        self._commits: Counter[str] = Counter()
        self._unlogged: dict[int, None] = {}
        self._is_logging = False
        state.on_role.append(self._role_changed)
        state.on_leading.append(self._take_over)

    def add(self, transaction: int, topic: str | None, reason: Failure) -> None:
        """Postpone a transaction's decision, unless it has one. Sends to `topic` then fail with `reason`."""
        if transaction not in self.topics:
            self.topics[transaction], self._unlogged[transaction] = topic, None
            if topic is not None:
                self._commits[topic] += 1
                self._state.topics.invalidate(topic)
        if (waiting := self.topics[transaction]) is not None:
            self._state.awaiting_commits[waiting] = reason

    def log(self) -> None:
        """Tell later leaders of the new decisions. Call this again later, in case the log has rejected them."""
        if self._is_logging or not self._unlogged or self._state.raft.older_members(POSTPONED_DECISIONS_SINCE):
            return
        rows = [(each, self.topics[each]) for each in islice(self._unlogged, PART_ROWS)]

        def logged(failure: Failure | None) -> None:
            self._is_logging = False
            if failure is None:
                for transaction, _topic in rows:
                    self._unlogged.pop(transaction, None)
                self.log()

        self._is_logging = True
        self._state.proposer.propose_op(("half_postponed", rows), logged)

    def discard(self, transaction: int) -> None:
        self._unlogged.pop(transaction, None)
        if (topic := self.topics.pop(transaction, None)) is not None:
            self._commits[topic] -= 1
            if not self._commits[topic]:
                del self._commits[topic], self._state.awaiting_commits[topic]

    def _take_over(self) -> None:
        for transaction, topic in self._state.transactions.postponed.items():
            self.add(transaction, topic, BUSY)
        self._unlogged.clear()

    def _role_changed(self, *_role: object) -> None:
        if not self._state.ready:
            for table in (self.topics, self._commits, self._unlogged, self._state.awaiting_commits):
                table.clear()
