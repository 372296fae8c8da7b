"""Makes Python faster for test runs. pytest loads this plugin first, so that it applies to the others' imports too."""

import gc
import os
import sys
from pathlib import Path

# Collection and the checks in tests/policy create millions of objects that stay alive. With the default threshold of
# 700, garbage collection scans them again and again.
gc.set_threshold(100_000, 100)

if os.environ.pop("PYTHONDONTWRITEBYTECODE", ""):
    # Without compiled modules, each test process spends 15 s on the assertions of the tests, and each node 1 s on
    # its start.
    kept = str(Path(__file__).parents[2] / ".cache" / "bytecode")
    sys.dont_write_bytecode, sys.pycache_prefix = False, kept
    os.environ["PYTHONPYCACHEPREFIX"] = kept
