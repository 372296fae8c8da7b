"""Finds the topic from which a retry or a dead letter has come, and the log position at which its task began.

Each copy of a retry has a new position, which lies behind any fence. So it carries the first one, in the record's field
`prepared_offset`, which no client can set. Without that, as from a release before 0.7.0, it counts as a new message.
"""

from __future__ import annotations

from typing import Final

from broker.state.claims import Claims
from broker.state.offsets import OffsetTable
from broker.storage.records import SYS_TRANSACTION_MASK, Record, find_property
from quorate.remoting.codes import RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.remoting.message import PROPERTY_RESENT
from quorate.remoting.names import possible_origins

_CARRIERS: Final = RETRY_TOPIC_PREFIX.encode(), SCHEDULE_TOPIC.encode(), TIMER_TOPIC.encode()
"""The prefixes of the topics in which retries wait. Elsewhere, the field identifies a transaction or a dead letter."""
_RESENT: Final = PROPERTY_RESENT.encode() + b"\x01"


def origin_of(offsets: OffsetTable, claims: Claims, group: str, named: str) -> str:
    """Return the one of the `possible_origins` that the group reads here, or else the one that it claims."""
    names = possible_origins(group, named)
    read = [each for each in names if offsets.has_offsets(group, each)]
    return (read or [each for each in reversed(names) if claims.covers(group, each)] or names)[0]


def first_position(record: Record) -> int:
    """Return the log position of the message of which a retry is a copy, or else the record's own."""
    is_carried = record.topic.startswith(_CARRIERS) and not record.sys_flag & SYS_TRANSACTION_MASK
    return (is_carried and record.prepared_offset) or record.physical_offset


def is_resent(record: Record) -> bool:
    """Return whether a record is a resent dead letter that has not failed again. No purge of its origin affects it."""
    return not record.reconsume_times and find_property(record.properties, _RESENT) is not None


def carried_position(record: Record, topic: bytes) -> int:
    """Return the `prepared_offset` for a copy of `record` in `topic`."""
    return first_position(record) if topic.startswith(_CARRIERS) and not is_resent(record) else 0
