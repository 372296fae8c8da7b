"""The client of one kombu connection, which runs in a trio thread, and its sends."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from datetime import UTC, datetime
from typing import Final

from quorate._bridge.first_attempt import SendingPortal
from quorate._celery_format import DUE_MS
from quorate.celery._broadcasts import Broadcasts
from quorate.celery._topics import SEND_S, Topics
from quorate.client import Client
from quorate.remoting.message import Message
from quorate.runtime.delay_levels import LONGEST_DAYS
from quorate.runtime.forks import close_in_children
from quorate.runtime.greenlets import real_socketpair, wait_readable

NEAR_MS: Final = 5_000
"""A task that is due within this time goes to a worker at once, which saves a second write to the log."""
FAR_MS = (LONGEST_DAYS - 1) * 86_400_000
"""The longest delay of one send. A task that is due later is sent again whenever it arrives."""


class Session(SendingPortal):
    """A client in a background thread. The async methods run in that thread."""

    def __init__(self, connect: Callable[..., AbstractAsyncContextManager[Client]], owner: object) -> None:
        """The session is closed when `owner` is garbage-collected."""
        super().__init__(connect, "quorate")
        self.connect = connect
        self.arrivals, self._notifier = real_socketpair()
        """`arrivals` is readable while there may be a message to deliver."""
        for each in (self.arrivals, self._notifier):
            each.setblocking(False)
            close_in_children(each)
        self.abandon = weakref.finalize(owner, self._abandon)
        """Closes the session without waiting for its thread."""
        self.abandon.atexit = False  # the client has its own handler, which waits for the thread

    def notify(self) -> None:
        """Wake the thread that delivers messages. Any thread may call this."""
        with suppress(OSError):  # the socket is full or closed
            self._notifier.send(b"!")

    def wait(self, timeout: float | None) -> bool:
        """Block until `notify` has been called. Return False on timeout."""
        with suppress(BlockingIOError):
            self.arrivals.recv(4096)
            return True
        return timeout != 0 and wait_readable(self.arrivals.fileno(), timeout)

    def begun(self) -> None:
        self.topics = Topics(self.value)
        self.broadcasts = Broadcasts(self, self.topics, self.notify)

    def ended(self) -> None:
        super().ended()
        self._notifier.close()  # also wakes the delivering thread

    def _abandon(self) -> None:
        self.stop()
        self.arrivals.close()
        self._notifier.close()

    def put_blocking(
        self, topic: str, body: bytes, priority: int, due_ms: int, *, key: str | None = None, tag: str | None = None
    ) -> None:
        """Like `put`, but called from another thread."""
        if not self.topics.is_prepared(topic):
            self.call(self.topics.prepare, topic, is_queue=True)
        self.send(self._message(topic, body, priority, due_ms, key, tag), SEND_S)

    async def put(
        self, topic: str, body: bytes, priority: int, due_ms: int, *, key: str | None = None, tag: str | None = None
    ) -> None:
        """Store a message in a queue. The broker holds it until the Unix time `due_ms`, unless that is near."""
        await self.topics.prepare(topic, is_queue=True)
        await self.value.producer.send(self._message(topic, body, priority, due_ms, key, tag), timeout=SEND_S)

    def _message(
        self, topic: str, body: bytes, priority: int, due_ms: int, key: str | None, tag: str | None
    ) -> Message:
        now_ms = self.value.clock.wall_ms()
        at_ms = min(due_ms, now_ms + FAR_MS)
        return self.value.producer.message(
            topic,
            body,
            key=key,
            tag=tag,
            priority=priority,
            at=datetime.fromtimestamp(at_ms / 1000, UTC) if due_ms > now_ms + NEAR_MS else None,
            properties={DUE_MS: str(due_ms)} if at_ms < due_ms else None,
        )
