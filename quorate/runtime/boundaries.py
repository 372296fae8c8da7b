"""Failure boundaries: they decide how much an unexpected exception may end in a broker, a name server or the console.

| an exception in                                          | ends                                |
|----------------------------------------------------------|-------------------------------------|
| a request's handler, or the encoding of its response     | that request, with an error         |
| reading, parsing or a handshake                          | that connection                     |
| a background task's work on one item                     | that item, which waits for a retry  |
| a non-essential background task                          | that run of the task                |
| the log, the state machine or a change to pending state  | the process: these raise `FailStop` |

A contained exception is still a bug. It is logged and counted, and it fails any test or simulation in which it occurs.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any, Final, Protocol

import trio

from quorate.runtime.env import Clock

REQUEST: Final = "request"
CONNECTION: Final = "connection"
TASK: Final = "task"

RESTART_DELAY_S: Final = 1.0
"""The pause before a failed task restarts, so that a task that always fails does not use a whole core."""
REPORT_VARIABLE: Final = "QUORATE_CONTAINED_REPORT"
"""Names a file to which a process appends a line for each distinct contained exception. Test suites set it."""
_TRACEBACKS_MAX: Final = 100
_DESCRIPTION_CHARS_MAX: Final = 300

_FAIL_STOP_NOTE: Final = "This error stops the node, because it may have interrupted a change of the node's state."

_observers: list[Callable[[str], None]] = []


class FailStop(Exception):
    """The base class of errors after which a node might store or serve wrong data. No boundary contains them."""


def mark_fail_stop(error: BaseException) -> None:
    """Make every boundary treat `error` like a `FailStop`. The error keeps its type."""
    if not _is_fail_stop(error):
        error.add_note(_FAIL_STOP_NOTE)


def _is_fail_stop(error: BaseException) -> bool:
    return isinstance(error, FailStop) or _FAIL_STOP_NOTE in getattr(error, "__notes__", ())


class ExceptionLog(Protocol):
    def exception(self, event: str, **fields: Any) -> None: ...


class Boundary:
    """A context manager that contains any exception except `FailStop`. It has no state, so it can be reused."""

    __slots__ = ("_boundaries", "_name", "_on_failure", "_peer", "_scope")

    def __init__(
        self, boundaries: Boundaries, scope: str, name: object, peer: str, on_failure: Callable[[str], object] | None
    ) -> None:
        self._boundaries = boundaries
        self._scope = scope
        self._name = name
        self._peer = peer
        self._on_failure = on_failure

    def call_each(self, callbacks: Iterable[Callable[..., object]], *arguments: object) -> None:
        """Call each of `callbacks` in this boundary. Unlike a `with` block, this costs nothing unless one raises."""
        for call in callbacks:
            try:
                call(*arguments)
            except Exception as error:
                if not self.__exit__(None, error, None):
                    raise

    def __enter__(self) -> None:
        return None

    def __exit__(self, _type: object, error: BaseException | None, _trace: TracebackType | None) -> bool:
        if error is None or not isinstance(error, Exception):
            return False
        errors = leaves(error)
        if any(map(_is_fail_stop, errors)):
            return False
        description = self._boundaries.record(self._scope, str(self._name), self._peer, errors[0])
        if self._on_failure is not None:
            with Boundary(self._boundaries, self._scope, self._name, self._peer, None):  # the response may fail too
                self._on_failure(description)
        return True


class _ItemBoundary(Boundary):
    """Leaves an OSError to the task, because a failing disk is no fault of the item."""

    __slots__ = ()

    def __exit__(self, _type: object, error: BaseException | None, _trace: TracebackType | None) -> bool:
        return not isinstance(error, OSError) and super().__exit__(_type, error, _trace)


class Boundaries:
    """Creates the failure boundaries of one node, and counts and logs the exceptions that they contain."""

    def __init__(self, clock: Clock, log: ExceptionLog) -> None:
        self._clock = clock
        self._log = log
        self._logged: set[tuple[str, str, str]] = set()
        self.contained = dict.fromkeys((REQUEST, CONNECTION, TASK), 0)
        """The number of contained exceptions since startup, by what they ended."""

    @property
    def count(self) -> int:
        return sum(self.contained.values())

    def request(self, name: object, peer: str = "-", respond: Callable[[str], object] | None = None) -> Boundary:
        """Return the boundary of a request. After an exception, `respond` is called with a text for the client."""
        return Boundary(self, REQUEST, name, peer, respond)

    def connection(self, peer: str, close: Callable[[str], object] | None = None) -> Boundary:
        """Return the boundary of a connection. After an exception, `close` is called with the reason."""
        return Boundary(self, CONNECTION, "connection", peer, close)

    def task(self, name: str) -> Boundary:
        """Return the boundary of one run of a non-essential task."""
        return Boundary(self, TASK, name, "-", None)

    def item(self, name: str, item: object = "-") -> Boundary:
        """Return the boundary of a task's work on one item, which the log names in place of a peer."""
        return _ItemBoundary(self, TASK, name, str(item), None)

    async def keep_running(self, name: str, task: Callable[..., Awaitable[object]], *arguments: object) -> None:
        """Run a non-essential background task until it returns, and restart it after each exception."""
        while True:
            with self.task(name):
                await task(*arguments)
                return
            await self._clock.sleep(RESTART_DELAY_S)

    def start_soon(self, nursery: trio.Nursery, task: Callable[..., Awaitable[object]], *arguments: object) -> None:
        """Start `keep_running` in `nursery`, under the name of the function `task`."""
        name = task.__qualname__
        nursery.start_soon(self.keep_running, name, task, *arguments, name=f"{task.__module__}.{name}")

    def record(self, scope: str, name: str, peer: str, error: BaseException) -> str:
        """Count the exception being handled, and return its description. Repeats are not logged again."""
        self.contained[scope] += 1
        place = _place_of(error)
        description = f"{type(error).__name__}: {str(error)[:_DESCRIPTION_CHARS_MAX]}, {place}"
        key = (name, type(error).__name__, place)
        if key not in self._logged and len(self._logged) < _TRACEBACKS_MAX:
            self._logged.add(key)
            self._log.exception(f"{scope} failed unexpectedly", name=name, peer=peer, place=place)
            _report(f"{scope} {name}: {description}")
        return description


@contextmanager
def observe_contained() -> Iterator[list[str]]:
    """Collect the descriptions of the exceptions that this process contains while the block runs.

    Only the innermost observer gets them, and they are not reported to the file that `REPORT_VARIABLE` names.
    """
    seen: list[str] = []
    _observers.append(seen.append)
    try:
        yield seen
    finally:
        _observers.pop()


def _report(line: str) -> None:
    if _observers:
        _observers[-1](line)
    elif path := os.environ.get(REPORT_VARIABLE):
        try:
            with open(path, "a", encoding="utf-8") as file:
                file.write(f"{line!a}\n")
        except OSError:
            return  # the log has the exception too


def leaves(error: BaseException) -> list[BaseException]:
    """Return the exceptions in a possibly nested exception group, in order, or else just `error`."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for member in error.exceptions for leaf in leaves(member)]
    return [error]


def _place_of(error: BaseException) -> str:
    """Return "file:line" of the place where an exception was raised."""
    trace = error.__traceback__
    if trace is None:
        return "unknown place"
    while trace.tb_next is not None:
        trace = trace.tb_next
    return f"{trace.tb_frame.f_code.co_filename.rpartition('/')[2]}:{trace.tb_lineno}"
