"""A new log reserves disk space in proportion to its size, and still detects a full disk ahead of its writes."""

from __future__ import annotations

import errno
import os
from contextlib import asynccontextmanager

import pytest
import trio
from attrs import evolve

from dledger.errors import StoreFailed
from dledger.store.log_store import LogStore, format_folder
from dledger.store.meta import MetaFile
from dledger.store.segments import segment_name
from quorate.runtime.files import RealFile, RealFiles
from tests.support.client.whole_cluster import whole_cluster
from tests.support.dledger.store_kit import IDENTITY, Framer, append, read_all
from tests.support.env import test_env

MIB = 1 << 20
SEGMENT = 128 * MIB


def used(folder):
    return sum(path.stat().st_blocks * 512 for path in folder.rglob("*"))


@asynccontextmanager
async def opened(folder):
    env, identity = test_env(folder), evolve(IDENTITY, segment_bytes=SEGMENT)
    if not (folder / "log").exists():
        format_folder(env, str(folder), identity)
    meta = MetaFile.open(env.files, str(folder), identity)
    try:
        store, _ = await LogStore.open(env, str(folder), SEGMENT, meta)
        await store.prepare_spare()
        yield store
        await store.close()
    finally:
        meta.close()


async def grow(store, framer, mebibytes):
    for _ in range(mebibytes):
        await append(store, [framer.next(b"x" * MIB)])


def fill_the_disk(patch):
    """Fail every write into a hole of a segment."""
    pwrite = RealFile.pwrite

    def write(file, data, offset):
        if "/log/" in file.path and offset + len(data) > os.fstat(file._descriptor).st_blocks * 512:
            raise OSError(errno.ENOSPC, "No space left on device")
        pwrite(file, data, offset)

    patch.setattr(RealFile, "pwrite", write)
    patch.setattr(RealFiles, "free_space", lambda files, path: (0, 1 << 30))


async def test_three_brokers_with_one_message_take_less_than_100_mb(tmp_path):
    async with whole_cluster(tmp_path, 3, group={"segment_bytes": SEGMENT}) as (mq, _, cluster):
        await mq.send("greetings", "hello")
        await cluster.kill("n1")
        await cluster.start("n1")
        await trio.sleep(3)
        assert used(tmp_path) < 100_000_000


async def test_the_reservation_stays_ahead_of_the_log(tmp_path):
    framer = Framer(SEGMENT)
    async with opened(tmp_path) as store:
        while store.position_end < 31 * MIB:
            await grow(store, framer, 1)
            assert 2 * store.position_end <= used(tmp_path / "log") <= max(17 * MIB, 4 * store.position_end)
        await grow(store, framer, 1)
        assert used(tmp_path / "log") >= 2 * SEGMENT
        assert {path.stat().st_size for path in (tmp_path / "log").iterdir()} == {SEGMENT}
        assert len(read_all(store)) == 32


async def test_a_full_disk_is_detected_before_a_write_fails(tmp_path, monkeypatch):
    async with opened(tmp_path) as store:
        with monkeypatch.context() as patch:
            fill_the_disk(patch)
            await grow(store, Framer(SEGMENT), 9)
            assert store.disk_full and not store.unwritten
        await store.prepare_spare()
        assert not store.disk_full and not store.needs_spare


@pytest.mark.parametrize("mebibytes", [1, 20])
async def test_a_restart_on_a_full_disk_keeps_the_reservation(tmp_path, monkeypatch, mebibytes):
    framer = Framer(SEGMENT)
    async with opened(tmp_path) as store:
        await grow(store, framer, mebibytes)
    fill_the_disk(monkeypatch)
    async with opened(tmp_path) as store:
        await grow(store, framer, 1)
        assert not store.disk_full and store.written_index == mebibytes + 1


async def test_the_reservation_grows_without_space_for_what_it_already_has(tmp_path, monkeypatch):
    fallocate = os.posix_fallocate

    def like_xfs(descriptor, offset, nbytes):
        if nbytes > 90 * MIB:  # XFS needs free space for the whole range, even if a part of it is allocated
            raise OSError(errno.ENOSPC, "No space left on device")
        fallocate(descriptor, offset, nbytes)

    monkeypatch.setattr(os, "posix_fallocate", like_xfs)
    async with opened(tmp_path) as store:
        await grow(store, Framer(SEGMENT), 32)
        assert used(tmp_path / "log") >= SEGMENT


async def test_a_truncation_that_finds_no_space_stops_the_log_and_loses_no_other_entry(tmp_path, monkeypatch):
    """On a copy-on-write file system, an overwrite needs space too."""
    pwrite, pages = RealFile.pwrite, iter(range(300))

    def write(file, data, offset):
        if "/log/" in file.path and next(pages, None) is None:
            raise OSError(errno.ENOSPC, "No space left on device")
        pwrite(file, data, offset)

    async with opened(tmp_path) as store:
        await grow(store, Framer(SEGMENT), 5)
        before = [bytes(entry.frame) for entry in read_all(store)]
    with monkeypatch.context() as patch:
        patch.setattr(RealFile, "pwrite", write)
        with pytest.raises(StoreFailed, match=r"truncating the log in .* No space"):
            async with opened(tmp_path) as store:
                await store.truncate(3)
        store.abandon()
        with pytest.raises(OSError, match="No space"):
            async with opened(tmp_path):
                pass
    async with opened(tmp_path) as store:
        assert [bytes(entry.frame) for entry in read_all(store)] == before[:3]


async def test_a_truncation_needs_no_space(tmp_path, monkeypatch):
    framer = Framer(SEGMENT)
    async with opened(tmp_path) as store:
        fill_the_disk(monkeypatch)
        await grow(store, framer, 15)
        store.accept([framer.next(b"x" * 2 * MIB)])
        assert store.write() == 15
        await store.truncate(15)
    async with opened(tmp_path) as store:
        assert len(read_all(store)) == 14


async def test_erasing_a_torn_tail_needs_no_space(tmp_path, monkeypatch):
    async with opened(tmp_path) as store:
        await grow(store, Framer(SEGMENT), 1)
    path = tmp_path / "log" / segment_name(0)
    with path.open("r+b") as file:
        file.seek(store.position_end)
        file.write(b"torn" * 3000)
    fill_the_disk(monkeypatch)
    async with opened(tmp_path) as store:
        assert store.last_index == 1
    assert b"torn" not in path.read_bytes()


async def test_a_disk_that_is_smaller_than_a_segment_fails_the_first_start(tmp_path, monkeypatch):
    def allocate(file, nbytes, start=0):
        if nbytes > 100 * MIB:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(RealFile, "allocate", allocate)
    monkeypatch.setattr(RealFiles, "free_space", lambda files, path: (100 * MIB, 100 * MIB))
    with pytest.raises(OSError, match="No space"):
        async with opened(tmp_path):
            pass
