"""The checksum of the compiled part beside that of zlib."""

from __future__ import annotations

import random
import zlib

import pytest

from quorate import _native as native
from quorate.remoting import message
from tests.support.env import needs_extension

pytestmark = needs_extension


def test_all_lengths_and_beginnings_give_the_same_sum() -> None:
    rng = random.Random(1)
    data = rng.randbytes(700)
    seed = 0
    for length in range(600):
        part = memoryview(data)[length % 17 :][:length]
        assert native.crc32(part) == zlib.crc32(part)
        assert native.crc32(part, seed) == zlib.crc32(part, seed), (length, seed)
        seed = rng.choice([rng.randrange(1 << 32), 0xFFFFFFFF])


def test_the_crc_accepts_the_same_arguments_as_zlib() -> None:
    assert native.crc32(b"") == 0
    assert native.crc32(bytearray(b"123456789"), 7) == zlib.crc32(b"123456789", 7)
    with pytest.raises(TypeError):
        native.crc32("text")  # type: ignore[arg-type]


@pytest.mark.parametrize("text", ["", "TagA", "é" * 16_000, "\U0001f600\ufffd", "\ud800 alone"], ids=len)
def test_both_paths_compute_the_same_hash_of_a_text(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    found = message.java_hash(text)
    assert message.hot.hash_text(text.encode(errors="surrogatepass")) == (None if "alone" in text else found)
    monkeypatch.setattr(message, "hot", None)
    assert message.java_hash(text) == found
