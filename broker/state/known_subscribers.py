"""The replicated tables of what this Raft group has learned from the others (`broker.cluster.subscriptions`)."""

from __future__ import annotations

from collections.abc import Callable

from broker.state.table import Operation


class KnownSubscribers:
    """Holds the names of the existing held topics whose subscribers elsewhere have been learned."""

    def __init__(self) -> None:
        self.topics: set[str] = set()

    def operations(self) -> dict[str, Operation]:
        """["subscribers_known", topics] adds topics."""
        return {
            "subscribers_known": Operation(apply=lambda _term, topics: self.topics.update(topics)),
            "topic_del": Operation(apply=lambda _term, name, _wall_ms: self.topics.discard(name)),
        }

    def snapshot(self) -> list[str]:
        return sorted(self.topics)

    def restore(self, snapshot: list[str] | None) -> None:
        self.topics = set(snapshot or ())


class KnownRaftGroups:
    """Holds the names of the other Raft groups, which name servers forget while they are down."""

    def __init__(self) -> None:
        self.names: set[str] = set()

    def operations(self) -> dict[str, Operation]:
        """["raft_group_put", name] adds a name, and ["raft_group_del", name] removes it."""
        return {
            "raft_group_put": Operation(apply=lambda _term, name: self.names.add(name)),
            "raft_group_del": Operation(apply=lambda _term, name: self.names.discard(name)),
        }

    def snapshot(self) -> list[str]:
        return sorted(self.names)

    def restore(self, snapshot: list[str] | None) -> None:
        self.names = set(snapshot or ())


class HoldersElsewhere:
    """Knows the consumer groups that subscribe to a topic which only other Raft groups hold.

    Stock clients may send their retries and dead letters to any Raft group.
    """

    def __init__(self) -> None:
        self.sources: dict[str, list[str]] = {}
        """By existing consumer group, the names of those Raft groups. Empty while the hold is only assumed."""
        self.on_added: list[Callable[[str], None]] = []

    def operations(self) -> dict[str, Operation]:
        """["holder_elsewhere", consumer group, Raft groups] replaces a row. ["holder_assumed", group] adds one."""
        return {
            "holder_assumed": Operation(apply=lambda _term, group: self._add(group, self.sources.get(group, []))),
            "holder_elsewhere": Operation(apply=self._put),
            "group_del": Operation(apply=lambda term, group, _clean, _wall_ms: self._put(term, group, [])),
        }

    def _put(self, _term: int, group: str, names: list[str]) -> None:
        self.sources.pop(group, None)
        if names:
            self._add(group, names)

    def _add(self, group: str, names: list[str]) -> None:
        self.sources[group] = names
        for listener in self.on_added:
            listener(group)

    def snapshot(self) -> dict[str, list[str]]:
        return dict(self.sources)

    def restore(self, snapshot: dict[str, list[str]] | None) -> None:
        self.sources = dict(snapshot or {})
