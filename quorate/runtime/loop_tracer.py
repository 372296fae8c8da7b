"""Notices an exception in the code that has asked for a message.

An iterator that outlives a failure is asked again just as after a success, so only a trace function can tell the two
apart. Nothing here refers to a frame, because that would keep the frame's iterators alive.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable
from functools import lru_cache
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import CodeType, FrameType
from typing import Any

from attrs import define

from quorate.runtime.greenlets import original

GENERATOR = CO_GENERATOR | CO_ASYNC_GENERATOR
LOOP_STEPS = frozenset({"GET_ANEXT", "FOR_ITER"})
_WITHIN_STEP = frozenset(
    {"EXTENDED_ARG", "LOAD_CONST", "LOAD_COMMON_CONSTANT", "PUSH_NULL", "SEND", "YIELD_VALUE", "RESUME"}
)
_this_thread = original("_thread", "_local")()  # greenlets share their thread's trace function


def instruction(code: CodeType, at: int) -> str:
    return dis.opname[code.co_code[at]]


def is_wrapper(code: CodeType) -> bool:
    return bool(code.co_flags & GENERATOR) or code.co_name in ("__next__", "__anext__")


@lru_cache(maxsize=1024)
def is_in_handler(code: CodeType, at: int) -> bool:
    """Return whether an instruction runs while its frame handles an exception, in an `except` or `finally` clause."""
    entries = dis.Bytecode(code).exception_entries  # type: ignore[attr-defined]
    for _ in entries:  # outwards, until the clean-up of such a clause: COPY, POP_EXCEPT, RERAISE
        if (at := next((each.target for each in entries if each.start <= at < each.end), -1)) < 0:
            break
        if instruction(code, at) == "COPY" and instruction(code, at + 2) == "POP_EXCEPT":
            return True
        if instruction(code, at) == "PUSH_EXC_INFO":  # a clause that has not begun: go on from its clean-up
            at = next(each.target for each in entries if each.start <= at < each.end)
    return False


@lru_cache(maxsize=256)
def _positions(code: CodeType) -> list[tuple[int | None, ...]]:
    return list(code.co_positions())


def span(code: CodeType, at: int) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return the line and column at which the source of an instruction begins, and those at which it ends."""
    line, end_line, column, end_column = _positions(code)[at // 2]
    return (line or 0, column or 0), (end_line or 0, end_column or 0)


@lru_cache(maxsize=1024)
def loop_head(code: CodeType, at: int) -> int | None:
    """Return the head of the `for` statement that an instruction advances, if any."""
    while at > 0 and instruction(code, at) in (*_WITHIN_STEP, "CACHE"):
        at -= 2
    return at if instruction(code, at) in LOOP_STEPS else None


@lru_cache(maxsize=1024)
def _is_in_statement(code: CodeType, asked_at: int, at: int, line: int) -> bool:
    """Return whether an instruction is in the asking call or `for` statement, whose extent only its jumps reveal.

    The lines of its other instructions would not do, because a `return` contains a copy of each outer `finally` clause.
    """
    if (head := loop_head(code, asked_at)) is None:
        return span(code, asked_at)[0][0] <= line <= span(code, asked_at)[1][0]
    steps = {each.offset: each for each in dis.get_instructions(code)}
    ends = [offset for offset, each in steps.items() if "BACKWARD" in each.opname and 0 <= head - each.argval <= 2]
    last_line = max(span(code, each)[1][0] for each in (head, *ends))
    return head <= at < (steps[head].argval or 0) or span(code, head)[0][0] <= line <= last_line


@lru_cache(maxsize=1024)
def _body(code: CodeType, asked_at: int) -> range:
    """Return the offsets at which a `for` statement can begin a line only after it has got an item."""
    if (head := loop_head(code, asked_at)) is None:
        return range(0)
    steps = [each for each in dis.get_instructions(code) if each.offset >= head]
    end = steps[0].argval or next(each.offset for each in steps if each.opname == "END_ASYNC_FOR")
    return range(next((each.offset for each in steps if each.opname.startswith("STORE")), end), end)


class Watch:
    """Calls `on_failure` if an exception ends one of some frames, or leaves the statement that one is now executing.

    In each frame, it replaces the watch with the same `key`. It lasts until `close`, or until `is_over()`.
    """

    def __init__(
        self, frames: list[FrameType], key: int, on_failure: Callable[[], None], is_over: Callable[[], bool]
    ) -> None:
        self.on_failure, self.is_over = on_failure, is_over
        self.is_open, self.is_doubtful = True, False
        self._key, self._count = key, 0
        self.asking: set[int] = set()
        """The indexes of the frames that are still in their statements."""
        self.entered: set[int] = set()
        """The indexes of the frames whose `for` statements have got an item."""
        self.on_entered: Callable[[int], None] = self.entered.add
        self.on_return: dict[int, Callable[[object], object]] = {}
        """By the index of a frame, what to call with its result."""
        self.unfinished: dict[int, int] = {}
        """By index, the ids of the frames that have not ended, except for those of wrappers."""
        self.has_raised = False
        """Whether a frame has seen an exception, which it may have caught."""
        tracer = getattr(_this_thread, "tracer", None)
        if tracer is None or not tracer.is_installed():
            tracer = _this_thread.tracer = _ThreadTracer(sys.gettrace(), {})
        self._tracer: _ThreadTracer = tracer
        self._thread = _this_thread.__dict__
        self.add(frames)
        tracer.watches[self] = None
        sys.settrace(tracer)

    def add(self, frames: list[FrameType]) -> None:
        """Give the next indexes to those of `frames` that this does not watch yet."""
        for index, frame in enumerate(frames, self._count):
            if not isinstance(local := frame.f_trace, _FrameTracer):
                local = frame.f_trace = _FrameTracer(local, {})
            local.statements = {other: each for other, each in local.statements.items() if each.watch.is_open}
            if (known := local.statements.get(self._key)) is None or known.watch is not self:
                local.statements[self._key] = _Statement(self, index, frame.f_lasti)
                self.asking.add(index)
                if not is_wrapper(frame.f_code):
                    self.unfinished[index] = id(frame)
        self._count += len(frames)

    def close(self) -> bool:
        """Return whether there was a failure, or another tool may have hidden one. Any thread may call this."""
        if self.is_open:
            current = sys.gettrace() if self._thread is _this_thread.__dict__ else self._thread["tracer"]
            self.is_doubtful |= current is not self._tracer
            self.is_open = False
            self.asking.clear()
            self._tracer.watches.pop(self, None)
            self._tracer.end_if_idle()
        return self.is_doubtful


@define
class _Statement:
    watch: Watch
    index: int
    at: int
    has_raised: bool = False
    thrown_at: int | None = None
    """The `yield` that has raised. After a clean-up, the frame seems to yield None there as it ends."""

    def has_failed(self, frame: FrameType, event: str, argument: Any) -> bool:
        code, at, asking = frame.f_code, frame.f_lasti, self.watch.asking
        is_at_yield = instruction(code, at) in ("YIELD_VALUE", "RESUME")
        if event == "exception":
            is_end = issubclass(argument[0], StopIteration | StopAsyncIteration)
            if is_end and (argument[2] is None or loop_head(code, at) is not None):  # of an `await` or a wrapper
                return False
            self.has_raised = self.watch.has_raised = True
            self.thrown_at = at if is_at_yield else self.thrown_at
            (begin, end), asked = span(code, at), span(code, self.at)
            if loop_head(code, self.at) is not None:  # a one-line body or a comprehension cannot catch it
                return self.index in asking and begin[0] <= asked[0][0]
            return not is_end and begin <= asked[0] and asked[1] <= end
        if event == "return":
            if is_at_yield:
                return at == self.thrown_at and argument is None
            asking.discard(self.index)
            self.watch.unfinished.pop(self.index, None)
            if (has_returned := instruction(code, at).startswith("RETURN")) and self.index in self.watch.on_return:
                self.watch.on_return[self.index](argument)
            return not has_returned
        if self.index not in asking:
            return False
        if at in _body(code, self.at):
            self.watch.on_entered(self.index)
        if _is_in_statement(code, self.at, at, frame.f_lineno or 0):
            return False
        asking.discard(self.index)
        return self.has_raised and (sys.exception() is not None or instruction(code, at) == "PUSH_EXC_INFO")


@define(eq=False)
class _FrameTracer:
    other: Any
    """The trace function of a debugger or coverage tool, which still gets every event."""
    statements: dict[int, _Statement]
    is_running: bool = True

    def __call__(self, frame: FrameType, event: str, argument: Any) -> None:
        self.other = self.other and (self.other(frame, event, argument) or self.other)
        self.is_running = event != "return"
        if event == "exception" and argument[0] is GeneratorExit and frame.f_code.co_flags & GENERATOR:
            self.statements = {}  # its consumer's frame shows why
        statements = [each for each in self.statements.values() if each.watch.is_open]
        for each in statements:
            if each.has_failed(frame, event, argument):
                each.watch.is_doubtful = True
                each.watch.on_failure()
                each.watch.close()
        frame.f_trace = self if statements else self.other

    def for_callee(self, code: CodeType, at: int) -> _FrameTracer | None:
        """Watch a function that an asking instruction calls, because `map` hides its StopIteration."""
        if is_wrapper(code) or code.co_flags & CO_COROUTINE or code.co_name == "__del__":  # this class has one
            return None
        statements = {
            key: _Statement(each.watch, -1, 0)
            for key, each in self.statements.items()
            if each.at == at and each.index in each.watch.asking
        }
        return _FrameTracer(None, statements) if statements else None

    def __del__(self) -> None:
        for each in self.statements.values():  # another tool may have replaced this
            each.watch.is_doubtful |= self.is_running and each.watch.is_open


@define(eq=False)
class _ThreadTracer:
    other: Any
    watches: dict[Watch, None]
    calls: int = 0

    def __call__(self, frame: FrameType, event: str, argument: Any) -> Any:
        local, result = frame.f_trace, None
        if self.other is not None:
            current = sys.gettrace()
            result = self.other(frame, event, argument)
            sys.settrace(current)  # coverage.py installs itself again at each call
        if local is None and (caller := frame.f_back) and isinstance(caller.f_trace, _FrameTracer):
            local = caller.f_trace.for_callee(frame.f_code, caller.f_lasti)
        self.calls += 1
        if self.calls % 64 == 0:
            for watch in self.watches.copy():
                if watch.is_over():
                    watch.is_doubtful = True
                    watch.close()
            self.end_if_idle()
        if isinstance(local, _FrameTracer):
            local.other, result = result or local.other, local
        return result

    def is_installed(self) -> bool:
        return sys.gettrace() is self

    def end_if_idle(self) -> None:
        if not self.watches and self.is_installed():
            sys.settrace(self.other)
