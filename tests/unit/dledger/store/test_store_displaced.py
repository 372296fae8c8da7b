"""Somebody removes, replaces or truncates files of the log while it is open. The store notices, and never gets a
SIGBUS."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import evolve

from dledger.store.faults import EntryDamaged, read_suspects
from dledger.store.repair import write_repair
from dledger.store.segments import segment_name
from quorate.runtime.fd_cache import SharingFile
from quorate.runtime.files import RealFiles
from tests.support.dledger.store_kit import (
    SEGMENT,
    Framer,
    append,
    fresh,
    opened,
    read_all,
    some_entries,
    write_log,
)
from tests.support.env import test_env
from tests.support.virtual import THREAD_S

ENTRIES = some_entries(Framer(), random.Random(21), 60, 1)
LAST_BASE = ENTRIES[-1].position // SEGMENT * SEGMENT


def remove(path: Path) -> None:
    path.unlink()


def replace(path: Path) -> None:
    """With a copy that has the same bytes. What is written to the file that is still open would be lost all the
    same."""
    shutil.copyfile(path, path.with_suffix(".copy"))
    path.with_suffix(".copy").replace(path)


def truncate(path: Path) -> None:
    os.truncate(path, 100)


@pytest.mark.parametrize("base", [SEGMENT, LAST_BASE])
@pytest.mark.parametrize(
    ("sub", "displace", "told"),
    [
        ("log", remove, "was removed or replaced"),
        ("log", replace, "was removed or replaced"),
        ("log", truncate, "was truncated"),
        ("rows", remove, "the index rows of segment"),
    ],
)
async def test_a_file_that_is_not_in_its_place_any_more_is_noticed(
    tmp_path: Path, sub: str, displace: Callable[[Path], None], told: str, base: int
) -> None:
    await write_log(tmp_path, ENTRIES)
    store, _ = await opened(test_env(tmp_path), tmp_path)
    await store.check_files()
    displace(tmp_path / sub / segment_name(base))
    with pytest.raises(EntryDamaged, match=told) as caught:
        await store.check_files()
    first = next(entry.index for entry in ENTRIES if entry.position >= base)
    assert (caught.value.fault.first_index, caught.value.fault.position) == (first, base)
    assert read_suspects(RealFiles(), str(tmp_path)) == {base}
    with pytest.raises(EntryDamaged, match=told):
        await store.scrub(1 << 40)
    store.abandon()
    store, recovered = await opened(test_env(tmp_path), tmp_path)
    store.abandon()
    if sub == "rows" or displace is replace:
        assert not recovered.faults
    else:
        (fault,) = recovered.faults
        assert fault.first_index == first and fault.is_open == (base == LAST_BASE)
        if not fault.is_open:
            write_repair(RealFiles(), str(tmp_path), SEGMENT, fault, ENTRIES[first - 1 : fault.last_index])
            again, recovered = await opened(test_env(tmp_path), tmp_path)
            assert not recovered.faults and read_all(again) == ENTRIES
            again.abandon()


async def test_files_are_checked_once_a_minute(tmp_path: Path) -> None:
    await write_log(tmp_path, ENTRIES)
    store, _ = await opened(test_env(tmp_path), tmp_path)
    there = store.check_files
    looked: list[float] = []

    async def check_files() -> None:
        looked.append(trio.current_time() - began)
        if len(looked) == 3:
            remove(tmp_path / "log" / segment_name(SEGMENT))
        await there()

    store.check_files = check_files  # type: ignore[method-assign]
    began = trio.current_time()
    with pytest.raises(EntryDamaged):
        await store.watch_files()
    assert looked == pytest.approx([60, 120 + THREAD_S, 180 + 2 * THREAD_S])
    store.abandon()


async def test_a_spare_segment_that_was_removed_is_made_again(tmp_path: Path) -> None:
    store = await fresh(test_env(tmp_path), tmp_path)
    await append(store, ENTRIES[:3])
    spare = tmp_path / "log" / segment_name(SEGMENT)
    spare.unlink()
    await store.check_files()
    assert store.needs_spare
    await append(store, ENTRIES[3:])
    await store.check_files()
    await store.close()
    assert read_all((await opened(test_env(tmp_path), tmp_path))[0]) == ENTRIES


async def test_a_file_that_disappears_during_a_scan_does_not_stop_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was still in its place, and is gone when its size is asked for."""
    await write_log(tmp_path, ENTRIES)
    store, _ = await opened(test_env(tmp_path), tmp_path)
    is_at, path = SharingFile.is_at, str(tmp_path / "log" / segment_name(0))

    def then_removed(file: SharingFile, where: str) -> bool:
        found = is_at(file, where)
        if where == path:
            remove(Path(path))
        return found

    monkeypatch.setattr(SharingFile, "is_at", then_removed)
    store._shared.close()  # as with more segments than descriptors
    with pytest.raises(EntryDamaged, match="was removed"):
        await store.check_files()
    store.abandon()


async def test_a_file_that_a_trim_or_a_truncation_removes_is_no_damage(tmp_path: Path) -> None:
    await write_log(tmp_path, ENTRIES)
    store, _ = await opened(test_env(tmp_path), tmp_path)
    env = store._env
    changes: list[Callable[[], Awaitable[None]]] = [
        lambda: store.trim(2 * SEGMENT),
        lambda: store.truncate(ENTRIES[-20].index),
    ]

    async def after_a_change(function: Callable[..., Any], *args: object) -> Any:
        """Remove files after the check has listed its segments, and before it examines them."""
        store._env = env
        assert function == store._displaced
        await changes.pop(0)()
        found = await env.run_in_thread(function, *args)
        assert found
        return found

    for _ in range(2):
        store._env = evolve(env, run_in_thread=after_a_change, wait_in_thread=after_a_change)
        await store.check_files()
    assert not changes
    store.abandon()


@pytest.mark.parametrize("is_verified", [False, True])
async def test_scenario_10_what_lies_in_a_truncated_file_is_damaged_and_the_process_lives(
    tmp_path: Path, is_verified: bool
) -> None:
    await write_log(tmp_path, ENTRIES)
    store, _ = await opened(test_env(tmp_path), tmp_path)
    entry = next(entry for entry in ENTRIES if entry.position >= SEGMENT + 5000)
    if is_verified:
        for number in range(SEGMENT // 1024):
            store.read(SEGMENT + 1024 * number, 1024)
    os.truncate(tmp_path / "log" / segment_name(SEGMENT), 4096)
    with pytest.raises(EntryDamaged):
        store.read(entry.position, 64)
    if is_verified:
        with pytest.raises(EntryDamaged):
            store.read_cached(entry.position, 64)
    parts = [(entry.position + offset, 4) for offset in range(0, 64, 8)]
    with pytest.raises(EntryDamaged):
        store.read_parts(parts, 32)
    with pytest.raises(EntryDamaged):
        await store.read_in_thread(entry.position, 64)
    with pytest.raises(EntryDamaged):
        await store.read_parts_in_thread(parts)
    with pytest.raises(EntryDamaged):
        store.entries(entry.index, 1)
    assert read_suspects(RealFiles(), str(tmp_path)) == {SEGMENT}
    store.abandon()
