"""The replicated tables of what this Raft group has learned from the others (`broker.cluster.subscriptions`).

Their topics are in the order of the log, so that neither a checkpoint nor a poll has to sort them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from broker.state.table import Operation, nothing
from broker.state.topics import TopicTable, has_hold

RAFT_GROUPS_MAX: Final = 1_000
"""How many forgotten Raft groups are remembered, and how many can become known by polling this one."""


class KnownSubscribers:
    """Holds the names of the existing held topics whose subscribers elsewhere have been learned."""

    def __init__(self, configs: TopicTable) -> None:
        self.topics: dict[str, None] = {}
        self._configs = configs
        configs.on_changed.append(self._forget_unheld)

    def _forget_unheld(self, names: list[str]) -> None:
        """Forget deleted and ordinary topics, whose subscribers are not always learned."""
        for name in names:
            if name in self.topics and not has_hold(self._configs.attributes_of(name)):
                del self.topics[name]

    def operations(self) -> dict[str, Operation]:
        """["subscribers_known", topics] adds those that are held."""
        return {
            "subscribers_known": Operation(
                apply=lambda _term, topics: self.topics.update(dict.fromkeys(topics)), applied=self._forget_unheld
            )
        }

    def snapshot(self) -> list[str]:
        return list(self.topics)

    def restore(self, snapshot: list[str] | None) -> None:
        self.topics = dict.fromkeys(snapshot or ())


class UnpolledTopics:
    """Holds existing topics about which the other Raft groups have yet to be asked."""

    def __init__(self, added: str, polled: str) -> None:
        self.topics: dict[str, None] = {}
        self.on_changed: Callable[[list[str]], None] = nothing
        self._added, self._polled = added, polled

    def operations(self) -> dict[str, Operation]:
        """[`added`, name] follows a "topic_put", and adds its topic. [`polled`, names] removes topics."""
        return {
            self._added: Operation(apply=self._add),
            self._polled: Operation(apply=lambda _term, topics: self._remove(topics)),
            "topic_del": Operation(apply=lambda _term, name, _wall_ms: self._remove([name])),
        }

    def _add(self, _term: int, name: str) -> None:
        self.topics[name] = None
        self.on_changed([name])

    def _remove(self, names: list[str]) -> None:
        removed = [name for name in dict.fromkeys(names) if name in self.topics]
        for name in removed:
            del self.topics[name]
        self.on_changed(removed)

    def snapshot(self) -> list[str]:
        return list(self.topics)

    def restore(self, snapshot: list[str] | None) -> None:
        self.topics = dict.fromkeys(snapshot or ())


class KnownRaftGroups:
    """Holds the names of the other Raft groups, which name servers forget while they are down, and the last poll."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.forgotten: dict[str, None] = {}
        """The latest removed names. Such a Raft group may still be listed, but a failed poll does not add it."""
        self.polled_at = 0
        """The log position at which a complete poll began. Any subscription that is still unknown is newer."""
        self.on_added: Callable[[], None] = nothing
        self.on_forgetting: Callable[[str], None] = nothing
        """Called with a name when its removal is appended to the log."""

    def operations(self) -> dict[str, Operation]:
        """["raft_group_put", name] adds a name, and ["raft_group_del", name] removes it.

        ["raft_groups_polled", position] sets `polled_at`.
        """
        return {
            "raft_group_put": Operation(apply=self._add),
            "raft_group_del": Operation(stage=lambda name: self.on_forgetting(name), apply=self._remove),
            "raft_groups_polled": Operation(apply=self._polled),
        }

    def _add(self, _term: int, name: str) -> None:
        self.names.add(name)
        self.forgotten.pop(name, None)
        self.on_added()

    def _remove(self, _term: int, name: str) -> None:
        self.names.discard(name)
        self.forgotten[name] = None
        if len(self.forgotten) > RAFT_GROUPS_MAX:
            del self.forgotten[next(iter(self.forgotten))]

    def _polled(self, _term: int, position: int) -> None:
        self.polled_at = position

    def snapshot(self) -> tuple[list[str], int, list[str]]:
        return sorted(self.names), self.polled_at, list(self.forgotten)

    def restore(self, snapshot: tuple[list[str], int, list[str]] | None) -> None:
        names, self.polled_at, forgotten = snapshot or ([], 0, [])
        self.names, self.forgotten = set(names), dict.fromkeys(forgotten)
