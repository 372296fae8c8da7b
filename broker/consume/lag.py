"""Computes consumer lag: the number of retained messages that a group has yet to finish.

The admin statistics, the CLI, the preview of an offset reset and the metrics all use this module.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.state.offsets import BEGUN
from broker.state.pop_batches import QueueKey, lower_to_first, offsets_of
from broker.state.retry_topics import retry_topics_of
from broker.state.topics import retry_topic
from broker.steps import by_weight, in_parts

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
    end: int
    first_unfinished: int
    """Like `resume_offset`, but it is not beyond a message in flight."""
    consumed: int
    """See `Progress.consumed`."""


class Progress:
    """A group's state in a topic at one moment, so that a report may pause while messages are sent and consumed."""

    def __init__(self, state: BrokerState, group: str, topic: str) -> None:
        self._state, self._reader = state, (group, topic)
        self._offsets, self._ends = dict(state.offsets.row_of(group, topic)), state.queues.max_offsets(topic)
        self._batches = state.tables.pop.batches_in_steps(group, topic)
        self._first_popped: dict[int, int] = {}
        self.in_flight: Counter[int] = Counter()
        """By queue id, the retained in-flight messages before the group's offset. Later ones count as waiting."""

    def count_in_flight(self) -> Iterator[None]:
        """Examine the group's pops. Exhaust this first."""
        bounds: dict[int, tuple[int, int, int]] = {}
        for batches, pause in self._batches:
            yield from pause
            lower_to_first(self._first_popped, batches)
            for key, batch in batches:
                if key.queue_id not in bounds:
                    bounds[key.queue_id] = self.bounds(key.queue_id)
                low, resume, _high = bounds[key.queue_id]
                from_low, waiting = batch.bits >> max(0, low - key.start), batch.bits >> max(0, resume - key.start)
                self.in_flight[key.queue_id] += from_low.bit_count() - waiting.bit_count()
                if key.start < low and (pinned := self._state.queues.pinned(key.topic, key.queue_id)):
                    self.in_flight[key.queue_id] += sum(at in pinned for at in offsets_of(key.start, batch.bits))

    def end(self, queue_id: int) -> int:
        return self._ends.get(queue_id, 0)

    def consumed(self, queue_id: int) -> int:
        """Return the group's stored offset, or that of an earlier message in flight."""
        return self.before_popped(queue_id, max(0, self._offsets.get(queue_id, 0)))

    def before_popped(self, queue_id: int, offset: int) -> int:
        return min(offset, self._first_popped.get(queue_id, offset))

    def bounds(self, queue_id: int) -> tuple[int, int, int]:
        """Return the first retained offset, the offset at which the group resumes, and the end of the queue."""
        low = min(self._state.queues.min_offset(self._reader[1], queue_id), high := self.end(queue_id))
        if (offset := self._offsets.get(queue_id, BEGUN)) < 0:
            offset = 0 if self._state.holds.waits_without_offset(*self._reader, queue_id) else high
        return low, high if offset > high else low if offset < low else offset, high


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

    It also yields None to pause. The caller must first call `add_inherited` for the topic.
    """
    config = state.topics.get(topic)
    if config is None:
        return
    connected = clients.consumer_group(group)
    is_broadcast = connected is not None and connected.message_model == "BROADCASTING"
    progress = Progress(state, group, topic)
    yield from progress.count_in_flight()
    in_flight = progress.in_flight
    in_flight[0] += 0 if state.holds.has_left(group, topic) else inherited[topic]
    closed = sorted(queue_id for queue_id in state.queues.queues_of(topic) if queue_id >= config.read_queue_nums)
    for queue_id in (*range(config.read_queue_nums), *closed):
        _low, resume, high = progress.bounds(queue_id)
        lag = high - resume + in_flight[queue_id] - _acknowledged_ahead(state, (group, topic, queue_id), resume, high)
        is_listed = queue_id < config.read_queue_nums or lag
        first, consumed = progress.before_popped(queue_id, resume), progress.consumed(queue_id)
        yield QueueLag(queue_id, resume, None if is_broadcast else lag, high, first, consumed) if is_listed else None


def topic_lag(
    state: BrokerState, group: str, topic: str, queue_ids: Sequence[int], inherited: Mapping[str, int]
) -> Generator[None, None, int]:
    """Find the sum of a clustering group's lags in the given queues, several times faster than `queue_lags`."""
    others = 0 if state.holds.has_left(group, topic) else inherited[topic]
    return others + (yield from _own_lag(state, group, topic, queue_ids))


def _own_lag(state: BrokerState, group: str, topic: str, queue_ids: Sequence[int]) -> Generator[None, None, int]:
    progress = Progress(state, group, topic)
    yield from progress.count_in_flight()
    lag = progress.in_flight.total()
    for part, pause in in_parts(queue_ids):
        yield from pause
        for queue_id in part:
            _low, resume, high = progress.bounds(queue_id)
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
            count += yield from _own_lag(state, group, topic, ())
            for name in state.holds.left_retries(group, topic):
                count += yield from _own_lag(state, group, name, state.queues.queues_of(name))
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
