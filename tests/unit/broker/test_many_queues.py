"""With many queues, a start opens few of their files. The others are compared with the checkpoint when used."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from broker.storage.consume_queue import QueueTable
from broker.storage.queue_files import DOUBT
from broker.storage.queue_repair import UnitsLost
from broker.storage.records import UNIT, UNIT_BYTES
from quorate.runtime.env import File
from quorate.runtime.files import RealFiles
from tests.support.broker.queue_files import OPTIONS, all_units, fill, snapshot_of
from tests.support.broker.state_over_raft import running
from tests.support.env import wait_until

QUEUES = 30
FILE_UNITS = 10


class CountedOpens(RealFiles):
    def __init__(self) -> None:
        super().__init__()
        self.opened: set[str] = set()

    def open(self, path: str, *, create: bool = False) -> File:
        self.opened.add(path)
        return super().open(path, create=create)


@pytest.fixture(autouse=True)
def few_are_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.storage.consume_queue.OPENED_AT_START", 1)


def unit_of(queue_id: int, number: int) -> bytes:
    return UNIT.pack(number * 10_000 + queue_id * 100, 100, number)


def append(table: QueueTable, start: int, end: int) -> None:
    for queue_id in range(QUEUES):
        queue = table.pending_queue(b"T", queue_id)
        table.append(queue, b"".join(unit_of(queue_id, number) for number in range(start, end)))
    table.flush()


def units_of(table: QueueTable, queue_id: int) -> list[bytes]:
    units = table.units("T", queue_id, 0, 100)
    return [units[at : at + UNIT_BYTES] for at in range(0, len(units), UNIT_BYTES)]


def test_a_start_opens_few_files_and_continues_where_the_checkpoint_ends(tmp_path: Path) -> None:
    table = QueueTable(RealFiles(), str(tmp_path), file_units=FILE_UNITS)
    append(table, 0, 17)
    bounds = snapshot_of(table).bounds
    append(table, 17, 23)  # after the checkpoint, and these messages are lost
    files = CountedOpens()
    again = QueueTable(files, str(tmp_path), file_units=FILE_UNITS)
    again.restore(bounds)
    assert len(files.opened) <= 2  # those of one queue
    append(again, 40, 42)
    for queue_id in range(QUEUES):
        assert units_of(again, queue_id) == [unit_of(queue_id, number) for number in (*range(17), 40, 41)]


def test_files_before_the_minimum_are_removed_later(tmp_path: Path) -> None:
    table = QueueTable(RealFiles(), str(tmp_path), file_units=FILE_UNITS)
    append(table, 0, 25)
    bounds = [[topic, queue_id, 12, *rest] for topic, queue_id, _minimum, *rest in snapshot_of(table).bounds]
    again = QueueTable(RealFiles(), str(tmp_path), file_units=FILE_UNITS)
    again.restore(bounds)
    assert len(snapshot_of(again).shrunk) == QUEUES


def overwrite(path: Path) -> None:
    """As many units as before, of other messages."""
    path.write_bytes(bytes(path.stat().st_size))


@pytest.mark.parametrize("fault", [Path.unlink, overwrite])
async def test_a_wrong_file_is_made_again_when_it_is_used(tmp_path: Path, fault: Callable[[Path], object]) -> None:
    async with running(tmp_path, **OPTIONS, clean=True) as broker:  # type: ignore[arg-type]
        await fill(broker, 0)  # the last message goes to queue 1
        await wait_until(lambda: not any(queue.tail for queue in broker.state.queues), what="files of all queues")
        before = all_units(broker)
    fault(max((tmp_path / "consumequeue" / "T" / "0").iterdir()))
    async with running(tmp_path, **OPTIONS) as broker:  # type: ignore[arg-type]
        with pytest.raises(UnitsLost):
            all_units(broker)
        assert (tmp_path / "consumequeue" / DOUBT).exists()

        def is_mended() -> bool:
            try:
                return all_units(broker) == before
            except UnitsLost:
                return False

        await wait_until(is_mended, what="the units")
        await broker.state.checkpoint()
    async with running(tmp_path, **OPTIONS) as broker:  # type: ignore[arg-type]
        assert all_units(broker) == before
        assert not (tmp_path / "consumequeue" / DOUBT).exists()  # all files were looked at


async def test_units_for_a_damaged_file_wait_until_it_is_rebuilt(tmp_path: Path) -> None:
    async with running(tmp_path, **OPTIONS, clean=True) as broker:  # type: ignore[arg-type]
        await fill(broker, 0)
        await wait_until(lambda: not any(queue.tail for queue in broker.state.queues), what="files of all queues")
        before = all_units(broker)
    max((tmp_path / "consumequeue" / "T" / "0").iterdir()).unlink()
    async with running(tmp_path, **OPTIONS) as broker:  # type: ignore[arg-type]
        await broker.put_all([b"later"], queue_id=0)
        queues = broker.state.queues
        await wait_until(lambda: not any(queue.tail for queue in queues), what="the message that came meanwhile")
        assert all_units(broker)[: len(before)] == before and queues.max_offset("T", 0) == len(before) // UNIT_BYTES + 1


def test_some_queues_stand_for_thousands(tmp_path: Path) -> None:
    table = QueueTable(RealFiles(), str(tmp_path))
    assert list(table.some(3)) == []
    for number in range(10):
        for queue_id in range(2):
            table.append(table.pending_queue(b"T%d" % number, queue_id), unit_of(queue_id, number))
        found = {queue.topic for queue in table.some(3)}
        assert len(found) <= 3 and (number > 2 or len(found) == number + 1)
    assert [queue.queue_id for queue in table.some(1)] == [0, 1]
