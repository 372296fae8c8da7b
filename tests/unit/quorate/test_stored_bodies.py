"""Reading compressed bodies in pieces."""

from __future__ import annotations

import gzip
import json
import tracemalloc
import zlib
from collections.abc import Callable
from random import Random

import lz4.frame
import pytest
import zstandard

from quorate._admin.stored_bodies import BodyHead, head_of, json_pieces, pieces_of
from quorate.remoting.inflate import PIECE_BYTES
from quorate.remoting.message import SYSFLAG_COMPRESSED, SYSFLAG_LZ4, SYSFLAG_ZSTD, MessageExt

MIB = 1 << 20
Compress = Callable[[bytes], bytes]
each_format = pytest.mark.parametrize(
    ("compress", "flag"),
    [(zlib.compress, 0), (gzip.compress, 0), (lz4.frame.compress, SYSFLAG_LZ4), (zstandard.compress, SYSFLAG_ZSTD)],
    ids=["zlib", "gzip", "lz4", "zstd"],
)


def stored(body: bytes, flag: int) -> MessageExt:
    return MessageExt(topic="t", body=body, sys_flag=flag | SYSFLAG_COMPRESSED)


@each_format
def test_the_pieces_make_up_the_body(compress: Compress, flag: int) -> None:
    text = '订单"\\\x1b\u202e\U000e0041' * 20_000
    for body in (b"", bytes(PIECE_BYTES), Random(1).randbytes(3 * PIECE_BYTES + 1), text.encode()):
        message = stored(compress(body), flag)
        assert b"".join(pieces_of(message)) == body
        assert head_of(message, len(body)) == BodyHead(body, is_whole=True)
        assert head_of(message, 10) == BodyHead(body[:10], is_whole=not body)
    line = "".join(json_pieces({"key": "\x9b"}, message))
    assert line.isprintable()
    assert json.loads(line) == {"key": "\x9b", "body": text}
    cut = text.encode()[:-1]
    assert json.loads("".join(json_pieces({}, stored(compress(cut), flag)))) == {"body_hex": cut.hex()}


@each_format
def test_a_damaged_body_is_shown_as_stored(compress: Compress, flag: int) -> None:
    for body in (b"", b"not compressed", compress(Random(1).randbytes(3 * PIECE_BYTES))[:-5]):
        assert b"".join(pieces_of(stored(body, flag))) == body
        assert head_of(stored(body, flag)) == BodyHead(body, is_whole=True, is_compressed=True)


@each_format
def test_memory_does_not_grow_with_the_inflated_size(compress: Compress, flag: int) -> None:
    message = stored(compress(bytes(20 * MIB)), flag)
    tracemalloc.start()
    try:
        assert head_of(message, 3).size_text == "over 3"
        assert sum(map(len, pieces_of(message))) == 20 * MIB
        assert tracemalloc.get_traced_memory()[1] < 10 * MIB
    finally:
        tracemalloc.stop()
