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
        "choice",
        "event",
        "flush_group",
        "index",
        "intake",
        "message",
        "nbytes",
        "outcome",
        "queue",
        "sending",
        "timeout",
        "watchers",
    )
    flush_group: Any
    """The `_FlushGroup` of this message: all messages that were buffered between the same two `flush` calls."""
    intake: Any
    """The `ThreadIntake` through which threads wait for the result. Only the blocking client sets it."""
    index: int
    """The message's position in its batch."""
    event: Any
    """Event that is set on completion. Created only if a caller waits for the result."""

    def __init__(self, message: Message, queue: MessageQueue | None, choice: Choice | None, timeout: float) -> None:
        self.message = message
        self.queue = queue
        """The queue that the caller specified, if any."""
        self.choice = choice
        """Function that selects the queue once the topic's route is known."""
        self.timeout = timeout
        self.nbytes = len(message.body) + OVERHEAD_BYTES
        if message.properties:
            self.nbytes += sum(map(len, message.properties.values()))
        self.outcome: Stored | Exception | None = None
        self.event = None
        self.watchers = 0
        """Number of callers that wait for the result or have seen it. `flush` reports a failure only if this is 0."""
        self.sending: Interceptor[Any] | None = None

    def settle(self, index: int, outcome: Stored | Exception) -> None:
        """Record the `outcome` of the send, report it to the user's hooks, and free the message body.

        `index` is the message's position in its batch.
        """
        self.message.body = b""
        self.index = index
        if not isinstance(outcome, Stored):
            outcome = self._own(outcome)
        self.outcome = outcome
        if self.sending is not None:
            if isinstance(outcome, Stored):
                self.sending.about.receipt = self.get()
                self.sending.end()
            else:
                self.sending.end(outcome)

    def _own(self, error: Exception) -> Exception:
        """Copy a SendRefused or SendFailed, so that the messages of a failed batch do not share one exception object.

        Any other error is returned unchanged.
        """
        if isinstance(error, SendRefused):
            return type(error)(error.code, error.remark, error.address)
        if type(error) is SendFailed:
            unique_key = self.message.properties.get(PROPERTY_UNIQ_KEY, "")
            return SendFailed(error.topic, error.attempts, maybe_stored=error.maybe_stored, unique_key=unique_key)
        return error

    def get(self) -> SendReceipt:
        """Return the receipt of a completed send, or raise its error."""
        outcome = self.outcome
        if isinstance(outcome, Stored):
            return outcome.receipt_of(self.index, self.message)
        assert outcome is not None
        raise outcome.with_traceback(None)


class BufferedReceipt:
    """What a program sees of a `BufferedMessage`."""

    __slots__ = ("_buffered",)

    def __init__(self, message: Message, queue: MessageQueue | None, choice: Choice | None, timeout: float) -> None:
        self._buffered = BufferedMessage(message, queue, choice, timeout)

    def __repr__(self) -> str:
        state = "in flight" if self._buffered.outcome is None else "stored" if self.is_stored else "failed"
        return f"<{type(self).__name__} {self._buffered.message.topic}: {state}>"

    @property
    def is_done(self) -> bool:
        """Whether the send has succeeded or failed, so that the result is available without waiting."""
        return self._buffered.outcome is not None

    @property
    def is_stored(self) -> bool:
        """Whether a broker has acknowledged the message."""
        return isinstance(self._buffered.outcome, Stored)


class PendingReceipt(BufferedReceipt):
    """The future result of `Client.send_soon`.

    Await it to get the `SendReceipt`, or the error that `Client.send` would raise. Any task may await it, any number of
    times. If the send fails and nobody awaits the result, `Client.flush` reports the failure by raising FlushFailed.
    """

    __slots__ = ()
    _event_type: Callable[[], Any] = trio.Event

    def __await__(self) -> Generator[Any, Any, SendReceipt]:
        buffered = self._buffered
        buffered.watchers += 1
        if buffered.outcome is None:
            if buffered.event is None:
                buffered.event = self._event_type()
            try:
                yield from buffered.event.wait().__await__()
            finally:
                if buffered.outcome is None:
                    buffered.watchers -= 1
        return buffered.get()
