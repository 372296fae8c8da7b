"""Computes consumer lag: the number of retained messages that a group has yet to finish.

The admin statistics, the CLI, the preview of an offset reset and the metrics all use this module.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.state.pop_batches import QueueKey, bit_of, offsets_of
from broker.state.retry_topics import retry_topics_of
from broker.state.topics import retry_topic
from broker.steps import by_weight

if TYPE_CHECKING:
    from broker.consume.clients import ClientTable
    from broker.state.machine import BrokerState

NAMES_PER_STEP: Final = 8


class QueueLag(NamedTuple):
    """The progress of a group in one queue."""

    queue_id: int
    resume_offset: int
    """The offset from which the group will continue to consume.

    This is the group's committed offset, limited to the range that the queue still holds. A group without an offset
    gets the start of that range.
    """
    lag: int | None
    """The number of unfinished messages. None for a broadcasting group, whose offsets the broker does not know."""


def add_consumed_topics(state: BrokerState, clients: ClientTable, group: str, found: set[str]) -> Iterator[None]:
    """Add the topics that count for a consumer group's lag to `found`, in steps.

    These are the topics in which the group has committed offsets, those of its members, and its retry topics.
    """
    connected = clients.consumer_group(group)
    topics = [*state.offsets.topics_of(group), *(() if connected is None else connected.subscriptions)]
    topics += [] if clients.broadcasts(group) else [retry_topic(group)]
    for topic, pause in by_weight(topics, lambda _topic: 1, NAMES_PER_STEP):
        yield from pause
        names = topic, *retry_topics_of(state.tables, group, topic)
        found.update(name for name in names if state.topics.get(name) is not None)


def queue_lags(
    state: BrokerState, clients: ClientTable, group: str, topic: str, inherited: Mapping[str, int]
) -> Iterator[QueueLag | None]:
    """Yield the group's lag in each queue that is readable or still holds unfinished messages, and None for others.

    The caller must first call `add_inherited` for the topic.
    """
    config = state.topics.get(topic)
    if config is None:
        return
    connected = clients.consumer_group(group)
    is_broadcast = connected is not None and connected.message_model == "BROADCASTING"
    in_flight = _in_flight(state, group, topic)
    in_flight[0] += 0 if state.holds.has_left(group, topic) else inherited[topic]
    closed = sorted(queue_id for queue_id in state.queues.queues_of(topic) if queue_id >= config.read_queue_nums)
    for queue_id in (*range(config.read_queue_nums), *closed):
        _low, resume, high = _bounds(state, group, topic, queue_id)
        lag = high - resume + in_flight[queue_id] - _acknowledged_ahead(state, (group, topic, queue_id), resume, high)
        is_listed = queue_id < config.read_queue_nums or lag
        yield QueueLag(queue_id, resume, None if is_broadcast else lag) if is_listed else None


def topic_lag(
    state: BrokerState, group: str, topic: str, queue_ids: Iterable[int], inherited: Mapping[str, int]
) -> int:
    """Return the sum of a clustering group's lags in the given queues, several times faster than `queue_lags`."""
    return _own_lag(state, group, topic, queue_ids) + (0 if state.holds.has_left(group, topic) else inherited[topic])


def _own_lag(state: BrokerState, group: str, topic: str, queue_ids: Iterable[int]) -> int:
    lag = _in_flight(state, group, topic).total() if state.tables.pop.shares.by_key.get(group) else 0
    for queue_id in queue_ids:
        _low, resume, high = _bounds(state, group, topic, queue_id)
        if resume < high:
            lag += high - resume - _acknowledged_ahead(state, (group, topic, queue_id), resume, high)
    return lag


def add_inherited(state: BrokerState, topic: str, inherited: dict[str, int]) -> Iterator[None]:
    """Count the messages that deleted groups have left unfinished, and that have yet to return to their work queue.

    They add to the lag of each subscriber, so a report counts them once, and in steps. One that returns meanwhile may
    count twice, but none is missed.
    """
    if topic not in inherited:
        count = 0
        for group in state.holds.departed(topic):
            count += _in_flight(state, group, topic).total()
            for name in state.holds.left_retries(group, topic):
                count += _own_lag(state, group, name, state.queues.queues_of(name))
            yield
        inherited[topic] = count


def _acknowledged_ahead(state: BrokerState, queue: QueueKey, resume: int, high: int) -> int:
    """Count the finished messages from `resume` on. A window keeps the offset at its first unfinished one."""
    if (by_key := state.tables.windows.get(queue)) is not None:
        return by_key.count_finished(resume, high)
    window = state.tables.pop_order.get(queue)
    if window is None:
        return 0
    return sum(message.is_acknowledged and resume <= message.offset < high for message in window.messages)


def message_state(state: BrokerState, group: str, topic: str, queue_id: int, offset: int) -> str:
    """Return "waiting", "in_flight" or "consumed" for the message at a queue offset, as far as the group is concerned.

    Only popped messages are in flight. A pull consumer's message is waiting until the group's offset has passed it.
    """
    if (by_key := state.tables.windows.get((group, topic, queue_id))) is not None:
        return "consumed" if by_key.count_finished(offset, offset + 1) else "waiting"
    window = state.tables.pop_order.get((group, topic, queue_id))
    delivery = None if window is None else window.find(offset)
    if delivery is not None:
        return "consumed" if delivery.is_acknowledged else "in_flight"
    batches = state.tables.pop.of_topic(group, topic)
    if any(key.queue_id == queue_id and batch.bits & bit_of(key, offset) for key, batch in batches):
        return "in_flight"
    return "consumed" if offset < (state.offsets.query(group, topic, queue_id) or 0) else "waiting"


def _bounds(state: BrokerState, group: str, topic: str, queue_id: int) -> tuple[int, int, int]:
    """Return the first retained offset, the offset at which the group resumes, and the end of the queue."""
    low, high = state.queues.offsets_of(topic, queue_id)
    offset = state.holds.offset_of(group, topic, queue_id)
    return low, high if offset is None or offset > high else low if offset < low else offset, high


def _in_flight(state: BrokerState, group: str, topic: str) -> Counter[int]:
    """Count the group's popped but unacknowledged messages in each queue of the topic.

    Only retained messages before the group's consumer offset count. Later messages are already included in the lag.
    """
    counts: Counter[int] = Counter()
    bounds: dict[int, tuple[int, int, int]] = {}
    for key, batch in state.tables.pop.of_topic(group, topic):
        if key.queue_id not in bounds:
            bounds[key.queue_id] = _bounds(state, group, topic, key.queue_id)
        low, resume, _high = bounds[key.queue_id]
        from_low, from_resume = batch.bits >> max(0, low - key.start), batch.bits >> max(0, resume - key.start)
        counts[key.queue_id] += from_low.bit_count() - from_resume.bit_count()
        if key.start < low and (pinned := state.queues.pinned(topic, key.queue_id)):
            counts[key.queue_id] += sum(offset in pinned for offset in offsets_of(key.start, batch.bits))
    return counts
