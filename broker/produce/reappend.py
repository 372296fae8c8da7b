"""Appends copies of stored messages to the log.

Copies are needed when a delayed message is due, a transaction commits, or a message is redelivered. The same log entry
can also update replicated tables, for example to remove the message's timer, so that both changes are atomic.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker.delay_levels import MAX_LEVEL
from broker.produce.spent_properties import with_spent_delay
from broker.service import Done
from broker.state.origins import carried_position
from broker.storage.records import (
    SYS_TRANSACTION_MASK,
    Record,
    decode_record,
    find_property,
    join_properties,
    properties_dict,
    properties_start,
)
from quorate._native import hot
from quorate.remoting.codes import CHECK_MAX_TIME_TOPIC, HALF_TOPIC, RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.remoting.message_codec import RECONSUME_TIMES_MAX, encode_record, record_size

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from broker.state.staging import Draft

_RETRY_PREFIX: Final = RETRY_TOPIC_PREFIX.encode()
_BATCH_BYTES: Final = 1024 * 1024
DUE_WINDOW: Final = 4_096
"""How many due messages a service may copy before it awaits a commit. With one entry for each commit, a user's sends
would slow all deliveries. More would make the log reject sends."""
STEP_PROPERTIES: Final = 24_000
"""The properties of all messages that one step copies. Python may take over a microsecond for each."""
_FEW_PROPERTIES_BYTES: Final = 400
NO_SPACE_PAUSE_S: Final = 1.0
"""How long a background task waits after a full disk has rejected its copies, because each try reads them again."""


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

    def draft(self, store_ms: int, store_host: bytes) -> Draft:
        """Encode the copy, except for its queue offset and log position."""
        record = self.record
        data = encode_record(
            self.queue_id,
            record.flag,
            0,
            0,
            self.sys_flag,
            record.born_timestamp,
            record.born_host,
            store_ms,
            store_host,
            min(record.reconsume_times + self.extra_reconsumes, RECONSUME_TIMES_MAX),
            self.prepared_offset or carried_position(record, self.topic),
            record.body,
            self.topic,
            self.properties,
        )
        return (self.topic, self.queue_id), bytearray(data)


def count_fitting(state: BrokerState, sizes: Iterable[int]) -> int:
    """Return how many stored messages to copy in one log entry, given their sizes in order. The first always fits."""
    totals = list(accumulate(sizes))
    # Half of an entry stays free, because a copy can be longer than its original.
    limit = min(_BATCH_BYTES, state.config.group.entry_bytes_max // 2)
    return bisect_right(totals, limit, min(1, len(totals)))


def window_share(records: Sequence[bytes]) -> int:
    """Return what an entry takes of `DUE_WINDOW`: one for each message or KiB, but at least a sixteenth."""
    return max(len(records), sum(map(len, records)) // 1024, DUE_WINDOW // 16)


def properties_in(data: bytes, start: int = 0) -> int:
    """Estimate what copying a message costs, in properties. Spaces separate its keys, four of which cost as much."""
    return data.count(2, start) + (find_property(data, b"KEYS\x01", start) or b"").count(b" ") // 4


def count_in_step(records: Sequence[bytes | None]) -> int:
    """Return how many of the stored messages to copy in one step, given their properties. The first always fits."""
    total = 0
    for number, data in enumerate(records):
        if data and len(data) > _FEW_PROPERTIES_BYTES:
            total += properties_in(data, properties_start(data, 0))
            if total > STEP_PROPERTIES:
                return max(1, number)
    return len(records)


async def read_due(
    state: BrokerState, units: Sequence[tuple[int, int, int]], is_gone: Callable[[int], bool]
) -> list[bytes | None]:
    """Return the records of the first `units`, as many as one entry may copy, with None for each that `is_gone`.

    The result ends before a record that cannot be read now. That message stays due, and so do all later ones.
    """
    found = await state.reader.read_many(units[: count_fitting(state, map(itemgetter(1), units))], is_gone)
    unreadable = (number for number, data in enumerate(found) if not data and not is_gone(units[number][0]))
    return found[: min(next(unreadable, len(found)), count_in_step(found))]


def as_sent(record: Record, topic: bytes, queue_id: int) -> Reappend:
    """Return a `Reappend` that copies the stored message `record` to the given topic and queue.

    The copy keeps the original's properties, but is not marked as transactional.
    """
    return Reappend(record, topic, queue_id, record.properties, record.sys_flag & ~SYS_TRANSACTION_MASK)


def is_fenced(state: BrokerState, waiting: Record) -> bool:
    """Return whether the destination of the delayed message `waiting` was deleted or purged after it was sent."""
    topic = find_property(waiting.properties, b"REAL_TOPIC\x01") or b""
    return state.tables.is_dropped(topic, waiting)


def is_cancelled(state: BrokerState, waiting: Record) -> bool:
    """Return whether the delayed message `waiting` will never be delivered, because it is fenced or was recalled."""
    topic = find_property(waiting.properties, b"REAL_TOPIC\x01") or b""
    is_timer = waiting.topic == TIMER_TOPIC.encode()
    return is_fenced(state, waiting) or (is_timer and state.timers.is_recalled(topic, waiting.properties))


def is_findable(state: BrokerState, data: bytes | memoryview) -> bool:
    """Return whether a query may return a stored message, which no floor, purge or deletion hides."""
    record, tables, transactions = decode_record(data), state.tables, state.transactions
    name, position = record.topic.decode(errors="replace"), record.physical_offset
    if name in (SCHEDULE_TOPIC, TIMER_TOPIC):
        is_removed = is_fenced(state, record)
    elif name in (HALF_TOPIC, CHECK_MAX_TIME_TOPIC):
        topic = find_property(record.properties, b"REAL_TOPIC\x01") or b""
        is_open = name != HALF_TOPIC or transactions.is_open(transactions.transaction_of(record.queue_offset))
        is_purged = is_fenced(state, record) or tables.purged_before.is_fenced(topic, record.store_timestamp)
        is_removed = tables.fences.is_fenced(topic, position) if is_open else is_purged
    else:
        is_removed = tables.fences.is_fenced(record.topic, position)
    return not is_removed and not state.is_hidden(record)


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


def release(
    state: BrokerState, records: Sequence[bytes | None], copy_of: Callable[[int], Reappend | None], *, is_commit: bool
) -> list[Draft | None]:
    """Copy delayed messages, or with `is_commit` half messages, for their destination topics.

    `copy_of(number)` returns the copy of the message with that index, or None if it has none. The C extension creates
    the same copy for each of `records` that goes to the queue which its producer chose. Propose the result before any
    await, because it includes the store time.
    """
    store_ms, store_host = state.staging.next_store_ms(), state.store_host
    drafts: list[Draft | None] = [None] * len(records)
    if hot is not None:
        drafts = hot.release_deferred(records, is_commit, store_ms, store_host)
    fences = [state.tables.fences] if is_commit else [state.tables.fences, state.tables.purges]

    def is_dropped(topic: bytes, position: int) -> bool:  # the C extension copies no retry
        return any(each.is_fenced(topic, position) for each in fences)

    queue_to_write = state.topics.queue_to_write
    unchanged: set[tuple[bytes, int]] = set()
    fenced: set[tuple[bytes, int]] = set()
    queues = dict(filter(None, drafts))
    for topic, queue_id in queues:
        if queue_to_write(topic.decode(), queue_id) == queue_id:
            (fenced if is_dropped(topic, 0) else unchanged).add((topic, queue_id))
    if len(unchanged) == len(queues) and all(drafts):
        return drafts
    for number, draft in enumerate(drafts):
        if draft is not None and (
            draft[0] in unchanged
            or (draft[0] in fenced and not is_dropped(draft[0][0], _origin(records[number], is_commit)))
        ):
            continue
        copy = copy_of(number)
        drafts[number] = None if copy is None else copy.draft(store_ms, store_host)
    return drafts


def _origin(data: bytes | None, is_half: bool) -> int:
    """Return the log position that decides whether a deferred message is older than the deletion of its topic."""
    assert data is not None
    record = decode_record(data)
    return (is_half and record.prepared_offset) or record.physical_offset


def release_due(state: BrokerState, records: Sequence[bytes]) -> list[Draft]:
    """Copy due delayed messages for their destination topics, except for those whose topic was deleted.

    One that raises an exception is delayed again by the highest level, so that it holds up no other.
    """
    with state.failures.item("delayed delivery"):
        drafts = release(state, records, lambda number: due_message(state, records[number]), is_commit=False)
        return list(filter(None, drafts))
    if half := len(records) // 2:
        return release_due(state, records[:half]) + release_due(state, records[half:])
    record = decode_record(records[0])
    state.log.error("a due message cannot be delivered, and is delayed again", position=record.physical_offset)
    properties = join_properties(properties_dict(record.properties) | {b"DELAY": b"%d" % MAX_LEVEL})
    copy = as_sent(record, SCHEDULE_TOPIC.encode(), MAX_LEVEL - 1)._replace(properties=properties)
    return [copy.draft(state.staging.next_store_ms(), state.store_host)]


def propose_reappends(
    state: BrokerState, messages: Sequence[Reappend], ops: Sequence[tuple[Any, ...]], done: Done
) -> None:
    """Propose one log entry that holds copies of stored messages and the operations `ops` on replicated tables.

    Either raises NotLeader, Overloaded or TooLarge, or calls `done` exactly once.
    """
    store_ms = state.staging.next_store_ms()
    state.proposer.propose_drafts([message.draft(store_ms, state.store_host) for message in messages], ops, done)
