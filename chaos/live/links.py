"""The network links of a cluster under test: between each pair of brokers, and between clients and brokers.

Links are directed. Blocking n0 to n1 still lets data pass from n1 to n0, even on the same connection.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from random import Random
from typing import Final

import trio
from attrs import define

from quorate.cluster.config import ClusterConfig
from quorate.runtime.env import Env

CLIENTS: Final = "clients"
"""The name that stands for all clients when it is the source or destination of a network link."""
NAMESRVS: Final = "namesrvs"
"""The name that stands for all name servers. The proxy backend has no links to them."""

Direction = tuple[str, str]
"""A directed link, as (source, destination)."""


@define
class Shape:
    """The faults of one link, such as delay and loss. The default is a healthy link."""

    is_cut: bool = False
    delay_s: float = 0.0
    jitter_s: float = 0.0
    """The maximum random delay in addition to `delay_s`."""
    bytes_per_second: float = 0.0
    """The bandwidth limit, or 0 for none."""
    loss: float = 0.0
    """The fraction of packets that are lost and must be retransmitted."""
    doubled: float = 0.0
    """The fraction of packets that are duplicated. The proxy backend ignores this, since it works above TCP."""
    overtaken: float = 0.0
    """The fraction of packets that are reordered. The proxy backend ignores this."""
    mtu: int = 0
    """The size of the largest packet that passes, or 0 for any. The sender is not told about a dropped packet."""

    def blocks(self, nbytes: int) -> bool:
        """Return whether a packet of this size cannot pass, however often it is retransmitted."""
        return self.is_cut or 0 < self.mtu < nbytes


@define
class Counts:
    """The traffic counters of one link, used as evidence that a fault took effect."""

    passed: int = 0
    """The number of bytes delivered."""
    held: int = 0
    """The number of packets or chunks that were blocked by a partition or by their size."""
    slowed: int = 0
    """The number of packets or chunks that were delayed or lost."""


class Links(ABC):
    """The base class of the network fault injectors. Holds the faults and traffic counters of each network link."""

    def __init__(self, env: Env, rng: Random) -> None:
        self._env = env
        self._rng = rng
        self._shapes: dict[Direction, Shape] = {}
        self._counts: dict[Direction, Counts] = {}
        self._free_at: dict[Direction, float] = {}
        """The time at which each bandwidth-limited link can take more data."""

    def shape(self, direction: Direction, shape: Shape) -> None:
        """Apply the faults in `shape` to the network link `direction`. Connections that are already open are
        affected."""
        self._shapes[direction] = shape

    def heal(self, direction: Direction) -> None:
        self._shapes.pop(direction, None)

    def counts(self, direction: Direction) -> Counts:
        return self._counts.setdefault(direction, Counts())

    @property
    def enter_machine(self) -> Callable[[str], AbstractContextManager[None]] | None:
        """A function for entering a node's network namespace, or None if nodes use the host's network.

        It takes the node's name and returns a context manager. Start the node inside that context.
        """
        return None

    def returning(self) -> AbstractContextManager[None]:
        """Return a context manager that restores this thread's network namespace on exit.

        `put_between` may switch the thread to another namespace. Keep that call and all requests to the cluster inside
        the context.
        """
        return nullcontext()

    @abstractmethod
    async def put_between(self, config: ClusterConfig, nursery: trio.Nursery) -> ClusterConfig:
        """Route the cluster's traffic through this fault injector. Call this before the nodes start.

        Return `config` with the addresses that the nodes must use. The tasks that forward the traffic run in `nursery`.
        """
