"""Remembers the decisions of producers that the log had no capacity for.

Such a decision is final, and a commit keeps its place: its topic accepts no other message until it is in the log.
A small operation, for which even a full disk has room, tells later leaders of it.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING

from broker.peer_versions import POSTPONED_DECISIONS_SINCE
from broker.service import BUSY, Failure
from broker.steps import PART_ROWS
from broker.transactions.backlog import in_turn

if TYPE_CHECKING:
    from broker.state.machine import BrokerState


class PostponedDecisions:
    """Holds, on the leader, at most one decision for each open transaction, oldest first."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self.topics: dict[int, str | None] = {}
        """By transaction id, the topic of a commit, or None for a rollback."""
        self._by_topic: OrderedDict[str | None, dict[int, None]] = OrderedDict()
        """The reverse of `topics`. The topic that has waited longest for its turn comes first."""
        self._unlogged: dict[int, None] = {}
        self._is_logging = False
        state.on_role.append(self._role_changed)
        state.on_leading.append(self._take_over)

    def add(self, transaction: int, topic: str | None, reason: Failure) -> None:
        """Postpone a transaction's decision, unless it has one. Sends to `topic` then fail with `reason`."""
        if transaction not in self.topics:
            self.topics[transaction], self._unlogged[transaction] = topic, None
            self._by_topic.setdefault(topic, {})[transaction] = None
            if topic is not None:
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
        if transaction not in self.topics:
            return
        del self._by_topic[topic := self.topics.pop(transaction)][transaction]
        if not self._by_topic[topic]:
            del self._by_topic[topic]
            if topic is not None:
                del self._state.awaiting_commits[topic]

    async def in_order(self, users_of: Callable[[str], str]) -> Iterator[int]:
        """Return the rollbacks, which need no space, and then the commits. Those take turns as check-backs do."""
        by_users: defaultdict[str, list[Iterator[int]]] = defaultdict(list)
        pacer = self._state.steps.pacer(PART_ROWS)
        for topic in list(self._by_topic):
            await pacer.add()
            if topic is not None:
                by_users[users_of(topic)].append(self._take(topic))
        return chain(self._take(None), in_turn(map(in_turn, by_users.values())))

    def _take(self, topic: str | None) -> Iterator[int]:
        for transaction in list(self._by_topic.get(topic, ())):
            if topic in self._by_topic:
                self._by_topic.move_to_end(topic)
            yield transaction

    def _take_over(self) -> None:
        for transaction, topic in self._state.transactions.postponed.items():
            self.add(transaction, topic, BUSY)
        self._unlogged.clear()

    def _role_changed(self, *_role: object) -> None:
        if not self._state.ready:
            for table in (self.topics, self._by_topic, self._unlogged, self._state.awaiting_commits):
                table.clear()
