"""Every ConsumeQueue entry that comes from a file is verified, also after restarts and upgrades."""

from random import Random

import pytest

from broker.storage.consume_queue import QueueTable
from broker.storage.queue_repair import UnitsLost
from broker.storage.queue_snapshot import QueuesSnapshot
from broker.storage.records import UNIT, UNIT_BYTES
from quorate.runtime.files import RealFiles
from tests.support.broker.queue_files import OPTIONS, all_units, fill, flip_bit, snapshot_of
from tests.support.broker.state_over_raft import running
from tests.support.env import wait_until

FILE_UNITS = 12


@pytest.fixture
def table(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.storage.queue_checksums.BLOCK_UNITS_MAX", 4)
    monkeypatch.setattr("broker.storage.queue_files.CHECKSUMMED_UNITS", 7)
    monkeypatch.setattr("broker.storage.consume_queue.CHECKSUM_STEPS", 1)
    table = QueueTable(RealFiles(), str(tmp_path), file_units=FILE_UNITS)
    yield table
    table.close()


def units(start, end):
    return b"".join(UNIT.pack(100 * number, 100, number) for number in range(start, end))


def append(table, count):
    queue = table.pending_queue(b"T", 0)
    table.append(queue, units(queue.max_offset, queue.max_offset + count))


def assert_flip_is_found(table, folder, offset, byte):
    at = offset % FILE_UNITS * UNIT_BYTES
    flip_bit(folder / "consumequeue/T/0" / f"{offset * UNIT_BYTES - at:020d}", at + byte)
    with pytest.raises(UnitsLost):
        table.first_position("T", 0, offset)


@pytest.mark.parametrize("seed", range(2 * UNIT_BYTES))
async def test_checksums_follow_writes_trims_restarts_and_upgrades(table, tmp_path, env, seed):
    rng = Random(seed)
    table.adopt(table.pending_queue(b"T", 0), rng.randrange(20))
    for _ in range(40):
        append(table, rng.randint(1, 9))
        if rng.random() < 0.7:
            table.flush()
        if rng.random() < 0.2:
            table.trim(100 * rng.randint(*table.offsets_of("T", 0)))
        if rng.random() < 0.3:
            snapshot = await table.snapshot()
            saved = snapshot.bounds, snapshot.tails, 0, rng.choice((snapshot.checksums, ()))
            await table.drop_files(snapshot.shrunk)
            append(table, 5)
            table.flush()
            table.forget_all()
            table.restore(*saved)
        await table.add_checksums(env.run_in_thread)
        low, high = table.offsets_of("T", 0)
        start, end = sorted(rng.randint(low, high) for _ in range(2))
        assert table.files.units(table.get("T", 0), start, end) == units(start, end)
    append(table, 1)
    table.flush()
    for _ in range(low, high):
        await table.add_checksums(env.run_in_thread)
    await table.drop_files([(table.get("T", 0), low)])
    assert len(table.get("T", 0).checksums) == 4 * (high // 4 - low // 4 + 1)
    assert table.units("T", 0, low, 999) == units(low, high + 1)
    assert_flip_is_found(table, tmp_path, rng.randint(low, high), seed % UNIT_BYTES)


def test_entries_without_checksums_must_be_in_order(table, tmp_path):
    append(table, 20)
    table.flush()
    bounds = snapshot_of(table).bounds
    table.forget_all()
    table.restore(bounds)
    assert_flip_is_found(table, tmp_path, 5, 4)


@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_a_bit_that_flips_while_the_node_is_down_is_repaired(tmp_path, monkeypatch, is_upgraded):
    with monkeypatch.context() as patch:
        if is_upgraded:
            add = QueuesSnapshot._add
            patch.setattr(QueuesSnapshot, "_add", lambda snapshot, queue, row: add(snapshot, queue, (*row[:-1], b"")))
        async with running(tmp_path, **OPTIONS, clean=True) as broker:
            await fill(broker, 0)
            before = all_units(broker)
    async with running(tmp_path, **OPTIONS, clean=True) as broker:
        await wait_until(lambda: not broker.state.queues.get("T", 0).checksums_from, what="all checksums")
    flip_bit(tmp_path / "consumequeue/T/0" / f"{0:020d}", 39)
    async with running(tmp_path, **OPTIONS) as broker:
        with pytest.raises(UnitsLost):
            all_units(broker)
        await wait_until(lambda: not broker.state.queues.files.lost, what="the repair")
        assert all_units(broker) == before
