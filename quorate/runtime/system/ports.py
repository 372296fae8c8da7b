"""Reserves port ranges, so that tests, chaos runs and benchmarks can start clusters concurrently."""

from __future__ import annotations

import errno
import socket
from random import SystemRandom
from types import TracebackType

from attrs import frozen

from quorate.runtime.system.processes import outgoing_ports

PORTS = 100
"""The number of consecutive ports that one cluster may use."""
_FIRST = 10_000
_OUTGOING_FIRST = 49_152
"""The default start of the ephemeral port range (RFC 6335)."""


class NoFreePorts(OSError):
    """Raised when every port range is in use."""


@frozen
class PortRange:
    """A range of 100 loopback ports, starting at `first`, that `take_ports` has reserved for one cluster.

    As a context manager it yields `first`, and releases the range on exit.
    """

    first: int
    _guard: socket.socket
    """A UDP socket bound to the range's first port, which marks the range as reserved.

    Nodes listen only on TCP, so they can still use that port.
    """

    def release(self) -> None:
        self._guard.close()

    def __enter__(self) -> int:
        return self.first

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.release()


def take_ports() -> PortRange:
    """Reserve a range of free ports below the kernel's ephemeral port range. Raises NoFreePorts."""
    outgoing = outgoing_ports()
    last = (outgoing[0] if outgoing is not None and outgoing[0] > 2 * _FIRST else _OUTGOING_FIRST) - PORTS
    bases = range(_FIRST, last, PORTS)
    choose = SystemRandom()  # plugins give all workers of a test run the same seed
    for first in choose.sample(bases, len(bases)):
        guard = socket.socket(type=socket.SOCK_DGRAM)
        try:
            guard.bind(("127.0.0.1", first))
        except OSError:
            guard.close()
            continue
        if all(map(is_port_free, range(first, first + PORTS))):
            return PortRange(first, guard)
        guard.close()
    raise NoFreePorts(errno.EADDRINUSE, f"no {PORTS} free ports in a row between {_FIRST} and {last + PORTS}")


def is_port_free(port: int) -> bool:
    """Return whether a loopback TCP port is currently free to listen on."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
