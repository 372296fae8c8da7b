"""Records the proposals of all simulated clients and their outcomes."""

from __future__ import annotations

from collections.abc import Iterable

from attrs import define, field

from chaos.sim.core.timeline import PropertyBroken
from dledger.core.types import Entry


@define
class Clients:
    """Tracks the simulated clients' Raft proposals, and checks that no proposal is acknowledged twice."""

    sent: int = 0
    refused: set[int] = field(factory=set)
    acknowledged: dict[int, tuple[int, int]] = field(factory=dict)
    acknowledged_index: int = 0
    """The highest log index that any client knows to be committed. Every later read must include it."""
    reads: int = 0

    def refuse(self, proposals: Iterable[int]) -> None:
        """Record proposals that definitely failed, and so must never appear in the log."""
        self.refused.update(proposals)

    def acknowledge(self, proposals: Iterable[int], entry: Entry) -> None:
        for proposal in proposals:
            if proposal in self.acknowledged:
                raise PropertyBroken(f"acknowledged twice: proposal {proposal}")
            self.acknowledged[proposal] = (entry.index, entry.head_crc)
        self.acknowledged_index = max(self.acknowledged_index, entry.index)
