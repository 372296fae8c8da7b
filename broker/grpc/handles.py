"""Formats and parses the receipt handles of gRPC consumers.

A handle has the format of a remoting pop's POP_CK property. It names an in-flight message in the replicated tables, so
it is valid on every node and after an election. It contains neither the consumer group nor the topic. Both come from
the request, whose rights are checked, so a forged handle reaches no other group's or topic's messages.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from broker.pop.ack import Receipt
from broker.state.pop_batches import BatchKey
from quorate._limits import GRPC_HANDLE_CHARS
from quorate.remoting.errors import HeaderError
from quorate.remoting.names import validate_subscription
from quorate.remoting.pop_info import NORMAL, ORDERED, PopInfo, kind_of, stored_topic

_OFFSET_DIGITS_MAX: Final = 18
_BATCHES_CACHED: Final = 4_096


class Handle(NamedTuple):
    """A parsed receipt handle."""

    receipt: Receipt
    broker_name: str
    visible_ms: int
    """The Unix time in milliseconds at which the invisible time ends."""


def handle_prefix(key: BatchKey, topic: str, invisible_ms: int, broker_name: str, *, is_ordered: bool) -> str:
    """Return the common start of the handles of a batch popped from `topic`. A handle ends with the queue offset."""
    kind = NORMAL if key.topic == topic else kind_of(key.topic)
    info = PopInfo(key.start, key.pop_ms, invisible_ms, ORDERED if is_ordered else 0, kind, broker_name, key.queue_id)
    return f"{info} "


def split_handle(text: str) -> tuple[str, int] | None:
    """Return the part of a handle that the messages of a batch share, and its offset. Return None if it has none."""
    prefix, _space, offset = text.rpartition(" ")
    if len(text) > GRPC_HANDLE_CHARS or len(offset) > _OFFSET_DIGITS_MAX or not (offset.isascii() and offset.isdigit()):
        return None
    return prefix, int(offset)


def parse_handle(group: str, topic: str, text: str) -> Handle | None:
    """Parse a handle that a consumer of this group and topic has sent. Return None if it or a name is malformed."""
    if (parts := split_handle(text)) is None:
        return None
    prefix, offset = parts
    try:
        key, is_ordered, broker_name, visible_ms = _parse_prefix(group, topic, prefix)
    except HeaderError:
        return None
    return Handle(Receipt(key, offset, is_ordered), broker_name, visible_ms)


@lru_cache(maxsize=_BATCHES_CACHED)
def _parse_prefix(group: str, topic: str, prefix: str) -> tuple[BatchKey, bool, str, int]:
    """Parse the part of a handle that the messages of a batch share. Raises HeaderError, which is never cached."""
    info = PopInfo.parse(prefix)
    if info.offset is not None or validate_subscription(group, topic):
        raise HeaderError("malformed receipt handle")
    key = BatchKey(group, stored_topic(group, topic, info.kind), info.queue_id, info.start, info.pop_ms)
    return key, info.is_ordered, info.broker_name, info.pop_ms + info.invisible_ms
