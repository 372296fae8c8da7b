"""The C key table touches little memory at a time, and returns its memory to the kernel."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.env import needs_extension

pytestmark = [
    needs_extension,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells how much memory a process has for itself"),
]

START = """
import os
from array import array
from benchmarks.harness.kernel import anonymous_megabytes, unique_megabytes
from broker.storage.dedup import KeyTable
from quorate.runtime.limits import keep_freed_memory
keep_freed_memory()
rows, table = array("Q", range(1_000_000)), KeyTable()
"""
DROP = """
before = anonymous_megabytes(os.getpid())
table.enter(rows)
del table
print(anonymous_megabytes(os.getpid()) - before)
"""
GROW = """
table.enter(rows[: 1 << 19])
before = anonymous_megabytes(os.getpid())
table[1] = 1
print(anonymous_megabytes(os.getpid()) - before)
"""
CLEAR = """
table.enter(rows)
if os.fork():
    os.wait()
else:  # the child gets its own copy of each page that it writes
    before = unique_megabytes(os.getpid())
    table.clear()
    print(unique_megabytes(os.getpid()) - before)
"""


def megabytes_added_by(program: str) -> float:
    ran = subprocess.run([sys.executable, "-c", START + program], capture_output=True, text=True, check=True)
    return float(ran.stdout)


def test_a_dropped_generation_gives_its_memory_back() -> None:
    """Its slots had 16 MB, and a broker's heap keeps what is freed."""
    assert megabytes_added_by(DROP) < 8


def test_the_key_that_makes_a_table_grow_does_not_wait_for_all_others_to_move() -> None:
    """The slots grow from 8 MB to 16 MB, in pages of at most 2 MB."""
    assert megabytes_added_by(GROW) < 5


def test_clearing_a_table_does_not_write_its_slots() -> None:
    assert megabytes_added_by(CLEAR) < 8
