"""A simulated machine, and the lifecycle of the processes that run on it one after another.

A process lasts until it exits, is killed or loses power. The `finally` blocks of a dead process still run, but they
have no effect, because all its file and socket operations raise errors. A paused machine receives no events until it
resumes.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from random import Random
from typing import Any

import trio

from chaos.sim.machines.clock import EventQueue, NodeClock, VirtualTime
from chaos.sim.machines.disk import Disk
from chaos.sim.randomness import stream

THREADS = 2
THREAD_SECONDS = 0.0005


class ProcessDead(OSError):
    """Raised by file and network operations of a process that has been killed."""

    def __init__(self) -> None:
        super().__init__(errno.EIO, "the process is dead")


class Machine:
    """A simulated host with a clock, a disk and at most one running process."""

    def __init__(
        self, name: str, host: str, seed: int, time: VirtualTime, event_queue: EventQueue, clock: NodeClock, disk: Disk
    ) -> None:
        self.name = name
        self.host = host
        self.seed = seed
        self.time = time
        self.event_queue = event_queue
        self.clock = clock
        self.disk = disk
        self.is_up = True
        """Whether the machine has power. False from a power loss until the next start; meanwhile the machine does not
        respond on the network."""
        self.boots = 1
        self.lives = 0
        self.lost_at = -1.0
        """The virtual time of the machine's most recent data loss that may have included acknowledged writes."""
        self.restart_at = 0.0
        """The earliest time at which the machine's dead process is restarted."""
        self.is_spare = False
        """Whether this machine is currently not a member of the Raft group. The simulator starts no node on such a
        machine."""
        self.shared_memory: dict[str, bytes] = {}
        """Memory that outlives processes, but not a power loss."""
        self.process: BaseProcess | None = None
        self._held: list[Callable[[], None]] = []
        self.pauses = 0

    @property
    def is_paused(self) -> bool:
        return self.clock.is_paused

    def when_running(self, act: Callable[[], None]) -> None:
        """Call `act` now or, if the machine is paused, when it resumes."""
        if self.clock.is_paused:
            self._held.append(act)
        else:
            act()

    def pause(self, *, stops: bool) -> int:
        """Pause the machine, and return a token to pass to `resume`.

        If several pauses overlap, only the token of the latest pause resumes the machine. If `stops` is True, the
        machine's monotonic clock freezes too.
        """
        self.pauses += 1
        if not self.clock.is_paused:
            self.clock.pause(stops=stops)
        return self.pauses

    def resume(self, number: int | None = None) -> None:
        if self.clock.is_paused and number in (None, self.pauses):
            self.clock.resume()
            held, self._held = self._held, []
            for act in held:
                act()

    async def delay(self, seconds: float) -> None:
        """Wait for `seconds` of virtual time, to model the latency of a disk or a network."""
        gate = Gate(self)
        self.event_queue.call_after(seconds, gate.open)
        await gate.wait()


class Gate:
    """A one-shot event for a single task. On a paused machine, the task wakes only when the machine resumes."""

    __slots__ = ("_is_open", "_machine", "_task")

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._task: trio.lowlevel.Task | None = None
        self._is_open = False

    def open(self) -> None:
        self._machine.when_running(self._open)

    def _open(self) -> None:
        self._is_open = True
        task = self._task
        if task is not None:
            self._task = None
            trio.lowlevel.reschedule(task)

    async def wait(self) -> None:
        """Wait until the gate is opened. Cancel-safe."""
        if self._is_open:
            await trio.lowlevel.checkpoint()
            return
        self._task = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(self._abort)

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


class BaseProcess:
    """The base class of a simulated process. It provides worker threads, and lets the simulator kill the process at any
    time, even in the middle of disk I/O."""

    def __init__(self, machine: Machine) -> None:
        machine.is_up = True
        machine.lives += 1
        machine.process = self
        self.machine = machine
        self.number = machine.lives
        self.is_dead = False
        self.scope = trio.CancelScope()
        self.crash_countdown: int | None = None
        """The number of disk operations left before an injected crash (`on_crash_point`), or None if no crash is
        scheduled. This lets a process die in the middle of disk I/O."""
        self.on_crash_point: Callable[[], None] = lambda: None
        self.is_in_thread = False
        self.debt = 0.0
        """The simulated disk latency, in seconds, that the current `run_in_thread` call has yet to wait for."""
        self._threads = trio.CapacityLimiter(THREADS)
        self._shields: dict[trio.CancelScope, None] = {}
        self._rng = stream(machine.seed, f"{machine.name}/{self.number}/threads")

    @property
    def pid(self) -> int:
        return 1000 + self.number

    # Threads

    async def run_in_thread(self, function: Callable[..., Any], *args: object) -> Any:
        """Simulate a worker thread: run `function` synchronously, then sleep for the latency of its disk operations.

        As with real threads, cancellation waits for the call to finish, unless the process dies.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if self.is_dead:  # a shielded cleanup must not wait, because the run may be over
            raise ProcessDead
        with trio.CancelScope(shield=True) as shield:
            self._shields[shield] = None
            try:
                async with self._threads:
                    await self.machine.delay(self._rng.random() * 2 * THREAD_SECONDS)
                    if self.is_dead:
                        raise ProcessDead
                    self.is_in_thread, self.debt = True, 0.0
                    try:
                        return function(*args)
                    finally:
                        self.is_in_thread = False
                        if self.debt and not self.is_dead:
                            await self.machine.delay(self.debt)
            finally:
                del self._shields[shield]
        await trio.lowlevel.checkpoint()  # only the death of the process cancels the shielded block
        raise ProcessDead

    def shielded(self) -> trio.CancelScope:
        """Return a cancel scope that is cancelled only if this process dies. Pass the scope to `release` when done."""
        shield = trio.CancelScope(shield=True)
        self._shields[shield] = None
        return shield

    def release(self, shield: trio.CancelScope) -> None:
        del self._shields[shield]

    # Crashes

    def crash_point(self, operation: str, path: str) -> None:
        """Announce and count one disk operation, and crash the process if an injected crash is scheduled for it.

        Raises ProcessDead if the process crashes now or was already dead.
        """
        if not self.is_dead and self.machine.disk.watcher is not None:
            self.machine.disk.watcher(operation, path)
        if self.is_dead:
            raise ProcessDead
        if self.crash_countdown is not None:
            self.crash_countdown -= 1
            if self.crash_countdown < 0:
                self.crash_countdown = None
                self.on_crash_point()
                if self.is_dead:
                    raise ProcessDead

    def die(self, *, power: bool, rng: Random) -> None:
        """Kill the process at once. If `power` is True, simulate a power loss: the machine also loses its page cache
        and shared memory."""
        if self.is_dead:
            return
        self.is_dead = True
        if power:
            self.machine.is_up = False
            self.machine.boots += 1
            self.machine.shared_memory.clear()
            self.machine.disk.lose_power(rng)
        self.close_sockets(is_silent=power)
        self.machine.resume()
        self.scope.cancel()
        for shield in list(self._shields):
            shield.cancel()

    def close_sockets(self, *, is_silent: bool) -> None:
        """Close the sockets of the dead process. With `is_silent` the machine has lost power, so peers are not
        notified."""
