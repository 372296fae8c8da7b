"""Tells which client has an in-flight message, and which messages a consumer group has yet to finish."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import nsmallest
from itertools import islice
from typing import TYPE_CHECKING

from broker.consume.lag import QueueLag
from broker.monitoring.ages import MessageAges
from broker.state.pop_batches import QueueKey, bit_of, offsets_of
from quorate.remoting.group_reports import UnfinishedMessage

if TYPE_CHECKING:
    from broker.state.machine import BrokerState


def holder_of(state: BrokerState, queue: QueueKey, offset: int) -> tuple[str, int] | None:
    """Return the id of the client that has a lease on an in-flight message, and the Unix time of its pop."""
    leases = state.tables.pop_leases
    if (window := state.tables.pop_order.get(queue)) is None:
        batches = state.tables.pop.of_topic(*queue[:2])
        keys = (key for key, batch in batches if key.queue_id == queue[2] and batch.bits & bit_of(key, offset))
        key = max(keys, key=lambda each: each.pop_ms, default=None)
    else:
        key = window.batch_key(queue) if window.find(offset) else None
    return (lease.receiver.client_id, key.pop_ms) if key and (lease := leases.of_batch(key)) else None


def unfinished_messages(
    state: BrokerState, ages: MessageAges, group: str, topic: str, queues: Sequence[QueueLag], count: int
) -> Iterator[UnfinishedMessage]:
    """Yield the `count` messages that have been in flight longest, and as many of those that are delivered next."""
    now_ms = state.env.clock.wall_ms()
    batches = nsmallest(count, state.tables.pop.of_topic(group, topic), key=lambda each: each[0].pop_ms)
    in_flight = ((key, offset) for key, batch in batches for offset in offsets_of(key.start, batch.bits))
    for key, offset in islice(in_flight, count):
        if (position := ages.position(topic, key.queue_id, offset)) is not None:
            lease, held_ms = state.tables.pop_leases.of_batch(key), max(0, now_ms - key.pop_ms)
            client_id = "" if lease is None else lease.receiver.client_id
            yield UnfinishedMessage(position=position, queue_id=key.queue_id, held_ms=held_ms, client_id=client_id)
    waiting = (
        (queue.queue_id, offset)
        for queue in reversed(queues)  # a priority topic delivers its last queue first
        for offset in range(queue.resume_offset, state.queues.max_offset(topic, queue.queue_id))
    )
    for queue_id, offset in islice(waiting, count):
        if (position := ages.position(topic, queue_id, offset)) is not None:
            yield UnfinishedMessage(position=position, queue_id=queue_id)
