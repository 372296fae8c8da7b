"""Passes buffered messages from the program's threads to the trio thread in batches."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

from quorate._produce.receipt import BufferedMessage

if TYPE_CHECKING:
    from quorate._bridge.portal import Portal
    from quorate._produce.buffer import SendBuffer


class SendQueue:
    """Passes messages from the user's threads to the send buffer in the trio thread.

    The messages are queued, so that a single wakeup of the trio thread can collect many of them.
    """

    def __init__(self, portal: Portal[Any], buffer: SendBuffer) -> None:
        self._portal = portal
        self._buffer = buffer
        self._posted: deque[BufferedMessage] = deque()
        self._is_scheduled = False
        """Whether the trio thread is already due to drain the queue."""
        buffer.collect = self.collect

    def put(self, pending: BufferedMessage) -> None:
        """Enqueue a message from any thread. Raises RuntimeError if the client is closed."""
        self._posted.append(pending)
        if not self._is_scheduled:
            try:
                self._is_scheduled = True
                self._portal.post(self.collect)
            except BaseException:
                # Ctrl-C or a signal handler raised. The message stays queued and is sent with the next one.
                self._is_scheduled = False
                raise
        if self._buffer.is_closed or self._portal.has_ended:
            try:
                self._posted.remove(pending)
            except ValueError:
                return  # the trio thread has already taken it
            raise self._portal.reason()

    def collect(self) -> None:
        """Move all queued messages into the send buffer. Runs in the trio thread."""
        self._is_scheduled = False
        posted, accept = self._posted, self._buffer.accept
        while posted:
            accept(posted.popleft())
