"""Compares a client batch that may be a retry with the stored messages."""

from __future__ import annotations

from itertools import accumulate, islice
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.storage.records import Record, find_property
from dledger.core.types import COUNT_MAX
from quorate._native import crc32, hot
from quorate.remoting.errors import BodyError
from quorate.remoting.message_codec import iter_batch

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

Identity = tuple[bytes, int]
"""A message's UNIQ_KEY, which is empty if it has none, and the CRC of its body."""
_UNIQUE: Final = b"UNIQ_KEY\x01"
_UNREAD: Final = b"", -1
"""Stands for the rest of a malformed or oversized batch, and equals no stored message."""
_AHEAD_BYTES: Final = 64 * 1024


def has_identity(record: Record, topic: bytes, unique_key: bytes | None, body_crc: int) -> bool:
    is_alike = record.topic == topic and record.body_crc == body_crc
    return is_alike and unique_key is not None and find_property(record.properties, _UNIQUE) == unique_key


class BatchSummary(NamedTuple):
    """What is known of a batch without parsing its properties."""

    identities: list[Identity]
    values: int
    """The sum of `count_values` over its messages."""


def count_values(properties: bytes) -> int:
    """Return about how many properties and keys a message has. Every 64 bytes of its tag count as one more."""
    keys, tag = (find_property(properties, name) or b"" for name in (b"KEYS\x01", b"TAGS\x01"))
    return properties.count(2) + keys.count(b" ") + len(tag) // 64


def summarize(body: bytes) -> BatchSummary:
    """Read up to as many messages of a batch as a log entry takes."""
    if hot is not None:
        found, left_bytes, values = hot.batch_identities(body, COUNT_MAX + 1)
        return BatchSummary([*found, _UNREAD] if left_bytes else found, values)
    found, values = [], 0
    try:
        for _flag, content, properties in islice(iter_batch(body), COUNT_MAX + 1):
            found.append((find_property(properties, _UNIQUE) or b"", crc32(content) & 0x7FFFFFFF))
            values += count_values(properties)
    except BodyError:
        found.append(_UNREAD)
    return BatchSummary(found, values)


def positions_of_batch(state: BrokerState, first: Record, wanted: list[Identity]) -> list[int] | None:
    """Return the log positions of a batch's messages, if they are stored in one queue from `first` on. Else None."""
    position, nbytes = first.physical_offset, _AHEAD_BYTES
    positions: list[int] = []
    while (count := len(positions)) < len(wanted):
        found: list[Identity] = []
        place = first.topic, first.queue_id, first.queue_offset + count
        if hot is not None:
            while (data := state.raft.read(position, nbytes)) is None and nbytes > 1:
                nbytes //= 2  # the log or its segment ends before that
            found, sizes = hot.record_identities(data or b"", *place)
        if not found:
            record = state.reader.read_outline(position)
            if record is None or (record.topic, record.queue_id, record.queue_offset) != place:
                return None
            found, sizes = [(find_property(record.properties, _UNIQUE) or b"", record.body_crc)], [record.size]
        del found[len(wanted) - count :]
        if found != wanted[count : count + len(found)]:
            return None
        positions += accumulate(sizes[: len(found)], initial=position)
        position = positions.pop()
    return positions
