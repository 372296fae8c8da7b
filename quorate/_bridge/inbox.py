"""Lets `quorate.aio` and `quorate.blocking` receive messages from a consumer (`Inbox`) in the background trio thread.

Only the trio thread modifies the consumer. The user's thread queues requests for the trio thread, which runs them in
order.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import timedelta
from functools import partial, update_wrapper
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast, overload
from weakref import WeakKeyDictionary, WeakValueDictionary

import trio

from quorate._bridge.portal import now
from quorate._consume.iteration import Left, how_left
from quorate._consume.message import ReceivedMessage, Settled
from quorate._produce.transactions import TransactionProducer, Transactions
from quorate._session.arguments import concurrency_of, level_of
from quorate.client import background_nursery
from quorate.consumer import Inbox
from quorate.remoting.message import MessageExt, MessageQueue

if TYPE_CHECKING:
    from quorate._bridge.portal import Portal, PrefetchBuffer
    from quorate._consume.source import MessageSource

P = ParamSpec("P")
R = TypeVar("R")
M = TypeVar("M", bound="BridgedMessage")


class JediOnly:
    """A type without instances, used in overloads that are meant only for the code completion library jedi.

    Jedi cannot show the parameters of a `Callable`, so it needs an overload of its own. Jedi always uses the first
    overload. Type checkers skip that overload, because no argument can have this type.
    """


S = TypeVar("S", bound=JediOnly)


@overload
def like(method: S) -> Callable[[Callable[..., R]], S | Callable[..., R]]: ...
@overload
def like(
    method: Callable[Concatenate[Any, P], Any],
) -> Callable[[Callable[..., R]], Callable[Concatenate[Any, P], R]]: ...
def like(method: Any) -> Any:
    """Return a decorator that gives a method the signature of `method`, for editors, type checkers and `help`.

    A method without a docstring also gets the docstring of `method`.
    """

    def decorate(function: Callable[..., R]) -> Callable[..., R]:
        update_wrapper(function, method, assigned=() if function.__doc__ else ("__doc__",), updated=())
        return function

    return decorate


class BridgedMessage(ReceivedMessage):
    """A received message of the asyncio or blocking client.

    The message is handled in the user's thread. Acknowledgements and redelivery requests are passed to the client's
    trio thread, which sends them.
    """

    __slots__ = ("_is_decided", "_portal", "_settled")

    def __init__(self, portal: Portal[Any], raw: MessageExt, assignment: MessageSource, inbox: Inbox) -> None:
        ReceivedMessage.__init__(self, raw, assignment, inbox)  # faster than `super()`
        self._portal = portal
        self._is_decided = False
        """Whether the program has acknowledged the message or asked for its redelivery."""
        self._settled: Settled | None = None

    def _decide(self) -> None:
        if self._is_decided or self._finished:
            raise ValueError(f"{self!r} was already acknowledged or sent back")
        self._is_decided = True

    def _ack_soon(self) -> None:
        self._decide()
        self._portal.post(self._ack_now)

    def _nak_soon(self, delay: float | timedelta | None) -> None:
        if delay is not None:
            level_of(delay)  # validate now, so that the caller gets the error
        self._decide()
        self._level = 0
        self._portal.post(self._nak_now, delay)

    # These run in the trio thread. Once the inbox is closing, unacknowledged messages are redelivered anyway.

    def _ack_now(self) -> None:
        inbox = self._inbox
        if not self._finished and inbox is not None and not inbox._leaving:
            inbox.acknowledge(self)

    def _nak_now(self, delay: float | timedelta | None) -> None:
        if not self._finished and not self._owner._leaving:
            self._settled = ReceivedMessage.nak(self, delay)


class InboxHost(Generic[M]):
    """The part of an asyncio or blocking consumer that runs in the trio thread.

    It fetches messages and starts the user's handlers. Only `stop` may be called from another thread.
    """

    def __init__(
        self, portal: Portal[Any], message_type: type[M], prefetch_type: Callable[..., PrefetchBuffer[Any]]
    ) -> None:
        self._portal = portal
        self._message_type = message_type
        self.inbox: Inbox
        self.prefetch: PrefetchBuffer[M] = prefetch_type(portal, self.fetch, self.put_back)
        self.prefetch.is_lost = attrgetter("_assignment.state.is_lost")
        self.stopped_at = math.inf
        self._is_open = False
        self._workers: dict[trio.CancelScope, trio.Event] = {}

    @asynccontextmanager
    async def open(self, membership: AbstractAsyncContextManager[Inbox]) -> AsyncIterator[Inbox]:
        """Keep the consumer in its group until the user's `subscribe` block exits.

        `membership` is a context manager that joins the group on entry and leaves it on exit.
        """
        portal, message_type = self._portal, self._message_type
        async with membership as self.inbox:
            self.inbox._message_type = partial(message_type, portal)
            self._is_open = True
            portal.start_soon(self.prefetch.watch)
            self._stop_if_requested()
            try:
                yield self.inbox
                if self.stopped_at != math.inf:  # after `stop`, let running handlers finish
                    for ended in list(self._workers.values()):
                        await ended.wait()
            finally:
                portal.post_back(self.prefetch.close)
                with trio.CancelScope(shield=True):
                    for scope, ended in list(self._workers.items()):
                        scope.cancel()
                        await ended.wait()
                self.put_back([each for each in self.inbox._open if not each._is_taken])

    async def work(
        self, worker: Callable[[], object], count: int, watch: Callable[[], Awaitable[object]] = trio.sleep_forever
    ) -> None:
        """Run `count` concurrent calls of `worker`, in the user's event loop or in threads.

        The consumer does not close until these calls have ended. Until then, `watch` runs in the trio thread.
        """
        count = concurrency_of(count)
        scope, ended = trio.CancelScope(), trio.Event()
        self._workers[scope] = ended
        try:
            with scope:
                async with background_nursery() as background, trio.open_nursery() as nursery:
                    background.start_soon(watch)
                    for _ in range(count):
                        nursery.start_soon(self._portal.call_out, worker)
        finally:
            del self._workers[scope]
            ended.set()

    async def fetch(self, limit: int) -> Sequence[M]:
        """Wait until messages are available, and return up to `limit` of them. Cancelling the call loses no message."""
        return cast(Sequence[M], await self.inbox._next_batch(limit, None))

    def stop(self) -> None:
        """Stop delivering messages. Never blocks, so that a signal handler may call it."""
        self.stopped_at = min(self.stopped_at, now())
        self.prefetch.is_closed = True
        self._portal.post(self._stop_if_requested)

    def _stop_if_requested(self) -> None:
        if self.stopped_at != math.inf and self._is_open:
            self.inbox.stop()
            self._portal.post_back(self.prefetch.close)

    def put_back(self, messages: Sequence[ReceivedMessage]) -> None:
        """Requeue messages that user code never saw, without counting a delivery attempt."""
        self.inbox._put_back(messages)

    def abandon(self, message: ReceivedMessage) -> None:
        """Remember that an exception or cancellation interrupted the user's `for` loop while it was handling `message`.

        The next attempt to receive messages arranges for this one to be redelivered (see `settle_abandoned`).
        """
        self.inbox._abandoned.append(message)

    def settle_abandoned(self) -> None:
        """Arrange to redeliver the messages that an interrupted `for` loop in user code left unfinished.

        Messages that failed or are marked for retry go back to the broker. The others are requeued in this client.
        """
        self.inbox._settle_abandoned()


class InboxProxy(Generic[M]):
    """Base class of the asyncio and blocking `Inbox` (consumer). Its methods run in the user's thread and never
    wait."""

    def __init__(self, portal: Portal[Any], host: InboxHost[M], prefetch: PrefetchBuffer[M]) -> None:
        self._host = host
        self._portal = portal
        self._prefetch = prefetch
        self._inner = host.inbox
        self._now = now
        self.group = host.inbox.group
        self.orderly = host.inbox.orderly
        self.broadcast = host.inbox.broadcast
        self._in_order = host.inbox._in_order
        self._loops: WeakValueDictionary[int, InboxIterator[M]] = WeakValueDictionary()
        """The latest iterator of each task or thread, keyed by the `id` of the task or thread."""
        self._last: WeakKeyDictionary[Any, M] = WeakKeyDictionary()
        """For each task or thread, the last message of a `for` loop that it left early, for example by `break`.

        That message is acknowledged when the same task or thread starts its next loop.
        """
        self._has_abandoned = False
        self._is_closed = False

    @property
    def queues(self) -> list[MessageQueue]:
        """The queues currently assigned to this consumer, sorted. Includes the queues of the retry topic."""
        return self._inner.queues

    @property
    def buffered_bytes(self) -> int:
        """The size of the bodies that this consumer has fetched and not finished."""
        return self._inner.buffered_bytes

    @property
    def is_stopped(self) -> bool:
        """Whether `stop` was called, directly or by a signal. Useful when calling `receive` in a loop."""
        return self._stopped_at != math.inf

    @like(Inbox.stop)
    def stop(self) -> None:
        self._host.stop()

    @property
    def _stopped_at(self) -> float:
        """The monotonic time at which the consumer was stopped, or infinity while it is running.

        A consumer that was closed without a call to `stop` counts as stopped at time 0.
        """
        stopped_at = self._host.stopped_at
        return 0.0 if stopped_at == math.inf and self._prefetch.is_closed else stopped_at

    def _expect_open(self) -> None:
        """Raise RuntimeError if the `subscribe` block has exited."""
        if self._is_closed or self._stopped_at == 0.0:
            raise RuntimeError("the inbox is closed")

    def _received(self, message: M | None) -> M | None:
        """Mark `message` as passed to user code, and return it.

        `message` is None if nothing was received. In that case, raise RuntimeError if the consumer is closed.
        """
        self._received_batch([] if message is None else [message])
        return message

    def _received_batch(self, messages: list[M]) -> list[M]:
        """Mark `messages` as passed to user code, and return them.

        Raises RuntimeError if the list is empty and the consumer is closed.
        """
        if not messages:
            self._expect_open()
        self._mark_delivered(messages)
        return messages

    def _must_send_back(self, message: M, *, has_failed: bool) -> bool:
        """Decide what happens to `message` after user code has handled it.

        - If user code has already called `ack` or `nak`, do nothing and return False.
        - If the message failed or is marked for retry, return True. The caller must send it back to the broker.
        - Otherwise, acknowledge the message and return False.
        """
        if message._is_decided:
            return False
        if message._level is None and not has_failed:
            message._ack_soon()
            return False
        return True

    def _mark_delivered(self, messages: Sequence[M]) -> None:
        """Mark `messages` as passed to user code, and notify the client's hooks that the handling of each has begun."""
        hooks = self._inner._client.hooks
        for message in messages:
            message._is_taken = True
            if hooks is not None:
                hooks.handling(self.group, [message]).begin()

    def _put_back(self, messages: Sequence[M]) -> None:
        """Requeue messages that user code never saw."""
        if messages:
            self._portal.post(self._host.put_back, messages)

    def _keep_keys_apart(self) -> None:
        self._portal.post(self._inner._keep_keys_apart)

    def _interrupt(self, message: M) -> None:
        """Record that the handler of `message` was cancelled."""
        if not message._is_decided:
            self._abandon(message, "cancelled")

    def _abandon(self, message: M, how: Left) -> None:
        message._how_left = how
        self._has_abandoned = True
        self._portal.post(self._host.abandon, message)

    def acknowledge(self, message: M) -> None:
        """Acknowledge the message. Same as `message.ack()`."""
        message.ack()

    def _before_receive(self) -> None:
        if self._has_abandoned:
            self._has_abandoned = False
            self._portal.post(self._host.settle_abandoned)

    def _close(self, owner: object) -> None:
        """Close the consumer.

        `owner` is the calling task or thread. If the call comes from inside a `for` loop over the consumer, the loop's
        current message counts as handled successfully.
        """
        self._is_closed = True
        self._prefetch.close()
        iterator = self._loops.get(id(owner))
        if iterator is not None and iterator.owner is owner and iterator.current is not None:
            iterator.current._how_left = "done"


class InboxIterator(Generic[M]):
    """The state of one `for` loop over a consumer's messages. `owner` is the task or thread that runs the loop."""

    def __init__(self, inbox: InboxProxy[M], owner: object, *, is_loop: bool) -> None:
        self.owner = owner
        self.current: M | None = None
        self._inbox = inbox
        self._is_loop = is_loop
        self._has_begun = False
        inbox._loops[id(owner)] = self

    def _done_with(self) -> M | None:
        """Return the message that the user's `for` loop has just finished, or None. The caller must acknowledge it.

        At the start of a loop, this is the message that an earlier loop in the same task or thread left unacknowledged
        when it exited with `break` or `return`.
        """
        done, self.current = self.current, None
        if not self._has_begun:
            self._has_begun = True
            done = self._inbox._last.pop(self.owner, None)
        return done

    def _is_cancelled(self) -> bool:
        return False

    def __del__(self) -> None:
        """Detect whether the user's `for` loop ended normally, by an exception or by cancellation.

        The loop's last message is acknowledged after a normal exit, and redelivered otherwise.
        """
        message = self.current
        if message is None or message._is_decided:
            return
        how = how_left()
        if self._is_cancelled():
            how = "cancelled"
        elif how == "failed" and not self._is_loop:
            how = "done"
        if how == "done":
            message._how_left = how
            self._inbox._last[self.owner] = message
        else:
            self._inbox._abandon(message, how)


def bridged_transaction_producer(
    portal: Portal[Any],
    transactions: Transactions,
    group: str,
    listener: Callable[[MessageExt], object],
    call: Callable[[MessageExt, Callable[[object], None]], object],
) -> TransactionProducer:
    """Create a transaction producer whose listener runs in the user's event loop or in a worker thread.

    `call(message, set_result)` must run the listener and pass its return value to `set_result`.
    """

    async def ask(message: MessageExt) -> object:
        results: list[object] = []
        await portal.call_out(partial(call, message, results.append))
        return results[0]

    producer = TransactionProducer(transactions, group, ask if callable(listener) else listener)
    portal.post(producer._listen)
    return producer
