"""The base class of all faults that are injected into real processes.

Each fault verifies that it had an observable effect. A run is inconclusive if too many faults had no effect.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, ClassVar

from chaos.live.cluster import Cluster


class NoEffect(Exception):
    """A fault was applied but had no observable effect. The message says what was expected."""


class Fault(ABC):
    """One occurrence of a fault. An instance is started once and ended once."""

    kind: ClassVar[str]
    """The name that scenarios use for this fault."""
    sentence: ClassVar[str]
    """The description shown by `chaos list --faults`."""
    disks: ClassVar[Mapping[str, Any] | None] = None
    """The disk fault settings that the brokers must be started with, or None if this is not a disk fault."""
    takes_data: ClassVar[bool] = False
    """Whether this fault can make a node lose data that the node has acknowledged."""
    needs_links: ClassVar[bool] = False
    """Whether this fault needs the network fault injector (proxies or network namespaces)."""
    needs_metrics: ClassVar[bool] = False
    """Whether the nodes must be started with metrics ports."""
    causes: ClassVar[type[Exception] | None] = None
    """The exception that this fault may raise anywhere in a node. A disk fault may always raise OSError."""
    delay_s: float | None = None
    """The delay that this fault adds, if a scenario may choose it."""

    def __init__(self, cluster: Cluster, targets: Sequence[str], rng: Random) -> None:
        """Create a fault for the nodes named in `targets`, without injecting it yet."""
        self.cluster = cluster
        self.targets = tuple(targets)
        self.rng = rng
        self.violations: list[str] = []
        """The violated guarantees that only the fault itself can observe."""

    @abstractmethod
    async def begin(self) -> str:
        """Inject the fault, and return a description of its observed effect. Raises NoEffect."""

    async def last(self, seconds: float) -> None:
        """Keep the fault active between `begin` and `end`."""
        await self.cluster.env.clock.sleep(seconds)

    @abstractmethod
    async def end(self) -> str:
        """Remove the fault, and describe the observed result. Raises NoEffect if the expected result is not
        observed."""
