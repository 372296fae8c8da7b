"""Compresses message bodies for producers and decompresses them for consumers."""

from __future__ import annotations

import zlib
from importlib import import_module

from quorate.remoting.connection import Log
from quorate.remoting.errors import BodyError
from quorate.remoting.message import (
    SYSFLAG_COMPRESSED,
    SYSFLAG_COMPRESSION_MASK,
    SYSFLAG_LZ4,
    SYSFLAG_ZSTD,
    MessageExt,
)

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
    kind = message.sys_flag & SYSFLAG_COMPRESSION_MASK
    try:
        if kind == SYSFLAG_ZSTD:
            body = _zstandard_inflated(message.body)
        else:
            inflater = (
                import_module("lz4.frame").LZ4FrameDecompressor() if kind == SYSFLAG_LZ4 else zlib.decompressobj()
            )
            body = inflater.decompress(message.body, BODY_LIMIT_BYTES)
            if not inflater.eof:
                raise BodyError(f"body is truncated, or inflates to more than {BODY_LIMIT_BYTES} bytes")
    except ImportError as error:
        hint = "install 'quorate-mq[compression]' with `pip install` or `uv pip install`"
        raise BodyError(f"the body is compressed: {hint}") from error
    except (zlib.error, RuntimeError, ValueError) as error:
        raise BodyError(f"body cannot be decompressed: {error}") from error
    message.body = body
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


def _zstandard_inflated(data: bytes) -> bytes:
    """Decompress a Zstandard frame. Raises ValueError if it is truncated or corrupt."""
    zstandard = import_module("zstandard")
    try:
        if zstandard.frame_content_size(data) > BODY_LIMIT_BYTES:  # the declared size would be allocated up front
            raise BodyError(f"body inflates to more than {BODY_LIMIT_BYTES} bytes")
        return bytes(zstandard.ZstdDecompressor().decompress(data, max_output_size=BODY_LIMIT_BYTES))
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from error
