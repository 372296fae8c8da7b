"""Defines `Rpc`, through which a handler answers one gRPC call, and maps the services' failures to status codes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

from broker.service import Caller, ErrorCode, Failure
from broker.shares import text_bytes
from quorate.grpc import messages as pb
from quorate.grpc.namespaces import qualified_name
from quorate.grpc.relay import RelayedCall, Sender
from quorate.grpc.status import status_response

if TYPE_CHECKING:
    from quorate.access.control import Principal

Deliver = Callable[[Sequence[bytes]], None]
"""A function that takes the encoded response messages of a call."""

_STATUS_CODES: Final = {
    ErrorCode.INVALID_OPERATION: pb.Code.BAD_REQUEST,
    ErrorCode.INVALID_ARGUMENT: pb.Code.BAD_REQUEST,
    ErrorCode.INVALID_MESSAGE: pb.Code.BAD_REQUEST,
    ErrorCode.INVALID_DELAY: pb.Code.ILLEGAL_DELIVERY_TIME,
    ErrorCode.INVALID_TRANSACTION: pb.Code.INVALID_TRANSACTION_ID,
    ErrorCode.BODY_TOO_LARGE: pb.Code.MESSAGE_BODY_TOO_LARGE,
    ErrorCode.WRONG_MESSAGE_TYPE: pb.Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
    ErrorCode.INVALID_FILTER: pb.Code.ILLEGAL_FILTER_EXPRESSION,
    ErrorCode.FORBIDDEN: pb.Code.FORBIDDEN,
    ErrorCode.TOPIC_NOT_FOUND: pb.Code.TOPIC_NOT_FOUND,
    ErrorCode.GROUP_NOT_FOUND: pb.Code.CONSUMER_GROUP_NOT_FOUND,
    ErrorCode.MESSAGE_NOT_FOUND: pb.Code.MESSAGE_NOT_FOUND,
    ErrorCode.OFFSET_NOT_FOUND: pb.Code.OFFSET_NOT_FOUND,
    ErrorCode.TOO_MANY_POLLS: pb.Code.TOO_MANY_REQUESTS,
    ErrorCode.OVERLOADED: pb.Code.TOO_MANY_REQUESTS,
    ErrorCode.NOT_SUPPORTED: pb.Code.UNSUPPORTED,
    ErrorCode.UNAVAILABLE: pb.Code.HA_NOT_AVAILABLE,
    ErrorCode.NOT_LEADER: pb.Code.HA_NOT_AVAILABLE,
    ErrorCode.DISK_FULL: pb.Code.HA_NOT_AVAILABLE,
    ErrorCode.OUTCOME_UNKNOWN: pb.Code.PROXY_TIMEOUT,
}


def code_of(failure: Failure) -> int:
    """Return the status code that tells a gRPC client about `failure`."""
    return _STATUS_CODES.get(failure.code, pb.Code.INTERNAL_SERVER_ERROR)


def status_of(failure: Failure) -> pb.Status:
    """Return the `pb.Status` that tells a gRPC client about `failure`."""
    return pb.Status(code=code_of(failure), message=failure.message.encode(errors="replace"))


class Dispatcher(Protocol):
    """The operations of the gRPC front that an `Rpc` needs to pass its call on."""

    has_namespaces: bool

    def to_leader(self, rpc: Rpc) -> None: ...

    def ask_leader(self, rpc: Rpc, body: bytes, timeout_s: float, deliver: Deliver) -> None: ...

    def takes_sends(self, broker_name: str) -> bool: ...

    def to_group(self, rpc: Rpc, broker_name: str, body: bytes) -> None: ...

    def in_turn(self, rpc: Rpc, then: Callable[[], None]) -> None: ...

    def confirm_leader(self, rpc: Rpc, then: Callable[[], None]) -> None: ...

    def run(self, rpc: Rpc, handler: Callable[..., object], *arguments: Any) -> None: ...


class Rpc(ABC):
    """One gRPC call that a handler must answer, on the client's node or on a node that the call was forwarded to.

    Only the first of `reply`, `reject` and `fail` has an effect, and none has one after the call was cancelled. The
    response is sent at the next `NodeLoop.flush_responses`.

    An `Rpc` is also a `Caller` that stands for this call alone, and that counts as closed once the call has ended. Pass
    the `Rpc` itself to a service whose wait must end with the call.
    """

    __slots__ = (
        "_front",
        "body",
        "deadline",
        "is_closed",
        "is_final",
        "method",
        "on_cancel",
        "principal",
        "sender",
        "via",
    )

    is_forwarded = True

    def __init__(
        self, front: Dispatcher, method: str, body: bytes, sender: Sender, principal: Principal | None, deadline: float
    ) -> None:
        self._front = front
        self.method = method
        self.body = body
        """The encoded request message."""
        self.sender = sender
        self.principal = principal
        self.deadline = deadline
        """The monotonic time at which the client stops waiting. A call without a deadline gets a default one."""
        self.on_cancel: Callable[[], None] | None = None
        """Called if the call ends without a response: the client has reset it, has gone, or the deadline has passed."""
        self.is_closed = False
        """Whether the call has been answered or cancelled."""
        self.is_final = False
        """Whether a broker of another Raft group has chosen this Raft group, so that the call must be served here."""
        self.via = ""
        """The `RelayedCall.via` of a call that another node has passed on."""

    @property
    def caller(self) -> Caller:
        """The client's connection if the client is connected to this node, and otherwise this `Rpc`."""
        return self

    @property
    def header_bytes(self) -> int:
        """The most memory that the call's headers take while it waits."""
        sender = self.sender
        texts = sender.client_id, sender.language, sender.namespace
        return sum(map(text_bytes, texts)) + len(sender.authorization) + len(sender.date)

    @property
    def client_id(self) -> str:
        return self.sender.client_id

    @property
    def language(self) -> str:
        """The client's `x-mq-language` header, such as "JAVA"."""
        return self.sender.language

    @property
    def peer(self) -> tuple[str, int]:
        return self.sender.host, self.sender.port

    @property
    def peer_text(self) -> str:
        return f"{self.sender.host}:{self.sender.port}"

    @property
    def path(self) -> str:
        """Identifies the connections over which the response will travel. It changes if one of them is replaced."""
        return self.peer_text + self.via

    @property
    def forwarded_by(self) -> str:
        """The id of the follower that has forwarded the call, or ""."""
        return ""

    @property
    def attributes(self) -> dict[str, Any]:
        return {}

    def name_of(self, resource: pb.Resource) -> str:
        """Return the stored name of a topic or group in the request, which is a `pb.Resource`."""
        return qualified_name(resource, self.sender.namespace, self._front.has_namespaces)

    def namespace_of(self, resource: pb.Resource) -> str:
        """Return the namespace that is part of `name_of(resource)`, or ""."""
        return (resource.resource_namespace or self.sender.namespace) if self._front.has_namespaces else ""

    def reply(self, *messages: Any) -> None:
        """End the call with these response messages. Each is a protobuf message, or its encoded bytes."""
        if not self.is_closed:
            self.is_closed = True
            self.on_cancel = None
            self._respond([one if type(one) is bytes else one.SerializeToString() for one in messages])

    def reply_encoded(self, message: bytes) -> None:
        """Like `reply` with one encoded message, but faster."""
        if not self.is_closed:
            self.is_closed = True
            self.on_cancel = None
            self._respond((message,))

    def reject(self, code: int, text: str) -> None:
        """End the call with a response that has only a status. `code` is a `pb.Code`."""
        self.reply(status_response(code, text))

    def fail(self, failure: Failure) -> None:
        """End the call with the status for `failure`. After NOT_LEADER, the call is forwarded to the leader instead."""
        if failure.code is not ErrorCode.NOT_LEADER:
            self.reject(code_of(failure), failure.message)
        elif not self.is_closed:
            self.on_cancel = None
            self._front.to_leader(self)

    def ask_leader(self, request: Any, timeout_s: float, deliver: Deliver) -> None:
        """Make a separate call to the leader in the client's name. `deliver` gets its response, or an error status."""
        self._front.ask_leader(self, request.SerializeToString(), timeout_s, deliver)

    def group_takes_sends(self, broker_name: str) -> bool:
        """Return False if another Raft group, `broker_name`, has recently failed to serve this node's sends."""
        return self._front.takes_sends(broker_name)

    def forward_to_group(self, broker_name: str, request: Any = None) -> None:
        """Let the Raft group `broker_name` answer the call. `request` replaces the client's request message."""
        self._front.to_group(self, broker_name, self.body if request is None else request.SerializeToString())

    def in_turn(self, then: Callable[[], None]) -> None:
        """Call `then` when it is the turn of this call's user. See `broker.turns`."""
        self._front.in_turn(self, then)

    def confirm_leader(self, then: Callable[[], None]) -> None:
        """Call `then` once a quorum has confirmed that this node leads. Otherwise the call is forwarded or fails."""
        self._front.confirm_leader(self, then)

    def resume(self, handler: Callable[..., object], *arguments: Any) -> None:
        """Continue the call's work after its handler has returned. An exception ends the call with an error."""
        self._front.run(self, handler, *arguments)

    def cancel(self) -> None:
        """End the call without a response, and call `on_cancel`."""
        if not self.is_closed:
            self.is_closed = True
            on_cancel, self.on_cancel = self.on_cancel, None
            if on_cancel is not None:
                on_cancel()

    def interrupt(self, code: int, text: str) -> None:
        """Like `reject`, but for code other than the handler. The handler is notified through `on_cancel`."""
        on_cancel = self.on_cancel
        self.reject(code, text)
        if on_cancel is not None:
            on_cancel()

    def relayed(self, now: float, via: str) -> RelayedCall:
        """Return the form in which the call is passed to another node at the monotonic time `now`."""
        return RelayedCall(self.method, self.sender, self.body, self.deadline - now, self.is_final, self.via + via)

    def is_half_full(self) -> bool:
        """Return whether further calls of `write` may soon close the connection, as far as this node knows."""
        return False

    def write(self, message: pb.TelemetryCommand) -> None:
        """Send one message without ending the call. Only a Telemetry stream supports this."""
        raise TypeError(f"{self.method} is not a stream")

    @abstractmethod
    def _respond(self, messages: Sequence[bytes]) -> None:
        """Send the encoded response messages towards the client."""
