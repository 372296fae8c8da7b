"""Maps the fault names that scenarios use to their classes."""

from __future__ import annotations

from typing import Final

from chaos.live.faults import bad_input, limits, links, machines, mistakes, operators, processes
from chaos.live.faults.fault import Fault

KINDS: Final[tuple[type[Fault], ...]] = (
    processes.Kill,
    processes.KillForGood,
    processes.Pause,
    processes.Starve,
    processes.Restart,
    processes.FallBehind,
    operators.Transfer,
    operators.Replace,
    mistakes.FormatAgain,
    mistakes.OldCopy,
    machines.Wipe,
    machines.PowerCut,
    machines.BitFlip,
    machines.DiskFull,
    machines.DiskHang,
    machines.DiskSlow,
    machines.SyncError,
    machines.WallClock,
    machines.WallClockBack,
    limits.FewDescriptors,
    limits.LittleMemory,
    bad_input.BadInput,
    links.Isolate,
    links.IsolateFromAll,
    links.Deaf,
    links.Mute,
    links.Bridge,
    links.ClientsCut,
    links.Slow,
    links.Lossy,
    links.BlackHole,
)
FAULTS: Final[dict[str, type[Fault]]] = {fault.kind: fault for fault in KINDS}
