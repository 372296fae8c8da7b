"""Notices an exception that ends a `for` statement over a stored wrapper, such as `it = enumerate(inbox)`.

Such a statement neither drops the inbox's iterator nor calls its `__iter__` when it begins again. The next `__next__`
comes from the same instruction as after a success, so only a trace function can tell the two apart.
"""

from __future__ import annotations

import dis
import sys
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


class _Tracer(dict[tuple[FrameType, Callable[[], None]], _Body]):
    """A thread's trace function, for as long as it has a body to watch."""

    def __call__(self, frame: FrameType, event: str, argument: Any) -> None:
        if event == "call":
            return
        for (watched, on_failure), body in list(self.items()):
            if watched is frame:
                pauses = event == "return" and not body.is_raising and frame.f_code.co_code[frame.f_lasti] in _SUSPENDED
                if (pauses or event == "exception") and body.is_over and body.is_over(frame, event, argument):
                    del self[frame, on_failure]
                    continue
                if pauses:
                    continue
                is_awaited = event == "exception" and argument[0] is StopIteration and argument[2] is None
                body.is_raising = event == "exception" and not is_awaited
                body.has_raised |= body.is_raising
                if event == "return" or not body.contains(frame.f_lasti, frame.f_lineno or 0):
                    del self[frame, on_failure]
                    if body.has_raised:
                        on_failure()
        if not self:
            sys.settrace(None)


def watch_body(
    frame: FrameType,
    contains: Callable[[int, int], bool],
    on_failure: Callable[[], None],
    is_over: Callable[[FrameType, str, Any], bool] | None,
) -> bool:
    """Call `on_failure` if, after an exception, `frame` leaves the code for which `contains(offset, line)` holds.

    `is_over(frame, event, argument)` tells which suspensions and exceptions end the watch without a failure.
    Returns False if a debugger or a coverage tool is tracing the thread.
    """
    tracer = _Tracer() if sys.gettrace() is None else sys.gettrace()
    if not isinstance(tracer, _Tracer):
        return False
    tracer[frame, on_failure] = _Body(contains, is_over)
    frame.f_trace = tracer
    sys.settrace(tracer)
    return True
