"""Injects the faults of a run on schedule, and records the observed effect of each.

The Raft group must be able to survive the faults. A fault on a single node is therefore postponed while too many other
nodes have faults. If the fault destroys data, it is also postponed until all nodes have caught up with the leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Final

import trio

from chaos.history import Event, Evidence, FaultBegan, FaultEnded, History, NodeChanged
from chaos.live.cluster import Cluster
from chaos.live.faults.catalogue import FAULTS
from chaos.live.faults.fault import Fault, NoEffect
from chaos.live.programs import ProgramCopy
from chaos.live.replication import are_caught_up
from chaos.live.scenario import Step
from chaos.live.targets import MANY, resolve

POLL_S: Final = 0.05
UNSHOWN_SHARE_MAX: Final = 0.1
CHANGED_WITHIN_S: Final = 60.0
"""The time limit in seconds for starting or ending a fault. It must allow for the restart of a killed node."""


class Nemesis:
    """Runs a fault schedule against a live cluster. A node never has two faults at once."""

    def __init__(self, cluster: Cluster, history: History, rng: Random, copies: Sequence[ProgramCopy] = ()) -> None:
        self._copies = copies
        self._cluster = cluster
        self._history = history
        self._rng = rng
        self._losable = (len(cluster.brokers()) - 1) // 2
        """The number of broker failures that the group tolerates."""
        self._active: dict[int, Fault] = {}
        """The active faults, keyed by their number in the fault schedule."""
        self._leader = cluster.leader()
        self.ex_leader: str | None = None
        """The node that led before the current leader."""
        self.played: set[int] = set()
        """The numbers of the scheduled faults that were injected.

        A fault is skipped if no node matches its target, or if it is postponed past the end of the fault phase.
        """
        self.violations: list[tuple[str, str]] = []
        """The kind of fault and the description of each violation that a fault has observed."""
        self._shown: Counter[str] = Counter()
        """For each kind of fault, how often starting or ending such a fault had an observable effect."""
        self._unshown: Counter[str] = Counter()
        history.listeners.append(self._on_event)

    def _on_event(self, event: Event) -> None:
        if type(event) is NodeChanged and event.what == "leader" and event.by != self._leader:
            self.ex_leader, self._leader = self._leader, event.by

    def doubt(self) -> str | None:
        """Return the reason why the run is inconclusive, or None.

        A run is inconclusive if too many faults had no visible effect. A few such faults are normal on a busy host.
        """
        for kind, missing in self._unshown.items():
            if missing > self._shown[kind] * UNSHOWN_SHARE_MAX:
                return f"{missing} faults of the kind {kind} show no effect"
        return None

    async def play(self, steps: Sequence[Step], seconds: float) -> None:
        """Inject the scheduled faults in `steps`, and return when all of them have ended.

        A fault is postponed until the Raft group can survive it. Postponed faults are dropped once this method has run
        for `seconds`.
        """
        clock = self._cluster.env.clock
        begin = clock.monotonic()
        async with trio.open_nursery() as nursery:
            for step in steps:
                await clock.sleep_until(begin + step.at)
                nursery.start_soon(self._play_one, step, begin + seconds)

    def _busy(self) -> set[str]:
        return {name for fault in self._active.values() for name in fault.targets} | self._cluster.lost

    def _free_copies(self, program: str) -> list[str] | None:
        """Return the running copies of a program that have no fault, or None if there is no such program."""
        copies = [copy for copy in self._copies if copy.line.name == program]
        return [copy.name for copy in copies if copy.is_running and copy.name not in self._busy()] if copies else None

    async def _is_tolerable(self, step: Step) -> bool:
        """Return whether the group tolerates this fault in addition to the active ones. Programs do not count."""
        if (free := self._free_copies(step.target)) is not None:
            return bool(free)
        if step.target in MANY:
            return True
        is_safe = not FAULTS[step.do].takes_data or await are_caught_up(self._cluster)
        # Too many single-node faults at once would take down a majority.
        return is_safe and not len(self._busy() - {copy.name for copy in self._copies}) > self._losable - 1 >= 0

    async def _play_one(self, step: Step, until: float) -> None:
        clock = self._cluster.env.clock
        while not await self._is_tolerable(step):
            if clock.monotonic() > until:
                return
            await clock.sleep(POLL_S)
        busy, free = self._busy(), self._free_copies(step.target)
        wanted = [self._rng.choice(free)] if free else resolve(step.target, self._cluster, self.ex_leader, self._rng)
        targets = tuple(name for name in wanted if name not in busy)
        if not targets:
            return
        history = self._history
        fault = FAULTS[step.do](self._cluster, targets, self._rng)
        if step.delay_s is not None:
            fault.delay_s = step.delay_s
        self._active[step.number] = fault
        history.add(FaultBegan(history.now(), step.do, step.number, targets))
        try:
            await self._prove(step, fault.begin)
            await fault.last(step.seconds)
            await self._prove(step, fault.end)
            if fault.takes_data and step.target not in MANY:
                await self._wait_until_caught_up()
        finally:
            del self._active[step.number]
            self.violations += [(step.do, sentence) for sentence in fault.violations]
            history.add(FaultEnded(history.now(), step.do, step.number))
        self.played.add(step.number)

    async def _wait_until_caught_up(self) -> None:
        """Wait until all brokers have caught up with the leader, so that the group can tolerate the next fault."""
        clock = self._cluster.env.clock
        with clock.move_on_after(CHANGED_WITHIN_S):
            while not await are_caught_up(self._cluster):
                await clock.sleep(POLL_S)

    async def _prove(self, step: Step, change: Callable[[], Awaitable[str]]) -> None:
        history, evidence, is_there = self._history, f"nothing within {CHANGED_WITHIN_S:g} s", False
        with self._cluster.env.clock.move_on_after(CHANGED_WITHIN_S):
            try:
                evidence = await change()
                is_there = True
            except NoEffect as reason:
                evidence = str(reason)
        (self._shown if is_there else self._unshown)[step.do] += 1
        history.add(Evidence(history.now(), step.do, step.number, is_there, evidence))
