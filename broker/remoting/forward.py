"""Wraps remoting requests so that `broker.cluster.forwarding` can forward them to the leader."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from broker.cluster.forwarding import BUDGET_S, HOLD_S, Retry
from broker.remoting.responses import Client, failure_response
from broker.remoting.stale_offsets import stale_offset_response
from broker.service import DISK_FULL, ErrorCode, Failure
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.frames import Frame, FrameReader, peek_code

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

OFFSET_QUERY_S: Final = 3.0
"""How long QUERY_CONSUMER_OFFSET waits for a leader. Clients give up after 5 s.

After this time, the node responds with its own copy of the offset, which may be stale.
"""

_SENDS: Final = frozenset({RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE})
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


def rejection_fields(code: int) -> dict[str, str] | None:
    """Return the header fields that an error response to a request with this code must carry."""
    return _SEND_FIELDS if code in _WITH_SEND_FIELDS else None


class RemotingOperation:
    """Wraps a remoting request so that it can be forwarded to the leader. Implements `Operation`.

    The callback `recheck` returns a failure if the sender has lost a permission that the request needs. It is None
    unless this node enforces access control.
    """

    __slots__ = (
        "_is_idempotent",
        "_recheck",
        "_request",
        "_state",
        "caller",
        "is_oneway",
        "is_send",
        "payload",
        "principal",
        "time_limits_s",
    )

    def __init__(
        self,
        state: BrokerState,
        conn: Client,
        request: Command,
        frame: Frame,
        is_idempotent: bool,
        recheck: Callable[[], Failure | None] | None,
    ) -> None:
        self._recheck = recheck
        self._state = state
        self._request = request
        self._is_idempotent = is_idempotent
        self.caller = conn
        self.principal = conn.principal
        self.payload = frame
        self.is_oneway = request.is_oneway
        self.is_send = request.code in _SENDS
        self.time_limits_s = (OFFSET_QUERY_S, OFFSET_QUERY_S) if request.code == _OFFSET_QUERY else (HOLD_S, BUDGET_S)

    @property
    def retry(self) -> Retry:
        if self._is_idempotent:
            return Retry.IDEMPOTENT
        _serialize, header, body = self.payload
        properties = body if self._request.code == RequestCode.SEND_BATCH_MESSAGE else header
        return Retry.DEDUPLICATED if self.is_send and b"UNIQ_KEY" in properties else Retry.NEVER

    def withdrawn(self) -> Failure | None:
        return None if self._recheck is None else self._recheck()

    def is_retryable(self, response: bytes) -> bool:
        if self._request.code == _OFFSET_QUERY:
            return any(peek_code(frame) not in _OFFSET_RESPONSES for frame in FrameReader().parse(response))
        return response.startswith(_NEVER_LOGGED, 8) and _DISK_FULL not in response[:_HEADER_SCAN_BYTES]

    def respond(self, response: bytes) -> None:
        if not self.is_oneway and not self.caller.is_closed:
            self.caller.write(response)
            self._state.flush_later(self.caller)

    def fail(self, failure: Failure, last_response: bytes | None = None) -> None:
        request = self._request
        if request.code == _OFFSET_QUERY and failure.code is not ErrorCode.FORBIDDEN:
            response = stale_offset_response(self._state, request)  # never an error
        else:
            response = last_response or failure_response(request, failure, rejection_fields(request.code))
        if response is not None:
            self.respond(response)
