"""The replicated table that keeps retries and dead letters whose held topic may be in another Raft group.

Stock clients send those to any Raft group. While a consumer group has a *claim* on a topic, they are held, whatever
happens to the group or to the topic here. Any doubt makes a claim, and only a complete poll that began later ends it,
by showing that no Raft group holds the topic (`broker.cluster.subscriptions`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

from broker.state.table import Operation, PendingTable

CLAIMS_PER_GROUP: Final = 64
ANY_TOPIC: Final = "*"
"""Stands for the claims beyond that number. It lasts while any topic is held."""


class Claims(PendingTable[str, list[str]]):
    """Maps each consumer group to the topics that it claims. A row needs the group, or one of the group's topics."""

    def __init__(self) -> None:
        super().__init__()
        self.renewed: set[str] = set()
        """The groups that have claimed a topic since the current poll began, which therefore ends none of theirs."""
        self.on_changed: list[Callable[[str], None]] = []

    def covers(self, group: str, topic: str) -> bool:
        topics = self.get_pending(group) or ()
        return topic in topics or ANY_TOPIC in topics

    def claim(self, group: str, topics: Collection[str]) -> list[tuple[Any, ...]]:
        """Renew a group's claims, and return the operations that add `topics` to them."""
        if topics:
            self.renewed.add(group)
        new = [topic for topic in topics if not self.covers(group, topic)]
        return [("claims_add", group, new[: CLAIMS_PER_GROUP + 1])] if new else []

    def operations(self) -> dict[str, Operation]:
        """["claims_add", group, topics] adds claims, and ["claims_end", group, topics] removes them."""
        return {
            name: Operation(stage=stage, apply=self._apply, discard=lambda group, _topics: self.discard(group))
            for name, stage in (("claims_add", self._add), ("claims_end", self._end))
        }

    def _add(self, group: str, topics: list[str]) -> None:
        row = sorted({*(self.get_pending(group) or ()), *topics})
        self.stage(group, row if len(row) <= CLAIMS_PER_GROUP else [ANY_TOPIC])

    def _end(self, group: str, topics: list[str]) -> None:
        self.stage(group, [each for each in self.get_pending(group) or () if each not in topics] or None)

    def _apply(self, _term: int, group: str, _topics: list[str]) -> None:
        for listener in self.on_changed if self.apply(group) else ():
            listener(group)

    def snapshot(self) -> dict[str, list[str]]:
        return dict(self.committed)

    def restore(self, snapshot: dict[str, list[str]] | None) -> None:
        self.committed = dict(snapshot or {})
        self._pending.clear()
