"""Loops over an inbox, and decides from how a loop has ended whether its last message is acknowledged.

Python does not notify an iterator when a loop ends early, but it does drop the iterator. Its `__del__` therefore looks
at the bytecode instruction that the user's code is executing. Only a known kind of success acknowledges.
"""

from __future__ import annotations

import dis
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import lru_cache, partial
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from itertools import takewhile
from sys import _getframe
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

import trio

from quorate._consume.core import Left
from quorate.runtime.loop_tracer import tracer

if TYPE_CHECKING:
    from quorate._consume.adapter import Adapter
    from quorate._consume.core import Ticket
    from quorate._consume.message import ReceivedMessage

M = TypeVar("M", bound="ReceivedMessage")
T = TypeVar("T")

_LOOP_BEGINS = frozenset({"GET_AITER", "GET_ITER"})
_LOOP_STEPS = frozenset({"GET_ANEXT", "FOR_ITER"})
_GENERATOR = CO_GENERATOR | CO_ASYNC_GENERATOR
_YIELD_FROM = "SEND"
_WITHIN_STEP = frozenset({"EXTENDED_ARG", "LOAD_CONST", "LOAD_COMMON_CONSTANT", "PUSH_NULL", "SEND"})
_LOOP_IS_LEFT = frozenset({"POP_TOP", "POP_ITER"})
_PASS_ON = frozenset({"iter", "next", "__iter__", "__next__", "islice", "enumerate", "list", "tuple", "extend"})
"""Functions that return every message that they take, and run no user code."""


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise RuntimeError("a handler waited for an event loop")


def _instruction(code: CodeType, at: int) -> str:
    return dis.opname[code.co_code[at]]


def is_loop() -> bool:
    """Return whether a `for` statement has called the `__iter__` or `__aiter__` that calls this."""
    caller = _getframe(2)
    return _instruction(caller.f_code, caller.f_lasti) in _LOOP_BEGINS


@lru_cache(maxsize=256)
def _is_in_loop(code: CodeType, asked_at: int, at: int, line: int) -> bool:
    """Return whether an instruction is in a `for` statement, which only the jumps out of it and back to it reveal.

    The lines of its other instructions would not do, because a `return` contains a copy of each outer `finally` clause.
    """
    steps = list(dis.get_instructions(code))
    head = next(each for each in steps if each.offset == asked_at)
    ends = [each for each in steps if "BACKWARD" in each.opname and 0 <= asked_at - each.argval <= 2]
    last_line = max(_span(each)[1][0] for each in (head, *ends))
    return asked_at <= at < (head.argval or 0) or _span(head)[0][0] <= line <= last_line


def _has_left_loop(frame: FrameType | None, code: CodeType, asked_at: int) -> bool:
    """Return whether an instruction is a `for` statement, and no longer on the stack that ends in `frame`."""
    if _instruction(code, asked_at) not in _LOOP_STEPS:
        return False
    while frame is not None and not (
        frame.f_code is code and _is_in_loop(code, asked_at, frame.f_lasti, frame.f_lineno)
    ):
        frame = frame.f_back
    return frame is None


@lru_cache(maxsize=256)
def _begins_unseen(code: CodeType, asked_at: int, begun: tuple[CodeType, int]) -> bool:
    """Return whether an instruction is a `for` statement that does not contain `begun`, which has called `__iter__`."""
    if _instruction(code, asked_at) != "FOR_ITER":
        return False
    head, call = (
        _span([each for each in dis.get_instructions(where) if each.offset <= at][-1])
        for where, at in ((code, asked_at), begun)
    )
    is_inside = code.co_filename == begun[0].co_filename and head[0] <= call[1] <= head[1]
    return not is_inside or begun == (code, asked_at)  # `chain` calls `__iter__` only in its first step


@lru_cache(maxsize=256)
def _loop_head(code: CodeType, at: int) -> int | None:
    """Return the head of the `for` statement that an instruction advances, if any."""
    steps = [each for each in dis.get_instructions(code) if each.offset <= at and each.opname not in _WITHIN_STEP]
    return steps[-1].offset if steps[-1].opname in _LOOP_STEPS else None


def _is_wrapper(code: CodeType) -> bool:
    return bool(code.co_flags & _GENERATOR) or code.co_name in ("__next__", "__anext__")


def _asking_loops(frame: FrameType | None) -> list[tuple[FrameType, int]]:
    """Return the frame and head of each `for` statement that is asking, up to the first one outside a wrapper."""
    found = []
    while frame is not None:
        if (head := _loop_head(frame.f_code, frame.f_lasti)) is not None:
            found.append((frame, head))
            if not _is_wrapper(frame.f_code):
                break
        frame = frame.f_back
    return found


def _has_passed_on(head: int, frame: FrameType, event: str, argument: Any) -> bool:
    """Return whether a trace event shows that a loop's wrapper has run out, or that its body yields to an outer one."""
    if event == "exception":
        end = StopIteration if _instruction(frame.f_code, head) == "FOR_ITER" else StopAsyncIteration
        return argument[0] is end and _loop_head(frame.f_code, frame.f_lasti) == head
    return bool(frame.f_code.co_flags & CO_GENERATOR) or type(argument).__name__ == "async_generator_wrapped_value"


@lru_cache(maxsize=256)
def _may_be_closing(code: CodeType, line: int) -> bool:
    """Return whether a line leaves an `except` clause of a generator, which may have caught GeneratorExit."""
    steps = dis.get_instructions(code) if code.co_flags & _GENERATOR else ()
    return any(each.opname == "POP_EXCEPT" and _span(each)[0][0] == line for each in steps)


def how_left() -> Left:
    """Return how a plain `for` statement has dropped the iterator whose `__del__` calls this."""
    with suppress(RuntimeError):  # not in a trio task
        if trio.current_effective_deadline() == -math.inf:
            return "cancelled"
    caller = _getframe(1).f_back
    return "done" if caller and _instruction(caller.f_code, caller.f_lasti) in _LOOP_IS_LEFT else "failed"


@lru_cache(maxsize=256)
def _is_only_taken(code: CodeType, created_at: int, asked_at: int, line: int) -> bool:
    """Return whether an expression that begins in `line` only takes messages, as `next(iter(inbox))` does."""
    *steps, asking = (each for each in dis.get_instructions(code) if each.offset <= asked_at)
    begin, end = _span(asking)
    inside = [each for each in steps if begin <= _span(each)[1] <= end]
    names = {each.argval for each in inside if each.opcode in dis.hasname}
    calls = sum(each.opname.startswith("CALL") for each in inside)
    return begin[0] == line and calls < len(names & _PASS_ON) and inside[0].offset <= created_at


@lru_cache(maxsize=256)
def _targets(code: CodeType, asked_at: int) -> list[str]:
    """Return the names of the variables that a `for` statement assigns."""
    body = (each for each in dis.get_instructions(code) if each.offset > asked_at)
    stores = takewhile(lambda each: each.opname.startswith(("STORE", "UNPACK", "EXTENDED")), body)
    return [name for each in stores for name in each.argrepr.split(", ")[: each.opname.count("STORE")]]


def _span(step: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return the line and column at which the source of an instruction begins, and those at which it ends."""
    line, end_line, column, end_column = (each or 0 for each in step.positions or dis.Positions())
    return (line, column), (end_line, end_column)


class Loop(Generic[M]):
    """The state of an iterator. A pending step refers only to this, so that it does not keep the iterator alive."""

    def __init__(self, adapter: Adapter[M], asked: tuple[CodeType, int]) -> None:
        self.adapter = adapter
        self.asked = asked
        """The instruction that has asked last."""
        self._ticket: Ticket | None = None
        self.message: M | None = None
        self.is_dropped = self.is_traced = self.may_have_failed = False
        self.task = adapter.current_task()
        """The task or thread that has asked last. The message belongs to it."""
        self._token: object = None
        self._cancellations = 0
        """The task's count when it got the message."""

    async def step(self) -> M:
        """Finish the previous message, and wait for the next one. Cancel-safe."""
        adapter, done, ticket = self.adapter, self._ticket, None
        if (subscription := adapter.subscription).is_ordered:
            if self._token is None:
                self._token = token = object()
                subscription.loops[token] = self
            if subscription.kept or len(subscription.loops) > 1:
                adapter.leave_loops(task=self.task, only_bodies=True)
            elif done is not None:
                adapter.end_call(done)
        try:
            for each in adapter.begin_loop(self.task) if done is None else (done,):
                if not adapter.succeed(each, continues=True):
                    await adapter.send_back(each, each.level or 0)
            if (ticket := adapter.claim_buffered() or await adapter.next(None, adapter.claim)) is None:
                raise StopAsyncIteration
        finally:
            if ticket is None:
                self.leave()
        self._ticket, ticket.is_in_call = ticket, self._token is not None
        self._cancellations = adapter.cancellations(self.task)
        message = self.message = adapter.deliver(ticket)
        if self.is_dropped:  # as by `anext(aiter(inbox))`
            self.end("cancelled" if adapter.has_ended(self.task) else "done")
            self.leave()
        return message

    def doubt(self) -> None:
        self.may_have_failed = True

    def doubt_job(self) -> None:
        """Like `doubt`, but the tracer keeps its watch apart from that of a loop in the same frame."""
        self.doubt()

    def end_body(self) -> None:
        if (ticket := self._ticket) is not None and ticket.is_in_call:
            self.adapter.end_call(ticket)

    def leave(self) -> None:
        """Keep neither a lane nor the subscription's queues until the next step."""
        self.end_body()
        token, self._token = self._token, None
        if token is not None:
            self.adapter.post(self.adapter.subscription.loop_ended, token)

    def end(self, how: Left, *, is_kept: bool = False) -> None:
        """`is_kept` means that the task may go on using its message, unless it has since asked for another."""
        is_kept = is_kept and self._ticket is not None and self._ticket.is_in_call
        self.end_body()
        ticket, self._ticket = self._ticket, None
        if ticket is not None:
            if self.adapter.cancellations(self.adapter.current_task()) > self._cancellations:
                # In a task that has outlived a cancellation, the cause may well be a failed `TaskGroup`.
                how = "unknown" if self._cancellations else "cancelled"
            if is_kept and how != "done":
                self.adapter.keep(self.task, ticket, how)
            else:
                self.adapter.end_loop(self.task, ticket, how)


class InboxIterator(Generic[M]):
    """The iterator of one loop. Create it directly in `__iter__` or `__aiter__`, because it inspects the stack."""

    _STEP = "FOR_ITER"

    def __init__(self, adapter: Adapter[M]) -> None:
        caller = _getframe(2)
        self._adapter, self._created = adapter, (caller.f_code, caller.f_lasti)
        self._loops: dict[object, Loop[M]] = {None: Loop(adapter, self._created)}
        """By the task or thread whose `for` statement asks. Any of them may continue the one under None."""
        self._task = adapter.current_task()
        self._plain: Loop[M] | None = None
        """The loop, if a `for` statement of one task has the only reference to this. Its steps need no checks."""
        self._begun = self._created
        """The instruction that has called `__iter__` last."""

    def _step(self, caller: FrameType) -> Coroutine[Any, Any, M]:
        """Begin a step. If the last `for` statement was left unseen, as behind a wrapper, it may have failed."""
        asked, statements = (caller.f_code, caller.f_lasti), _asking_loops(caller)
        if (task := self._adapter.current_task()) is not self._task:
            function = self._adapter.function_of(task)
            # A task that runs nothing but one step, as for `wait_for` or `to_thread`, acts for the one before it.
            is_user = any(each and not _is_wrapper(each.f_code) for each in (function, *dict(statements)))
            task = self._task = task if is_user else self._task
        loop = self._loops.get(task) or self._join(task, statements)
        if len(self._loops) > 1:
            self._end_orphans()
        before, loop.asked, loop.task = loop.asked, asked, task
        tracer.check()
        if loop.may_have_failed or (before != asked and _has_left_loop(caller, *before)):
            loop.may_have_failed = False
            loop.end("unknown")
        if before != asked or loop.message is None:
            loop.is_traced = _begins_unseen(*asked, self._begun)
            if _instruction(*self._created) in _LOOP_BEGINS and not asked[0].co_flags & _GENERATOR:
                self._plain = loop
        if loop.is_traced:
            self._watch(loop, caller, caller.f_lasti)
        for frame, head in statements:
            if frame is not caller:
                self._watch(loop, frame, head, partial(_has_passed_on, head))
        if (loop.is_traced or any(frame is not caller for frame, _ in statements)) and (job := self._adapter.job()):
            tracer.watch(job, lambda _at, _line: True, loop.doubt_job, None)  # it may fail after leaving the loop
        return loop.step()

    def _watch(self, loop: Loop[M], frame: FrameType, head: int, is_over: Callable[..., bool] | None = None) -> None:
        tracer.watch(frame, partial(_is_in_loop, frame.f_code, head), loop.doubt, is_over)

    def _join(self, task: object, statements: list[tuple[FrameType, int]]) -> Loop[M]:
        """Keep other tasks from finishing the message of a `for` statement, unless they can resume that statement."""
        is_own = any(not _is_wrapper(f.f_code) and _instruction(f.f_code, at) == self._STEP for f, at in statements)
        # A task that has returned from a watched loop passes it on, as one of `wait_for` must.
        watched = (key for key, each in self._loops.copy().items() if key and _is_wrapper(each.asked[0]))
        free = next(filter(self._adapter.has_succeeded, watched), None) if None not in self._loops else None
        loop = self._loops.pop(free, None) if is_own or free else self._loops.get(None)
        loop = loop or Loop(self._adapter, self._created)
        return self._loops.setdefault(task if is_own else None, loop)

    def _end_orphans(self) -> None:
        for task in self._loops.copy():
            if task is not None and self._adapter.has_ended(task) and (loop := self._loops.pop(task, None)):
                loop.end("unknown")
                loop.leave()

    def _own_loop(self) -> Loop[M] | None:
        return self._loops.get(self._adapter.current_task()) or self._loops.get(None)

    def _resumed(self, how: Left) -> Self:
        """Treat a second loop over this iterator as a sign that the first one may have failed."""
        if (loop := self._own_loop()) is not None and _instruction(*loop.asked) in (*_LOOP_STEPS, _YIELD_FROM):
            loop.end(how)
        return self

    def __del__(self) -> None:
        tracer.check()
        for loop in self._loops.values():
            loop.is_dropped = True
            if len(self._loops) > 1:
                loop.end("unknown", is_kept=not loop.may_have_failed)
            elif loop.message is not None:
                how, caller = how_left(), _getframe().f_back
                is_kept = caller is not None and _instruction(caller.f_code, caller.f_lasti) in _LOOP_IS_LEFT
                how = how if how == "cancelled" or caller is None else self._judge(loop, caller, how)
                how = "unknown" if how == "done" and loop.may_have_failed else how
                is_unseen = how == "unknown" or bool(loop.asked[0].co_flags & _GENERATOR)  # trio cancels a dropped one
                loop.end(how, is_kept=not loop.may_have_failed if is_unseen else is_kept)
            loop.leave()

    def _judge(self, loop: Loop[M], caller: FrameType, how: Left) -> Left:
        """Correct the verdict `how` for a loop that may not be a plain one."""
        (code, asked_at), at = loop.asked, caller.f_lasti
        if caller.f_code is not code or (how == "done" and _may_be_closing(code, caller.f_lineno)):
            is_done = False
        elif _instruction(code, asked_at) not in _LOOP_STEPS:
            is_done = self._created[0] is code and _is_only_taken(code, self._created[1], asked_at, caller.f_lineno)
        elif _instruction(*self._created) not in _LOOP_BEGINS and (
            at == asked_at or (how == "done" and _instruction(code, at - 2) == "END_FOR")
        ):
            # A wrapper has ended the loop. Unlike `islice`, `map` and `zip` may not have passed the message on.
            is_done = any(caller.f_locals.get(name) is loop.message for name in _targets(code, asked_at))
        else:
            return how
        return "done" if is_done else "unknown"


class AsyncIterator(InboxIterator[M]):
    _STEP = "GET_ANEXT"

    def __aiter__(self) -> Self:
        return self._resumed("failed" if is_loop() else "unknown")

    def __anext__(self) -> Coroutine[Any, Any, M]:
        return self._plain.step() if self._plain else self._step(_getframe(1))


class BlockingIterator(InboxIterator[M]):
    def __iter__(self) -> Self:
        caller = _getframe(1)
        self._begun = caller.f_code, caller.f_lasti
        return self._resumed("failed" if is_loop() else "unknown")

    def __next__(self) -> M:
        try:
            return run_blocking(self._plain.step() if self._plain else self._step(_getframe(1)))
        except StopAsyncIteration:
            raise StopIteration from None
        except BaseException:  # as from a signal handler, when this thread has already taken a ticket
            if (loop := self._own_loop()) is not None:
                loop.doubt()
            self._adapter.post(self._adapter.subscription.void)
            raise
