"""Faults that lower a node's resource limits: file descriptors and memory."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, ClassVar, Final

from chaos.live.faults.fault import Fault, NoEffect
from quorate.runtime.limits import data_bytes_of, limit_data_of, limit_files_of, open_files_of

SPARE: Final = 5
SPARE_BYTES: Final = 4 << 20


class LimitFault(Fault):
    """Lowers a resource limit of each target node to slightly above the node's current usage."""

    spare: ClassVar[int]

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._limits: dict[int, int] = {}
        """The original limit of each process, by pid."""

    @abstractmethod
    def used_by(self, pid: int) -> int:
        """Return how much of the limited resource a process uses now, or 0 if the process has exited."""

    @abstractmethod
    def limit(self, pid: int, allowed: int) -> int:
        """Set the resource limit of process `pid` to `allowed`, and return the previous limit."""

    @abstractmethod
    def describe(self, has: int, allowed: int) -> str:
        """Format the current usage `has` and the limit `allowed` for the run's report."""

    def allowed(self, has: int) -> int:
        """Return the limit for a process whose usage is `has`."""
        return has + self.spare

    async def begin(self) -> str:
        nodes = self.cluster.nodes()
        evidence = []
        for name in self.targets:
            pid = nodes[name].pid
            if pid is None:
                raise NoEffect(f"{name} is not running")
            has = self.used_by(pid)
            allowed = self.allowed(has)
            self._limits[pid] = self.limit(pid, allowed)
            if not has or self.limit(pid, allowed) != allowed:
                raise NoEffect(f"{name} has the same limit as before")
            evidence.append(f"{name} has {self.describe(has, allowed)}")
        return ", ".join(evidence)

    async def end(self) -> str:
        for pid, limit in self._limits.items():
            self.limit(pid, limit)
        return "the limit is restored"


class FewDescriptors(LimitFault):
    kind = "few-descriptors"
    sentence = "the targets may open only 5 more files and connections"
    spare = SPARE
    causes = OSError

    def used_by(self, pid: int) -> int:
        return open_files_of(pid)

    def limit(self, pid: int, allowed: int) -> int:
        return limit_files_of(pid, allowed)

    def describe(self, has: int, allowed: int) -> str:
        return f"{has} files open and may have {allowed}"


class LittleMemory(LimitFault):
    kind = "little-memory"
    sentence = "the targets may allocate only 4 MiB more memory, and may exit when it runs out"
    spare = SPARE_BYTES
    causes: ClassVar[type[Exception] | None] = MemoryError

    def used_by(self, pid: int) -> int:
        return data_bytes_of(pid)

    def limit(self, pid: int, allowed: int) -> int:
        return limit_data_of(pid, allowed)

    def describe(self, has: int, allowed: int) -> str:
        return f"{has >> 20} MiB and may have {allowed >> 20}"

    async def end(self) -> str:
        evidence = await super().end()
        ended = [name for name in self.targets if self.cluster.nodes()[name].state == "down"]
        await self.cluster.start(*ended)
        return f"{evidence}; {' and '.join(ended) or 'no node'} had exited"
