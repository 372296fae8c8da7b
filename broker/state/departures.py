"""The replicated table of deleted consumer groups whose unfinished tasks return to their work queues.

Unfinished tasks belong to the queue. So the offsets, in-flight messages and retries of such a group stay, and
`broker.pop.migration` returns its retries to the queue, where the other or the next groups find them. A topic that is
only held counts as a work queue here, if no later group could read some of them (`Holds.leaving_tasks`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from broker.state.table import Operation


class Departures:
    """Maps each work queue to those groups. A row lasts until its topic or its group is deleted again."""

    def __init__(self, *removers: Callable[[str, Collection[str]], None]) -> None:
        """Each of `removers` deletes a group's rows from another table, except for those in the given topics."""
        self._removers = removers
        self.groups: dict[str, dict[str, None]] = {}
        """Each work queue's groups, in the order of their deletion."""

    def operations(self) -> dict[str, Operation]:
        """["group_left", group, work queues, kept topics] follows a `group_del` that keeps the offsets.

        Unless the last argument is None, the group's offsets and in-flight messages in all other topics are deleted.
        """
        return {
            "group_left": Operation(apply=self._add),
            "group_del": Operation(apply=self._forget),
            "topic_del": Operation(apply=self._topic_deleted),
        }

    def has(self, group: str, topic: str) -> bool:
        return group in self.groups.get(topic, ())

    def _add(self, _term: int, group: str, work_queues: Sequence[str], kept: Sequence[str] | None) -> None:
        for topic in work_queues:
            self.groups.setdefault(topic, {})[group] = None
        for remove in () if kept is None else self._removers:
            remove(group, frozenset(kept or ()))

    def _forget(self, _term: int, group: str, _clean: bool, _wall_ms: int) -> None:
        for topic in [topic for topic, groups in self.groups.items() if group in groups]:
            del self.groups[topic][group]
            if not self.groups[topic]:
                del self.groups[topic]

    def _topic_deleted(self, _term: int, topic: str, _wall_ms: int) -> None:
        self.groups.pop(topic, None)

    def snapshot(self) -> dict[str, list[str]]:
        return {topic: list(groups) for topic, groups in self.groups.items()}

    def restore(self, snapshot: dict[str, list[str]] | None) -> None:
        self.groups = {topic: dict.fromkeys(groups) for topic, groups in (snapshot or {}).items()}
