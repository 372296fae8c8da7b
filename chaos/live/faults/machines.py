"""Host faults: full, slow, stalled and failing disks, wall clock steps, power cuts, bit flips and wiped directories."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Final

from chaos.live.disks import Disks
from chaos.live.faults.fault import Fault, NoEffect
from chaos.live.faults.processes import Kill

POLL_S: Final = 0.05
STRIKES_WITHIN_S: Final = 20.0
HEALTHY: Final[Mapping[str, Any]] = {}
LOSSY: Final[Mapping[str, Any]] = {"lose_unsynced": True, "early_write_back": 0.3}
SEGMENT_NAME_DIGITS: Final = 20
FLIPPED_BYTES: Final = 3


class _DiskFault(Fault):
    """Injects a disk fault or a wall clock jump into the target nodes.

    If the fault makes a node exit, the node is restarted when the fault ends.
    """

    disks = HEALTHY
    faults: ClassVar[Mapping[str, Any]]
    effect: ClassVar[str]
    """The evidence that a node has met the fault. It follows the node's name."""
    ended: ClassVar[str] = "the disk is healthy again"

    def settings(self) -> Mapping[str, Any]:
        """Return this fault's entries in the fault plan."""
        return self.faults

    @property
    def _disks(self) -> Disks:
        disks = self.cluster.disks
        assert disks is not None, "the cluster was started for this fault"
        return disks

    async def begin(self) -> str:
        before = {name: len(self._disks.struck(name)) for name in self.targets}
        for name in self.targets:
            self._disks.change(name, **self.settings())
        clock = self.cluster.env.clock
        with clock.move_on_after(STRIKES_WITHIN_S):
            while not all(len(self._disks.struck(name)) > count for name, count in before.items()):
                await clock.sleep(POLL_S)
            return "; ".join(f"{name}'s {self.effect}" for name in self.targets)
        raise NoEffect(f"no operation was affected within {STRIKES_WITHIN_S:g} s")

    async def end(self) -> str:
        for name in self.targets:
            self._disks.change(name, **dict.fromkeys(self.settings()))
        nodes = self.cluster.nodes()
        ended = [name for name in self.targets if nodes[name].state == "down"]
        await self.cluster.start(*ended)
        return self.ended + (f", {', '.join(ended)} had exited and was restarted" if ended else "")


class DiskFull(_DiskFault):
    kind = "disk-full"
    sentence = "no file can grow any more"
    effect = "disk rejected a write for lack of space"
    faults: ClassVar[Mapping[str, Any]] = {"free_bytes": 0}


class DiskHang(_DiskFault):
    kind = "disk-hang"
    sentence = "writes and syncs block until the fault ends"
    effect = "disk blocked a write or a sync"
    faults: ClassVar[Mapping[str, Any]] = {"stall_writes": True, "stall_syncs": True}


class DiskSlow(_DiskFault):
    kind = "disk-slow"
    sentence = "each write takes 100 ms longer, or the given `delay`"
    effect = "disk delayed a write"
    delay_s: float = 0.1

    def settings(self) -> Mapping[str, Any]:
        return {"write_delay_ms": self.delay_s * 1000}


class SyncError(_DiskFault):
    kind = "sync-error"
    sentence = "syncs fail and lose their data; later syncs report success"
    effect = "disk failed a sync"
    takes_data = True
    faults: ClassVar[Mapping[str, Any]] = {"sync_fails": "EIO"}


class WallClock(_DiskFault):
    kind = "wall-clock"
    sentence = "the wall clock is an hour ahead until the fault ends"
    effect = "wall clock is an hour ahead"
    ended = "the wall clock is right again"
    faults: ClassVar[Mapping[str, Any]] = {"wall_clock_ms": 3_600_000}


class WallClockBack(_DiskFault):
    kind = "wall-clock-back"
    sentence = "the wall clock is an hour behind until the fault ends"
    effect = "wall clock is an hour behind"
    ended = WallClock.ended
    faults: ClassVar[Mapping[str, Any]] = {"wall_clock_ms": -3_600_000}


WALL_CLOCK_FAULTS: Final = frozenset({WallClock.kind, WallClockBack.kind})


class PowerCut(Kill):
    kind = "power-cut"
    sentence = "all targets lose power at the same moment, and with it everything that was not synced"
    disks = LOSSY
    takes_data = True

    async def begin(self) -> str:
        assert self.cluster.disks is not None, "the cluster was started for this fault"
        self.cluster.disks.boot_anew()
        return await super().begin()


class BitFlip(Kill):
    kind = "bit-flip"
    sentence = "a node is killed, and bits of one of its closed log segments are flipped"
    takes_data = True

    async def begin(self) -> str:
        gone = await super().begin()
        return "; ".join([gone, *(self._flip(name) for name in self.targets)])

    def _flip(self, name: str) -> str:
        files, folder = self.cluster.env.files, f"{self.cluster.folder(name)}/raft/log"
        segments = sorted(file for file in files.listdir(folder) if len(file) == SEGMENT_NAME_DIGITS)
        if len(segments) < 2:
            raise NoEffect(f"{name} has no closed log file yet")
        segment = self.rng.choice(segments[:-1])
        file = files.open(f"{folder}/{segment}")
        try:
            for _ in range(FLIPPED_BYTES):
                at = self.rng.randrange(file.size())
                file.pwrite(bytes([file.pread(1, at)[0] ^ 1 << self.rng.randrange(8)]), at)
        finally:
            file.close()
        return f"{FLIPPED_BYTES} bits of {name}'s {segment} are flipped"


class Wipe(Kill):
    kind = "wipe"
    sentence = "a node is killed and loses its data directory, and must catch up from the others"
    takes_data = True

    async def begin(self) -> str:
        gone = await super().begin()
        for name in self.targets:
            await self.cluster.wait(name, "down")
            self.cluster.env.files.remove_tree(self.cluster.folder(name))
        return f"{gone}, with all data"
