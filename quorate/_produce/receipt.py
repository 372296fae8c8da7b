"""Send results: `SendReceipt` for a stored message, and `PendingReceipt` for a buffered one."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any

import trio
from attrs import frozen

from quorate.errors import SendFailed, SendRefused
from quorate.remoting.message import PROPERTY_UNIQ_KEY, Message, MessageQueue

if TYPE_CHECKING:
    from quorate._session.interceptors import Interceptor
    from quorate._session.routes import TopicRoute

Choice = Callable[["TopicRoute", Message], MessageQueue]

OVERHEAD_BYTES = 256
"""Memory that a buffered message uses in addition to its body and properties."""


@frozen
class SendReceipt:
    """The broker's confirmation that a message is stored, with the message's queue, offset and ids."""

    topic: str
    broker_name: str
    queue_id: int
    queue_offset: int
    message_id: str
    """The id that the client generated or the caller chose (UNIQ_KEY). It stays the same across retries."""
    offset_message_id: str
    """The id assigned by the broker, which encodes its address and the message's position in the log."""
    elapsed_ms: float
    attempts: int = 1
    count: int = 1
    """Number of messages stored. Greater than 1 for a batch."""
    status: str = "SEND_OK"
    recall_handle: str = ""
    """Handle to pass to `Client.recall`. Empty unless the message is scheduled for a later time."""

    @property
    def queue(self) -> MessageQueue:
        return MessageQueue(self.topic, self.broker_name, self.queue_id)


class Stored:
    """The result of one successful send request, from which each message's own receipt is derived."""

    __slots__ = ("_ids", "_receipt")

    def __init__(self, receipt: SendReceipt) -> None:
        self._receipt = receipt
        self._ids: list[str] | None = None

    def receipt_of(self, index: int, message: Message) -> SendReceipt:
        """Return the receipt for `message`, which was at position `index` in the batch that was sent."""
        whole = self._receipt
        if self._ids is None:
            self._ids = whole.offset_message_id.split(",")
        return SendReceipt(
            topic=whole.topic,
            broker_name=whole.broker_name,
            queue_id=whole.queue_id,
            queue_offset=whole.queue_offset + index,
            message_id=message.properties[PROPERTY_UNIQ_KEY],
            offset_message_id=self._ids[index] if index < len(self._ids) else "",
            elapsed_ms=whole.elapsed_ms,
            attempts=whole.attempts,
            status=whole.status,
            recall_handle=whole.recall_handle,
        )


class BufferedMessage:
    """A message in the send buffer, together with its result once that is known."""

    __slots__ = (
        "_choice",
        "_event",
        "_flush_group",
        "_index",
        "_message",
        "_nbytes",
        "_outcome",
        "_queue",
        "_sending",
        "_timeout",
        "_watchers",
    )
    _flush_group: Any
    """The `_FlushGroup` of this message: all messages that were buffered between the same two `flush` calls."""
    _index: int
    """The message's position in its batch."""
    _event: Any
    """Event that is set on completion. Created only if a caller waits for the result."""

    def __init__(self, message: Message, queue: MessageQueue | None, choice: Choice | None, timeout: float) -> None:
        self._message = message
        self._queue = queue
        """The queue that the caller specified, if any."""
        self._choice = choice
        """Function that selects the queue once the topic's route is known."""
        self._timeout = timeout
        self._nbytes = len(message.body) + OVERHEAD_BYTES
        if message.properties:
            self._nbytes += sum(map(len, message.properties.values()))
        self._outcome: Stored | Exception | None = None
        self._event = None
        self._watchers = 0
        """Number of callers that wait for the result or have seen it. `flush` reports a failure only if this is 0."""
        self._sending: Interceptor[Any] | None = None

    def __repr__(self) -> str:
        state = "in flight" if self._outcome is None else "stored" if self.is_stored else "failed"
        return f"<{type(self).__name__} {self._message.topic}: {state}>"

    @property
    def is_done(self) -> bool:
        """Whether the send has succeeded or failed, so that the result is available without waiting."""
        return self._outcome is not None

    @property
    def is_stored(self) -> bool:
        """Whether a broker has acknowledged the message."""
        return isinstance(self._outcome, Stored)

    def _settle(self, index: int, outcome: Stored | Exception) -> None:
        """Record the `outcome` of the send, report it to the user's hooks, and free the message body.

        `index` is the message's position in its batch.
        """
        self._message.body = b""
        self._index = index
        if not isinstance(outcome, Stored):
            outcome = self._own(outcome)
        self._outcome = outcome
        if self._sending is not None:
            if isinstance(outcome, Stored):
                self._sending.about.receipt = self._get()
                self._sending.end()
            else:
                self._sending.end(outcome)

    def _own(self, error: Exception) -> Exception:
        """Copy a SendRefused or SendFailed, so that the messages of a failed batch do not share one exception object.

        Any other error is returned unchanged.
        """
        if isinstance(error, SendRefused):
            return type(error)(error.code, error.remark, error.address)
        if type(error) is SendFailed:
            unique_key = self._message.properties.get(PROPERTY_UNIQ_KEY, "")
            return SendFailed(error.topic, error.attempts, maybe_stored=error.maybe_stored, unique_key=unique_key)
        return error

    def _get(self) -> SendReceipt:
        """Return the receipt of a completed send, or raise its error."""
        outcome = self._outcome
        if isinstance(outcome, Stored):
            return outcome.receipt_of(self._index, self._message)
        assert outcome is not None
        raise outcome.with_traceback(None)


class PendingReceipt(BufferedMessage):
    """The future result of `Client.send_soon`.

    Await it to get the `SendReceipt`, or the error that `Client.send` would raise. Any task may await it, any number of
    times. If the send fails and nobody awaits the result, `Client.flush` reports the failure by raising FlushFailed.
    """

    __slots__ = ()
    _event_type: Callable[[], Any] = trio.Event

    def __await__(self) -> Generator[Any, Any, SendReceipt]:
        self._watchers += 1
        if self._outcome is None:
            if self._event is None:
                self._event = self._event_type()
            try:
                yield from self._event.wait().__await__()
            finally:
                if self._outcome is None:
                    self._watchers -= 1
        return self._get()
