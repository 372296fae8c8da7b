"""Handles PULL_MESSAGE and LITE_PULL_MESSAGE: decodes the header, calls the pull service, and encodes its result."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import Struct, structs

from broker.consume.pull import Filtering, Forbidden, PullRequest, PullResult, PullStatus, Scope
from broker.context import BrokerContext
from broker.remoting.log_ranges import MessagesInLog, map_messages
from broker.remoting.pull_native import CachedPull, NativePulls
from broker.remoting.responses import RESPONSE_CODES, DirectClient
from broker.service import Failure
from quorate.remoting.codes import (
    FLAG_ONEWAY,
    PULL_COMMIT_OFFSET,
    PULL_SUBSCRIPTION,
    PULL_SUSPEND,
    RequestCode,
    ResponseCode,
)
from quorate.remoting.command import encode_response
from quorate.remoting.fast_headers import decode_pull
from quorate.remoting.fast_responses import format_pull_response_head
from quorate.remoting.frames import Frame

if TYPE_CHECKING:
    from quorate._native._hot import Mapped

NANOSECONDS_FROM: Final = 1_000_000_000
"""A pull's suspend timeout of at least this value is taken to be in nanoseconds, as older Go clients send it.

In milliseconds, the usual unit, such a value would mean more than 11 days.
"""
SMALL_BYTES: Final = 65_536
"""When memory is short, a pull response above this size is read from the log only once the socket can take it."""

_LITE_PULL: Final = int(RequestCode.LITE_PULL_MESSAGE)
_CODES: Final = {
    PullStatus.FOUND: int(ResponseCode.SUCCESS),
    PullStatus.NOTHING_NEW: int(ResponseCode.PULL_NOT_FOUND),
    PullStatus.RETRY: int(ResponseCode.PULL_RETRY_IMMEDIATELY),
    PullStatus.MOVED: int(ResponseCode.PULL_OFFSET_MOVED),
}
_FORBIDDEN_TYPES: Final = {Scope.BROKER: 1, Scope.GROUP: 2, Scope.TOPIC: 3, Scope.BROADCASTING: 4}


class PullProcessor:
    """Handles the pulls that the C extension's fast path did not serve."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._fetch = broker.pulls.fetch
        self._native = NativePulls(broker, self._resume)
        self.read_sends_and_pulls = self._native.read_sends_and_pulls

    def handle(self, frame: Frame, conn: DirectClient) -> None:
        """Handle one pull. Raises HeaderError or RemoteProtocolError."""
        if self._native.serve_cached(frame, conn):
            return
        header = decode_pull(frame)
        if header.flag & FLAG_ONEWAY:
            return
        flags = header.sys_flag
        wait_ms = header.suspend_timeout_ms if flags & PULL_SUSPEND else None
        if wait_ms is not None and wait_ms >= NANOSECONDS_FROM:
            wait_ms //= 1_000_000
        request = PullRequest(
            header.consumer_group,
            header.topic,
            header.queue_id,
            header.queue_offset,
            header.max_msg_nums,
            wait_ms,
            header.commit_offset if flags & PULL_COMMIT_OFFSET else -1,
            flags & PULL_SUBSCRIPTION != 0,
            header.subscription,
            header.expression_type,
            header.sub_version,
            header.code == _LITE_PULL,
            header.reset_id,
        )
        response = _Response(self._broker, conn, header.opaque)
        filtering = self._fetch(conn, request, response.send, response)
        response.is_late = True
        if filtering is Filtering.TAGS:
            reason = self._native.remember(frame, conn, request, wait_ms, commits=bool(flags & PULL_COMMIT_OFFSET))
        else:
            reason = "rejected" if filtering is None else "sql92"
        self._broker.paths.pulls[reason] += 1

    def _resume(self, conn: DirectClient, cached: CachedPull, opaque: int, offset: int) -> None:
        """Serve a pull that has waited on the fast path, which now cannot respond to it."""
        request = structs.replace(cached.request, offset=offset, wait_ms=None)
        response = _Response(self._broker, conn, opaque, is_late=True)
        self._broker.pulls.resume(conn, cached.principal, request, response.send, response)


class _Response(Struct):
    """Writes the response to one pull request. Implements `broker.consume.pull.ZeroCopy`."""

    broker: BrokerContext
    conn: DirectClient
    opaque: int
    is_late: bool = False
    """True once the request's handler has returned, as with long polling. The response must then be flushed."""
    mapped: Mapped | None = None

    def send(self, result: PullResult | Failure) -> None:
        conn, opaque = self.conn, self.opaque
        if isinstance(result, Failure):
            ext = {"forbiddenType": _FORBIDDEN_TYPES[result.scope]} if isinstance(result, Forbidden) else {}
            conn.write(encode_response(opaque, RESPONSE_CODES[result.code], ext, remark=result.message))
        elif result.reset_id is not None:
            moved = {"nextBeginOffset": result.next_offset, "resetId": result.reset_id, "epochEnd": result.epoch_end}
            moved["epochPosition"] = result.epoch_position
            conn.write(encode_response(opaque, _CODES[result.status], moved, remark=result.reason))
        else:
            conn.write(
                format_pull_response_head(
                    opaque,
                    _CODES[result.status],
                    result.reason,
                    result.next_offset,
                    result.min_offset,
                    result.max_offset,
                    result.nbytes,
                    result.suggested_broker_id,
                )
            )
            if result.units:
                conn.write_stored(MessagesInLog(self.broker.raft, [(b"", result.units)], result.nbytes, self.mapped))
            for part in result.parts:
                conn.write(part)
        if self.is_late:
            self.broker.loop.flush_later(conn)

    def map(self, units: bytes, is_hot: bool) -> int | None:
        mapped = self.mapped = map_messages(self.broker.raft, units, is_hot=is_hot)
        return None if mapped is None else len(mapped)

    def can_defer(self, nbytes: int) -> bool:
        return nbytes > SMALL_BYTES and not self.conn.has_memory
