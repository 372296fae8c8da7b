"""Tracks the Raft groups that do not respond, so that sends can avoid them.

Background read requests detect when a group has recovered. A user's message is never used as the probe, because it
could be stored twice: a send that times out is retried in another Raft group, and groups cannot detect each other's
duplicates.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from quorate._session.hedging import NEXT_AFTER_S
from quorate.errors import NoRoute, RequestRefused
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.errors import ConnectFailed, ConnectionLost, RequestTimeout

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance

PROBE_EVERY_S = 1.0
BACKOFF_MAX_S = 30.0
"""Maximum time to wait before probing a failed Raft group.

The wait doubles if the group fails again less than this many seconds after it recovered.
"""
UNAVAILABLE = frozenset({ResponseCode.SYSTEM_ERROR, ResponseCode.SERVICE_NOT_AVAILABLE})
"""Response codes of a Raft group that has no working leader."""


class GroupHealth:
    """A circuit breaker for each Raft group of one client."""

    def __init__(self, client: ClientInstance) -> None:
        self._client = client
        self.avoided: set[str] = set()
        """Names of the Raft groups that have failed and have not responded to a probe since."""
        self._backoff: dict[str, tuple[float, float]] = {}
        """For each recently recovered Raft group: (seconds waited before probing it, monotonic time of its
        recovery)."""
        client.attempts.on_overdue.append(self.avoid)

    def avoid(self, topic: str, broker_name: str) -> None:
        """Stop sending to a Raft group until it responds again, unless it is the topic's only Raft group."""
        route = self._client.routes.known(topic)
        if broker_name not in self.avoided and route is not None and len(route.members) > 1 and self._client.is_running:
            self.avoided.add(broker_name)
            self._client.start_soon(self._probe_until_recovered, topic, broker_name)

    async def _probe_until_recovered(self, topic: str, broker_name: str) -> None:
        clock, routes = self._client.clock, self._client.routes
        oldest = clock.monotonic() - BACKOFF_MAX_S
        self._backoff = {name: last for name, last in self._backoff.items() if last[1] > oldest}
        last = self._backoff.get(broker_name)
        backoff_s = PROBE_EVERY_S if last is None else min(BACKOFF_MAX_S, 2 * last[0])
        self._client.log.debug("avoiding a Raft group", group=broker_name)
        await clock.sleep(backoff_s)
        # A group that has left the route gets no sends anyway, and it returns only by registering again.
        while (route := routes.known(topic)) is not None and broker_name in route.members:
            if await self._responds(topic, route.addresses(broker_name)):
                break
            await clock.sleep(PROBE_EVERY_S)
            with suppress(NoRoute, RequestRefused):
                await routes.refresh(topic, for_publish=route.provisional)
        self._backoff[broker_name] = (backoff_s, clock.monotonic())
        self.avoided.discard(broker_name)

    async def _responds(self, topic: str, addresses: list[str]) -> bool:
        """Probe a Raft group, and return whether it has a working leader.

        The probe is a read request to each of the group's `addresses`, which succeeds only if there is a leader.
        """
        remoting = self._client.remoting

        async def probe(address: str) -> None:
            request = remoting.request(RequestCode.GET_MAX_OFFSET, {"topic": topic, "queueId": 0})
            with suppress(ConnectFailed, ConnectionLost, RequestTimeout):
                code = (await remoting.invoke(address, request, NEXT_AFTER_S)).code
                if code not in UNAVAILABLE and code != ResponseCode.SYSTEM_BUSY:
                    nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(probe, address)
        return nursery.cancel_scope.cancel_called
