"""Tracks the gRPC clients of the whole Raft group, on every node.

A gRPC client talks to one member of a Raft group. That member reports the client's heartbeats to the other members. Any
node can therefore list the client for admin tools, and a new leader knows which consumers are alive. The reports are
not logged: a lost report is replaced by the next heartbeat.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from broker.consume.clients import Session
from broker.consume.groups import GroupService
from broker.consume.heartbeats import ClientInfo, ConsumerInfo, validate_heartbeat
from broker.consume.subscriptions import Subscription
from broker.peer_messages import CLIENT_REPORT, broadcast
from broker.service import Caller, ErrorCode, Failure
from broker.shares import Shares
from quorate._limits import GRPC_SESSIONS_BYTES, GRPC_SETTINGS_BYTES
from quorate.access.control import Principal
from quorate.access.windows import LargeRequests
from quorate.remoting.codes import LANGUAGE_CODES, VERSION
from quorate.remoting.fastjson import DECODE_ERRORS

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState

RECONNECT_S: Final = 15.0
"""How long a client counts as alive after its connection has closed. Clients send a heartbeat every 10 s."""
SESSION_BYTES: Final = 1_024
"""The estimated memory of a session, in addition to its report."""
_CONSUMER_SETTINGS: Final = ("CONSUME_POP", "CLUSTERING", "CONSUME_FROM_LAST_OFFSET")
_TOO_LARGE: Final = Failure(
    ErrorCode.INVALID_ARGUMENT, f"a client's topics and filters may take at most {GRPC_SETTINGS_BYTES} bytes"
)
_FULL: Final = Failure(
    ErrorCode.OVERLOADED,
    f"this Raft group has too many gRPC clients for its limit of {GRPC_SESSIONS_BYTES} bytes: close unused clients",
)


class Event(IntEnum):
    """The reason for a report about a client."""

    ALIVE = 0
    DISCONNECTED = 1
    TERMINATED = 2


class Report(msgspec.Struct, frozen=True, array_like=True):
    """Describes a gRPC client. `user` is empty if the client is not authenticated."""

    client_id: str
    language: str
    peer: tuple[str, int]
    user: str
    group: str = ""
    """The consumer group, or "" for a producer."""
    subscriptions: tuple[tuple[str, str, str], ...] = ()
    """The topic, filter expression and filter type of each subscription."""
    topics: tuple[str, ...] = ()
    """The topics that a producer has announced. Each is also the name of a producer group, as in Apache's proxy."""


class _Row:
    """The state of one client."""

    __slots__ = ("connection", "nbytes", "report", "session", "until")

    def __init__(self, report: Report) -> None:
        self.report = report
        self.session = Session(report.client_id)
        self.nbytes = 0
        self.until = 0.0
        """The monotonic time at which the client counts as gone."""
        self.connection: Caller | None = None
        """The connection of the last heartbeat, if this node received that heartbeat."""


_DECODER: Final = msgspec.msgpack.Decoder(tuple[Event, Report])


def _encode(event: Event, report: Report) -> bytes:
    return bytes((CLIENT_REPORT,)) + msgspec.msgpack.encode((event, report))


class SessionTable:
    """Knows which gRPC clients are alive, and keeps them registered in their consumer and producer groups."""

    def __init__(self, state: BrokerState, loop: NodeLoop, groups: GroupService, access: AccessService) -> None:
        self._state = state
        self._clock = state.env.clock
        self._groups = groups
        self._access = access
        self._rows: dict[str, _Row] = {}
        self._bytes = Shares()
        self._large = LargeRequests()
        self.on_gone: list[Callable[[str, bool], None]] = []
        """Called on every node with a client's id, and True if it has terminated or False if it has timed out."""
        loop.peer_messages.subscribe(self._receive, CLIENT_REPORT)

    def is_alive(self, client_id: str) -> bool:
        """Return whether any node has recently heard from the client."""
        row = self._rows.get(client_id)
        return row is not None and row.until > self._clock.monotonic()

    def report_of(self, client_id: str) -> Report | None:
        """Return the last report about the client, or None if the client is unknown."""
        row = self._rows.get(client_id)
        return None if row is None else row.report

    def heartbeat(self, report: Report, principal: Principal | None, connection: Caller | None) -> Failure | None:
        """Register a client that is connected to this node, and tell the other nodes. A failure changes nothing.

        The caller must have claimed the client id for the principal. `connection` is None if a name server has it.
        """
        payload = _encode(Event.ALIVE, report)
        if len(payload) > GRPC_SETTINGS_BYTES:
            return _TOO_LARGE
        failure = self._register(report, principal, len(payload), connection)
        # A heartbeat of a few bytes repeats all settings. One that is not passed on counts as a lost report.
        if failure is None and self._large.admit(report.user, len(payload), self._clock.monotonic()):
            broadcast(self._state.raft, payload)
        return failure

    def leave(self, client_id: str, event: Event) -> None:
        """Record that a client has disconnected from this node or has terminated, and tell the other nodes."""
        row = self._rows.get(client_id)
        if row is not None:
            brief = msgspec.structs.replace(row.report, subscriptions=(), topics=())
            broadcast(self._state.raft, _encode(event, brief))
            self._leave(row, event)

    def evict(self) -> None:
        """Notice closed connections, and remove the clients that have timed out."""
        now = self._clock.monotonic()
        due = [row for row in self._rows.values() if row.until <= now or (row.connection and row.connection.is_closed)]
        self._state.steps.for_each([row.report for row in due], self._evict, attrgetter("user"))

    def _evict(self, report: Report) -> None:
        if (row := self._rows.get(report.client_id)) is None:
            return
        if row.until <= self._clock.monotonic():
            self._remove(row, is_clean=False)
        elif row.connection is not None and row.connection.is_closed:
            self.leave(report.client_id, Event.DISCONNECTED)

    def _register(
        self, report: Report, principal: Principal | None, nbytes: int, connection: Caller | None
    ) -> Failure | None:
        row = self._rows.get(report.client_id) or _Row(report)
        growth = nbytes + SESSION_BYTES - row.nbytes
        if growth > self._bytes.room(report.user, GRPC_SESSIONS_BYTES):
            return _FULL
        # Without settings the subscriptions are unknown, which must not erase those of the group's other members.
        subscriptions = [Subscription.of(topic, text, 0, kind) for topic, text, kind in report.subscriptions] or None
        consumers = [ConsumerInfo(report.group, _CONSUMER_SETTINGS, subscriptions)] if report.group else []
        client = ClientInfo(
            report.client_id, report.language if report.language in LANGUAGE_CODES else "OTHER", VERSION
        )
        session = row.session
        session.principal = session.principal or principal
        if (excess := validate_heartbeat(self._groups.clients, session, client, consumers, report.topics)) is not None:
            return excess
        self._rows[report.client_id] = row
        self._bytes.add(row.report.user, -row.nbytes)
        self._bytes.add(report.user, row.nbytes + growth)
        if (report.group, report.topics) != (row.report.group, row.report.topics):
            self._groups.clients.disconnected(session)
        row.report, row.connection, row.nbytes = report, connection, row.nbytes + growth
        row.until = self._clock.monotonic() + self._state.config.client_expiry_s
        session.peer, session.principal = report.peer, principal
        # A client that has lost its rights is alive, but stays out of its group. Its calls report the missing right.
        self._groups.heartbeat(session, client, consumers, report.topics)
        return None

    def _leave(self, row: _Row, event: Event) -> None:
        if event is Event.DISCONNECTED:
            row.until, row.connection = min(row.until, self._clock.monotonic() + RECONNECT_S), None
        else:
            self._remove(row, is_clean=True)

    def _remove(self, row: _Row, *, is_clean: bool) -> None:
        client_id = row.report.client_id
        del self._rows[client_id]
        self._bytes.add(row.report.user, -row.nbytes)
        self._groups.clients.disconnected(row.session)
        for listener in self.on_gone:
            listener(client_id, is_clean)

    def _receive(self, peer: str, payload: bytes) -> None:
        try:
            event, report = _DECODER.decode(payload[1:])
        except DECODE_ERRORS as error:
            self._state.log.warning("a report about a client cannot be read", peer=peer, reason=str(error))
            return
        apply = partial(self._apply, event, report, len(payload))
        if report.user:
            self._state.turns.take(Principal(report.user, ""), apply, len(payload))
        else:
            apply(None)

    def _apply(self, event: Event, report: Report, nbytes: int, busy: Failure | None) -> None:
        if busy is not None and event is Event.ALIVE:
            return
        row = self._rows.get(report.client_id)
        if event is Event.ALIVE or (event is Event.TERMINATED and row is None):
            # A client whose heartbeats this node has missed may still hold leases, which its termination must end.
            principal = Principal(report.user, report.peer[0]) if self._access.is_on else None
            if self._access.claim_client_id(principal, report.client_id) is None:
                self._register(report, principal, nbytes, None)
                row = self._rows.get(report.client_id)
        if event is not Event.ALIVE and row is not None and row.report.user == report.user:
            self._leave(row, event)
