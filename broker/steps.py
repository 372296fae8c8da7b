"""Divides long work into steps, between which the event loop serves others.

The work is a generator. It yields None to pause, or a function to wait for: that gets a callback, whose argument is
the value of the `yield`. Any state may change meanwhile. Work that fits into one part never pauses.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice, pairwise, repeat
from typing import Any, Final

import trio
from attrs import define

from broker.service import Callback, Caller, ErrorCode, Failure, ignore_result
from broker.shares import Shares, user_of
from broker.turns import BUSY, FairQueue, Proposals
from quorate.access.control import Principal
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Clock

type Steps[T] = Generator[Callable[[Any], object] | None, Any, T]

PART_ROWS: Final = 1_024
"""How many queues, locks or leases one step handles."""
PART_CALLS: Final = 256
"""The same for items that each cost as much as a small request."""
SLICE_S: Final = 0.01
_PACED_SHARE: Final = 0.25
PAUSED_ROWS_MAX: Final = 500_000
"""Bounds the memory of the requests that have paused."""


def in_parts[T](
    items: Sequence[T], size: int = PART_ROWS, weight: Callable[[T], int] | None = None
) -> list[tuple[Sequence[T], list[None]]]:
    """Return at least one part, each with the pause to `yield from` before it. Items weigh 1 by default."""
    starts: Sequence[int] = range(0, len(items) or 1, size)
    if weight is not None:
        starts = [0, *(at for at, (_item, is_full) in enumerate(by_weight(items, weight, size)) if is_full)]
    pause = [None] * (len(starts) > 1)
    return [(items[start:end], pause) for start, end in pairwise([*starts, len(items)])]


def by_weight[T](
    items: Iterable[T], weight: Callable[[T], int], size: int = PART_CALLS
) -> Iterator[tuple[T, list[None]]]:
    """Yield each item with what to `yield from` before it: a pause whenever the weights have added up to `size`."""
    total = 0
    for item in items:
        is_full = total >= size
        total = weight(item) + (0 if is_full else total)
        yield item, [None] * is_full


def lazy_parts[T](items: Iterable[T], weight: Callable[[T], int]) -> Iterator[list[T]]:
    """Like `in_parts`, for items that are too many to list or weigh in one step. The caller must pause in between."""
    part: list[T] = []
    for item, is_full in by_weight(items, weight, PART_ROWS):
        if is_full:
            yield part
            part = []
        part.append(item)
    yield part


class Pacer:
    """Like `by_weight`, for a coroutine: lets other tasks run whenever its work has added up to `size`.

    After a long pause, it works for a part of that time, because a flood of requests leaves few passes of the loop.
    """

    def __init__(self, size: int, monotonic: Callable[[], float]) -> None:
        self._size, self._monotonic = size, monotonic
        self._total, self._until = 0, -math.inf

    async def add(self, weight: int = 1) -> None:
        self._total += weight
        if self._total >= self._size and (began := self._monotonic()) >= self._until:
            self._total = 0
            await trio.lowlevel.checkpoint()
            now = self._monotonic()
            self._until = now + min((now - began) * _PACED_SHARE, SLICE_S / 2)


@define
class _Work:
    steps: Steps[Any]
    done: Callback[Any]
    caller: Caller | None = None
    principal: Principal | None = None
    rows: int = 0
    has_paused: bool = False


class Stepper:
    """Gives each user's paused work a step in turn."""

    def __init__(self, clock: Clock, failures: Boundaries) -> None:
        self._monotonic = clock.monotonic
        self._failures = failures
        self._paused = FairQueue(clock, SLICE_S)
        self._rows = Shares()
        self._unfinished: set[Hashable] = set()

    def watch(self, proposals: Proposals) -> None:
        self._paused.proposals = proposals

    def start[T](self, caller: Caller, steps: Steps[T | Failure], done: Callback[T], rows: int) -> None:
        """Serve a request that keeps `rows` in memory. It may be rejected at its first pause, and at no later one."""
        self._advance(_Work(steps, done, caller, caller.principal, rows + PART_ROWS))

    def start_for[T](self, user: str, steps: Steps[T | Failure], done: Callback[T], rows: int = 0) -> None:
        """Like `start`, for work that needs no caller, such as what a user's request has left to do."""
        self._advance(_Work(steps, done, principal=Principal(user, ""), rows=rows + PART_ROWS))

    def pacer(self, size: int) -> Pacer:
        return Pacer(size, self._monotonic)

    def one_step[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield the first items, until the caller has spent a time slice on them. A filter can make any item costly."""
        until = self._monotonic() + SLICE_S
        for item in islice(items, PART_CALLS):
            yield item
            if self._monotonic() >= until:
                return

    def for_each[T](
        self, items: Sequence[T], call: Callable[[T], None], user: Callable[[T], str] | None = None
    ) -> None:
        """Call a function with each item, at once if that fits into a step. The caller bounds the items that wait."""
        if len(items) == 1:  # saves time whenever a message wakes a consumer
            call(items[0])
            return
        rest = iter(items)
        for item in self.one_step(rest) if len(items) <= PART_CALLS else ():
            call(item)
        by_user: defaultdict[str, list[T]] = defaultdict(list)
        for item in rest:
            by_user[user(item) if user else ""].append(item)
        for name, own in by_user.items():
            self.later(name, own, call)

    def clean_up[T](self, items: Sequence[T], call: Callable[[T], None]) -> None:
        """Like `for_each`, for a step that is long already: several calls are all left to later steps."""
        if len(items) > 1:
            self.later("", list(items), call)
        else:
            self.for_each(items, call)

    def later[T](self, user: str, items: list[T], call: Callable[[T], None]) -> None:
        """Call a function with each item, in the user's next steps."""
        self._advance(_Work(self.each(items, call), ignore_result, principal=Principal(user, "")))

    def each[T](self, items: list[T], call: Callable[[T], None]) -> Steps[None]:
        """Return the steps that call a function with each item. Each begins with a pause."""
        rest = deque(items)
        del items  # an item that has had its call may keep much memory, such as a response
        while rest:
            yield None
            due = self.one_step(map(deque.popleft, repeat(rest, len(rest))))
            self._failures.request("step").call_each(partial(call, item) for item in due)

    def once(self, name: Hashable, steps: Steps[None], user: str = "") -> bool:
        """Begin background work, which is never rejected. Return False instead if work of this name is unfinished."""
        if name in self._unfinished:
            return False
        self._unfinished.add(name)
        self._advance(_Work(steps, lambda _result: self._unfinished.remove(name), principal=Principal(user, "")))
        return True

    def is_unfinished(self, name: Hashable) -> bool:
        return name in self._unfinished

    def _advance(self, work: _Work, value: object = None) -> None:
        caller = work.caller
        peer, latest = ("-", None) if caller is None else (caller.peer_text, caller.principal)
        if caller is not None:
            caller.principal = work.principal  # the connection may have carried another user's request since
        with self._failures.request("step", peer, lambda text: self._end(work, Failure(ErrorCode.INTERNAL, text))):
            try:
                while (wait := work.steps.send(value)) is None and not self._paused.is_running:
                    value = None
            except StopIteration as end:
                self._end(work, end.value)
            else:
                if wait is None:
                    self._pause(work)
                else:
                    wait(lambda result: self._advance(work, result))
        if caller is not None:
            caller.principal = latest

    def _pause(self, work: _Work) -> None:
        user = user_of(work.principal)
        if work.rows and not work.has_paused:
            work.rows = self._rows.charge_for(user, work.rows, PAUSED_ROWS_MAX)
            if not work.rows:
                self._end(work, BUSY)
                return
            self._rows.add(user, work.rows)
            work.has_paused = True
        self._paused.add(user, partial(self._advance, work))

    def _end(self, work: _Work, result: object) -> None:
        self._rows.add(user_of(work.principal), -work.rows * work.has_paused)
        done, work.done, work.has_paused = work.done, ignore_result, False
        work.steps.close()
        done(result)

    async def run(self, flush: Callable[[], None]) -> None:
        """Continue paused work until cancelled, and call `flush` after each time slice. Without this, none pauses."""
        await self._paused.run(flush)
