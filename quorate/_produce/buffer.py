"""The send buffer: batches the messages that accumulate while earlier requests are in flight.

Messages that can be sent in the same request wait in the same FIFO, called a lane:
- Messages that may go to any queue use one lane per topic and priority, with several requests in flight.
- Messages for a specific queue use one lane per queue, with only one request in flight. This preserves their order
  across retries and leader changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import trio

from quorate._produce.receipt import BufferedMessage, Stored
from quorate._session.shutdown import LEAVE_S as LEAVE_S
from quorate.errors import AccessDenied, CertificateError, FlushFailed, SendFailed
from quorate.producer import Producer, is_without_queue
from quorate.remoting.message import PROPERTY_PRIORITY, PROPERTY_SHARDING_KEY, WAITING_PROPERTIES, MessageQueue

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance
    from quorate._session.routes import TopicRoute

BATCH_MESSAGES = 500
BATCH_BYTES = 256 * 1024
"""A batch of this size is sent immediately. Brokers accept 4 MiB, but a large batch delays other requests."""

REQUESTS_PER_TOPIC = 4
DELAYED_PER_TOPIC = 64
"""Maximum number of requests in flight per topic for delayed messages.

It is higher than for other messages, because each delayed message needs a request of its own.
"""

SILENT_S = 1.0
"""How long closing may take before the client logs that it is waiting for buffered messages."""
UNSEEN_MAX = 1_000
"""Maximum number of failed messages that are kept for `flush` to report."""


class _FlushGroup:
    """The messages buffered between one `flush` and the next."""

    __slots__ = ("done", "open")

    def __init__(self) -> None:
        self.open = 0
        """Number of messages in this group whose send has neither succeeded nor failed yet."""
        self.done = trio.Event()


class _Lane:
    """A FIFO of buffered messages that have the same destination, and so can be sent in the same request."""

    __slots__ = (
        "batch_messages",
        "is_starting",
        "key",
        "last",
        "max_in_flight",
        "nbytes",
        "progress",
        "queue",
        "taken",
        "topic",
        "waiting",
        "workers",
    )

    def __init__(self, key: Hashable, topic: str, queue: MessageQueue | None, max_in_flight: int, size: int) -> None:
        self.key = key
        self.topic = topic
        self.queue = queue
        self.max_in_flight = max_in_flight
        self.batch_messages = size
        self.waiting: deque[BufferedMessage] = deque()
        self.last: BufferedMessage | None = None
        """The message that has joined last."""
        self.nbytes = 0
        self.workers = 0
        self.is_starting = False
        """Whether a task was just started to send these messages, and has not taken its first batch yet."""
        self.taken = 0
        """Total number of messages that `take` has removed for sending."""
        self.progress = 0
        """Total number of successful requests."""

    @property
    def has_full_batch(self) -> bool:
        return len(self.waiting) >= self.batch_messages or self.nbytes >= BATCH_BYTES

    def take(self) -> list[BufferedMessage]:
        """Remove and return the next batch. All of its messages have the same timeout and priority."""
        waiting = self.waiting
        first = waiting.popleft()
        batch = [first]
        nbytes, timeout = first.nbytes, first.timeout
        priority = first.message.properties.get(PROPERTY_PRIORITY)
        while waiting and len(batch) < self.batch_messages:
            following = waiting[0]
            if nbytes + following.nbytes > BATCH_BYTES or following.timeout != timeout:
                break
            if following.message.properties.get(PROPERTY_PRIORITY) != priority:
                break  # a broker stores a whole batch in one queue
            nbytes += following.nbytes
            batch.append(waiting.popleft())
        self.nbytes -= nbytes
        self.taken += len(batch)
        return batch


class SendBuffer:
    """Holds the messages accepted by `Client.send_soon` and sends them in batches until each succeeds or fails."""

    def __init__(self, client: ClientInstance, producer: Producer) -> None:
        self.client = client
        self._clock = client.clock
        self.producer = producer
        producer.wait_for_buffered = self._wait_for_ordered
        self.on_completed: Callable[[Sequence[BufferedMessage], int, int], object]
        """Callback for finished sends, called with (messages, total bytes, count). It frees their space in the
        buffer."""
        self.collect: Callable[[], object] = lambda: None
        """Callback that accepts the messages that other threads have queued."""
        self._is_hurried = False
        self.is_closed = False
        self._lanes: dict[Hashable, _Lane] = {}
        self._undecided: dict[str, deque[tuple[float, BufferedMessage]]] = {}
        """Messages whose queue cannot be chosen until their topic's route is known, as {topic: [(deadline,
        message)]}."""
        self._flush_group = _FlushGroup()
        self._flush_groups: dict[_FlushGroup, None] = {}
        """The `_FlushGroup`s that still have unfinished sends. Each counts the messages buffered between two
        flushes."""
        self._unseen: list[BufferedMessage] = []
        """Failed messages that `flush` may have to report, because no caller has read their error yet."""
        self._settling = trio.lowlevel.ParkingLot()
        self._waiting_callers: WeakValueDictionary[MessageQueue, trio.Lock] = WeakValueDictionary()
        """Keeps the callers of `_wait_for_ordered` in order."""
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Send buffered messages until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._nursery = None
            self.is_closed = True
            left = [pending for lane in self._lanes.values() for pending in lane.waiting]
            left += [pending for waiting in self._undecided.values() for _until, pending in waiting]
            self._lanes.clear()
            self._undecided.clear()
            self._fail(left, ["the client was closed"], maybe_stored=False)

    # -------------------------------------------------------------------------------------------------------- accepting

    def put(self, pending: BufferedMessage) -> None:
        """Buffer a message from a trio task. Raises RuntimeError if the client is closed."""
        if self.is_closed:
            raise RuntimeError("the client is closed")
        self.accept(pending)

    def accept(self, pending: BufferedMessage) -> None:
        """Buffer a message for a background task to send. Messages with the same destination are queued together."""
        current = self._flush_group
        if not current.open:
            self._flush_groups[current] = None
        current.open += 1
        pending.flush_group = current
        message = pending.message
        topic, queue = message.topic, pending.queue
        if pending.choice is not None:
            self._choose(topic, [pending])
        elif message.properties and not WAITING_PROPERTIES.isdisjoint(message.properties):
            self._join((topic, queue), topic, queue, pending)
        elif queue is None and PROPERTY_PRIORITY in message.properties:
            self._join(f"{topic} {message.properties[PROPERTY_PRIORITY]}", topic, None, pending)
        else:
            self._join(topic if queue is None else queue, topic, queue, pending)

    def _join(self, key: Hashable, topic: str, queue: MessageQueue | None, pending: BufferedMessage) -> None:
        order_key = pending.message.properties.get(PROPERTY_SHARDING_KEY) if isinstance(key, tuple) else None
        if order_key is not None:  # delayed messages cannot be batched, so each key sends its own in turn
            key = key, order_key
        lane = self._lanes.get(key)
        if lane is None:
            if isinstance(key, tuple):
                lane = _Lane(key, topic, queue, DELAYED_PER_TOPIC if order_key is None else 1, 1)
            else:
                lane = _Lane(key, topic, queue, REQUESTS_PER_TOPIC if queue is None else 1, BATCH_MESSAGES)
            self._lanes[key] = lane
        lane.waiting.append(pending)
        lane.last = pending
        lane.nbytes += pending.nbytes
        if not lane.is_starting and lane.workers < lane.max_in_flight:
            self._start_worker(lane)

    def _start_worker(self, lane: _Lane) -> None:
        """Start a task that sends the messages in the FIFO `lane`.

        If the lane already has such a task, another is started only when a full batch is waiting.
        """
        if self._nursery is not None and (not lane.workers or lane.has_full_batch):
            lane.workers += 1
            lane.is_starting = True
            self._nursery.start_soon(self._work, lane)

    def _choose(self, topic: str, entries: Sequence[BufferedMessage]) -> None:
        """Choose the destination queue for each buffered message in `entries`.

        If the topic's route is not known yet, the messages wait for it and keep their order.
        """
        waiting = self._undecided.get(topic)
        if waiting is None:
            route = self.client.routes.at_hand(topic)
            if route is not None and route.writable:
                for pending in entries:
                    self._call_selector(route, pending)
                return
            waiting = self._undecided[topic] = deque()
            assert self._nursery is not None
            self._nursery.start_soon(self._wait_for_route, topic, waiting)
        now = self._clock.monotonic()
        waiting.extend((now + pending.timeout, pending) for pending in entries)

    def _call_selector(self, route: TopicRoute, pending: BufferedMessage) -> None:
        message = pending.message
        assert pending.choice is not None
        try:
            queue = pending.choice(route, message)
        except Exception as error:  # raised by the user's selector, so only this message fails
            self._settle([pending], error)
            return
        is_alone = not WAITING_PROPERTIES.isdisjoint(message.properties)
        key = (message.topic, queue) if is_alone else queue
        self._join(key, message.topic, queue, pending)

    async def _wait_for_route(self, topic: str, waiting: deque[tuple[float, BufferedMessage]]) -> None:
        while waiting:
            problems: list[str] = []
            try:
                route = await self.producer.find_route(topic, min(until for until, _pending in waiting), problems)
            except (AccessDenied, CertificateError) as error:
                rejected = [pending for _until, pending in waiting]
                waiting.clear()
                self._settle(rejected, error)
                continue
            if route is None:
                now = self._clock.monotonic()
                late = [pending for until, pending in waiting if until <= now]
                left = [each for each in waiting if each[0] > now]
                waiting.clear()
                waiting.extend(left)
                self._fail(late, problems, maybe_stored=False)
                continue
            while waiting:
                self._call_selector(route, waiting.popleft()[1])
        self._undecided.pop(topic, None)

    # ---------------------------------------------------------------------------------------------------------- sending

    async def _work(self, lane: _Lane) -> None:
        """Send the messages in the FIFO `lane` in batches, until none are left.

        Returns earlier if less than a full batch is waiting and another task is serving the same lane.
        """
        while lane.waiting and (lane.workers == 1 or lane.is_starting or lane.has_full_batch):
            batch = lane.take()
            lane.is_starting = False
            if lane.workers < lane.max_in_flight:
                self._start_worker(lane)
            await self._send(lane, batch)
        lane.is_starting = False
        lane.workers -= 1
        if not lane.workers and self._lanes.get(lane.key) is lane:
            del self._lanes[lane.key]

    async def _send(self, lane: _Lane, batch: list[BufferedMessage]) -> None:
        """Send a batch taken from the FIFO `lane`.

        If the broker rejects the batch, split it in half and retry each half, so that only the invalid messages fail.
        """
        parts = deque([batch])
        try:
            while parts:
                part = parts[0]
                deadline = self._clock.monotonic() + part[0].timeout
                entered, progress = lane.taken + len(lane.waiting), lane.progress
                error = await self._send_part(lane, part)
                is_late = self._clock.monotonic() >= deadline
                if error is None:
                    parts.popleft()
                elif is_without_queue(error) and await self._has_fewer_queues(lane, deadline):
                    self._choose_again(lane, parts, error)
                elif len(part) > 1 and not is_late and not isinstance(error, AccessDenied | CertificateError):
                    middle = len(part) // 2
                    parts[0] = part[middle:]
                    parts.appendleft(part[:middle])
                else:
                    parts.popleft()
                    self._settle(part, error)
                    if is_late and lane.progress == progress:
                        self._expire_waiting(lane, entered - lane.taken, part[0].timeout)
        finally:
            for part in parts:
                self._fail(part, ["the client was closed"], maybe_stored=True)

    async def _send_part(self, lane: _Lane, part: list[BufferedMessage]) -> Exception | None:
        try:
            messages = [pending.message for pending in part]
            receipt = await self.producer.send_validated(lane.topic, messages, lane.queue, part[0].timeout)
        except Exception as error:  # every error must reach the callers that wait for these messages
            return error
        lane.progress += 1
        self._settle(part, Stored(receipt))
        return None

    def _expire_waiting(self, lane: _Lane, count: int, timeout: float) -> None:
        """Fail the oldest unsent messages in the FIFO `lane`, because no request has succeeded for `timeout` seconds.

        Fails `count` messages, rounded up to whole batches. Stops early at a message that was given a longer timeout.
        """
        late: list[BufferedMessage] = []
        while len(late) < count and lane.waiting and lane.waiting[0].timeout <= timeout:
            late += lane.take()
        self._fail(late, [f"no request to this topic got a response within {timeout:g} s"], maybe_stored=False)

    async def _has_fewer_queues(self, lane: _Lane, deadline: float) -> bool:
        """Poll the topic's route, and return True as soon as the queue `lane.queue` is no longer in it.

        Returns False at `deadline`.
        """
        while self._clock.monotonic() < deadline:
            with self._clock.move_on_at(deadline):
                await self.producer.refresh_route(lane.topic, [])
                route = self.client.routes.known(lane.topic)
                if route is not None and route.writable and lane.queue not in route.selectable:
                    return True
                await self._clock.sleep(self.client.retry_pause())
        return False

    def _choose_again(self, lane: _Lane, parts: deque[list[BufferedMessage]], error: Exception) -> None:
        """Choose new queues for the messages in the FIFO `lane`, because their queue was removed from the topic.

        `parts` are the batches that were already taken from `lane` for sending. Messages that were addressed explicitly
        to the removed queue are not moved: those in `parts` fail with `error`, and the others stay in `lane`.
        """
        entries = [pending for part in parts for pending in part]
        parts.clear()
        self._settle([pending for pending in entries if pending.choice is None], error)
        while lane.waiting:
            entries += lane.take()
        for pending in entries:
            if pending.choice is None and pending.outcome is None:
                lane.waiting.append(pending)
                lane.nbytes += pending.nbytes
        self._choose(lane.topic, [pending for pending in entries if pending.choice is not None])

    # --------------------------------------------------------------------------------------------------------- outcomes

    def _fail(self, entries: Sequence[BufferedMessage], problems: list[str], *, maybe_stored: bool) -> None:
        if entries:
            topic = entries[0].message.topic
            self._settle(entries, SendFailed(topic, problems, maybe_stored=maybe_stored, unique_key=""))

    def _settle(self, entries: Sequence[BufferedMessage], outcome: Stored | Exception) -> None:
        """Complete the sends in `entries` with `outcome`, which is the broker's confirmation or an error.

        Wakes the tasks that wait for a receipt, a flush or buffer capacity.
        """
        nbytes = 0
        for index, pending in enumerate(entries):
            nbytes += pending.nbytes
            pending.settle(index, outcome)
            current = pending.flush_group
            current.open -= 1
            if not current.open:
                del self._flush_groups[current]
                current.done.set()
                if current is self._flush_group:
                    self._flush_group = _FlushGroup()
        if not isinstance(outcome, Stored):
            self._remember(entries)
        if self._settling:
            self._settling.unpark_all()
        self.on_completed(entries, nbytes, len(entries))

    def _remember(self, failed: Sequence[BufferedMessage]) -> None:
        self._unseen += failed
        if len(self._unseen) > UNSEEN_MAX:
            self._unseen = [pending for pending in self._unseen if not pending.watchers]
            dropped = len(self._unseen) - UNSEEN_MAX
            if dropped > 0:
                first = self._unseen[0].outcome
                self.client.log.warning("buffered messages failed", count=dropped, first=str(first))
                del self._unseen[:dropped]

    @property
    def is_empty(self) -> bool:
        return not self._flush_groups

    async def flush(self) -> None:
        """Implement `Client.flush`: wait until the buffered messages are stored or have failed.

        Raises FlushFailed if a send failed and no caller has seen its error yet.
        """
        await self._all_settled()
        error = self._failure()
        if error is not None:
            raise error

    async def _wait_for_ordered(self, topic: str, queue: MessageQueue, timeout: float) -> float:
        """Wait for the buffered messages that may go to `queue`. Return the rest of `timeout`, or raise SendFailed."""
        self.collect()
        last = [lane.last] if (lane := self._lanes.get(queue)) is not None else []
        last += [pending for _until, pending in self._undecided.get(topic, ())]
        if not last and queue not in self._waiting_callers:
            return timeout
        deadline = self._clock.monotonic() + timeout
        with self._clock.move_on_at(deadline):
            async with self._waiting_callers.setdefault(queue, trio.Lock()):
                for pending in last:
                    while pending is not None and pending.outcome is None:
                        await self._settling.park()
            return deadline - self._clock.monotonic()
        problem = f"earlier messages for {queue} were still buffered after {timeout:g} s"
        raise SendFailed(topic, [problem], maybe_stored=False, unique_key="")

    async def _all_settled(self) -> None:
        """Wait until every message that is buffered now has been stored or has failed."""
        before = list(self._flush_groups)
        if self._flush_group.open:
            self._flush_group = _FlushGroup()  # do not wait for later messages
        for each in before:
            await each.done.wait()

    def _failure(self) -> FlushFailed | None:
        """Return a FlushFailed for the failed sends whose errors no caller has read, or None if there are none.

        Each failure is reported only once.
        """
        failed = [pending for pending in self._unseen if not pending.watchers]
        self._unseen.clear()
        errors = [pending.outcome for pending in failed if isinstance(pending.outcome, Exception)]
        return FlushFailed(errors) if errors else None

    @asynccontextmanager
    async def flushed(self) -> AsyncIterator[None]:
        """Return a context manager that flushes the buffer on exit.

        If a send failed, exiting raises FlushFailed, unless the `async with` body raised its own error.
        """
        try:
            yield
            self._close()
            if not self._is_hurried:
                await self._send_the_rest()
        except BaseException:
            await self._leave_soon()
            raise
        if self._is_hurried:
            await self._leave_soon()
            return
        error = self._log_failure()
        if error is not None:
            raise error

    def hurry(self) -> None:
        """Make the client wait for its buffered messages only until the shutdown deadline, even if none was set.

        The asyncio and blocking clients call this when the body of their `connect` block raises an exception.
        """
        self._is_hurried = True

    async def _send_the_rest(self) -> None:
        shutdown = self.client.shutdown
        with shutdown.step() if shutdown.is_set else nullcontext():
            with self._clock.move_on_after(SILENT_S):
                await self._all_settled()
            if self._flush_groups:
                self.client.log.info("waiting until buffered messages are acknowledged", count=self._count())
                await self._all_settled()
        if self._flush_groups and self._nursery is not None:
            self._nursery.cancel_scope.cancel()  # fails the remaining messages, so that the caller learns of them
            await self._all_settled()

    async def _leave_soon(self) -> None:
        """Close the buffer, and send its messages until the shutdown deadline. Shielded from cancellation."""
        self._close()
        with trio.CancelScope(shield=True), self.client.shutdown.step():
            await self._all_settled()
        if self._flush_groups:
            self.client.log.warning("closed with messages that were not acknowledged", count=self._count())
        self._log_failure()

    def _count(self) -> int:
        return sum(each.open for each in self._flush_groups)

    def _close(self) -> None:
        self.is_closed = True
        self.collect()

    def _log_failure(self) -> FlushFailed | None:
        error = self._failure()
        if error is not None:
            self.client.log.warning("buffered messages failed", count=len(error.errors), first=str(error.errors[0]))
        return error
