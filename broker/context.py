"""Builds the state and the services of one node, connects them, and lists their background tasks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from attrs import evolve

from broker.access.mirror import AccessMirror
from broker.access.service import AccessService
from broker.cluster.drain import Drain
from broker.cluster.first_start import FirstStart
from broker.cluster.forwarding import Forwarder
from broker.cluster.health import BrokerHealth
from broker.cluster.registration import Registration
from broker.cluster.subscriptions import SubscriptionExchange
from broker.cluster.topics import ClusterTopics
from broker.consume.group_drain import GroupDrain
from broker.consume.groups import GroupService
from broker.consume.long_poll import LongPollTable
from broker.consume.lost_pulls import LostPulls
from broker.consume.offset_history import OffsetHistory
from broker.consume.offsets import OffsetService
from broker.consume.pop_waits import PopWaits
from broker.consume.pull import COLD_READERS, PullService
from broker.consume.rates import ConsumeRates
from broker.consume.sessions import SessionTable
from broker.consume.task_audit import TaskAudit
from broker.consume.windows import WindowService
from broker.counters import PathCounts, SendCounters
from broker.grpc_loader import GrpcLoader
from broker.jobs import Jobs
from broker.loop import NodeLoop
from broker.pop.ack import AckService
from broker.pop.batcher import PopBatcher
from broker.pop.dead_letters import DeadLetterService
from broker.pop.lease_service import LeaseService
from broker.pop.migration import RetryMigration
from broker.pop.owners import OwnerPresence, OwnerService
from broker.pop.revive import PopReviver
from broker.pop.service import PopService
from broker.produce.due_times import DueTimes
from broker.produce.recall import RecallService
from broker.produce.replies import ReplyPush, ReplyRelay, ReplyService, Requesters
from broker.produce.retries import SendBackService, count_dead_letter
from broker.produce.service import SendService
from broker.retention.expired import ExpiredMessages
from broker.retention.limits import TopicRetention
from broker.settings import OVERRIDES_FILE, BrokerSettings, read_overrides
from broker.state.deletions import remaining_holds
from broker.state.machine import BrokerState
from broker.state.topics import one_queue_topic
from broker.stats import BrokerStats
from broker.storage.records import UNIT_BYTES, bytes_of_messages
from broker.storage.store_times import OldestMessage
from broker.timers.cancelled import CancelledMessages
from broker.timers.delay_service import DelayService
from broker.timers.service import TimerService
from broker.transactions.checkback import CheckBackScheduler
from broker.transactions.checkback_sender import CheckBackSender, PushCheckBack
from broker.transactions.service import TransactionService
from quorate.access.audit import AuditLog
from quorate.access.control import AccessControl
from quorate.access.nodes import NodeProofs
from quorate.remoting.codes import TRACE_TOPIC
from quorate.runtime.boundaries import Boundaries, leaves, mark_fail_stop

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from dledger.group import RaftGroup, Role
    from quorate.remoting.bodies import TopicConfig
    from quorate.runtime.env import Env
    from quorate.runtime.logs import Logger
    from quorate.runtime.tls.net import NodeSecurity

Task = Callable[[], Awaitable[None]]


class BrokerContext:
    """Gives the fronts and the reports access to the node's services. No service knows this class.

    - `make_group` creates the Raft group that drives the state.
    - `decode_reply` parses a consumer's reply that another node has relayed, and `push_check_back` asks a remoting
      producer for a transaction's outcome. They come from the remoting front, because services know no wire format.
    - `store_host` is the IP address to store in messages if the advertised host is a DNS name.
    """

    def __init__(
        self,
        env: Env,
        config: BrokerConfig,
        log: Logger,
        make_group: Callable[[BrokerState, Boundaries], RaftGroup],
        decode_reply: Callable[[bytes], ReplyPush],
        push_check_back: PushCheckBack,
        *,
        store_host: str | None = None,
        tls: NodeSecurity | None = None,
    ) -> None:
        self.env = env
        self.config = config
        self.log = log
        self.tls = tls
        """The node's TLS state, or None if TLS is not configured."""
        host, port = config.advertised
        self.address = f"{host}:{port}"
        self.settings = BrokerSettings(config, self._saved_overrides())
        self.loop = NodeLoop(env.clock, log)
        self.failures = self.loop.failures
        self.jobs = Jobs(self.loop)
        self.state = BrokerState(
            env,
            evolve(config, advertised=(store_host or host, port)),
            log,
            self.loop,
            lambda state: make_group(state, self.failures),
            lambda callback: self.registration.when_registered(callback),
        )
        self.raft = self.state.raft
        self.stats = BrokerStats(config.cluster, env.clock.wall_ms())
        self.paths = PathCounts()
        self.send_counters = SendCounters(env.clock.monotonic)
        self.oldest_message = OldestMessage(self.state.queues)
        self._statistics_boundary = self.failures.task("statistics")
        self._build_cluster()
        self._build_consuming()
        self._build_producing(decode_reply, push_check_back)
        self._build_popping()
        self.on_evict = [
            self.requesters.forget_closed,
            self.sessions.evict,
            self.quotas.evict,
            self.offsets.evict,
            self.owner_presence.detach_paused,
        ]
        """Callbacks that run every 10 s, to drop the state of clients that have gone."""
        self.settings_changed()
        self._add_listeners()

    # ------------------------------------------------------------------------------------------------------- services

    def _build_cluster(self) -> None:
        env, config, state, loop, log = self.env, self.config, self.state, self.loop, self.log
        self.access_control = AccessControl(config.access.mode, AuditLog(env.clock, log))
        self.node_proofs = NodeProofs(env, "broker", config.secrets, config.tls, self.access_control.audit)
        self.access_mirror = AccessMirror(env, config, self.access_control, self.node_proofs, log)
        self.access = AccessService(self.access_control, state)
        self.registration: Registration = Registration(state, self.address, self.access_control, self.node_proofs)
        self.cluster_topics = ClusterTopics(state)
        self.forwarder = Forwarder(state, loop, lambda: self.registration.master_address, self.send_counters)
        self.grpc = GrpcLoader(loop)
        self.health = BrokerHealth(state, loop, self.access_control)
        self.drain = Drain(state, self.health)

    def _build_consuming(self) -> None:
        state, loop, settings, access = self.state, self.loop, self.settings, self.access
        self.offset_history = OffsetHistory(self.env.clock.monotonic)
        self.expired = ExpiredMessages(state)
        self.state.tables.cleanup.for_each = self.loop.steps.clean_up
        self.long_poll = LongPollTable(self.loop.steps)
        self.pop_waits = PopWaits(state, loop)
        self.rates = ConsumeRates(state, loop)
        self.task_audit = TaskAudit(state)
        self.due_times = DueTimes(state, loop)
        self.timers = TimerService(state, self.due_times)
        cancelled = CancelledMessages(state, self.timers)
        self.topic_retention = state.live = TopicRetention(
            state, self.jobs, self.task_audit.examine_all, cancelled.drop
        )
        self.consumers = groups = GroupService(state, settings, self.pop_waits, access, self.log)
        self.clients, self.subscribers = groups.clients, groups.subscribers
        self.sessions = SessionTable(state, loop, groups, access)
        self.lost_pulls = LostPulls(state, groups, self.registration.route)
        self.pop_batcher = PopBatcher(state, loop)
        self.offsets = OffsetService(
            state,
            loop,
            settings,
            self.clients,
            self.long_poll,
            self.pop_waits,
            self.pop_batcher.flush,
            self.jobs,
            self.subscribers,
            access,
        )
        self.subscriptions = SubscriptionExchange(
            state,
            access.may_learn,
            self.offsets.has_start,
            self.subscribers.subscribe,
            self.subscribers.limit_start,
            self.topic_operations,
        )
        self.windows = WindowService(state, self.offsets)
        host, stats = self.config.advertised[0], self.stats
        self.pulls = PullService(
            state, loop, settings, groups, self.offsets, self.long_poll, self.rates, self.forwarder, stats, access, host
        )
        self.group_drain = GroupDrain(state, self.clients)

    def topic_operations(self, config: TopicConfig) -> list[tuple[Any, ...]]:
        """Return the operations that give a topic a valid configuration, with those that its attributes require.

        Unless the topic is held already, `TaskAudit.prepare_hold` must have finished in this step.
        """
        name, tasks, ops = config.topic_name, self.offsets.tasks, []
        if config != self.state.topics.get_pending(name):
            ops += remaining_holds(self.state, name, config)
            ops += [("topic_put", config), *tasks.beginning(config), *tasks.ending(config)]
        return ops + self.topic_retention.enabling_operations(config, is_changed=bool(ops))

    def _build_producing(self, decode_reply: Callable[[bytes], ReplyPush], push_check_back: PushCheckBack) -> None:
        state, loop, clients, access = self.state, self.loop, self.clients, self.access
        due_times = self.due_times
        self.requesters = Requesters(clients, access)
        count_dead = partial(count_dead_letter, state, self.stats)
        may_send = access.may_send if access.is_enforcing else None
        self.sends = SendService(
            state, loop, due_times, self.send_counters, self.requesters.note, count_dead, may_send, access.check_width
        )
        self.quotas = self.sends.quotas
        self.send_backs = SendBackService(
            state,
            due_times,
            clients,
            self.subscribers,
            self.stats,
            self.jobs,
            access,
            self.sends.parked,
            loop.turns,
            self.quotas,
        )
        relay = ReplyRelay(state, loop, self.requesters, decode_reply)
        self.replies = ReplyService(state, self.settings, self.sends, relay)
        self.recalls = RecallService(state, due_times)
        self.delays = DelayService(state)
        self.transactions = TransactionService(state, due_times, self.jobs, access)
        resolver = self.transactions.resolver
        self.check_backs = CheckBackSender(state, loop, resolver, clients, access, push_check_back, self.grpc)
        self.check_back_scheduler = CheckBackScheduler(state, resolver, self.check_backs)

    def _build_popping(self) -> None:
        state, loop, waits, jobs, access = self.state, self.loop, self.pop_waits, self.jobs, self.access
        host, groups, rates, batcher = self.config.advertised[0], self.consumers, self.rates, self.pop_batcher
        settings, offsets, stats = self.settings, self.offsets, self.stats
        acks = self.acks = AckService(state, batcher, waits)
        self.pops = PopService(
            state, loop, settings, groups, offsets, batcher, acks, waits, rates, stats, jobs, access, host
        )
        self.leases = LeaseService(state, self.pops, self.acks, batcher, jobs, access, self.sessions)
        self.owner_presence = OwnerPresence(state, loop, self.health)
        self.owners = OwnerService(state, self.owner_presence, self.acks, access)
        self.dead_letters = DeadLetterService(state, self.acks, self.send_backs)
        self.reviver = PopReviver(state, batcher, waits, self.stats)
        self.retry_migration = RetryMigration(state, batcher, self.pops, self.clients)

    def service_tasks(self) -> Iterator[Task]:
        """Yield the services' background tasks. Start them once the Raft group runs."""
        readers = self.delays, self.timers, self.check_back_scheduler, self.reviver, self.retry_migration, self.expired
        yield from (_stopping_on_disk_errors(service.run) for service in (*readers, self.topic_retention))
        yield _stopping_on_disk_errors(self.topic_retention.measure)
        yield _stopping_on_disk_errors(self.expired.count_delayed)
        yield _stopping_on_disk_errors(self.task_audit.run)
        yield from (self.check_backs.run, self.leases.run, self.owners.run, self.rates.run)
        yield from (self.forwarder.run, self.replies.relay.run, self.lost_pulls.run, self.pops.memory.run)
        yield self.pop_batcher.run
        yield from [self.pulls.run_cold_reader] * COLD_READERS

    def cluster_tasks(self) -> Iterator[Task]:
        """Yield the tasks that announce this node to the cluster. Start them once it accepts clients."""
        yield from (self.registration.run, self._announce_topics, self._learn_subscriptions)
        if not self.config.group.may_begin_log:
            yield FirstStart(self.state, self.registration.invoke).run

    async def _announce_topics(self) -> None:
        await self.cluster_topics.run(self.registration.route, self.registration.invoke)

    async def _learn_subscriptions(self) -> None:
        await self.subscriptions.run(self.registration)

    # ------------------------------------------------------------------------------------------------------ listeners

    def _add_listeners(self) -> None:
        state = self.state
        self.raft.call_before_append(self._before_append)
        state.on_dispatch.append(self._dispatched)
        state.on_role.append(self._role_changed)
        state.on_topics_changed.append(lambda _names: self.registration.wake())
        state.topics.on_deleted.append(self._topics_deleted)
        state.on_groups_changed.append(self._groups_changed)
        state.offsets.on_moving.append(self.offset_history.note)
        self.loop.turns.watch(state.proposer)
        self.loop.steps.watch(state.proposer)
        self.sessions.on_gone.append(self.leases.client_gone)
        self.offsets.on_reset.append(self.offset_history.note_reset)
        if self.access.is_enforcing:
            self.access_control.on_changed.append(self._rights_changed)

    def _before_append(self) -> None:
        if proposals := self.state.proposer.rejected:
            self.state.proposer.rejected = []
            for propose in proposals:
                propose()
        self.pop_batcher.flush(self.pop_waits.offer_proposed)

    def _dispatched(self, topic: str, queue_id: int, max_offset: int, units: bytes) -> None:
        """Count the newly committed messages of one queue, and notify the pulls that wait for them."""
        if self.state.ready:
            with self._statistics_boundary:
                self.stats.count_put(topic, len(units) // UNIT_BYTES, bytes_of_messages(units))
        if self.long_poll:
            self.long_poll.notify(topic, queue_id, max_offset, units)
            self.loop.defer(self.long_poll.wake_notified)

    def _role_changed(self, _role: Role, _term: int, _leader_id: str | None, ready: bool) -> None:
        self.offset_history.set_leading(ready)
        if ready:
            self.long_poll.wake_all()
            self._ensure_trace_topic()
        else:
            self.pop_waits.end_all()
        self.drain.role_changed(ready)
        with self.failures.request("requests that waited for a leader"):
            self.forwarder.pump()
        self.registration.wake()

    def _ensure_trace_topic(self) -> None:
        """Create the topic to which clients send message traces, because automatic topic creation may be off."""
        if self.config.trace_topic and self.state.topics.get_pending(TRACE_TOPIC) is None:
            self.consumers.create_once(f"topic {TRACE_TOPIC}", ("topic_put", one_queue_topic(TRACE_TOPIC)))

    def _rights_changed(self) -> None:
        """Check registered clients and waiting requests again, after users or access rules have changed."""
        self.consumers.drop_unauthorized()
        self.owner_presence.detach_revoked(self.access)
        self.long_poll.wake_all()
        self.pop_waits.end_all()
        self.forwarder.reject_withdrawn()
        self.loop.flush_responses()

    def _topics_deleted(self, names: set[str]) -> None:
        self.long_poll.wake_topics(names)
        self.stats.forget_topic(*names)
        self.state.tables.cleanup.free(self.offset_history.forget_topic(*names), 1)

    def _groups_changed(self, names: list[str]) -> None:
        for name in names:
            config = self.state.groups.get(name)
            if config is None:
                self.stats.forget_group(name)
                self.offset_history.forget_group(name)
            if config is None or not config.consume_enable:
                self.pop_waits.end_of(name)

    def sweep(self, now: float) -> None:
        """Sample the statistics, and time out waiting pulls and pops. Call this every second."""
        with self._statistics_boundary:
            self.stats.sample(now, self.env.clock.wall_ms())
            self.group_drain.sample()
        self.long_poll.sweep(now)
        self.pop_waits.sweep(now)

    def evict(self) -> None:
        """Free memory: drop the state of disconnected clients, and old data that only admin tools display."""
        for listener in self.on_evict:
            listener()

    # ----------------------------------------------------------------------------------------------- changed settings

    def _overrides_path(self) -> str:
        return f"{self.config.data_dir}/{OVERRIDES_FILE}"

    def _saved_overrides(self) -> dict[str, str]:
        path = self._overrides_path()
        files = self.env.files
        if not files.exists(path):
            return {}
        try:
            return read_overrides(files.read_bytes(path))
        except ValueError as error:
            self.log.warning("changed settings are ignored", path=path, reason=str(error))
            return {}

    def settings_changed(self) -> None:
        """Apply the current settings to the components that keep a copy of them."""
        settings = self.settings
        self.state.change_permission(settings.broker_permission)
        self.quotas.change(
            settings.client_messages_per_second,
            settings.client_bytes_per_second,
            settings.topic_messages_per_second,
            settings.topic_bytes_per_second,
        )
        self.due_times.levels = settings.delays_ms

    def save_overrides(self) -> None:
        """Write the changed settings to disk, so that they survive a restart. Raises OSError."""
        self.env.files.write_atomic(self._overrides_path(), self.settings.encode_overrides())


def _stopping_on_disk_errors(task: Task) -> Task:
    """Make an OSError of `task` stop the node. A restart would not repair the disk, and another leader has its own."""

    @wraps(task)
    async def run() -> None:
        try:
            await task()
        except* OSError as errors:
            mark_fail_stop(leaves(errors)[0])
            raise

    return run
