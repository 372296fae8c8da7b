"""Tells which client has an in-flight message, and which messages a consumer group has yet to finish."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from broker.consume.lag import QueueLag
from broker.monitoring.ages import MessageAges
from broker.state.pop_batches import Batch, BatchKey, QueueKey, bit_of, offsets_of
from quorate.remoting.group_reports import UnfinishedMessage

if TYPE_CHECKING:
    from broker.state.machine import BrokerState


class MessageState(NamedTuple):
    """What has become of one message, as far as a consumer group is concerned."""

    name: str
    """One of "waiting", "in_flight" and "consumed". A pull consumer's message waits until the offset has passed it."""
    client_id: str | None = None
    pop_ms: int | None = None
    """The client that has a lease on the message, and the Unix time of its pop."""


def find_message_state(state: BrokerState, queue: QueueKey, offset: int) -> Generator[None, None, MessageState]:
    """Find the state that the message at a queue offset has at the start of this search."""
    if (by_key := state.tables.windows.get(queue)) is not None:
        return MessageState("consumed" if by_key.count_finished(offset, offset + 1) else "waiting")
    is_passed, keys = offset < (state.offsets.query(*queue) or 0), []
    if (window := state.tables.pop_order.get(queue)) is not None and (delivery := window.find(offset)) is not None:
        if delivery.is_acknowledged:
            return MessageState("consumed")
        keys.append(window.batch_key(queue))
    for batches, pause in () if keys else state.tables.pop.batches_in_steps(*queue[:2]):
        yield from pause
        keys += (key for key, batch in batches if key.queue_id == queue[2] and batch.bits & bit_of(key, offset))
    if not keys:
        return MessageState("consumed" if is_passed else "waiting")
    lease = state.tables.pop_leases.of_batch(latest := max(keys, key=attrgetter("pop_ms")))
    return MessageState("in_flight", *((lease.receiver.client_id, latest.pop_ms) if lease else ()))


def find_unfinished_messages(
    state: BrokerState, ages: MessageAges, group: str, topic: str, queues: Sequence[QueueLag], count: int
) -> Generator[None, None, list[UnfinishedMessage]]:
    """Find the `count` messages that have been in flight longest, and as many of those that are delivered next."""
    batches: list[tuple[BatchKey, Batch]] = []
    for part, pause in state.tables.pop.batches_in_steps(group, topic) if count else ():
        yield from pause
        batches = sorted([*batches, *part], key=lambda each: each[0].pop_ms)[:count]
    now_ms, found = state.env.clock.wall_ms(), []
    in_flight = ((key, offset) for key, batch in batches for offset in offsets_of(key.start, batch.bits))
    for key, offset in islice(in_flight, count):
        if (position := ages.position(topic, key.queue_id, offset)) is not None:
            lease, held_ms = state.tables.pop_leases.of_batch(key), max(0, now_ms - key.pop_ms)
            client_id = "" if lease is None else lease.receiver.client_id
            found.append(
                UnfinishedMessage(position=position, queue_id=key.queue_id, held_ms=held_ms, client_id=client_id)
            )
    waiting = (
        (queue.queue_id, offset)
        for queue in reversed(queues)  # a priority topic delivers its last queue first
        for offset in range(queue.resume_offset, state.queues.max_offset(topic, queue.queue_id))
    )
    for queue_id, offset in islice(waiting, count):
        if (position := ages.position(topic, queue_id, offset)) is not None:
            found.append(UnfinishedMessage(position=position, queue_id=queue_id))
    return found
