"""Drains a Raft group, and counts the work that is left in it, so that an operator can remove the group.

A draining group registers its topics as read-only, so producers move to other groups when they refresh their routes. It
rejects no send, because a producer with a stale route would fail. Consumers, delayed messages, retries and transactions
work as before. The flag is replicated (`TopicTable.is_draining`), so it survives failovers and restarts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from broker.consume.lag import consumed_topics, queue_lags
from broker.service import Done, ErrorCode, Failure
from broker.state.topics import CHECK_MAX_TIME_TOPIC, HALF_TOPIC, TIMER_TOPIC, is_forbidden_to_send, is_system_topic
from broker.storage.records import UNIT
from broker.timers.levels import MAX_LEVEL
from quorate.remoting.bodies import DrainStatus, DrainTopic
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC
from quorate.remoting.message_types import FIFO, topic_type

if TYPE_CHECKING:
    from broker.consume.clients import ClientTable
    from broker.state.machine import BrokerState

DRAIN_SINCE: Final = 4
"""The first peer protocol version whose nodes know the `drain` operation."""
_TIMERS_PER_STEP: Final = 64


class GroupDrain:
    """Starts and ends the drain of this node's Raft group, and reports its progress."""

    def __init__(self, state: BrokerState, clients: ClientTable) -> None:
        self._state = state
        self._clients = clients
        self._clock = state.env.clock
        self._sample: tuple[int, bool] | None = None
        """The number of messages ever stored and the drain flag, as last sampled."""
        self._quiet_since = 0.0

    def change(self, is_draining: bool, done: Done) -> None:
        """Start or end the drain. `done` is called once the change is committed."""
        older = self._state.group.older_members(DRAIN_SINCE)
        if older:
            text = f"{', '.join(older)} cannot drain yet: upgrade all nodes of the Raft group first"
            done(Failure(ErrorCode.FAILED, text))
        else:
            self._state.proposer.propose_op(("drain", is_draining), done)

    def sample(self) -> None:
        """Note whether a message was stored since the last call. Polling keeps this work off the send path."""
        sample = self._state.tables.put_messages, self._state.topics.is_draining
        if sample != self._sample:
            self._sample, self._quiet_since = sample, self._clock.monotonic()

    def count(self, status: DrainStatus) -> Iterator[None]:
        """Fill in `status`. This generator pauses often, so that other tasks can run.

        A message can move on between two pauses, for example when it becomes due, and so escape the count. That stores
        a message, which is why the quiet time is read last.
        """
        state = self._state
        yield from self._count_topics(status)
        yield from self._count_scheduled(status)
        status.transactions = state.transactions.count_open(state.queues.max_offset(HALF_TOPIC, 0))
        self.sample()
        status.draining = state.topics.is_draining
        status.quiet_ms = int(1000 * (self._clock.monotonic() - self._quiet_since))

    def _count_topics(self, status: DrainStatus) -> Iterator[None]:
        state, clients = self._state, self._clients
        readers: dict[str, list[str]] = defaultdict(list)
        ordered: set[str] = set()
        with_offsets = state.offsets.topics_by_group()
        for group in sorted({*with_offsets, *(connected.name for connected in clients.consumer_groups())}):
            topics = with_offsets.get(group, [])
            consumed = {*topics, *consumed_topics(state, clients, group, topics)}
            settings = state.groups.get(group)
            if (settings is not None and settings.consume_message_orderly) or state.locks.is_ordered(group):
                ordered |= consumed
            for name in consumed:
                readers[name].append(group)
            yield
        replies = f"{state.config.cluster}_REPLY_TOPIC"
        for name, config in state.topics.all().items():
            if name == replies or (is_forbidden_to_send(name) and name != CHECK_MAX_TIME_TOPIC):
                continue
            is_internal = is_system_topic(name, state.config) or name.startswith((RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX))
            topic = DrainTopic(
                name=name,
                internal=is_internal,
                writable=config.has_writable_queue,
                ordered=config.order or topic_type(config.attributes) == FIFO or name in ordered,
            )
            for queue_id in state.queues.queues_of(name):
                topic.messages += state.queues.max_offset(name, queue_id) - state.queues.min_offset(name, queue_id)
                yield
            for group in readers[name] if topic.messages else ():
                yield from self._count_lag(topic, group)
            if topic.messages or not is_internal:
                status.topics.append(topic)
            yield

    def _count_lag(self, topic: DrainTopic, group: str) -> Iterator[None]:
        for queue in queue_lags(self._state, self._clients, group, topic.name):
            if queue.lag is None:
                topic.broadcast_groups.append(group)
                return
            topic.lag[group] = topic.lag.get(group, 0) + queue.lag
            yield

    def _count_scheduled(self, status: DrainStatus) -> Iterator[None]:
        """Count the delayed messages and retries that are not delivered yet, and find when the last one is due."""
        state, queues = self._state, self._state.queues
        due_ms = 0
        for queue_id in range(MAX_LEVEL):
            first = max(state.delay.get(queue_id + 1) or 0, queues.min_offset(SCHEDULE_TOPIC, queue_id))
            end = queues.max_offset(SCHEDULE_TOPIC, queue_id)
            if end > first:
                status.scheduled += end - first
                due_ms = max(due_ms, UNIT.unpack(queues.units(SCHEDULE_TOPIC, queue_id, end - 1, 1))[2])
        first = max(state.timers.begin[0], queues.min_offset(TIMER_TOPIC, 0))
        for offset in range(first, queues.max_offset(TIMER_TOPIC, 0), _TIMERS_PER_STEP):
            delivered = state.timers.delivered
            for position, _size, at_ms in UNIT.iter_unpack(queues.units(TIMER_TOPIC, 0, offset, _TIMERS_PER_STEP)):
                if (at_ms, position) > delivered:
                    status.scheduled += 1
                    due_ms = max(due_ms, at_ms)
            yield
        status.last_due_ms = due_ms or None
