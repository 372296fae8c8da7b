"""Dispatches incoming frames to their handlers, according to the route table (`broker.remoting.routes`).

All frames of one socket read are handled in one call. Sends and pulls are the hot paths, so their handlers get the raw
frames. Any other request is decoded first. Depending on its code, it is then served immediately, served once this node
has confirmed its leadership, or forwarded to the leader. With access control on, every request passes the `Gate` first.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

from broker.cluster.forwarding import BATCH_ENCODING, BatchConnection, Payload
from broker.errors import UNEXPECTED
from broker.remoting.forward import RemotingOperation, SendBatch, leading_sends, parse_frames, rejection_fields
from broker.remoting.gate import Gate
from broker.remoting.overload import PAUSE_S, Overload, is_oneway
from broker.remoting.responses import RESPONSE_CODES, Client, DirectClient
from broker.remoting.routes import (
    ANY,
    ASSUMED,
    HOLDER,
    LEADER,
    LOG,
    READS,
    WITH_OFFSETS,
    HotHandler,
    HotRoute,
    Route,
    Routes,
)
from broker.remoting.send import SendProcessor
from broker.remoting.stale_offsets import respond_with_stale_offset
from broker.service import Failure, failure_of
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.remoting.codes import SERIALIZE_JSON, SERIALIZE_ROCKETMQ, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.errors import BodyError, HeaderError, RemoteProtocolError
from quorate.remoting.fast_headers import decode_send
from quorate.remoting.frames import Frame, decode_frame, peek_code
from quorate.remoting.headers import require

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from quorate.remoting.connection import Connection

BAD_INPUT: Final = (HeaderError, BodyError)
"""The errors of a malformed request. The client gets SYSTEM_ERROR with the error's text."""
PULLED_AT_ONCE_BYTES: Final = 65_536
"""If a client has more than this many bytes of unsent responses, its next pull waits until the socket drains."""
_SEND_CODE: Final = int(RequestCode.SEND_MESSAGE_V2)


class _TimeSliceOver(Exception):
    """Raised to pause a client's pulls, so that its queued responses can be sent and other clients get a turn."""


def _time_sliced(take_cached: Callable[[Frame, DirectClient], bool] | None, pull: HotHandler) -> HotHandler:
    """Wrap a pull handler so that one client's many pulls cannot delay other clients.

    The wrapper raises `_TimeSliceOver` if the client has used up its time slice or has too many unsent responses. It
    calls `pull` only if `take_cached` does not serve the frame.
    """

    def pull_time_sliced(frame: Frame, conn: DirectClient) -> None:
        if conn.outbox_bytes > PULLED_AT_ONCE_BYTES or not conn.has_time_slice:
            raise _TimeSliceOver
        if take_cached is None or not take_cached(frame, conn):
            pull(frame, conn)

    return pull_time_sliced


class Router:
    """Implements the remoting server's `FrameHandler` for a broker node."""

    def __init__(self, broker: BrokerContext, routes: Routes, send: SendProcessor) -> None:
        self._broker = broker
        self._group = broker.group
        # Plain numbers as keys: comparing with an enum member costs a call.
        self._routes = {int(code): route for code, route in routes.items() if isinstance(route, Route)}
        hot = {int(code): route for code, route in routes.items() if isinstance(route, HotRoute)}
        self._gate: Gate | None = None
        if broker.access.is_on:
            self._gate = Gate(broker, {int(code): route.permission for code, route in routes.items()})
        self._runs = {
            code: route.take_run for code, route in self._routes.items() if route.take_run and self._gate is None
        }
        self._hot_on_others: dict[int, HotHandler] = {
            code: _time_sliced(route.take_cached, self._guarded(code, route.handler))
            for code, route in hot.items()
            if route.node is ANY
        }
        self._sends = {code: route.handler for code, route in hot.items() if route.node is LEADER}
        self._hot_on_leader: dict[int, HotHandler] = {
            **self._hot_on_others,
            **{code: self._guarded(code, handler) for code, handler in self._sends.items()},
        }
        self._counters = broker.sends.counters
        self._send_paths = broker.paths.sends
        self._overload = Overload(broker.env.clock.monotonic, self._counters, send.responses)
        self._hot_in_overload = {**self._hot_on_others, **dict.fromkeys(self._sends, self._overload.reject)}
        self._native = {code: route.take_native for code, route in hot.items() if route.take_native is not None}
        self.open_connections = 0
        self._forwarder = broker.forwarder
        self._forwarder.register(self.execute, SERIALIZE_JSON, SERIALIZE_ROCKETMQ)
        self._forwarder.register(self._execute_batch, BATCH_ENCODING)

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
        """Return whether access control allows the request. If not, the request has been rejected."""
        try:
            verdict = gate.admit(code, request, frame, conn)
        except BAD_INPUT as error:
            self._reject(frame, conn, ResponseCode.SYSTEM_ERROR, str(error))
            return False
        except UNEXPECTED as error:
            self._respond_to_exception(frame, conn, error)
            return False
        if isinstance(verdict, Failure):
            self._reject(frame, conn, RESPONSE_CODES[verdict.code], verdict.message, rejection_fields(code))
        return verdict is True

    # ------------------------------------------------------------------------------------------------ FrameHandler

    def on_open(self, conn: Client) -> None:
        """Mark a new connection as unauthenticated if access control is enforced.

        The server buffers only a limited amount of request data for unauthenticated connections.
        """
        self.open_connections += 1
        cast("Connection", conn).is_authenticated = not self._broker.authorizer.is_enforcing

    def on_close(self, conn: Client) -> None:
        """Unregister the producers and consumers that used a closed connection, and drop its queued requests."""
        self.open_connections -= 1
        self._broker.clients.disconnected(conn)
        self._forwarder.forget(conn)
        self._broker.state.flush_responses()

    def on_frames(self, conn: Client, frames: list[Frame]) -> list[Frame] | None:
        """Handle the requests of one socket read.

        Return any frames that cannot be handled yet, which the server must pass in again later. Raises
        RemoteProtocolError for an unreadable header, which closes the connection.
        """
        self._group.defer_iteration()
        try:
            return self._take(conn, frames, can_pause=True)
        except RemoteProtocolError:  # the server may not call `on_read_done`
            self._group.iterate_now_if_idle()
            raise

    def take_unparsed(self, conn: Client, data: memoryview) -> int:
        """Store the sends at the start of a socket read on the fast path, and return their size in bytes.

        The server parses the rest of `data`, and passes it to `on_frames`.
        """
        take = self._native.get(_SEND_CODE)
        if take is None or not self._group.is_ready_leader or self._counters.busy != self._overload.seen:
            return 0
        self._group.defer_iteration()
        try:
            size, stored, _reason = take(data, 0, conn)
        except UNEXPECTED as error:
            self._broker.failures.note(_SEND_CODE, conn.peer_text, error)
            return 0  # `on_frames` tries these sends again, and responds to them
        self._send_paths["immediate"] += stored
        return size

    def _take(self, conn: Client, frames: list[Frame], *, can_pause: bool) -> list[Frame] | None:
        """Handle frames in order. Return the remaining frames if one of them must wait, else None.

        If `can_pause` is set and the broker is too busy for a one-way send, the connection is paused and the send
        waits. Dropping the send would lose it, because clients do not retry one-way sends.
        """
        counters = self._counters
        ready = self._group.is_ready_leader
        hot = self._hot_on_leader if ready else self._hot_on_others
        if ready and counters.busy != self._overload.seen and self._overload.is_on():
            hot = self._hot_in_overload
        native = self._native if hot is self._hot_on_leader else {}
        following = 0
        while following < len(frames):
            at = following
            following += 1
            frame = frames[at]
            code = peek_code(frame)
            handler = hot.get(code)
            if handler is None:
                if code in self._sends and (sends := leading_sends(frames, at)):
                    following = at + len(sends)
                    self._forward_sends(sends, conn)
                    continue
                if can_pause and code in self._sends and self._forwarder.is_congested() and is_oneway(frame):
                    cast(DirectClient, conn).pause(PAUSE_S)
                    return frames[at:]
                if ready and code in self._runs and (taken := self._take_run(code, frames, at, conn)) > at:
                    following = taken
                    continue
                self._dispatch(code, frame, conn, ready)
                continue
            try:
                reason = "overload" if hot is self._hot_in_overload else "no_extension"
                if code in native:
                    stopped_at, stored, reason = native[code](frames, at, conn)
                    if stored:
                        self._send_paths["immediate"] += stored
                        following = stopped_at
                        continue
                busy = counters.busy
                handler(frame, conn)
                if counters.busy != busy and can_pause and code in self._sends and is_oneway(frame):
                    counters.retract_busy_oneway()
                    cast(DirectClient, conn).pause(PAUSE_S)
                    return frames[at:]
                if code in self._sends:
                    self._send_paths[reason] += 1
            except _TimeSliceOver:
                return frames[at:]
            except BAD_INPUT as error:
                self._reject(frame, conn, ResponseCode.SYSTEM_ERROR, str(error))
            except UNEXPECTED as error:
                self._respond_to_exception(frame, conn, error)
        return None

    def _take_run(self, code: int, frames: list[Frame], at: int, conn: Client) -> int:
        """Pass the frames from `at` on to the route's `take_run`, and return the index of the first unhandled one."""
        try:
            return self._runs[code](frames, at, conn)
        except UNEXPECTED as error:
            self._respond_to_exception(frames[at], conn, error)
            return at + 1

    def on_read_done(self) -> None:
        """Propose the sends of this socket read as one log entry, and flush the queued responses."""
        self._group.iterate_now_if_idle()
        self._broker.state.flush_responses()

    # -------------------------------------------------------------------------------------------------- dispatching

    def execute(self, conn: Client, frame: Frame) -> None:
        """Serve a request that another node forwarded here, or that was waiting when this node became the leader.

        Raises ValueError if the request is malformed.
        """
        try:
            self._take(conn, [frame], can_pause=False)
        except RemoteProtocolError as error:
            raise ValueError(str(error)) from error
        if not conn.is_forwarded:
            self._broker.state.flush_later(conn)

    def _execute_batch(self, conn: BatchConnection, payload: Payload) -> None:
        """Serve the sends of a forwarded `SendBatch`, like those of a socket read. Raises ValueError like `execute`."""
        if self._gate is not None and self._gate.may_turn_away(conn):
            conn.bounce()  # the follower forwards them again, one by one
            return
        try:
            self._take(conn, parse_frames(payload[2]), can_pause=False)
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
            if code in self._hot_on_leader:
                self._forward_send(request, frame, conn)
            elif not request.is_oneway:
                remark = f" request type {code} not supported"
                conn.write(encode_response(request, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark=remark))
            return
        for_leader = route.node is LEADER
        if route.node is HOLDER:
            try:
                # A message may be acknowledged before this node knows that it is committed.
                for_leader = require(request.ext, "offset", int) >= self._group.committed_position
            except BAD_INPUT as error:
                self._reject(frame, conn, ResponseCode.SYSTEM_ERROR, str(error))
                return
        if ready:
            if route.lead is not ASSUMED and (for_leader or route.node is ANY):
                self._confirm(route, request, frame, conn)
                return
        elif for_leader or (route.log is LOG and not self._group.is_serving):
            self._forwarder.submit(self._operation(route, request, frame, conn))
            return
        self._serve(route, request, frame, conn)

    def _forward_sends(self, sends: dict[int, Frame], conn: Client) -> None:
        """Forward `sends` as one batch. With access control, forward the allowed ones, in a batch for each sender."""
        state, gate = self._broker.state, self._gate
        if gate is None:
            self._forwarder.submit_batch(SendBatch(state, conn, sends))
            return
        batches: list[SendBatch] = []
        for opaque, frame in sends.items():
            request = decode_frame(frame)
            if self._admit(gate, peek_code(frame), request, frame, conn):
                if not batches or batches[-1].principal != conn.principal:
                    batches.append(SendBatch(state, conn, {}))
                batches[-1].sends[opaque] = frame
                batches[-1].rechecks[opaque] = gate.recheck(request, frame, conn)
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
        is_idempotent = route is not None and route.effect is READS
        return RemotingOperation(self._broker.state, conn, request, frame, is_idempotent, recheck)

    def _confirm(self, route: Route, request: Command, frame: Frame, conn: Client) -> None:
        """Serve the request once a quorum has confirmed that this node leads."""

        def done(failure: Failure | None) -> None:
            if failure is None:
                conn.principal = operation.principal  # another user's request may have arrived meanwhile
                self._serve(route, request, frame, conn)
            elif request.code == RequestCode.QUERY_CONSUMER_OFFSET:
                respond_with_stale_offset(self._broker, request, conn)
            else:
                self._reject(frame, conn, RESPONSE_CODES[failure.code], failure.message)
            self._broker.state.flush_later(conn)

        operation = self._operation(route, request, frame, conn)
        self._forwarder.confirm_leader(operation, done, with_offsets=route.lead is WITH_OFFSETS)

    def _serve(self, route: Route, request: Command, frame: Frame, conn: Client) -> None:
        try:
            if self._gate is not None:
                conn = self._gate.audited(request, frame, conn)
            response = route.handler(request, conn)
            if response is not None and not request.is_oneway:
                conn.write(response)
        except BAD_INPUT as error:
            self._reject(frame, conn, ResponseCode.SYSTEM_ERROR, str(error))
        except (NotLeader, Overloaded, TooLarge) as error:
            failure = failure_of(error)
            self._reject(frame, conn, RESPONSE_CODES[failure.code], failure.message)
        except UNEXPECTED as error:
            self._respond_to_exception(frame, conn, error)

    # ------------------------------------------------------------------------------------------------------ failures

    def _reject(self, frame: Frame, conn: Client, code: int, remark: str, fields: dict[str, str] | None = None) -> None:
        request = decode_frame(frame)
        if not request.is_oneway:
            conn.write(encode_response(request, code, fields or {}, remark=remark))
        elif request.code in self._sends:
            self._counters.dropped_oneway["rejected"] += 1

    def _respond_to_exception(self, frame: Frame, conn: Client, error: BaseException) -> None:
        request = decode_frame(frame)
        remark = self._broker.failures.note(request.code, conn.peer_text, error)
        if not request.is_oneway:
            conn.write(encode_response(request, ResponseCode.SYSTEM_ERROR, {}, remark=remark))
