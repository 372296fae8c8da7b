"""Forwards gRPC calls to the leader of this node's Raft group, and serves the calls that followers forward.

Most calls arrive at a follower, so this differs from `broker.cluster.forwarding` in three ways. Calls of any kind and
from any client share a peer message, and so do their responses. A call waits for a leader until just before its own
deadline. And the leader learns when a client no longer waits, so that long polls need not be shortened.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import trio

from broker.cluster.forwarding import BUNDLE_BYTES, RETRY_INTERVAL_S
from broker.grpc.backlog import Backlog, Pending, Withdrawn
from broker.grpc.methods import Method
from broker.grpc.rpc import Dispatcher, Rpc
from broker.peer_messages import GRPC_CALLS, GRPC_RESULTS, first_request_id
from broker.peer_versions import FORWARDED_GRPC_SINCE
from broker.shares import user_of
from dledger.core.types import BODY_BYTES_MAX
from quorate._limits import LARGE_POP_BYTES
from quorate.grpc import messages as pb
from quorate.grpc.relay import RelayedCall
from quorate.grpc.status import status_response
from quorate.remoting.fastjson import DECODE_ERRORS
from quorate.remoting.time_slices import SOFT_LIMIT_S

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState

MESSAGE_BYTES_MAX: Final = BODY_BYTES_MAX + 256 * 1024
"""The largest request or response message that fits into a peer message."""
WATCH_INTERVAL_S: Final = 0.1
"""How often deadlines and peer connections are checked while calls are in flight."""
_BETWEEN_SLICES_S: Final = 0.001
"""A new leader's pause between time slices of queued calls. Any pause lets it read its sockets and commit."""

_BOUNCED: Final = -1
"""In place of a result's message count: the call was not executed, and may be sent to another leader."""
_LOST: Final = -2
"""In place of a result's message count: the call may have been executed, but will get no response."""

_Result = tuple[int, int, Sequence[bytes]]
"""A call's id, the number of its response messages, and the next of those messages. A large response has several."""
_decode_calls: Final = msgspec.msgpack.Decoder(tuple[list[tuple[int, RelayedCall]], list[int]]).decode
_decode_results: Final = msgspec.msgpack.Decoder(list[tuple[int, int, list[bytes]]]).decode
_encode: Final = msgspec.msgpack.Encoder().encode
_CALLS: Final = bytes([GRPC_CALLS])
_RESULTS: Final = bytes([GRPC_RESULTS])


class _Route(NamedTuple):
    """The way to the leader. If any part of it changes, the responses to calls in flight may never come."""

    leader: str
    term: int
    connections: object


class _Follower:
    """The calls that one follower has forwarded to this node, and the results that have yet to be sent to it."""

    def __init__(self, state: BrokerState, loop: NodeLoop, peer_id: str) -> None:
        self._state = state
        self._loop = loop
        self.peer_id = peer_id
        self.connections = state.raft.connections_to(peer_id)
        self.calls: dict[int, PeerRpc] = {}
        self._results: list[_Result] = []
        self._nbytes = 0
        self._user = ""
        """The user for whom the results count while they wait for the connection."""

    def respond(self, number: int, messages: Sequence[bytes], user: str) -> None:
        self.calls.pop(number, None)
        nbytes = sum(map(len, messages))
        if nbytes <= BUNDLE_BYTES:
            self._add((number, len(messages), messages), nbytes, user)
        elif max(map(len, messages)) <= MESSAGE_BYTES_MAX:
            for message in messages:
                self._add((number, len(messages), [message]), len(message), user)
        else:
            text = f"a message of the response has more than {MESSAGE_BYTES_MAX} bytes, which only the leader can send"
            self.respond(number, [status_response(pb.Code.PAYLOAD_TOO_LARGE, text)], user)

    def give_back(self, rpc: PeerRpc, outcome: int) -> None:
        """End a call on this node without a response, and let the follower decide whether to retry it."""
        rpc.cancel()
        self._add((rpc.number, outcome, ()), 0, self._user)

    def _add(self, result: _Result, nbytes: int, user: str) -> None:
        if self._nbytes + nbytes > BUNDLE_BYTES or (user != self._user and self._nbytes > LARGE_POP_BYTES):
            self.flush()
        self._user = user
        self._results.append(result)
        self._nbytes += nbytes + 16
        self._loop.flush_later(self)

    def flush(self) -> None:
        if self._results:
            results, self._results, self._nbytes = self._results, [], 0
            self._state.raft.send_app(self.peer_id, _RESULTS + _encode(results), self._user)

    def check_connections(self) -> None:
        """End the follower's calls if a connection to it has broken, so that no long poll takes messages for nobody."""
        connections = self._state.raft.connections_to(self.peer_id)
        if connections != self.connections:
            self.connections = connections
            for rpc in list(self.calls.values()):
                self.give_back(rpc, _LOST)


class PeerRpc(Rpc):
    """A call that a follower has forwarded to this node."""

    __slots__ = ("follower", "number")

    def __init__(self, front: Dispatcher, call: RelayedCall, now: float, follower: _Follower, number: int) -> None:
        Rpc.__init__(self, front, call.method, call.body, call.sender, None, now + call.timeout_s)
        self.is_final, self.via = call.is_final, call.via
        self.follower = follower
        self.number = number

    @property
    def forwarded_by(self) -> str:
        return self.follower.peer_id

    def cancel(self) -> None:
        self.follower.calls.pop(self.number, None)
        super().cancel()

    def _respond(self, messages: Sequence[bytes]) -> None:
        self.follower.respond(self.number, messages, user_of(self.principal))


class LeaderForwarder:
    """Passes calls to the leader, and holds them while there is none.

    `admit` checks and dispatches a call that a follower has forwarded. `serve` executes a queued call once this node is
    the leader.
    """

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        front: Dispatcher,
        methods: Mapping[str, Method],
        withdrawn: Withdrawn,
        admit: Callable[[Rpc], None],
        serve: Callable[[Rpc], None],
    ) -> None:
        self._state = state
        self._loop = loop
        self._raft = state.raft
        self._clock = state.env.clock
        self._front = front
        self._admit = admit
        self._serve = serve
        self.backlog = Backlog(methods, withdrawn, self._abandoned)
        self.forwarded_total = 0
        self._route: _Route | None = None
        """The route on which the calls in flight were sent."""
        self._cancelled: list[int] = []
        self._parts: dict[int, list[bytes]] = {}
        """The response messages received so far, for calls whose response needs several peer messages."""
        self._is_paused = False
        """Whether sending waits for the next `pump`, because the leader could not take the last calls."""
        self._served_at: dict[str, float] = {}
        self._next_number = first_request_id(state.env.ids) + 1
        self._followers: dict[str, _Follower] = {}
        self._work = trio.Event()
        loop.peer_messages.subscribe(self._calls_received, GRPC_CALLS)
        loop.peer_messages.subscribe(self._results_received, GRPC_RESULTS)
        # Responses that have arrived together with the news of an election are delivered before deferred calls run.
        state.on_role.append(lambda *_role: loop.defer(self.pump))

    # ------------------------------------------------------------------------------------------- on the client's node

    def submit(self, rpc: Rpc, *, is_returned: bool = False) -> None:
        """Send a call to the leader at the next flush, or as soon as there is a leader."""
        if len(rpc.body) > MESSAGE_BYTES_MAX:
            rpc.reject(pb.Code.MESSAGE_BODY_TOO_LARGE, f"the request has more than {MESSAGE_BYTES_MAX} bytes")
            return
        self.backlog.add(rpc, self._clock.monotonic(), is_returned=is_returned)
        self._loop.flush_later(self)
        self._work.set()

    def _abandoned(self, number: int) -> None:
        self._parts.pop(number, None)
        self._cancelled.append(number)
        self._loop.flush_later(self)

    def _current_route(self) -> _Route | None:
        """Return the route to the leader, or None if no other node is known to lead or that node is not connected."""
        leader = self._raft.leader_id
        connections = None if leader is None else self._raft.connections_to(leader)
        return None if leader is None or connections is None else _Route(leader, self._raft.term, connections)

    def flush(self) -> None:
        """Send the queued calls and the cancellations, unless the leader has changed since the last `pump`."""
        if not self._is_paused and self.backlog.queued:
            route = self._current_route()
            if route is not None and route == self._route:
                self._send_queued(route.leader)
            elif route is not None:
                self.pump()
                self._loop.flush_responses()
        self._send_cancellations()

    def _send_cancellations(self) -> None:
        if self._cancelled and self._route is not None:
            self._raft.send_app(self._route.leader, _CALLS + _encode(((), self._cancelled)))
        self._cancelled.clear()

    def _send_queued(self, leader: str) -> None:
        bundle: list[Pending] = []
        nbytes = 0
        for pending in self.backlog.in_order():
            if type(pending.rpc) is PeerRpc:
                continue
            if bundle and nbytes + pending.nbytes > BUNDLE_BYTES:
                if not self._send(leader, bundle):
                    return
                bundle, nbytes = [], 0
            bundle.append(pending)
            nbytes += pending.nbytes
        if bundle:
            self._send(leader, bundle)

    def _send(self, leader: str, bundle: list[Pending]) -> bool:
        now, first, via = self._clock.monotonic(), self._next_number, self.backlog.via
        calls = [(number, pending.rpc.relayed(now, via)) for number, pending in enumerate(bundle, first)]
        if not self._raft.send_app(leader, _CALLS + _encode((calls, ()))):
            self._is_paused = True
            return False
        for number, pending in enumerate(bundle, first):
            self.backlog.sent(pending, number)
        self._next_number += len(bundle)
        self.forwarded_total += len(bundle)
        return True

    def _results_received(self, peer_id: str, payload: bytes) -> None:
        try:
            results = _decode_results(memoryview(payload)[1:])
        except DECODE_ERRORS as error:
            self._state.log.warning("forwarded gRPC results cannot be read", peer=peer_id, reason=str(error))
            return
        backlog = self.backlog
        for number, count, messages in results:
            pending = backlog.in_flight.get(number)
            if pending is None:
                continue  # the call has ended, or was forwarded again
            if count == len(messages):
                backlog.remove(pending).reply(*messages)
            elif count < 0:
                self._is_paused = True
                (backlog.queue_again if count == _BOUNCED else backlog.lost)(pending)
            else:
                parts = self._parts.setdefault(number, [])
                parts += messages
                if len(parts) >= count:
                    backlog.remove(pending).reply(*self._parts.pop(number))
        if backlog.queued:
            self._loop.flush_later(self)

    def pump(self) -> None:
        """Retry the calls that were sent to a former leader, and send, execute or fail the queued calls."""
        raft, backlog = self._raft, self.backlog
        route = self._current_route()
        self._is_paused = False
        if route != self._route or route is None:
            # Until there is another leader, a call that cannot be retried may as well wait for the old one.
            is_replaced = route is not None or raft.takes_requests
            for pending in list(backlog.in_flight.values()):
                if is_replaced or backlog.may_retry(pending):
                    backlog.lost(pending)
            self._send_cancellations()
        is_too_old = route is not None and route.leader in raft.older_members(FORWARDED_GRPC_SINCE)
        if route is not None:
            self._route = None if is_too_old else route
        if raft.leader_id != raft.node_id:
            # A call travels only one hop. The client's node looks for the leader again.
            for rpc in [pending.rpc for pending in backlog.in_order()]:
                if isinstance(rpc, PeerRpc):
                    rpc.follower.give_back(rpc, _BOUNCED)
        backlog.expire(self._clock.monotonic(), self._why_queued)
        if raft.takes_requests:
            self._serve_queued()
        elif route is not None and is_too_old:
            text = f"the leader {route.leader} of {self._state.config.broker_name} runs a release without gRPC"
            for pending in backlog.in_order():
                backlog.give_up(pending, pb.Code.UNSUPPORTED, f"{text}; finish the upgrade first")
        elif route is not None:
            self._send_queued(route.leader)

    def _serve_queued(self) -> None:
        """As the new leader, serve queued calls for one time slice, first those of the user whose turn is oldest."""
        backlog, until = self.backlog, self._clock.monotonic() + SOFT_LIMIT_S
        self._served_at = {user: self._served_at.get(user, 0.0) for user in backlog.counts.by_user}
        for pending in sorted(backlog.in_order(), key=lambda each: (self._served_at[each.user], each.user)):
            if not self._raft.takes_requests or (pending.user and self._clock.monotonic() > until):
                return
            self._served_at[pending.user] = self._clock.monotonic()
            if pending.order in backlog.queued and not (rpc := backlog.remove(pending)).is_closed:
                self._serve(rpc)

    def _why_queued(self) -> str:
        return f"the Raft group {self._state.config.broker_name} has no reachable leader (term {self._raft.term})"

    # -------------------------------------------------------------------------------------------------- on the leader

    def _calls_received(self, peer_id: str, payload: bytes) -> None:
        try:
            calls, cancelled = _decode_calls(memoryview(payload)[1:])
        except DECODE_ERRORS as error:
            self._state.log.warning("forwarded gRPC calls cannot be read", peer=peer_id, reason=str(error))
            return
        follower = self._followers.get(peer_id)
        if follower is None:
            follower = self._followers[peer_id] = _Follower(self._state, self._loop, peer_id)
        follower.check_connections()
        for number in cancelled:
            if (rpc := follower.calls.get(number)) is not None:
                rpc.cancel()
        now, is_leader = self._clock.monotonic(), self._raft.leader_id == self._raft.node_id
        for number, call in calls:
            rpc = follower.calls[number] = PeerRpc(self._front, call, now, follower, number)
            if is_leader:
                self._admit(rpc)
            else:
                follower.give_back(rpc, _BOUNCED)
        self._work.set()

    def _watch_followers(self) -> None:
        now = self._clock.monotonic()
        for follower in self._followers.values():
            follower.check_connections()
            for rpc in [rpc for rpc in follower.calls.values() if rpc.deadline <= now]:
                rpc.cancel()

    async def run(self) -> None:
        """Retry and expire calls until cancelled. Cancel-safe."""
        while True:
            if not self.backlog and not any(follower.calls for follower in self._followers.values()):
                self._work = trio.Event()
                await self._work.wait()
            pause_s = _BETWEEN_SLICES_S if self._raft.takes_requests else RETRY_INTERVAL_S
            await self._clock.sleep(pause_s if self.backlog.queued else WATCH_INTERVAL_S)
            self._watch_followers()
            self.pump()
            self._loop.flush_responses()
