"""Adding concatenated records to the open batch is equivalent to adding them one by one."""

from __future__ import annotations

import random

import pytest

from dledger.core.types import HEADER_BYTES, Entry
from dledger.driver.batch import OpenBatch

BATCH_BYTES_MAX = 16_384
SEGMENT_BYTES = 4 * BATCH_BYTES_MAX


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dledger.driver.batch.BATCH_BYTES_MAX", BATCH_BYTES_MAX)


def a_batch() -> tuple[OpenBatch, list[str]]:
    batch, turns = OpenBatch(), []
    batch.bind(SEGMENT_BYTES, 3 * BATCH_BYTES_MAX, lambda: None, lambda: turns.append("soon"))
    batch.lead(1, 1, 0, 0)
    return batch, turns


def one_by_one(batch: OpenBatch, records: list[bytes]) -> None:
    for record in records:
        batch.reserve(len(record))
        batch.add_record(record)


def in_runs(batch: OpenBatch, records: list[bytes]) -> None:
    """As the compiled part: it takes what fits, and then asks for room for the next one."""
    at = needed = 0
    while at < len(records):
        _position, room, count = batch.packed_capacity(needed)
        first = at
        while at < len(records) and at - first < count and len(records[at]) <= room:
            room -= len(records[at])
            at += 1
        if at > first:
            batch.add_packed(b"".join(records[first:at]), at - first)
        needed = len(records[at]) if at < len(records) else 0


@pytest.mark.parametrize("seed", range(20))
def test_records_lie_where_they_would_lie_one_by_one(seed: int) -> None:
    """Also at the end of a segment, where a small record fits and the next one may not."""
    rng = random.Random(seed)
    sizes = [100, 1_000, 1_000, BATCH_BYTES_MAX // 5, BATCH_BYTES_MAX, BATCH_BYTES_MAX + 1]
    found: list[list[Entry]] = []
    batches = a_batch()[0], a_batch()[0]
    for _ in range(40):
        if rng.random() < 0.3:  # end a segment, but for a few bytes
            end = batches[0].log_end
            left = -end % SEGMENT_BYTES - rng.choice([0, 1, HEADER_BYTES, 2 * HEADER_BYTES, 500])
            records = [bytes(left - HEADER_BYTES)] if HEADER_BYTES < left < BATCH_BYTES_MAX else []
        else:
            records = [rng.randbytes(rng.choice(sizes)) for _ in range(rng.choice([1, 1, 3, 30]))]
        for batch, add in zip(batches, (one_by_one, in_runs), strict=True):
            add(batch, records)
        found = [[proposal.entry for proposal in batch.take_sealed()] for batch in batches]
        assert found[0] == found[1]


def test_a_run_begins_a_batch_only_with_its_records() -> None:
    batch, turns = a_batch()
    position, room, _count = batch.packed_capacity(0)
    assert (position, room) == (HEADER_BYTES, BATCH_BYTES_MAX)
    assert batch.is_empty and not turns, "nobody was ordinary"
    batch.add_packed(b"record", 1)
    assert turns == ["soon"]
    assert batch.packed_capacity(0)[:2] == (position + 6, room - 6)


def test_a_small_entry_has_no_large_record_before_or_after_its_own(monkeypatch) -> None:
    monkeypatch.setattr("dledger.driver.batch.SMALL_BATCH_BYTES", 1_000)
    batch, _turns = a_batch()
    for nbytes, is_small in [
        (2_000, False),
        (10, True),
        (20, False),
        (30, True),
        (2_000, False),
        (3_000, True),
        (1, False),
    ]:
        (batch.reserve_in_small_entry if is_small else batch.reserve)(nbytes, False)
        batch.add_record(bytes(nbytes))
    batch.seal()
    assert [len(each.entry.body) for each in batch.take_sealed()] == [2_000, 60, 2_000, 3_000, 1]
