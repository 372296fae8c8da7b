"""Messages of peers that the compiled part reads, beside those that Python reads."""

from __future__ import annotations

import random
import struct
from zlib import crc32

import pytest
from msgspec.structs import replace

from dledger.core.messages import Append, AppendReply, Vote
from dledger.core.types import HEADER_BYTES, frame_entry
from dledger.transport.wire import LARGE_BYTES, MESSAGE_BYTES_MAX, MessageReader, decode_raft, encode_raft
from tests.support.env import needs_extension

pytestmark = needs_extension


def numbers(rng, count):
    return [rng.getrandbits(rng.choice([1, 32, 63])) for _ in range(count)]


def random_entry(rng):
    body = rng.randbytes(rng.choice([0, 1, 70, 1_000]))
    kind, count, prev_crc, commit_hint = map(rng.getrandbits, (8, 16, 32, 64))
    return frame_entry(*numbers(rng, 3), kind, count, [body], prev_crc, commit_hint)


def random_message(rng):
    if rng.random() < 0.4:
        return AppendReply(*numbers(rng, 2), rng.random() < 0.5, *numbers(rng, 4), rng.random() < 0.5)
    return Append(*numbers(rng, 6), [random_entry(rng) for _ in range(rng.randrange(3))])


def written(*messages):
    return b"".join(part for message in messages for part in encode_raft(message))


def read_both_ways(data):
    """What the compiled part makes of it. If that is anything, Python must make the same, with nothing left over."""
    reader = MessageReader(MESSAGE_BYTES_MAX)
    found = reader.read_appends(data)
    if found is not None:
        last = Vote(1, 2, 3, 4)
        assert list(map(decode_raft, reader.feed(data + written(last)))) == [*found, last]
    return found


@pytest.mark.parametrize("seed", range(10))
def test_only_whole_messages_are_taken_wherever_a_read_ends(seed):
    rng = random.Random(seed)
    messages = [random_message(rng) for _ in range(4)]
    whole = {len(written(*messages[:count])): messages[:count] for count in range(5)}
    data = written(*messages)
    for end in range(len(data) + 1):
        assert read_both_ways(data[:end]) == whole.get(end)


@pytest.mark.parametrize("seed", range(10))
def test_damaged_bytes_are_left_to_python_or_read_alike(seed):
    rng = random.Random(seed)
    taken = 0
    for _ in range(500):
        data = bytearray(written(random_message(rng), random_message(rng)))
        at = rng.randrange(rng.choice([8, 64, len(data)]))
        data[at : at + rng.choice([1, 1, 1, 0, 2])] = rng.choice([b"\0", b"\xff", b"\5", b"\6", rng.randbytes(1)])
        taken += read_both_ways(bytes(data)) is not None
    assert 20 < taken < 400


def test_any_header_of_an_entry_with_a_right_checksum_is_left_to_python_or_read_alike():
    entry = frame_entry(1, 1, 0, 1, 1, [b"body"], 0, 0)
    left = set()
    for at in range(8, HEADER_BYTES):
        frame = bytearray(entry.frame)
        frame[at] ^= 0xFF
        struct.pack_into("<I", frame, 4, crc32(frame[8:HEADER_BYTES]))
        if read_both_ways(written(Append(1, 0, 0, 0, 0, 1, [replace(entry, frame=bytes(frame))]))) is None:
            left.add(at)
    assert left == {8, 9, 10, 11, 39, 40, 41, 42, 43, 56, 57}, "body's checksum, huge position, length, version"


def test_a_body_that_looks_like_a_message_is_not_taken_for_one():
    inner = written(AppendReply(9, 9, True, 9, 9))
    message = Append(1, 0, 0, 0, 0, 1, [frame_entry(1, 1, 0, 1, 1, [inner], 0, 0)])
    reader = MessageReader(MESSAGE_BYTES_MAX)
    assert reader.feed(written(message).removesuffix(inner)) == []
    assert reader.read_appends(inner) is None
    assert list(map(decode_raft, reader.feed(inner))) == [message]


def test_unusual_input_is_left_to_python():
    reply = AppendReply(1, 1, True, 1, 1)
    large = Append(1, 0, 0, 0, 0, 1, [frame_entry(1, 1, 0, 1, 1, [bytes(LARGE_BYTES)], 0, 0)])
    for data in (written(reply, Vote(1, 2, 3, 4)), written(large), b"".join(encode_raft(reply, version=2))):
        assert read_both_ways(data) is None
    assert MessageReader().read_appends(written(reply)) is None, "the handshake has not ended"
