"""Files of a queue that cannot be read any more are made again from the log, while the node serves."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest
import trio.lowlevel

from broker.storage.key_index import KeysLost
from broker.storage.queue_repair import UnitsLost
from broker.storage.records import UNIT_BYTES
from quorate.runtime.files import RealFile, identity_of
from tests.support.broker.queue_files import FILE_UNITS, MESSAGES, OPTIONS, all_units, fill, flip_bit
from tests.support.broker.state_over_raft import running
from tests.support.env import wait_until


def make_unreadable(path: Path, patch: pytest.MonkeyPatch) -> None:
    """The disk does not give back the second page, until another file is there."""
    descriptor = os.open(path, os.O_RDONLY)
    identity = identity_of(descriptor)
    os.close(descriptor)

    def is_bad(file: RealFile, nbytes: int, offset: int) -> bool:
        return file.identity() == identity and offset < 8192 and offset + nbytes > 4096

    there, nowait = RealFile.pread, RealFile.pread_nowait

    def pread(file: RealFile, nbytes: int, offset: int) -> bytes:
        if is_bad(file, nbytes, offset):
            raise OSError(errno.EIO, "Input/output error")
        return there(file, nbytes, offset)

    patch.setattr(RealFile, "pread", pread)
    patch.setattr(RealFile, "pread_nowait", lambda file, *what: None if is_bad(file, *what) else nowait(file, *what))


FAULTS: dict[str, Callable[[Path, pytest.MonkeyPatch], object]] = {
    "unreadable": make_unreadable,
    "truncated": lambda path, _patch: os.truncate(path, 1001),
    "removed": lambda path, _patch: path.unlink(),
}
QUEUE_FAULTS = FAULTS | {
    "wrong tag hash": lambda path, _patch: flip_bit(path, 39),
    "wrong position, and truncated": lambda path, _patch: (flip_bit(path, 27), os.truncate(path, 1001)),
}


@pytest.mark.parametrize("number", [0, 1, 2])
@pytest.mark.parametrize("fault", QUEUE_FAULTS)
async def test_units_that_cannot_be_read_are_made_again_without_a_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, number: int
) -> None:
    async with running(tmp_path, **OPTIONS, clean=True) as broker:  # type: ignore[arg-type]
        await fill(broker, 0)
        queues = broker.state.queues
        await wait_until(lambda: not any(queue.tail for queue in queues), what="files of all queues")
        before = all_units(broker)
        assert len(before) == MESSAGES * UNIT_BYTES
        path = tmp_path / "consumequeue" / "T" / "0" / f"{number * FILE_UNITS * UNIT_BYTES:020d}"
        queues.files._open.drop_all()  # as of a queue that nobody has read for long
        QUEUE_FAULTS[fault](path, monkeypatch)
        with pytest.raises(UnitsLost, match="being rebuilt"):
            all_units(broker)
        await broker.put_all([b"later"])  # nothing stops for it

        def is_mended() -> bool:
            try:
                return all_units(broker)[: len(before)] == before
            except UnitsLost:
                return False

        await wait_until(is_mended, what="the units")
        await wait_until(lambda: not any(queue.tail for queue in queues), what="the message that came meanwhile")
        assert queues.max_offset("T", 0) == MESSAGES + 1 and path.stat().st_size % UNIT_BYTES == 0
    async with running(tmp_path, **OPTIONS) as broker:  # type: ignore[arg-type]
        assert all_units(broker)[: len(before)] == before


async def test_after_a_kill_in_between_the_next_start_makes_them_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, **OPTIONS) as broker:  # type: ignore[arg-type]
        await fill(broker, 0)
        await broker.state.checkpoint()
        before = all_units(broker)
        broker.state.queues.files._open.drop_all()
        make_unreadable(tmp_path / "consumequeue" / "T" / "0" / f"{0:020d}", monkeypatch)
        with pytest.raises(UnitsLost):
            all_units(broker)
    async with running(tmp_path, **OPTIONS) as broker:  # type: ignore[arg-type]
        assert all_units(broker) == before
        assert all(name.isdecimal() for name in broker.state.env.files.listdir(f"{tmp_path}/consumequeue/T/0"))


async def test_units_of_trimmed_messages_are_not_missed(tmp_path: Path) -> None:
    """The file is found to be lost by whoever looks for the queue's new minimum, when the messages are gone."""
    async with running(tmp_path, **OPTIONS) as broker:  # type: ignore[arg-type]
        await fill(broker, 0)
        queues, settle = broker.state.queues, broker.state.queues.settle
        await wait_until(lambda: not any(queue.tail for queue in queues), what="files of all queues")
        before = all_units(broker)
        for _ in range(2):
            await broker.state.checkpoint()

        async def wait(_run_in_thread: object) -> None:
            await trio.lowlevel.checkpoint()

        queues.settle = wait  # type: ignore[method-assign]
        queues.files._open.drop_all()
        queues.ahead.clear()
        (tmp_path / "consumequeue" / "T" / "0" / f"{0:020d}").unlink()
        position = broker.raft.trim_to(broker.raft.committed_position)
        await wait_until(lambda: broker.raft.first_position == position, what="the removal of segments")
        queues.settle = settle  # type: ignore[method-assign]
        await wait_until(lambda: queues.min_offset("T", 0) > 0, what="the minimum")
        low = queues.min_offset("T", 0)
        positions = [int.from_bytes(before[at : at + 8]) for at in range(0, len(before), UNIT_BYTES)]
        assert positions[low - 1] < position <= positions[low]
        assert queues.units("T", 0, low, MESSAGES) == before[low * UNIT_BYTES :]


@pytest.mark.parametrize("fault", FAULTS)
async def test_keys_that_cannot_be_read_are_made_again_without_a_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with running(tmp_path, **OPTIONS, index_segment_keys=500, clean=True) as broker:  # type: ignore[arg-type]
        await fill(broker, 0)
        index = broker.state.index
        await wait_until(lambda: len(index._segments) >= 2, what="segments of keys")

        def found() -> list[list[int]]:
            return [index.lookup("T", str(number), 10, 0, 1 << 50) for number in range(0, MESSAGES, 50)]

        before = found()
        assert all(len(positions) == 1 for positions in before)
        FAULTS[fault](Path(index._segments[0].path), monkeypatch)
        with pytest.raises(KeysLost, match="being rebuilt"):
            found()
        await wait_until(lambda: not index.lost, what="the keys")
        assert found() == before
    async with running(tmp_path, **OPTIONS, index_segment_keys=500) as broker:  # type: ignore[arg-type]
        assert [broker.state.index.lookup("T", "0", 10, 0, 1 << 50)] == before[:1]
