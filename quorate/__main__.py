"""Entry point of the `quorate` command and of `python -m quorate`."""

from __future__ import annotations

import sys

from quorate.runtime.platforms import IS_POSIX
from quorate.runtime.system.bytecode import cache_bytecode
from quorate.runtime.system.search_path import leave_out_user_modules


def main() -> None:
    if not IS_POSIX:
        sys.exit(
            "Error: Quorate's servers and the `quorate` command need Linux: run them in WSL or in a container. "
            "The Python client and the Celery transport work on this system."
        )
    leave_out_user_modules()
    try:
        cache_bytecode()
        from quorate.cli.main import main as run

        run()
    except KeyboardInterrupt:  # Ctrl-C arrived before the CLI could handle it
        sys.exit(130)


if __name__ == "__main__":
    main()
