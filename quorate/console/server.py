"""Serves the console's ASGI application over HTTP/1.1, which h11 parses.

A connection holds a slot of one pool until its request is complete, and a slot of another while that request is served.
Peers that stall before the end of a request therefore evict only each other.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import unquote

import h11
import trio
from starlette.responses import PlainTextResponse
from starlette.types import Message, Scope

from quorate import _limits as limits
from quorate.client import background_nursery
from quorate.console.app import App, open_app
from quorate.console.context import Settings
from quorate.runtime.env import Env
from quorate.runtime.http import ServerConnection, checked_request, response_head
from quorate.runtime.slots import Slot, Slots
from quorate.runtime.system.listening import serve_connections

RECEIVE_WITHIN_S: Final = 30.0
"""The time for the headers of a request, including the handshake or idle time before them, and again for its body."""
RECEIVE_BYTES: Final = 16 * 1024


async def serve_console(
    env: Env,
    settings: Settings,
    listening_fd: int,
    until: Callable[[], Awaitable[object]],
    *,
    https: tuple[str, str] | None = None,
    task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the console on a listening socket, which this function closes, until `until()` returns.

    `https` holds the paths of a certificate and its private key.
    """
    async with open_app(env, settings) as app, background_nursery() as nursery:
        server = Server(app, "http" if https is None else "https")
        await nursery.start(serve_connections, listening_fd, https, server.serve)
        task_status.started()
        await until()


class Server:
    """Holds the pools of slots that the connections of one port share."""

    def __init__(self, app: App, scheme: str) -> None:
        self.app = app
        self.scheme = scheme
        self.waiting = Slots(limits.CONSOLE_WAITING_CONNECTIONS)
        self.uploads = Slots(limits.CONSOLE_UPLOADS)
        self.requests = Slots(limits.CONSOLE_REQUESTS)

    async def serve(self, stream: trio.abc.Stream, peer: tuple[str, int]) -> None:
        """Serve one connection until the caller should close it."""
        with self.app.console.boundaries.connection(peer[0]), suppress(trio.BrokenResourceError):
            await _Connection(self, stream, peer).serve()


class _Connection:
    """Reads the requests of one connection, and gives each to the application."""

    _slot: Slot
    _application: trio.CancelScope

    def __init__(self, server: Server, stream: trio.abc.Stream, peer: tuple[str, int]) -> None:
        self._server = server
        self._clock = server.app.console.env.clock
        self._stream = stream
        self._peer = peer
        self._http = ServerConnection(limits.CONSOLE_HEADER_BYTES)
        self._is_head = False
        self._is_intact = True
        self._body: bytes | None = None
        """The body of the current request, until the application has taken it."""

    async def serve(self) -> None:
        while (request := await self._next_request()) is not None:
            with self._server.requests.hold() as self._slot, trio.CancelScope() as self._application:
                self._mark_as_working()
                await self._server.app(self._scope_of(request), self._receive, self._send)
            if not self._is_intact or (self._http.our_state, self._http.their_state) != (h11.DONE, h11.DONE):
                return
            self._http = self._http.for_next_request()

    async def _next_request(self) -> h11.Request | None:
        """Receive a request and its body. Return None if the connection should be closed instead."""
        with self._server.waiting.hold() as self._slot, suppress(trio.TooSlowError):
            self._is_head = False
            try:
                with self._clock.fail_after(RECEIVE_WITHIN_S):
                    request = await self._next_event()
                if isinstance(request, h11.Request):
                    self._is_head = request.method == b"HEAD"
                    request = checked_request(request)
                    with self._clock.fail_after(RECEIVE_WITHIN_S):
                        self._body = await self._read_body()
                    return None if self._body is None else request
            except h11.RemoteProtocolError as error:
                text = "The console speaks HTTP/1.1. This request is malformed, or its headers are too long."
                response = PlainTextResponse(text, error.error_status_hint, {"connection": "close"})
                with self._clock.fail_after(RECEIVE_WITHIN_S), trio.CancelScope() as self._application:
                    await response({"type": "http"}, self._receive, self._send)
        return None

    async def _read_body(self) -> bytes | None:
        """Return a request's body, or None after an eviction.

        Of a body that is too long, only enough is kept for the application to reject it. The rest must still be read,
        because a browser does not look at the response before it has sent everything.
        """
        if self._http.they_are_waiting_for_100_continue:
            await self._write(h11.InformationalResponse(status_code=HTTPStatus.CONTINUE, headers=[]))
        body = bytearray()
        while len(body) <= RECEIVE_BYTES:
            if not isinstance(event := await self._next_event(), h11.Data):
                return bytes(body)
            body += event.data
        with self._server.uploads.hold() as upload:
            while isinstance(event := await self._next_event(), h11.Data):
                upload.refresh()
                body += event.data[: limits.CONSOLE_FORM_BYTES + 1 - len(body)]
            return bytes(body)
        return None

    async def _next_event(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(bytes(await self._stream.receive_some(RECEIVE_BYTES)))
            self._slot.refresh()
        return event

    def _scope_of(self, request: h11.Request) -> Scope:
        path, _, query = request.target.partition(b"?")
        return {
            "type": "http",
            "method": request.method.decode(),
            "scheme": self._server.scheme,
            "path": unquote(path),
            "query_string": query,
            "headers": list(request.headers),
            "client": self._peer,
        }

    async def _receive(self) -> Message:
        """Return the request's body. After that, wait until the peer disconnects."""
        body, self._body = self._body, None
        if body is not None:
            return {"type": "http.request", "body": body}
        with suppress(trio.BrokenResourceError):
            if data := await self._stream.receive_some(RECEIVE_BYTES):
                self._http.receive_data(bytes(data))  # a pipelined request, which has to wait for this response
                await trio.sleep_forever()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        if self._http.our_state in (h11.DONE, h11.MUST_CLOSE):
            await trio.lowlevel.checkpoint()  # the application is being cancelled after the headers for HEAD
            return
        events: list[h11.Event] = []
        is_start = message["type"] == "http.response.start"
        if is_start:
            events.append(response_head(message["status"], message["headers"], self._clock.wall_ms()))
        elif message.get("body"):
            events.append(h11.Data(data=message["body"]))
        if self._is_head or not (is_start or message.get("more_body")):
            events.append(h11.EndOfMessage())
        self._slot.freshness = None
        self._slot.refresh()
        await self._write(*events)
        self._mark_as_working()
        if self._is_head:
            self._application.cancel()  # a stream would never end

    async def _write(self, *events: h11.Event) -> None:
        """Send the events. If that is cancelled, an unknown part was sent, so the connection must not be used again."""
        if not self._is_intact:
            raise trio.BrokenResourceError
        data = b"".join(self._http.send(event) or b"" for event in events)
        self._is_intact = False
        await self._stream.send_all(data)
        self._is_intact = True

    def _mark_as_working(self) -> None:
        """Rank this request behind all those whose peers do not read, so that they cannot evict a slow action."""
        now = self._clock.monotonic()
        self._slot.freshness = lambda: now
