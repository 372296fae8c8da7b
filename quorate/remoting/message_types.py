"""Message types, and the topic attribute `message.type`, which says which of them a topic accepts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

TYPE_ATTRIBUTE: Final = "message.type"

# The message types have the names of the gRPC protocol's `MessageType` values.
NORMAL: Final = "NORMAL"
FIFO: Final = "FIFO"
DELAY: Final = "DELAY"
TRANSACTION: Final = "TRANSACTION"
PRIORITY: Final = "PRIORITY"
LITE: Final = "LITE"

MIXED: Final = "MIXED"
"""The type of a topic that accepts normal, FIFO, delayed and transactional messages. This is the default."""
TOPIC_TYPES: Final = (MIXED, NORMAL, FIFO, DELAY, TRANSACTION, PRIORITY)
"""The values of `message.type` that Quorate supports."""
LITE_UNSUPPORTED: Final = (
    "Quorate has no lite topics: use an ordinary topic, and select messages by tag or SQL92 filter"
)
PRIORITY_MAX: Final = (1 << 31) - 1

_ACCEPTED: Final[dict[str, tuple[str, ...]]] = {
    MIXED: (NORMAL, FIFO, DELAY, TRANSACTION),
    **{name: (name,) for name in (NORMAL, FIFO, DELAY, TRANSACTION, PRIORITY, LITE)},
}


def topic_type(attributes: Mapping[str, str]) -> str:
    """Return the type of the topic that has these attributes. A missing or unknown `message.type` means MIXED."""
    name = attributes.get(TYPE_ATTRIBUTE, MIXED)
    return name if name in _ACCEPTED else MIXED


def accepted_types(attributes: Mapping[str, str]) -> tuple[str, ...]:
    """Return the message types that gRPC producers may send to the topic that has these attributes."""
    return _ACCEPTED[topic_type(attributes)]


def parse_priority(text: str | bytes | None) -> int | None:
    """Return the priority in the value of a message's priority property, or None if the value is missing or invalid."""
    if text is None or len(text) > 10 or not (text.isascii() and text.isdigit()):
        return None
    return int(text)
