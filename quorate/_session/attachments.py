"""Shows the brokers that a client's POP consumers are alive, even while no Python code can run in their process.

The consumers are attached to one connection to each broker, which carries nothing else. A shared connection could fill
up with messages during a pause, and the broker's kernel would then take the host for dead.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import msgspec
import trio

from quorate._session.routes import RouteCache
from quorate.errors import is_access_denied
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.connection import Connection, Limits
from quorate.remoting.errors import ConnectFailed, ConnectionLost, RequestTimeout
from quorate.remoting.pool import RemotingClient
from quorate.remoting.pop_owners import Attachment
from quorate.runtime.env import Clock
from quorate.runtime.logs import Logger

INTERVAL_S: Final = 10.0
RECONNECT_S: Final = 0.2
"""The pause after a failed request. A broker waits 1 s for a consumer whose connection has closed."""


class Attachments:
    """Keeps the client's owners attached to every broker of its routes. It connects only while there are owners."""

    def __init__(
        self, remoting: RemotingClient, routes: RouteCache, clock: Clock, log: Logger, start_soon: Callable[..., None]
    ) -> None:
        # A connection that seems idle after a pause must stay open.
        self._pool = remoting.sibling(self._lost, Limits(idle_s=math.inf))
        self.run = self._pool.run
        self._routes = routes
        self._clock = clock
        self._log = log
        self._start_soon = start_soon
        self._owners: dict[str, tuple[float, float]] = {}
        """The invisible time and the longest pause of each owner, by token."""
        self._wakeups: dict[str, trio.Event] = {}
        """For each broker that has a task, the event that makes it send a request now."""
        self._raft_groups: dict[str, str] = {}
        """The Raft group of each broker that has a task, which the routes may no longer tell."""
        self.detached_at: dict[str, float] = {}
        """When each Raft group lost most connections, in monotonic time. Its owners may have lost messages."""
        routes.on_change.append(lambda _topic: self._start_tasks())

    def attach(self, token: str, invisible_s: float, max_pause_s: float) -> None:
        """Keep an owner attached until `detach` is called. Idempotent."""
        if token not in self._owners:
            self._owners[token] = invisible_s, max_pause_s
            self._wake_all()
            self._start_tasks()

    def detach(self, token: str) -> None:
        if self._owners.pop(token, None) is not None:
            self._wake_all()

    def _wake_all(self) -> None:
        for wakeup in self._wakeups.values():
            wakeup.set()

    def _lost(self, address: str, _connection: Connection) -> None:
        if address in self._wakeups:
            self._wakeups[address].set()
            name = self._raft_groups[address]
            nodes = [each for each, group in self._raft_groups.items() if group == name]
            # The leader hears from a majority, which need not include any of fewer than half of the nodes.
            if 2 * sum(each != address and bool(self._pool.connection(each)) for each in nodes) < len(nodes):
                self.detached_at[name] = self._clock.monotonic()

    def _start_tasks(self) -> None:
        for address in self._routes.broker_addresses() if self._owners else ():
            if address not in self._wakeups:
                self._raft_groups[address] = self._routes.broker_at(address)
                self._wakeups[address] = trio.Event()
                self._start_soon(self._attach_to, address)

    async def _attach_to(self, address: str) -> None:
        clock, is_refused = self._clock, False
        stalled: Connection | None = None
        # An open connection outlives the route, which may lack a broker just because a name server has restarted.
        while self._owners and (
            self._pool.connection(address)
            or (stalled is not None and not stalled.is_closed)
            or address in self._routes.broker_addresses()
        ):
            wakeup = self._wakeups[address] = trio.Event()
            interval_s = min(INTERVAL_S, *(pause_s / 4 for _, pause_s in self._owners.values()))
            attachment = Attachment(
                owners={token: pause_s + interval_s for token, (_, pause_s) in self._owners.items()},
                unreachable_s=min(invisible_s for invisible_s, _ in self._owners.values()),
            )
            request = self._pool.request(RequestCode.ATTACH_OWNERS, None, msgspec.json.encode(attachment))
            try:
                # A paused process cannot reconnect, so its kernel must not give up before the broker does.
                (await self._pool.connect(address)).keep_open(attachment.unreachable_s)
                response = await self._pool.invoke(address, request, 3.0)
            except (ConnectFailed, ConnectionLost, RequestTimeout) as error:
                # TCP's backoff outlasts an outage, so dial again. The old connection keeps the owners until that works.
                if isinstance(error, RequestTimeout) and (stalled is None or stalled.is_closed):
                    stalled = self._pool.set_aside(address)
                await clock.sleep(RECONNECT_S)
                continue
            if stalled is not None:
                stalled.close("replaced")
            was_refused = is_refused
            is_refused = response.code not in (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
            if is_refused and not was_refused:
                self._log.warning("consumers not attached, still trying", broker=address, reason=response.remark)
            if is_access_denied(response.code, response.remark):
                self._pool.close(address)  # its earlier attachment would keep messages that cannot be acknowledged
                await clock.sleep(interval_s)
                continue
            with clock.move_on_after(interval_s):
                await wakeup.wait()
        del self._wakeups[address], self._raft_groups[address]
        self._pool.close(address)
        if stalled is not None:
            stalled.close("no longer needed")
