"""The modules that a name server's process loads."""

from __future__ import annotations

import subprocess
import sys

from tests.support.env import HANG_S


def test_a_single_name_server_does_not_load_the_replication_library() -> None:
    program = "import sys, namesrv.server; print('pysyncobj' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=HANG_S)
    assert done.stdout == "False\n"
