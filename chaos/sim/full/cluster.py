"""A whole cluster as the system under test: a name server, three brokers, and programs that use the `quorate` client.

It exercises the real registration, routing, heartbeats, sends, forwarding, long polls, rebalancing, consumer offsets,
delays, retries, dead letters and topic changes. `programs.py` defines the clients, and `oracle.py` checks their
results.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, Final

import cbor2
import trio
from attrs import evolve

from broker.cluster.subscriptions import POLL_S
from broker.config import BrokerConfig
from broker.grpc.front import Front
from broker.node import BrokerNode
from broker.storage.queue_repair import UnitsLost
from broker.storage.records import UNIT, decode_record
from chaos.sim.full.cluster_checks import check_connections, check_keys, wrong_route
from chaos.sim.full.deletion_check import DeletionChecker
from chaos.sim.full.operators import Operators
from chaos.sim.full.oracle import Names, Oracle, Place, Sent, number_in
from chaos.sim.full.plan import COMPACTION, HANDLERS, HELD, INITIAL_MEMBERS, MIXED, RETENTION, FullPlan
from chaos.sim.full.programs import PROGRAMS, QUEUES_MAX, Readers, Senders, Sending
from chaos.sim.full.read_check import ReadChecker
from chaos.sim.full.servers import BROKER_PORT, NAMESRV_PORT, PEER_PORT, ServerSystem
from chaos.sim.full.visible_check import VisibleChecker
from chaos.sim.full.workloads import DELAY_LEVELS, Workloads
from chaos.sim.full.world import Broken, World
from chaos.sim.machines.machine import ProcessDead
from chaos.sim.machines.process import Process
from chaos.workloads.held import SECOND
from chaos.workloads.mixed import GROUPS
from chaos.workloads.mixed_members import TOPIC as MIXED_TOPIC
from chaos.workloads.workload import RaftGroups
from dledger.core.types import Role
from dledger.limits import KEPT_CLOSED

POLL_SECONDS: Final = 0.1
SAMPLE_SECONDS: Final = 1.0
STALL_SECONDS: Final = 0.3
REPAIR_SECONDS: Final = 30.0
"""The time limit for repairing a corrupted segment."""
SECOND_NODE: Final = "b0"
"""The only node of the second Raft group, which exists for the "held" workload. No fault aims at it."""
ADDED_AT: Final = 5.0


def names_of(plan: FullPlan) -> Names:
    """Return the names of the test's topics and consumer group. `plan` sets their lengths, to test long names."""
    topic, remade = (name.ljust(plan.topic_letters, "_") for name in ("Orders", "Comings"))
    return Names(topic=topic, remade=remade, group="readers".ljust(plan.group_letters, "_"))


def _trimmed_to(node: BrokerNode) -> int:
    """Return the byte position at which the Raft log will begin once retention has deleted the expired segments."""
    return max(node.group.first_position, node.state.queues.trimmed_to)


def _spared_bytes(node: BrokerNode) -> int:
    """Return the bytes of the deduplication window that a needed message keeps from a trim. Compaction spares them."""
    group, recent = node.group, node.broker.topic_retention.recent_position
    is_spared = node.config.group.retention_bytes is None and node.state.trim_floor() < group.trim_limit()
    return group.end_position - max(recent, group.log_position) if is_spared else 0


def _stored_bytes(node: BrokerNode) -> int:
    """Return the size of the retained files and of the segments that are not trimmed."""
    group = node.group
    return group.end_position - max(group.log_position, _trimmed_to(node)) + group.statistics().retained_bytes


class ClusterSystem(ServerSystem):
    """A simulated cluster: its name server and brokers, the client programs, and the checks of their results."""

    def __init__(self, world: World) -> None:
        super().__init__(world, PROGRAMS)
        self.names = names = names_of(world.plan)
        self._workloads = workloads = Workloads(world, self.namesrv, self._wrong_until, self._kept_from)
        self.oracle = oracle = Oracle(world, names, self._has_missed, workloads.topics)
        oracle.has_short_window = bool({COMPACTION, RETENTION} & {*world.plan.workloads})
        self._sending = sending = Sending(world, oracle, names, self._leader_address)
        self._senders = Senders(world, oracle, names, sending)
        self._readers = Readers(world, oracle, names, sending, self._senders)
        self._operators = Operators(world, names)
        self._visible = VisibleChecker(world, self)
        self._deletions = DeletionChecker(world, self)
        self._checks_deletions = bool({HELD, COMPACTION, RETENTION} & {*world.plan.workloads})
        self.reads = ReadChecker(world, self, self._deletions)
        self._sample_at = 0.0 if {HELD, COMPACTION} & {*world.plan.workloads} else math.inf
        self._behind_at: dict[str, float] = {}
        """The last time at which each node was seen to be down or lagging."""
        self._applied_index = 0
        self._committed = (0, 0.0)
        """The leader's committed position, and when it was last seen to advance or to be the end of the log."""
        self._ends: list[tuple[float, float]] = []
        """The time and the committed position of each recent measurement of the log's size."""
        self._lives: dict[str, int] = {}
        self._limited_to = 0
        """The position after the newest message that a limit of the log has hidden where it could not trim."""
        self._floor_readers: dict[str, Callable[[], None]] = {}
        self._second: BrokerNode | None = None
        if HELD in world.plan.workloads:
            world.add_machine(SECOND_NODE).restart_at = ADDED_AT if "added" in world.plan.features else 0.0

    def _leader_address(self) -> str | None:
        leader = self.leader()
        return None if leader is None else f"{self._world.machines[leader].host}:{BROKER_PORT}"

    def _serving(self) -> str | None:
        """Return the name of the leader, unless its commits have stalled."""
        leader, now = self.leader(), self._world.time.now
        if leader is not None:
            group = self.nodes[leader].group
            if group.committed_position != self._committed[0] or group.committed_position == group.end_position:
                self._committed = group.committed_position, now
        return leader if now - self._committed[1] < STALL_SECONDS else None

    def _failures(self, host: str) -> object:
        fronts = [node.broker.grpc.front for node in self.nodes.values() if node.group.is_serving]
        losses = [front.forwarder.backlog.via if isinstance(front, Front) else "/0" for front in fronts]
        return self.elections, losses, [each.pauses for each in self._world.machines.values() if each.host == host]

    @property
    def entries(self) -> int:
        return len(self.oracle.units)

    @property
    def elections(self) -> int:
        return len(self.oracle.leaders)

    @property
    def operations(self) -> list[Sent]:
        return self.oracle.sent

    # Processes

    async def run_program(self, process: Process) -> None:
        if process.machine.name == "p0":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._senders.run, process, self.namesrv)
                groups = RaftGroups(
                    self._excess_bytes, self._remove_second, self._know_subscribers, self._are_listed, self._failures
                )
                nursery.start_soon(self._workloads.run, groups, self._serving, lambda: self.transfer(""))
                if RETENTION in self._plan.workloads:
                    nursery.start_soon(self.reads.run, process)
        elif process.machine.name == SECOND_NODE:
            await self._run_second(process)
        else:
            await self._readers.run(process, self.namesrv)

    async def _run_second(self, process: Process) -> None:
        name, config = SECOND_NODE, self.broker_config(SECOND_NODE, auto_create_topic=False)
        # It has no other topic, so a work queue must free its space without a size limit.
        limit = None if "work queue" in self._plan.features else config.group.retention_bytes
        peers = {name: self._address(name)}
        group = evolve(config.group, group=SECOND, peers=peers, founders=(name,), retention_bytes=limit)
        config = evolve(config, broker_name=SECOND, group=group)
        self._second = BrokerNode(process.env, config, log=self._world.logger(name))
        await self._second.run()

    def _remove_second(self, _name: str) -> None:
        self._second, self._world.machines[SECOND_NODE].is_spare = None, True
        self._world.kill_process(SECOND_NODE, power=False, down_seconds=0.0)

    def _leaders(self) -> list[BrokerNode]:
        return [node for node in (self.nodes.get(self.leader() or ""), self._second) if node is not None]

    def _know_subscribers(self, topic: str) -> bool:
        holds = [node.state.holds for node in self._leaders()]
        return all(each.are_subscribers_known(topic) for each in holds if topic in each)

    def _are_listed(self) -> bool:
        listed = {} if self.name_server is None else self.name_server.routes.cluster_info().broker_addr_table
        return all(node.state.config.broker_name in listed for node in self._leaders())

    def _excess_bytes(self) -> int:
        sizes = [_stored_bytes(node) - _spared_bytes(node) for node in self._leaders()]
        limit = self._plan.retention_bytes
        # With several Raft groups, finished tasks stay until the next poll, for subscribers that it may reveal.
        now, leader = self._world.time.now, self.nodes.get(self.leader() or "")
        end = math.inf if leader is None else leader.group.committed_position
        self._ends = [each for each in (*self._ends, (now, end)) if each[0] > now - POLL_S]
        recent_from = math.inf if self._second is None else self._ends[0][1]
        return max(self._visible.excess_bytes(recent_from), max(sizes, default=0) - limit if limit else 0)

    def broker_config(self, name: str, **settings: Any) -> BrokerConfig:
        return super().broker_config(
            name,
            default_topic_queues=QUEUES_MAX,
            # Small enough that files are rolled, indexes sealed and checkpoints taken during a short run.
            queue_file_units=200,
            open_queue_files=4,
            index_segment_keys=256,
            checkpoint_interval_ms=2_000,
            checkpoint_log_bytes=65_536,
            checkpoint_meta_bytes=8_192,
            drain_s=1.0,
            delay_levels=DELAY_LEVELS,
            transaction_check_interval_ms=1_500,
            transaction_timeout_ms=1_000,
            # Longer than clients trust a lock, but short enough to free a dead client's queues before the run ends.
            lock_lease_ms=60_000 if HANDLERS in self._plan.workloads else 45_000,
            # Compaction spares the window's messages while there is space, and one transaction stays open for long.
            **({"dedup_window_ms": 2_000, "transaction_check_max": 1_000} if self.oracle.has_short_window else {}),
            **settings,
        )

    def built(self, process: Process, node: BrokerNode) -> None:
        name = process.machine.name
        oracle, topics = self.oracle, node.state.topics.committed

        def leads(role: Role, term: int, _leader: str | None, _ready: bool) -> None:
            if not process.is_dead:
                oracle.leads(name, role, term)

        def dispatched(topic: str, queue_id: int, max_offset: int, units: bytes) -> None:
            if not process.is_dead:
                # One entry may create a retry topic and store its first message.
                config = topics.get(topic) or node.state.topics.get_pending(topic)
                queues = 0 if config is None else max(config.read_queue_nums, config.write_queue_nums)
                oracle.dispatched(name, topic, queue_id, max_offset, units, queues)
                if topic in self._workloads.topics:
                    ends = self._workloads.committed_ends
                    ends[topic, queue_id] = max(ends[topic, queue_id], max_offset)
                    self._workloads.ahead(process.machine.clock.ahead)

        def topics_changed(changed: list[str]) -> None:
            if self.names.remade in changed and self.names.remade not in topics:
                oracle.deleted(node.state.applied_index)

        def floors_raised() -> None:
            if not process.is_dead:
                self._note_limits(node)
                purged_to = node.state.tables.purges.committed.get(MIXED_TOPIC, 0)
                limit = node.config.group.retention_bytes
                excess_to = node.group.trim_limit() if limit is not None and _stored_bytes(node) > limit else 0
                self._workloads.hidden(node.state.queues.floors.get(MIXED_TOPIC, {}), purged_to, excess_to)

        if self._checks_deletions:
            self._deletions.watch(node)
        node.state.on_role.append(leads)
        node.state.tables.floors.on_raised.append(floors_raised)
        self._floor_readers[name] = floors_raised
        node.state.on_dispatch.append(dispatched)
        node.state.on_topics_changed.append(topics_changed)

    def _note_limits(self, node: BrokerNode) -> None:
        """Update `_limited_to` from a node's floors. Limits spare the newest segments, so no floor there counts."""
        plan, segment_bytes = self._plan, self._plan.segment_bytes
        is_limited = plan.retention_bytes or plan.retention_seconds < 3600 or "full disk" in plan.kinds
        is_limited = is_limited or RETENTION in plan.workloads
        old = (self.oracle.newest_position // segment_bytes - KEPT_CLOSED + 1) * segment_bytes if is_limited else 0
        for topic, floors in node.state.queues.floors.items():
            for queue_id, floor in floors.items():
                position = self.oracle.positions.get((topic, queue_id, floor - 1))
                if position is None or floor <= node.state.tables.floors.purged_to(topic, queue_id):
                    continue
                if position < old:
                    self._limited_to = max(self._limited_to, position + 1)

    # The run

    async def change_topics(self, kind: str, rng: Random) -> None:
        if self._readers.client is not None:
            await self._operators.change(self._readers.client.admin, kind, rng)

    async def run_workload(self) -> None:
        self._senders.is_busy = True
        self._workloads.are_busy(True)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(super().run_workload)
                while True:
                    await trio.sleep(POLL_SECONDS)
                    self._read_what_is_new()
        finally:
            self._senders.is_busy = False
            self._workloads.are_busy(False)

    def _read_what_is_new(self) -> None:
        """Read and check the messages that brokers have added to their queues since the last call.

        The messages are read from the log during the run, because retention may delete them before the final check.
        """
        waiting, self.oracle.to_read = self.oracle.to_read, []
        groups = [self.nodes[name].group for name in self.running()]
        self._note_lagging_nodes()
        kept_from = self._kept_from()
        for unit in waiting:
            record = None
            for group in groups:
                with suppress(ProcessDead):  # the node's next process has not opened its log yet
                    record = record or group.read(unit.position, unit.size)
            if record is None:
                self.oracle.to_read.append(unit)
            elif unit.topic in self._workloads.topics:
                self._workloads.stored(unit, decode_record(record).body)
            else:
                self.oracle.found(unit, decode_record(record).body, kept_from=kept_from)
        if self._world.time.now >= self._sample_at:
            self._sample_at = self._world.time.now + SAMPLE_SECONDS
            self._visible.sample()
        if self._checks_deletions:
            self._deletions.sample(self._serving())
        for read_floors in self._floor_readers.values():  # a purge of empty queues raises no floor
            read_floors()
        if self.name_server is not None:
            names = {f"{self._world.machines[name].host}:{BROKER_PORT}": name for name in self._plan.members}
            wrong = wrong_route(self.name_server.routes, names, self.oracle.leaders)
            if wrong is not None:
                self._world.fail(wrong)

    def _kept_from(self) -> int:
        """Return the first log position from which the limits of the log have spared everything, on every broker."""
        kept_from = self._limited_to
        for name in self.running():
            with suppress(ProcessDead):  # the machine's next process has not opened its log yet
                kept_from = max(kept_from, _trimmed_to(self.nodes[name]))
        return kept_from

    def _note_lagging_nodes(self) -> None:
        """Record the current time for each node that is down, newly restarted or lagging.

        This method is called periodically. A node is lagging if it lacks entries that were already applied on another
        node at the time of the previous call.
        """
        now, applied_before = self._world.time.now, self._applied_index
        for name in self._plan.members:
            lives = self._world.machines[name].lives
            if self.is_usable(name) and self._lives.get(name) == lives:
                statistics = self.groups[name].statistics()
                self._applied_index = max(self._applied_index, statistics.applied_index)
                if statistics.written_index >= applied_before:
                    continue
            self._lives[name] = lives
            self._behind_at[name] = now

    def _has_missed(self, name: str, since: float) -> bool:
        return self._behind_at.get(name, -1.0) >= since - POLL_SECONDS

    def _wrong_until(self) -> float:
        """Return the send time before which delayed messages are allowed to arrive early, or -1 if none are.

        Early delivery needs a leader whose wall clock has jumped. If that node was lagging when a message was sent, it
        computes the message's age from its own wall clock, so the delay can end too soon.
        """
        leaders = {name for name in self.oracle.leaders.values() if self._world.machines[name].clock.steps}
        return max((self._behind_at.get(name, -1.0) + POLL_SECONDS for name in leaders), default=-1.0)

    async def finish_workload(self) -> None:
        """Finish the clients' work: send a few last messages, and wait until all messages are delivered.

        Queues that the test removed by shrinking a topic are restored first, so that their messages can be consumed.
        """
        if self._readers.client is not None:
            await self._operators.restore(self._readers.client.admin)
        await self._senders.send_last()
        while self._outstanding() is not None:  # noqa: ASYNC110 - programs on two machines, no event to wait for
            await trio.sleep(POLL_SECONDS)

    def _outstanding(self) -> str | None:
        """Describe a send or delivery that is still outstanding, or return None."""
        if self._senders.is_refused:
            return "messages are still refused"
        if self._sending.open:
            return f"{self._sending.open} sends have no response"
        self._read_what_is_new()
        leader = self.leader()
        if leader is None:
            return "no leader"
        missing = self._missing(leader)
        if missing:
            return f"{len(missing)} acknowledged messages are not delivered, first {missing[0]}"
        return self._workloads.awaited() or self.reads.awaited

    def _missing(self, leader: str) -> list[int]:
        """Return the ids of the test messages that the consumer group should have received but has not.

        Messages that retention has deleted are not reported. Once retention has deleted anything, retried and rejected
        messages are not reported either, because their copies in the retry or dead-letter topic may be gone.
        """
        oracle = self.oracle
        kept_from = max(self._limited_to, _trimmed_to(self.nodes[leader]))
        missing: list[int] = []
        for number, copies in oracle.copies.items():
            is_remade = copies[0].is_remade
            first = max(kept_from, oracle.cleared_to + 1) if is_remade else kept_from
            places = oracle.places.get(number)
            if places:
                left = [place for position, place in places.items() if position >= first]
                is_due = bool(left)
            else:
                left = []
                is_due = any(each.outcome == "acknowledged" and not self._is_lost(each, first) for each in copies)
            is_settled = number in oracle.delivered or number in oracle.dead
            is_settled = is_settled or (is_remade and any(map(oracle.is_passed, left)))
            is_settled = is_settled or (kept_from > 0 and (number in oracle.retried or number in oracle.rejected))
            if is_due and (not is_settled or not (is_remade or all(place in oracle.consumed for place in left))):
                missing.append(number)
        return missing

    def _is_lost(self, sent: Sent, first: int) -> bool:
        """Return whether retention may have deleted an acknowledged message before it was read.

        Retention has deleted the log up to position `first`. Delayed messages are protected from retention until they
        are due, unless a disk fills up.
        """
        if sent.kind == "delayed":
            return first > 0 and self._world.may_delete_needed
        return sent.position < first

    # Final check

    def unsettled(self) -> str | None:
        return self._outstanding() or self.why_not_converged()

    async def check(self) -> None:
        """Run the final checks on every broker.

        Each acknowledged message must be at its acknowledged offset, without duplicates. All brokers must have equal
        logs, queues and metadata tables.
        """
        await self._find_damage()
        for name in self.members():
            for is_remade in (False, True):
                self._check_messages(name, is_remade=is_remade)
            check_keys(name, self.nodes[name], self.names.topic)
            for queue_id, floor in self._workloads.floors.items():
                if (first := self.nodes[name].state.queues.min_offset(MIXED_TOPIC, queue_id)) < floor:
                    raise Broken(f"{name} shows queue {queue_id} from {first} on, and it was hidden up to {floor}")
        self._visible.check()
        self._check_tables()
        self.check_logs_equal()
        ports = {PEER_PORT: "raft group", NAMESRV_PORT: "name server"}
        check_connections(self._world.network, self._plan.members, ports)
        self._report_expired()
        self._workloads.check()

    def _report_expired(self) -> None:
        """Pass on the counts of expired messages. They are in memory, so only a node that never restarted has all."""
        nodes = [self.nodes[name] for name in INITIAL_MEMBERS if self._has_seen_all(name)]
        for group in GROUPS if nodes and MIXED in self._plan.workloads else ():
            counts = [
                sum(node.broker.expired.of(group, topic) for topic in node.state.queues.topics()) for node in nodes
            ]
            self._workloads.counted_expired(group, max(counts))

    def _has_seen_all(self, name: str) -> bool:
        is_first_process = name in self.members() and self._world.machines[name].lives == 1
        return is_first_process and not self.groups[name].statistics().counters["installs"]

    async def _find_damage(self) -> None:
        """Wait until the node whose files a fault has damaged, if any, has repaired them.

        A node only notices corruption when it reads the data, so this method reads all of the node's messages.
        """
        await trio.lowlevel.checkpoint()
        counts = self._world.counts
        if not (counts["flips"] or counts["index_flips"] or self.has_retained_damage) or self._is_readable(self.victim):
            return
        with trio.move_on_at(self._world.time.now + REPAIR_SECONDS):
            while not self._is_readable(self.victim):  # noqa: ASYNC110 - the work of a node, no event to wait for
                await trio.sleep(POLL_SECONDS)
            await self._world.settle(self)

    def _is_readable(self, name: str) -> bool:
        """Return whether a member can read every message in its consume queues."""
        try:
            return name not in self.members() or self._visible.unreadable(name) is None
        except UnitsLost:
            return False

    def _places(self, name: str, topic: str) -> dict[Place, int]:
        """Read a topic from the broker `name`, and map each (queue id, offset) to the id of the test message there."""
        queues, group = self.nodes[name].state.queues, self.nodes[name].group
        places: dict[Place, int] = {}
        for queue_id in queues.queues_of(topic):
            first, end = queues.min_offset(topic, queue_id), queues.max_offset(topic, queue_id)
            units = queues.units(topic, queue_id, first, end - first)
            if len(units) != (end - first) * UNIT.size:
                raise Broken(f"{name} shows {len(units) // UNIT.size} units of queue {queue_id}, {first} to {end}")
            for number, (position, size, _) in enumerate(UNIT.iter_unpack(units), first):
                record = group.read(position, size)
                if record is None:
                    raise Broken(f"{name} cannot read {size} bytes at {position}, for {queue_id}/{number}")
                message = decode_record(record)
                if (message.queue_id, message.queue_offset) != (queue_id, number):
                    raise Broken(f"{name} has {message.queue_id}/{message.queue_offset} at {queue_id}/{number}")
                places[queue_id, number] = number_in(message.body)
        return places

    def _check_messages(self, name: str, *, is_remade: bool) -> None:
        oracle = self.oracle
        topic = self.names.remade if is_remade else self.names.topic
        queues, kept_from = self.nodes[name].state.queues, max(self._limited_to, _trimmed_to(self.nodes[name]))
        shown = self._places(name, topic)
        by_message: dict[int, list[Place]] = defaultdict(list)
        for place, number in shown.items():
            by_message[number].append(place)

        def is_given_up(place: Place) -> bool:
            """Return whether retention has deleted the message at `place`, a (queue id, offset)."""
            return kept_from > 0 and place[1] < queues.min_offset(topic, place[0])

        def is_gone(sent: Sent) -> bool:
            return is_remade and sent.position <= oracle.cleared_to

        for number, copies in oracle.copies.items():
            if copies[0].is_remade != is_remade:
                continue
            sends = sum(sent.copies_max for sent in copies if sent.outcome != "refused")
            if len(by_message[number]) > sends and not oracle.may_be_repeated(number, kept_from):
                outcomes = ", ".join(sent.outcome for sent in copies)
                raise Broken(f"{name} has message {number} at {by_message[number]}, its sends: {outcomes}")
            for sent in copies:
                if sent.outcome != "acknowledged" or is_gone(sent):
                    continue
                if sent.kind == "delayed":
                    if not by_message[number] and not self._may_be_gone(number, is_given_up):
                        raise Broken(f"{name} lacks message {number}, which was acknowledged and delayed")
                elif shown.get(sent.place) != number and not is_given_up(sent.place):
                    raise Broken(f"{name} lacks message {number}, acknowledged at {sent.place}")
        if not is_remade:
            for place, number in oracle.read.items():
                if shown.get(place) != number and not is_given_up(place):
                    raise Broken(f"a consumer read message {number} at {place}, {name} has {shown.get(place)} there")

    def _may_be_gone(self, number: int, is_given_up: Callable[[Place], bool]) -> bool:
        """Return whether retention or a full disk may have deleted the delayed message with the id `number`.

        `is_given_up(place)` returns whether retention has deleted the message at `place`, a (queue id, offset).
        """
        places = self.oracle.places.get(number)
        if not places:
            return self._world.may_delete_needed
        return all(is_given_up(place) for place in places.values())

    def _check_tables(self) -> None:
        """Check that all brokers have equal metadata (such as topics and consumer offsets) and equal queue lengths."""
        members = self.members()
        tables: dict[str, dict[str, bytes]] = {}
        for name in members:
            state = self.nodes[name].state
            ends = [
                [topic, queue_id, state.queues.max_offset(topic, queue_id)]
                for topic in sorted(state.queues.topics())
                for queue_id in state.queues.queues_of(topic)
            ]
            for what, table in {**state.tables.snapshot(), "queues": ends}.items():
                tables.setdefault(what, {})[name] = cbor2.dumps(table, canonical=True)
        for what, by_node in tables.items():
            for name, encoded in by_node.items():
                difference = _difference(cbor2.loads(by_node[members[0]]), cbor2.loads(encoded), what)
                if difference is not None:
                    raise Broken(f"tables of {members[0]} and {name} differ: {difference}")


def _difference(one: Any, other: Any, at: str) -> str | None:
    """Describe the first difference between two nested structures of dicts and lists, or return None.

    `at` names the two structures in the description. Keys and list indexes are appended to it.
    """
    if isinstance(one, dict) and isinstance(other, dict) and one.keys() == other.keys():
        found = [_difference(one[key], other[key], f"{at}.{key}") for key in one]
    elif isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
        found = [_difference(each, other[number], f"{at}[{number}]") for number, each in enumerate(one)]
    else:
        return None if one == other else f"{at} is {one!r:.200} and {other!r:.200}"
    return next((each for each in found if each is not None), None)
