"""Shares the event loop among users, for requests that cannot be left waiting on their client's connection.

Forwarded requests, gRPC calls and requests that have waited for the same event become ready in bursts of any size.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

import trio

from broker.service import Done, ErrorCode, Failure, ignore_result
from broker.shares import Shares, user_of
from quorate.remoting.time_slices import SECONDS_PER_PASS, SOFT_LIMIT_S, TimeSlices, give_way

if TYPE_CHECKING:
    from quorate.access.control import Principal
    from quorate.runtime.boundaries import Boundary
    from quorate.runtime.env import Clock

WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
WAIT_MAX_S: Final = 2.0
LARGE_OPERATIONS_BYTES: Final = 8 * 1024
"""Operations of this size can take tens of milliseconds to apply, and every later entry waits for that."""
_OVERHEAD_BYTES: Final = 1_024
BUSY: Final = Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many requests of this user are waiting: send fewer at once")


class Proposals(Protocol):
    @property
    def operation_bytes(self) -> int: ...

    def after_in_flight(self, done: Done) -> None: ...


class FairQueue:
    """Makes the waiting calls of each user in turn. A turn lasts until they are made, or the time slice ends.

    With access control, a call that proposes large operations ends it too, and the next begins after their commit.
    """

    def __init__(self, clock: Clock, slice_s: float) -> None:
        self.proposals: Proposals | None = None
        self._monotonic = clock.monotonic
        self._slice_s = slice_s
        self._calls: dict[str, deque[Callable[[], None]]] = {}
        self._suspended: dict[str, deque[Callable[[], None]]] = {}
        """The calls of the users that wait for a commit."""
        self._added = trio.Event()
        self.is_running = False

    def __contains__(self, user: str) -> bool:
        return user in self._calls or user in self._suspended

    def add(self, user: str, call: Callable[[], None]) -> None:
        if user in self._suspended:
            self._suspended[user].append(call)
        else:
            self._calls.setdefault(user, deque()).append(call)
            self._added.set()

    def call(self, user: str, call: Callable[..., None], *args: object) -> None:
        """Make a call now, as a part of the user's turn."""
        if not (user and self.is_running and (proposals := self.proposals)):
            call(*args)
            return
        before = proposals.operation_bytes
        call(*args)
        if proposals.operation_bytes - before >= LARGE_OPERATIONS_BYTES:
            self.suspend(user)

    def suspend(self, user: str) -> None:
        """Make no call of a user until the entries that are in flight now have been committed."""
        if self.proposals is not None and user not in self._suspended:
            self._suspended[user] = self._calls.pop(user, deque())
            self.proposals.after_in_flight(lambda _failure: self._resume(user))

    def _resume(self, user: str) -> None:
        if calls := self._suspended.pop(user):
            self._calls[user] = calls
            self._added.set()

    async def run(self, flush: Callable[[], None]) -> None:
        """Make the calls until cancelled. After each time slice, call `flush` and let other tasks run."""
        self.is_running = True
        while True:
            if not self._calls:
                self._added = trio.Event()
                await self._added.wait()
            until = (began := self._monotonic()) + self._slice_s
            user = None
            while self._calls and self._monotonic() < until:
                calls = self._calls[user := next(iter(self._calls))]
                if len(calls) == 1:
                    del self._calls[user]
                self.call(user, calls.popleft())
            if user in self._calls:
                self._calls[user] = self._calls.pop(user)
            flush()
            await give_way(max(self._monotonic() - began, SECONDS_PER_PASS), self._monotonic)


class Turns:
    """Serves requests at once until a time slice is used up, and then those of each user in turn."""

    def __init__(self, clock: Clock, boundary: Boundary) -> None:
        self._monotonic = clock.monotonic
        self._boundary = boundary
        self._slices = TimeSlices()
        self._waiting = FairQueue(clock, SOFT_LIMIT_S)
        self._bytes = Shares()
        self.sequences: dict[Hashable, deque[Callable[[], None]]] = {}
        """For each sequence with a request in progress, its later requests."""

    def watch(self, proposals: Proposals) -> None:
        self._waiting.proposals = proposals

    def take(self, principal: Principal | None, serve: Done, nbytes: int = 0) -> None:
        """Call `serve` after the user's earlier requests, or with BUSY. It must check again whether this node leads."""
        user, now, slices = user_of(principal), self._monotonic(), self._slices
        slices.begin(now)
        if not self._waiting.is_running or (slices.spent < SOFT_LIMIT_S and user not in self._waiting):
            self._waiting.call(user, serve, None)
            slices.spent += self._monotonic() - now
        elif call := self._postponed(user, serve, nbytes):
            self._waiting.add(user, call)
        else:
            serve(BUSY)

    def suspend(self, user: str) -> None:
        """End a user's turn. Its next one begins once the entries in flight are committed."""
        self._waiting.suspend(user)

    def take_after_commit(self, user: str, serve: Done, nbytes: int) -> None:
        """Like `take`, after `suspend`."""
        if call := self._postponed(user, serve, nbytes):
            self._waiting.suspend(user)
            self._waiting.add(user, call)
        else:
            serve(BUSY)

    def take_for_change(
        self, after_in_flight: Callable[[Done], None], principal: Principal | None, serve: Done, nbytes: int
    ) -> None:
        """Like `take`, but only once the user's previous change is committed.

        A small log entry, such as a deletion, can be costly to apply, and every later entry waits for that.
        """

        def change(failure: Failure | None, end: Done) -> None:
            with self._boundary:
                serve(failure)
            if failure is None:
                after_in_flight(end)
            else:
                end(None)

        self.take_in_sequence(user_of(principal), principal, change, nbytes)

    def take_in_sequence(
        self, name: Hashable, principal: Principal | None, serve: Callable[[Failure | None, Done], None], nbytes: int
    ) -> None:
        """Like `take`, but only once the sequence's previous request has called the second argument of `serve`."""
        user = user_of(principal)

        def begin_next(_failure: Failure | None) -> None:
            if later := self.sequences[name]:
                self._waiting.add(user, later.popleft())
            else:
                del self.sequences[name]

        def begin(failure: Failure | None) -> None:
            serve(failure, begin_next)

        if name not in self.sequences:
            self.sequences[name] = deque()
            self.take(principal, begin, nbytes)
        elif call := self._postponed(user, begin, nbytes):
            self.sequences[name].append(call)
        else:
            serve(BUSY, ignore_result)

    def _postponed(self, user: str, serve: Done, nbytes: int) -> Callable[[], None] | None:
        """Return a function that serves the request later, or None if too many of the user's requests wait."""
        nbytes += _OVERHEAD_BYTES
        if nbytes > self._bytes.room(user, WAITING_BYTES_MAX):
            return None
        self._bytes.add(user, nbytes)
        return partial(self._serve, user, serve, nbytes, self._monotonic() + WAIT_MAX_S)

    def _serve(self, user: str, serve: Done, nbytes: int, expires: float) -> None:
        self._bytes.add(user, -nbytes)
        with self._boundary:
            serve(None if self._monotonic() < expires else BUSY)

    async def run(self, flush: Callable[[], None]) -> None:
        """Serve the waiting requests until cancelled, and call `flush` after each time slice."""
        await self._waiting.run(flush)
