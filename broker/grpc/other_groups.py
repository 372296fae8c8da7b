"""Passes gRPC calls to the brokers of other Raft groups.

A message group's queue, or the message behind a handle, may belong to another Raft group than the client's node. All
calls for one Raft group use one connection, which keeps them in order. If that connection fails, the calls that may be
retried go to the group's next member, which forwards them to its leader.

Receives and routes have responses that no window bounds. So under access control, they have a connection for each user,
to the same member.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

import trio
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from broker.cluster.forwarding import RETRY_INTERVAL_S
from broker.cluster.subscription_list import AFTER_ALL
from broker.grpc.backlog import Backlog, Pending, Withdrawn
from broker.grpc.methods import Method
from broker.grpc.rpc import Rpc
from broker.shares import Shares, user_of
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import RECEIVE, RECEIVING
from quorate.grpc.relay import cancel_request, decode_responses, relay_request
from quorate.remoting.codes import VERSION, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import BodyError, ConnectionLost, RemotingError
from quorate.remoting.paging import AFTER

if TYPE_CHECKING:
    from broker.cluster.registration import Registration
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState
    from quorate.remoting.connection import Asked, Connection

GROUPS_MAX: Final = 256
"""The most Raft groups for which calls may wait at the same time. Clients can name groups that do not exist."""
CONNECT_S: Final = 0.5
USER_CONNECT_S: Final = 10.0
"""A user's connection goes to a member that is known to respond, so its handshake may take long under load."""
WATCH_INTERVAL_S: Final = 0.05
IDLE_S: Final = 60.0
"""After this time without a call, the task for a Raft group ends."""
UNSENT_BYTES_MAX: Final = 1024 * 1024
"""Further calls are queued while a connection has this many unsent bytes."""
SILENT_S: Final = 1.5
"""A broker that has responded to nothing for this long may have lost power, so another member is tried."""
PING_AFTER_S: Final = 0.5
"""A call may be waiting for its user's turn, so a broker that has been silent for this long is asked directly."""
STALLED_S: Final = 2.5
"""A Raft group that has served no send for this long, which is longer than an election, counts as unavailable."""
PROBE_S: Final = 10.0
"""An unavailable Raft group is offered one send at this interval, to find out whether it has recovered."""
_SEND: Final = "SendMessage"
_ON_OWN_CONNECTION: Final = (*RECEIVING, "QueryRoute", "QueryAssignment")


class _SendHealth:
    """A circuit breaker that tracks whether another Raft group serves sends."""

    def __init__(self) -> None:
        self._unserved_since = math.inf
        self._last_sent = 0.0

    def is_available(self, now: float) -> bool:
        return now - self._unserved_since < STALLED_S or now - self._last_sent >= PROBE_S

    def sent(self, now: float) -> None:
        self._unserved_since, self._last_sent = min(self._unserved_since, now), now

    @property
    def awaits_response(self) -> bool:
        return math.isfinite(self._unserved_since)

    def excuse(self, now: float) -> None:
        """Forget recent sends without a response, because they were given up early or wait for their user's turn."""
        if now - self._unserved_since < STALLED_S:
            self._unserved_since = math.inf

    def responded(self, code: int) -> None:
        """Record the status `code` of a send. "Outcome unknown" shows neither success nor failure."""
        if code in (pb.Code.HA_NOT_AVAILABLE, pb.Code.UNSUPPORTED):
            self._unserved_since = -math.inf
        elif code != pb.Code.PROXY_TIMEOUT:
            self._unserved_since = math.inf


class _Link:
    """Sends the calls for one other Raft group, and delivers their responses."""

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        registration: Registration,
        name: str,
        methods: Mapping[str, Method],
        withdrawn: Withdrawn,
    ) -> None:
        self._state = state
        self._loop = loop
        self._clock = state.env.clock
        self._registration = registration
        self._name = name
        self.backlog = Backlog(methods, withdrawn, self._cancel)
        self.wake = trio.Event()
        self.health = _SendHealth()
        self._asked: dict[int, Asked] = {}
        self._receives: dict[int, Connection] = {}
        """The connection of each receive in flight."""
        self._ping: Asked | None = None
        self._count = 0
        self._connection: Connection | None = None
        self._by_user: dict[str, tuple[Connection, str]] = {}
        """Each user's own connection, with its address."""
        self._dialling: set[tuple[str, str]] = set()
        self._nursery: trio.Nursery
        self._addresses: list[str] = []
        """The group's members in order of preference. A connection is always to the first one."""
        self._unanswered_since = math.inf
        """When the first call was sent since the last response. Long polls do not count."""
        self._problem = "no connection yet"

    async def run(self) -> None:
        """Serve the backlog, and return once it has been empty for `IDLE_S`."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._keep_connected)
            while self.backlog or self.wake.is_set():
                if self.wake.is_set():
                    self.wake = trio.Event()
                self._leave_former_members()
                self._collect()
                self._ping_if_silent()
                self._leave_if_silent()
                self.backlog.expire(self._clock.monotonic(), self._why_queued)
                self._send()
                self._note_abandoned_sends()
                self._loop.flush_responses()
                idle_s = IDLE_S if self._addresses else 0.0
                with self._clock.move_on_after(WATCH_INTERVAL_S if self.backlog else idle_s):
                    await self.wake.wait()
            self._nursery.cancel_scope.cancel()

    def _note_abandoned_sends(self) -> None:
        is_responsive = self._connection and not self._connection.is_closed and self._unanswered_since == math.inf
        calls = chain(self.backlog.queued.values(), self.backlog.in_flight.values())
        if is_responsive and self.health.awaits_response and all(each.rpc.method != _SEND for each in calls):
            self.health.excuse(self._clock.monotonic())

    def _why_queued(self) -> str:
        return f"no broker of the Raft group {self._name} can be reached ({self._problem})"

    def _collect(self) -> None:
        for number, asked in list(self._asked.items()):
            if asked.response is None and asked.lost is None:
                asked.event = self.wake
                continue
            self._asked.pop(number).drop()
            self._unanswered_since = math.inf
            pending = self.backlog.in_flight.get(number)
            if pending is not None and asked.response is not None:
                self._deliver(pending, asked.response)
            elif pending is not None:
                self.backlog.lost(pending)
        # While a response is due, that to an abandoned call also shows that the broker is not silent.
        if self._unanswered_since == math.inf:
            for number in self._asked.keys() - self.backlog.in_flight.keys():
                self._asked.pop(number).drop()

    def _cancel(self, number: int) -> None:
        """End a receive that its client has given up, or it would pop a message for nobody."""
        if (connection := self._receives.pop(number, None)) is not None:
            with suppress(ConnectionLost):
                connection.send_oneway(cancel_request(number))

    def _ping_if_silent(self) -> None:
        """Ask for an empty list of subscriptions, which needs a working leader but takes no user's turn."""
        ping, shared, now = self._ping, self._connection, self._clock.monotonic()
        if ping is None and shared is not None and not shared.is_closed and now - self._unanswered_since > PING_AFTER_S:
            command = Command(code=RequestCode.LIST_SUBSCRIPTIONS, opaque=0, version=VERSION, ext={AFTER: AFTER_ALL})
            self._ping = shared.ask(command, self.wake)
        elif ping is not None and (ping.response is not None or ping.lost is not None):
            ping.drop()
            self._ping = None
            if ping.response is not None and ping.response.code == ResponseCode.SUCCESS:
                is_due = any(each.rpc.method != RECEIVE for each in self.backlog.in_flight.values())
                self._unanswered_since = now if is_due else math.inf
                self.health.excuse(now)

    def _leave_if_silent(self) -> None:
        """Close the connection to a broker that does not respond, and prefer the group's other members from now on."""
        if self._connection is not None and self._clock.monotonic() - self._unanswered_since > SILENT_S:
            self._unanswered_since = math.inf
            if len(self._addresses) > 1:
                self._addresses.append(self._addresses.pop(0))
                self._connection.close(f"no response for {SILENT_S} s")
                self._leave_former_members()
            self._collect()

    def _leave_former_members(self) -> None:
        for user, (connection, address) in list(self._by_user.items()):
            if connection.is_closed or address != self._addresses[0]:
                connection.close("another member is preferred")
                del self._by_user[user]

    def _deliver(self, pending: Pending, response: Command) -> None:
        self._receives.pop(pending.number, None)
        rpc = self.backlog.remove(pending)
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            self.health.responded(pb.Code.UNSUPPORTED)
            rpc.reject(pb.Code.UNSUPPORTED, f"the Raft group {self._name} does not serve gRPC; upgrade or enable it")
        elif response.code != ResponseCode.SUCCESS:
            rpc.reject(pb.Code.INTERNAL_SERVER_ERROR, f"{self._name} rejected this broker's request: {response.remark}")
        else:
            try:
                messages = decode_responses(bytes(response.body))
                if rpc.method == _SEND and messages:
                    self.health.responded(pb.SendMessageResponse.FromString(messages[0]).status.code)
                rpc.reply(*messages)
            except (BodyError, DecodeError) as error:
                rpc.reject(pb.Code.INTERNAL_SERVER_ERROR, str(error))

    def _send(self) -> None:
        shared, now = self._connection, self._clock.monotonic()
        for pending in self.backlog.in_order():
            if shared is None or shared.is_closed or shared.outbox_bytes > UNSENT_BYTES_MAX:
                return
            user = pending.user if pending.rpc.method in _ON_OWN_CONNECTION else ""
            if (connection := self._connection_of(user) if user else shared) is None:
                continue
            self._count += 1
            call = pending.rpc.relayed(now, self.backlog.via)
            if call.method == RECEIVE:  # with an id, it can be cancelled, and ends with its connection
                call = replace(call, call_id=self._count)
                self._receives[self._count] = connection
            else:
                self._unanswered_since = min(self._unanswered_since, now)
            self._asked[self._count] = connection.ask(relay_request(call, user), self.wake)
            self.backlog.sent(pending, self._count)

    def _connection_of(self, user: str) -> Connection | None:
        """Return a user's own connection if it can take a call now. Begin to open it if there is none."""
        if user in self._by_user:
            connection, _address = self._by_user[user]
            return None if connection.is_closed or connection.outbox_bytes > UNSENT_BYTES_MAX else connection
        if (dial := (user, self._addresses[0])) not in self._dialling:
            self._dialling.add(dial)
            self._nursery.start_soon(self._dial, *dial)
        return None

    async def _dial(self, user: str, address: str) -> None:
        try:
            connection = await self._registration.connect(address, USER_CONNECT_S, user)
            if address == self._addresses[0]:
                self._by_user[user] = connection, address
                self.wake.set()
        except RemotingError as error:
            self._problem = str(error)
            if address == self._addresses[0]:
                self._unanswered_since = -math.inf
        finally:
            self._dialling.remove((user, address))

    async def _keep_connected(self) -> None:
        while True:
            if self.backlog and (self._connection is None or self._connection.is_closed):
                await self._connect()
            if self.backlog:
                await self._clock.sleep(RETRY_INTERVAL_S)
            else:
                await self.wake.wait()
                await trio.lowlevel.checkpoint()

    async def _connect(self) -> None:
        """Connect to the first member that is reachable. If none is, ask the name servers for the members again."""
        for address in list(self._addresses):
            try:
                self._connection = await self._registration.connect(address, CONNECT_S)
            except RemotingError as error:
                self._problem = str(error)
            else:
                self._addresses.sort(key=address.__ne__)
                self.wake.set()
                return
        try:
            addresses = await self._registration.members_of(self._name)
        except RemotingError as error:
            self._problem = str(error)
            return
        if not addresses and not self._addresses:
            for pending in self.backlog.in_order():
                self.backlog.give_up(pending, pb.Code.NOT_FOUND, f"the name servers know no Raft group {self._name}")
        self._addresses = addresses or self._addresses


class OtherGroups:
    """Passes calls to other Raft groups, with one task for each group that is in use."""

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        registration: Registration,
        nursery: trio.Nursery,
        methods: Mapping[str, Method],
        withdrawn: Withdrawn,
    ) -> None:
        self._state = state
        self._loop = loop
        self._registration = registration
        self._nursery = nursery
        self._methods = methods
        self._withdrawn = withdrawn
        self._links: dict[str, _Link] = {}
        self._opened = Shares()

    def submit(self, rpc: Rpc, broker_name: str) -> None:
        """Let the Raft group `broker_name` answer a call."""
        link = self._links.get(broker_name)
        if link is None:
            if not self._opened.room(user := user_of(rpc.principal), GROUPS_MAX):
                rpc.reject(pb.Code.TOO_MANY_REQUESTS, "calls wait for too many Raft groups; try again")
                return
            link = _Link(self._state, self._loop, self._registration, broker_name, self._methods, self._withdrawn)
            self._links[broker_name] = link
            self._loop.failures.start_soon(self._nursery, self._run, broker_name, link, user)
            self._opened.add(user, 1)
        link.backlog.add(rpc, now := self._state.env.clock.monotonic())
        link.wake.set()
        if rpc.method == _SEND:
            link.health.sent(now)

    def takes_sends(self, broker_name: str) -> bool:
        """Return False if the Raft group `broker_name` has recently failed to serve sends."""
        link = self._links.get(broker_name)
        return link is None or link.health.is_available(self._state.env.clock.monotonic())

    async def _run(self, broker_name: str, link: _Link, user: str) -> None:
        while link.backlog:  # a call may arrive while the link's tasks are ending
            await link.run()
        del self._links[broker_name]
        self._opened.add(user, -1)

    def reject_withdrawn(self) -> None:
        for link in self._links.values():
            link.backlog.reject_withdrawn()
