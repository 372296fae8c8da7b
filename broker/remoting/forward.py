"""Wraps remoting requests so that `broker.cluster.forwarding` can forward them to the leader."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, cast

from broker.cluster.forward_wire import LEADER_WAIT_S
from broker.cluster.forwarding import BUDGET_S, CONGESTED_AT, Operation, Retry
from broker.remoting.responses import Client, failure_response
from broker.remoting.send_back import is_withheld
from broker.remoting.stale_offsets import queried_queue, stale_offset_response
from broker.service import DISK_FULL, ErrorCode, Failure
from quorate._native import hot
from quorate.remoting.codes import FLAG_ONEWAY, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import HeaderError
from quorate.remoting.frames import Frame, FrameReader, encode_frames, peek_code, peek_head

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState
    from quorate.remoting.connection import Connection

OFFSET_QUERY_S: Final = 3.0
"""How long QUERY_CONSUMER_OFFSET waits for a leader. Clients give up after 5 s.

After this time, the node responds with its own copy of the offset, which may be stale.
"""

_SENDS: Final = frozenset(
    map(int, (RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE))
)
ORDERED: Final = _SENDS | {int(RequestCode.END_TRANSACTION)}
"""The requests that must keep their connection's order. Stock producers do not wait for the result of a commit."""
_LONG_POLLS: Final = frozenset(map(int, (RequestCode.POP_MESSAGE, RequestCode.NOTIFICATION)))
_WITH_SEND_FIELDS: Final = _SENDS | {RequestCode.SEND_REPLY_MESSAGE, RequestCode.SEND_REPLY_MESSAGE_V2}
"""The request codes whose responses must carry the header fields of a send response, even for an error.

The Java client fails without those fields.
"""
_SEND_FIELDS: Final = {"MSG_REGION": "DefaultRegion", "TRACE_ON": "true"}
_OFFSET_QUERY: Final = int(RequestCode.QUERY_CONSUMER_OFFSET)
_OFFSET_RESPONSES: Final = frozenset({ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND})
"""The only response codes that may be returned for QUERY_CONSUMER_OFFSET.

Clients would mistake any other error for "no offset is stored" (see `stale_offsets`). This includes NO_PERMISSION
for a request that this node has allowed, because the leader may not have the newest access table yet.
"""
_NEVER_LOGGED: Final = b'{"code":14,'
"""The first bytes of a response header with the code SERVICE_NOT_AVAILABLE.

That code guarantees that the request was not stored, so it is safe to retry.
"""
_DISK_FULL: Final = DISK_FULL.message.encode()
"""The error text by which a "disk full" response is recognized. The forwarder does not retry such requests."""
_HEADER_SCAN_BYTES: Final = 1_024

Recheck = Callable[[], Failure | None]
"""A function that returns a failure if the sender of a waiting request has lost a permission that the request needs."""


def rejection_fields(code: int) -> dict[str, str] | None:
    """Return the header fields that an error response to a request with this code must carry."""
    return _SEND_FIELDS if code in _WITH_SEND_FIELDS else None


class RemotingOperation:
    """Wraps a remoting request so that it can be forwarded to the leader. Implements `Operation`.

    `recheck` is None unless this node enforces access control.
    """

    __slots__ = (
        "_loop",
        "_recheck",
        "_request",
        "_retry",
        "_state",
        "caller",
        "is_long_poll",
        "is_oneway",
        "is_ordered",
        "is_send",
        "payload",
        "principal",
        "time_limits_s",
    )

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        conn: Client,
        request: Command,
        frame: Frame,
        retry: Retry,
        recheck: Recheck | None,
    ) -> None:
        self._recheck = recheck
        self._state = state
        self._loop = loop
        self._request = request
        self._retry = retry
        self.caller = conn
        self.principal = conn.principal
        self.payload = frame
        self.is_oneway = request.is_oneway
        self.is_long_poll = request.code in _LONG_POLLS
        self.is_ordered = request.code in ORDERED
        self.is_send = request.code in _SENDS
        self.time_limits_s = (
            (OFFSET_QUERY_S, OFFSET_QUERY_S) if request.code == _OFFSET_QUERY else (LEADER_WAIT_S, BUDGET_S)
        )

    @property
    def retry(self) -> Retry:
        _serialize, header, body = self.payload
        properties = body if self._request.code == RequestCode.SEND_BATCH_MESSAGE else header
        return Retry.DEDUPLICATED if self.is_send and b"UNIQ_KEY" in properties else self._retry

    def withdrawn(self) -> Failure | None:
        return None if self._recheck is None else self._recheck()

    def is_retryable(self, response: bytes) -> bool:
        if self._request.code == _OFFSET_QUERY:
            try:
                queried_queue(self._request)
            except HeaderError:
                return False
            return any(peek_code(frame) not in _OFFSET_RESPONSES for frame in FrameReader().parse(response))
        return response.startswith(_NEVER_LOGGED, 8) and _DISK_FULL not in response[:_HEADER_SCAN_BYTES]

    def respond(self, response: bytes) -> None:
        if not self.is_oneway and not self.caller.is_closed and not is_withheld(self._request, self.caller, response):
            self.caller.write(response)
            self._loop.flush_later(self.caller)

    def fail(self, failure: Failure, last_response: bytes | None = None) -> None:
        request = self._request
        if request.code == _OFFSET_QUERY and failure.code is not ErrorCode.FORBIDDEN:
            response = stale_offset_response(self._state, request)  # never an error
        else:
            response = last_response or failure_response(request, failure, rejection_fields(request.code))
        if response is not None:
            self.respond(response)


def parse_frames(data: bytes) -> list[Frame]:
    """Parse the requests or responses of a `SendBatch`. Raises RemoteProtocolError."""
    return FrameReader(cut_frames=None if hot is None else hot.cut_frames).parse(data)


def leading_sends(frames: list[Frame], at: int, bytes_max: int) -> dict[int, Frame]:
    """Return the consecutive sends from `frames[at]` on that fit into one `SendBatch`, by request id.

    One-way sends and sends that expect a reply need the follower's attention, so they are forwarded alone. Responses
    are matched by request id, so a repeated id ends the batch. Raises RemoteProtocolError for an unreadable header.
    """
    sends: dict[int, Frame] = {}
    nbytes = 0
    for index in range(at, min(len(frames), at + CONGESTED_AT)):
        frame = frames[index]
        header = frame[1]
        nbytes += len(header) + len(frame[2])
        if peek_code(frame) not in _SENDS or header.find(b"REPLY_TO_CLIENT") >= 0 or (nbytes > bytes_max and sends):
            break
        head = peek_head(frame)
        if head.flag & FLAG_ONEWAY or head.opaque in sends:
            break
        sends[head.opaque] = frame
    return sends


class SendBatch:
    """Sends of one connection and principal that are forwarded together, as the client wrote them. Implements `Batch`.

    `sends` holds the unanswered sends by request id. `rechecks` holds their `Recheck` functions, if they have any.
    """

    __slots__ = ("_indexes", "_loop", "_state", "caller", "principal", "rechecks", "sends")

    def __init__(self, state: BrokerState, loop: NodeLoop, conn: Client, sends: dict[int, Frame]) -> None:
        self._state = state
        self._loop = loop
        self.caller = conn
        self.principal = conn.principal
        self.sends = sends
        self.rechecks: dict[int, Recheck | None] = {}
        self._indexes: dict[int, int] = {}

    @property
    def unanswered(self) -> int:
        return len(self.sends)

    def encode(self) -> bytes:
        return encode_frames(self.sends.values())

    def respond(self, responses: bytes) -> list[tuple[int, Operation, bytes]]:
        caller, frames = self.caller, parse_frames(responses)
        retries: list[tuple[int, Operation, bytes]] = []
        if not frames:
            cast("Connection", caller).close("the leader cannot read a request")
            self.sends.clear()
        elif len(frames) == len(self.sends) and _NEVER_LOGGED not in responses:
            self.sends.clear()
        else:
            responses = self._match(frames, retries) or responses
        if len(retries) < len(frames) and not caller.is_closed:
            caller.write(responses)
            self._loop.flush_later(caller)
        return retries

    def _match(self, responses: list[Frame], retries: list[tuple[int, Operation, bytes]]) -> bytes | None:
        """Remove the sends that `responses` answer, and add those with a retryable response to `retries`.

        If there are such sends, return the other responses.
        """
        self._number_sends()
        final = []
        for frame in responses:
            opaque = peek_head(frame).opaque
            send = self.sends.pop(opaque, None)
            if send is not None and frame[1].startswith(_NEVER_LOGGED):
                operation, response = self._operation(opaque, send), encode_frames([frame])
                if operation.is_retryable(response):
                    retries.append((self._indexes[opaque], operation, response))
                    continue
            final.append(frame)
        return encode_frames(final) if retries else None

    def split(self) -> list[tuple[int, Operation]]:
        self._number_sends()
        return [(self._indexes[opaque], self._operation(opaque, send)) for opaque, send in self.sends.items()]

    def _number_sends(self) -> None:
        """Record each send's index in the batch. This must happen before the first one is removed."""
        if not self._indexes:
            self._indexes = {opaque: index for index, opaque in enumerate(self.sends)}

    def _operation(self, opaque: int, send: Frame) -> RemotingOperation:
        request = Command(peek_code(send), opaque, serialize=send[0])
        operation = RemotingOperation(
            self._state, self._loop, self.caller, request, send, Retry.NEVER, self.rechecks.get(opaque)
        )
        operation.principal = self.principal  # another user's request may have arrived meanwhile
        return operation
