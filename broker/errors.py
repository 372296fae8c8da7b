"""Errors that stop a broker node, the errno values of transient disk errors, and logging of unexpected exceptions.

`StartupError` and `NodeStopped` derive from OSError, so that callers report them as operational problems, not as bugs.
"""

from __future__ import annotations

import struct
from contextlib import closing
from errno import EDQUOT, EMFILE, ENFILE, ENOSPC
from typing import Any, Final

import msgspec

from quorate.runtime.env import Files

DISK_FULL: Final = frozenset({ENOSPC, EDQUOT})
"""The errno values that mean a full disk. A write that fails with one of them is retried later."""

TRANSIENT_ERRNOS: Final = DISK_FULL | {EMFILE, ENFILE}
"""The errno values after which file access is retried: a full disk, or no free file descriptor."""


class StartupError(OSError):
    """The node cannot start, and nothing was changed. The message gives the reason and the next step."""


class NodeStopped(OSError):
    """The node had to stop because it might have served or stored wrong data. The message says what was found."""


async def sync_or_stop(files: Files, path: str) -> None:
    """Open the file at `path` and fsync it. Raises OSError if it cannot be opened, and NodeStopped if fsync fails.

    A failed fsync cannot be retried: the kernel marks the unwritten pages as clean, so a second fsync would falsely
    succeed. The node stops instead, and rebuilds the file from the log at its next start.
    """
    with closing(files.open(path)) as file:
        try:
            await file.sync()
        except OSError as error:
            raise NodeStopped(f"sync of {path} failed: {error}") from error


UNEXPECTED: Final = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    OSError,
    TypeError,
    ValueError,
    struct.error,
    msgspec.MsgspecError,
)
"""The exception types that indicate a bug in a request handler, or a failing disk."""

_TRACEBACKS_MAX: Final = 100


class FailureLog:
    """Logs unexpected exceptions without repeating tracebacks. Call its methods inside the `except` block."""

    def __init__(self, log: Any) -> None:
        self._log = log
        self._seen: dict[tuple[int, str, str], None] = {}
        self.count = 0

    def note(self, code: int, peer: str, error: BaseException) -> str:
        """Log an exception raised by a request with this `code`, and return an error message for the client.

        Repeats with the same request code, exception type and source line are not logged again.
        """
        self.count += 1
        place = _place_of(error)
        key = (code, type(error).__name__, place)
        if key not in self._seen and len(self._seen) < _TRACEBACKS_MAX:
            self._seen[key] = None
            self._log.exception("request failed unexpectedly", code=code, peer=peer, place=place)
        return f"{type(error).__name__}: {error}, {place}"


def _place_of(error: BaseException) -> str:
    """Return "file:line" of the place where an exception was raised."""
    trace = error.__traceback__
    if trace is None:
        return "unknown place"
    while trace.tb_next is not None:
        trace = trace.tb_next
    return f"{trace.tb_frame.f_code.co_filename.rpartition('/')[2]}:{trace.tb_lineno}"
