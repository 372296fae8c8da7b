"""The binary layout of message records in the log, and fast functions to read them.

The general codec is `quorate.remoting.message_codec`. This module serves the broker's hot paths: it can find one
property without building a dict, and decode a record without parsing its properties.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Callable
from typing import Final, NamedTuple

from broker.delay_levels import due_ms
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.remoting.message import java_hash

MAGIC_V1: Final = 0xDAA320A7
MAGIC_V2: Final = 0xDAA320AB
SYS_MULTI_TAGS: Final = 2
SYS_TRANSACTION_MASK: Final = 12
SYS_TRANSACTION_PREPARED: Final = 4
SYS_BORN_IPV6: Final = 16
SYS_STORE_IPV6: Final = 32

HEAD: Final = struct.Struct(">IIIiiqqiq8sq8siqi")
"""The 88-byte header that precedes a record's body, if the producer and the broker both have IPv4 addresses."""
HEAD_BYTES: Final = 88
V1_OVERHEAD_BYTES: Final = 91
"""Size of a message record without its body, topic and properties, in RocketMQ's V1 format with IPv4 addresses."""
MAX_V1_TOPIC_BYTES: Final = 127
_INT_CHARS_MAX: Final = 40
"""Converting a longer number takes quadratic time."""
UNIT: Final = struct.Struct(">qiq")
UNIT_RANGE: Final = struct.Struct(">qi8x")
"""Unpacks (log position, message size) from a 20-byte ConsumeQueue entry."""
UNIT_CODE: Final = struct.Struct(">12xq")
"""Unpacks (tag hash or due time,) from a ConsumeQueue entry."""
UNIT_TAG: Final = struct.Struct(">16x4s")
"""Unpacks (the `tag_key` of the tag hash,) from a ConsumeQueue entry."""
UNIT_BYTES: Final = 20
UNIT_NUMBERS: Final = UNIT_BYTES // 4

_BEFORE_HOSTS = struct.Struct(">IIIiiqqiq")
_INT64 = struct.Struct(">q")
_AFTER_HOSTS = struct.Struct(">iqi")
_UINT16 = struct.Struct(">H")

_SCHEDULE = SCHEDULE_TOPIC.encode()
_TIMER = TIMER_TOPIC.encode()
_TAGS = b"TAGS\x01"
_KEYS = b"KEYS\x01"


class RecordError(ValueError):
    """The bytes are not a valid message record or batch body."""


class Record(NamedTuple):
    """A decoded message record."""

    size: int
    body_crc: int
    queue_id: int
    flag: int
    queue_offset: int
    physical_offset: int
    sys_flag: int
    born_timestamp: int
    born_host: bytes
    store_timestamp: int
    store_host: bytes
    reconsume_times: int
    prepared_offset: int
    body: bytes
    topic: bytes
    properties: bytes


def tag_key(tag_hash: int) -> bytes:
    """Return a tag hash as a member of a set. Python salts the hashes of bytes, while chosen numbers could collide."""
    return (tag_hash & 0xFFFFFFFF).to_bytes(4)


def decode_record(data: bytes | memoryview, start: int = 0) -> Record:
    """Decode one record. Raises RecordError if there is none at `start`."""
    try:
        if type(data) is bytes and (common := _decode_common(data, start)) is not None:
            return common
        size, magic, body_crc, queue_id, flag, queue_offset, physical_offset, sys_flag, born_timestamp = (
            _BEFORE_HOSTS.unpack_from(data, start)
        )
        if magic not in (MAGIC_V1, MAGIC_V2) or start + size > len(data):
            raise RecordError(f"no message record at {start}")
        at = start + 48
        born_end = at + (20 if sys_flag & SYS_BORN_IPV6 else 8)
        born_host = bytes(data[at:born_end])
        (store_timestamp,) = _INT64.unpack_from(data, born_end)
        at = born_end + 8
        store_end = at + (20 if sys_flag & SYS_STORE_IPV6 else 8)
        store_host = bytes(data[at:store_end])
        reconsume_times, prepared_offset, body_length = _AFTER_HOSTS.unpack_from(data, store_end)
        at = store_end + 16
        body = bytes(data[at : at + body_length])
        at += body_length
        if magic == MAGIC_V1:
            topic_length = data[at]
            at += 1
        else:
            (topic_length,) = _UINT16.unpack_from(data, at)
            at += 2
        topic = bytes(data[at : at + topic_length])
        at += topic_length
        (properties_length,) = _UINT16.unpack_from(data, at)
        at += 2
        properties = bytes(data[at : at + properties_length])
        at += properties_length
    except (struct.error, IndexError) as error:
        raise RecordError(f"no message record at {start}: {error}") from error
    if at != start + size:
        raise RecordError(f"message record at {start} says {size} bytes and has {at - start}")
    return Record(
        size,
        body_crc,
        queue_id,
        flag,
        queue_offset,
        physical_offset,
        sys_flag,
        born_timestamp,
        born_host,
        store_timestamp,
        store_host,
        reconsume_times,
        prepared_offset,
        body,
        topic,
        properties,
    )


def _decode_common(data: bytes, start: int) -> Record | None:
    """Fast path of `decode_record`. Returns None unless the record is complete, has version 1 and uses IPv4."""
    head = HEAD.unpack_from(data, start)
    end, body_end = start + head[0], start + HEAD_BYTES + head[14]
    if head[1] != MAGIC_V1 or head[7] & (SYS_BORN_IPV6 | SYS_STORE_IPV6) or head[14] < 0 or end > len(data):
        return None
    at = body_end + data[body_end] + 3
    if at + (data[at - 2] << 8 | data[at - 1]) != end:
        return None
    parts = data[start + HEAD_BYTES : body_end], data[body_end + 1 : at - 2], data[at:end]
    return tuple.__new__(Record, head[:1] + head[2:14] + parts)


def store_timestamp_of(head: bytes | memoryview) -> int:
    """Return the store time (ms) from the first 76 bytes of a record."""
    at = 68 if head[39] & SYS_BORN_IPV6 else 56
    value: int = _INT64.unpack_from(head, at)[0]
    return value


STORE_TIMESTAMP_END: Final = 76


_LENGTHS = struct.Struct(">7xB31xB44xI")
"""Unpacks (last byte of the magic number, last byte of sysFlag, body length) from a record header.

The body length is correct only if the record's producer and broker addresses are both IPv4.
"""


def without_body(read: Callable[[int, int], bytes]) -> bytes | None:
    """Return a copy of a record that has an empty body, or None if `read(offset, size)` finds no record."""
    if len(head := read(0, HEAD_BYTES)) < HEAD_BYTES:
        return None
    _magic, flags, _body_bytes = _LENGTHS.unpack_from(head)
    start = HEAD_BYTES + 12 * (flags & (SYS_BORN_IPV6 | SYS_STORE_IPV6)).bit_count()
    head = read(0, start)
    body_bytes = int.from_bytes(head[-4:])
    size = int.from_bytes(head[:4]) - body_bytes
    if not start < size < start + 2**17:  # the topic and the properties have lengths of 16 bits
        return None
    data = b"".join((size.to_bytes(4), head[4:-4], bytes(4), read(start + body_bytes, size - start)))
    try:
        decode_record(data)
    except RecordError:
        return None
    return data


def properties_start(data: bytes, start: int) -> int:
    """Return the byte offset in `data` of a message record's properties, which are the record's last field.

    The record begins at `data[start]`.
    """
    magic, flags, body_bytes = _LENGTHS.unpack_from(data, start)
    at: int = start + HEAD_BYTES
    if flags & (SYS_BORN_IPV6 | SYS_STORE_IPV6):
        at += 12 * (flags & (SYS_BORN_IPV6 | SYS_STORE_IPV6)).bit_count()
        body_bytes = int.from_bytes(data[at - 4 : at])
    at += int(body_bytes)
    if magic == MAGIC_V1 & 0xFF:
        return at + 3 + data[at]
    return at + 4 + int.from_bytes(data[at : at + 2])


def numbers_of(units: bytes) -> array[int]:
    """Decode 20-byte ConsumeQueue entries into one flat array of 32-bit integers, five per entry."""
    numbers = array("I", units)
    if sys.byteorder == "little":
        numbers.byteswap()
    return numbers


def bytes_of_messages(units: bytes) -> int:
    """Return the total size of the messages that the encoded ConsumeQueue entries in `units` point to."""
    if len(units) == UNIT_BYTES:
        return int.from_bytes(units[8:12])
    return sum(numbers_of(units)[2::UNIT_NUMBERS])


Ranges = list[tuple[int, int]]
"""Ranges of the log, as (position, size)."""


def ranges_of(units: bytes) -> Ranges:
    """Return the (log position, size) ranges of the messages that the ConsumeQueue entries in `units` point to.

    Adjacent ranges are merged. To save time, merging is skipped unless the first two messages are adjacent.
    """
    ranges: Ranges = list(UNIT_RANGE.iter_unpack(units))
    first, size = ranges[0]
    if len(ranges) == 1 or first + size != ranges[1][0]:
        return ranges
    merged: Ranges = []
    end = first
    for position, size in ranges:
        if position != end:
            merged.append((first, end - first))
            first = position
        end = position + size
    merged.append((first, end - first))
    return merged


def find_property(data: bytes, name: bytes, start: int = 0, end: int | None = None) -> bytes | None:
    """Return the value of a property in data[start:end], or None. If the property occurs twice, the last one wins.

    `name` must end with the byte 0x01, which separates a name from its value.
    """
    if end is None:
        end = len(data)
    # One search: a value may contain the name thousands of times.
    at = data.rfind(b"\x02" + name, start, end) + 1
    if not at and not data.startswith(name, start, end):
        return None
    value_start = (at or start) + len(name)
    value_end = data.find(b"\x02", value_start, end)
    return data[value_start : end if value_end < 0 else value_end] or None


def properties_dict(properties: bytes) -> dict[bytes, bytes]:
    """Parse RocketMQ's property encoding, in which each property is name, 0x01, value, 0x02.

    As in RocketMQ, a property without the 0x01 separator or with an empty name or value is dropped.
    """
    result: dict[bytes, bytes] = {}
    for piece in properties.split(b"\x02"):
        name, separator, value = piece.partition(b"\x01")
        if separator and name and value:
            result[name] = value
    return result


def join_properties(pairs: dict[bytes, bytes]) -> bytes:
    return b"".join([name + b"\x01" + value + b"\x02" for name, value in pairs.items()])


def keys_of(words: bytes) -> list[bytes]:
    """Split a KEYS property into keys. As in the clients, only spaces separate keys, not other whitespace."""
    return [word for word in words.split(b" ") if word]


def int_or_zero(text: bytes | None) -> int:
    """Parse a property value as an integer. Return 0 if it is absent, invalid or very long."""
    if not text or len(text) > _INT_CHARS_MAX:
        return 0
    try:
        return int(text)
    except ValueError:
        return 0


def time_of(text: bytes | None) -> int:
    """Parse a property value as milliseconds since the Unix epoch. Return 0 if it is absent, invalid or too large."""
    return int(text) if text is not None and text.isdigit() and len(text) <= 15 else 0


def are_ordinary(properties: bytes) -> bool:
    """Return whether a send with these properties can take the fast path."""
    return (
        b"DELAY\x01" not in properties
        and b"TRAN_MSG\x01" not in properties
        and b"TIMER_DEL" not in properties
        and b"POP_CK\x01" not in properties
        and b"REPLY_TO_CLIENT\x01" not in properties
    )


class TagCodes:
    """Caches the Java `String.hashCode` of the tags in use."""

    __slots__ = ("known",)
    LIMIT: Final = 8_192
    LONGEST_BYTES: Final = 256

    def __init__(self) -> None:
        self.known: dict[bytes, int] = {}

    def of(self, tag: bytes) -> int:
        code = self.known.get(tag)
        if code is None:
            if len(self.known) >= self.LIMIT:
                self.known.clear()
            code = java_hash(tag.decode("utf-8", "replace"))
            if len(tag) <= self.LONGEST_BYTES:
                self.known[tag] = code
        return code


Facts = tuple[int, list[bytes], bool]
"""The values derived from a message's properties.

The fields are: the hash of its tag, the list of its KEYS, and whether its send may take the fast path.
"""


Shape = tuple[bytes, int, bytes, int, Facts]
"""A template that matches property strings that are identical except for the value of UNIQ_KEY.

The fields are:

- the bytes before the UNIQ_KEY value, and their length;
- the bytes after the value, and their length as a negative number, for slicing;
- the `Facts` that all matching strings share.

A string matches only if its UNIQ_KEY value is alphanumeric.
"""


class PropertyFacts:
    """Caches parsed property strings. Apart from UNIQ_KEY, most messages of a producer have the same properties."""

    __slots__ = ("known", "shape", "tag_codes")
    LIMIT: Final = 4_096
    LONGEST_BYTES: Final = 512

    def __init__(self) -> None:
        self.known: dict[bytes, Facts] = {}
        self.tag_codes = TagCodes()
        self.shape: Shape = (b"none", 1, b"", -1, (0, [], False))
        """The property string that `keyed` parsed last, as a template with a variable UNIQ_KEY.

        If the next message's properties match the template, hot paths reuse the parsed result.
        """

    def tags_code_of(self, topic: bytes, queue_id: int, properties: bytes, store_ms: int) -> int:
        """Return the "tags code" field of a message's index entry: its tag's hash, or the due time if it is delayed."""
        if topic == _SCHEDULE:
            return due_ms(queue_id + 1, store_ms)
        if topic == _TIMER:
            return time_of(find_property(properties, b"TIMER_OUT_MS\x01"))
        tag = find_property(properties, _TAGS)
        return self.tag_codes.of(tag) if tag is not None else 0

    def keyed(self, properties: bytes) -> tuple[bytes, Facts] | None:
        """Parse encoded message properties. Return the UNIQ_KEY value and the `Facts`, such as tag hash and keys.

        Returns None if UNIQ_KEY or the final separator (0x02) is missing.
        """
        found = properties.rfind(b"UNIQ_KEY\x01")
        value_end = properties.find(b"\x02", found)
        if found < 0 or value_end < 0 or (found and properties[found - 1] != 2) or properties[-1] != 2:
            return None
        value_start = found + 9
        unique = properties[value_start:value_end]
        facts = self.of(properties[:found] + properties[value_end + 1 :])
        if unique.isalnum():
            before, behind = properties[:value_start], properties[value_end:]
            self.shape = (before, value_start, behind, -len(behind), facts)
        return unique, facts

    def of(self, rest: bytes) -> Facts:
        """Return the tag hash, keys and fast-path eligibility for the encoded properties `rest`, using the cache.

        The caller must remove UNIQ_KEY first. It differs for every message, so the cache would never hit.
        """
        facts = self.known.get(rest)
        return self._learn(rest) if facts is None else facts

    def _learn(self, rest: bytes) -> Facts:
        tag = find_property(rest, _TAGS)
        words = find_property(rest, _KEYS)
        facts = (
            self.tag_codes.of(tag) if tag is not None else 0,
            keys_of(words) if words is not None else [],
            are_ordinary(rest),
        )
        if len(rest) <= self.LONGEST_BYTES:
            if len(self.known) >= self.LIMIT:
                self.known.clear()
            self.known[rest] = facts
        return facts
