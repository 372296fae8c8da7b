"""Compares a client batch that may be a retry with the stored messages."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final

from broker.storage.records import Record, find_property
from quorate._native import crc32
from quorate.remoting.message_codec import iter_batch

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

_UNIQUE: Final = b"UNIQ_KEY\x01"
_HEAD: Final = struct.Struct(">I4xIi4xq")
"""A record's size, body CRC, queue id and queue offset."""
_AHEAD_BYTES: Final = 64 * 1024


def has_identity(record: Record, topic: bytes, unique_key: bytes | None, body_crc: int) -> bool:
    is_alike = record.topic == topic and record.body_crc == body_crc
    return is_alike and unique_key is not None and find_property(record.properties, _UNIQUE) == unique_key


def positions_of_batch(state: BrokerState, first: Record, body: bytes) -> list[int] | None:
    """Return the log positions of a batch's messages, if they are stored in one queue from `first` on. Else None.

    Raises BodyError. A record that was stored from the same bytes is not decoded, which takes several times as long.
    """
    topic, queue_id, position = first.topic, first.queue_id, first.physical_offset
    before, suffix = bytes((len(topic),)) + topic, first.properties[first.properties.rfind(b"CLUSTER\x01") :]
    positions: list[int] = []
    ahead, at, nbytes = b"", 0, _AHEAD_BYTES
    for offset, (_flag, content, properties) in enumerate(iter_batch(body), first.queue_offset):
        body_crc, size = crc32(content) & 0x7FFFFFFF, 0
        if at + _HEAD.size > len(ahead):
            while (data := state.raft.read(position, nbytes)) is None and nbytes > _HEAD.size:
                nbytes //= 2  # the log or its segment ends before that
            ahead, at = bytes(data or b""), 0
        if at + _HEAD.size <= len(ahead):
            head = _HEAD.unpack_from(ahead, at)
            properties += b"" if properties.endswith(b"\x02") else b"\x02"  # as stored; Java 4.9 omits it
            end = b"%b%b%b%b" % (before, (len(properties) + len(suffix)).to_bytes(2), properties, suffix)
            if head[1:] == (body_crc, queue_id, offset) and ahead.endswith(end, at, at + head[0]):
                size = head[0]
        if not size or at + size > len(ahead):
            (record,) = state.reader.read_records(position, 1) or (None,)
            if record is None or (record.queue_id, record.queue_offset) != (queue_id, offset):
                return None
            if not has_identity(record, topic, find_property(properties, _UNIQUE), body_crc):
                return None
            size = record.size
        positions.append(position)
        position += size
        at += size
    return positions
