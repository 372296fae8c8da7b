"""Loops over an inbox, and decides from how a loop has ended whether its last message is acknowledged.

Python does not notify an iterator when a loop ends early, but it does drop the iterator. Its `__del__` therefore looks
at the bytecode instruction that the user's code is executing. Only a known kind of success acknowledges.
"""

from __future__ import annotations

import dis
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import lru_cache
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from itertools import takewhile
from sys import _getframe
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

import trio

from quorate._consume.core import Left

if TYPE_CHECKING:
    from quorate._consume.adapter import Adapter
    from quorate._consume.core import Ticket
    from quorate._consume.message import ReceivedMessage

M = TypeVar("M", bound="ReceivedMessage")
T = TypeVar("T")

_LOOP_BEGINS = frozenset({"GET_AITER", "GET_ITER"})
_LOOP_STEPS = frozenset({"GET_ANEXT", "FOR_ITER"})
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


def _ends_by_itself(code: CodeType, created_at: int) -> bool:
    """Return whether an iterator belongs to a plain `for` statement. A generator or a wrapper may never be resumed."""
    return (
        not code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR)
        and _instruction(code, created_at) in _LOOP_BEGINS
        and _instruction(code, created_at + 2) in {*_LOOP_STEPS, "EXTENDED_ARG"}
    )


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


class _Loop(Generic[M]):
    """The state of an iterator. A pending step refers only to this, so that it does not keep the iterator alive."""

    def __init__(self, adapter: Adapter[M]) -> None:
        self._adapter = adapter
        self._owner = adapter.current_task()
        self._ticket: Ticket | None = None
        self.message: M | None = None
        self.is_dropped = False

    async def step(self) -> M:
        """Finish the previous message, and wait for the next one. Cancel-safe."""
        adapter, done = self._adapter, self._ticket
        for each in adapter.begin_loop(self._owner) if done is None else (done,):
            if not adapter.succeed(each, continues=True):
                await adapter.send_back(each, each.level or 0)
        if (ticket := adapter.claim_buffered() or await adapter.next(None, adapter.claim)) is None:
            raise StopAsyncIteration
        self._ticket = ticket
        message = self.message = adapter.deliver(ticket)
        if self.is_dropped:  # as by `anext(aiter(inbox))`
            self.end("done")
        return message

    def end(self, how: Left) -> None:
        ticket, self._ticket = self._ticket, None
        if ticket is not None:
            self._adapter.end_loop(self._owner, ticket, how)


class InboxIterator(Generic[M]):
    """The iterator of one loop. Create it directly in `__iter__` or `__aiter__`, because it inspects the stack."""

    _release: Callable[[], None] | None = None

    def __init__(self, adapter: Adapter[M]) -> None:
        self._adapter, self._loop = adapter, _Loop(adapter)
        caller = _getframe(2)
        self._created = self._asked = caller.f_code, caller.f_lasti
        if _ends_by_itself(*self._created):
            self._release = adapter.delay_exit()

    def _resumed(self, how: Left) -> Self:
        """Treat a second loop over this iterator as a sign that the first one may have failed."""
        if _instruction(*self._asked) in _LOOP_STEPS:
            self._loop.end(how)
        return self

    def __del__(self) -> None:
        self._loop.is_dropped = True
        if self._loop.message is not None:
            how, caller = how_left(), _getframe().f_back
            self._loop.end(how if how == "cancelled" or caller is None else self._judge(caller, how))
        if self._release is not None:
            self._release()

    def _judge(self, caller: FrameType, how: Left) -> Left:
        """Correct the verdict `how` for a loop that may not be a plain one."""
        (code, asked_at), at = self._asked, caller.f_lasti
        if caller.f_code is not code:
            is_done = False
        elif _instruction(code, asked_at) not in _LOOP_STEPS:
            is_done = self._created[0] is code and _is_only_taken(code, self._created[1], asked_at, caller.f_lineno)
        elif _instruction(*self._created) not in _LOOP_BEGINS and (
            at == asked_at or (how == "done" and _instruction(code, at - 2) == "END_FOR")
        ):
            # A wrapper has ended the loop. Unlike `islice`, `map` and `zip` may not have passed the message on.
            is_done = any(caller.f_locals.get(name) is self._loop.message for name in _targets(code, asked_at))
        else:
            return how
        return "done" if is_done else "unknown"


class AsyncIterator(InboxIterator[M]):
    def __aiter__(self) -> Self:
        return self._resumed("failed" if is_loop() else "unknown")

    def __anext__(self) -> Coroutine[Any, Any, M]:
        caller = _getframe(1)
        self._asked = caller.f_code, caller.f_lasti
        return self._loop.step()


class BlockingIterator(InboxIterator[M]):
    def __iter__(self) -> Self:
        return self._resumed("failed" if is_loop() else "unknown")

    def __next__(self) -> M:
        caller = _getframe(1)
        self._asked = caller.f_code, caller.f_lasti
        try:
            return run_blocking(self._loop.step())
        except StopAsyncIteration:
            raise StopIteration from None
        except KeyboardInterrupt:  # this thread may have taken a ticket from the buffer
            self._adapter.post(self._adapter.subscription.void)
            raise
