"""Writes that may wait for the disk do not run on the event loop. These tests need real threads."""

from __future__ import annotations

import threading
from pathlib import Path

from broker.storage.records import UNIT_BYTES
from dledger.store.format import META_FILE, ROWS_FOLDER
from quorate.runtime.files import RealFile
from tests.support.broker.queue_files import SMALL, all_units
from tests.support.broker.state_over_raft import running
from tests.support.env import wait_until


async def test_a_broker_serves_messages_while_writes_of_its_indexes_hang(tmp_path, monkeypatch):
    pwrite, loop, released, on_loop = RealFile.pwrite, threading.get_ident(), threading.Event(), set()
    waiting = []

    def write(file, data, offset):
        if not file.path.startswith(f"{tmp_path}/raft"):
            if threading.get_ident() == loop:
                on_loop.add(file.path)
            else:
                waiting.append(file.path)
                released.wait()
        pwrite(file, data, offset)

    async with running(tmp_path, **SMALL) as broker:
        monkeypatch.setattr(RealFile, "pwrite", write)
        try:
            await broker.put_all([b"a%d" % number for number in range(20)])
            await wait_until(lambda: waiting or on_loop, what="a write")
            await broker.put_all([b"b%d" % number for number in range(20)])
            before = all_units(broker)
            assert len(before) == 40 * UNIT_BYTES
        finally:
            released.set()
        await broker.state.checkpoint()
        assert not on_loop and any("/index/" in path for path in waiting)
    async with running(tmp_path, **SMALL) as broker:
        assert broker.state.checkpoints.covered_index and all_units(broker) == before


async def test_a_log_on_a_slow_disk_writes_its_metadata_and_entry_index_in_threads(tmp_path, monkeypatch):
    pwrite, loop, is_on_loop = RealFile.pwrite, threading.get_ident(), {}

    def write(file, data, offset):
        if Path(file.path).is_relative_to(tmp_path / "raft"):
            is_on_loop[Path(file.path).relative_to(tmp_path / "raft").parts[0]] = threading.get_ident() == loop
        pwrite(file, data, offset)

    monkeypatch.setattr("dledger.store.log_store.SLOW_WRITE_SECONDS", -1.0)
    async with running(tmp_path) as broker:
        with monkeypatch.context() as patch:
            patch.setattr(RealFile, "pwrite", write)
            await broker.put_all([b"message"])
            await broker.raft.stop_gracefully()
    assert (is_on_loop[META_FILE], is_on_loop[ROWS_FOLDER]) == (False, False)
