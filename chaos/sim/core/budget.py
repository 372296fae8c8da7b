"""Limits the faults that destroy data to what a Raft group is meant to survive.

Two faults can lose acknowledged data: erasing a disk, and a power loss with async flush. At most a minority of the
nodes may be recovering from these faults at once. A disk is erased only if a majority of the nodes would still hold
every committed entry.

All other faults are unlimited: crashes, partitions, pauses, and power losses with sync flush.
"""

from __future__ import annotations

from collections.abc import Mapping

from chaos.sim.core.plan import Plan
from chaos.sim.core.properties import Member, Properties
from dledger.core.quorum import majority


class Budget:
    """Decides whether the Raft group could survive a data-destroying fault now, by inspecting all nodes' disks."""

    def __init__(self, plan: Plan, properties: Properties, nodes: Mapping[str, Member]) -> None:
        self._plan = plan
        self._properties = properties
        self._nodes = nodes

    def _may_impair(self, node: Member) -> bool:
        """Return whether a majority of the voters would still have all their data if `node` lost data now."""
        voters = self._properties.members.voters
        impaired = sum(1 for name in voters if name != node.name and self._nodes[name].disk.recovering)
        return impaired + 1 <= len(voters) - majority(len(voters))

    def may_lose_power(self, node: Member) -> bool:
        """Return whether this node may lose power now without the group losing acknowledged data.

        With sync flush, that is always true. With async flush, acknowledged data may exist only in page caches, so at
        most a minority of the nodes may be recovering from a power loss at once.
        """
        return self._plan.sync or self._may_impair(node)

    def may_wipe(self, node: Member) -> bool:
        """Return whether this node's disk can be erased without endangering a committed entry.

        Every entry on the disk that is committed, or could become so, must still be on a majority of the voters
        afterwards.
        """
        properties = self._properties
        if node.disk.recovering or not properties.committed_index or not self._may_impair(node):
            return False
        needed = majority(len(properties.members.voters))
        others = [self._nodes[name].disk for name in properties.members.voters if name != node.name]
        for entry in node.log:
            committed = properties.committed.get(entry.index)
            if committed is not None and committed[1] != entry.head_crc:
                continue  # a conflicting entry, which committed entries will replace
            copies = sum(1 for disk in others if disk.holds(entry.index, entry.head_crc, durable=self._plan.sync))
            # An uncommitted entry that no other node has cannot be part of a quorum.
            is_private = not copies and entry.index > properties.committed_index
            if copies < needed and not is_private:
                return False
        return True
