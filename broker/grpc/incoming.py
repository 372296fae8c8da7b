"""Converts the messages of a SendMessage call into a request for the send service.

gRPC has a field for each system property, while a stored message keeps all properties in one string with separator
characters. The checks here ensure that no text from a client can add a separator or set a system property.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from operator import call
from typing import Final, NamedTuple, cast

from broker.grpc.outgoing import TIMESTAMP_MAX_MS
from broker.produce.request import SendRequest
from broker.steps import PART_CALLS, Steps
from broker.storage.records import SYS_TRANSACTION_PREPARED
from quorate._limits import (
    GRPC_MESSAGE_GROUP_BYTES,
    GRPC_MESSAGE_ID_CHARS,
    GRPC_PROPERTIES_BYTES,
    GRPC_SEND_MESSAGES,
    GRPC_SEND_VALUES,
    GRPC_USER_PROPERTIES,
)
from quorate._native import hot
from quorate.grpc import messages as pb
from quorate.grpc.namespaces import NameOf, qualified_name
from quorate.remoting.inflate import INPUT_BYTES
from quorate.remoting.message import PROPERTY_PRIORITY, PROPERTY_SHARDING_KEY, SYSTEM_PROPERTIES
from quorate.remoting.message_codec import encode_batch_item
from quorate.remoting.message_types import DELAY, FIFO, LITE, NORMAL, PRIORITY, TRANSACTION

RECOVERY_S_MAX: Final = 3_600
"""The longest time for which a producer can postpone the first check-back of a transaction."""

Meter = Callable[[Callable[[], bytes]], bytes]
"""Runs one step of decompression and returns its output, or raises InvalidMessage."""
Converted = tuple[SendRequest, list[str], str]
"""A call's request without a queue id, its message ids, and its FIFO message group or ""."""

_TRANSACTION_ID: Final = "__transactionId__"
_GZIP_OR_ZLIB: Final = zlib.MAX_WBITS | 32
_GZIP: Final = pb.Encoding.GZIP.value
_TRANSACTIONAL: Final = pb.MessageType.TRANSACTION.value
_BAD_TAG: Final = pb.Code.ILLEGAL_MESSAGE_TAG
_BAD_KEY: Final = pb.Code.ILLEGAL_MESSAGE_KEY
_find_control = re.compile(r"[\x00-\x1f\x7f-\x9f]").search
"""Callers first try `str.isprintable`, which is stricter, and several times as fast."""


class InvalidMessage(Exception):
    """A message cannot be stored. `code` is the status code for the producer, and the text says why."""

    def __init__(self, code: pb.Code, text: str) -> None:
        super().__init__(text)
        self.code = code


class AlikeSends(NamedTuple):
    """Converts the requests that have the shape (`hot.split_send`) of one that `read_send` has converted."""

    shape: bytes
    before_key: bytes
    before_id: bytes
    body_bytes_max: int

    @classmethod
    def of(cls, data: bytes, message: pb.Message, converted: SendRequest, body_bytes_max: int) -> AlikeSends | None:
        """Return None if the request is unusual. `data` is the encoded request, and `message` its only message."""
        if (parts := hot.split_send(data)) is None or message.system_properties.body_encoding == _GZIP:
            return None
        shape, message_id, key, _born_ms, _body = parts
        properties = converted.properties[: -len(message_id) - 1]
        key_at = properties.index(b"KEYS\x01") + len(b"KEYS\x01") if key else 0
        return cls(shape, properties[:key_at], properties[key_at + len(key) :], body_bytes_max)

    def read(self, data: bytes) -> tuple[bytes, int, bytes, bytes] | None:
        """Return a request's message id, born time, properties and body, or None if it needs `read_send`."""
        shape, before_key, before_id, body_bytes_max = self
        if (parts := hot.split_send(data)) is None or parts[0] != shape:
            return None
        _shape, message_id, key, born_ms, body = parts
        # A shape and a key are too short to exceed `GRPC_PROPERTIES_BYTES`.
        properties = b"".join((before_key, key, before_id, message_id, b"\x02"))
        return (message_id, born_ms, properties, body) if len(body) <= body_bytes_max else None


def check_values(messages: Sequence[pb.Message]) -> None:
    """Raise InvalidMessage if converting the messages of a call would delay other users."""
    values = 0
    for message in messages[:GRPC_SEND_MESSAGES]:
        values += len(message.user_properties) + len(message.system_properties.keys)
    if values > GRPC_SEND_VALUES:
        text = f"a call can have {GRPC_SEND_VALUES} keys and user properties, not {values}: send fewer at once"
        raise InvalidMessage(pb.Code.MESSAGE_PROPERTIES_TOO_LARGE, text)


def read_send(
    messages: Sequence[pb.Message], body_bytes_max: int, name_of: NameOf = qualified_name, meter: Meter = call
) -> Converted:
    """Convert the messages of one call. Raises InvalidMessage."""
    if len(messages) == 1:
        return _read_first(messages[0], body_bytes_max, name_of, meter)
    steps = read_send_in_steps(messages, body_bytes_max, name_of, meter)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return cast(Converted, end.value)


def read_send_in_steps(
    messages: Sequence[pb.Message], body_bytes_max: int, name_of: NameOf, meter: Meter
) -> Steps[Converted]:
    """Like `read_send`. Several messages become one batch, which is stored atomically in one queue."""
    if not 0 < len(messages) <= GRPC_SEND_MESSAGES:
        text = f"a call must have 1 to {GRPC_SEND_MESSAGES} messages, not {len(messages)}"
        raise InvalidMessage(pb.Code.MESSAGE_CORRUPTED, text)
    batch, ids, batch_group = _read_first(messages[0], body_bytes_max, name_of, meter)
    if len(messages) == 1:
        return batch, ids, batch_group
    if batch.message_type in (DELAY, TRANSACTION):
        text = f"a batch for topic {batch.topic:.127} has delayed or transactional messages: send them one at a time"
        raise InvalidMessage(pb.Code.MESSAGE_CORRUPTED, text)
    body = bytearray(encode_batch_item(0, batch.body, batch.properties))
    for number, message in enumerate(islice(messages, 1, len(messages)), 1):
        if not number % PART_CALLS:
            yield None
        message_id, item, properties, message_type, group = _read_message(message, body_bytes_max, meter)
        if (name_of(message.topic), message_type, group) != (batch.topic, batch.message_type, batch_group):
            text = "the messages of a batch must have the same topic, type and message group: send them separately"
            raise InvalidMessage(pb.Code.MESSAGE_CORRUPTED, text)
        ids.append(message_id)
        body += encode_batch_item(0, item, properties)
        if len(body) > body_bytes_max:
            text = f"the batch is larger than {body_bytes_max} bytes: send fewer messages in one call"
            raise InvalidMessage(pb.Code.MESSAGE_BODY_TOO_LARGE, text)
    batch.body, batch.properties, batch.is_batch = bytes(body), b"", True
    return batch, ids, batch_group


def _read_first(message: pb.Message, body_bytes_max: int, name_of: NameOf, meter: Meter) -> Converted:
    """Convert the first message of a call, as if it were the only one. See `read_send`."""
    message_id, body, properties, message_type, group = _read_message(message, body_bytes_max, meter)
    request = SendRequest(name_of(message.topic), body, properties)
    request.born_timestamp = _milliseconds(message.system_properties.born_timestamp)
    request.message_type = message_type
    request.never_reuses_ids = True
    if message_type == TRANSACTION:
        # gRPC producers have no group. As in RocketMQ, any producer of the topic may be asked for the outcome.
        request.producer_group = request.topic
        request.sys_flag = SYS_TRANSACTION_PREPARED
    return request, [message_id], group


def _read_message(message: pb.Message, body_bytes_max: int, meter: Meter) -> tuple[str, bytes, bytes, str, str]:
    """Return a message's id, body, encoded properties, type, and FIFO message group or ""."""
    system = message.system_properties
    message_id = system.message_id
    if not message_id.isalnum() or len(message_id) > GRPC_MESSAGE_ID_CHARS:
        _check_message_id(message_id)
    body = message.body
    if system.body_encoding == _GZIP:
        body = _decompressed(body, body_bytes_max, meter)
    if not body:
        raise InvalidMessage(pb.Code.MESSAGE_BODY_EMPTY, f"the body of message {message_id} is empty")
    if len(body) > body_bytes_max:
        text = f"the body of message {message_id} is larger than {body_bytes_max} bytes: send it in parts"
        raise InvalidMessage(pb.Code.MESSAGE_BODY_TOO_LARGE, text)
    group = system.message_group
    message_type, of_type = _type_properties(system, group)
    # The id comes last, so that the properties of consecutive messages usually begin alike and are parsed only once.
    properties = f"{_descriptive_properties(message, system)}{of_type}UNIQ_KEY\x01{message_id}\x02".encode()
    if len(properties) > GRPC_PROPERTIES_BYTES:
        text = f"the properties of message {message_id} exceed {GRPC_PROPERTIES_BYTES} bytes: move data into the body"
        raise InvalidMessage(pb.Code.MESSAGE_PROPERTIES_TOO_LARGE, text)
    return message_id, body, properties, message_type, group


def _check_message_id(message_id: str) -> None:
    # A recall handle separates its fields, including the id, with spaces.
    if not 0 < len(message_id) <= GRPC_MESSAGE_ID_CHARS or " " in message_id or not message_id.isprintable():
        text = f"a message id must have 1 to {GRPC_MESSAGE_ID_CHARS} printable characters and no spaces"
        raise InvalidMessage(pb.Code.ILLEGAL_MESSAGE_ID, text)


def _decompressed(body: bytes, bytes_max: int, meter: Meter) -> bytes:
    """Decompress a gzip or zlib body, stopping one byte past `bytes_max`. Remoting consumers cannot read gzip."""
    inflater, plain = zlib.decompressobj(_GZIP_OR_ZLIB), bytearray()
    try:
        for at in range(0, len(body), INPUT_BYTES):
            plain += meter(partial(inflater.decompress, body[at : at + INPUT_BYTES], bytes_max + 1 - len(plain)))
            if len(plain) > bytes_max or inflater.unused_data:
                break
    except zlib.error as error:
        raise InvalidMessage(pb.Code.MESSAGE_CORRUPTED, f"the body is not valid gzip or zlib data: {error}") from error
    if len(plain) <= bytes_max and (not inflater.eof or inflater.unused_data):
        raise InvalidMessage(pb.Code.MESSAGE_CORRUPTED, "the body is not exactly one gzip or zlib stream")
    return bytes(plain)


def _descriptive_properties(message: pb.Message, system: pb.SystemProperties) -> str:
    """Encode the tag, keys, user properties, trace context and producer's host name of a message."""
    text = ""
    if tag := system.tag:
        if "|" in tag:
            raise InvalidMessage(pb.Code.ILLEGAL_MESSAGE_TAG, "a tag cannot contain '|', which is a filter operator")
        text = f"TAGS\x01{_checked(tag, 'a tag', _BAD_TAG)}\x02"
    if keys := system.keys:
        words = " ".join([_checked(key, "a key", _BAD_KEY) for key in keys[:] if key])
        text += f"KEYS\x01{words}\x02" if words else ""
    if user_properties := message.user_properties:
        text += _user_properties(user_properties)
    if trace_context := system.trace_context:
        text += f"TRACE_CONTEXT\x01{_checked(trace_context, 'the trace context', pb.Code.BAD_REQUEST)}\x02"
    # Applications do not choose the host name, so an unusable one is dropped. Consumers then see the client's address.
    if (born_host := system.born_host) and born_host.isprintable():
        text += f"__BORNHOST\x01{born_host}\x02"
    return text


def _user_properties(properties: Mapping[str, str]) -> str:
    """Encode user properties. As in RocketMQ, those with an empty name or value are dropped."""
    if (count := len(properties)) > GRPC_USER_PROPERTIES:
        text = f"a message can have {GRPC_USER_PROPERTIES} user properties, not {count}"
        raise InvalidMessage(pb.Code.MESSAGE_PROPERTIES_TOO_LARGE, text)
    parts = []
    for name in islice(properties, count):  # protobuf's iterators end with a slow exception
        value = properties[name]
        if name == _TRANSACTION_ID:
            continue  # consumers see it, and an application that passes a message on sends it back
        if name in SYSTEM_PROPERTIES or name.startswith("TIMER_DEL"):
            text = f"the property name {name[:64]!r} is reserved for the broker: use another name"
            raise InvalidMessage(pb.Code.ILLEGAL_MESSAGE_PROPERTY_KEY, text)
        if not (name.isprintable() and value.isprintable()) and _find_control(name + value):
            text = f"the name or value of property {name[:64]!r} has a control character: encode it as Base64"
            raise InvalidMessage(pb.Code.ILLEGAL_MESSAGE_PROPERTY_KEY, text)
        if name and value:
            parts.append(f"{name}\x01{value}\x02")
    return "".join(parts)


def _type_properties(system: pb.SystemProperties, group: str) -> tuple[str, str]:
    """Return the message's type, and the encoded properties that order, delay or prioritise it or begin a transaction.

    As in RocketMQ, the type follows from the fields that are set, and only TRANSACTION must be declared.
    """
    message_type, text = NORMAL, ""
    if system.HasField("priority"):
        if system.priority < 0:
            raise InvalidMessage(pb.Code.BAD_REQUEST, f"a priority must be 0 or more, not {system.priority}")
        message_type, text = PRIORITY, f"{PROPERTY_PRIORITY}\x01{system.priority}\x02"
    if group:
        if len(group.encode()) > GRPC_MESSAGE_GROUP_BYTES:
            reason = f"a message group can have at most {GRPC_MESSAGE_GROUP_BYTES} bytes"
            raise InvalidMessage(pb.Code.ILLEGAL_MESSAGE_GROUP, reason)
        message_type = FIFO
        text += f"{PROPERTY_SHARDING_KEY}\x01{_checked(group, 'a message group', pb.Code.ILLEGAL_MESSAGE_GROUP)}\x02"
    if system.HasField("delivery_timestamp"):
        message_type = DELAY
        text += f"TIMER_DELIVER_MS\x01{_milliseconds(system.delivery_timestamp)}\x02"
    if system.message_type == _TRANSACTIONAL:
        message_type = TRANSACTION
        text += "TRAN_MSG\x01true\x02"
        recovery_s = system.orphaned_transaction_recovery_duration.seconds
        if not 0 <= recovery_s <= RECOVERY_S_MAX:
            reason = f"a transaction's recovery duration must be 0 to {RECOVERY_S_MAX} s, not {recovery_s} s"
            raise InvalidMessage(pb.Code.BAD_REQUEST, reason)
        text += f"CHECK_IMMUNITY_TIME_IN_SECONDS\x01{recovery_s}\x02" if recovery_s else ""
    return LITE if system.lite_topic else message_type, text


def _checked(text: str, what: str, code: pb.Code) -> str:
    """Return `text`, or raise InvalidMessage with `code` if the text is blank or has a control character."""
    if text.isspace() or (not text.isprintable() and _find_control(text)):
        raise InvalidMessage(code, f"{what} cannot be blank or contain control characters: {text[:64]!r}")
    return text


def _milliseconds(timestamp: pb.Timestamp) -> int:
    """Convert a protobuf timestamp to milliseconds since the Unix epoch, clamped to the years 1970 to 9999."""
    milliseconds: int = timestamp.seconds * 1000 + timestamp.nanos // 1_000_000
    if 0 <= milliseconds <= TIMESTAMP_MAX_MS:
        return milliseconds
    return 0 if milliseconds < 0 else TIMESTAMP_MAX_MS
