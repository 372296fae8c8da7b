"""Keeps the long polls and Telemetry streams that other nodes relay, so that they end when their client has gone."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from broker.grpc.calls import RelayedPoll, RelayedRpc, RelayedStream
from broker.grpc.rpc import Dispatcher, Rpc
from broker.shares import Shares, user_of
from quorate._limits import GRPC_RELAYED_WAITS
from quorate.grpc import messages as pb
from quorate.grpc.relay import CANCEL, RENEW_S, TELEMETRY, RelayedCall

if TYPE_CHECKING:
    from broker.grpc_loader import RelaySource
    from broker.loop import NodeLoop
    from broker.service import Caller
    from broker.state.machine import BrokerState

OPEN_MAX: Final = 5 * GRPC_RELAYED_WAITS
"""Enough for five name servers that are all at their limit."""
STREAM_S: Final = 2.5 * RENEW_S
WATCH_INTERVAL_S: Final = 0.25


class RelayedCalls:
    """Turns relayed calls into `Rpc`s, and passes them to `admit`."""

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        front: Dispatcher,
        admit: Callable[[Rpc, Callable[[], bool] | None], None],
    ) -> None:
        self._state = state
        self._loop = loop
        self._clock = state.env.clock
        self._front = front
        self._admit = admit
        self.open: dict[tuple[Caller, int], Rpc] = {}
        """The calls that have an id, by their connection and that id. Some may have just ended."""
        self._shares = Shares()
        self._work = trio.Event()
        self._connections: set[Caller] = set()
        """Those that may have open calls."""
        self._has_closed = trio.Event()

    def take(self, call: RelayedCall, timeout_s: float, source: RelaySource) -> None:
        """Serve or cancel a call. It replaces an earlier call with the same id, which is how a stream is renewed."""
        now = self._clock.monotonic()
        is_stream = call.method == TELEMETRY and call.sender.is_proxied
        if is_stream:
            rpc: Rpc = RelayedStream(
                self._front, call, now + STREAM_S, source.respond, source.push, self._clock.monotonic
            )
        elif call.call_id:
            rpc = RelayedPoll(self._front, call, now + timeout_s, source.respond, source.connection)
        else:
            self._admit(RelayedRpc(self._front, call, now + timeout_s, source.respond), None)
            return
        key = source.connection, call.call_id
        if isinstance(old := self._remove(key), RelayedPoll):
            old.is_closed = True
        if call.method != CANCEL:
            self._admit(rpc, partial(self._add, key, rpc))
        if old is not None:
            # Last, so that a client whose stream is renewed never counts as disconnected.
            self._loop.turns.take(old.principal, lambda _busy: old.cancel())

    def _add(self, key: tuple[Caller, int], rpc: Rpc) -> bool:
        if not self._shares.room(user := user_of(rpc.principal), OPEN_MAX):
            rpc.reject(pb.Code.TOO_MANY_REQUESTS, f"{OPEN_MAX} relayed calls wait at this broker: try again later")
            return False
        self._shares.add(user, 1)
        self.open[key] = rpc
        self._connections.add(key[0])
        self._work.set()
        return True

    def _remove(self, key: tuple[Caller, int]) -> Rpc | None:
        if (rpc := self.open.pop(key, None)) is not None:
            self._shares.add(user_of(rpc.principal), -1)
        return rpc

    def disconnected(self, connection: Caller) -> None:
        """End a closed connection's calls without delay, because the leader may be serving them for this node."""
        if connection in self._connections:
            self._connections.remove(connection)
            self._has_closed.set()

    async def run(self) -> None:
        """End the calls that have expired or lost their connection, until cancelled."""
        while True:
            if not self.open:
                self._work = trio.Event()
                await self._work.wait()
            with self._clock.move_on_after(WATCH_INTERVAL_S):
                await self._has_closed.wait()
            self._has_closed, now = trio.Event(), self._clock.monotonic()
            for key, rpc in list(self.open.items()):
                if rpc.is_closed or rpc.deadline <= now or key[0].is_closed:
                    self._remove(key)
                    rpc.cancel()
            self._connections = {connection for connection, _call_id in self.open}
            self._loop.flush_responses()
