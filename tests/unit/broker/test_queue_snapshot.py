"""A checkpoint describes the queues in steps, and yet as they were at one moment."""

from __future__ import annotations

import random
from itertools import count

import pytest
import trio

from broker.storage import queue_snapshot
from broker.storage.consume_queue import QueueTable
from broker.storage.records import UNIT
from quorate.runtime.files import RealFiles
from tests.support.broker.passes import lines_per_pass


class Traffic:
    """Changes a table at random, without writing its files."""

    def __init__(self, folder, seed):
        self.table = QueueTable(RealFiles(), str(folder), file_units=4)
        self._rng, self._positions = random.Random(seed), count(100, 100)

    def step(self):
        table, rng, position = self.table, self._rng, next(self._positions)
        topic, queue_id, kind = rng.choice("ABCDE"), rng.randrange(6), rng.random()
        if kind < 0.7:
            table.append(table.pending_queue(topic.encode(), queue_id), UNIT.pack(position, 100, 0))
        elif kind < 0.8:
            table.get(topic, queue_id)
        elif kind < 0.95:
            table.floors[topic] = table.floors.get(topic, {}) | {queue_id: table.max_offset(topic, queue_id)}
            table.floors_changed([topic])
        elif kind < 0.99:
            table.trim(position // 2)
        else:
            table.stage_delete(topic.encode())
            table.apply_delete(topic)
            table.floors.pop(topic, None)

    async def prepare(self):
        for number in range(300):
            self.step()
            if number == 200:
                self.table.flush()
        await self.table.settle(trio.to_thread.run_sync)
        return self.table


@pytest.mark.parametrize("seed", range(20))
async def test_changes_during_a_snapshot_are_not_in_it(tmp_path, monkeypatch, seed):
    quiet, busy = Traffic(tmp_path / "quiet", seed), Traffic(tmp_path / "busy", seed)
    expected, table = await (await quiet.prepare()).snapshot(), await busy.prepare()

    async def change():
        while True:
            for _ in range(10):
                busy.step()
            await trio.lowlevel.checkpoint()

    monkeypatch.setattr(queue_snapshot, "DESCRIBED_AT_ONCE", 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(change)
        found = await table.snapshot()
        nursery.cancel_scope.cancel()
    assert (await table.snapshot()).bounds != found.bounds
    assert all(each.min_offset >= table.floor(each.topic, each.queue_id) for each in table)
    for field in ("bounds", "start_positions", "tails", "checksums"):
        assert getattr(found, field) == getattr(expected, field)
    minimums = {row[:2]: row[2] for row in found.bounds}
    assert all(minimum == minimums[queue.topic, queue.queue_id] for queue, minimum in found.shrunk)


async def test_a_reload_during_a_snapshot_does_not_get_its_floors(tmp_path, monkeypatch, nursery):
    monkeypatch.setattr(queue_snapshot, "DESCRIBED_AT_ONCE", 1)
    table, units = QueueTable(RealFiles(), str(tmp_path)), b"".join(UNIT.pack(at, 1, 0) for at in range(10))
    for queue_id in range(20):
        table.append(table.pending_queue(b"T", queue_id), units)
    table.floors["T"] = {0: 10}
    nursery.start_soon(table.snapshot)
    while table._snapshot is None:
        await trio.lowlevel.checkpoint()
    table.forget_all()
    table.floors = {"T": {0: 1}}
    table.restore([["T", 0, 1, 10, -1]], [["T", 0, units]])
    table.floors_changed(["T"])
    assert table.offsets_of("T", 0) == (1, 10)


@pytest.mark.parametrize("width", [1, 20_000])
async def test_a_snapshot_of_many_queues_takes_short_steps(tmp_path, width):
    table = QueueTable(RealFiles(), str(tmp_path))
    for number in range(20_000):
        table.append(table.pending_queue(b"T%d" % (number // width), number % width), UNIT.pack(number, 1, 0))
    with lines_per_pass() as lines:
        snapshot = await table.snapshot()
    assert len(snapshot.bounds) == len(snapshot.tails) == 20_000
    assert max(lines) < sum(lines) / 10
