"""Runs a limited number of background jobs, for requests that must wait for a disk or a client.

A job runs in steps, from one `await` to the next. One user's jobs share a time slice, so their number gains it nothing.
"""

from __future__ import annotations

import types
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from typing import Any, Final
from weakref import WeakValueDictionary

import trio

from broker.errors import LogUnreadable
from broker.loop import NodeLoop
from broker.service import LOG_UNAVAILABLE, ErrorCode, Failure
from broker.shares import Shares
from broker.steps import SLICE_S

JOBS_MAX: Final = 256
JOB_BYTES: Final = 256 * 1024
"""A job counts once more against the limit for each this many bytes of the request that it keeps."""
TOO_MANY_READS: Final = Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many queries wait for the disk")
"""The failure for a request that needs a disk read while too many background jobs are already running."""


class _TimeSlice:
    """Lets other tasks run whenever the jobs of one user have spent `SLICE_S`."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._spent = 0.0
        self._waiting = trio.Lock()

    @types.coroutine
    def run(self, job: Awaitable[None]) -> Generator[Any, Any]:
        """Await `job`, and pass its exchanges with the event loop on unchanged."""
        steps, result = job.__await__(), None
        while True:
            if self._spent >= SLICE_S:
                yield from self._renew()
            began = self._monotonic()
            try:
                request = steps.send(result)
            except StopIteration:
                return
            finally:
                self._spent += self._monotonic() - began
            result = yield request

    async def _renew(self) -> None:
        with suppress(trio.Cancelled):  # the job must get its pending result, and is cancelled at its next `await`
            async with self._waiting:
                await trio.lowlevel.checkpoint()
                self._spent = 0.0


class Jobs:
    """Runs slow request handlers as background jobs, at most `limit` at a time, and flushes their responses."""

    def __init__(self, loop: NodeLoop, limit: int = JOBS_MAX) -> None:
        self._loop = loop
        self._nursery: trio.Nursery | None = None
        self._limit = limit
        self.running = 0
        self._shares = Shares()
        self._slices: WeakValueDictionary[str, _TimeSlice] = WeakValueDictionary()

    def attach(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery

    def weight_for(self, user: str, nbytes: int) -> int:
        """Return as how many jobs one that keeps `nbytes` counts, or 0 if its user's share has no room for it."""
        weight = 1 + nbytes // JOB_BYTES
        return self._shares.charge_for(user, weight, self._limit // 2) if user else weight

    def start(
        self,
        job: Callable[[], Awaitable[None]],
        on_error: Callable[[Failure], None],
        peer: str,
        code: int = 0,
        nbytes: int = 0,
        *,
        user: str,
        worker: str | None = None,
    ) -> bool:
        """Start `job` in the background. Return False if too many jobs are running or the node is not running.

        If the job raises an unexpected exception, `on_error` is called with a failure. The exception is logged together
        with `peer` (the client's address) and `code` (the request code). Jobs with a `user` share half the limit.
        The job runs in the time slice of `worker`, if that is another user.
        """
        if self._nursery is None or self.running >= self._limit:
            return False
        if not (weight := self.weight_for(user, nbytes)):
            return False
        time_slice = self._slices.setdefault(user if worker is None else worker, _TimeSlice(self._loop.monotonic))
        self._nursery.start_soon(self._run, lambda: time_slice.run(job()), on_error, peer, code, weight, user)
        self._shares.add(user, weight if user else 0)
        self.running += weight
        return True

    async def _run(
        self,
        job: Callable[[], Awaitable[None]],
        on_error: Callable[[Failure], None],
        peer: str,
        code: int,
        weight: int,
        user: str,
    ) -> None:
        try:
            with self._loop.failures.request(code, peer, lambda text: on_error(Failure(ErrorCode.INTERNAL, text))):
                try:
                    await job()
                except LogUnreadable:
                    on_error(LOG_UNAVAILABLE)
        finally:
            self.running -= weight
            self._shares.add(user, -weight if user else 0)
        self._loop.flush_responses()
