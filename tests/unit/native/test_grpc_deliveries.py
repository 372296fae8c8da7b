"""The C extension encodes a stored message for a gRPC client as Python does, or leaves it to Python."""

from __future__ import annotations

import random
from typing import Any

from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from broker.grpc.outgoing import TIMESTAMP_MAX_MS, MessageEncoder, _md5
from broker.storage.records import decode_record
from quorate._native import hot
from quorate.grpc import messages as pb
from quorate.remoting.message_codec import encode_record
from tests.support.env import needs_extension

pytestmark = needs_extension

PROPERTIES = [
    *(b"KEYS\x01k", b"KEYS\x01 k  l ", b"KEYS\x01", b"KEYS\x01\xff", b"XKEYS\x01k", b"UNIQ_KEY\x012", b"UNIQ_KEY\x01"),
    *(b"TAGS\x01t", b"u\x01\xc3", b"u\x01v\x01w", b"__BORNHOST\x01host", b"__SHARDINGKEY\x01g", b"TIMER_OUT_MS\x015"),
    *(b"RETRY_TOPIC\x01T", b"TRACE_CONTEXT\x01c", b"", b"KEYS\x01" + b"k " * 450, b"long\x01" + b"v" * 1_000),
]  # fmt: skip
KEYS = 2
TIMES = [0, 1_800_000_000_123, -1, TIMESTAMP_MAX_MS, TIMESTAMP_MAX_MS + 1]


def random_record(rng: random.Random) -> bytes:
    def usually(value: object, *others: object) -> object:
        return rng.choice([*[value] * 10, *others])

    properties = [usually(b"UNIQ_KEY\x01%d" % rng.randrange(99), b""), *rng.sample(PROPERTIES, rng.randrange(3))]
    rng.shuffle(properties)
    return encode_record(
        queue_id=usually(rng.randrange(200), -1),
        flag=0,
        queue_offset=usually(rng.randrange(2**40), 0, -1),
        physical_offset=7,
        sys_flag=usually(0, 1, 8),
        born_timestamp=rng.choice(TIMES),
        born_host=usually(bytes(8), bytes(range(8)), bytes(20)),
        store_timestamp=rng.choice(TIMES),
        store_host=usually(bytes(8), bytes(range(8)), bytes(20)),
        reconsume_times=usually(0, 3, -1, 2**31 - 1),
        prepared_offset=0,
        body=rng.randbytes(rng.choice([0, 1, 127, 128, 20_000])),
        topic=usually(b"T", b"%DLQ%G", b"T" * 200),
        properties=b"\x02".join(properties) + rng.choice([b"", b"\x02"]),
    )


def fields_of(data: bytes) -> list[tuple[int, Any]]:
    return [(each.field_number, each.data) for each in UnknownFieldSet(Empty.FromString(data))]


def test_c_and_python_encode_alike() -> None:
    rng, parse, encoded = random.Random(1), pb.ReceiveMessageResponse.FromString, 0
    for _ in range(3_000):
        record, encoder = random_record(rng), MessageEncoder(rng.choice("AB"), rng.choice(["", "space"]))
        if found := hot.encode_delivery(record, "handle", encoder._fields_of, _md5):
            assert parse(found) == parse(encoder.encode(decode_record(record), "handle")), record
            system = dict(fields_of(dict(fields_of(found))[2]))[3]
            numbers = [number for number, _value in fields_of(system) if number != KEYS]
            assert len(numbers) == len(set(numbers)), "Node's parser keeps only the last occurrence of a field"
            encoded += 1
        assert hot.encode_delivery(record[: rng.randrange(len(record))], "handle", encoder._fields_of, _md5) is None
    assert encoded > 800
