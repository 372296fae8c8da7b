"""Checks that a restarted node either still has every entry that it applied, or knows that it may have lost some.

The checks read the node's startup log messages.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from chaos.sim.full.vote_check import VoteChecker
from chaos.sim.full.world import World

RECOVERED: Final = "log recovered"
REOPENS: Final = "reopening the log"
CONFIRMED: Final = "a leader has confirmed the log: this node votes as others do again"
DAMAGE_CUT: Final = "damaged tail of the log truncated; a leader has to confirm the rest"


class RecoveryChecker:
    """Checks that a Raft node that may have lost data detects the possible loss when it restarts."""

    def __init__(self, world: World, votes: VoteChecker) -> None:
        self._world = world
        self._votes = votes
        self._applied: dict[str, int] = {}
        """The last index that each node had applied when its log was corrupted."""
        self._replaced: set[str] = set()
        world.log_listeners.update(
            {
                RECOVERED: self._begins,
                REOPENS: lambda name, _: votes.check_saved(name),
                CONFIRMED: self._confirmed,
                DAMAGE_CUT: self._truncates_damage,
            }
        )

    def damaged(self, name: str, applied_index: int) -> None:
        """Record a node's applied index. Call this just before corrupting the node's log."""
        self._applied[name] = applied_index

    def wiped(self, name: str) -> None:
        """Record that a node will restart with an empty directory."""
        self._votes.unsure[name] = None
        self._applied.pop(name, None)
        self._votes.wiped(name)

    def replaced(self, name: str) -> None:
        """Record that a node's directory was reformatted or replaced by an old copy while the node was down."""
        self.wiped(name)
        self._replaced.add(name)

    def is_replaced(self, name: str) -> bool:
        """Return whether a node has yet to recover after its data directory was reformatted or rolled back.

        The node has recovered once a leader confirms that the node's log is complete.
        """
        return name in self._replaced

    def _confirmed(self, name: str, _fields: Mapping[str, Any]) -> None:
        self._votes.unsure.pop(name, None)
        self._replaced.discard(name)

    def _begins(self, name: str, fields: Mapping[str, Any]) -> None:
        """Check a node's startup: if it may have lost log entries, it must start in the recovering state.

        `fields` are the key-value pairs of the diagnostic message that node `name` logs at startup.
        """
        last, applied = fields["last_index"], self._applied.get(name, 0)
        if fields["recovering"]:
            self._votes.unsure[name] = None
        elif name in self._replaced and not last:
            pass  # a formatted node learns from its peers that it lacks entries, which `VoteChecker` verifies
        elif name in self._votes.unsure:
            self._world.fail(f"{name} starts as if it had lost nothing, and no leader has confirmed its log")
        elif last < applied:
            self._world.fail(f"{name} starts with {last} entries, and does not know that it had applied {applied}")
        self._votes.check_saved(name)

    def _truncates_damage(self, name: str, fields: Mapping[str, Any]) -> None:
        """Check a truncation of a damaged Raft log: applied entries may be discarded only if a peer will resend them.

        `fields` are the key-value pairs of the diagnostic message that node `name` logs about the truncation.
        """
        first = fields["first"]
        if fields["supplier"] is None and first <= self._applied.get(name, 0):
            self._world.fail(f"{name} discards entry {first}, which it had applied, instead of repairing it")
