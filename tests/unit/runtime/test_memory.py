"""Which folders are in memory, and how much memory a process may use."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.runtime.memory import is_in_memory, usable_memory_bytes


def test_a_folder_in_memory_is_known_by_what_is_mounted_there(tmp_path: Path) -> None:
    if not any(line.split()[1:3] == ["/dev/shm", "tmpfs"] for line in Path("/proc/mounts").read_text().splitlines()):
        pytest.skip("nothing in memory is mounted here")
    (tmp_path / "link").symlink_to("/dev/shm")
    for folder in ("/dev/shm", "/dev/shm/no/such/folder", str(tmp_path / "link")):
        assert is_in_memory(folder)
    assert not is_in_memory("/proc")


def test_a_container_has_the_memory_it_may_use(tmp_path: Path) -> None:
    machine = usable_memory_bytes(str(tmp_path))
    (tmp_path / "memory.max").write_text("max\n")
    assert usable_memory_bytes(str(tmp_path)) == machine > 1 << 28
    (tmp_path / "memory.max").write_text(f"{1 << 28}\n")
    assert usable_memory_bytes(str(tmp_path)) == 1 << 28
    (tmp_path / "memory.max").unlink()
    (tmp_path / "memory").mkdir()
    (tmp_path / "memory" / "memory.limit_in_bytes").write_text(f"{1 << 27}\n")
    assert usable_memory_bytes(str(tmp_path)) == 1 << 27
