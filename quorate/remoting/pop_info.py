"""Formats and parses the strings used in POP consumption: receipt handles, and lists of delivered queue offsets.

On the wire, a receipt handle is the header field extraInfo or the message property POP_CK.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from attrs import frozen

from quorate._limits import PROPERTIES_BYTES
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.errors import HeaderError
from quorate.remoting.headers import parse_int

NORMAL: Final = "0"
RETRY: Final = "1"
"""In a receipt handle, this value means that the message is stored in the retry topic %RETRY%<group>_<topic>."""
RETRY_V2: Final = "2"
"""In a receipt handle, this value means that the message is stored in the retry topic %RETRY%<group>+<topic>."""
_SEPARATORS: Final = {RETRY: "_", RETRY_V2: "+"}

ORDERED: Final = 999
"""The special value of `PopInfo.revive_queue` which means that the message was delivered by an ordered POP."""
PROPERTIES_MAX: Final = PROPERTIES_BYTES
"""Maximum size of a message's properties that clients can decode, in bytes."""
_match_usual = re.compile(r"(\d{1,18}) (\d{1,18}) (\d{1,18}) (\d{1,9}) (\d) ([^ ]*) (\d{1,9})", re.ASCII).fullmatch
"""Matches the handle of a batch, without an offset, if all its numbers are certainly in range."""


def pop_retry_topic(group: str, topic: str, kind: str = RETRY) -> str:
    """Return the name of the retry topic through which popped messages of `topic` are redelivered to `group`."""
    return f"{RETRY_TOPIC_PREFIX}{group}{_SEPARATORS[kind]}{topic}"


def kind_of(topic: str) -> str:
    """Return a topic's kind: NORMAL, RETRY (%RETRY%<group>_<topic>) or RETRY_V2 (%RETRY%<group>+<topic>)."""
    if not topic.startswith(RETRY_TOPIC_PREFIX):
        return NORMAL
    return RETRY_V2 if "+" in topic else RETRY


def stored_topic(group: str, topic: str, kind: str) -> str:
    """Return the name of the topic that stores a popped message: either `topic` or its POP retry topic.

    `kind`, a field of the message's receipt handle, says which: NORMAL means `topic`, and RETRY and RETRY_V2 are the
    two naming schemes for retry topics. Any other value raises HeaderError.
    """
    if kind == NORMAL:
        return topic
    if kind not in _SEPARATORS:
        raise HeaderError(f"extraInfo has the kind {kind[:10]!r}, which is not 0, 1 or 2")
    return pop_retry_topic(group, topic, kind)


def normal_topic(group: str, topic: str) -> str:
    """Strip the prefix that marks `topic` as a POP retry topic of `group`. Other topics are returned unchanged."""
    for separator in _SEPARATORS.values():
        prefix = f"{RETRY_TOPIC_PREFIX}{group}{separator}"
        if topic.startswith(prefix):
            return topic[len(prefix) :]
    return topic


@frozen
class PopInfo:
    """The receipt handle of a popped message, which the client sends back to acknowledge the message."""

    start: int
    """The queue offset of the first message that the same POP response delivered from this queue."""
    pop_ms: int
    invisible_ms: int
    revive_queue: int
    kind: str
    broker_name: str
    queue_id: int
    offset: int | None = None
    """The message's own queue offset."""

    def __str__(self) -> str:
        text = (
            f"{self.start} {self.pop_ms} {self.invisible_ms} {self.revive_queue} {self.kind} {self.broker_name} "
            f"{self.queue_id}"
        )
        return text if self.offset is None else f"{text} {self.offset}"

    @property
    def is_ordered(self) -> bool:
        return self.revive_queue == ORDERED

    @classmethod
    def parse(cls, text: str) -> PopInfo:
        """Parse a receipt handle from the extraInfo field. Raises HeaderError."""
        if usual := _match_usual(text):
            start, pop_ms, invisible_ms, revive_queue, kind, broker_name, queue_id = usual.groups()
            return cls(int(start), int(pop_ms), int(invisible_ms), int(revive_queue), kind, broker_name, int(queue_id))
        return cls._parse_any(text)

    @classmethod
    def _parse_any(cls, text: str) -> PopInfo:
        parts = text.split(" ")
        if not 7 <= len(parts) <= 8:
            raise HeaderError(f"the custom field <extraInfo> has {len(parts)} parts, not 7 or 8: {text[:100]!r}")
        start, pop_ms, invisible_ms = [parse_int(part, "extraInfo") for part in parts[:3]]
        offset = parse_int(parts[7], "extraInfo") if len(parts) == 8 else None
        revive_queue, queue_id = parse_int(parts[3], "extraInfo", 32), parse_int(parts[6], "extraInfo", 32)
        return cls(start, pop_ms, invisible_ms, revive_queue, parts[4], parts[5], queue_id, offset)


def start_offset_info(rows: Iterable[tuple[str, int, int]]) -> str:
    """Format the startOffsetInfo field of a POP response.

    `rows` has one (kind, queue id, offset of the first delivered message) tuple per queue. `kind` is NORMAL for a queue
    of the topic itself, and RETRY or RETRY_V2 for a queue of its retry topic.
    """
    return ";".join([f"{kind} {queue_id} {start}" for kind, queue_id, start in rows])


def message_offset_info(rows: Iterable[tuple[str, int, Iterable[int]]]) -> str:
    """Format the msgOffsetInfo field of a POP response.

    `rows` has one (kind, queue id, offsets of the delivered messages) tuple per queue. `kind` is NORMAL for a queue of
    the topic itself, and RETRY or RETRY_V2 for a queue of its retry topic.
    """
    return ";".join([f"{kind} {queue_id} {','.join(map(str, offsets))}" for kind, queue_id, offsets in rows])
