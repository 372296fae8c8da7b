"""Dispatches incoming frames to their handlers, according to the route table (`broker.remoting.routes`).

All frames of one socket read are handled in one call. Sends and pulls are the hot paths, so their handlers get the raw
frames. Any other request is decoded first. Depending on its code, it is then served immediately, served once this node
has confirmed its leadership, or forwarded to the leader. With access control on, every request passes the `Gate` first.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from broker.cluster.forward_server import BatchConnection
from broker.cluster.forward_wire import BATCH_ENCODING, Payload
from broker.cluster.forwarding import BUNDLE_BYTES, Retry
from broker.errors import LogUnreadable
from broker.remoting.forward import ORDERED, RemotingOperation, SendBatch, leading_sends, parse_frames, rejection_fields
from broker.remoting.gate import Gate
from broker.remoting.overload import PAUSE_S, Overload, is_oneway
from broker.remoting.responses import RESPONSE_CODES, Client, DirectClient, memory_of
from broker.remoting.routes import (
    ANY,
    ASSUMED,
    HOLDER,
    LEADER,
    LOG,
    WITH_OFFSETS,
    HotHandler,
    HotRoute,
    Route,
    Routes,
)
from broker.remoting.send import SendProcessor
from broker.remoting.send_back import is_withheld
from broker.remoting.stale_offsets import respond_with_stale_offset
from broker.service import LOG_UNAVAILABLE, Done, Failure, failure_of
from broker.shares import user_of
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.access.control import Principal
from quorate.access.windows import LARGE_BYTES
from quorate.remoting.codes import SERIALIZE_JSON, SERIALIZE_ROCKETMQ, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.errors import BodyError, HeaderError, RemoteProtocolError
from quorate.remoting.fast_headers import decode_send
from quorate.remoting.frames import Frame, decode_frame, peek_code
from quorate.remoting.headers import require
from quorate.remoting.time_slices import SOFT_LIMIT_S

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from quorate.remoting.connection import Connection
    from quorate.remoting.requests import Unparsed

BAD_INPUT: Final = (HeaderError, BodyError)
"""The errors of a malformed request. The client gets SYSTEM_ERROR with the error's text."""
PULLED_AT_ONCE_BYTES: Final = 65_536
"""If a client has more than this many bytes of unsent responses, its next pull waits until the socket drains."""
SIGNED_AT_ONCE: Final = 256
"""The most requests whose signatures are verified together."""
_SHARED_BATCH_BYTES: Final = BUNDLE_BYTES // 8
"""The leader serves a forwarded batch in one step, for which other users wait."""
_COMMIT_CODE: Final = int(RequestCode.UPDATE_CONSUMER_OFFSET)
_QUERY_OFFSET_CODE: Final = int(RequestCode.QUERY_CONSUMER_OFFSET)


class _RequestBoundary:
    """Turns an exception in the handling of one frame into an error response.

    RemoteProtocolError concerns the whole connection, so it passes.
    """

    __slots__ = ("_request", "_router")

    def __init__(self, router: Router, code: int, frame: Frame, conn: Client) -> None:
        self._router, self._request = router, (code, frame, conn)

    def __enter__(self) -> None:
        return None

    def __exit__(self, _type: object, error: BaseException | None, _trace: object) -> bool:
        if error is None or isinstance(error, RemoteProtocolError):
            return False
        self._router.respond_to_error(*self._request, error)
        return True


def _user_of(conn: Client) -> str:
    """Return the likely sender of the next request. An unsigned one in between must not lift its limits."""
    return user_of(conn.principal) if conn.is_forwarded else cast(DirectClient, conn).user


def _is_oneway_request(payload: Payload) -> bool:
    with suppress(RemoteProtocolError):
        return payload[0] in (SERIALIZE_JSON, SERIALIZE_ROCKETMQ) and is_oneway(payload)
    return False


def _is_first_signed(gate: Gate, frame: Frame, conn: Client) -> bool:
    direct = cast("Connection", conn)
    return not direct.is_authenticated and gate.identify(frame, direct) is not None


class Router:
    """Implements the remoting server's `FrameHandler` for a broker node."""

    def __init__(self, broker: BrokerContext, routes: Routes, send: SendProcessor) -> None:
        self._broker = broker
        self._raft = broker.raft
        self._monotonic = broker.env.clock.monotonic
        self._turns = broker.loop.turns
        self.routes = routes
        # Plain numbers as keys: comparing with an enum member costs a call.
        self._routes = {int(code): route for code, route in routes.items() if isinstance(route, Route)}
        hot = {int(code): route for code, route in routes.items() if isinstance(route, HotRoute)}
        self._gate: Gate | None = None
        if broker.access_control.is_on:
            self._gate = Gate(broker, {int(code): route.permission for code, route in routes.items()})
        self._runs = {code: route.serve_run for code, route in self._routes.items() if route.serve_run}
        self._pulls = {code: self._guarded(code, each.handler) for code, each in hot.items() if each.node is ANY}
        self._sends = {code: self._guarded(code, each.handler) for code, each in hot.items() if each.node is LEADER}
        self._send = send
        self._parked = broker.sends.parked
        self._counters = broker.send_counters
        self._send_paths = broker.paths.sends
        self._overload = Overload(self._counters, send.responses)
        self.open_connections = 0
        self._forwarder = broker.forwarder
        self._forwarder.register(self.execute, SERIALIZE_JSON, SERIALIZE_ROCKETMQ)
        self._forwarder.register(self._execute_batch, BATCH_ENCODING)
        self._forwarder.server.is_oneway = _is_oneway_request

    def _guarded(self, code: int, handler: HotHandler) -> HotHandler:
        """Wrap a send or pull handler in the access check. With access control off, return it unchanged."""
        gate = self._gate
        if gate is None:
            return handler

        def handle_if_admitted(frame: Frame, conn: Client) -> None:
            if self._admit(gate, code, decode_frame(frame), frame, conn):
                handler(frame, conn)

        return handle_if_admitted

    def _admit(self, gate: Gate, code: int, request: Command, frame: Frame, conn: Client) -> bool:
        """Return whether access control allows the request. If not, the request has been rejected.

        Raises HeaderError or BodyError if the request is malformed.
        """
        verdict = gate.admit(code, request, frame, conn)
        if isinstance(verdict, Failure):
            self._reject(frame, conn, RESPONSE_CODES[verdict.code], verdict.message, rejection_fields(code))
        return verdict is True

    # ------------------------------------------------------------------------------------------------ FrameHandler

    def on_open(self, conn: Client) -> None:
        """Mark a new connection as unauthenticated if access control is enforced.

        The server buffers only a limited amount of request data for unauthenticated connections.
        """
        self.open_connections += 1
        cast("Connection", conn).is_authenticated = not self._broker.access.is_enforcing

    def on_close(self, conn: DirectClient) -> None:
        """Unregister the producers and consumers that used a closed connection, and drop its queued requests."""
        self.open_connections -= 1

        def leave(_busy: Failure | None = None) -> None:
            self._broker.loop.steps.once(id(conn), self._broker.clients.disconnected_in_steps(conn), conn.user)

        if conn.user:  # leaving large groups is costly, and a process closes all its connections at once
            self._turns.take(Principal(conn.user, ""), leave)
        else:
            leave()
        self._broker.owner_presence.disconnected(conn)
        if (front := self._broker.grpc.front) is not None:
            front.disconnected(conn)
        self._forwarder.forget(conn)
        self._broker.loop.flush_responses()

    def on_frames(self, conn: Client, frames: list[Frame]) -> list[Frame] | None:
        """Handle the requests of one socket read.

        Return any frames that cannot be handled yet, which the server must pass in again later. Raises
        RemoteProtocolError for an unreadable header, which closes the connection.
        """
        self._raft.defer_iteration()
        try:
            return self._handle_all(conn, frames, can_pause=True)
        except RemoteProtocolError:  # the server may not call `on_read_done`
            self._raft.iterate_now_if_idle()
            raise

    def take_unparsed(self, reads: list[Unparsed]) -> list[Unparsed]:
        """Store the sends at the start of each socket read on the fast path. See `TakeUnparsed`."""
        if not self._raft.takes_requests or not self._forwarder.is_caught_up() or self._is_overloaded():
            return reads
        self._raft.defer_iteration()
        stored = self._send.store_reads(reads)
        self._send_paths["immediate"] += stored.sends
        return stored.declined

    def on_read_done(self) -> None:
        """Replicate the sends, pops and acknowledgements of this socket read together, and flush the responses."""
        self._broker.pop_batcher.flush_if_due()
        self._raft.iterate_now_if_idle()
        self._broker.loop.flush_responses()

    # -------------------------------------------------------------------------------------------------- dispatching

    def _handle_all(self, conn: Client, frames: list[Frame], *, can_pause: bool) -> list[Frame] | None:
        """Handle frames in order. Return the remaining frames if they must wait, else None.

        With `can_pause`, frames wait once the read has used up its time, so that other clients get a turn.
        """
        is_leader = self._raft.takes_requests
        until = self._monotonic() + SOFT_LIMIT_S
        at = 0
        while at < len(frames):
            if at and can_pause and self._monotonic() > until:
                return frames[at:]
            code, count = peek_code(frames[at]), 1
            with _RequestBoundary(self, code, frames[at], conn):
                if self._gate is not None and can_pause and _is_first_signed(self._gate, frames[at], conn):
                    count = 0  # the server can now give the request its user's turn
                elif code in self._pulls:
                    count = self._handle_pull(self._pulls[code], frames[at], cast(DirectClient, conn))
                elif code in ORDERED and not (is_leader and (not can_pause or self._forwarder.is_caught_up(conn))):
                    count = self._handle_sends_on_follower(code, frames, at, conn, can_pause)
                elif code in self._sends:
                    count = self._handle_sends(code, frames, at, conn, can_pause)
                elif not is_leader and can_pause and _user_of(conn) and self._pauses(frames[at], conn, code):
                    count = 0
                else:
                    count = self._handle_others(code, frames, at, conn, is_leader)
            if not count:
                return frames[at:]
            at += count
        return None

    # Each of the next four methods handles the first frame, and possibly some after it. It returns their number, or 0
    # if the frame must wait.

    def _handle_pull(self, handler: HotHandler, frame: Frame, conn: DirectClient) -> int:
        """Serve a pull, unless its client has used up its time slice or has too many unsent responses."""
        if conn.outbox_bytes > PULLED_AT_ONCE_BYTES or not conn.has_time_slice:
            return 0
        handler(frame, conn)
        return 1

    def _handle_sends(self, code: int, frames: list[Frame], at: int, conn: Client, can_pause: bool) -> int:
        """Store sends on the fast path. Pass the first one to the send service if that path does not store it."""
        handler: HotHandler = self._overload.reject
        reason = "overload"
        if not self._is_overloaded() or self._may_have_share(conn):
            stored = self._send.store_fast(frames, at, conn)
            if stored.sends:
                self._send_paths["immediate"] += stored.sends
                if can_pause:  # the frames come from the client's socket
                    cast(DirectClient, conn).enable_fast_path()
                return stored.sends
            handler, reason = self._sends[code], stored.reason
        # Clients do not retry one-way sends, so these wait instead of being dropped.
        busy, user = self._counters.busy, _user_of(conn)
        if not (self._parked.is_full(user) and is_oneway(frames[at])):
            handler(frames[at], conn)
            if self._counters.busy == busy or not is_oneway(frames[at]):
                self._send_paths[reason] += 1
                return 1
            self._counters.retract_busy_oneway()
        if can_pause:
            cast(DirectClient, conn).pause(PAUSE_S)
        return 0

    def _handle_sends_on_follower(self, code: int, frames: list[Frame], at: int, conn: Client, can_pause: bool) -> int:
        """Forward sends to the leader, as one batch if possible, or the end of a transaction."""
        if can_pause and self._pauses(frames[at], conn, code):
            return 0
        if sends := leading_sends(frames, at, BUNDLE_BYTES if self._gate is None else _SHARED_BATCH_BYTES):
            self._forward_sends(sends, conn)
            return len(sends)
        self._dispatch(code, frames[at], conn, False)
        return 1

    def _pauses(self, frame: Frame, conn: Client, code: int) -> bool:
        """Pause the connection and return True if its request must wait before it is forwarded."""
        forwarder, user = self._forwarder, _user_of(conn)
        must_wait = code not in ORDERED and forwarder.holds_back_small(user)
        if not must_wait and (code in ORDERED or len(frame[1]) + len(frame[2]) > LARGE_BYTES):
            must_wait = conn in forwarder.server.own_clients or forwarder.is_congested(user, is_oneway(frame))
        if must_wait:
            cast(DirectClient, conn).pause(PAUSE_S)
        return must_wait

    def _handle_others(self, code: int, frames: list[Frame], at: int, conn: Client, is_leader: bool) -> int:
        serve_run, gate = self._runs.get(code) if is_leader else None, self._gate
        if serve_run is not None and gate is None and (end := serve_run(frames, at, conn)) > at:
            return end - at
        if serve_run is not None and gate is not None:
            run = frames[at : at + SIGNED_AT_ONCE]
            if count := gate.count_signed(code, run, conn, are_sends=False):
                # Otherwise each frame that is left would have all later signatures verified again.
                served = serve_run(run[:count], 0, conn)
                for frame in self._broker.state.steps.one_step(run[served:count]):
                    self._handle_all(conn, [frame], can_pause=False)
                    served += 1
                return served
        self._dispatch(code, frames[at], conn, is_leader)
        return 1

    def _is_overloaded(self) -> bool:
        return self._monotonic() < self._counters.last_busy_at + PAUSE_S

    def _may_have_share(self, conn: Client) -> bool:
        """Return whether an overloaded log may accept a send, judging by the sender of the previous request."""
        return self._gate is not None and (
            conn.principal is None or self._broker.state.log_reserve.has_room(conn.principal.user)
        )

    def execute(self, conn: Client, frame: Frame) -> bool:
        """Serve a request that another node forwarded here, or that was waiting when this node became the leader.

        Returns False if it must wait. Raises ValueError if the request is malformed.
        """
        try:
            if peek_code(frame) not in ORDERED:
                self._turns.take(conn.principal, partial(self._execute, conn, frame), len(frame[1]) + len(frame[2]))
                return True
            if not conn.is_forwarded:
                self._broker.loop.flush_later(conn)
            return self._handle_all(conn, [frame], can_pause=False) is None
        except RemoteProtocolError as error:
            raise ValueError(str(error)) from error

    def _execute(self, conn: Client, frame: Frame, failure: Failure | None) -> None:
        # Clients take an error for "no offset", and would not learn that a one-way commit was rejected.
        code = peek_code(frame)
        if failure is None or code == _QUERY_OFFSET_CODE or (code == _COMMIT_CODE and is_oneway(frame)):
            self._handle_all(conn, [frame], can_pause=False)
        else:
            self._reject(frame, conn, RESPONSE_CODES[failure.code], failure.message)
        if not conn.is_forwarded:
            self._broker.loop.flush_later(conn)

    def _execute_batch(self, conn: BatchConnection, payload: Payload) -> None:
        """Serve the sends of a forwarded `SendBatch`, like those of a socket read. Raises ValueError like `execute`."""
        if self._gate is not None and self._gate.may_turn_away(conn):
            conn.bounce()  # the follower forwards them again, one by one
            return
        try:
            self._handle_all(conn, parse_frames(payload[2]), can_pause=False)
        except RemoteProtocolError as error:
            conn.close(str(error))
            raise ValueError(str(error)) from error

    def _dispatch(self, code: int, frame: Frame, conn: Client, ready: bool) -> None:
        """Decode a request, and serve it or forward it to the leader.

        This is the slow path, which also handles the sends that a follower forwards alone. `ready` is True if this node
        is the leader and has applied the first entry of its term.
        """
        request = decode_frame(frame)
        route = self._routes.get(code)
        gate = self._gate
        if gate is not None and (route or code in self._sends) and not self._admit(gate, code, request, frame, conn):
            return
        if route is None:
            if code in self._sends:
                self._forward_send(request, frame, conn)
            elif not request.is_oneway:
                remark = f" request type {code} not supported"
                conn.write(encode_response(request, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark=remark))
            return
        for_leader = route.node is LEADER
        if route.node is HOLDER:
            # A message may be acknowledged before this node knows that it is committed.
            for_leader = require(request.ext, "offset", int) >= self._raft.committed_position
        if ready:
            if route.lead is not ASSUMED and (for_leader or route.node is ANY):
                self._confirm(route, request, frame, conn)
                return
        elif for_leader or (route.log is LOG and (not self._raft.is_serving or self._raft.has_trimmed_alone)):
            self._forwarder.submit(self._operation(route, request, frame, conn))
            return
        self._serve(route, request, frame, conn)

    def _forward_sends(self, sends: dict[int, Frame], conn: Client) -> None:
        """Forward `sends` as one batch. With access control, forward the allowed ones, in a batch for each sender."""
        state, loop, gate = self._broker.state, self._broker.loop, self._gate
        if gate is None:
            self._forwarder.submit_batch(SendBatch(state, loop, conn, sends))
            return
        batches: list[SendBatch] = []
        opaques, frames, at = list(sends), list(sends.values()), 0
        while at < len(frames):
            frame, code, count = frames[at], peek_code(frames[at]), 1
            with _RequestBoundary(self, code, frame, conn):
                request = decode_frame(frame)
                signed = gate.count_signed(code, frames[at : at + SIGNED_AT_ONCE], conn, are_sends=True)
                if signed or self._admit(gate, code, request, frame, conn):
                    count = signed or 1
                    if not batches or batches[-1].principal != conn.principal:
                        batches.append(SendBatch(state, loop, conn, {}))
                    admitted = opaques[at : at + count]
                    batches[-1].sends.update(zip(admitted, frames[at : at + count], strict=True))
                    batches[-1].rechecks.update(dict.fromkeys(admitted, gate.recheck(request, frame, conn)))
            at += count
        for batch in batches:
            self._forwarder.submit_batch(batch)

    def _forward_send(self, request: Command, frame: Frame, conn: Client) -> None:
        self._send_paths["follower"] += 1
        if b"REPLY_TO_CLIENT" in frame[1]:
            # The reply will be pushed on this node's connection. The leader reports an invalid header.
            with suppress(HeaderError):
                header = decode_send(frame)
                self._broker.requesters.note(conn, header.topic, header.properties.encode())
        self._forwarder.submit(self._operation(None, request, frame, conn))

    def _operation(self, route: Route | None, request: Command, frame: Frame, conn: Client) -> RemotingOperation:
        """Wrap a request for forwarding. `route` is None for a send."""
        recheck = None if self._gate is None else self._gate.recheck(request, frame, conn)
        retry = Retry.NEVER if route is None else route.effect.value
        return RemotingOperation(self._broker.state, self._broker.loop, conn, request, frame, retry, recheck)

    def _confirm(self, route: Route, request: Command, frame: Frame, conn: Client) -> None:
        """Serve the request once a quorum has confirmed that this node leads."""

        def done(failure: Failure | None) -> None:
            with self._broker.failures.connection(conn.peer_text), _RequestBoundary(self, request.code, frame, conn):
                if failure is None and not self._raft.is_ready_leader:
                    self._forwarder.submit(operation)
                elif failure is None and (denied := operation.withdrawn()) is not None:  # it has waited for its turn
                    operation.fail(denied)
                elif failure is None:
                    conn.principal = operation.principal  # another user's request may have arrived meanwhile
                    self._serve(route, request, frame, conn)
                elif request.code == RequestCode.QUERY_CONSUMER_OFFSET:
                    respond_with_stale_offset(self._broker, request, conn)
                else:
                    self._reject(frame, conn, RESPONSE_CODES[failure.code], failure.message)
            self._broker.loop.flush_later(conn)

        def confirmed(failure: Failure | None) -> None:
            take(operation.principal, lambda busy: done(failure or busy), len(frame[1]) + memory_of(request))

        operation = self._operation(route, request, frame, conn)
        take: Callable[[Principal | None, Done, int], None] = self._turns.take
        user = operation.principal
        if route.permission.change and user and user.user and not self._broker.access_control.is_super(user):
            take = partial(self._turns.take_for_change, self._broker.state.proposer.after_in_flight)
        self._broker.pop_batcher.flush()  # the request may read the POP tables
        self._forwarder.confirm_leader(operation, confirmed, with_offsets=route.lead is WITH_OFFSETS)

    def _serve(self, route: Route, request: Command, frame: Frame, conn: Client) -> None:
        if self._gate is not None:
            conn = self._gate.audited(request, frame, conn)
        response = route.handler(request, conn)
        if response is not None and not request.is_oneway:
            conn.write(response)

    # ------------------------------------------------------------------------------------------------------ failures

    def _reject(self, frame: Frame, conn: Client, code: int, remark: str, fields: dict[str, str] | None = None) -> None:
        request = decode_frame(frame)
        if not request.is_oneway:
            response = encode_response(request, code, fields or {}, remark=remark)
            if not is_withheld(request, conn, response):
                conn.write(response)
        elif request.code in self._sends:
            self._counters.dropped_oneway["rejected"] += 1

    def respond_to_error(self, code: int, frame: Frame, conn: Client, error: BaseException) -> None:
        """Respond to a request whose handling raised `error`. Raises the errors that no boundary may contain."""
        reject = partial(self._reject, frame, conn, ResponseCode.SYSTEM_ERROR)
        if isinstance(error, BAD_INPUT):
            reject(str(error))
        elif isinstance(error, NotLeader | Overloaded | TooLarge | LogUnreadable):
            failure = LOG_UNAVAILABLE if isinstance(error, LogUnreadable) else failure_of(error)
            self._reject(frame, conn, RESPONSE_CODES[failure.code], failure.message)
        else:
            respond = partial(self._respond_with_stale_offset, frame, conn) if code == _QUERY_OFFSET_CODE else reject
            with self._broker.failures.request(code, conn.peer_text, respond):
                raise error

    def _respond_with_stale_offset(self, frame: Frame, conn: Client, _description: str) -> None:
        """Clients take any error response to an offset query for "no offset", and might then skip messages."""
        respond_with_stale_offset(self._broker, decode_frame(frame), conn)
