"""Frames of entries that the compiled part joins, beside those that Python joins."""

from __future__ import annotations

import random

import pytest

from dledger.core import types
from dledger.core.types import BODY_BYTES_MAX, Entry, frame_entry, parse_entry
from dledger.store import verify
from quorate import _native as native
from tests.support.env import needs_extension

pytestmark = needs_extension


def random_entry(seed: int) -> Entry:
    rng = random.Random(seed)
    sizes = [rng.choice([0, 1, 63, 1_000, 16_384, 40_000]) for _ in range(rng.randrange(6))]
    parts = [rng.choice([bytes, bytearray, memoryview])(rng.randbytes(size)) for size in sizes]
    numbers = [rng.getrandbits(bits) for bits in (64, 64, 63, 8, 16)]
    return frame_entry(*numbers, parts, rng.getrandbits(32), rng.getrandbits(64))


@pytest.mark.parametrize("seed", range(60))
def test_both_make_the_same_frame(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    entry = random_entry(seed)
    assert parse_entry(entry.frame) == entry
    monkeypatch.setattr(types, "hot", None)
    assert random_entry(seed) == entry


@pytest.mark.parametrize("hot", [native.hot, None], ids=["c", "python"])
def test_both_stop_at_the_first_corrupt_incomplete_or_foreign_frame(hot, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verify, "hot", hot)
    first = frame_entry(1, 1, 0, 1, 1, [b"first"], 0, 0)
    data = first.frame + frame_entry(2, 1, first.end, 1, 1, [b"second"], first.head_crc, 0).frame
    assert [verify.intact_bytes(data + first.frame, crc) for crc in (first.head_crc, 0)] == [len(data), 0]
    for at in range(len(data)):
        for damaged in (data[:at], *(data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :] for bit in (1, 128))):
            assert verify.intact_bytes(damaged, first.head_crc) == (0 if at < first.end else first.end)


def test_memory_for_a_message_has_the_wanted_length() -> None:
    for nbytes in (0, 1, 100_000):
        memory = native.hot.unfilled(nbytes)
        assert type(memory) is bytearray and len(memory) == nbytes
        memory[:] = bytes(nbytes)
    for wrong in (-1, 1 << 80, "1"):
        with pytest.raises((ValueError, OverflowError, TypeError)):
            native.hot.unfilled(wrong)  # type: ignore[arg-type]


def test_parts_of_another_length_than_the_header_says_are_refused() -> None:
    for header, parts, length, problem in (
        (bytes(64), [b"abc"], 2, "longer"),
        (bytes(64), [b"abc", b"d"], 3, "longer"),
        (bytes(64), [b"abc"], 4, "shorter"),
        (bytes(63), [], 0, "header"),
        (bytes(64), [], -1, "header"),
    ):
        with pytest.raises(ValueError, match=problem):
            native.hot.join_frame(header, parts, length)
    with pytest.raises(TypeError):
        native.hot.join_frame(bytes(64), ["text"], 4)
    with pytest.raises(ValueError, match="over the limit"):
        frame_entry(1, 1, 0, 1, 1, [bytes(BODY_BYTES_MAX), b"1"], 0, 0)
