"""Injects network faults by giving each broker a network namespace, and forwarding their packets in user space.

A partition therefore behaves like a real one: TCP retransmits with backoff, new connections time out, and a peer does
not see a connection close. The test clients share one more namespace, and the name servers another. All namespaces
disappear when the process exits.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Final

import attrs
import trio

from chaos.live.links import CLIENTS, NAMESRVS, Direction, Links, Shape
from quorate.cluster.config import Address, ClusterConfig
from quorate.runtime.env import Env
from quorate.runtime.faults.namespaces import Namespace, returning

NETWORK: Final = "198.18"
"""The first two octets of the nodes' IP addresses. RFC 2544 reserves this range for tests."""
NETMASK: Final = "255.255.0.0"
NAMESRV_PORT: Final = 9876
BROKER_PORT: Final = 10911
PEER_PORT: Final = 10912
BUFFERED_S: Final = 0.5
"""A bandwidth-limited link drops packets that would queue for longer than this."""
OVERTAKEN_S: Final = 0.02
"""The extra delay of a reordered packet."""
IN_FLIGHT_MAX: Final = 50_000
"""The maximum number of delayed packets. Further packets are dropped."""
_PACKETS_AT_ONCE: Final = 64
_TICK_S: Final = 0.001
"""The resolution of packet delays."""
_TARGET: Final = slice(16, 20)
"""The bytes of the destination address in an IPv4 header."""
_PLAIN: Final = Shape()


class Switch(Links):
    """A user-space switch that forwards packets between the network namespaces and applies link faults."""

    def __init__(self, env: Env, rng: Random) -> None:
        super().__init__(env, rng)
        self._machines: dict[str, Namespace] = {}
        self._names: dict[bytes, str] = {}
        """The namespace name for each packed IPv4 address."""
        self._arrived: dict[Direction, float] = {}
        """For each network link, the arrival time of its latest in-order packet. Later packets must not arrive
        earlier."""
        self._in_flight: list[tuple[float, int, Direction, bytes]] = []
        """A heap of undelivered packets: (arrival time, sequence number, link, packet)."""
        self._numbers = count()
        self._is_any_late = trio.Event()
        """Set while delayed packets are waiting for delivery."""

    @property
    def enter_machine(self) -> Callable[[str], AbstractContextManager[None]]:
        return lambda node: self._machines.get(node, self._machines[NAMESRVS]).entered()

    def returning(self) -> AbstractContextManager[None]:
        return returning()

    async def put_between(self, config: ClusterConfig, nursery: trio.Nursery) -> ClusterConfig:
        """Create network namespaces for the brokers, the name servers and the clients. Raises OSError.

        The calling thread moves into the clients' namespace.
        """
        group = config.groups[0]
        await nursery.start(self.run, [CLIENTS, NAMESRVS, *(node.name for node in group.nodes)])

        def on(machine: str, port: int) -> Address:
            return Address(self._machines[machine].address, port)

        nodes = tuple(
            attrs.evolve(node, listen=on(node.name, BROKER_PORT), peer=on(node.name, PEER_PORT)) for node in group.nodes
        )
        return attrs.evolve(
            config,
            # Raft groups need a secret where others could reach them.
            cluster=attrs.evolve(config.cluster, secret=self._env.ids.salt(16).hex()),
            namesrvs=tuple(
                attrs.evolve(namesrv, listen=on(NAMESRVS, NAMESRV_PORT + number))
                for number, namesrv in enumerate(config.namesrvs)
            ),
            groups=(attrs.evolve(group, nodes=nodes), *config.groups[1:]),
        )

    def machine(self, name: str) -> Namespace:
        return self._machines[name]

    async def run(self, machines: Sequence[str], task_status: trio.TaskStatus[None]) -> None:
        """Create a network namespace for each name, and forward packets between them until cancelled.

        The calling thread moves into the namespace named CLIENTS.
        """
        with ExitStack() as stack:
            for number, name in enumerate(machines):
                machine = Namespace(f"{NETWORK}.{number}.1", NETMASK)
                stack.callback(machine.close)
                self._machines[name] = machine
                self._names[bytes(map(int, machine.address.split(".")))] = name
            # The thread stays in this namespace, so that clients that are still shutting down do not look for the
            # cluster on the host's network.
            self._machines[CLIENTS].enter()
            async with trio.open_nursery() as nursery:
                for name, machine in self._machines.items():
                    nursery.start_soon(self._take_packets, name, machine)
                nursery.start_soon(self._deliver_late_packets)
                task_status.started()

    async def _take_packets(self, source: str, machine: Namespace) -> None:
        """Read the packets sent from the network namespace named `source`, and forward them to their destinations."""
        while True:
            await machine.wait_readable()
            for _ in range(_PACKETS_AT_ONCE):  # bounded, so that other namespaces are served too
                packet = machine.receive_nowait()
                if packet is None:
                    break
                end = self._names.get(packet[_TARGET])
                if end is not None:  # drop broadcasts and IPv6
                    self._carry((source, end), packet)

    def _carry(self, direction: Direction, packet: bytes) -> None:
        now = self._env.clock.monotonic()
        for due in self.arrivals(direction, len(packet), now):
            if len(self._in_flight) < IN_FLIGHT_MAX:
                heappush(self._in_flight, (due, next(self._numbers), direction, packet))
        self._deliver(now)
        if self._in_flight:
            self._is_any_late.set()

    def _deliver(self, now: float) -> None:
        while self._in_flight and self._in_flight[0][0] <= now:
            _, _, direction, packet = heappop(self._in_flight)
            self.counts(direction).passed += len(packet)
            self._machines[direction[1]].send(packet)

    async def _deliver_late_packets(self) -> None:
        clock = self._env.clock
        while True:
            await self._is_any_late.wait()
            await clock.sleep(_TICK_S)
            self._deliver(clock.monotonic())
            if not self._in_flight:
                self._is_any_late = trio.Event()

    def arrivals(self, direction: Direction, nbytes: int, now: float) -> list[float]:
        """Return the arrival times of a packet that is sent now: none if it is lost, two if it is duplicated."""
        shape, counts = self._shapes.get(direction, _PLAIN), self.counts(direction)
        if shape.blocks(nbytes):
            counts.held += 1
            return []
        due = now + shape.delay_s + self._rng.random() * shape.jitter_s
        free_at = max(now, self._free_at.get(direction, 0.0)) if shape.bytes_per_second else now
        if free_at - now > BUFFERED_S or self._happens(shape.loss):
            counts.slowed += 1
            return []
        if shape.bytes_per_second:
            self._free_at[direction] = free_at + nbytes / shape.bytes_per_second
            due = max(due, self._free_at[direction])
        due = max(due, self._arrived.get(direction, 0.0))
        if due > now:
            counts.slowed += 1
        if self._happens(shape.overtaken):
            return [due + OVERTAKEN_S]
        self._arrived[direction] = due
        return [due, due] if self._happens(shape.doubled) else [due]

    def _happens(self, share: float) -> bool:
        return share > 0 and self._rng.random() < share
