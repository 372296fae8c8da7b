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
from quorate.grpc.signature import LANGUAGE

RECEIVE: Final = "ReceiveMessage"
CONFIRM: Final = "ConfirmReceive"
PING_AFTER_S: Final = 0.5
"""Most responses need no PING, because the next receive follows sooner."""
IN_TIME_S: Final = 0.25
"""Only what happens this long before a call's deadline shows that the client was still waiting."""
RESPONSES_MAX: Final = 256
"""The most responses of one connection that await a PING. A further one may be repeated unless it is acknowledged."""
_RECEIVER_BYTES_MAX: Final = 1_024
"""Enough for the longest valid names."""


class _Response(NamedTuple):
    stream_id: int
    receiver: bytes
    handle: str
    until: float


class Arrivals:
    """Tracks the responses on one connection. Call `ping` at the time `ping_at`."""

    def __init__(self, http2: Http2) -> None:
        self._http2 = http2
        self.unread: dict[bytes | int, _Response] = {}
        """The responses that no PING follows yet: by receiver if that has one receive at a time, else by stream."""
        self._pinged: list[_Response] = []
        self.ping_at = math.inf
        self.headers: Mapping[bytes, bytes] = {}
        """Those of the last receive that was answered."""

    def note_response(self, stream_id: int, request: bytes, message: bytes, deadline: float) -> None:
        """Note that a receive was answered. `message` is the ReceiveMessageResponse with its first message."""
        if len(self.unread) < RESPONSES_MAX and (receiver := _receiver_of(request)):
            handle = pb.ReceiveMessageResponse.FromString(message).message.system_properties.receipt_handle
            has_one_loop = traits_of(self.headers.get(LANGUAGE, b"").decode(errors="replace")).has_one_loop
            response = _Response(stream_id, receiver, handle, deadline - IN_TIME_S)
            self.unread[receiver if has_one_loop else stream_id] = response

    def note_request(self, request: bytes) -> None:
        """Note a receive. If it follows the receiver's last response in time, the leader needs no other evidence."""
        self.unread.pop(_receiver_of(request), None)

    def note_reset(self, stream_id: int) -> None:
        self.unread = {key: each for key, each in self.unread.items() if each.stream_id != stream_id}
        self._pinged = [each for each in self._pinged if each.stream_id != stream_id]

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

    def answered(self, now: float) -> list[bytes]:
        """Note the answer to the PING. Return the request of a `CONFIRM` call for each receiver."""
        handles: dict[bytes, list[str]] = {}
        for response in self._pinged:
            if now < response.until:
                handles.setdefault(response.receiver, []).append(response.handle)
        self._pinged = []
        return [
            receiver + pb.ReceiveMessageRequest(attempt_id="\n".join(read)).SerializeToString()
            for receiver, read in handles.items()
        ]


def _receiver_of(request: bytes) -> bytes:
    """Return a request with only the group and the queue of a push consumer's receive, or b"" for anything else."""
    if len(request) > GRPC_METADATA_BYTES:
        return b""
    try:
        whole = pb.ReceiveMessageRequest.FromString(request)
    except DecodeError:
        return b""
    whole.message_queue.broker.ClearField("endpoints")
    part = pb.ReceiveMessageRequest(group=whole.group, message_queue=whole.message_queue).SerializeToString()
    return part if whole.auto_renew and len(part) <= _RECEIVER_BYTES_MAX else b""
