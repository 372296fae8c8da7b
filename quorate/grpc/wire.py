"""Encodes protobuf fields directly, for the few responses that are sent for every message, and measures
requests before protobuf parses them."""

from __future__ import annotations

from typing import Any, Final

from quorate._limits import GRPC_LIST_ITEMS, GRPC_METADATA_BYTES, GRPC_SIMPLE_BYTES
from quorate._native import hot
from quorate.remoting.names import validate_size

_FIELD_BYTES_MIN: Final = 32
"""What a field counts at least, which bounds the time that a measurement takes."""
_MESSAGE_TAG: Final = 1 << 3 | 2
"""The field `messages` of a SendMessageRequest."""
_BODY_TAG: Final = 4 << 3 | 2
"""The field `body` of a Message."""
_BYTES: Final = [bytes((number,)) for number in range(256)]


def varint(number: int) -> bytes:
    """Encode a non-negative integer in protobuf's variable-length format."""
    return _BYTES[number] if number < 0x80 else _BYTES[number & 0x7F | 0x80] + varint(number >> 7)


def field(number: int, value: bytes) -> bytes:
    """Encode a string or a nested message as the field `number`, which must be below 16."""
    length = len(value)
    return b"".join((_BYTES[number << 3 | 2], _BYTES[length] if length < 0x80 else varint(length), value))


def validate_simple_request(method: str, request: Any, nbytes: int) -> str | None:
    """Return an error message if a parsed request of `nbytes` would take much memory while its call waits."""
    if method in ("SendMessage", "AckMessage"):
        return None
    if method == "Telemetry":  # its topics have limits of their own
        topics = len(request.settings.publishing.topics) + len(request.settings.subscription.subscriptions)
        return validate_size("the request", _list_items(request) - topics, GRPC_LIST_ITEMS, "list items")
    if hasattr(request, "filter_expression"):
        nbytes -= len(request.filter_expression.expression.encode()) + len(request.attempt_id)
    problem = validate_size("the request, not counting its filter,", nbytes, GRPC_SIMPLE_BYTES, "bytes")
    return problem or validate_size("the request", _list_items(request), GRPC_LIST_ITEMS, "list items")


def _list_items(message: Any) -> int:
    fields = message.ListFields()
    return sum(
        len(each) if field.is_repeated else _list_items(each) if field.message_type else 0 for field, each in fields
    )


def exceeds_metadata_limit(method: str, request: bytes) -> bool:
    """Return whether an encoded request has more than `GRPC_METADATA_BYTES` outside the bodies of its messages.

    Protobuf needs 40 times as much memory for a list of empty entries as their encoding has.
    """
    if len(request) <= GRPC_METADATA_BYTES:
        return False
    if method != "SendMessage":
        return True
    if hot is not None and hot.fits_metadata_limit(request, GRPC_METADATA_BYTES, _FIELD_BYTES_MIN):
        return False
    at = message_end = counted = 0
    end = len(request)
    while at < end and counted <= GRPC_METADATA_BYTES:
        is_in_message = at < message_end
        if at + 3 > end or (tag := request[at]) >= 0x80 or request[at + 1] & request[at + 2] >= 0x80:
            tag, at = _read_varint(request, at)
            size, at = _read_varint(request, at)
        elif (size := request[at + 1]) < 0x80:  # nearly every field has a size of one or two bytes
            at += 2
        else:
            size, at = size & 0x7F | request[at + 2] << 7, at + 3
        if tag & 7 != 2 or (is_in_message and at + size > message_end):
            return True  # both kinds of message have only length-delimited fields
        if not is_in_message and tag == _MESSAGE_TAG:
            message_end, size = at + size, 0
        at += size
        counted += _FIELD_BYTES_MIN if size < _FIELD_BYTES_MIN or (is_in_message and tag == _BODY_TAG) else size
    return counted > GRPC_METADATA_BYTES


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the number at `at` and the position after it. A truncated number is returned as far as it goes."""
    number = size = 0
    for size, byte in enumerate(data[at : at + 10], 1):
        number |= (byte & 0x7F) << 7 * (size - 1)
        if byte < 0x80:
            break
    return number, at + size
