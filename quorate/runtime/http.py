"""A minimal HTTP server for a node's Prometheus metrics (GET /metrics) and health checks (GET /health/...).

Scrapers and probes need few connections and send small requests, so both are tightly bounded.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable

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
    connection = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
    with env.clock.fail_after(IDLE_SECONDS_MAX):
        stream = await negotiate(stream)
    if channel_binding(stream):
        pages = evolve(pages, refuses_metrics=False)
    while connection.our_state is not h11.MUST_CLOSE:
        with env.clock.fail_after(IDLE_SECONDS_MAX):
            request = await _next_request(connection, stream)
            if request is None:
                return
            slot.refresh()
            await stream.send_parts([await _respond(connection, request, pages)])
        if connection.our_state is h11.DONE and connection.their_state is h11.DONE:
            connection.start_next_cycle()


async def _next_request(connection: h11.Connection, stream: Stream) -> h11.Request | None:
    """Read the next request and discard its body. Return None at end of stream."""
    request = None
    while True:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            connection.receive_data(await stream.receive_some(RECEIVE_BYTES))
        elif isinstance(event, h11.Request):
            request = event
        elif isinstance(event, h11.EndOfMessage):
            return request
        elif isinstance(event, h11.ConnectionClosed) or event is h11.PAUSED:
            return None


async def _page(request: h11.Request, pages: _Pages) -> tuple[int, str, bytes]:
    """Return the status, content type and body of the response to `request`."""
    path = request.target.partition(b"?")[0]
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


async def _respond(connection: h11.Connection, request: h11.Request, pages: _Pages) -> bytes:
    status, content_type, body = 500, CONTENT_TYPE, b"the request failed; see the node's log\n"
    with pages.boundaries.request("HTTP"):
        status, content_type, body = await _page(request, pages)
    headers = [("content-type", content_type), ("content-length", str(len(body)))]
    parts = [
        connection.send(h11.Response(status_code=status, headers=headers)),
        connection.send(h11.Data(data=b"" if request.method == b"HEAD" else body)),
        connection.send(h11.EndOfMessage()),
    ]
    return b"".join(part for part in parts if part)
