"""Decodes CBOR (RFC 8949) from other nodes. Any malformed input raises ValueError.

`loads` uses cbor2's fast, general decoder, and is only for local data and authenticated members. That decoder
interprets CBOR tags, so the input decides which Python code runs and which errors that code raises.

`loads_plain` is for the handshake, before the peer is authenticated. It accepts only integers, bytes, strings,
booleans, null and shallow arrays: no tags, maps or indefinite lengths.
"""

from __future__ import annotations

from typing import Any

import cbor2

PLAIN_DEPTH_MAX = 4
_DECODER_ERRORS = (RecursionError, MemoryError, ArithmeticError, LookupError, AttributeError, TypeError)
_SIMPLE = {20: False, 21: True, 22: None}


def loads(data: bytes | bytearray | memoryview) -> Any:
    """Decode one CBOR item of any kind. Raises ValueError."""
    try:
        return cbor2.loads(data)
    except (cbor2.CBORError, ValueError, *_DECODER_ERRORS) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error


def loads_plain(data: bytes | bytearray | memoryview) -> Any:
    """Decode one CBOR item from an untrusted peer.

    Accepts only integers, bytes, strings, booleans, null and shallow arrays. Raises ValueError for anything else, and
    for trailing bytes.
    """
    data = bytes(data)
    item, end = _plain_item(data, 0, PLAIN_DEPTH_MAX)
    if end != len(data):
        raise ValueError(f"{len(data) - end} bytes too many")
    return item


def _plain_item(data: bytes, start: int, levels: int) -> tuple[Any, int]:
    """Decode the CBOR item at offset `start`, and return it with its end offset. Arrays may be nested `levels` deep."""
    first = data[start : start + 1]
    if not first:
        raise ValueError("the item is incomplete")
    kind, number = first[0] >> 5, first[0] & 31
    at = start + 1
    if kind == 7 and number in _SIMPLE:
        return _SIMPLE[number], at
    if 24 <= number <= 27:
        size = 1 << (number - 24)
        digits = data[at : at + size]
        if len(digits) < size:
            raise ValueError("the item is incomplete")
        number = int.from_bytes(digits, "big")
        at += size
    elif number > 27:
        raise ValueError(f"no plain item begins with {first[0]:#04x}")
    if kind == 0:
        return number, at
    if kind == 1:
        return -1 - number, at
    if kind not in (2, 3, 4):
        raise ValueError(f"no plain item begins with {first[0]:#04x}")
    if number > len(data) - at:  # each array element takes at least one byte
        raise ValueError("the item is incomplete")
    if kind == 4:
        if not levels:
            raise ValueError("arrays are nested too deeply")
        items = []
        for _ in range(number):
            item, at = _plain_item(data, at, levels - 1)
            items.append(item)
        return items, at
    content = data[at : at + number]
    return content if kind == 2 else content.decode(), at + number
