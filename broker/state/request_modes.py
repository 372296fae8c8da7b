"""The replicated table of consumer groups that `mqadmin setConsumeMode` has switched to POP for a topic."""

from __future__ import annotations

from typing import Any, NamedTuple

from broker.shares import KeyedShares
from broker.state.table import LazyRows, Operation, Partitions


class PopMode(NamedTuple):
    """The settings of a group that consumes a topic by POP."""

    share_queues: int
    """Each client pops from its own queues and from those of this many other clients. 0 or less means all queues."""


class RequestModes:
    """Maps (topic, group) to its `PopMode`. A group without an entry uses pull mode."""

    def __init__(self) -> None:
        self._modes: Partitions[str, str, int] = Partitions()
        """`PopMode.share_queues` by topic and group."""
        self.shares: KeyedShares[str] = KeyedShares()
        """The number of modes by topic."""

    def get(self, topic: str, group: str) -> PopMode | None:
        """Return the group's POP settings for the topic, or None if it pulls."""
        share = self._modes.get(topic, {}).get(group)
        return None if share is None else PopMode(share)

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of the log operations that change this table, by operation name.

        ["request_mode", topic, group, share] switches a consumer group to POP for a topic, with `share` as its
        `PopMode.share_queues`. If `share` is None, the group returns to pull mode. Deleting a topic or a group also
        deletes its modes.
        """
        return {
            "request_mode": Operation(apply=lambda _term, topic, group, share: self._set(topic, group, share)),
            "topic_del": Operation(apply=lambda _term, name, _wall_ms: self._remove_topic(name)),
            "group_del": Operation(apply=lambda _term, name, _clean, _wall_ms: self._remove_group(name)),
        }

    def _set(self, topic: str, group: str, share: int | None) -> None:
        modes = self._modes.writable(topic)
        self.shares.count(topic, (share is not None) - (group in modes))
        if share is None:
            modes.pop(group, None)
        else:
            modes[group] = share
        if not modes:
            self._modes.drop(topic)

    def _remove_group(self, name: str) -> None:
        for topic in [topic for topic, modes in self._modes.items() if name in modes]:
            self._set(topic, name, None)

    def _remove_topic(self, name: str) -> None:
        self.shares.count(name, -len(self._modes.drop(name)))

    def snapshot(self) -> LazyRows:
        rows = ([topic, *mode] for topic, modes in self._modes.share().items() for mode in modes.items())
        return LazyRows(self.shares.total, rows)

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self._modes, self.shares = Partitions(), KeyedShares()
        for row in snapshot or ():
            self._set(*row)
