"""The simulated environment of one run: machines, network, trace, and the supervision of processes.

A `SystemUnderTest` decides what runs on the machines: a bare Raft group (`groups.py`) or a whole cluster
(`cluster.py`).
"""

from __future__ import annotations

import hashlib
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from random import Random
from typing import Any, Protocol
from zlib import crc32

import trio

from chaos.sim.full.plan import FullPlan
from chaos.sim.machines.clock import EventQueue, NodeClock, VirtualTime
from chaos.sim.machines.disk import Disk
from chaos.sim.machines.machine import Machine
from chaos.sim.machines.network import Network
from chaos.sim.machines.process import Process
from chaos.sim.randomness import stream
from dledger.group import RaftGroup
from dledger.store.failure import FAILED_FILE
from quorate import Credentials
from quorate.runtime.boundaries import CONNECTION, REQUEST, TASK, leaves, observe_contained
from quorate.runtime.logs import Logger

POLL_SECONDS = 0.05
RESTART_SECONDS = 1.0
"""How long a supervisor waits before it restarts a node that stopped on its own."""
CONTAINED_EVENTS = {f"{scope} failed unexpectedly": scope for scope in (REQUEST, CONNECTION, TASK)}
"""The log events with which a failure boundary reports an exception, and what the exception has ended."""
"""The event that a broker logs when a request handler raises an exception."""


async def until(condition: Callable[[], bool], every_seconds: float = POLL_SECONDS) -> None:
    while not condition():  # noqa: ASYNC110 - the state of other machines, no event to wait for
        await trio.sleep(every_seconds)


class Broken(AssertionError):
    """An invariant is violated. The message says which one."""


class RaftNodes(Protocol):
    """The interface through which faults inspect the members of the simulated Raft group."""

    @property
    def groups(self) -> Mapping[str, RaftGroup]:
        """Maps each node's name to its `RaftGroup` object. After a restart, this is the object of the new process."""

    def leader(self) -> str | None:
        """Return the name of the running leader that serves requests, or None.

        If several nodes believe that they lead, the one with the highest term is returned.
        """

    def is_usable(self, name: str) -> bool:
        """Return whether a node is running and not paused."""

    def is_healthy(self) -> bool:
        """Return whether every member is running and has all committed entries."""

    def lost_directory(self, name: str, *, is_formatted: bool) -> None:
        """Record that a member's directory was replaced by an old copy or, with `is_formatted`, erased."""


class SystemUnderTest(RaftNodes, Protocol):
    """The programs that run on the simulated machines, with the operations and checks that a run needs."""

    victim: str
    """The only node whose log may be corrupted in this run."""

    def log_folder(self, name: str) -> str:
        """Return the directory of a node's log segments."""

    def may_damage_victim(self, *, with_power_cut: bool) -> bool:
        """Return whether a fault may corrupt the Raft log of node `self.victim` now. The Raft group must be healthy.

        Before returning True, record the node's applied index, so that a later check can detect silently lost entries.
        Set `with_power_cut` if the node will also lose power: only its durable entries are then expected to survive.
        """

    async def run_node(self, process: Process, task_status: trio.TaskStatus[Any]) -> None:
        """Run the program of one process until it is cancelled or exits."""

    async def run_workload(self) -> None:
        """Keep the clients generating load, until cancelled."""

    async def finish_workload(self) -> None:
        """Let the clients complete their work after the faults have ended."""

    def may_lose_power(self, name: str) -> bool:
        """Return whether all acknowledged data would survive if this machine lost power now."""

    async def stop_node(self, name: str) -> None:
        """Shut a running node down gracefully."""

    def transfer(self, target: str) -> None:
        """Transfer leadership to `target`. If `target` is not a voting follower, the leader picks a successor."""

    async def change_members(self, rng: Random) -> None:
        """Make one valid membership change."""

    async def make_mistake(self, kind: str, seconds: float, rng: Random) -> None:
        """Simulate an operator error that destroys one node's data. `kind` is "format" or "old copy"."""

    async def fall_behind(self, rng: Random) -> None:
        """Keep a follower down for a long time, and check that it catches up."""

    async def change_topics(self, kind: str, rng: Random) -> None:
        """Delete and recreate a topic, or change a queue count. `kind` is one of `plan.TOPIC_FAULTS`."""

    def delete_expired(self) -> None:
        """Make the leader delete its expired segments now."""

    def is_excused(self, process: Process, error: BaseException) -> bool:
        """Return whether the injected disk faults justify a node's exit with this error."""

    def unsettled(self) -> str | None:
        """Describe what is still unfinished after the faults have ended, such as a lagging member, or return None."""

    async def check(self) -> None:
        """Run the final checks. Raises Broken on a violation."""

    def leftovers(self) -> str | None:
        """Describe a proposal that still counts as pending after all work has finished, or return None."""

    def describe(self, name: str) -> str:
        """Describe the state of one node in one line."""


class SimLogger(Logger):
    """A logger that writes a node's diagnostic messages to the simulation's event trace."""

    __slots__ = ("_node", "_world")

    def __init__(self, world: World, node: str, fields: dict[str, Any]) -> None:
        super().__init__("sim", fields)
        self._world = world
        self._node = node

    def bind(self, **fields: Any) -> Logger:
        return SimLogger(self._world, self._node, {**self._fields, **fields})

    def _log(self, level: str, event: str, fields: dict[str, Any], traceback: bool = False) -> None:
        self._world.logged[event] += 1
        if event in CONTAINED_EVENTS:
            self._world.contained(self._node, CONTAINED_EVENTS[event], sys.exc_info()[1])
        elif event in self._world.log_listeners:
            self._world.log_listeners[event](self._node, fields)
        elif level == "warning" and self._node in self._world.warning_listeners:
            self._world.warning_listeners[self._node](event)
        if level != "debug" or self._world.keeps_trace:
            text = " ".join([event, *(f"{key}={value!r}" for key, value in {**self._fields, **fields}.items())])
            if level == "debug":
                self._world.remark(self._node, text)
            else:
                self._world.note(self._node, text)


class World:
    """The machines, network and event trace of one simulation that runs the real servers."""

    subnet = "10.0.0"

    def __init__(self, plan: FullPlan, time: VirtualTime, *, keep_trace: bool = False) -> None:
        self.plan = plan
        self.faults_applied: Counter[str] = Counter()
        self.time = time
        self.event_queue = EventQueue(time)
        self.keeps_trace = keep_trace
        self.trace: list[str] = []
        self._hash = hashlib.sha256()
        self.counts: Counter[str] = Counter()
        self.logged: Counter[str] = Counter()
        """The number of times that the nodes logged each event."""
        self.log_listeners: dict[str, Callable[[str, Mapping[str, Any]], object]] = {}
        """Callbacks to run when a node logs a message, keyed by the message's event name.

        Each callback receives the node's name and the key-value pairs of the message.
        """
        self.warning_listeners: dict[str, Callable[[str], object]] = {}
        """Callbacks that receive the text of each warning, keyed by the name of the machine that logs it."""
        self.violation: str | None = None
        self.at_seconds = 0.0
        self.standing: tuple[str, ...] = ()
        self.scope = trio.CancelScope()
        self.network = Network(plan.seed, self.event_queue, lambda: time.now, self._observe)
        self.network.latency = plan.latency
        self.network.jitter = plan.jitter
        self.machines: dict[str, Machine] = {}
        self.rng = stream(plan.seed, "world")
        self.delivered = 0
        self.credentials: Credentials | None = None
        """The keys of the usual client programs."""

    # Machines

    def add_machine(self, name: str, *, is_spare: bool = False) -> Machine:
        plan, rng = self.plan, stream(self.plan.seed, f"machine/{name}")
        clock = NodeClock(
            self.time,
            rate=1.0 + plan.drift * rng.uniform(-1, 1),
            wall_offset_ms=int(rng.uniform(-1, 1) * plan.drift * 1000),
        )
        quota = plan.disk_bytes * (2 if name in plan.larger_disks else 1)
        disk = Disk(name, stream(plan.seed, f"disk/{name}"), quota=quota, sync_seconds=plan.sync_seconds)
        disk.cold = plan.cold
        disk.prepare_folder(f"/{name}")
        machine = Machine(
            name, f"{self.subnet}.{len(self.machines) + 1}", plan.seed, self.time, self.event_queue, clock, disk
        )
        machine.is_spare = is_spare
        self.machines[name] = machine
        self.network.hosts[machine.host] = machine
        return machine

    @property
    def may_delete_needed(self) -> bool:
        """Whether a full disk may have deleted needed messages: after a fault, or as the true sizes justified."""
        return bool(self.faults_applied["full disk"] or self.counts["deleted_needed"])

    def logger(self, name: str) -> Logger:
        return SimLogger(self, name, {})

    # The trace

    def note(self, who: str, what: str) -> None:
        """Add a line to the run's trace, and update the hash that is used to check that reruns are identical.

        Every run of the same seed must therefore produce the same lines.
        """
        line = f"{self.time.now:10.6f} {who:4} {what}"
        self._hash.update(line.encode())
        if self.keeps_trace:
            self.trace.append(line)

    def remark(self, who: str, what: str) -> None:
        """Add a line to the run's trace, but leave it out of the hash that is used to check that reruns are
        identical."""
        self.trace.append(f"{self.time.now:10.6f} {who:4}   {what}")

    def _observe(self, name: str, data: bytes) -> None:
        self.delivered += 1
        line = f"{self.time.now:.9f}{name}{len(data)}/{crc32(data):08x}"
        self._hash.update(line.encode())

    @property
    def trace_hash(self) -> str:
        return self._hash.hexdigest()[:16]

    def fail(self, what: str) -> None:
        """Record a violation and end the run. Only the first violation is kept. Safe to call from any task or
        callback."""
        if self.violation is None:
            self.violation = what
            self.at_seconds = self.time.now
            self.note("all", f"BROKEN: {what}")
            self.end()

    async def watch(self, part: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        """Run the async function `part` as a task of the simulator.

        Any exception fails the run, because a bug in the code under test may have caused it.
        """
        try:
            await part(*arguments)
        except* Exception as raised:  # a bug in the product may cause any exception
            for error in leaves(raised):
                self.fail(f"the simulator failed with {type(error).__name__}: {error}{where(error)}")

    @contextmanager
    def checking_boundaries(self) -> Iterator[None]:
        """Fail the run if the block contains an exception that no node logs, and that `contained` therefore misses."""
        with observe_contained() as seen:
            yield
        if len(seen) > sum(self.logged[event] for event in CONTAINED_EVENTS):
            self.fail(f"an exception was contained in a {'; a '.join(seen)}")

    def contained(self, name: str, scope: str, error: BaseException | None) -> None:
        """Fail the run if a node has contained an exception other than a disk error (OSError)."""
        process = self.machines[name].process
        if process is not None and not process.is_dead and error is not None and not isinstance(error, OSError):
            self.fail(f"{name} failed to handle a {scope}: {type(error).__name__}: {error}{where(error)}")

    def stop_and_describe(self, system: SystemUnderTest) -> None:
        """End the run now, and record the state of each node."""
        self.at_seconds = self.time.now
        self.standing = tuple(system.describe(name) for name in self.plan.members)
        self.end()

    def end(self) -> None:
        """Stop the run and kill all processes, without waiting for their worker threads."""
        self.scope.cancel()
        for machine in self.machines.values():
            machine.clock.is_retired = True
            if machine.process is not None:
                machine.process.die(power=False, rng=self.rng)

    # The nodes

    async def settle(self, system: SystemUnderTest) -> None:
        await until(lambda: system.unsettled() is None)

    async def keep_running(self, system: SystemUnderTest, name: str) -> None:
        """Run a machine's process and restart it whenever it ends, as a supervisor does."""
        machine = self.machines[name]
        await self._wait_for_restart(machine)
        while True:
            process = Process(machine, self.network)
            self.note(name, f"starts, process {process.number}")
            self.counts["starts"] += 1
            error: BaseException | None = None
            with process.scope:
                try:
                    await system.run_node(process, trio.TASK_STATUS_IGNORED)
                except* Exception as raised:  # every exception of a node is checked below
                    error = raised
            if process.is_dead:
                await self._wait_for_restart(machine)
                continue
            process.die(power=False, rng=self.rng)
            for each in leaves(error) if error else ():
                self.note(name, f"ended: {type(each).__name__}: {each}")
                if not system.is_excused(process, each):
                    self.fail(f"{name} ended with {type(each).__name__}: {each}{where(each)}")
                is_marked = any(path.endswith(f"/{FAILED_FILE}") for path in machine.disk.paths_below(f"/{name}"))
                if "sync of the log in" in str(each) and not (is_marked or machine.disk.was_full_until):
                    self.fail(f"{name} has not recorded that a sync failed, so its next start trusts the page cache")
            await trio.sleep(RESTART_SECONDS)
            await self._wait_for_restart(machine)

    async def _wait_for_restart(self, machine: Machine) -> None:
        """Wait until it is time to restart the machine's process.

        This polls instead of sleeping once, because the restart time can move forward when fault injection ends.
        """
        while machine.is_spare or machine.restart_at > self.time.now:
            left = POLL_SECONDS if machine.is_spare else machine.restart_at - self.time.now
            await trio.sleep(min(POLL_SECONDS, left))

    # Faults

    def links_of(self, name: str) -> list[tuple[str, str]]:
        """Return both directions of every link of a machine, as pairs of hosts."""
        host = self.machines[name].host
        return [pair for other in self.network.hosts if other != host for pair in ((host, other), (other, host))]

    def partition(self, links: list[tuple[str, str]], seconds: float) -> None:
        self.counts["partitions"] += 1
        for origin, target in links:
            self.network.cut(origin, target)

        def heal() -> None:
            self.note("!!", "a partition ends")
            for origin, target in links:
                self.network.heal(origin, target)

        self.event_queue.call_after(seconds, heal)

    def kill_process(self, name: str, *, power: bool, down_seconds: float) -> None:
        """Kill a machine's process or cut its power. The process restarts after `down_seconds`."""
        machine = self.machines[name]
        process = machine.process
        if process is None or process.is_dead:
            return
        self.note(name, "loses power" if power else "is killed")
        self.counts["power_losses" if power else "crashes"] += 1
        machine.restart_at = self.time.now + down_seconds
        if power and self.plan.flush == "async":
            machine.lost_at = self.time.now
        process.die(power=power, rng=stream(self.plan.seed, f"death/{name}/{process.number}"))


def where(error: BaseException) -> str:
    """Return " (file:line function)" for the place where `error` was raised, or "" if it has no traceback."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    if trace is None:
        return ""
    code = trace.tb_frame.f_code
    return f" ({'/'.join(code.co_filename.split('/')[-2:])}:{trace.tb_lineno} {code.co_name})"
