"""Network faults: partitions, one-way partitions, slow or lossy links, and MTU black holes."""

from __future__ import annotations

from abc import abstractmethod
from itertools import permutations
from typing import Final

from chaos.live.faults.fault import Fault, NoEffect
from chaos.live.links import CLIENTS, NAMESRVS, Direction, Links, Shape

POLL_S: Final = 0.02
SHOWS_WITHIN_S: Final = 15.0
CUT: Final = Shape(is_cut=True)


class _LinkFault(Fault):
    """The base class of network faults.

    It applies `shape` (a partition, delay or loss) to some links, and verifies that traffic was really affected.
    """

    needs_links = True
    shape = CUT

    @property
    def links(self) -> Links:
        links = self.cluster.links
        assert links is not None, "the cluster was started for this fault"
        return links

    @abstractmethod
    def directions(self) -> list[Direction]:
        """Return the directed links that this fault affects."""

    @property
    def others(self) -> list[str]:
        return [name for name in self.cluster.brokers() if name not in self.targets]

    @property
    def to_clients(self) -> list[Direction]:
        """The network links between the target nodes and the clients, in both directions."""
        return [direction for one in self.targets for direction in ((CLIENTS, one), (one, CLIENTS))]

    async def begin(self) -> str:
        directions, links = self.directions(), self.links
        before = {direction: self._strikes(direction) for direction in directions}
        for direction in directions:
            links.shape(direction, self.shape)
        clock = self.cluster.env.clock
        with clock.move_on_after(SHOWS_WITHIN_S):
            while True:
                struck = [
                    f"from {source} to {end}"
                    for (source, end), count in before.items()
                    if self._strikes((source, end)) > count
                ]
                if struck:
                    what = "held back" if self._is_blocking else "slowed down"
                    return f"traffic was {what} on {len(struck)} of {len(directions)} links, first {struck[0]}"
                await clock.sleep(POLL_S)
        raise NoEffect(f"no traffic was affected within {SHOWS_WITHIN_S:g} s")

    @property
    def _is_blocking(self) -> bool:
        return self.shape.is_cut or self.shape.mtu > 0

    def _strikes(self, direction: Direction) -> int:
        counts = self.links.counts(direction)
        return counts.held if self._is_blocking else counts.slowed

    async def end(self) -> str:
        directions, links = self.directions(), self.links
        before = sum(links.counts(direction).passed for direction in directions)
        for direction in directions:
            links.heal(direction)
        clock = self.cluster.env.clock
        with clock.move_on_after(SHOWS_WITHIN_S):
            while sum(links.counts(direction).passed for direction in directions) == before:
                await clock.sleep(POLL_S)
            return "traffic passes again"
        raise NoEffect(f"no bytes passed the healed links within {SHOWS_WITHIN_S:g} s")


class Isolate(_LinkFault):
    kind = "isolate"
    sentence = "the targets and the other brokers cannot reach each other; clients reach all"

    def directions(self) -> list[Direction]:
        return [
            direction for one in self.targets for other in self.others for direction in ((one, other), (other, one))
        ]


class IsolateFromAll(Isolate):
    kind = "isolate-from-all"
    sentence = "neither other brokers nor clients reach the targets"

    def directions(self) -> list[Direction]:
        return [*super().directions(), *self.to_clients]


class Deaf(_LinkFault):
    kind = "deaf"
    sentence = "one-way partition: the targets can send to the other brokers, but receive nothing"

    def directions(self) -> list[Direction]:
        return [(other, one) for one in self.targets for other in self.others]


class Mute(_LinkFault):
    kind = "mute"
    sentence = "one-way partition: the targets receive from the other brokers, but cannot send"

    def directions(self) -> list[Direction]:
        return [(one, other) for one in self.targets for other in self.others]


class Bridge(_LinkFault):
    kind = "bridge"
    sentence = "the targets reach all nodes, but the other brokers do not reach each other"

    def directions(self) -> list[Direction]:
        return list(permutations(self.others, 2))


class ClientsCut(_LinkFault):
    kind = "clients-cut"
    sentence = "clients do not reach the targets; the brokers reach each other"

    def directions(self) -> list[Direction]:
        return self.to_clients


class Slow(Isolate):
    kind = "slow-links"
    sentence = "100 to 300 ms of latency and 1 Mbit/s between the targets and the other brokers"
    shape = Shape(delay_s=0.1, jitter_s=0.2, bytes_per_second=125_000)


class Lossy(_LinkFault):
    kind = "lossy-links"
    sentence = "10 % packet loss on all links of the targets, including those to clients"
    shape = Shape(loss=0.1, doubled=0.05, overtaken=0.05)

    def directions(self) -> list[Direction]:
        """Return all network links to and from the target nodes, including links between two target nodes."""
        between = [
            direction
            for direction in permutations(self.cluster.brokers(), 2)
            if not {*direction}.isdisjoint(self.targets)
        ]
        return [*between, *self.to_clients]


class BlackHole(Lossy):
    kind = "mtu-black-hole"
    sentence = "the hosts of the targets silently drop all packets above 1,500 bytes"
    shape = Shape(mtu=1500)

    def directions(self) -> list[Direction]:
        to_namesrvs = [direction for one in self.targets for direction in ((NAMESRVS, one), (one, NAMESRVS))]
        return [*super().directions(), *to_namesrvs]
