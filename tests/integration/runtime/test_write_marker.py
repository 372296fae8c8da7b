"""Records about data folders in shared memory: the next process finds them, and they disappear with their folder."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from quorate.runtime import write_marker
from quorate.runtime.write_marker import RECORD_BYTES_MAX, MemoryWriteMarker
from tests.support.env import needs_shared_memory

pytestmark = needs_shared_memory


def files_of(folder: Path) -> list[Path]:
    found = []
    for path in Path(write_marker.MEMORY_FOLDER).glob("quorate-written-*"):
        with suppress(FileNotFoundError):  # that of another test, which has just ended
            if bytes(folder) in path.read_bytes():
                found.append(path)
    return found


def test_the_next_process_reads_what_the_last_one_wrote(tmp_path: Path) -> None:
    first = MemoryWriteMarker(str(tmp_path), "me")
    assert not first.read().strip(b"\0")
    first.write(b"one")
    first.write(b"two")
    first.close()
    first.write(b"too late")
    again = MemoryWriteMarker(str(tmp_path), "me")
    assert again.read() == b"two".ljust(RECORD_BYTES_MAX, b"\0")
    other = MemoryWriteMarker(str(tmp_path), "somebody-else")
    assert not other.read().strip(b"\0")
    other.close()
    again.close()


def test_a_directory_that_replaces_another_finds_its_record(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    folder.mkdir()
    first = MemoryWriteMarker(str(folder), "me")
    first.write(b"one")
    first.close()
    folder.rename(tmp_path / "aside")
    folder.mkdir()
    again = MemoryWriteMarker(str(folder), "me")
    assert again.read().startswith(b"one")
    again.close()


def test_records_of_folders_that_are_no_more_go_and_those_in_use_stay(tmp_path: Path) -> None:
    gone, used = tmp_path / "gone", tmp_path / "used"
    gone.mkdir()
    used.mkdir()
    MemoryWriteMarker(str(gone), "me").close()
    holder = MemoryWriteMarker(str(used), "me")
    shutil.rmtree(gone)
    shutil.rmtree(used)
    MemoryWriteMarker(str(tmp_path), "me").close()
    assert files_of(gone) == []
    assert len(files_of(used)) == 1
    holder.close()
    MemoryWriteMarker(str(tmp_path), "me").close()
    assert files_of(used) == []


@pytest.mark.parametrize("why", ["same volume", "no memory", "a link", "no room"])
def test_nothing_is_kept_where_it_would_prove_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, why: str
) -> None:
    if why == "same volume":
        monkeypatch.setattr(write_marker, "MEMORY_FOLDER", str(tmp_path))
        monkeypatch.setattr(write_marker, "_is_memory", lambda _: True)
    elif why == "no memory":
        monkeypatch.setattr(write_marker, "MOUNTS_FILE", os.devnull)
    elif why == "a link":
        aim = tmp_path / "aim"
        aim.touch()
        path = Path(write_marker.marker_path(str(tmp_path), "me"))
        path.symlink_to(aim)
    else:

        def full(*_: object) -> int:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(os, "pwrite", full)
    kept = MemoryWriteMarker(str(tmp_path), "me")
    kept.write(b"one")
    assert kept.read() == b""
    kept.close()
    monkeypatch.undo()
    assert files_of(tmp_path) == []
