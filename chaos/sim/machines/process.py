"""A simulated process, which gives a real program an `Env` with a simulated clock, disk and network."""

from __future__ import annotations

from functools import partial
from random import Random

from chaos.sim.machines.files import SimFiles
from chaos.sim.machines.machine import BaseProcess, Machine
from chaos.sim.machines.network import Network, SimNet
from chaos.sim.randomness import stream
from quorate.runtime.env import Env


class SimWriteMarker:
    """A simulated `WriteMarker`: a small record of a data directory's latest writes, which a node uses to detect lost
    writes.

    The record is kept in the machine's shared memory, so it survives a process crash but not a power loss.
    """

    def __init__(self, process: BaseProcess, folder: str, owner: str) -> None:
        self._process = process
        self._key = f"{owner} {folder}"

    def read(self) -> bytes:
        return self._process.machine.shared_memory.get(self._key, b"")

    def write(self, record: bytes) -> None:
        if not self._process.is_dead:
            self._process.machine.shared_memory[self._key] = record

    def close(self) -> None:
        """Do nothing. The marker's content must stay in shared memory after the process ends."""


class Process(BaseProcess):
    """One process on a simulated machine. The program under test uses the clock, disk and network only through
    `env`."""

    def __init__(self, machine: Machine, network: Network) -> None:
        super().__init__(machine)
        self._network = network
        self._salt = stream(machine.seed, f"{machine.name}/{self.number}/salt")
        self.env = Env(
            clock=machine.clock,
            rng=self._stream,
            ids=self,
            files=SimFiles(self),
            net=SimNet(self, network),
            run_in_thread=self.run_in_thread,
            write_marker=partial(SimWriteMarker, self),
            cpu_wait=lambda: machine.clock.monotonic() * (machine.seed % 2),  # short of CPU in every other simulation
        )

    def _stream(self, name: str) -> Random:
        return stream(self.machine.seed, f"{self.machine.name}/{self.number}/{name}")

    def close_sockets(self, *, is_silent: bool) -> None:
        self._network.process_died(self, is_silent=is_silent)

    # The Ids interface of `quorate.runtime.env`

    def salt(self, nbytes: int) -> bytes:
        return self._salt.randbytes(nbytes)

    @property
    def host(self) -> str:
        return self.machine.name

    @property
    def boot_id(self) -> str:
        return f"{self.machine.name}-boot-{self.machine.boots}"

    @property
    def memory_bytes(self) -> int:
        return 1 << 30
