"""Decompresses message bodies, with a limit on the size of the result."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from importlib import import_module
from typing import Any, Final

from quorate.remoting.errors import BodyError
from quorate.remoting.message import SYSFLAG_COMPRESSION_MASK, SYSFLAG_LZ4, SYSFLAG_ZSTD

_ZLIB_OR_GZIP: Final = zlib.MAX_WBITS | 32
"""Remoting producers write the zlib format, and gRPC producers may write the gzip format under the same flag."""
_NEEDS_EXTRA: Final = "the body is compressed: install 'quorate-mq[compression]' with `pip install` or `uv pip install`"
PIECE_BYTES: Final = 64 * 1024
INPUT_BYTES: Final = 16 * 1024
"""A body can be slow to decompress without yielding anything, so a piece also ends after this much of it."""
_ZSTANDARD_INPUT_BYTES: Final = 64
"""Zstandard's streaming decoder has no limit on its output, but this much input gives at most about 2 MiB."""


def inflate_body(body: bytes, sys_flag: int, limit_bytes: int) -> bytes:
    """Decompress a body with the algorithm that the message's `sys_flag` names.

    Raises BodyError if the body is corrupt, or if the result would exceed `limit_bytes`. LZ4 and Zstandard need the
    `compression` extra.
    """
    kind = sys_flag & SYSFLAG_COMPRESSION_MASK
    try:
        if kind == SYSFLAG_ZSTD:
            return _zstandard_inflated(body, limit_bytes)
        is_lz4 = kind == SYSFLAG_LZ4
        inflater = import_module("lz4.frame").LZ4FrameDecompressor() if is_lz4 else zlib.decompressobj(_ZLIB_OR_GZIP)
        inflated: bytes = inflater.decompress(body, limit_bytes + 1)
    except ImportError as error:
        raise BodyError(_NEEDS_EXTRA) from error
    except (zlib.error, RuntimeError, ValueError) as error:
        raise BodyError(f"body cannot be decompressed: {error}") from error
    if not inflater.eof or len(inflated) > limit_bytes:
        raise BodyError(f"body is truncated, or inflates to more than {limit_bytes} bytes")
    return inflated


def _zstandard_inflated(data: bytes, limit_bytes: int) -> bytes:
    """Decompress a Zstandard frame. Raises ValueError if it is truncated or corrupt."""
    zstandard = import_module("zstandard")
    try:
        if zstandard.frame_content_size(data) > limit_bytes:  # the declared size would be allocated up front
            raise BodyError(f"body inflates to more than {limit_bytes} bytes")
        return bytes(zstandard.ZstdDecompressor().decompress(data, max_output_size=limit_bytes))
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from error


def inflated_pieces(body: bytes, sys_flag: int, limit_bytes: int) -> Iterator[bytes]:
    """Like `inflate_body`, but yield small pieces, even empty ones. An error comes when it is reached."""
    kind = sys_flag & SYSFLAG_COMPRESSION_MASK
    pieces = {SYSFLAG_ZSTD: _zstandard_pieces, SYSFLAG_LZ4: _lz4_pieces}.get(kind, _zlib_pieces)
    try:
        for piece in pieces(body):
            if (limit_bytes := limit_bytes - len(piece)) < 0:
                raise ValueError("it is too large")
            yield piece
    except ImportError as error:
        raise BodyError(_NEEDS_EXTRA) from error
    except (zlib.error, RuntimeError, ValueError) as error:
        raise BodyError(f"body cannot be decompressed: {error}") from error


def _zlib_pieces(data: bytes) -> Iterator[bytes]:
    inflater = zlib.decompressobj(_ZLIB_OR_GZIP)
    for at in range(0, len(data), INPUT_BYTES):
        rest, piece = data[at : at + INPUT_BYTES], b""
        while not inflater.eof and (rest or piece):
            piece = inflater.decompress(rest, PIECE_BYTES)
            rest = inflater.unconsumed_tail
            yield piece
    _check_ended(inflater)


def _lz4_pieces(data: bytes) -> Iterator[bytes]:
    inflater = import_module("lz4.frame").LZ4FrameDecompressor()
    while not inflater.eof and (piece := inflater.decompress(data, PIECE_BYTES)):
        data = b""
        yield piece
    _check_ended(inflater)


def _zstandard_pieces(data: bytes) -> Iterator[bytes]:
    zstandard = import_module("zstandard")
    inflater = zstandard.ZstdDecompressor().decompressobj()
    try:
        for at in range(0, len(data), _ZSTANDARD_INPUT_BYTES):
            piece = b"" if inflater.eof else inflater.decompress(data[at : at + _ZSTANDARD_INPUT_BYTES])
            if piece or not at % INPUT_BYTES:
                yield piece
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from error
    _check_ended(inflater)


def _check_ended(inflater: Any) -> None:
    if not inflater.eof:
        raise ValueError("it is truncated")
