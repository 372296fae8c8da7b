"""Dispatches gRPC calls to their handlers, according to the dispatch table (`broker.grpc.methods`).

A call comes from a client, from a follower, or from another Raft group or a name server. Every node that it passes
checks its rights. It is then served, served once this node has confirmed its leadership, or forwarded to the leader.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
import trio
from google.protobuf.message import DecodeError

from broker.grpc.calls import ClientRpc, RelayedRpc, StreamRpc, WaitingRpc
from broker.grpc.forward import LeaderForwarder
from broker.grpc.gate import Gate
from broker.grpc.methods import ANY, CONFIRMED, Handlers, Method
from broker.grpc.other_groups import OtherGroups
from broker.grpc.relayed import RelayedCalls
from broker.grpc.rpc import Deliver, Rpc, code_of
from broker.grpc_loader import FrontStatistics, RelaySource
from broker.service import NOT_LEADER, Caller, ErrorCode, Failure, failure_of
from broker.shares import user_of
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate._limits import CLIENT_ID_CHARS, GRPC_LIST_ITEMS, GRPC_METADATA_BYTES
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import RECEIVE
from quorate.grpc.http2 import GrpcCode
from quorate.grpc.relay import TELEMETRY, RelayedCall, Sender
from quorate.grpc.signature import CLIENT_ID
from quorate.grpc.wire import exceeds_metadata_limit, validate_simple_request
from quorate.remoting.time_slices import HARD_LIMIT_S

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.storage.records import Record
    from quorate.access.control import Principal
    from quorate.grpc.server import Call, GrpcConnection

DEFAULT_TIMEOUT_S: Final = 60.0
"""The time limit of a call that has no deadline, and the longest one of a call from another Raft group."""
STOP_WAIT_S: Final = 1.0
"""How long a stopping node waits for its clients' unfinished calls."""
_STOP_POLL_S: Final = 0.01
_INTERNAL: Final = pb.Code.INTERNAL_SERVER_ERROR
_KINDS: Final[dict[str, type[ClientRpc]]] = {TELEMETRY: StreamRpc, RECEIVE: WaitingRpc}
_SEND: Final = "SendMessage"
_STOPPING: Final = "this broker is stopping"


class _Client:
    """Caches who made the last call on a connection. A stock client's headers change only once a second."""

    __slots__ = ("headers", "principal", "sender")

    def __init__(self) -> None:
        self.headers: Mapping[bytes, bytes] = {}
        self.sender = Sender("", 0, "", "")
        self.principal: Principal | None = None


class Front:
    """Implements the gRPC server's `CallHandler` for a broker node. Its background tasks run in `nursery`."""

    streaming_methods: Final = frozenset({TELEMETRY})

    def __init__(self, broker: BrokerContext, nursery: trio.Nursery) -> None:
        self._broker = broker
        state, loop = broker.state, broker.loop
        self._loop = loop
        self._raft = broker.raft
        self._clock = broker.env.clock
        self.has_namespaces = broker.config.grpc_namespaces
        self.handlers = handlers = Handlers(broker)
        self._methods = methods = handlers.methods
        self._gate = Gate(broker, methods) if broker.access_control.is_on else None
        self.forwarder = LeaderForwarder(state, loop, self, methods, self._withdrawn, self._admit, self._serve_queued)
        self._waiting_users = self.forwarder.backlog.counts.by_user
        self._other_groups = OtherGroups(state, loop, broker.registration, nursery, methods, self._withdrawn)
        self.relayed = RelayedCalls(state, loop, self, self._admit)
        self.connections: dict[GrpcConnection, _Client] = {}
        self._waiting: dict[WaitingRpc, None] = {}
        self._counts: Counter[str] = Counter()
        self._is_stopping = False
        if broker.access.is_enforcing:
            # First, so that a long poll is rejected before the services end it with an empty result.
            broker.access_control.on_changed.insert(0, self._rights_changed)
        for task in (self.forwarder.run, self.relayed.run, *handlers.tasks):
            broker.failures.start_soon(nursery, task)

    def push_check_back(self, client_id: str, transaction: int, half: Record) -> bool:
        return self.handlers.sessions.push_check_back(client_id, transaction, half)

    def statistics(self) -> FrontStatistics:
        calls = tuple(sorted(self._counts.items()))
        queued = len(self.forwarder.backlog.queued)
        return FrontStatistics(len(self.connections), queued, self.forwarder.forwarded_total, calls)

    # ---------------------------------------------------------------------------------------------------- CallHandler

    def on_open(self, connection: GrpcConnection) -> None:
        connection.is_authenticated = not self._broker.access.is_enforcing
        self.connections[connection] = _Client()
        if self._is_stopping:
            connection.close(_STOPPING)  # a failed handshake makes the client try the next address

    def on_close(self, connection: GrpcConnection) -> None:
        del self.connections[connection]
        self._loop.flush_responses()

    def on_calls(self, connection: GrpcConnection, calls: list[Call]) -> list[Call]:
        """Handle the calls of one socket read, in order. Return those that must wait for their user's next turn."""
        self._raft.defer_iteration()
        client, methods, counts = self.connections[connection], self._methods, self._counts
        began, flush_later = self._clock.monotonic(), self._loop.flush_later
        default_deadline = began + DEFAULT_TIMEOUT_S
        unhandled, access = deque(calls), self._broker.access
        may_share_check = access.is_enforcing or not access.is_on  # audit mode logs each call that lacks a right
        if self._gate is not None:
            self._gate.begin_read()
        while unhandled:
            is_over = not connection.is_authenticated or self._clock.monotonic() > began + HARD_LIMIT_S
            if is_over and len(unhandled) < len(calls):
                break
            if not connection.is_authenticated and self._gate is not None and self._gate.identify(unhandled[0]):
                break  # the server can now give the call its user's turn
            call = unhandled.popleft()
            name, count = call.method, len(unhandled) + 1
            method = methods.get(name)
            if method is None:
                call.finish(GrpcCode.UNIMPLEMENTED, f"the RPC {name} is not supported")
                continue
            if call.headers is not client.headers:
                client.headers, client.principal = call.headers, None
                client.sender = Sender.of(connection.peer, call.headers)
            kind = _KINDS.get(name, ClientRpc)
            rpc = kind(self, call, client.sender, client.principal, call.deadline or default_deadline, flush_later)
            if kind is not ClientRpc:  # `isinstance` is slow for an abstract class
                cast(WaitingRpc, rpc).track(self._waiting)
            rpc.unhandled = unhandled if may_share_check else None
            self._contain(rpc, self._accept, rpc, method, client)
            rpc.unhandled = None
            counts[name] += count - len(unhandled)
        return list(unhandled)

    def _accept(self, rpc: ClientRpc, method: Method, client: _Client) -> None:
        if client.principal is None and not self._identify(rpc, method, client):
            return
        if rpc.method == TELEMETRY:
            rpc.call.on_message = partial(self._contain, rpc, self._streamed, rpc, method)
        else:
            self._dispatch(rpc, method, rpc.call.connection)

    def on_read_done(self) -> None:
        """Replicate the changes of this socket read together, and flush the responses and the forwarded calls."""
        self.handlers.sends.store_gathered()
        self._broker.pop_batcher.flush_if_due()
        self._raft.iterate_now_if_idle()
        self._loop.flush_responses()

    # ------------------------------------------------------------------------------------------------------ admitting

    def _identify(self, rpc: Rpc, method: Method, client: _Client | None = None) -> bool:
        """Validate the call's client id and signature, and cache the result in `client`.

        Returns False if the call has been rejected.
        """
        if not 0 < len(rpc.sender.client_id) <= CLIENT_ID_CHARS:
            text = f"the header {CLIENT_ID.decode()} must have 1 to {CLIENT_ID_CHARS} characters"
            rpc.reject(pb.Code.CLIENT_ID_REQUIRED, text)
            return False
        gate = self._gate
        if gate is None:
            return True
        if gate.is_open(method):
            gate.recognize(rpc)
            return True
        if not gate.authenticate(rpc):
            return False
        if client is not None and rpc.principal is not None and rpc.principal.user:
            # Other nodes get the user's name instead of the signature, which could be replayed.
            client.sender = msgspec.structs.replace(rpc.sender, user=rpc.principal.user, authorization=b"", date=b"")
            rpc.sender, client.principal = client.sender, rpc.principal
            assert isinstance(rpc, ClientRpc)
            rpc.call.connection.connection.authenticated_as(rpc.principal.user)
        return True

    def serve_relayed(self, call: RelayedCall, source: RelaySource) -> None:
        """Handle a call from a name server or another Raft group."""
        timeout_s = call.timeout_s if call.timeout_s < DEFAULT_TIMEOUT_S else DEFAULT_TIMEOUT_S
        self.relayed.take(call, timeout_s, source)
        # The remoting front may run a driver iteration next, which must not flush sends while it applies an entry.
        self.handlers.sends.store_gathered()

    def disconnected(self, connection: Caller) -> None:
        self.relayed.disconnected(connection)

    def _admit(self, rpc: Rpc, keep: Callable[[], bool] | None = None) -> None:
        """Handle a call that another node has passed on, unless `keep` rejects it once its user is known."""
        method = self._methods.get(rpc.method)
        if method is None:
            rpc.reject(pb.Code.NOT_IMPLEMENTED, f"the RPC {rpc.method} is not supported")
        else:
            self._contain(rpc, self._accept_passed_on, rpc, method, keep)

    def _accept_passed_on(self, rpc: Rpc, method: Method, keep: Callable[[], bool] | None) -> None:
        if not self._identify(rpc, method) or not (keep is None or keep()):
            return
        if rpc.method == _SEND and not user_of(rpc.principal):
            self._dispatch(rpc, method, None)
        else:  # its connection carries the calls of all users, so even the check of its rights takes turns
            self.in_turn(rpc, partial(self._dispatch, rpc, method, None))

    def _streamed(self, rpc: Rpc, method: Method, body: bytes) -> None:
        """Handle one message of a Telemetry stream in its user's turn."""
        self.in_turn(rpc, partial(self._handle_streamed, rpc, method, body), len(body))

    def _handle_streamed(self, rpc: Rpc, method: Method, body: bytes) -> None:
        if (command := _decode(rpc, method, body)) is None:
            return
        if self._gate is None or self._gate.authorize(rpc, method, command):
            if command.HasField("settings"):
                rpc.body = body  # the rights that the stream needs from now on
            for listener in self.handlers.on_call:
                listener(rpc)
            self.run(rpc, method.handler, rpc, command)

    def _dispatch(self, rpc: Rpc, method: Method, connection: GrpcConnection | None) -> None:
        """Check the call's rights, and serve or forward it. Without `connection`, it was passed on and has its turn."""
        request, gate = None, self._gate
        if gate is not None and not gate.is_open(method):
            request = _decode(rpc, method, rpc.body)
            authorize = gate.authorize_send if connection and rpc.method == _SEND else gate.authorize
            if request is None or not authorize(rpc, method, request):
                return
        if connection is not None:
            for listener in self.handlers.on_call:
                listener(rpc)
        # The user's calls that are still queued go first, to keep the order.
        if method.node is ANY or (self._raft.takes_requests and user_of(rpc.principal) not in self._waiting_users):
            self._serve(rpc, request, has_turn=connection is None)
        else:
            self.forwarder.submit(rpc)

    def _withdrawn(self, rpc: Rpc) -> Failure | None:
        gate = self._gate
        return None if gate is None or gate.is_open(self._methods[rpc.method]) else gate.withdrawn(rpc)

    def _rights_changed(self) -> None:
        """End the streams, long polls and queued calls that the new users or rules no longer allow."""

        def check(rpc: Rpc) -> None:
            if not rpc.is_closed and (failure := self._withdrawn(rpc)) is not None:
                rpc.interrupt(pb.Code.FORBIDDEN, failure.message)

        calls: list[Rpc] = [*self._waiting, *self.relayed.open.values()]
        self._loop.steps.for_each(calls, check, lambda rpc: user_of(rpc.principal))
        self.forwarder.backlog.reject_withdrawn()
        self._other_groups.reject_withdrawn()

    # -------------------------------------------------------------------------------------------------------- serving

    def _serve_queued(self, rpc: Rpc) -> None:
        self._contain(rpc, self._serve, rpc, None)

    def _serve(self, rpc: Rpc, request: Any, *, has_turn: bool = False) -> None:
        method = self._methods[rpc.method]
        if request is None and (request := _decode(rpc, method, rpc.body)) is None:
            return
        if has_turn or rpc.method == _SEND:  # the work of a send is proportional to its bytes
            self._handle(rpc, method, request)
            return
        # A call that must wait is parsed again, because only its encoded size is charged.
        self.in_turn(rpc, lambda: self._serve(rpc, request, has_turn=True))
        request = None

    def in_turn(self, rpc: Rpc, then: Callable[[], None], nbytes: int = 0) -> None:
        def serve(failure: Failure | None) -> None:
            if failure is not None:
                rpc.interrupt(code_of(failure), failure.message)  # a stream's handler must forget it
            elif not rpc.is_closed:
                self.run(rpc, then)

        self._loop.turns.take(rpc.principal, serve, (nbytes or len(rpc.body)) + rpc.header_bytes)

    def _handle(self, rpc: Rpc, method: Method, request: Any) -> None:
        if method.node is not ANY and not self._raft.takes_requests:
            self.forwarder.submit(rpc)
        elif method.node is CONFIRMED:
            self.confirm_leader(rpc, partial(method.handler, rpc, request))
        else:
            rpc.caller.principal = rpc.principal
            method.handler(rpc, request)

    def run(self, rpc: Rpc, handler: Callable[..., object], *arguments: Any) -> None:
        """Call a handler, and end the call with an error if the handler raises one."""
        rpc.caller.principal = rpc.principal  # one connection may carry the calls of several users
        self._contain(rpc, handler, *arguments)

    def _contain(self, rpc: Rpc, step: Callable[..., object], *arguments: Any) -> None:
        """Run one step of a call inside the call's failure boundary."""
        try:
            step(*arguments)
        except Exception as error:  # a boundary costs more to build than most steps do
            with self._broker.failures.request(rpc.method, rpc.peer_text, partial(rpc.interrupt, _INTERNAL)):
                if not isinstance(error, NotLeader | Overloaded | TooLarge):
                    raise
                rpc.fail(failure_of(error))

    def confirm_leader(self, rpc: Rpc, then: Callable[[], None]) -> None:
        """Call `then` once a quorum has confirmed that this node leads (ReadIndex, Raft paper, section 8)."""
        version = self._broker.access_control.version

        def checked(reason: str | None) -> None:
            if version != self._broker.access_control.version and (failure := self._withdrawn(rpc)) is not None:
                rpc.fail(failure)
            elif reason is None and self._raft.is_ready_leader:
                then()
            else:
                rpc.fail(NOT_LEADER)
            self._raft.schedule_iteration()

        def confirmed(reason: str | None) -> None:
            if not rpc.is_closed:  # one confirmation releases any number of calls, so each needs a new turn
                self.in_turn(rpc, partial(checked, reason))

        self._broker.pop_batcher.flush()
        self._raft.read_index(partial(self._contain, rpc, confirmed))

    def to_leader(self, rpc: Rpc) -> None:
        self.forwarder.submit(rpc, is_returned=True)

    def ask_leader(self, rpc: Rpc, body: bytes, timeout_s: float, deliver: Deliver) -> None:
        # The leader would take a proxied client's call for its session.
        call = RelayedCall(rpc.method, msgspec.structs.replace(rpc.sender, is_proxied=False), body, timeout_s, True)
        asking = RelayedRpc(self, call, self._clock.monotonic() + timeout_s, deliver)
        asking.principal = rpc.principal
        self.forwarder.submit(asking)

    def takes_sends(self, broker_name: str) -> bool:
        return self._other_groups.takes_sends(broker_name)

    def to_group(self, rpc: Rpc, broker_name: str, body: bytes) -> None:
        if rpc.is_closed:
            return
        if rpc.is_final:
            text = f"the brokers disagree on whether the call belongs to {broker_name}; nothing was stored, try again"
            rpc.fail(Failure(ErrorCode.UNAVAILABLE, text))
        else:
            rpc.body, rpc.is_final = body, True
            self._other_groups.submit(rpc, broker_name)

    # ------------------------------------------------------------------------------------------------------- stopping

    async def stop(self) -> None:
        """Tell the clients to use another node, end their waiting calls, and briefly wait for their other calls."""
        self._is_stopping = True
        for connection in list(self.connections):
            connection.go_away()
        for listener in self.handlers.on_stop:
            listener()
        with self._clock.move_on_after(STOP_WAIT_S):
            while any(connection.open_calls for connection in self.connections):
                for rpc in list(self._waiting):
                    rpc.interrupt(pb.Code.MESSAGE_NOT_FOUND, _STOPPING)  # for a stream, this means UNAVAILABLE
                self._loop.flush_responses()
                await self._clock.sleep(_STOP_POLL_S)


def _decode(rpc: Rpc, method: Method, body: bytes) -> Any:
    """Return a request message of the call. Reject the call and return None if it is malformed or too large."""
    if exceeds_metadata_limit(rpc.method, body):
        text = f"the request, not counting message bodies, is over the limit of {GRPC_METADATA_BYTES} bytes"
        rpc.interrupt(pb.Code.BAD_REQUEST, text)
        return None
    try:
        request = method.request.FromString(body)
    except DecodeError:
        rpc.interrupt(pb.Code.BAD_REQUEST, f"the request is not a valid {method.request.DESCRIPTOR.name}")
        return None
    if len(body) > 2 * GRPC_LIST_ITEMS and (problem := validate_simple_request(rpc.method, request, len(body))):
        rpc.interrupt(pb.Code.BAD_REQUEST, problem)
        return None
    return request
