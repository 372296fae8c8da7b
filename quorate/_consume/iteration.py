"""Loops over an inbox, and decides from how a loop has ended whether its last message is acknowledged.

Python does not notify an iterator when a loop ends early, but it does drop the iterator. Its `__del__` therefore looks
at the bytecode instruction that the user's code is executing. Only a known kind of success acknowledges.

That is enough only for a plain `for` statement, which has the only reference. All other askers are under a `Watch`.
"""

from __future__ import annotations

import dis
import math
from collections.abc import Coroutine
from contextlib import suppress
from functools import lru_cache, partial
from inspect import CO_GENERATOR
from itertools import pairwise, takewhile
from sys import _getframe
from types import CodeType, FrameType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

import trio

from quorate._consume.core import Left
from quorate.runtime.loop_tracer import GENERATOR, LOOP_STEPS, Watch, instruction, is_wrapper, loop_head, span

if TYPE_CHECKING:
    from quorate._consume.adapter import Adapter
    from quorate._consume.core import Ticket
    from quorate._consume.message import ReceivedMessage

M = TypeVar("M", bound="ReceivedMessage")
T = TypeVar("T")

_LOOP_BEGINS = frozenset({"GET_AITER", "GET_ITER"})
_BUILT_IN = frozenset({"iter", "aiter", "enumerate", "zip", "map", "filter", "islice", "range"})
_GLOBALS = frozenset({"LOAD_GLOBAL", "LOAD_NAME"})
_LOOP_IS_LEFT = frozenset({"POP_TOP", "POP_ITER"})
_UNPACKS = frozenset({"UNPACK_SEQUENCE", "UNPACK_EX", "LIST_EXTEND", "SET_UPDATE", "CALL_FUNCTION_EX", "BINARY_OP"})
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


def is_loop() -> bool:
    """Return whether a `for` statement has called the `__iter__` that calls this. Released as `quorate.loops`."""
    caller = _getframe(2)
    return instruction(caller.f_code, caller.f_lasti) in _LOOP_BEGINS


def _operands(code: CodeType, at: int) -> list[dis.Instruction]:
    """Return the instructions that compute the arguments of a call, or the iterator of a `for` statement."""
    begin, end = span(code, at)
    *steps, _ = (each for each in dis.get_instructions(code) if each.offset <= at)
    return [each for each in steps if begin <= span(code, each.offset)[1] <= end]


@lru_cache(maxsize=256)
def _is_plain(created: tuple[CodeType, int], code: CodeType, asked_at: int) -> bool:
    """Return whether a `for` statement has created its iterator, and passed it only to built-in wrappers."""
    if code.co_flags & GENERATOR or instruction(code, asked_at) not in LOOP_STEPS:
        return False
    if instruction(*created) in _LOOP_BEGINS:
        return True
    head = [each for each in _operands(code, asked_at) if span(code, each.offset)[0] >= span(code, asked_at)[0]]
    uses = sum(each.opname.startswith(("CALL", "STORE")) for each in head)
    known = sum(each.argval in _BUILT_IN for each in head if each.opname in _GLOBALS or each.argval == "islice")
    return created[0] is code and 0 < uses <= known and head[0].offset <= created[1] < asked_at


@lru_cache(maxsize=256)
def _names(code: CodeType, at: int) -> set[str]:
    """Return the global names and the attributes in a call, or in the head of a `for` statement."""
    return {each.argval for each in _operands(code, at) if each.opcode in dis.hasname}


@lru_cache(maxsize=256)
def _is_one_step(created: tuple[CodeType, int], code: CodeType, at: int) -> bool:
    """Return whether a call is like `next(it)`. A default hides that a wrapper like `zip` has dropped the message."""
    has_default = "next" in _names(code, at) and code.co_code[at + 1] != 1
    if has_default and not (created[0] is code and _is_unwrapped(code, created[1], at)):
        return False
    has_wrappers = any(each.opname.startswith("CALL") for each in _operands(code, at))
    is_next = not _names(code, at).isdisjoint({"next", "anext", "__next__", "__anext__"})
    return is_next and not has_wrappers and loop_head(code, at) is None


def _is_unwrapped(code: CodeType, created_at: int, at: int) -> bool:
    """Return whether a call's first argument is a variable that is assigned once, as in `it = iter(inbox)`."""
    name = next((each.argrepr.split(", ")[0] for each in _operands(code, at) if "FAST" in each.opname), None)
    steps = list(dis.get_instructions(code))
    stores = [
        before.offset
        for before, each in pairwise(steps)
        if name in each.argrepr.split(", ")[: each.opname.count("STORE")]
    ]
    call = next(each.offset for each in steps if each.offset >= created_at and each.opname != "PRECALL")
    return stores == [call] and not _names(code, created_at).isdisjoint(_PASS_ON)


def _is_delegating(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & CO_GENERATOR) and instruction(frame.f_code, frame.f_lasti) == "SEND"


def _is_looping(frame: FrameType) -> bool:
    return loop_head(frame.f_code, frame.f_lasti) is not None


@lru_cache(maxsize=256)
def _may_be_closing(code: CodeType, line: int) -> bool:
    """Return whether a line leaves an `except` clause of a generator, which may have caught GeneratorExit."""
    steps = dis.get_instructions(code) if code.co_flags & GENERATOR else ()
    return any(each.opname == "POP_EXCEPT" and span(code, each.offset)[0][0] == line for each in steps)


def _is_cancelled() -> bool:
    with suppress(RuntimeError):  # not in a trio task
        return trio.current_effective_deadline() == -math.inf
    return False


def how_left() -> Left:
    """Return how a plain `for` statement has dropped the iterator whose `__del__` calls this."""
    if _is_cancelled():
        return "cancelled"
    caller = _getframe(1).f_back
    return "done" if caller and instruction(caller.f_code, caller.f_lasti) in _LOOP_IS_LEFT else "failed"


@lru_cache(maxsize=256)
def _is_only_taken(code: CodeType, created_at: int, asked_at: int, line: int) -> bool:
    """Return whether an expression that begins in `line` only takes messages, as `next(iter(inbox))` does."""
    begin = span(code, asked_at)[0]
    if instruction(code, asked_at) in _UNPACKS:  # it passes everything on, so its operand decides
        asked_at = next(at for at in range(asked_at - 2, -1, -2) if instruction(code, at) not in ("CACHE", "PUSH_NULL"))
    inside, names = _operands(code, asked_at), _names(code, asked_at)
    calls = sum(each.opname.startswith("CALL") for each in inside)
    return begin[0] == line and calls < len(names & _PASS_ON) and inside[0].offset <= created_at


@lru_cache(maxsize=256)
def _targets(code: CodeType, asked_at: int) -> list[str]:
    """Return the names of the variables that a `for` statement assigns."""
    body = (each for each in dis.get_instructions(code) if each.offset > asked_at)
    stores = takewhile(lambda each: each.opname.startswith(("STORE", "UNPACK", "EXTENDED")), body)
    return [name for each in stores for name in each.argrepr.split(", ")[: each.opname.count("STORE")]]


class Loop(Generic[M]):
    """The state of an iterator. A pending step refers only to this, so that it does not keep the iterator alive."""

    def __init__(self, adapter: Adapter[M], created: tuple[CodeType, int], asked: tuple[CodeType, int]) -> None:
        self.adapter, self._created = adapter, created
        self.asked = asked
        """The instruction that has asked last."""
        self._ticket: Ticket | None = None
        self.message: M | None = None
        self.is_dropped = False
        self.is_owned = False
        """Whether `task` has asked with a `for` statement that no other task can resume."""
        self.watch: Watch | None = None
        self.call: int | None = None
        """The index of the watched frame whose call has asked. That call may be handling the message, as with `map`."""
        self._receiver: int | None = None
        """The index of the watched frame that gets the message, unless a wrapper or a task may keep it back."""
        self.task = adapter.current_task()
        """The task or thread that has asked last. The message belongs to it."""
        self._token: object = None
        self._cancellations = 0
        """The task's count when it got the message."""

    async def step(self) -> M:
        """Finish the previous message, and wait for the next one. Cancel-safe."""
        adapter, done, ticket, watch = self.adapter, self._ticket, None, self.watch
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
                if watch is not None:
                    watch.close()
        self._ticket, ticket.is_in_call = ticket, self._token is not None
        self._cancellations = adapter.cancellations(self.task)
        message = self.message = adapter.deliver(ticket)
        if watch is not None and adapter.caller_of(adapter.current_task()) is not self.task:
            self._receiver = None
        if self.is_dropped:  # as by `anext(aiter(inbox))`
            self.end("cancelled" if adapter.has_ended(self.task) else "done")
            self.leave()
        return message

    def watch_step(self, frames: list[FrameType], key: int) -> None:
        """Watch the code that asks for the next message, and give up the last one unless its watch saw no failure."""
        last = self._ticket
        watch = Watch(frames, key, self.fail, lambda: self._is_settled(None if self._ticket is last else self._ticket))
        if self.end_watch():
            self.end("unknown")
        self.watch = watch
        first = sum(1 for _ in takewhile(_is_delegating, frames))
        is_wrapped = any(is_wrapper(each.f_code) for each in frames[first:])
        self._receiver = None if is_wrapped or any(map(_is_looping, frames[first + 1 :])) else first

    def is_received(self) -> bool:
        """Return whether the running task has surely got the message, and has seen no exception since."""
        adapter, watch = self.adapter, self.watch
        if watch is None or watch.has_raised or self._receiver is None:
            return False
        is_passed_on = self._receiver in watch.entered or _is_one_step(self._created, *self.asked)
        return is_passed_on and adapter.caller_of(adapter.current_task()) is self.task

    def end_watch(self) -> bool:
        """Return whether the code that has the message may have failed."""
        return self.watch is not None and self.watch.close()

    def _is_settled(self, ticket: Ticket | None) -> bool:
        is_finished = ticket is not None and ticket.is_decided and not ticket.is_in_call
        return is_finished or self.adapter.subscription.is_leaving

    def fail(self) -> None:
        self.end("cancelled" if _is_cancelled() else "unknown")
        self.leave()

    def may_pass_to(self, task: object) -> bool:
        """Return whether a step for `task` may finish the message that another task or thread has asked for."""
        if self.watch is not None and self.call in self.watch.asking:
            return False
        has_returned = is_wrapper(self.asked[0]) and self.adapter.has_succeeded(self.task)
        return self.task is task or not self.is_owned or has_returned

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
        self.end_watch()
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
            if self.is_received():  # a delegating generator may be closing
                ticket.left_in = [each for each in ticket.left_in if not is_wrapper(each.f_code)]
            if how == "done" and any(map(_is_looping, frames := self.adapter.stack_of(self.task))):
                self._watch_outer_loops(ticket, frames)

    def _watch_outer_loops(self, ticket: Ticket, frames: list[FrameType]) -> None:
        """Follow a message that is on its way to an outer `for` statement."""
        loops = [index for index, each in enumerate(frames) if _is_looping(each)]
        if loops == [0] and frames[0].f_code is self.asked[0]:  # its own, which has run out
            return
        wrappers = {id(each) for each in frames[: loops[-1]] if is_wrapper(each.f_code)}

        def entered(index: int) -> None:
            if index == loops[-1]:  # the generators have passed it on, and need never return
                ticket.left_in = [each for each in ticket.left_in if id(each) not in wrappers]

        abandon = partial(self.adapter.abandon, ticket, "unknown")
        Watch(frames, id(ticket), abandon, partial(self._is_settled, ticket)).on_entered = entered


class InboxIterator(Generic[M]):
    """The iterator of one loop. Create it directly in `__iter__` or `__aiter__`, because it inspects the stack."""

    def __init__(self, adapter: Adapter[M]) -> None:
        caller = _getframe(2)
        self._adapter, self._created = adapter, (caller.f_code, caller.f_lasti)
        self._loops: dict[object, Loop[M]] = {}
        """By the task or thread that has asked last."""
        self._task = adapter.current_task()
        self._plain: Loop[M] | None = None
        """The loop, if a `for` statement of one task has the only reference to this. Its steps need no checks."""

    def _step(self, caller: FrameType) -> Coroutine[Any, Any, M]:
        adapter, asked = self._adapter, (caller.f_code, caller.f_lasti)
        task = adapter.current_task()
        asker = adapter.caller_of(task)
        if not self._loops and _is_plain(self._created, *asked):
            self._plain = self._loops[asker] = Loop(adapter, self._created, asked)
            return self._plain.step()
        frames = adapter.stack_of(task)
        users = [each for each in frames if not is_wrapper(each.f_code)]
        # A task that runs nothing but one step, as for `wait_for` or `to_thread`, acts for the one before it.
        function, is_loop = adapter.function_of(asker), any(map(_is_looping, users))
        task = self._task = asker if is_loop or function in users else self._task
        loop = self._loops.pop(asker, None) or self._take_over(task) or Loop(adapter, self._created, asked)
        loop.watch_step(frames, id(self))
        loop.call = frames.index(users[0]) if users and not is_loop else None
        loop.asked, loop.task, loop.is_owned = asked, task, is_loop or (loop.is_owned and loop.task is task)
        for key, each in self._loops.copy().items():
            if adapter.has_ended(each.task) and adapter.has_ended(key) and self._loops.pop(key, None) is each:
                each.fail()
        self._loops[asker] = loop
        return loop.step()

    def _take_over(self, task: object) -> Loop[M] | None:
        loops = sorted(self._loops.copy().items(), key=lambda each: each[1].task is not task)
        return next((self._loops.pop(key, None) for key, each in loops if each.may_pass_to(task)), None)

    def __del__(self) -> None:
        for loop in self._loops.values():
            loop.is_dropped, may_have_failed = True, loop.end_watch()
            if len(self._loops) > 1:
                loop.end("unknown", is_kept=not may_have_failed)
            elif loop.message is not None:
                how, caller = how_left(), _getframe().f_back
                is_kept = caller is not None and instruction(caller.f_code, caller.f_lasti) in _LOOP_IS_LEFT
                how = how if how == "cancelled" or caller is None else self._judge(loop, caller, how)
                how = "unknown" if how == "done" and may_have_failed else how
                is_unseen = how == "unknown" or bool(loop.asked[0].co_flags & GENERATOR)  # trio cancels a dropped one
                loop.end(how, is_kept=not may_have_failed if is_unseen else is_kept)
            loop.leave()

    def _judge(self, loop: Loop[M], caller: FrameType, how: Left) -> Left:
        """Correct the verdict `how` for a loop that may not be a plain one."""
        (code, asked_at), at = loop.asked, caller.f_lasti
        if loop.is_received():
            is_done = True
        elif caller.f_code is not code or (how == "done" and _may_be_closing(code, caller.f_lineno)):
            is_done = False
        elif instruction(code, asked_at) not in LOOP_STEPS:
            is_done = self._created[0] is code and _is_only_taken(code, self._created[1], asked_at, caller.f_lineno)
        elif instruction(*self._created) not in _LOOP_BEGINS and (
            at == asked_at or (how == "done" and instruction(code, at - 2) == "END_FOR")
        ):
            # A wrapper has ended the loop. Unlike `islice`, `map` and `zip` may not have passed the message on.
            is_done = any(caller.f_locals.get(name) is loop.message for name in _targets(code, asked_at))
            is_done |= loop is self._plain and _names(code, asked_at).isdisjoint({"map", "zip", "filter"})
        else:
            return how
        return "done" if is_done else "unknown"


class AsyncIterator(InboxIterator[M]):
    def __aiter__(self) -> Self:
        return self

    def __anext__(self) -> Coroutine[Any, Any, M]:
        return self._plain.step() if self._plain else self._step(_getframe(1))


class BlockingIterator(InboxIterator[M]):
    def __iter__(self) -> Self:
        return self

    def __next__(self) -> M:
        try:
            return run_blocking(self._plain.step() if self._plain else self._step(_getframe(1)))
        except StopAsyncIteration:
            raise StopIteration from None
        except BaseException:  # as from a signal handler, when this thread has already taken a ticket
            if (loop := self._loops.get(self._adapter.current_task())) is not None:
                loop.fail()
            self._adapter.post(self._adapter.subscription.void)
            raise
