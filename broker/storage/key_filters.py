"""Bloom filters that tell a search of the key index which segments it may skip.

One filter covers up to 64 segments, each with one bit of every 64-bit word. A hash selects one block and four of its
words, so a single read shows which of the segments may have it (docs/decisions/0006-unsorted-key-index.md).

Each filter has a random seed, without which a user could choose keys that fill some blocks. A file is a sequence
of blocks. Each has 512 little-endian words, and then their crc32, initialized with the seed plus the block's number.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable
from errno import EIO
from typing import Final

from quorate._native import crc32, hot
from quorate.runtime.env import File

FILTER_SEGMENTS: Final = 64
_BLOCK_WORDS: Final = 512
_BLOCK_KEYS: Final = 32
"""With this many of a segment's keys in a block, about 0.3 % of other hashes seem to be in the segment too."""
_WORDS_BYTES: Final = 8 * _BLOCK_WORDS
_BLOCK_BYTES: Final = _WORDS_BYTES + 4
_WORD: Final = struct.Struct("<Q")


def _place_of(hash_: int, seed: int, blocks: int) -> tuple[int, list[int]]:
    """Return the block of a hash, and its words in that block."""
    mixed = (hash_ ^ seed) * 0x9E3779B97F4A7C15
    mixed = (mixed ^ mixed >> 32 & 0xFFFFFFFF) * 0x9E3779B97F4A7C15 & 0xFFFFFFFFFFFFFFFF
    return (mixed >> 48) * blocks >> 16, [mixed >> shift & _BLOCK_WORDS - 1 for shift in (12, 21, 30, 39)]


def blocks_for(keys: int) -> int:
    """Return the number of blocks in a filter for segments of up to `keys` keys."""
    return 1 + (keys - 1) // _BLOCK_KEYS


def new_filter(blocks: int) -> array[int]:
    return array("Q", (0,)) * (blocks * _BLOCK_WORDS)


def add_to_filter(words: array[int], seed: int, hashes: array[int], bit: int) -> None:
    """Add the hashes of the segment that has the number `bit`."""
    if hot is not None:
        hot.add_to_filter(words, seed, hashes, bit)
        return
    blocks = len(words) // _BLOCK_WORDS
    for hash_ in hashes:
        block, places = _place_of(hash_, seed, blocks)
        for place in places:
            words[block * _BLOCK_WORDS + place] |= 1 << bit


def encode_filter(words: array[int], seed: int) -> bytes:
    data = memoryview(words).cast("B")
    blocks = (data[start : start + _WORDS_BYTES] for start in range(0, len(data), _WORDS_BYTES))
    return b"".join(part for number, block in enumerate(blocks, seed) for part in (block, _checksum(block, number)))


def _checksum(block: memoryview, number: int) -> bytes:
    return crc32(block, number & 0xFFFFFFFF).to_bytes(4, "little")


def read_candidates(file: File, seed: int, blocks: int, hashes: Iterable[int]) -> int:
    """Return the bits of the segments that may have one of `hashes`. Raises OSError for damage."""
    candidates = 0
    for hash_ in hashes:
        number, places = _place_of(hash_, seed, blocks)
        block = memoryview(file.pread(_BLOCK_BYTES, number * _BLOCK_BYTES))
        if block[_WORDS_BYTES:] != _checksum(block[:_WORDS_BYTES], seed + number):
            raise OSError(EIO, "the checksum does not match", file.path)
        first, second, third, fourth = (_WORD.unpack_from(block, 8 * place)[0] for place in places)
        candidates |= first & second & third & fourth
    return candidates
