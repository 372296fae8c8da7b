"""Passes the gRPC calls of a name server's clients to brokers, and tries another broker if one fails."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Final, cast
from weakref import WeakValueDictionary

import trio
from msgspec.structs import replace

from namesrv.route_manager import RouteManager
from namesrv.wakeups import Wakeup, Wakeups
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import RECEIVING
from quorate.grpc.relay import RelayedCall, cancel_request, decode_responses, relay_request
from quorate.grpc.status import status_response
from quorate.remoting.bodies import BrokerData
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.connection import Connection
from quorate.remoting.errors import ConnectFailed, ConnectionLost, RemotingError
from quorate.remoting.pool import RemotingClient
from quorate.remoting.time_slices import USER_WAKEUPS_MAX
from quorate.runtime.env import Env

ATTEMPTS: Final = 3


class Place:
    """A send's place among those that must keep their order, although their tasks run in any order."""

    def __init__(self, previous: Place | None) -> None:
        self._previous = previous
        self._first_choice: list[str] | None = None
        self._user = ""
        self._written, self._done = trio.Event(), trio.Event()

    async def wait(self, first_choice: list[str], user: str = "") -> None:
        """Wait until the earlier sends are on their way over the same connection, or have ended."""
        if (previous := self._previous) is not None:
            await previous._written.wait()
            if (previous._first_choice, previous._user) != (first_choice, user):
                await previous._done.wait()
        self._first_choice, self._user = first_choice, user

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

    def __init__(self, env: Env, routes: RouteManager, client: RemotingClient, wakeups: Wakeups) -> None:
        self._clock = env.clock
        self._routes = routes
        self._client = client
        self._wakeups = wakeups
        self._lines: WeakValueDictionary[tuple[str, str], OrderedDict[Wakeup, None]] = WeakValueDictionary()
        """The calls that wait until they can write to a broker, by its address and the connection's owner."""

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
                limit_s = share_s if is_repeatable else left_s
                connection = self._client.connection(address, owner := _owner(call, user))
                if connection is None or connection.is_closed or connection.is_behind:
                    connection = await self._connect(address, owner, user, share_s, limit_s)
                timeout_s = min(limit_s, deadline - self._clock.monotonic())
                if timeout_s <= 0 or connection.is_behind:
                    problem = f"the call timed out before it reached the broker at {address}"
                    continue
                request = relay_request(replace(call, timeout_s=timeout_s), user)
                if place is not None:
                    place.writes_to(address)
                response = await self._request(connection, request, user, timeout_s)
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

    async def _connect(self, address: str, owner: str, user: str, dial_s: float, drain_s: float) -> Connection:
        """Wait for a connection, and then for room in its buffer. Raises ConnectFailed.

        The end of either wait wakes all of its tasks at once, so only the first calls in line take part.
        """
        line, deadline = self._lines.setdefault((address, owner), OrderedDict()), self._clock.monotonic() + dial_s
        line[wakeup := Wakeup(self._wakeups, user)] = None
        try:
            if len(line) > USER_WAKEUPS_MAX and not await wakeup.wait(dial_s):
                raise ConnectFailed("too many calls wait for the connection")
            connection = await self._client.connect(address, timeout=deadline - self._clock.monotonic(), owner=owner)
            with self._clock.move_on_after(drain_s):
                await connection.wait_writable()
            return connection
        finally:
            del line[wakeup]
            for admitted in islice(line, USER_WAKEUPS_MAX - 1, USER_WAKEUPS_MAX):
                admitted.set()

    async def _request(self, connection: Connection, request: Command, user: str, timeout_s: float) -> Command:
        """Like `Connection.request`, but the call continues in its user's turn."""
        wakeup = Wakeup(self._wakeups, user)
        asked = connection.ask(request, cast("trio.Event", wakeup))  # a connection only calls `set`
        try:
            await wakeup.wait(timeout_s)
        finally:
            asked.drop()
        if asked.response is None:
            raise RemotingError(asked.lost or f"timed out after {timeout_s:g} s")
        return asked.response

    def cancel(self, call: RelayedCall, user: str) -> None:
        """End a long poll or a stream at whichever brokers have it."""
        for address in _leaders_first(self._all_groups()):
            if (connection := self._client.connection(address, _owner(call, user))) is not None:
                with suppress(ConnectionLost):
                    connection.send_oneway(cancel_request(call.call_id))


def _owner(call: RelayedCall, user: str) -> str:
    """Return which connection a call takes. Receives have their own, as their responses would hold up other calls."""
    return f"{user} receives" if call.method in RECEIVING else user


def _leaders_first(groups: Iterable[BrokerData]) -> list[str]:
    return [address for _id, address in sorted(item for group in groups for item in group.broker_addrs.items())]
