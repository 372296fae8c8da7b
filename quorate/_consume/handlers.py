"""Runs the user's message handlers: concurrently, in order per key, or on batches.

The same coroutines serve trio, asyncio and plain threads, because they await only the consumer's methods and the
handler. In a plain thread those calls block instead of suspending, so no event loop is needed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractContextManager
from inspect import isawaitable, iscoroutinefunction
from typing import TYPE_CHECKING, Any, Generic, Literal, Protocol, TypeVar

from quorate._consume.message import ReceivedMessage
from quorate.errors import InvalidArgument
from quorate.hooks import in_hooks
from quorate.remoting.message import PROPERTY_SHARDING_KEY

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance

M = TypeVar("M", bound=ReceivedMessage)
T = TypeVar("T")
OrderBy = Callable[[M], Hashable] | Literal["key"]

OVERTAKEN_S = 5.0
"""How long a stopped consumer keeps handling messages that were waiting for an earlier message with the same key.

If they stayed unacknowledged, the committed offset could not pass them. Later messages that were already handled would
then be redelivered.
"""


def awaitable(handler: Callable[[T], object]) -> Callable[[T], Awaitable[object]]:
    """Wrap `handler` in an async function, unless it is one. If `handler` returns an awaitable, it is awaited."""
    if iscoroutinefunction(handler):
        return handler

    async def handle(argument: T) -> object:
        result = handler(argument)
        return await result if isawaitable(result) else result

    return handle


class Source(Protocol[M]):
    """The methods that `Handlers` needs from a consumer (a trio, asyncio or blocking `Inbox`)."""

    @property
    def group(self) -> str: ...
    @property
    def broadcast(self) -> bool: ...

    @property
    def _now(self) -> Callable[[], float]:
        """Return the current time on the consumer's monotonic clock."""

    @property
    def _stopped_at(self) -> float:
        """The monotonic time at which the consumer was stopped, or infinity while it is running."""

    @property
    def _order_lock(self) -> AbstractContextManager[object]:
        """The lock that guards `Lanes`, the per-key queues of messages that are waiting to be handled."""

    async def _next(self, timeout: float | None = None, admit: Callable[[M], bool] | None = None) -> M | None:
        """Return the next message, or None on timeout or once the consumer is stopped.

        If `admit` is given, messages for which `admit(message)` returns False are skipped.
        """

    async def _next_batch(self, max_messages: int, timeout: float | None) -> list[M]:
        """Return up to `max_messages` ready messages. The list is empty on timeout or once the consumer is stopped."""

    async def _finish(self, message: M, *, has_failed: bool = False) -> None:
        """Acknowledge the message, or send it back to the broker if it failed.

        It has failed if `has_failed` is set, or if the handler called `retry` or `reject`. Does nothing if the handler
        has already called `ack` or `nak`.
        """

    def _interrupt(self, message: M) -> None:
        """Record that the handler of `message` was cancelled."""

    def _put_back(self, messages: Sequence[M]) -> None:
        """Requeue messages that no handler has seen, so that the consumer delivers them again."""


class Handlers(Generic[M]):
    """Passes received messages to a user's handler, for the duration of a `run_handler` or `run_batches` call.

    Each concurrent worker task runs the `work` method.
    """

    def __init__(
        self,
        client: ClientInstance,
        source: Source[M],
        handler: Callable[[Any], Awaitable[object]],
        order_by: OrderBy[M] | None = None,
    ) -> None:
        self._client = client
        self._source = source
        self._handler = in_hooks(client.hooks, source.group, handler)
        self._lanes = None if order_by is None else Lanes(order_by)

    async def work(self) -> None:
        """Handle one message after another, until the consumer is stopped."""
        source, lanes = self._source, self._lanes
        if lanes is None:
            while (message := await source._next()) is not None:
                await self._handle([message], message)
            return
        while (message := await source._next(None, lanes.admit)) is not None:
            following: M | None = message
            while following is not None:
                await self._handle([following], following)
                following = self._following(following, lanes)

    async def work_on_batches(self, max_messages: int, max_wait: float) -> None:
        """Handle one batch after another, until the consumer is stopped."""
        while batch := await self._gather(max_messages, max_wait):
            await self._handle(batch, batch)

    def close(self) -> None:
        """Requeue the messages that are still waiting for an earlier message with the same key.

        Call this after all worker tasks have ended.
        """
        if self._lanes is not None:
            self._source._put_back(self._lanes.clear())

    async def _handle(self, messages: list[M], argument: M | list[M]) -> None:
        source = self._source
        has_failed = None
        for message in messages:
            message._is_taken = True
        try:
            has_failed = await self.call_handler(messages[0], argument)
        finally:
            if has_failed is None:
                self._interrupt(messages)
        for message in messages:
            await source._finish(message, has_failed=has_failed)

    async def call_handler(self, message: M, argument: M | list[M]) -> bool:
        """Call the handler with `argument`, a message or a batch. Return True if the handler raised an exception.

        The exception is logged with the id of `message`, and is not propagated.
        """
        try:
            if isinstance(message._key, Exception):
                raise message._key
            await self._handler(argument)
        except Exception:
            outcome = ": its messages are redelivered, or become dead letters after the last attempt"
            self._client.log.exception(
                "handler failed" + ("" if self._source.broadcast else outcome),
                group=self._source.group,
                message_id=message.message_id,
                tries=message.reconsume_times + 1,
            )
            return True
        return False

    def _interrupt(self, messages: list[M]) -> None:
        if self._lanes is None or messages[0]._level is not None:
            for message in messages:
                self._source._interrupt(message)
        else:  # put it back directly, so that it stays ahead of later messages with its key
            self._source._put_back(messages)

    def _following(self, message: M, lanes: Lanes[M]) -> M | None:
        """Mark `message` as handled, and return the next message with the same ordering key, or None.

        `lanes` holds the messages that are waiting, by key. A message is skipped if its queue has been reassigned to
        another consumer.
        """
        source = self._source
        if source._now() > source._stopped_at + OVERTAKEN_S:
            return None
        with source._order_lock:
            following = lanes.leave(message)
            while following is not None and following._assignment.state.is_lost:
                source._put_back([following])
                following = lanes.leave(following)
        return following

    async def _gather(self, max_messages: int, max_wait: float) -> list[M]:
        """Collect a batch until it is full or its first message has waited for `max_wait` seconds."""
        source = self._source
        batch = await source._next_batch(max_messages, None)
        is_whole = False
        try:
            until = source._now() + max_wait
            while batch and len(batch) < max_messages and (remaining := until - source._now()) > 0:
                batch += await source._next_batch(max_messages - len(batch), remaining)
                if source._stopped_at <= source._now():
                    return []
            is_whole = True
        finally:
            if not is_whole:
                source._put_back(batch)
        return batch


class Lanes(Generic[M]):
    """Ensures that messages with the same ordering key are handled one at a time, in order. Not thread-safe."""

    def __init__(self, order_by: OrderBy[M]) -> None:
        if not callable(order_by) and order_by != "key":
            raise InvalidArgument('order_by must be "key", or a function that returns the key of a message')
        self._key_of = order_by if callable(order_by) else _sent_key
        self._lanes: dict[Hashable, deque[M]] = {}
        """For each key that is being handled, the messages with that key that are waiting."""

    def admit(self, message: M) -> bool:
        """Return True if `message` may be handled now, because no other message with its key is being handled.

        Otherwise, queue `message` behind the earlier messages with that key, and return False.
        """
        try:
            message._key = key = self._key_of(message)
            lane = self._lanes.get(key)
        except Exception as error:
            message._key = error  # raised later, as if by the handler
            return True
        if key is None:
            return True
        if lane is None:
            self._lanes[key] = deque()
            return True
        lane.append(message)
        return False

    def leave(self, message: M) -> M | None:
        """Mark `message` as handled, and return the next waiting message that has the same key, or None."""
        lane = self._lanes.get(message._key)
        if lane is None:
            return None
        if lane:
            return lane.popleft()
        del self._lanes[message._key]
        return None

    def clear(self) -> list[M]:
        """Remove and return all messages that are waiting for an earlier message with the same key."""
        waiting = [message for lane in self._lanes.values() for message in lane]
        self._lanes.clear()
        return waiting


def _sent_key(message: ReceivedMessage) -> str | None:
    """Return the `order_key` that the message was sent with. Without one, return the first of `message.keys`, or
    None."""
    return message.properties.get(PROPERTY_SHARDING_KEY) or next(iter(message.keys), None)
