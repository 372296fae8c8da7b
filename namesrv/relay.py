"""Passes the gRPC calls of a name server's clients to brokers, and tries another broker if one fails."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

import trio
from msgspec.structs import replace

from namesrv.route_manager import RouteManager
from quorate.access.windows import Unread
from quorate.grpc import messages as pb
from quorate.grpc.relay import (
    RelayedCall,
    cancel_request,
    decode_responses,
    needs_window,
    ping_request,
    relay_request,
)
from quorate.grpc.status import status_response
from quorate.remoting.bodies import BrokerData
from quorate.remoting.codes import ResponseCode
from quorate.remoting.connection import Connection
from quorate.remoting.errors import ConnectFailed, ConnectionLost, RemotingError
from quorate.remoting.pool import RemotingClient
from quorate.runtime.env import Env

ATTEMPTS: Final = 3
PING_S: Final = 1.0
"""How long a user's calls wait for a broker to read its earlier ones. They must leave time to try another broker."""
_UNREAD: Final = "unread"


class Place:
    """A send's place among those that must keep their order, although their tasks run in any order."""

    def __init__(self, previous: Place | None) -> None:
        self._previous = previous
        self._first_choice: list[str] | None = None
        self._written, self._done = trio.Event(), trio.Event()

    async def wait(self, first_choice: list[str]) -> None:
        """Wait until the earlier sends are on their way to the same broker, or have ended."""
        if (previous := self._previous) is not None:
            await previous._written.wait()
            if previous._first_choice != first_choice:
                await previous._done.wait()
        self._first_choice = first_choice

    def writes_to(self, address: str) -> None:
        if [address] == self._first_choice:
            self._written.set()

    async def leave(self) -> None:
        """Note the end of the send, once the earlier ones have ended too."""
        if self._previous is not None:
            await self._previous._done.wait()
        self._previous = None
        self._written.set()
        self._done.set()


class Relay:
    """Sends calls to the brokers in `routes`, over the connections of `client`."""

    def __init__(self, env: Env, routes: RouteManager, client: RemotingClient) -> None:
        self._clock = env.clock
        self._routes = routes
        self._client = client
        self._waiting: WeakValueDictionary[tuple[Connection, str], trio.Lock] = WeakValueDictionary()

    def brokers_for(self, topic: str, broker_name: str = "") -> list[str]:
        """Return the addresses of the Raft group `broker_name`, or else of the brokers that have the topic, or of all.

        Any of them can serve a call, but the others would pass it on once more.
        """
        route = self._routes.route(topic)
        groups = route.broker_datas if route is not None else self._all_groups()
        return _leaders_first([group for group in groups if group.broker_name == broker_name] or groups)

    def brokers_by_group(self) -> list[list[str]]:
        """Return the addresses of each Raft group."""
        return [_leaders_first([group]) for group in self._all_groups()]

    def _all_groups(self) -> list[BrokerData]:
        return list(self._routes.cluster_info().broker_addr_table.values())

    async def ask(
        self, addresses: list[str], call: RelayedCall, user: str, lost: Callable[[], str], place: Place | None = None
    ) -> list[bytes]:
        """Return the response messages of the first broker that serves the call, or a response with an error.

        `lost` is called when a response may have been lost, and returns the `via` for further attempts.
        """
        deadline = self._clock.monotonic() + call.timeout_s
        # Only the broker knows whether it would recognise a repeated send.
        is_repeatable = call.method != "SendMessage"
        addresses = addresses[:ATTEMPTS]
        problem = "the call has timed out" if addresses else "no broker has registered with this name server"
        for address in addresses:
            left_s = deadline - self._clock.monotonic()
            if left_s <= 0:
                break
            # A broker that has gone silent must leave time to ask another one.
            share_s = left_s if address == addresses[-1] else left_s * 2 / 3
            try:
                connection = await self._client.connect(address, timeout=share_s)
                if not needs_window(call.method, call.nbytes):
                    with self._clock.move_on_at(deadline):
                        await self._pace(connection, user, call.nbytes)
                timeout_s = min(share_s if is_repeatable else left_s, deadline - self._clock.monotonic())
                if timeout_s <= 0:
                    problem = f"the call timed out before it reached the broker at {address}"
                    break
                request = relay_request(replace(call, timeout_s=timeout_s))
                if place is not None:
                    place.writes_to(address)
                response = await self._client.invoke(address, request, timeout_s)
                if response.code == ResponseCode.SUCCESS:
                    return decode_responses(bytes(response.body))
            except RemotingError as error:
                problem = f"the broker at {address} did not respond: {error}"
                if not isinstance(error, ConnectFailed):
                    call = replace(call, via=lost())
                    if not is_repeatable:
                        return [status_response(pb.Code.PROXY_TIMEOUT, f"outcome unknown: {problem}")]
                continue
            if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                problem = f"the broker at {address} does not serve gRPC clients: upgrade it to Quorate 0.3.0 or newer"
            else:
                problem = f"the broker at {address} rejected the call: {response.remark}"
        return [status_response(pb.Code.HA_NOT_AVAILABLE, f"{problem}. Check the cluster with `quorate status`.")]

    def has_unsent(self, addresses: list[str]) -> bool:
        """Return whether any bytes wait to be sent to one of these brokers."""
        return any(each is not None and each.outbox_bytes for each in map(self._client.connection, addresses))

    async def cancel(self, call: RelayedCall, user: str) -> None:
        """End a long poll or a stream at whichever brokers have it."""
        for address in self._client.connected_addresses():
            if (connection := self._client.connection(address)) is not None:
                await self._pace(connection, user, 0)
                with suppress(ConnectionLost):
                    connection.send_oneway(cancel_request(call.call_id))

    async def _pace(self, connection: Connection, user: str, nbytes: int) -> None:
        """Wait while a user has too many calls that the broker may not have read. They go on in order of arrival."""
        unread = connection.attributes.get(_UNREAD) or connection.attributes.setdefault(_UNREAD, Unread())
        if (connection, user) not in self._waiting and unread.admit(user, nbytes):
            return
        async with self._waiting.setdefault((connection, user), trio.Lock()):
            while not unread.admit(user, nbytes):
                with suppress(RemotingError):
                    await connection.request(ping_request(), PING_S)
                unread.clear()


def _leaders_first(groups: Iterable[BrokerData]) -> list[str]:
    return [address for _id, address in sorted(item for group in groups for item in group.broker_addrs.items())]
