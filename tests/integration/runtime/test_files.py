"""File locks between processes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.runtime.files import Locked
from tests.support.env import test_env


def test_the_lock_names_the_other_process_and_the_folder(tmp_path: Path) -> None:
    program = (
        "import sys; from quorate.runtime.real import real_env\n"
        "with real_env().files.lock(sys.argv[1]):\n    print('held', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", program, str(tmp_path / "lock")], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(Locked) as caught:
            test_env(tmp_path).files.lock(str(tmp_path / "lock"))
        holder.kill()
    assert caught.value.pid == holder.pid
    assert f"{tmp_path} is in use by process {holder.pid};" in str(caught.value)
    with test_env(tmp_path).files.lock(str(tmp_path)):  # a killed holder leaves nothing to clean up
        assert (tmp_path / "lock").read_text() == f"{os.getpid()}\n"
