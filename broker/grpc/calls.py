"""The kinds of `Rpc`, which differ in where the call came from and so in where its response goes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from broker.grpc.rpc import Deliver, Dispatcher, Rpc
from broker.token_buckets import Rate
from quorate.grpc import messages as pb
from quorate.grpc.clients import traits_of
from quorate.grpc.relay import RelayedCall, Sender
from quorate.grpc.status import status_response, stream_error

if TYPE_CHECKING:
    from broker.service import Caller, Flushable
    from quorate.access.control import Principal
    from quorate.grpc.server import Call

_RELAYED_BYTES_PER_S: Final = 1024 * 1024
_RELAYED_AHEAD_S: Final = 16.0
"""A name server hides how far its client is behind. So the client is assumed to read at that rate, and may lag this."""


class ClientRpc(Rpc):
    """A call of a client that is connected to this node."""

    __slots__ = ("_flush_later", "call", "unhandled")

    def __init__(
        self,
        front: Dispatcher,
        call: Call,
        sender: Sender,
        principal: Principal | None,
        deadline: float,
        flush_later: Callable[[Flushable], None],
    ) -> None:
        Rpc.__init__(self, front, call.method, call.body, sender, principal, deadline)
        self.call = call
        self._flush_later = flush_later
        call.on_cancel = self.cancel
        self.unhandled: deque[Call] | None = None
        """The later calls of this socket read, while the front waits for this call's handler, which may remove some.

        It may serve only `followers` that need the same rights as this call."""

    def followers(self) -> Iterator[Call]:
        """Yield the first of the `unhandled` calls, as long as they have this call's method and sender."""
        method, headers = self.method, self.call.headers
        for call in self.unhandled or ():
            if call.method != method or call.headers is not headers:
                return
            yield call

    def rpc_of(self, follower: Call) -> ClientRpc:
        deadline = follower.deadline or self.deadline
        rpc = ClientRpc(self._front, follower, self.sender, self.principal, deadline, self._flush_later)
        rpc.is_closed = follower.is_done
        return rpc

    @property
    def caller(self) -> Caller:
        return self.call.connection

    @property
    def header_bytes(self) -> int:
        return super().header_bytes + self.call.header_bytes

    def _respond(self, messages: Sequence[bytes]) -> None:
        self.call.respond(*messages)
        self._flush_later(self.call.connection)


class WaitingRpc(ClientRpc):
    """A client's call that stays open for long: a Telemetry stream or a long poll. It is in `open_calls` until it ends.

    The front needs that collection to end these calls when the node stops or a right is withdrawn.
    """

    __slots__ = ("_open_calls",)

    def track(self, open_calls: dict[WaitingRpc, None]) -> None:
        self._open_calls = open_calls
        open_calls[self] = None
        if losses := self.call.connection.lost_responses:
            self.via = f"/c{losses}"

    def cancel(self) -> None:
        self._open_calls.pop(self, None)
        super().cancel()

    def _respond(self, messages: Sequence[bytes]) -> None:
        self._open_calls.pop(self, None)
        super()._respond(messages)


class StreamRpc(WaitingRpc):
    """A client's Telemetry stream. Clients expect its errors as a gRPC status instead of a response message."""

    __slots__ = ()

    def reject(self, code: int, text: str) -> None:
        if self.is_closed:
            return
        if traits_of(self.language).needs_stream_status:
            self.call.write(status_response(code, text))
        self.is_closed = True
        self.on_cancel = None
        self._open_calls.pop(self, None)
        self.call.finish(stream_error(code), text)
        self._flush_later(self.call.connection)

    def is_half_full(self) -> bool:
        return self.call.connection.connection.is_half_full(self.call.connection.http2.blocked_bytes())

    def write(self, message: pb.TelemetryCommand) -> None:
        self.call.write(message.SerializeToString())
        self._flush_later(self.call.connection)


class RelayedRpc(Rpc):
    """A call that a name server or another Raft group has passed to this node, or that this node makes itself."""

    __slots__ = ("_deliver",)

    def __init__(self, front: Dispatcher, call: RelayedCall, deadline: float, deliver: Deliver) -> None:
        Rpc.__init__(self, front, call.method, call.body, call.sender, None, deadline)
        self.is_final, self.via = call.is_final, call.via
        self._deliver = deliver

    def _respond(self, messages: Sequence[bytes]) -> None:
        self._deliver(messages)


class RelayedPoll(RelayedRpc):
    """A relayed long poll. It pops no message for nobody once it is closed, although a busy node cancels it later."""

    __slots__ = ("_connection", "_has_ended")

    def __init__(
        self, front: Dispatcher, call: RelayedCall, deadline: float, deliver: Deliver, connection: Caller
    ) -> None:
        self._connection = connection
        super().__init__(front, call, deadline, deliver)

    @property
    def is_closed(self) -> bool:
        return self._has_ended or self._connection.is_closed

    @is_closed.setter
    def is_closed(self, has_ended: bool) -> None:
        self._has_ended = has_ended

    def cancel(self) -> None:
        self._has_ended, on_cancel, self.on_cancel = True, self.on_cancel, None
        if on_cancel is not None:
            on_cancel()


class RelayedStream(RelayedRpc):
    """A Telemetry stream that a name server holds. Its first message is the response, and `push` sends later ones."""

    __slots__ = ("_has_responded", "_monotonic", "_push", "_rate")

    def __init__(
        self,
        front: Dispatcher,
        call: RelayedCall,
        deadline: float,
        deliver: Deliver,
        push: Callable[[bytes], None],
        monotonic: Callable[[], float],
    ) -> None:
        super().__init__(front, call, deadline, deliver)
        self._push = push
        self._has_responded = False
        self._monotonic, self._rate = monotonic, Rate()
        self._rate.per_second, self._rate.burst_s = _RELAYED_BYTES_PER_S, _RELAYED_AHEAD_S

    def is_half_full(self) -> bool:
        return not self._rate.allowance(None, self._monotonic())

    def write(self, message: pb.TelemetryCommand) -> None:
        if self._has_responded:
            self._push(data := message.SerializeToString())
            self._rate.take(None, len(data), self._monotonic())
        else:
            self._respond([message.SerializeToString()])

    def _respond(self, messages: Sequence[bytes]) -> None:
        if not self._has_responded:
            self._has_responded = True
            self._deliver(messages)
