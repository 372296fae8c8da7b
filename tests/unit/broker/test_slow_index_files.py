"""Index files are written in threads, and stay correct whatever the event loop does meanwhile."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from broker.storage.consume_queue import QueueTable
from broker.storage.key_index import KeyIndex, index_key
from broker.storage.queue_repair import UnitsLost
from broker.storage.records import UNIT, UNIT_BYTES
from quorate.runtime.files import RealFiles
from tests.support.broker.queue_files import snapshot_of


def units(start, end):
    return b"".join(UNIT.pack(100 * number, 100, 0) for number in range(start, end))


def append(table, start, end):
    table.append(table.pending_queue(b"T", 0), units(start, end))


def interrupted(action, *, is_before):
    """Return a `run_in_thread` during which the event loop runs `action`, before or after the thread's work."""

    async def run(function, *arguments):
        if is_before:
            action()
        result = function(*arguments)
        if not is_before:
            action()
        return result

    return run


@pytest.fixture
def table(tmp_path):
    """A queue with four entries in its file, and nine in memory that reach into the next file."""
    table = QueueTable(RealFiles(), str(tmp_path), file_units=10, flush_bytes=100)
    append(table, 0, 4)
    table.flush()
    append(table, 4, 13)
    yield table
    table.close()


either_order = pytest.mark.parametrize("is_before", [True, False])


@either_order
async def test_a_checkpoint_during_a_write_does_not_rely_on_it(table, tmp_path, is_before):
    saved = []

    def take_checkpoint():
        append(table, 13, 15)
        assert table.units("T", 0, 0, 99) == units(0, 15)
        saved.extend([snapshot_of(table).bounds, snapshot_of(table).tails])

    await table.flush_due(interrupted(take_checkpoint, is_before=is_before))
    assert (snapshot_of(table).tails, table.units("T", 0, 0, 99)) == ([("T", 0, units(13, 15))], units(0, 15))
    first, second = sorted((tmp_path / "consumequeue/T/0").iterdir())
    first.write_bytes(units(0, 4))  # a power loss undoes the write
    second.unlink()
    table.forget_all()
    table.restore(*saved)
    assert table.units("T", 0, 0, 99) == units(0, 15)


@either_order
async def test_a_late_write_does_not_reach_a_new_topic_of_the_same_name(table, is_before):
    def recreate():
        table.stage_delete(b"T")
        table.apply_delete("T")
        append(table, 50, 65)
        table.flush()

    await table.flush_due(interrupted(recreate, is_before=is_before))
    assert (snapshot_of(table).tails, table.units("T", 0, 0, 99)) == ([], units(50, 65))


@either_order
async def test_appends_wait_for_the_disk_once_the_writer_is_far_behind(table, monkeypatch, is_before):
    monkeypatch.setattr("broker.storage.consume_queue.OVERDUE_BYTES_MAX", 10 * UNIT_BYTES)

    def keep_appending():
        for number in range(13, 100):
            append(table, number, number + 1)
            assert len(table.get("T", 0).tail) <= 20 * UNIT_BYTES

    await table.flush_due(interrupted(keep_appending, is_before=is_before))
    assert table.units("T", 0, 0, 999) == units(0, 100)


@either_order
async def test_entries_stay_in_memory_if_their_file_is_lost_during_the_write(table, tmp_path, is_before):
    def lose():
        (tmp_path / "consumequeue/T/0" / f"{0:020d}").write_bytes(b"")
        with pytest.raises(UnitsLost):
            table.units("T", 0, 0, 4)

    await table.flush_due(interrupted(lose, is_before=is_before))
    assert snapshot_of(table).tails == [("T", 0, units(4, 13))]


def test_a_write_does_not_hide_a_truncated_file_behind_zeros(table, tmp_path):
    (tmp_path / "consumequeue/T/0" / f"{0:020d}").write_bytes(b"")
    table.flush()
    with pytest.raises(UnitsLost):
        table.units("T", 0, 0, 4)


@either_order
async def test_the_key_index_ignores_a_write_from_before_its_reset(tmp_path, is_before):
    index = KeyIndex(RealFiles(), str(tmp_path), segment_keys=2)
    index.extend([index_key(b"T", b"old")] * 2, [1, 2], 0)

    def reset():
        index.restore(None)
        index.extend([index_key(b"T", b"new")] * 2, [1, 3], 0)

    await index.persist(interrupted(reset, is_before=is_before))
    await index.persist(trio.to_thread.run_sync)
    assert [index.lookup("T", key, 9, 0, 9) for key in ("old", "new")] == [[], [3, 1]]


@either_order
async def test_a_topic_can_be_deleted_while_its_queue_file_is_repaired(tmp_path, is_before):
    log = SimpleNamespace(first_position=0, committed_position=0)
    table = QueueTable(RealFiles(), str(tmp_path), file_units=10, log=log)
    append(table, 0, 4)
    table.flush()
    queue = table.get("T", 0)
    table.files._lose(queue, 0, table.files._path(queue, 0))

    def delete():
        table.stage_delete(b"T")
        table.apply_delete("T")

    await table.settle(interrupted(delete, is_before=is_before))
    assert table.get("T", 0) is None and not (tmp_path / "T").exists()
    table.close()
