"""Appends copies of stored messages to the log.

Copies are needed when a delayed message is due, a transaction commits, or a message is redelivered. The same log entry
can also update replicated tables, for example to remove the message's timer, so that both changes are atomic.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker.produce.spent_properties import with_spent_delay
from broker.service import Done
from broker.storage.records import SYS_TRANSACTION_MASK, Record, decode_record, find_property
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.message_codec import record_size

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from broker.state.staging import Staged

_RETRY_PREFIX: Final = RETRY_TOPIC_PREFIX.encode()


class Reappend(NamedTuple):
    """A stored message to copy, with the copy's topic, queue and properties."""

    record: Record
    topic: bytes
    queue_id: int
    properties: bytes
    sys_flag: int
    prepared_offset: int = 0
    extra_reconsumes: int = 0
    """The number that is added to the message's reconsumeTimes."""

    def size(self, state: BrokerState) -> int:
        """Return the number of bytes that the copied message will take in the log."""
        return record_size(
            len(self.record.body),
            len(self.topic),
            len(self.properties),
            born_v6=len(self.record.born_host) != 8,
            store_v6=len(state.store_host) != 8,
        )


def as_sent(record: Record, topic: bytes, queue_id: int) -> Reappend:
    """Return a `Reappend` that copies the stored message `record` to the given topic and queue.

    The copy keeps the original's properties, but is not marked as transactional.
    """
    return Reappend(record, topic, queue_id, record.properties, record.sys_flag & ~SYS_TRANSACTION_MASK)


def is_fenced(state: BrokerState, waiting: Record) -> bool:
    """Return whether the destination topic of the delayed message `waiting` was deleted after the message was sent."""
    topic = find_property(waiting.properties, b"REAL_TOPIC\x01") or b""
    return state.tables.fences.is_fenced(topic, waiting.properties, waiting.physical_offset)


def due_message(state: BrokerState, data: bytes | memoryview) -> Reappend | None:
    """Return the `Reappend` that copies a due delayed message to its destination topic.

    `data` is the delayed message as it is stored in the log. Returns None if the destination topic was deleted.
    """
    record = decode_record(data)
    topic = find_property(record.properties, b"REAL_TOPIC\x01")
    queue = find_property(record.properties, b"REAL_QID\x01")
    if topic is None or queue is None or not queue.isdigit() or is_fenced(state, record):
        return None
    queue_id = state.topics.queue_to_write(topic.decode(), int(queue))
    if queue_id is None:
        return None
    properties = with_spent_delay(record.properties, is_retry=topic.startswith(_RETRY_PREFIX))
    return as_sent(record, topic, queue_id)._replace(properties=properties)


def propose_reappends(
    state: BrokerState, messages: Sequence[Reappend], ops: Sequence[tuple[Any, ...]], done: Done
) -> None:
    """Propose one log entry that holds copies of stored messages and the operations `ops` on replicated tables.

    Either raises NotLeader, Overloaded or TooLarge, or calls `done` exactly once.
    """
    if not messages:
        state.proposer.propose_ops(ops, done)
        return
    total = sum(message.size(state) for message in messages)
    state.proposer.propose_records(lambda start, staged: _stage(state, messages, start, staged), total, ops, done)


def propose_copies(
    state: BrokerState, messages: Sequence[Reappend], ops: Sequence[tuple[Any, ...]], done: Done
) -> None:
    """Append copies of `messages` to the log, so that retention can delete the segments that hold the originals.

    This calls `propose_reappends`, and counts the copied bytes towards the limit on such copying (`ReappendLimiter`).
    """
    nbytes = sum(message.size(state) for message in messages)
    gap_bytes = state.group.position_for(nbytes) - state.group.position_for(0)
    propose_reappends(state, messages, ops, done)
    state.reappends.count(gap_bytes + nbytes)


def _stage(state: BrokerState, messages: Sequence[Reappend], start: int, staged: Staged) -> list[bytes]:
    records: list[bytes] = []
    for message in messages:
        record = message.record
        data, _queue_offset = state.staging.make_record(
            staged,
            start,
            message.topic,
            message.queue_id,
            record.flag,
            message.sys_flag,
            record.born_timestamp,
            record.born_host,
            record.reconsume_times + message.extra_reconsumes,
            record.body,
            message.properties,
            message.prepared_offset,
        )
        records.append(data)
        start += len(data)
    return records
