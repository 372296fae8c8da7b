"""The replicated set of held topics whose subscribers in the other Raft groups this Raft group has learned."""

from __future__ import annotations

from broker.state.table import Operation


class KnownSubscribers:
    """Holds the names of those topics. Only existing topics are listed."""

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
