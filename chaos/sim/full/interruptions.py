"""Faults that wait for a step of a compaction, and strike at one of its disk operations.

- "interrupt" kills the node or cuts its power there. The node may also lose its queue files or its newer checkpoint.
- "retained damage" does the same to the victim, and then flips a bit of a retained file or deletes it.
- "wipe" erases the victim while another node compacts, so that it installs meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from attrs import define

from chaos.sim.full.plan import INITIAL_MEMBERS, INTERRUPT, RETAINED_DAMAGE
from chaos.sim.full.system import RaftSystem
from chaos.sim.full.world import World
from chaos.workloads.compaction import ROLLING
from dledger.store.base import BASE_FILES
from dledger.store.checkpoint import CHECKPOINT_FILES
from dledger.store.format import LOG_FOLDER, RETAINED_FOLDER, ROWS_FOLDER
from dledger.store.incoming import INCOMING_FOLDER
from dledger.store.retained import UNFINISHED

WRITING: Final = "cut_writing"
WAITING: Final = "cut_waiting"
"""The temporary file is complete, and waits for checkpoints or for its rename."""
RENAMED: Final = "cut_renamed"
"""The file has its name, and the base record may not know of it."""
DELETING: Final = "cut_deleting"
TRIMMING: Final = "cut_trimming"
"""A trim is deleting retained files."""
INSTALLING: Final = "cut_installing"
STEPS: Final = {WRITING: 3, WAITING: 12, RENAMED: 12, DELETING: 4, TRIMMING: 14, INSTALLING: 30}
"""The steps by the names of their counts in a run's result, each with about how many disk operations it has."""
COUNTS: Final = (*STEPS, "lost_queues", "lost_checkpoints", "retained_flips", "retained_deletions", "wipes")


@define(eq=False)
class _Trap:
    step: str
    skipped: int
    """How many operations of the step are still to pass."""
    spring: Callable[[], bool]
    """Injects the fault, or returns False if the group could not survive it now."""


class Interruptions:
    """Follows the disk operations of the initial members, and springs the traps that wait for them."""

    def __init__(self, world: World, system: RaftSystem) -> None:
        self._world = world
        self._system = system
        self._traps: dict[str, list[_Trap]] = {name: [] for name in INITIAL_MEMBERS}
        self._replacing: dict[str, str] = {}
        """RENAMED or TRIMMING, whichever each node did last."""

    def arm(self, kind: str, name: str, seconds: float, rng: Random) -> None:
        """Set a trap for the fault `kind`. The node that it kills stays down for `seconds`."""
        victim = self._system.victim
        is_trimmed = kind == INTERRUPT and ROLLING in self._world.plan.features
        step = rng.choice((WRITING, WAITING, RENAMED, DELETING, *[TRIMMING] * is_trimmed))
        name = name if name in INITIAL_MEMBERS else victim
        if kind == INTERRUPT:
            self._set(name, step, rng, partial(self._interrupt, name, step, seconds, rng))
        elif kind == RETAINED_DAMAGE:
            self._set(victim, step, rng, partial(self._damage, step, seconds, rng))
        else:
            other = rng.choice([each for each in INITIAL_MEMBERS if each != victim])
            self._set(other, WRITING, rng, partial(self._wipe, seconds, rng))

    def _set(self, name: str, step: str, rng: Random, spring: Callable[[], bool]) -> None:
        self._traps[name].append(_Trap(step, rng.randrange(STEPS[step]), spring))
        self._world.machines[name].disk.watcher = partial(self._watch, name)

    def _watch(self, name: str, operation: str, path: str) -> None:
        step = self._step_of(name, operation, path.removeprefix(self._system.folder(name) + "/"))
        trap = next((each for each in self._traps[name] if each.step == step), None)
        if trap is not None:
            trap.skipped -= 1
            if trap.skipped < 0 and trap.spring():
                self._traps[name].remove(trap)

    def _step_of(self, name: str, operation: str, path: str) -> str | None:
        """Return the step to which an operation on a path in a node's Raft directory belongs, if any."""
        top, group = path.partition("/")[0], self._system.groups[name]
        if top == INCOMING_FOLDER:
            return INSTALLING if self._files(name, INCOMING_FOLDER + "/") else None
        if not group.is_serving:
            return None
        if top == RETAINED_FOLDER and path.endswith(UNFINISHED):
            return {"rename": WAITING, "unlink": None}.get(operation, WRITING)
        if top.startswith(CHECKPOINT_FILES[0]):
            return WAITING if any(each.endswith(UNFINISHED) for each in self._files(name)) else None
        if path == RETAINED_FOLDER and operation == "sync":
            self._replacing[name] = RENAMED
            return RENAMED
        if top.startswith(BASE_FILES[0]):
            now = group.statistics()
            if now.trimmed_position > now.first_position:
                self._replacing[name] = TRIMMING if now.retained_bytes else ""
            return self._replacing.get(name)
        if operation == "unlink" and top in (LOG_FOLDER, ROWS_FOLDER, RETAINED_FOLDER):
            return DELETING if self._replacing.get(name) == RENAMED else self._replacing.get(name)
        return None

    def _files(self, name: str, below: str = "") -> list[str]:
        folder = f"{self._system.folder(name)}/{below}{RETAINED_FOLDER}"
        return self._world.machines[name].disk.paths_below(folder)

    def _count(self, name: str, what: str) -> None:
        self._world.note("!!", f"{name}: {what}")
        self._world.counts[what] += 1

    def _interrupt(self, name: str, step: str, seconds: float, rng: Random) -> bool:
        world, disk = self._world, self._world.machines[name].disk
        self._count(name, step)
        world.kill_process(name, power=rng.random() < 0.6 and self._system.may_lose_power(name), down_seconds=seconds)
        if rng.random() < 0.3:
            self._count(name, "lost_queues")
            disk.wipe(f"/{name}/data/consumequeue")
        newer, older = (f"{self._system.folder(name)}/{each}" for each in CHECKPOINT_FILES)
        if rng.random() < 0.4 and disk.find(newer) is not None and disk.find(older) is not None:
            self._count(name, "lost_checkpoints")
            disk.delete(newer)
        return True

    def _damage(self, step: str, seconds: float, rng: Random) -> bool:
        name = self._system.victim
        if not self._system.is_healthy() or not self._system.groups[name].statistics().retained_bytes:
            return False
        self._interrupt(name, step, seconds, rng)
        self._system.has_retained_damage = True
        disk = self._world.machines[name].disk
        if paths := [path for path in self._files(name) if not path.endswith(UNFINISHED) and disk.written_bytes(path)]:
            path = rng.choice(paths)
            if rng.random() < 0.5:
                self._count(name, "retained_flips")
                disk.flip_bit(path, rng.randrange(disk.written_bytes(path)), rng.randrange(8))
            else:
                self._count(name, "retained_deletions")
                disk.delete(path)
        return True

    def _wipe(self, seconds: float, rng: Random) -> bool:
        system, name = self._system, self._system.victim
        if system.leader() in (None, name) or not system.is_healthy():
            return False
        self._count(name, "wipes")
        self._world.kill_process(name, power=False, down_seconds=0.0)
        self._world.machines[name].disk.wipe(f"/{name}")
        system.lost_directory(name, is_formatted=True)
        if rng.random() < 0.5:
            self._set(name, INSTALLING, rng, partial(self._interrupt, name, INSTALLING, seconds, rng))
        return True
