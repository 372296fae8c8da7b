"""The replicated tables of what a consumer group's POP requests have told the leader.

The broker must remember this, because a message's invisible time may expire while no consumer is connected.
"""

from __future__ import annotations

from typing import ClassVar

from broker.state.table import Operation, PendingTable


class _GroupValues[V](PendingTable[str, V]):
    """Maps a consumer group to one value."""

    __slots__ = ()
    _operation: ClassVar[str]

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of the log operations that change this table.

        [operation, group, value] sets a group's value, or removes it if the value is None. Deleting a consumer group
        also removes its value.
        """
        return {
            self._operation: Operation(
                stage=self.stage,
                apply=lambda _term, group, _value: self.apply(group),
                discard=lambda group, _value: self.discard(group),
            ),
            "group_del": Operation(apply=lambda _term, name, _clean, _wall_ms: self.committed.pop(name, None)),
        }

    def snapshot(self) -> dict[str, V]:
        return dict(self.committed)

    def restore(self, snapshot: dict[str, V] | None) -> None:
        self.committed = dict(snapshot or {})
        self._pending.clear()


class PopRetryLimits(_GroupValues[int]):
    """The redelivery limit in a group's latest POP request, which may be higher than the group's own."""

    __slots__ = ()
    _operation = "pop_retry_limit"


class PopUsers(_GroupValues[str]):
    """The first user that has popped for a group. Under a new leader, the group's redeliveries take its turns.

    A deleted group keeps a user for as long as its retries may return to a work queue.
    """

    __slots__ = ()
    _operation = "pop_user"
