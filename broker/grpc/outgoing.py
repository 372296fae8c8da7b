"""Converts stored messages to the form in which gRPC clients receive them."""

from __future__ import annotations

from functools import lru_cache, partial
from hashlib import md5
from typing import Any, Final

from broker.steps import Steps
from broker.storage.records import Record, decode_record, time_of
from quorate._limits import LARGE_POP_BYTES, MESSAGE_BYTES
from quorate._native import hot
from quorate.grpc import messages as pb
from quorate.remoting.errors import BodyError
from quorate.remoting.inflate import inflate_body, inflated_pieces
from quorate.remoting.message import (
    PROPERTY_KEYS,
    PROPERTY_ORIGIN_MESSAGE_ID,
    PROPERTY_PRIORITY,
    PROPERTY_RETRY_TOPIC,
    PROPERTY_SHARDING_KEY,
    PROPERTY_TAGS,
    PROPERTY_TIMER_DELIVER_MS,
    PROPERTY_TRAN_MSG,
    PROPERTY_UNIQ_KEY,
    SYSFLAG_COMPRESSED,
    SYSTEM_PROPERTIES,
    bytes_to_host,
    offset_msg_id,
    string_to_properties,
)
from quorate.remoting.message_codec import RECONSUME_TIMES_MAX
from quorate.remoting.names import local_name

INFLATED_BYTES_MAX: Final = MESSAGE_BYTES
"""A body that would be larger after decompression is delivered compressed. Stock producers send none so large."""
INFLATED_AT_ONCE_BYTES: Final = 256 * 1024
"""A compressed body of this size takes at most about 30 ms to decompress. A larger one needs steps."""
TIMESTAMP_MAX_MS: Final = 253_402_300_799_999
"""The end of the year 9999. Clients throw on later timestamps, and a remoting producer may store any number."""
_DEAD_LETTERS: Final = b"%DLQ%"
_IDENTITY: Final = pb.Encoding.IDENTITY.value
_MD5: Final = pb.DigestType.MD5.value
"""The only digest that all stock clients format alike."""
_SYS_FLAG_LOW_BYTE: Final = 39
_INT32_MAX: Final = 2**31 - 1
_SHAPES_CACHED: Final = 1_024


def message_of(record: Record, topic: str, namespace: str = "") -> pb.Message:
    """Return a stored message as a `pb.Message` of `topic`, without a receipt handle. A large body stays compressed."""
    encoder = MessageEncoder(topic, namespace)
    if len(record.body) > INFLATED_AT_ONCE_BYTES:
        encoder.bodies[record.physical_offset] = record.body, pb.Encoding.GZIP
    return pb.ReceiveMessageResponse.FromString(encoder.encode(record)).message


class MessageEncoder:
    """Encodes the stored messages of one response. The client knows their topic as `topic` in `namespace`.

    Consecutive messages usually share most fields, so the encoder changes the previous message instead of building
    another. Protobuf frees replaced values only with the whole message, so an encoder must not be kept for long.
    """

    __slots__ = (
        "_born_ms",
        "_digest",
        "_fields_of",
        "_message",
        "_namespace",
        "_response",
        "_shared",
        "_store_ms",
        "_system",
        "_topic",
        "bodies",
        "is_compressed",
    )

    def __init__(self, topic: str, namespace: str = "") -> None:
        self._topic = topic
        self._namespace = namespace
        self._fields_of = partial(_fields_of, topic, namespace)
        self.bodies: dict[int, tuple[bytes, int]] = {}
        """What to deliver for compressed records instead of `_body_of`, by log position."""
        self._shared: tuple[Any, ...] = ()
        self._born_ms: int | None = None
        self._store_ms: int | None = None
        self.is_compressed = False
        """Whether the last body could not be decompressed, which may have taken as long as the largest body takes."""

    def inflate(self, records: list[bytes]) -> Steps[None]:
        """Decompress bodies in steps, before they are encoded, until they would fill a response."""
        left = INFLATED_BYTES_MAX
        for record in map(decode_record, records):
            pieces = []
            try:
                for piece in inflated_pieces(record.body, record.sys_flag, INFLATED_BYTES_MAX):
                    pieces.append(piece)
                    yield None
            except BodyError:
                self.bodies[record.physical_offset] = record.body, pb.Encoding.GZIP
                return
            self.bodies[record.physical_offset] = b"".join(pieces), _IDENTITY
            if (left := left - sum(map(len, pieces))) <= 0:
                return

    def encode_stored(self, data: bytes, receipt_handle: str, redeliveries: int) -> bytes:
        """Like `encode` for an encoded record, but faster."""
        if (
            hot is None
            or redeliveries
            or not (done := hot.encode_delivery(data, receipt_handle, self._fields_of, _md5))
        ):
            return self.encode(decode_record(data), receipt_handle, redeliveries)
        self.is_compressed = False
        return done

    def encode(self, record: Record, receipt_handle: str = "", redeliveries: int = 0) -> bytes:
        """Return an encoded `pb.ReceiveMessageResponse` that holds the message.

        `redeliveries` counts earlier deliveries that the record does not show.
        """
        properties = string_to_properties(record.properties.decode(errors="replace"))
        message_id = properties.pop(PROPERTY_UNIQ_KEY, None) or _offset_id(record, properties)
        keys = properties.pop(PROPERTY_KEYS, None)
        body, encoding = record.body, _IDENTITY
        if record.sys_flag & SYSFLAG_COMPRESSED:
            known = self.bodies.pop(record.physical_offset, None)
            body, encoding = known or _body_of(record)
        self.is_compressed = encoding != _IDENTITY
        attempt = _attempt(record, redeliveries)
        shared = properties, record.born_host, record.store_host, record.queue_id, attempt, encoding, keys is None
        if shared != self._shared or record.topic.startswith(_DEAD_LETTERS):
            self._shared = shared
            self._begin(record, properties, message_id, attempt, encoding)
        system = self._system
        self._message.body = body
        self._digest.checksum = _md5(body).hex().upper()
        system.message_id = message_id
        system.queue_offset = record.queue_offset
        if receipt_handle:
            system.receipt_handle = receipt_handle
        if keys is not None:
            system.keys[:] = [key for key in keys.split(" ") if key]
        if record.born_timestamp != self._born_ms:
            self._born_ms = record.born_timestamp
            set_time(system.born_timestamp, record.born_timestamp)
        if record.store_timestamp != self._store_ms:
            self._store_ms = record.store_timestamp
            set_time(system.store_timestamp, record.store_timestamp)
        encoded: bytes = self._response.SerializeToString()
        return encoded

    def release(self) -> None:
        """Free the last message, which may take thirty times the memory of its record. The encoder stays usable."""
        if self._shared:
            self._shared = ()
            del self._response, self._message, self._system, self._digest

    def _begin(self, record: Record, properties: dict[str, str], message_id: str, attempt: int, encoding: int) -> None:
        """Start a new message with the fields that the following messages may share."""
        self._response = pb.ReceiveMessageResponse()
        self._message = message = self._response.message
        self._system = system = message.system_properties
        self._digest = system.body_digest
        self._born_ms = self._store_ms = None
        message.topic.name = self._topic
        message.topic.resource_namespace = self._namespace
        self._digest.type = _MD5
        system.body_encoding = encoding
        system.born_host = properties.get("__BORNHOST") or bytes_to_host(record.born_host)
        system.store_host = bytes_to_host(record.store_host)
        system.queue_id = record.queue_id
        system.delivery_attempt = min(attempt, _INT32_MAX)
        if tag := properties.get(PROPERTY_TAGS):
            system.tag = tag
        if "TRACE_CONTEXT" in properties:
            system.trace_context = properties["TRACE_CONTEXT"]
        system.message_type = _fill_type(system, properties)
        if record.topic.startswith(_DEAD_LETTERS) and PROPERTY_RETRY_TOPIC in properties:
            system.dead_letter_queue.topic = local_name(properties[PROPERTY_RETRY_TOPIC], self._namespace)
            system.dead_letter_queue.message_id = message_id
        for name in properties.keys() - SYSTEM_PROPERTIES:
            message.user_properties[name] = properties[name]


@lru_cache(maxsize=_SHAPES_CACHED)
def _fields_of(topic: str, namespace: str, shape: bytes) -> tuple[bytes, bytes] | None:
    """Encode the fields that all records of a shape share. See `hot.encode_delivery`."""
    record, encoder = decode_record(shape), MessageEncoder(topic, namespace)
    if record.topic.startswith(_DEAD_LETTERS):
        return None
    properties = string_to_properties(record.properties.decode(errors="replace"))
    encoder._begin(record, properties, "", _attempt(record, 0), _IDENTITY)
    encoder._system.ClearField("body_digest")  # Node's parser does not merge a field that occurs twice
    of_system = encoder._system.SerializeToString()
    encoder._message.ClearField("system_properties")
    return encoder._message.SerializeToString(), of_system


def _attempt(record: Record, redeliveries: int) -> int:
    return min(max(record.reconsume_times, 0) + redeliveries + 1, RECONSUME_TIMES_MAX)


def _md5(body: bytes) -> bytes:
    return md5(body, usedforsecurity=False).digest()


def compressed_among(records: list[bytes]) -> list[bytes]:
    return [data for data in records if data[_SYS_FLAG_LOW_BYTE] & SYSFLAG_COMPRESSED]


def may_be_large(compressed: list[bytes]) -> bool:
    """Return False if the bodies of these records decompress to at most `LARGE_POP_BYTES` together."""
    if sum(map(len, compressed)) > (left := LARGE_POP_BYTES):
        return True
    try:
        for record in map(decode_record, compressed):
            left -= len(inflate_body(record.body, record.sys_flag, max(left, 1)))
    except BodyError:
        return True
    return left < 0


def _body_of(record: Record) -> tuple[bytes, int]:
    """Return the body to deliver for a compressed message, and its `pb.Encoding`.

    The broker decompresses because no compression format is understood by all stock clients.
    """
    try:
        return inflate_body(record.body, record.sys_flag, INFLATED_BYTES_MAX), pb.Encoding.IDENTITY
    except BodyError:
        return record.body, pb.Encoding.GZIP


def _offset_id(record: Record, properties: dict[str, str]) -> str:
    """Return the broker-assigned id of a message, which stays the same when the message is redelivered."""
    return properties.get(PROPERTY_ORIGIN_MESSAGE_ID) or offset_msg_id(record.store_host, record.physical_offset)


def _fill_type(system: pb.SystemProperties, properties: dict[str, str]) -> int:
    """Set the fields that belong to special message types, and return the message's `pb.MessageType`."""
    kind = pb.MessageType.NORMAL
    if PROPERTY_PRIORITY in properties:
        kind = pb.MessageType.PRIORITY
        system.priority = min(time_of(properties[PROPERTY_PRIORITY].encode()), _INT32_MAX)
    if PROPERTY_SHARDING_KEY in properties:
        kind = pb.MessageType.FIFO
        system.message_group = properties[PROPERTY_SHARDING_KEY]
    due = properties.get(PROPERTY_TIMER_DELIVER_MS) or properties.get("TIMER_OUT_MS")
    if due is not None:
        kind = pb.MessageType.DELAY
        set_time(system.delivery_timestamp, time_of(due.encode()))
    if properties.get(PROPERTY_TRAN_MSG, "").lower() == "true":
        kind = pb.MessageType.TRANSACTION
    return kind


def set_time(timestamp: pb.Timestamp, wall_ms: int) -> None:
    timestamp.seconds, millis = divmod(wall_ms if 0 <= wall_ms <= TIMESTAMP_MAX_MS else 0, 1000)
    timestamp.nanos = millis * 1_000_000
