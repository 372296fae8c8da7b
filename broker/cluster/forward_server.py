"""The leader's side of `broker.cluster.forwarding`: executes the requests that followers forward.

A leader holds them while it is not ready, or has used up its time slice. It then gives each user a time slice in
turn, first those who have not used one up lately, and keeps each client's order of arrival. A node that does not
lead returns them. The sends of its own clients that have waited for a leader take the same turns.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker.cluster.forward_wire import (
    BATCH_ENCODING,
    HEAD,
    IN_FLIGHT_BYTES_MAX,
    IN_FLIGHT_MAX,
    LEADER_WAIT_S,
    NODE_NAME,
    REQUEST_REST,
    Payload,
    head,
)
from broker.cluster.oneway_window import BARRIERS_PER_WINDOW
from broker.peer_messages import BARRIER_PASSED, BOUNCED, RESPONSE
from broker.shares import Shares, user_of
from quorate.access.control import Principal
from quorate.remoting.time_slices import RESET_AFTER_S, SOFT_LIMIT_S, TimeSlices

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.service import Caller, Flushable
    from broker.state.machine import BrokerState
    from quorate.runtime.env import Buffer

HELD_MAX: Final = 4 * IN_FLIGHT_MAX
HELD_BYTES_MAX: Final = 2 * IN_FLIGHT_BYTES_MAX
"""A leader that is not ready holds what four followers forward before backpressure stops them."""

COSTLY_S: Final = 1.0
"""For this long after a user has used up a time slice, the others go first."""
NOT_LEADING: Final = b"not leading"
"""Follows the head of a returned request if all later ones are returned too, so that it may be repeated in order."""

Execute = Callable[[Any, Payload], bool | None]
"""A function `(caller, payload)` that executes a forwarded request on this node. It raises ValueError if it cannot
parse the payload. It returns False for a one-way send that must wait, for an overloaded log or for its topic."""


class ForwardedConnection:
    """Acts as the client's connection while the leader executes a forwarded request.

    The response is sent to the follower that forwarded the request, which passes it on to the client.
    """

    __slots__ = (
        "_id",
        "_peer_id",
        "_server",
        "attributes",
        "closed_reason",
        "forwarded_principal",
        "peer",
        "principal",
    )

    is_forwarded = True

    def __init__(
        self, server: ForwardServer, peer_id: str, request_id: int, peer: tuple[str, int], user: str = ""
    ) -> None:
        self._server = server
        self._peer_id = peer_id
        self._id = request_id
        self.peer = peer
        is_node = user == NODE_NAME
        self.forwarded_principal = Principal("" if is_node else user, peer[0], is_node) if user else None
        """The sender as the follower has authenticated it. If None, this node must authenticate each request."""
        self.principal = self.forwarded_principal
        self.attributes: dict[str, Any] = {}
        self.closed_reason: str | None = None

    @property
    def peer_text(self) -> str:
        host, port = self.peer
        return f"{host}:{port}"

    @property
    def is_closed(self) -> bool:
        return self.closed_reason is not None

    def write(self, data: Buffer) -> None:
        """Send one whole response to the follower."""
        self._server.send_response(self._peer_id, self._id, data, user_of(self.principal))

    def bounce(self) -> None:
        """Tell the forwarding follower that the request was not executed, so it may try another leader."""
        self._server.send_bounce(self._peer_id, self._id)

    def flush(self) -> None:
        """Do nothing, because `write` has already passed the response to the Raft transport."""

    def close(self, reason: str = "") -> None:
        self.closed_reason = reason


class BatchConnection(ForwardedConnection):
    """The connection of all requests of a forwarded `Batch`. It buffers their responses, like a client's connection.

    `bounce` returns the whole batch, so it must not be called once any of the requests has been executed.
    """

    __slots__ = ("_responses",)

    def __init__(self, server: ForwardServer, peer_id: str, request_id: int, peer: tuple[str, int], user: str) -> None:
        super().__init__(server, peer_id, request_id, peer, user)
        self._responses: list[Buffer] = []

    def write(self, data: Buffer) -> None:
        """Queue one or more whole responses."""
        self._responses.append(data)
        self._server.flush_later(self)

    def flush(self) -> None:
        """Send the queued responses to the follower in one message."""
        if self._responses:
            responses, self._responses = self._responses, []
            super().write(b"".join(responses))

    def close(self, reason: str = "") -> None:
        """Make the follower close the client's connection. An empty response stands for that."""
        self.flush()
        super().write(b"")
        super().close(reason)


class _Held(NamedTuple):
    conn: Caller
    payload: Payload
    give_back: Callable[[], None]
    until: float
    number: int
    """The value of `served_total` at the request's arrival."""


class _Barrier(NamedTuple):
    number: int
    peer_id: str
    request_id: int
    user: str


class ForwardServer:
    """Serves forwarded requests. After a call of `on_held`, call `release_held` regularly while any is `held`."""

    def __init__(self, state: BrokerState, loop: NodeLoop, on_held: Callable[[], None]) -> None:
        self._state = state
        self._clock = state.env.clock
        self._raft = state.raft
        self._log = state.log
        self._on_held = on_held
        self.fronts: dict[int, Execute] = {}
        """The handler of each encoding."""
        self.is_oneway: Callable[[Payload], bool] = lambda _payload: False
        """Recognizes the requests whose client would not learn of a failure. A follower's window bounds them."""
        self._held: dict[str, dict[tuple[str, int], deque[_Held]]] = {}
        """The held requests by user and by the client's address, both in the order of their turns."""
        self._held_count, self._held_bytes = Shares(), Shares()
        self.own_clients: Counter[Caller] = Counter()
        """The number of held requests of each client that is connected to this node."""
        self._held_barriers: list[_Barrier] = []
        self._slices = TimeSlices()
        self._costly_until: dict[str, float] = {}
        self._released_at = -math.inf
        self._ready_at = math.inf
        """When this node last became ready. A request that had not expired by then never does."""
        self.served_total = 0
        self.flush_later: Callable[[Flushable], None] = loop.flush_later

    @property
    def held(self) -> int:
        return self._held_count.total

    def serve(self, peer_id: str, request_id: int, payload: bytes | memoryview) -> None:
        """Execute, hold or return the request in a follower's message."""
        raft = self._raft
        if raft.leader_id != raft.node_id:
            # A request travels only one hop. The client's node looks for the leader again.
            self.send_bounce(peer_id, request_id)
            return
        position = HEAD.size + REQUEST_REST.size
        if len(payload) < position:
            self._log.warning("forwarded request is too short", peer=peer_id, size=len(payload))
            return
        encoding, host_length, port, principal_length, header_length, body_length = REQUEST_REST.unpack_from(
            payload, HEAD.size
        )
        header_at = position + host_length + principal_length
        body_at = header_at + header_length
        if len(payload) != body_at + body_length:
            self._log.warning("forwarded request has the wrong length", peer=peer_id, size=len(payload))
            return
        host = bytes(payload[position : position + host_length]).decode("ascii", "replace")
        self.served_total += 1
        user = str(payload[position + host_length : header_at], "ascii", "replace") if principal_length else ""
        kind = BatchConnection if encoding == BATCH_ENCODING else ForwardedConnection
        conn = kind(self, peer_id, request_id, (host, port), user)
        operation = (encoding, bytes(payload[header_at:body_at]), bytes(payload[body_at:]))
        now, user = self._clock.monotonic(), user_of(conn.principal)
        self._slices.begin(now)
        if self._held and now >= self._released_at + RESET_AFTER_S:
            self.release_held(now)
        # Without access control, there is nobody to take turns with.
        is_due = raft.takes_requests and conn.peer not in self._held.get(user, ()) and (not user or self._has_time())
        if is_due and self._execute_in_slice(conn, operation, user):
            return
        # Returning the request would let the client's later ones overtake it. Without a response, it fails instead.
        has_room = self._held_count.room(user, HELD_MAX) and len(payload) <= self._held_bytes.room(user, HELD_BYTES_MAX)
        if has_room or (self.held < 2 * HELD_MAX and self.is_oneway(operation)):
            self.hold(conn, operation, user, conn.bounce)
        else:
            self._log.warning("forwarded request dropped: too many are waiting", peer=conn.peer_text, user=user)

    def hold(self, conn: Caller, payload: Payload, user: str, give_back: Callable[[], None]) -> None:
        """Execute a request in its user's turn, or call `give_back` if this node cannot."""
        until = math.inf  # a ready leader returns nothing for being late: that would drop a one-way send
        if not self._raft.takes_requests:
            until, self._ready_at = self._clock.monotonic() + LEADER_WAIT_S, math.inf
        request = _Held(conn, payload, give_back, until, self.served_total)
        self._held.setdefault(user, {}).setdefault(conn.peer, deque()).append(request)
        self._count(request, user, 1)
        self._on_held()

    def give_back(self, client: Caller) -> None:
        """Give back the held requests of one of `own_clients`."""
        for user in list(self._held) if client in self.own_clients else ():
            while client.peer in self._held.get(user, ()):
                self._take(user, client.peer).give_back()

    def _take(self, user: str, peer: tuple[str, int]) -> _Held:
        clients = self._held[user]
        request = clients[peer].popleft()
        self._count(request, user, -1)
        if not clients[peer]:
            del clients[peer]
        if not clients:
            del self._held[user]
        return request

    def _count(self, request: _Held, user: str, sign: int) -> None:
        self._held_count.add(user, sign)
        self._held_bytes.add(user, sign * (len(request.payload[1]) + len(request.payload[2])))
        if not (conn := request.conn).is_forwarded:
            self.own_clients[conn] += sign
            if not self.own_clients[conn]:
                del self.own_clients[conn]

    def _has_time(self) -> bool:
        return self._slices.spent < SOFT_LIMIT_S

    def _execute_in_slice(self, caller: Caller, payload: Payload, user: str) -> bool:
        began = self._clock.monotonic()
        is_done = self.execute(caller, payload)
        self._slices.spent += (now := self._clock.monotonic()) - began
        if self._slices.spent >= SOFT_LIMIT_S:
            self._costly_until = {each: until for each, until in self._costly_until.items() if until > now}
            self._costly_until[user] = now + COSTLY_S
        return is_done

    def execute(self, caller: Caller, payload: Payload) -> bool:
        """Return False if the request must be executed later, but before its user's other requests."""
        try:
            execute = self.fronts.get(payload[0])
            if execute is None:
                raise ValueError(f"unknown serialization {payload[0]}")
            return execute(caller, payload) is not False
        except ValueError as error:
            self._log.warning("forwarded request cannot be read", peer=caller.peer_text, reason=str(error))
            return True

    def send_bounce(self, peer_id: str, request_id: int) -> None:
        """Tell the forwarding node that its request was not executed here."""
        raft = self._raft
        raft.send_app(peer_id, head(BOUNCED, request_id) + NOT_LEADING * (raft.leader_id != raft.node_id))

    def send_response(self, peer_id: str, request_id: int, data: Buffer, user: str) -> None:
        """Send a response to the forwarding node, or drop it if that node is unreachable."""
        self._raft.send_app(peer_id, head(RESPONSE, request_id) + data, user)

    def release_held(self, now: float) -> None:
        """Execute the held requests if this node is ready. Return them if it no longer leads, or if they time out."""
        raft, held = self._raft, self._held
        self._slices.begin(now)
        self._ready_at = min(self._ready_at, now) if raft.takes_requests else math.inf
        for user in sorted(held, key=lambda each: self._costly_until.get(each, now) > now):
            for peer in list(held.get(user, ())):
                if raft.takes_requests and not self._has_time():
                    break
                self._release(user, peer, now)
        self._pass_barriers()
        self._released_at = self._clock.monotonic()

    def _release(self, user: str, peer: tuple[str, int], now: float) -> None:
        """Execute or return one client's requests, up to one that must wait. The client and its user then go last."""
        raft, held = self._raft, self._held
        while requests := held.get(user, {}).get(peer):
            is_due = raft.takes_requests and self._has_time()
            is_expired = requests[0].until <= min(now, self._ready_at)
            if not (is_due or is_expired or raft.leader_id != raft.node_id):
                return
            held[user] = held.pop(user)
            held[user][peer] = held[user].pop(peer)
            request = self._take(user, peer)
            if is_expired or not is_due:
                request.give_back()
            elif not self._execute_in_slice(request.conn, request.payload, user):
                held.setdefault(user, {}).setdefault(peer, requests).appendleft(request._replace(until=math.inf))
                self._count(request, user, 1)
                return

    def pass_barrier(self, peer_id: str, request_id: int, user: str) -> None:
        """Echo a follower's barrier, once its earlier sends are committed or returned: those of `user`, or else all."""
        alike = [each for each in self._held_barriers if (each.peer_id, each.user) == (peer_id, user)]
        if len(alike) >= BARRIERS_PER_WINDOW:
            self._held_barriers.remove(alike[-1])  # the new one confirms the same and more
        self._held_barriers.append(_Barrier(self.served_total, peer_id, request_id, user))
        self._pass_barriers()

    def _pass_barriers(self) -> None:
        barriers, self._held_barriers = self._held_barriers, []
        users = self._held.items() if barriers else ()
        oldest: dict[str, float] = {
            user: min(requests[0].number for requests in clients.values()) for user, clients in users
        }
        oldest[""] = min(oldest.values(), default=math.inf)
        for barrier in barriers:
            if oldest.get(barrier.user, math.inf) <= barrier.number:
                self._held_barriers.append(barrier)
            else:
                self._state.proposer.after_in_flight(partial(self._echo, barrier))

    def _echo(self, barrier: _Barrier, _failure: object) -> None:
        self._raft.send_app(barrier.peer_id, head(BARRIER_PASSED, barrier.request_id) + barrier.user.encode())
