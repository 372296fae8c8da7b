"""Drains a Raft group, and counts the work that is left in it, so that an operator can remove the group.

A draining group registers its topics as read-only, so producers move to other groups when they refresh their routes.
Until the drain has finished it rejects no send, because a producer with a stale route would fail. Consumers, delayed
messages, retries and transactions work as before. The flag is replicated (`TopicTable.is_draining`), so it survives
failovers and restarts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from itertools import repeat
from typing import TYPE_CHECKING, Final

from broker.consume.lag import add_consumed_topics, add_inherited, topic_lag
from broker.delay_levels import MAX_LEVEL
from broker.peer_versions import DRAIN_SINCE
from broker.service import Done, ErrorCode, Failure
from broker.state.holds import QUEUES_PER_STEP
from broker.state.retry_topics import possible_owners
from broker.state.topics import HALF_TOPIC, is_forbidden_to_send, is_subscribable
from broker.storage.records import UNIT
from quorate.remoting.bodies import DrainStatus, DrainTopic
from quorate.remoting.codes import (
    CHECK_MAX_TIME_TOPIC,
    DLQ_TOPIC_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from quorate.remoting.message_types import FIFO, topic_type

if TYPE_CHECKING:
    from broker.consume.clients import ClientTable
    from broker.state.machine import BrokerState
    from quorate.remoting.paging import Page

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
        older = self._state.raft.older_members(DRAIN_SINCE)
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

    def count(self, status: DrainStatus, page: Page, add: Callable[[DrainTopic], None]) -> Iterator[None]:
        """Pass the topics of `page` to `add`, and fill in `status`. Only the last page counts the scheduled messages.

        This generator pauses often, so that other tasks can run.
        A message can move on between two pauses, for example when it becomes due, and so escape the count. That stores
        a message, which is why the quiet time is read last.
        """
        state = self._state
        yield from self._count_topics(page, add)
        if page.next is None:
            yield from self._count_scheduled(status)
        status.transactions = state.transactions.count_open(state.queues.max_offset(HALF_TOPIC, 0))
        self.sample()
        status.draining, status.released = state.topics.is_draining, state.topics.is_released
        status.closed_ms = state.topics.closed_ms
        status.quiet_ms = int(1000 * (self._clock.monotonic() - self._quiet_since))

    def _count_topics(self, page: Page, add: Callable[[DrainTopic], None]) -> Iterator[None]:
        state = self._state
        subscribers: dict[str, list[str]] = defaultdict(list)
        for connected in list(self._clients.consumer_groups()):
            for name in connected.subscriptions:
                subscribers[name].append(connected.name)
            yield
        locking = state.locks.ordered_groups()
        replies = f"{state.config.cluster}_REPLY_TOPIC"
        for name, config in state.topics.configs(page.take(state.topics.names.after(page.after))):
            yield
            if name == replies or (is_forbidden_to_send(name) and name != CHECK_MAX_TIME_TOPIC):
                continue
            is_internal = not is_subscribable(state.config, name)
            known = list(filter(state.groups.get, state.offsets.subscribed_to(name)))
            if name.startswith(DLQ_TOPIC_PREFIX):  # another Raft group would create it without attributes and readers
                is_internal = not (config.attributes or known)
            topic = DrainTopic(
                name=name,
                internal=is_internal,
                writable=config.has_writable_queue,
                ordered=config.order or topic_type(config.attributes) == FIFO,
                holds_dead_letters=state.holds.owner_of_letters(name) is not None,
            )
            queue_ids = state.queues.queues_of(name)
            needed = (yield from state.holds.first_needed(name, can_pin=True)) if name in state.holds else {}
            uncounted = 0
            for queue_id in queue_ids:
                low, high = state.queues.offsets_of(name, queue_id)
                topic.messages += high - low + len(state.queues.pinned(name, queue_id))
                first, holder = needed.get(queue_id, (high, None))
                topic.unclaimed += 0 if holder else max(0, high - max(low, first))
                uncounted += max(0, high - max(low, state.holds.checked_to(name, queue_id))) if holder else 0
                yield
            if is_internal and not topic.messages:
                continue
            readers = list(state.offsets.groups_of(name) if is_internal else state.holds.subscribers(name))
            if readers and not state.holds.keeps_finished(name):  # a deleted group's tasks may wait for a successor
                readers += state.holds.departed(name)
            retrying = yield from self._retry_readers(name)
            inherited: dict[str, int] = {}
            yield from add_inherited(state, name, inherited)
            for group in sorted({*readers, *known, *subscribers[name], *retrying}):
                settings = state.groups.get(group)
                topic.ordered |= group in locking or (settings is not None and settings.consume_message_orderly)
                if topic.messages:
                    yield from self._count_lag(topic, group, queue_ids, inherited)
                page.count(0, rows=1)
                yield from repeat(None, 1 + len(queue_ids) // QUEUES_PER_STEP)
            if readers and uncounted and not any(topic.lag.values()):  # all groups may have skipped these tasks
                topic.lag[readers[-1]] = uncounted
            add(topic)

    def _retry_readers(self, name: str) -> Generator[None, None, list[str]]:
        """Return the consumer groups whose retries the topic `name` holds, even if they have no offset in it."""
        readers = []
        for group in sorted(possible_owners(name)):
            topics: set[str] = set()
            if self._state.offsets.has_any_of(group) or self._clients.consumer_group(group) is not None:
                yield from add_consumed_topics(self._state, self._clients, group, topics)
            if name in topics:
                readers.append(group)
        return readers

    def _count_lag(
        self, topic: DrainTopic, group: str, queue_ids: list[int], inherited: dict[str, int]
    ) -> Iterator[None]:
        connected = self._clients.consumer_group(group)
        if connected is not None and connected.message_model == "BROADCASTING":
            topic.broadcast_groups.append(group)
        else:
            topic.lag[group] = yield from topic_lag(self._state, group, topic.name, queue_ids, inherited)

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
