"""Compresses message bodies for producers and decompresses them for consumers."""

from __future__ import annotations

import zlib

from quorate.remoting.connection import Log
from quorate.remoting.errors import BodyError
from quorate.remoting.inflate import inflate_body
from quorate.remoting.message import SYSFLAG_COMPRESSED, MessageExt

BODY_LIMIT_BYTES = 64 * 1024 * 1024

DEFLATE_FROM_BYTES = 4096
"""Shorter bodies are sent uncompressed, as in RocketMQ's clients."""
DEFLATE_UP_TO_BYTES = 256 * 1024
"""Longer bodies are sent uncompressed, because compressing them would delay other messages."""
SAMPLE_BYTES = 512
WORTH_IT = 0.9


def deflate(body: bytes) -> bytes | None:
    """Compress a body with zlib, which every RocketMQ client can read. Return None if that saves too little.

    A small sample is compressed first, to avoid wasting time on incompressible data. On such data, zlib is ten times
    slower than on text.
    """
    if len(zlib.compress(body[:SAMPLE_BYTES], 1)) > SAMPLE_BYTES * WORTH_IT:
        return None
    deflated = zlib.compress(body, 1)
    return deflated if len(deflated) <= len(body) * WORTH_IT else None


def inflate(message: MessageExt) -> MessageExt:
    """Decompress the message's body in place if it is compressed, and return the message. Raises BodyError.

    LZ4 and Zstandard need the `compression` extra.
    """
    if not message.sys_flag & SYSFLAG_COMPRESSED:
        return message
    message.body = inflate_body(message.body, message.sys_flag, BODY_LIMIT_BYTES)
    message.sys_flag &= ~SYSFLAG_COMPRESSED
    return message


def inflate_if_whole(message: MessageExt, log: Log) -> MessageExt:
    """Decompress the message's body in place if it is compressed, and return the message.

    On failure, log a warning and leave the body compressed, so that consumption continues.
    """
    try:
        return inflate(message)
    except BodyError as error:
        log.warning("message delivered without decompressing it", message_id=message.message_id, reason=str(error))
        return message
