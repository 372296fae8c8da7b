"""Times full-sized messages to a peer and back.

Heartbeats are small, so they pass a path that drops large packets. Probes use a connection of their own: there they do
not queue behind entries, and a lost probe does not stall the heartbeats behind it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf

import trio

from dledger.health import Delay
from dledger.transport.wire import KIND_PING, encode
from dledger.wake_up import WakeUp
from quorate.runtime.env import Clock, Stream

PROBE = b"".join(encode(KIND_PING, (), bytes(9000)))
"""Large enough to fill a jumbo frame."""
LOST_SECONDS = 0.5
"""The delay that is recorded for a probe that takes this long or longer."""
SILENT_SECONDS_MAX = 3.0
FASTEST_KEPT_SECONDS = 60.0
"""A path can become longer for good, so the shortest round-trip time is kept only this long."""


class Prober:
    """Probes one peer. `connect` opens a connection that the peer echoes, or returns None if it cannot."""

    def __init__(self, clock: Clock, connect: Callable[[], Awaitable[Stream | None]]) -> None:
        self._clock = clock
        self._connect = connect
        self._due = WakeUp()
        self._began = inf
        self.fastest = LOST_SECONDS
        self._fastest_at = -inf
        self.delay = Delay()
        """The round-trip time above the shortest recent one, because distance is no fault."""

    def probe(self) -> None:
        """Send a probe, unless the last one is still in flight."""
        if self._clock.monotonic() - self._began >= LOST_SECONDS + self.fastest:
            self.delay.samples.append(LOST_SECONDS)
        self._due.notify()

    async def run(self) -> None:
        while True:
            self._began = inf
            await self._due.wait()
            self._began = self._clock.monotonic()
            stream = await self._connect()
            if stream is not None:
                try:
                    with suppress(trio.BrokenResourceError, trio.TooSlowError):
                        await self._keep_probing(stream)
                finally:
                    stream.abort()

    async def _keep_probing(self, stream: Stream) -> None:
        while True:
            self._began = self._clock.monotonic()
            with self._clock.fail_after(SILENT_SECONDS_MAX):
                await stream.send_parts([PROBE])
                missing = len(PROBE)
                while missing > 0:
                    data = await stream.receive_some(len(PROBE))
                    if not data:
                        return
                    missing -= len(data)
            now = self._clock.monotonic()
            seconds, self._began = now - self._began, inf
            if seconds <= self.fastest or now >= self._fastest_at + FASTEST_KEPT_SECONDS:
                self.fastest, self._fastest_at = min(seconds, LOST_SECONDS), now
            self.delay.samples.append(min(seconds - self.fastest, LOST_SECONDS))
            self._due.clear()
            await self._due.wait()


async def echo(stream: Stream) -> None:
    """Return a peer's probes until the connection ends."""
    with suppress(trio.BrokenResourceError):
        while data := await stream.receive_some(len(PROBE)):
            await stream.send_parts([data])
