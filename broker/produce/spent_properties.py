"""Prevents the delay and transaction properties of a delivered message from taking effect again when it is resent.

When an application resends a message that it received, RocketMQ clients send all of its old properties. The broker must
tell an old delay from one that the application has set again on purpose.

On delivery, the broker therefore marks such properties as spent by changing their spelling: a number gets a leading
zero, and `true` becomes `TRUE`. Clients parse these values as before. If the application sets the property again, the
client writes the usual spelling, which removes the mark.
"""

from __future__ import annotations

from typing import Final

from broker.storage.records import Record, int_or_zero, join_properties, properties_dict
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.message import (
    PROPERTIES_LIMIT_BYTES,
    PROPERTY_ERROR_TEXT,
    PROPERTY_ERROR_TYPE,
    PROPERTY_RETURNS_TO,
)

ERROR_TYPE: Final = PROPERTY_ERROR_TYPE.encode()
ERROR_TEXT: Final = PROPERTY_ERROR_TEXT.encode()
RETURNS_TO: Final = PROPERTY_RETURNS_TO.encode()
"""On a retry that a client has sent under access control: the topics that it may enter when its group is deleted."""
NOWHERE: Final = b"(none)"
_LEVEL: Final = b"DELAY"
_TIMERS: Final = (b"TIMER_DELAY_SEC", b"TIMER_DELAY_MS", b"TIMER_DELIVER_MS")
_DUE: Final = b"TIMER_OUT_MS"
_SPENT_TRANSACTION: Final = b"TRUE"


def with_spent_delay(properties: bytes, *, is_retry: bool) -> bytes:
    """Return the properties for delivering a delayed message, marked so that a resend is not delayed again.

    The mark is a leading zero on each delay value. Only timer messages and consumer retries (`is_retry`) are marked. As
    in RocketMQ, a message that its producer sent with a delay level is delayed again when it is resent.
    """
    if not is_retry and _DUE not in properties:
        return properties
    pairs = properties_dict(properties)
    for name in (_LEVEL, *_TIMERS):
        value = pairs.get(name, b"")
        if value.isdigit() and not value.startswith(b"0"):
            pairs[name] = b"0" + value
    marked = join_properties(pairs)
    return marked if len(marked) <= PROPERTIES_LIMIT_BYTES else properties


def spend_transaction(pairs: dict[bytes, bytes]) -> None:
    """Mark the transaction flag in the properties `pairs` as used, so that a resend starts no new transaction."""
    pairs[b"TRAN_MSG"] = _SPENT_TRANSACTION


def begins_transaction(pairs: dict[bytes, bytes]) -> bool:
    """Return whether the properties `pairs` ask for a new transaction.

    A transaction flag that is left over from an earlier delivery of the message does not count.
    """
    flag = pairs.get(b"TRAN_MSG", b"")
    return flag.lower() == b"true" and not (flag == _SPENT_TRANSACTION and b"REAL_TOPIC" in pairs)


def pairs_of_send(properties: bytes) -> dict[bytes, bytes]:
    """Parse a send's properties into a dict.

    If a consumer resends a delayed message that it received, the old delay properties are left out.
    """
    pairs = properties_dict(properties)
    had_due_time = pairs.pop(_DUE, None) is not None
    if not had_due_time and b"REAL_TOPIC" not in pairs:
        return pairs
    pairs.pop(b"TIMER_ENQUEUE_MS", None)
    for name in (_LEVEL, *_TIMERS):
        if pairs.get(name, b"").startswith(b"0"):
            del pairs[name]
    # Setting a level removes that send's timer properties, so a timer property next to an unspent level is newer.
    if not had_due_time and int_or_zero(pairs.get(_LEVEL)) > 0 and any(name in pairs for name in _TIMERS):
        del pairs[_LEVEL]
    return pairs


def without_error(pairs: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the properties without the exception of an earlier dead letter, from which the message was copied."""
    return {name: value for name, value in pairs.items() if name not in (ERROR_TYPE, ERROR_TEXT)}


def pairs_of_retry(record: Record) -> dict[bytes, bytes]:
    """Return the properties for redelivering the message `record`, which a consumer failed to process.

    RETRY_TOPIC, the property that names a retried message's original topic, and RETURNS_TO are kept only if `record`
    is in a retry topic. Elsewhere, they are left over from an earlier delivery. The retry of a dead letter thus belongs
    to the dead-letter topic, and does not depend on what happens to the original one.
    """
    pairs = without_error(properties_dict(record.properties))
    if not record.topic.startswith(RETRY_TOPIC_PREFIX.encode()):
        pairs.pop(b"RETRY_TOPIC", None)
        pairs.pop(RETURNS_TO, None)
    return pairs
