"""The disk cannot read one page of term and vote."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from dledger.errors import MetaDamaged
from dledger.store.format import Format
from dledger.store.lone_trim import read_lone_trim, write_lone_trim
from dledger.store.meta import SLOT_DISTANCE, SLOTS, MetaFile, format_meta
from quorate.runtime.env import Buffer
from quorate.runtime.files import RealFile, RealFiles

IDENTITY = Format(cluster="c", cluster_uuid="cu", group="g", group_uuid="gu", node_id="n0", segment_bytes=65_536)


def lose_pages(monkeypatch: pytest.MonkeyPatch, *lost: int) -> None:
    """As on a disk with bad sectors: reads of these pages fail, and so do writes to a part of one."""
    pread, pwrite = RealFile.pread, RealFile.pwrite

    def read(file: RealFile, nbytes: int, offset: int) -> bytes:
        if offset // SLOT_DISTANCE in lost:
            raise OSError(errno.EIO, "Input/output error")
        return pread(file, nbytes, offset)

    def write(file: RealFile, data: Buffer, offset: int) -> None:
        if offset // SLOT_DISTANCE in lost and len(data) % SLOT_DISTANCE:
            raise OSError(errno.EIO, "Input/output error")
        pwrite(file, data, offset)

    monkeypatch.setattr(RealFile, "pread", read)
    monkeypatch.setattr(RealFile, "pwrite", write)


async def written(folder: Path) -> None:
    files = RealFiles()
    format_meta(files, str(folder), IDENTITY)
    meta = MetaFile.open(files, str(folder), IDENTITY)
    for term in (1, 2, 3):
        await meta.save_hard_state(term, f"n{term}")
    meta.close()


@pytest.mark.parametrize("page", range(SLOTS))
async def test_one_unreadable_page_leaves_its_twin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, page: int) -> None:
    await written(tmp_path)
    lose_pages(monkeypatch, page)
    for term in (3, 4, 5):
        meta = MetaFile.open(RealFiles(), str(tmp_path), IDENTITY)
        assert (meta.saved.term, meta.saved.vote) == (term, f"n{term}")
        await meta.save_hard_state(term + 1, f"n{term + 1}")
        meta.close()


def test_an_unreadable_note_of_a_lone_trim_stands_for_all_that_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_lone_trim(RealFiles(), str(tmp_path), 100)
    assert read_lone_trim(RealFiles(), str(tmp_path), 500) == 100

    def unreadable(files: RealFiles, path: str) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(RealFiles, "read_bytes", unreadable)
    assert read_lone_trim(RealFiles(), str(tmp_path), 500) == 500


@pytest.mark.parametrize("pages", [(0, 2), (1, 3), (0, 1, 2, 3)])
async def test_an_unreadable_slot_that_may_hold_the_newest_vote_is_not_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pages: tuple[int, ...]
) -> None:
    await written(tmp_path)
    lose_pages(monkeypatch, *pages)
    with pytest.raises(MetaDamaged, match=r"cannot read .*/meta: .* start it with --join"):
        MetaFile.open(RealFiles(), str(tmp_path), IDENTITY)
