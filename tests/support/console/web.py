"""Tests console pages without a browser or a socket, so that they also run on virtual time.

```python
async def test_a_topic_can_be_deleted(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await mq.admin.create_topic("orders")
        assert (await web.json("/topics"))["topics"]["total"] == 1
        question = await web.post("/topics/delete", {"name": "orders"}, page="/topics")
        assert "Delete topic orders?" in question.text
        assert "was deleted" in (await web.confirm(question)).text
```

With `secured_cluster`, call `await web.log_in("admin", "admin-secret")` first. `Web(web.app)` is another browser.
tests/browser/conftest.py has the fixtures for tests in Chromium.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from html.parser import HTMLParser
from typing import Any
from urllib.parse import urlencode

import trio
from attrs import frozen

from quorate.client import background_nursery
from quorate.console.app import App, open_app
from quorate.console.context import Settings
from quorate.console.page import Area
from quorate.runtime.env import Env


class _Parsed(HTMLParser):
    def __init__(self, html: str) -> None:
        super().__init__()
        self.texts: list[str] = []
        self.elements: list[tuple[str, dict[str, str]]] = []
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, {name: value or "" for name, value in attrs}))

    def handle_data(self, data: str) -> None:
        self.texts.append(data)


@frozen
class Reply:
    """A response of the console. `url` is the address that produced it, after redirects."""

    url: str
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def html(self) -> str:
        return self.body.decode()

    @property
    def text(self) -> str:
        """The page's text without markup, with single spaces."""
        return " ".join(" ".join(_Parsed(self.html).texts).split())

    def elements(self, tag: str) -> list[dict[str, str]]:
        """Return the attributes of each element with this tag."""
        return [attributes for name, attributes in _Parsed(self.html).elements if name == tag]


class Web:
    """Acts as one browser: it keeps its cookie, follows redirects, and adds the CSRF token to forms."""

    def __init__(self, app: App, host: str = "127.0.0.1:8000", peer: str = "127.0.0.1") -> None:
        self.app, self.host, self.peer = app, host, peer
        self.cookie = ""

    async def get(self, url: str) -> Reply:
        return await self._follow(await self.request("GET", url))

    async def json(self, url: str) -> Any:
        """Return the JSON twin of a page, which must load."""
        reply = await self.get(f"{url}{'&' if '?' in url else '?'}format=json")
        assert reply.status == 200, reply.html
        return json.loads(reply.body)

    async def post(
        self, action: str, fields: Mapping[str, object] | Sequence[tuple[str, object]] = (), *, page: str = "/about"
    ) -> Reply:
        """Submit a form of the page at the URL `page`."""
        if not self.cookie:
            await self.request("GET", "/login")
        token = self.app.sessions.csrf_token(self.cookie.partition("=")[2])
        pairs = [("_csrf", token), ("_page", page), *(fields.items() if isinstance(fields, Mapping) else fields)]
        return await self._follow(await self.request("POST", action, urlencode(pairs, doseq=True).encode()))

    async def confirm(self, question: Reply) -> Reply:
        """Press the button of a confirmation page."""
        pairs = [(each["name"], each["value"]) for each in question.elements("input") if each["type"] == "hidden"]
        assert ("_confirmed", "yes") in pairs, question.text
        return await self._follow(await self.request("POST", question.url, urlencode(pairs).encode()))

    async def log_in(self, access_key: str, secret_key: str) -> Reply:
        keys = {"access_key": access_key, "secret_key": secret_key}
        return await self.post("/login", keys, page="/login?next=/about")

    @asynccontextmanager
    async def watch(self, url: str) -> AsyncIterator[trio.MemoryReceiveChannel[Reply]]:
        """Open the event stream of a live page. `await updates.receive()` returns its next rendering.

        The header "event" of each reply is "page", "problem" or "reload". The channel ends with the stream.
        """
        sender, updates = trio.open_memory_channel[Reply](0)

        async def send(message: Any) -> None:
            assert message.get("status", 200) == 200
            if message.get("body"):
                fields = dict(line.split(": ", 1) for line in message["body"].decode().strip().split("\n"))
                await sender.send(Reply(url, 200, fields, json.loads(fields["data"]).encode()))

        async def stream() -> None:
            with sender:
                await self.call("GET", f"/events?{urlencode({'page': url})}", b"", {}, send)

        async with background_nursery() as nursery:
            nursery.start_soon(stream)
            yield updates

    async def request(self, method: str, url: str, body: bytes = b"", headers: Mapping[str, str] = {}) -> Reply:
        """Send one request as it is, without following a redirect."""
        messages: list[Any] = []

        async def send(message: Any) -> None:
            messages.append(message)

        await self.call(method, url, body, headers, send)
        received = {name.decode(): value.decode() for name, value in messages[0]["headers"]}
        self.cookie = received.get("set-cookie", self.cookie).partition(";")[0]
        return Reply(url, messages[0]["status"], received, b"".join(each.get("body", b"") for each in messages))

    async def _follow(self, reply: Reply) -> Reply:
        return await self.get(reply.headers["location"]) if reply.status == 303 else reply

    async def call(self, method: str, url: str, body: bytes, headers: Mapping[str, str], send: Any) -> None:
        """Send one request, and pass each ASGI message of its response to `send`."""
        path, _, query = url.partition("?")
        sent = {"host": self.host, "cookie": self.cookie, **headers}
        scope = {"type": "http", "method": method, "scheme": "http", "path": path, "query_string": query.encode()}
        unread = [{"type": "http.request", "body": body}]

        async def receive() -> Any:
            return unread.pop() if unread else await trio.sleep_forever()

        raw = [(name.encode(), value.encode()) for name, value in sent.items()]
        await self.app({**scope, "headers": raw, "client": (self.peer, 50_000)}, receive, send)


@asynccontextmanager
async def console_of(
    env: Env, namesrv: str, areas: Sequence[Area] | None = None, **settings: Any
) -> AsyncIterator[Web]:
    """Yield a browser for a new console. `settings` are fields of `Settings`, such as `is_loopback=False`."""
    async with open_app(env, Settings(namesrv=namesrv, **settings), areas) as app:
        yield Web(app)
