"""Runs the shared workloads and checkers (`chaos.workloads`, `chaos.checkers`) in a simulated cluster.

The first violation ends the run. This module also tells the checkers about events that clients cannot observe:
deletions by retention, and wall clock errors of leaders.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

import trio

from broker.state.topics import owner_of
from chaos.checkers.verdict import Checker
from chaos.history import DeadLettered, Event, Expired, Hidden, History, Misdated, Overfull, Received, Removed, Sending
from chaos.sim.full.hosts import MemberHost
from chaos.sim.full.oracle import DRIFT_SHARE, EARLY_SECONDS_MAX, Unread
from chaos.sim.full.plan import COMPACTION, HELD, MIXED, RETENTION
from chaos.sim.full.programs import PROGRAMS, connect
from chaos.sim.full.stored import DLQ_TOPIC_PREFIX
from chaos.sim.full.world import Broken, World
from chaos.sim.machines.process import Process
from chaos.workloads.catalogue import SIMULATED
from chaos.workloads.task_groups import GROUPS, TASKS
from chaos.workloads.workload import AccessPoint, Policies, RaftGroups, Workload, WorkloadContext, number_in
from quorate import Credentials
from quorate.client import Client
from quorate.runtime.delay_levels import parse_levels

EXPIRED: Final = "retention deleted unread messages"
DELAY_LEVELS: Final = "1s 5s 2s 3s"
"""The delay of each delay level on the simulated brokers.

Two levels match RocketMQ's defaults and two do not, because default and custom levels take different code paths.
"""


class Workloads:
    """Runs a simulation's optional workloads, such as POP consumers, and passes their events to the checkers."""

    def __init__(
        self, world: World, namesrv: str, wrong_until: Callable[[], float], first_position: Callable[[], int]
    ) -> None:
        """Create the checkers for the workloads in `world.plan`.

        Two callbacks tell the checkers what clients cannot observe:

        - `wrong_until()` returns a cutoff time. Delayed messages sent before it may arrive early, because a wall clock
          has jumped.
        - `first_position()` returns the log position up to which the log's limits have deleted or hidden messages.
        """
        self._world = world
        self._namesrv = namesrv
        self._wrong_until = wrong_until
        self._first_position = first_position
        self._clients = 0
        self._kept_from = 0
        self._stored: deque[tuple[int, int]] = deque()
        """The log position and number of each message that retention has not deleted yet."""
        self._visible: defaultdict[int, deque[tuple[int, int, int]]] = defaultdict(deque)
        """By queue of the "mixed" workload, the offset, position and number of each message above the floor."""
        self._unpurged: dict[int, int] = {}
        """The number of each of its messages that no purge has covered yet, by log position."""
        self.floors: dict[int, int] = {}
        """The highest floor that any broker has had in each of its queues."""
        self.committed_ends: defaultdict[tuple[str, int], int] = defaultdict(int)
        """By topic and queue id, the offset after the last message that any broker has applied."""
        self._purged_to = 0
        self._misdated = -1.0
        self._workloads: list[Workload] = []
        self._is_busy = False
        names = world.plan.workloads
        self.topics: dict[str, str] = {topic: name for name in names for topic in SIMULATED[name][0].topics}
        """The name of the workload that owns each topic."""
        self._history = History(lambda: world.time.now)
        self._history.listeners.append(self._on_event)
        self._checkers: list[Checker] = [make() for name in names for make in SIMULATED[name][1]]
        for checker in self._checkers:
            checker.clocks_differ = DRIFT_SHARE
        if RETENTION in names:
            world.log_listeners[EXPIRED] = self._reported_expired
        self._ahead = -1.0
        self.ahead(0.0)

    async def run(
        self, raft_groups: RaftGroups, serving: Callable[[], str | None], transfer: Callable[[], None]
    ) -> None:
        """Run all workloads until cancelled. `serving()` returns the leader's name, or None if no node can commit."""
        plan = self._world.plan
        names = plan.workloads
        if not names:
            return
        machines = [self._world.machines[name] for name in PROGRAMS]
        while any(machine.process is None for machine in machines):  # noqa: ASYNC110 - they are about to start
            await trio.sleep(0.01)
        process = self._process_of(PROGRAMS[0])
        async with trio.open_nursery() as nursery:
            for name in names:
                context = WorkloadContext(
                    connect=self._connect,
                    clock=process.env.clock,
                    rng=process.env.rng,
                    history=self._history,
                    rate=plan.rate if name == MIXED else plan.rate / 10,
                    bytes_max=plan.record_bytes_max,
                    delay_levels=parse_levels(DELAY_LEVELS),
                    are_wall_clocks_right=not plan.drift and not {"wall clock", "all clocks"} & {*plan.kinds},
                    policies=Policies(
                        plan.holds_unread,
                        plan.reserve_s,
                        plan.consume_rate,
                        plan.purges,
                        plan.features,
                        plan.outage_s,
                        plan.segment_bytes,
                        plan.disk_bytes,
                        plan.retention_seconds,
                    ),
                    raft_groups=raft_groups,
                    start_host=partial(MemberHost, self._world, self._history, self._namesrv, serving, transfer),
                    access_point=AccessPoint(process.env, [self._namesrv], Credentials()),
                )
                workload = SIMULATED[name][0](context)
                workload.is_busy = self._is_busy
                self._workloads.append(workload)
                nursery.start_soon(workload.run)

    def _process_of(self, machine: str) -> Process:
        process = self._world.machines[machine].process
        assert isinstance(process, Process)
        return process

    @asynccontextmanager
    async def _connect(self, name: str) -> AsyncIterator[Client]:
        """Connect a client, alternating between the client machines so that a partition affects only some clients."""
        self._clients += 1
        machine = PROGRAMS[self._clients % len(PROGRAMS)]
        async with connect(self._world, self._process_of(machine), self._namesrv, name) as client:
            yield client

    def are_busy(self, is_busy: bool) -> None:
        """Set whether producers start new operations."""
        self._is_busy = is_busy
        for workload in self._workloads:
            workload.is_busy = is_busy

    # Events from the workloads and from the simulator

    def _on_event(self, event: Event) -> None:
        if type(event) is Received:
            self._record_deletions()
            if self.topics.get(event.topic) == "pop" and event.offset >= self.committed_ends[event.topic, event.queue]:
                self._world.fail(f"{event.by} has popped message {event.message}, which is not committed")
        if type(event) is Received and self._wrong_until() > self._misdated:
            self._misdated = self._wrong_until()
            self._history.add(Misdated(self._history.now(), "all", self._misdated))
        self._world.note(event.by, repr(event))
        if type(event) is Sending:
            self._world.counts[self.topics[event.topic]] += 1
        for checker in self._checkers:
            checker.feed(event)
            if checker.violations:
                self._world.fail(f"{checker.name}: {checker.violations[0].sentence}")

    def ahead(self, seconds: float) -> None:
        """Let the checkers accept deliveries that are early by `seconds`, because a node's clock runs that far
        ahead."""
        if seconds > self._ahead:
            self._ahead = seconds
            for checker in self._checkers:
                checker.early_seconds = EARLY_SECONDS_MAX + seconds

    def stored(self, unit: Unread, body: bytes) -> None:
        """Remember where a message is stored, so that its deletion by retention can be detected later."""
        if unit.topic.startswith(DLQ_TOPIC_PREFIX):
            group = unit.topic.removeprefix(DLQ_TOPIC_PREFIX)
            self._history.add(DeadLettered(self._history.now(), "all", number_in(body), group))
        if self.topics[unit.topic] in (HELD, COMPACTION, RETENTION):  # no deletion excuses a loss there
            return
        number = number_in(body)
        self._stored.append((unit.position, number))
        if self.topics[unit.topic] == MIXED:
            self._visible[unit.queue_id].append((unit.offset, unit.position, number))
            self._unpurged[unit.position] = number
            self.hidden({}, 0)

    def hidden(self, floors: Mapping[int, int], purged_to: int, excess_to: int = 0) -> None:
        """Report what a broker hides of the "mixed" workload, given its floors and the position of its last purge.

        `retention_bytes` may hide the messages before `excess_to`. They are checked like those that a trim removes.
        """
        history, self._purged_to = self._history, max(self._purged_to, purged_to)
        for position in [each for each in self._unpurged if each < self._purged_to]:
            history.add(Hidden(history.now(), "all", self._unpurged.pop(position), True))
        self.floors |= {queue: floor for queue, floor in floors.items() if floor > self.floors.get(queue, 0)}
        for queue, floor in self.floors.items():
            while self._visible[queue] and self._visible[queue][0][0] < floor:
                _offset, position, number = self._visible[queue].popleft()
                if position < self._first_position():
                    continue  # `_record_deletions` reports it
                now = history.now()
                history.add(Removed(now, "all", number) if position < excess_to else Hidden(now, "all", number, False))

    def _record_deletions(self) -> None:
        position = self._first_position()
        if position <= self._kept_from:
            return
        self._kept_from = position
        if self._world.faults_applied["full disk"] and self._world.plan.delete_when_full:
            self._history.add(Overfull(self._history.now(), "all"))
        while self._stored and self._stored[0][0] < position:
            self._history.add(Removed(self._history.now(), "all", self._stored.popleft()[1]))

    # Final check

    def awaited(self) -> str | None:
        """Describe an event that a checker is still waiting for, such as a delivery, or return None."""
        self._record_deletions()
        return next((f"{each.name}: {what}" for each in self._checkers if (what := each.awaited())), None)

    def counted_expired(self, group: str, count: int) -> None:
        """Tell the checkers how many messages a broker has counted as deleted before `group` had read them."""
        self._history.add(Expired(self._history.now(), "all", group, count))

    def _reported_expired(self, node: str, fields: Mapping[str, Any]) -> None:
        group, topic = fields["consumer_group"], fields["topic"]
        if topic == TASKS or owner_of(topic) in GROUPS:
            self._history.add(Expired(self._history.now(), node, group, fields["messages"]))

    def check(self) -> None:
        """Collect the verdicts of all checkers. Raises Broken on a violation."""
        for checker in self._checkers:
            verdict = checker.finish()
            if verdict.outcome == "broken":
                raise Broken(
                    f"{verdict.checker}: {checker.violations[0].sentence if checker.violations else verdict.sentence}"
                )
