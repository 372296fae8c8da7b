"""The replicated table that keeps retries and dead letters whose held topic may be in another Raft group.

Stock clients send those to any Raft group. While a consumer group has a *claim* on a topic, they are held, whatever
happens to the group or to the topic here. Any doubt makes a claim, and only a complete poll that began later ends it,
by showing that no Raft group holds the topic (`broker.cluster.subscriptions`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from broker.state.table import Operation, PendingTable

CLAIMS_PER_GROUP: Final = 64
ANY_TOPIC: Final = "*"
"""Stands for the claims beyond that number. It lasts while any topic is held."""
CLAIMS_MAX, CLAIMS_SPARED = 100_000, 4
"""While all groups have more claims than the first, a group's claims beyond the second are `ANY_TOPIC` too."""
CLAIM_BYTES: Final = 250


class Claims(PendingTable[str, dict[str, int]]):
    """Maps each consumer group to the topics that it claims. A row needs the group, or one of the group's topics.

    With each topic comes its fence at the start of the claim. The retries before that were cancelled, and stay so.
    """

    def __init__(self) -> None:
        super().__init__()
        self.count = 0
        """The committed claims of all groups."""
        self.renewed: set[str] = set()
        """The groups that have claimed a topic since the current poll began, which therefore ends none of theirs."""
        self.on_changed: list[Callable[[str], None]] = []

    def covers(self, group: str, topic: str) -> bool:
        topics = self.get_pending(group) or ()
        return topic in topics or ANY_TOPIC in topics

    def spares(self, group: str, topic: str, position: int) -> bool:
        """Return whether a claim keeps the group's retry at a log position from a deletion of its topic."""
        return self.covers(group, topic) and position >= (self.get_pending(group) or {}).get(topic, 0)

    def claim(self, group: str, topics: Mapping[str, int]) -> list[tuple[Any, ...]]:
        """Renew a group's claims, and return the operations that add `topics`, each given with its fence."""
        if topics:
            self.renewed.add(group)
        new = [(topic, fence) for topic, fence in topics.items() if not self.covers(group, topic)]
        if new and self.count > CLAIMS_MAX and len(new) + len(self.get_pending(group) or ()) > CLAIMS_SPARED:
            new = [(ANY_TOPIC, 0)]
        return [("claims_add", group, dict(new[: CLAIMS_PER_GROUP + 1]))] if new else []

    def operations(self) -> dict[str, Operation]:
        """["claims_add", group, {topic: fence}] adds claims, and ["claims_end", group, topics] removes them."""
        return {
            name: Operation(stage=stage, apply=self._apply, discard=lambda group, _topics: self.discard(group))
            for name, stage in (("claims_add", self._add), ("claims_end", self._end))
        }

    def _add(self, group: str, topics: dict[str, int]) -> None:
        row = topics | (self.get_pending(group) or {})
        self.stage(group, row if len(row) <= CLAIMS_PER_GROUP else {ANY_TOPIC: 0})

    def _end(self, group: str, topics: list[str]) -> None:
        row = self.get_pending(group) or {}
        self.stage(group, {topic: fence for topic, fence in row.items() if topic not in topics} or None)

    def _apply(self, _term: int, group: str, _topics: object) -> None:
        self.count -= len(self.get(group) or ())
        self.count += len(row := self.apply(group) or ())
        for listener in self.on_changed if row else ():
            listener(group)

    def snapshot(self) -> dict[str, dict[str, int]]:
        return dict(self.committed)

    def restore(self, snapshot: dict[str, dict[str, int]] | None) -> None:
        self.committed = dict(snapshot or {})
        self.count = sum(map(len, self.committed.values()))
        self._pending.clear()
