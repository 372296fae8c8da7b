"""Notices an exception that ends a `for` statement over a stored wrapper, such as `it = enumerate(inbox)`.

Such a statement neither drops the inbox's iterator nor calls its `__iter__` when it begins again. The next `__next__`
comes from the same instruction as after a success, so only a trace function can tell the two apart.
"""

from __future__ import annotations

import dis
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from attrs import define

_SUSPENDED = dis.opmap["YIELD_VALUE"], dis.opmap["RESUME"]


@define
class _Body:
    contains: Callable[[int, int], bool]
    is_over: Callable[[FrameType, str, Any], bool] | None
    has_raised: bool = False
    is_raising: bool = False

    def has_ended(self, frame: FrameType, event: str, argument: Any) -> bool:
        """Take note of a trace event, and return whether it ends the watch. `has_raised` then means a failure."""
        pauses = event == "return" and not self.is_raising and frame.f_code.co_code[frame.f_lasti] in _SUSPENDED
        if (pauses or event == "exception") and self.is_over and self.is_over(frame, event, argument):
            self.has_raised = False
            return True
        if pauses:
            return False
        is_awaited = event == "exception" and argument[0] is StopIteration and argument[2] is None
        self.is_raising = event == "exception" and not is_awaited
        self.has_raised |= self.is_raising
        return event == "return" or not self.contains(frame.f_lasti, frame.f_lineno or 0)


class _Tracer(threading.local):
    """A thread's trace function while it has a body to watch. It passes events on to a debugger or coverage tool."""

    def __init__(self) -> None:
        self._bodies: dict[FrameType, dict[Callable[[], None], _Body]] = {}
        self._replaced: dict[FrameType | None, Any] = {}
        """The other tool's trace function for each watched frame, and under None for the thread."""

    def watch(
        self,
        frame: FrameType,
        contains: Callable[[int, int], bool],
        on_failure: Callable[[], None],
        is_over: Callable[[FrameType, str, Any], bool] | None,
    ) -> None:
        """Call `on_failure` if, after an exception, `frame` leaves the code for which `contains(offset, line)` holds.

        `is_over(frame, event, argument)` tells which suspensions and exceptions end the watch without a failure.
        """
        self._bodies.setdefault(frame, {})[on_failure] = _Body(contains, is_over)
        self._install(frame)

    def check(self) -> None:
        """Fail the bodies whose events may have been missed, because another tool has replaced this function."""
        for frame in list(self._bodies):
            if sys.gettrace() is not self or frame.f_trace is not self:
                for on_failure in self._bodies.get(frame, ()):
                    on_failure()
                self._uninstall(frame)

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        result = None
        if other := self._replaced.get(None if event == "call" else frame):
            result = other(frame, event, argument)
            if self._bodies:
                self._install(frame)  # coverage.py installs itself again at each call
        if (bodies := self._bodies.get(frame)) is None:
            return result
        self._replaced[frame] = result or self._replaced.get(frame)
        for on_failure, body in () if event == "call" else list(bodies.items()):
            if body.has_ended(frame, event, argument) and bodies.pop(on_failure).has_raised:
                on_failure()
        if not bodies:
            self._uninstall(frame)
        return None

    def _install(self, frame: FrameType) -> None:
        if frame in self._bodies and frame.f_trace is not self:
            self._replaced[frame], frame.f_trace = frame.f_trace, self
        if sys.gettrace() is not self:
            self._replaced[None] = sys.gettrace()
            sys.settrace(self)

    def _uninstall(self, frame: FrameType) -> None:
        self._bodies.pop(frame, None)
        other = self._replaced.pop(frame, None)
        if frame.f_trace is self:
            frame.f_trace = other
        if not self._bodies:
            other = self._replaced.pop(None, None)
            if sys.gettrace() is self:
                sys.settrace(other)


tracer = _Tracer()
