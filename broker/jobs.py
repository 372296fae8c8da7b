"""Runs a limited number of background jobs, for requests that must wait for a disk or a client."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from broker.errors import LogUnreadable
from broker.loop import NodeLoop
from broker.service import LOG_UNAVAILABLE, ErrorCode, Failure
from broker.shares import Shares

JOBS_MAX: Final = 256
JOB_BYTES: Final = 256 * 1024
"""A job counts once more against the limit for each this many bytes of the request that it keeps."""
TOO_MANY_READS: Final = Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many queries wait for the disk")
"""The failure for a request that needs a disk read while too many background jobs are already running."""


class Jobs:
    """Runs slow request handlers as background jobs, at most `limit` at a time, and flushes their responses."""

    def __init__(self, loop: NodeLoop, limit: int = JOBS_MAX) -> None:
        self._loop = loop
        self._nursery: trio.Nursery | None = None
        self._limit = limit
        self.running = 0
        self._shares = Shares()

    def attach(self, nursery: trio.Nursery | None) -> None:
        self._nursery = nursery

    def start(
        self,
        job: Callable[[], Awaitable[None]],
        on_error: Callable[[Failure], None],
        peer: str,
        code: int = 0,
        nbytes: int = 0,
        *,
        user: str,
    ) -> bool:
        """Start `job` in the background. Return False if too many jobs are running or the node is not running.

        If the job raises an unexpected exception, `on_error` is called with a failure. The exception is logged together
        with `peer` (the client's address) and `code` (the request code). Jobs with a `user` share half the limit.
        """
        if self._nursery is None or self.running >= self._limit:
            return False
        if user and not self._shares.room(user, self._limit // 2):
            return False
        weight = 1 + nbytes // JOB_BYTES
        self._nursery.start_soon(self._run, job, on_error, peer, code, weight, user)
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
