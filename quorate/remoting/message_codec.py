"""Encodes and decodes stored message records and the bodies of batch sends. See docs/internals/formats.md.

Both record versions (V1 and V2) are supported, with IPv4 or IPv6 addresses.

The module also exports the byte offsets of a record's fields, for reading one field without decoding the record. The
offsets assume that the producer address stored in the record is IPv4, because an IPv6 address shifts later fields.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable, Iterator
from typing import Final

from quorate import _native as native
from quorate.remoting.errors import BodyError
from quorate.remoting.message import (
    SYSFLAG_BORN_HOST_V6,
    SYSFLAG_STORE_HOST_V6,
    Message,
    MessageExt,
    bytes_to_host,
    offset_msg_id,
    properties_to_string,
    string_to_properties,
)

MAGIC_V1: Final = -626_843_481
MAGIC_V2: Final = -626_843_477

BORN_HOST_POSITION: Final = 48

FIXED_BYTES_V4: Final = 91
"""Size of the fixed fields of a version 1 record with IPv4 addresses: everything but body, topic and properties."""
BODY_POSITION_V4: Final = 88
TOPIC_LIMIT_V1: Final = 127
_ANY_V6: Final = SYSFLAG_BORN_HOST_V6 | SYSFLAG_STORE_HOST_V6

_HEAD = struct.Struct(">iiiiiqqiq")
RECONSUME_TIMES_MAX: Final = (1 << 31) - 1
"""A count of deliveries stays here, because a producer may begin with any value."""
_TAIL = struct.Struct(">iqi")
_LONG = struct.Struct(">q")
_SHORT = struct.Struct(">h")
_BATCH_HEAD = struct.Struct(">iiiii")
_unpack_batch_head = struct.Struct(">i8xii").unpack_from
"""Unpacks (size, flag, body length) of one message in a batch. It skips the magic and CRC fields, which are zero."""
_unpack_short = _SHORT.unpack_from
_pack_batch_head = _BATCH_HEAD.pack
_pack_short = _SHORT.pack

# All fields before the body, for two IPv4 hosts.
_HEAD_V4 = struct.Struct(">IiIiiqqiq8sq8siqi")
_pack_head_v4 = _HEAD_V4.pack
_unpack_head_v4 = _HEAD_V4.unpack_from
# The same, with the fields between physical offset and body length as one block. Each host has 8 or 20 bytes.
_TEMPLATE_HEADS = {fixed: struct.Struct(f">IiIiiqq{fixed}si") for fixed in (48, 60, 72)}
_INT_AND_LONG = struct.Struct(">iq")
_crc32 = zlib.crc32
_LENGTH_BYTES: Final = tuple(n.to_bytes(1) for n in range(256))


def body_crc(body: bytes | memoryview) -> int:
    """Return the CRC-32 of a message body with the top bit cleared, because Java stores the CRC in a signed int."""
    return _crc32(body) & 0x7FFFFFFF


def record_size(
    body_length: int,
    topic_length: int,
    properties_length: int,
    *,
    born_v6: bool = False,
    store_v6: bool = False,
) -> int:
    """Return the size of a stored record. All lengths are in UTF-8 bytes."""
    size = FIXED_BYTES_V4 + body_length + topic_length + properties_length
    if topic_length > TOPIC_LIMIT_V1:
        size += 1
    if born_v6:
        size += 12
    if store_v6:
        size += 12
    return size


def _with_host_bits(sys_flag: int, born_host: bytes, store_host: bytes) -> int:
    sys_flag &= ~(SYSFLAG_BORN_HOST_V6 | SYSFLAG_STORE_HOST_V6)
    if len(born_host) == 20:
        sys_flag |= SYSFLAG_BORN_HOST_V6
    if len(store_host) == 20:
        sys_flag |= SYSFLAG_STORE_HOST_V6
    return sys_flag


def encode_record(
    queue_id: int,
    flag: int,
    queue_offset: int,
    physical_offset: int,
    sys_flag: int,
    born_timestamp: int,
    born_host: bytes,
    store_timestamp: int,
    store_host: bytes,
    reconsume_times: int,
    prepared_offset: int,
    body: bytes | memoryview,
    topic: bytes,
    properties: bytes,
) -> bytes:
    """Encode one message in the format in which it is stored in the log.

    `born_host` (the producer) and `store_host` (the broker) are each a packed IP address and int32 port: 8 bytes for
    IPv4, or 20 for IPv6. The IPv6 bits of `sys_flag` are set accordingly. A topic name over 127 bytes selects version 2
    of the format. Raises struct.error if a number does not fit its field.
    """
    topic_length = len(topic)
    body_length = len(body)
    properties_length = len(properties)
    if topic_length <= 127 and len(born_host) == 8 and len(store_host) == 8:
        return b"".join(
            (
                _pack_head_v4(
                    91 + body_length + topic_length + properties_length,
                    MAGIC_V1,
                    _crc32(body) & 0x7FFFFFFF,
                    queue_id,
                    flag,
                    queue_offset,
                    physical_offset,
                    sys_flag & -49,
                    born_timestamp,
                    born_host,
                    store_timestamp,
                    store_host,
                    reconsume_times,
                    prepared_offset,
                    body_length,
                ),
                body,
                _LENGTH_BYTES[topic_length],
                topic,
                properties_length.to_bytes(2),
                properties,
            )
        )
    sys_flag = _with_host_bits(sys_flag, born_host, store_host)
    if topic_length <= TOPIC_LIMIT_V1:
        magic, topic_head = MAGIC_V1, _LENGTH_BYTES[topic_length]
    else:
        magic, topic_head = MAGIC_V2, _SHORT.pack(topic_length)
    size = 75 + len(born_host) + len(store_host) + body_length + len(topic_head) - 1 + topic_length + properties_length
    return b"".join(
        (
            _HEAD.pack(
                size, magic, body_crc(body), queue_id, flag, queue_offset, physical_offset, sys_flag, born_timestamp
            ),
            born_host,
            _LONG.pack(store_timestamp),
            store_host,
            _TAIL.pack(reconsume_times, prepared_offset, body_length),
            body,
            topic_head,
            topic,
            _SHORT.pack(properties_length),
            properties,
        )
    )


class RecordTemplate:
    """Pre-encodes the fields that all records of one batch share. The arguments are those of `encode_record`.

    To build a record, concatenate these parts:

    1. `pack_head(size, magic, body CRC, queue id, flag, queue offset, physical offset, fixed, body length)`, where
       `magic` and `fixed` (the encoded shared fields) are attributes of this template.
    2. The message body.
    3. The `topic` attribute.
    4. The length of the properties, as an unsigned 16-bit integer.
    5. The properties.
    """

    __slots__ = ("fixed", "magic", "pack_head", "topic")

    def __init__(
        self,
        sys_flag: int,
        born_timestamp: int,
        born_host: bytes,
        store_timestamp: int,
        store_host: bytes,
        reconsume_times: int,
        topic: bytes,
    ) -> None:
        topic_length = len(topic)
        self.fixed = b"".join(
            (
                _INT_AND_LONG.pack(_with_host_bits(sys_flag, born_host, store_host), born_timestamp),
                born_host,
                _LONG.pack(store_timestamp),
                store_host,
                _INT_AND_LONG.pack(reconsume_times, 0),
            )
        )
        self.pack_head = _TEMPLATE_HEADS[len(self.fixed)].pack
        if topic_length <= TOPIC_LIMIT_V1:
            self.magic, self.topic = MAGIC_V1, _LENGTH_BYTES[topic_length] + topic
        else:
            self.magic, self.topic = MAGIC_V2, _SHORT.pack(topic_length) + topic


def decode_stored(buffer: bytes | memoryview, offset: int = 0, *, check_crc: bool = False) -> MessageExt:
    """Decode the record at `offset`. Raises BodyError if it is malformed or, with `check_crc`, its body is corrupt."""
    view = memoryview(buffer)
    try:
        (
            size,
            magic,
            crc,
            queue_id,
            flag,
            queue_offset,
            physical_offset,
            sys_flag,
            born_timestamp,
        ) = _HEAD.unpack_from(view, offset)
        if magic not in (MAGIC_V1, MAGIC_V2):
            raise BodyError(f"no message at {offset}: magic {magic & 0xFFFFFFFF:08x}")
        end = offset + size
        if size < FIXED_BYTES_V4 or end > len(view):
            raise BodyError(f"message at {offset} of {size} bytes runs past the buffer")
        position = offset + BORN_HOST_POSITION
        born_end = position + (20 if sys_flag & SYSFLAG_BORN_HOST_V6 else 8)
        born_host = bytes(view[position:born_end])
        (store_timestamp,) = _LONG.unpack_from(view, born_end)
        position = born_end + 8
        store_end = position + (20 if sys_flag & SYSFLAG_STORE_HOST_V6 else 8)
        store_host = bytes(view[position:store_end])
        reconsume_times, prepared_offset, body_length = _TAIL.unpack_from(view, store_end)
        body_start = store_end + 16
        body_end = body_start + body_length
        if body_length < 0 or body_end >= end:
            raise BodyError(f"body of the message at {offset} runs past it")
        body = bytes(view[body_start:body_end])
        if magic == MAGIC_V1:
            topic_start = body_end + 1
            topic_end = topic_start + view[body_end]
        else:
            topic_start = body_end + 2
            topic_end = topic_start + _SHORT.unpack_from(view, body_end)[0]
        if topic_end + 2 > end or topic_end < topic_start:
            raise BodyError(f"topic of the message at {offset} runs past it")
        (properties_length,) = _SHORT.unpack_from(view, topic_end)
        properties_end = topic_end + 2 + properties_length
        if properties_length < 0 or properties_end > end:
            raise BodyError(f"properties of the message at {offset} run past it")
        topic = str(view[topic_start:topic_end], "utf-8")
        properties = str(view[topic_end + 2 : properties_end], "utf-8", "replace")
    except (struct.error, UnicodeDecodeError, IndexError) as error:
        raise BodyError(f"message at {offset} cannot be read: {error}") from error
    if check_crc and body_crc(body) != crc:
        raise BodyError(f"message at {offset}: body does not match its checksum")
    return MessageExt(
        topic=topic,
        body=body,
        flag=flag,
        properties=string_to_properties(properties),
        queue_id=queue_id,
        queue_offset=queue_offset,
        physical_offset=physical_offset,
        store_size=size,
        sys_flag=sys_flag,
        body_crc=crc,
        born_timestamp=born_timestamp,
        born_host=bytes_to_host(born_host),
        store_timestamp=store_timestamp,
        store_host=bytes_to_host(store_host),
        reconsume_times=reconsume_times,
        prepared_transaction_offset=prepared_offset,
        offset_message_id=offset_msg_id(store_host, physical_offset & 0xFFFFFFFFFFFFFFFF),
    )


def decode_stored_many(buffer: bytes | memoryview, *, check_crc: bool = False) -> list[MessageExt]:
    """Decode consecutive records, such as the body of a pull response. Raises BodyError."""
    messages: list[MessageExt] = []
    position = 0
    if native.hot is not None and not check_crc:
        messages, position = native.hot.decode_messages(buffer, MessageExt, bytes_to_host)
        if position == len(buffer):
            return messages
    data = bytes(buffer)
    end = len(data)
    while position < end:
        message = None if check_crc else _decode_common(data, position)
        if message is None:
            message = decode_stored(data, position, check_crc=check_crc)
        messages.append(message)
        position += message.store_size
    return messages


def _decode_common(data: bytes, offset: int) -> MessageExt | None:
    """Fast path of `decode_stored` without the C extension.

    Returns None unless the record is complete, version 1 and uses IPv4.
    """
    if len(data) < offset + FIXED_BYTES_V4:
        return None
    (
        size, magic, crc, queue_id, flag, queue_offset, physical_offset, sys_flag, born_timestamp, born_host,
        store_timestamp, store_host, reconsume_times, prepared_offset, body_length,
    ) = _unpack_head_v4(data, offset)  # fmt: skip
    body_start, end = offset + BODY_POSITION_V4, offset + size
    body_end = body_start + body_length
    if magic != MAGIC_V1 or sys_flag & _ANY_V6 or not body_start <= body_end < end <= len(data):
        return None
    topic_end = body_end + 1 + data[body_end]
    properties_start = topic_end + 2
    if properties_start > end or properties_start + (data[topic_end] << 8 | data[topic_end + 1]) != end:
        return None
    if crc > 0x7FFFFFFF or physical_offset < 0:
        return None
    try:
        topic = data[body_end + 1 : topic_end].decode()
    except UnicodeDecodeError:
        return None
    return MessageExt(
        topic=topic,
        body=data[body_start:body_end],
        flag=flag,
        properties=string_to_properties(data[properties_start:end].decode("utf-8", "replace")),
        queue_id=queue_id,
        queue_offset=queue_offset,
        physical_offset=physical_offset,
        store_size=size,
        sys_flag=sys_flag,
        body_crc=crc,
        born_timestamp=born_timestamp,
        born_host=bytes_to_host(born_host),
        store_timestamp=store_timestamp,
        store_host=bytes_to_host(store_host),
        reconsume_times=reconsume_times,
        prepared_transaction_offset=prepared_offset,
        offset_message_id=offset_msg_id(store_host, physical_offset),
    )


# ---------------------------------------------------------------------------------------------------------- batches


def encode_batch_item(flag: int, body: bytes, properties: bytes) -> bytes:
    """Encode one message of a batch body. Raises BodyError if the properties exceed 32,767 bytes."""
    if len(properties) > 32_767:
        raise BodyError(f"properties of {len(properties)} bytes are over the limit of 32767")
    size = 22 + len(body) + len(properties)
    return b"".join((_BATCH_HEAD.pack(size, 0, 0, flag, len(body)), body, _SHORT.pack(len(properties)), properties))


def encode_batch(messages: Iterable[Message]) -> bytes:
    """Encode the body of SEND_BATCH_MESSAGE. Raises BodyError if a message's properties exceed 32,767 bytes."""
    parts: list[bytes] = []
    for message in messages:
        properties = properties_to_string(message.properties).encode()
        body_length, properties_length = len(message.body), len(properties)
        if properties_length > 32_767:
            raise BodyError(f"properties of {properties_length} bytes are over the limit of 32767")
        head = _pack_batch_head(22 + body_length + properties_length, 0, 0, message.flag, body_length)
        parts += (head, message.body, _pack_short(properties_length), properties)
    return b"".join(parts)


def iter_batch(body: bytes | memoryview) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield (flag, body, properties) for each message of a batch. Raises BodyError at the first malformed item."""
    data = bytes(body) if isinstance(body, memoryview) else body
    position = 0
    end = len(data)
    while position < end:
        try:
            size, flag, body_length = _unpack_batch_head(data, position)
            body_start = position + 20
            properties_start = body_start + body_length + 2
            next_position = position + size
            if body_length < 0 or next_position > end or properties_start > next_position:
                raise BodyError(f"batch item at {position} of {size} bytes does not fit")
            (properties_length,) = _unpack_short(data, properties_start - 2)
        except struct.error as error:
            raise BodyError(f"batch item at {position} is truncated") from error
        properties_end = properties_start + properties_length
        if properties_length < 0 or properties_end > next_position:
            raise BodyError(f"properties of the batch item at {position} do not fit")
        yield flag, data[body_start : properties_start - 2], data[properties_start:properties_end]
        position = next_position
