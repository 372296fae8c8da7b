"""Implements the pytest fixture `quorate_memory_cluster`: the real servers on simulated machines, in one thread."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import Final

import trio
from attrs import evolve

from chaos.sim.full.plan import INITIAL_MEMBERS, LONG_RETENTION_SECONDS, NAME_SERVER, FullPlan
from chaos.sim.full.servers import GROUP, ServerSystem
from chaos.sim.full.world import RESTART_SECONDS, World, until
from chaos.sim.machines.clock import EPOCH_MS, NodeClock, VirtualTime
from chaos.sim.machines.process import Process
from quorate._bridge.hosted import ADDRESS, Host
from quorate.runtime.clock import RealClock, Stopwatch
from quorate.runtime.real import real_env

PROGRAM: Final = "test"
PLAN: Final = FullPlan(
    seed=0,
    kind="cluster",
    spares=0,
    kinds=(),
    fault_interval=1.0,
    fault_seconds=0.0,
    flush="async",
    latency=0.0001,
    jitter=0.0,
    drift=0.0,
    sync_seconds=0.0,
    cold=0.0,
    segment_bytes=5 << 20,  # the least that holds a message of the default maximum size
    retention_bytes=0,
    retention_seconds=LONG_RETENTION_SECONDS,
    rate=1.0,
    record_bytes_max=1,
)
START_S: Final = 2.0
"""The first election happens within this time, which is skipped."""
LEADER_S: Final = 30.0
STEP_S: Final = 0.05
HANDLER_S: Final = 2.0
"""How long a skip waits for each message in flight."""
BEFORE_LEAP_S: Final = 5.0
AFTER_LEAP_S: Final = 35.0
"""Simulating a minute takes about a second, so a longer skip leaps over its middle. This lets the clients recover."""


class _PacedTime(VirtualTime):
    """Follows real time plus `skipped_s`. After a stall it catches up timer by timer, so no node misses a heartbeat."""

    def __init__(self) -> None:
        super().__init__(on_spin=lambda: None)
        self.skipped_s = 0.0
        self._watch = Stopwatch()

    @property
    def target(self) -> float:
        return START_S + self._watch.elapsed + self.skipped_s

    def hurry_to(self, when: float) -> None:
        self.skipped_s += max(0.0, when - self.target)

    def deadline_to_sleep_time(self, deadline: float) -> float:
        deadline, target = min(deadline, self._alarm), self.target
        return super().deadline_to_sleep_time(min(deadline, target)) + max(0.0, deadline - target)


class _ClientClock(RealClock):
    """A machine's wall clock with trio's own monotonic time, which a client's other threads read too."""

    def __init__(self, time: VirtualTime, machine: NodeClock) -> None:
        super().__init__(lambda: time.now)
        self._machine = machine

    def wall_ms(self) -> int:
        return self._machine.wall_ms()


class _World(World):
    subnet = "127.9.0"

    def fail(self, what: str) -> None:
        """Keep running, so that the program's calls return. `MemoryCluster.close` reports the violation."""
        self.violation = self.violation or what


class MemoryCluster:
    """Three brokers and a name server in the test's own process, for asyncio, blocking and Celery programs."""

    namesrv = ADDRESS
    """The name server address to pass to `connect`. It is the same in every test."""

    def __init__(self) -> None:
        self._time = time = _PacedTime()
        self._world = world = _World(PLAN, time)
        self._servers = ServerSystem(world, (PROGRAM,))
        name_server = world.machines[NAME_SERVER]
        name_server.host = ADDRESS.partition(":")[0]
        world.network.hosts[name_server.host] = name_server
        for machine in world.machines.values():
            machine.clock.step_wall(RealClock().wall_ms() - EPOCH_MS - int(time.target * 1000))
        program = Process(world.machines[PROGRAM], world.network)
        self._host = host = Host(time, self._patch_celery)
        host.env = evolve(real_env(), clock=_ClientClock(time, program.machine.clock), net=program.env.net)
        self._stuck: set[object] = set()
        """The messages in flight that were still unfinished when a skip stopped waiting for them."""
        self._patches = ExitStack()
        self._celery_tasks: Callable[[], set[object]] | None = None
        host.start(self._run)
        host.call(self._leader)
        host.call(partial(trio.sleep_until, START_S))  # until then, time runs faster than the test expects

    def kill(self, node: str = "leader") -> str:
        """Crash "leader", "follower" or a named node, such as "n1", and return its name. It restarts after a second."""
        if node not in (names := ("leader", "follower", *INITIAL_MEMBERS, NAME_SERVER)):
            raise ValueError(f"no node {node!r}; there are {', '.join(names)}")
        return self._host.call(partial(self._kill, node))

    def skip(self, seconds: float | timedelta) -> None:
        """Move the clock of the cluster and its clients forward, so that delayed messages and retries become due.

        The skip waits up to 2 s for each message that a handler has. It does not move `time.time()`.
        """
        self._host.call_blocking(partial(self._skip, _seconds_of(seconds)))

    async def skip_async(self, seconds: float | timedelta) -> None:
        """Like `skip`, for an asyncio test, whose handlers keep running meanwhile."""
        await self._host.call_async(partial(self._skip, _seconds_of(seconds)))

    def close(self) -> None:
        """Stop the clients and the servers. Raises AssertionError if a server has failed."""
        self._host.close()
        if self._world.violation is not None:
            raise AssertionError(f"this is a bug in Quorate: {self._world.violation}")

    async def _run(self, end: trio.Event) -> None:
        world = self._world
        with self._patches, world.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(world.watch, world.event_queue.run)
                for name in (*INITIAL_MEMBERS, NAME_SERVER):
                    nursery.start_soon(world.watch, world.keep_running, self._servers, name)
                await end.wait()
                world.end()
        self._time.is_over = True

    def _patch_celery(self) -> None:
        if self._celery_tasks is None and "quorate.celery" in sys.modules:  # a test may import it at any time
            from quorate.celery._skipped_time import following_skips

            self._celery_tasks = self._patches.enter_context(following_skips(lambda: self._time.skipped_s))

    def _in_flight(self) -> set[object]:
        return self._host.in_flight() | (self._celery_tasks or set)()

    async def _leader(self) -> str:
        """Wait until a broker leads, and the name server knows its Raft group."""
        servers = self._servers

        def is_ready() -> bool:
            listed = {} if servers.name_server is None else servers.name_server.routes.cluster_info().broker_addr_table
            return GROUP in listed and servers.leader() is not None

        with trio.move_on_at(self._time.now + LEADER_S):
            await until(is_ready)
        if (leader := servers.leader()) is None:
            raise RuntimeError(f"no leader within {LEADER_S:.0f} s")
        return leader

    async def _kill(self, node: str) -> str:
        if node == "follower":
            with trio.move_on_at(self._time.now + LEADER_S):  # both followers may be restarting
                await until(lambda: len(self._servers.running()) > 1)
        if node in ("leader", "follower"):
            leader = await self._leader()
            node = leader if node == "leader" else next(each for each in self._servers.running() if each != leader)
        self._world.kill_process(node, power=False, down_seconds=RESTART_SECONDS)
        return node

    async def _skip(self, seconds: float) -> None:
        time = self._time
        await self._wait_for_handlers()
        end = time.target + seconds
        await self._run_until(min(end, time.target + BEFORE_LEAP_S))
        if (leap_to := end - AFTER_LEAP_S) > time.now + AFTER_LEAP_S:
            time.hurry_to(leap_to)
            time.now = leap_to
        await self._run_until(end)

    async def _run_until(self, end: float) -> None:
        while self._time.now < end:
            self._time.hurry_to(step := min(end, self._time.now + STEP_S))
            await trio.sleep_until(step)
            await self._wait_for_handlers()

    async def _wait_for_handlers(self) -> None:
        """Let time pass at its real speed while messages are in flight, or it would outrun their handlers."""
        while waiting := self._in_flight() - self._stuck:
            with trio.move_on_at(self._time.target + HANDLER_S):
                await until(lambda: waiting.isdisjoint(self._in_flight()), 0.005)
            self._stuck = (self._stuck | waiting) & self._in_flight()


def _seconds_of(duration: float | timedelta) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(seconds, int | float) or not 0 <= seconds < math.inf:
        raise ValueError(f"skip takes a timedelta or a number of seconds that is not negative, not {duration!r}")
    return seconds
