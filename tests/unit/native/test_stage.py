"""The compiled staging of records beside that in Python: the same tables, whatever the records are."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.state import staging
from broker.state.staging import Staged, Staging
from broker.storage.dedup import DedupWindow
from broker.storage.queue_state import QueueState
from broker.storage.records import PropertyFacts
from quorate.remoting.codes import HALF_TOPIC, SCHEDULE_TOPIC
from quorate.remoting.message_codec import encode_record
from tests.support.env import needs_extension

pytestmark = needs_extension

BASE = 4_096
IPV4, IPV6 = b"\x7f\0\0\x01\0\0\x2a\x9f", bytes(16) + b"\0\0\x2a\x9f"
PIECES = [
    "UNIQ_KEY\x017F0000010001",
    "UNIQ_KEY\x017F0000010002",
    "UNIQ_KEY\x01",
    "UNIQ_KEY\x01not plain, é",
    "KEYS\x01one two  three",
    "KEYS\x01",
    "TAGS\x01red",
    "TAGS\x01a longer tag than most",
    "TAGS\x01größer",
    "XTAGS\x01blue",
    "REAL_TOPIC\x01T",
    "REAL_TOPIC\x01",
    "WAIT\x01true",
    "",
    "\x01",
]
PROPERTIES = st.tuples(st.lists(st.sampled_from(PIECES), max_size=5), st.booleans()).map(
    lambda drawn: ("\x02".join(drawn[0]) + "\x02" * drawn[1]).encode()
)
RECORDS = st.lists(
    st.tuples(
        st.sampled_from(["T", "Trade", SCHEDULE_TOPIC, HALF_TOPIC, "N" * 127, "W" * 128]),
        st.integers(0, 3),
        st.sampled_from([0, 0, 0, 1]),
        st.sampled_from([IPV4, IPV4, IPV4, IPV6]),
        st.binary(max_size=20),
        PROPERTIES,
    ),
    min_size=1,
    max_size=60,
)


class Queues:
    """As `QueueTable` keeps those with pending changes."""

    def __init__(self) -> None:
        self.pending: dict[bytes, dict[int, QueueState]] = {}

    def pending_queue(self, topic: bytes, queue_id: int) -> QueueState:
        queues = self.pending.setdefault(topic, {})
        return queues.setdefault(queue_id, QueueState(topic.decode(), queue_id))

    def adopt(self, _queue: QueueState, _offset: int) -> bool:
        return False


def encode(records: list[Any]) -> bytes:
    ends: dict[Any, int] = {}
    data = b""
    for number, (topic, queue_id, reconsumed, born_host, body, properties) in enumerate(records):
        offset = ends[topic, queue_id] = ends.get((topic, queue_id), -1) + 1
        sys_flag = 16 if born_host is IPV6 else 0
        times = 1_700_000_000_000, 1_700_000_000_000 + number
        data += encode_record(
            queue_id, 0, offset, BASE + len(data), sys_flag, times[0], born_host, times[1], IPV4, reconsumed, 0, body,
            topic.encode(), properties,
        )  # fmt: skip
    return data


def stage(count: int, data: bytes) -> Any:
    """All that staging changes, or the error that ends it."""
    queues, dedup, staged = Queues(), DedupWindow(600_000, 1_000, lambda: 0.0), Staged(BASE)
    for queue_id in range(3):
        queues.pending_queue(b"T", queue_id)
        queues.pending_queue(b"Trade", queue_id)
    table: Any = queues
    node = Staging(table, dedup, PropertyFacts(), IPV4, lambda: 0)
    try:
        end = node.stage_records(staged, count, data, BASE)
    except Exception as error:
        return type(error)
    units = {(queue.topic, queue.queue_id): b"".join(parts) for queue, parts in staged.by_queue.items()}
    offsets = {
        (topic, number): each.next_offset for topic, some in queues.pending.items() for number, each in some.items()
    }
    rows = sorted(zip(staged.hashes, staged.positions, strict=True))
    return end, units, offsets, rows, staged.dedup_rows, staged.count, staged.store_ms, node.last_store_ms


def in_python(count: int, data: bytes) -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(staging, "hot", None)
        return stage(count, data)


@settings(max_examples=100)
@given(RECORDS)
def test_both_make_the_same_tables(records: list[Any]) -> None:
    data = encode(records)
    assert stage(len(records), data) == in_python(len(records), data)


@settings(max_examples=150)
@given(RECORDS, st.randoms(use_true_random=False))
def test_damaged_records_are_refused_alike(records: list[Any], rng: Any) -> None:
    data = bytearray(encode(records))
    for _ in range(rng.randint(1, 4)):
        data[rng.randrange(len(data))] = rng.randrange(256)
    cut = bytes(data[: rng.randrange(len(data)) + 1] if rng.random() < 0.3 else data)
    assert stage(len(records), cut) == in_python(len(records), cut)


@pytest.mark.parametrize("value", [0, 1, 0x7F, 0x80, 0xFF])
def test_no_byte_makes_a_difference(value: int) -> None:
    """One byte after the other, in the second of three records."""
    records = [("T", number % 2, 0, IPV4, b"body", b"UNIQ_KEY\x01%d\x02TAGS\x01a" % number) for number in range(3)]
    data = encode(records)
    for place in range(len(data) // 3, 2 * len(data) // 3):
        for count in (2, 3):
            damaged = data[:place] + bytes([value]) + data[place + 1 :]
            assert stage(count, damaged) == in_python(count, damaged), place


def test_ordinary_records_never_reach_python(monkeypatch: pytest.MonkeyPatch) -> None:
    records = [
        ("T", number % 3, 0, IPV4, b"body", b"UNIQ_KEY\x01%d\x02TAGS\x01a\x02" % number) for number in range(100)
    ]
    monkeypatch.setattr(Staging, "_stage_each", None)
    assert stage(100, encode(records))[0] == len(encode(records))
