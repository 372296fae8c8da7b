"""Finds out which responses to its receives a push consumer has read. Does no I/O.

The client's later calls do not show that: it pauses them when its cache is full, and may run several receives at once.
But it answers an HTTP/2 PING only after it has read all that precedes it, and resets a call that it has given up.

The node that has the client's connection reports the result in the call `CONFIRM`, as if the client had made it. The
request is a ReceiveMessageRequest whose attempt id holds one receipt handle of each response, on a line of its own.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from quorate._limits import GRPC_METADATA_BYTES
from quorate.grpc import messages as pb
from quorate.grpc.clients import traits_of
from quorate.grpc.http2 import Http2
from quorate.grpc.signature import CLIENT_ID, LANGUAGE, NAMESPACE

RECEIVE: Final = "ReceiveMessage"
CONFIRM: Final = "ConfirmReceive"
RECEIVING: Final = RECEIVE, CONFIRM
"""Other nodes pass these calls on over one connection, so that a receive does not overtake a confirmation."""
PING_AFTER_S: Final = 0.5
"""Most responses need no PING, because the next receive follows sooner."""
IN_TIME_S: Final = 0.25
"""Only what happens this long before a call's deadline shows that the client was still waiting."""
RESPONSES_MAX: Final = 256
"""The most responses of one connection that await a PING. A further one may be repeated unless it is acknowledged."""
_KEPT_BYTES_MAX: Final = 4_096
"""Bounds the headers and names that are kept for a response. It is enough for the longest valid ones."""

Headers = Mapping[bytes, bytes]
_Receiver = tuple[bytes, bytes, bytes]
"""A client id, a namespace, and a request with only the group and the queue."""


class _Response(NamedTuple):
    stream_id: int
    receiver: _Receiver
    sender: Headers
    handle: str
    until: float


class Arrivals:
    """Tracks the responses on one connection. Call `ping` at the time `ping_at`."""

    def __init__(self, http2: Http2) -> None:
        self._http2 = http2
        self.unread: dict[_Receiver | int | None, _Response] = {}
        """The responses that no PING follows yet: by receiver if its next receive will do, else by stream."""
        self._pinged: list[_Response] = []
        self.ping_at = math.inf

    def note_response(self, stream_id: int, headers: Headers, request: bytes, message: bytes, deadline: float) -> None:
        """Note that a receive was answered. `message` is the ReceiveMessageResponse with its first message."""
        if len(self.unread) >= RESPONSES_MAX or (receiver := _receiver_of(headers, request)) is None:
            return
        if len(receiver[-1]) + sum(map(len, headers.values())) <= _KEPT_BYTES_MAX:
            handle = pb.ReceiveMessageResponse.FromString(message).message.system_properties.receipt_handle
            has_one_loop = traits_of(headers.get(LANGUAGE, b"").decode(errors="replace")).has_one_loop
            response = _Response(stream_id, receiver, headers, handle, deadline - IN_TIME_S)
            self.unread[receiver if has_one_loop else stream_id] = response

    def note_request(self, headers: Headers, request: bytes) -> None:
        """Note a receive. If it follows the receiver's last response in time, the leader needs no other evidence."""
        self.unread.pop(_receiver_of(headers, request), None)

    def note_reset(self, stream_id: int) -> bool:
        """Return whether the client has given up a response. Its next receives are then no evidence of any other."""
        if all(each.stream_id != stream_id for each in (*self.unread.values(), *self._pinged)):
            return False
        self.unread = {each.stream_id: each for each in self.unread.values() if each.stream_id != stream_id}
        self._pinged = [each for each in self._pinged if each.stream_id != stream_id]
        return True

    def ping(self, now: float) -> None:
        """Queue a PING after the responses that flow control has let through, unless one is unanswered."""
        unread, self.unread = [item for item in self.unread.items() if now < item[1].until], {}
        is_unanswered = bool(self._pinged)
        for key, response in unread:
            if is_unanswered or self._http2.blocked_bytes(response.stream_id):
                self.unread[key] = response
            else:
                self._pinged.append(response)
        if self._pinged and not is_unanswered:
            self._http2.ping()
        self.ping_at = now + PING_AFTER_S if self.unread else math.inf

    def answered(self, now: float) -> list[tuple[Headers, bytes]]:
        """Note the answer to the PING. Return the headers and the request of a `CONFIRM` call for each receiver."""
        read: dict[_Receiver, list[_Response]] = {}
        for response in self._pinged:
            if now < response.until:
                read.setdefault(response.receiver, []).append(response)
        self._pinged, calls = [], []
        for receiver, responses in read.items():
            handles = pb.ReceiveMessageRequest(attempt_id="\n".join(each.handle for each in responses))
            calls.append((responses[-1].sender, receiver[-1] + handles.SerializeToString()))
        return calls


def _receiver_of(headers: Headers, request: bytes) -> _Receiver | None:
    """Return the receiver of a push consumer's receive, or None for anything else."""
    if len(request) > GRPC_METADATA_BYTES:
        return None
    try:
        whole = pb.ReceiveMessageRequest.FromString(request)
    except DecodeError:
        return None
    whole.message_queue.broker.ClearField("endpoints")
    part = pb.ReceiveMessageRequest(group=whole.group, message_queue=whole.message_queue).SerializeToString()
    return (headers.get(CLIENT_ID, b""), headers.get(NAMESPACE, b""), part) if whole.auto_renew else None
