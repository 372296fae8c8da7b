"""A minimal HTTP server for a node's Prometheus metrics (GET /metrics) and health checks (GET /health/...).

Scrapers and probes need few connections and send small requests, so both are tightly bounded. The console's server
shares `ServerConnection`, `checked_request` and `response_head`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from http import HTTPStatus
from urllib.parse import unquote_to_bytes

import h11
import trio
from attrs import asdict, evolve, field, frozen

from quorate._limits import METRICS_CONNECTIONS
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Env, Listener, Stream
from quorate.runtime.health import CHECKS, Health
from quorate.runtime.logs import Logger
from quorate.runtime.net import address_text, channel_binding, negotiate
from quorate.runtime.slots import Slot, Slots

CONNECTIONS_MAX = METRICS_CONNECTIONS
IDLE_SECONDS_MAX = 60.0
REQUEST_BYTES_MAX = 16 * 1024
RECEIVE_BYTES = 4096
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Render = Callable[[], bytes | Awaitable[bytes]]

_HEALTH_PATHS = {f"/health/{name}".encode(): name for name in CHECKS}
_ABSOLUTE_TARGET = re.compile(rb"https?://([^/?]*)(.*)", re.IGNORECASE)
_AUTHORITY = re.compile(rb"(\[[\w:.%~-]+\]|[\w.%~!$&'()*+,;=-]+)(:\d*)?")
_LINE_END_BYTES_MAX = 8


class ServerConnection(h11.Connection):
    """The state of one request and its response. It skips a few empty lines before the request (RFC 9112, 2.2)."""

    def __init__(self, head_bytes_max: int) -> None:
        super().__init__(h11.SERVER, max_incomplete_event_size=head_bytes_max)
        self._head_bytes_max = head_bytes_max
        self._skippable = _LINE_END_BYTES_MAX

    def receive_data(self, data: bytes) -> None:
        rest = data[: self._skippable].lstrip(b"\r\n") + data[self._skippable :]
        self._skippable = 0 if rest else self._skippable - len(data)
        if rest or not data:
            super().receive_data(rest)

    def for_next_request(self) -> ServerConnection:
        """Return the state for the next request. `start_next_cycle` would keep empty lines that have arrived."""
        following = ServerConnection(self._head_bytes_max)
        if pipelined := self.trailing_data[0]:
            following.receive_data(pipelined)
        return following


def checked_request(request: h11.Request) -> h11.Request:
    """Apply the rules of RFC 9112 that h11 leaves to a server. Raises h11.RemoteProtocolError.

    A target in absolute form becomes a path, and its authority replaces the Host header.
    """
    if {b"content-length", b"transfer-encoding"} <= {name for name, _ in request.headers}:
        raise h11.RemoteProtocolError("both Content-Length and Transfer-Encoding")  # a proxy may have used the other
    if any(name == b"host" and value and not _AUTHORITY.fullmatch(value) for name, value in request.headers):
        raise h11.RemoteProtocolError("the Host header is invalid")
    if (match := _ABSOLUTE_TARGET.fullmatch(request.target)) is None:
        return request
    host, rest = match.groups()
    if not _AUTHORITY.fullmatch(host):
        raise h11.RemoteProtocolError("the target has no valid host, or has a user")
    headers = [(b"host", host), *(pair for pair in request.headers if pair[0] != b"host")]
    target = rest if rest.startswith(b"/") else b"/" + rest
    return h11.Request(method=request.method, target=target, headers=headers, http_version=request.http_version)


def response_head(status: int, headers: list[tuple[bytes, bytes]], wall_ms: int) -> h11.Response:
    """Return the status line and the headers of a response, with its date."""
    date = formatdate(wall_ms / 1000, usegmt=True).encode()
    return h11.Response(status_code=status, headers=[*headers, (b"date", date)], reason=HTTPStatus(status).phrase)


@frozen
class _Pages:
    """The content that a connection may request. `refuses_metrics` is set if /metrics needs TLS and it has none."""

    render: Render
    health: Health | None
    refuses_metrics: bool
    boundaries: Boundaries
    rendering: trio.Lock = field(factory=trio.Lock)
    """Scrapes take turns, because building the page of a large cluster needs much memory."""


async def serve_metrics(
    env: Env,
    listener: Listener,
    render: Render,
    log: Logger,
    *,
    health: Health | None = None,
    metrics_need_tls: bool = False,
    boundaries: Boundaries | None = None,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve scrapes and probes until cancelled, then close `listener`.

    `render` builds the metrics page, and may be async if that takes long. Protocol errors are logged at debug level.
    With `metrics_need_tls`, a plaintext connection gets only the health checks.
    """
    pages = _Pages(render, health, metrics_need_tls, boundaries or Boundaries(env.clock, log))
    slots = Slots(CONNECTIONS_MAX)
    try:
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                nursery.start_soon(_serve_one, env, await listener.accept(), pages, log, slots)
    finally:
        with trio.CancelScope(shield=True):
            await listener.aclose()


async def _serve_one(env: Env, stream: Stream, pages: _Pages, log: Logger, slots: Slots) -> None:
    with pages.boundaries.connection(address_text(stream.peer)), slots.hold() as slot:
        try:
            await _serve_requests(env, stream, pages, slot)
        except (h11.RemoteProtocolError, trio.BrokenResourceError, trio.TooSlowError) as error:
            log.debug("metrics connection ended", peer=stream.peer, reason=str(error) or "silent")
        finally:
            stream.abort()


async def _serve_requests(env: Env, stream: Stream, pages: _Pages, slot: Slot) -> None:
    connection = ServerConnection(REQUEST_BYTES_MAX)
    with env.clock.fail_after(IDLE_SECONDS_MAX):
        stream = await negotiate(stream)
    if channel_binding(stream):
        pages = evolve(pages, refuses_metrics=False)
    while connection.our_state is not h11.MUST_CLOSE:
        with env.clock.fail_after(IDLE_SECONDS_MAX):
            try:
                request = await _next_request(connection, stream)
            except h11.RemoteProtocolError as error:
                page = error.error_status_hint, CONTENT_TYPE, b""
                await stream.send_parts([_encode(env, connection, page, [(b"connection", b"close")])])
                raise
            if request is None:
                return
            slot.refresh()
            page = 500, CONTENT_TYPE, b"the request failed; see the node's log\n"
            with pages.boundaries.request("HTTP"):
                page = await _page(request, pages)
            headers = [(b"allow", b"GET, HEAD")] if page[0] == HTTPStatus.METHOD_NOT_ALLOWED else []
            await stream.send_parts([_encode(env, connection, page, headers, is_head=request.method == b"HEAD")])
        if connection.our_state is h11.DONE and connection.their_state is h11.DONE:
            connection = connection.for_next_request()


async def _next_request(connection: h11.Connection, stream: Stream) -> h11.Request | None:
    """Read the next request and discard its body. Return None at end of stream."""
    request = None
    while True:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            connection.receive_data(await stream.receive_some(RECEIVE_BYTES))
        elif isinstance(event, h11.Request):
            request = checked_request(event)
            if connection.they_are_waiting_for_100_continue:
                proceed = h11.InformationalResponse(status_code=HTTPStatus.CONTINUE, headers=[])
                await stream.send_parts([connection.send(proceed)])
        elif isinstance(event, h11.EndOfMessage):
            return request
        elif isinstance(event, h11.ConnectionClosed) or event is h11.PAUSED:
            return None


async def _page(request: h11.Request, pages: _Pages) -> tuple[int, str, bytes]:
    """Return the status, content type and body of the response to `request`."""
    path = unquote_to_bytes(request.target.partition(b"?")[0])
    if request.method not in (b"GET", b"HEAD"):
        return 405, CONTENT_TYPE, b"only GET\n"
    if path in _HEALTH_PATHS and pages.health is not None:
        verdict = await pages.health.check(_HEALTH_PATHS[path])
        return 200 if verdict.ok else 503, "application/json", json.dumps(asdict(verdict)).encode() + b"\n"
    if path != b"/metrics":
        return 404, CONTENT_TYPE, b"the paths are /metrics, " + b", ".join(_HEALTH_PATHS) + b"\n"
    if pages.refuses_metrics:
        return 403, CONTENT_TYPE, b"/metrics needs TLS\n"
    async with pages.rendering:
        page = pages.render()
        return 200, CONTENT_TYPE, page if isinstance(page, bytes) else await page


def _encode(
    env: Env,
    connection: h11.Connection,
    page: tuple[int, str, bytes],
    headers: list[tuple[bytes, bytes]],
    *,
    is_head: bool = False,
) -> bytes:
    status, content_type, body = page
    headers = [(b"content-type", content_type.encode()), (b"content-length", b"%d" % len(body)), *headers]
    events = response_head(status, headers, env.clock.wall_ms()), h11.Data(b"" if is_head else body), h11.EndOfMessage()
    return b"".join(connection.send(event) or b"" for event in events)
