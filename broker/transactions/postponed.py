"""Remembers, on the leader, the decisions of producers that the log had no capacity for.

Such a decision is final, and a commit keeps its place: its topic accepts no other message until it is in the log.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from broker.service import Failure
    from broker.state.machine import BrokerState


class PostponedDecisions:
    """Holds at most one decision for each open transaction, oldest first."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self.topics: dict[int, str | None] = {}
        """By transaction id, the topic of a commit, or None for a rollback."""
        self._commits: Counter[str] = Counter()
        state.on_role.append(self._clear)

    def add(self, transaction: int, topic: str | None, reason: Failure) -> None:
        """Postpone a transaction's decision, unless it has one. Sends to `topic` then fail with `reason`."""
        if transaction not in self.topics:
            self.topics[transaction] = topic
            if topic is not None:
                self._commits[topic] += 1
                self._state.topics.invalidate(topic)
        if (waiting := self.topics[transaction]) is not None:
            self._state.awaiting_commits[waiting] = reason

    def discard(self, transaction: int) -> None:
        if (topic := self.topics.pop(transaction, None)) is not None:
            self._commits[topic] -= 1
            if not self._commits[topic]:
                del self._commits[topic], self._state.awaiting_commits[topic]

    def _clear(self, *_role: object) -> None:
        for table in (self.topics, self._commits, self._state.awaiting_commits):
            table.clear()
