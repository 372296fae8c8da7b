"""Decides when a fetched message may start, for every way of consuming. Has no I/O or clock.

A message waits in a *lane*: its key with order by key, and otherwise its queue. `Dispatcher.reserve`
takes it out with a `Ticket`, which may then wait in a buffer or a batch. User code gets it only after `Ticket.claim`.

**The first message of a lane may start if its source allows it, the consumer has not stopped, and the lane is neither
paused nor, if it is ordered, in use.** Whatever withdraws that permission voids all unclaimed tickets of the source for
good, so no ticket can overtake one that was refused.

Only the trio thread may call this module, except where a method says otherwise.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Hashable, Sequence
from contextlib import suppress
from dis import opname
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from types import FrameType

    from quorate.hooks import Handling, Interceptor
    from quorate.remoting.message import MessageExt, MessageQueue

Left = Literal["done", "failed", "cancelled", "unknown"]


def insert_in_order(waiting: deque[MessageExt], message: MessageExt) -> None:
    """Insert a message among messages that are sorted by offset, unless one of them has its offset."""
    offset = message.queue_offset
    place = next((place for place, each in enumerate(waiting) if each.queue_offset >= offset), len(waiting))
    if place == len(waiting) or waiting[place].queue_offset != offset:
        waiting.insert(place, message)


def has_returned(frame: FrameType) -> bool:
    """A frame that has ended keeps its last instruction."""
    return opname[frame.f_code.co_code[frame.f_lasti]] in ("RETURN_VALUE", "RETURN_CONST")


class Lane:
    """Messages that start in the order of their offsets."""

    __slots__ = ("error", "in_flight", "is_listed", "key", "paused_until", "source", "waiting")

    def __init__(self, source: MessageSource, key: Hashable) -> None:
        self.source = source
        self.key = key
        self.waiting: deque[MessageExt] = deque()
        self.in_flight = 0
        """The number of tickets that are reserved, running, or returning to the broker."""
        self.paused_until = 0.0
        self.is_listed = False
        self.error = ""
        """The exception of the last attempt, if the first message has failed."""


class Reservation(dict["Ticket", bool]):
    """The unclaimed tickets of a source, oldest first. The thread that removes a ticket decides what becomes of it."""

    is_refused = False


class Ticket:
    """One delivery of a message."""

    __slots__ = (
        "_reservation",
        "earlier_errors",
        "epoch",
        "error",
        "failed_in_batch",
        "following",
        "handling",
        "has_failed",
        "has_left",
        "how_left",
        "is_decided",
        "is_in_call",
        "is_retried",
        "keeps_lane",
        "key",
        "key_error",
        "lane",
        "left_in",
        "level",
        "raw",
        "returned",
        "source",
        "started_at",
    )

    def __init__(self, raw: MessageExt, lane: Lane, source: MessageSource) -> None:
        self.raw = raw
        self.lane = lane
        self.source = source
        self.epoch = source.epoch
        self._reservation = source.reserved
        self.started_at: float | None = None
        self.following: Ticket | None = None
        """The lane's next ticket, if it was reserved ahead. Whoever finishes this one successfully may take it."""
        self.is_in_call = False
        """Whether a handler or an ordered loop's body is running. It keeps the lane, even after an early `ack`."""
        self.is_retried = False
        self.keeps_lane = False

        # The adapters keep their notes here. They have no effect on when a message starts.
        self.is_decided = False
        """Whether the message has been acknowledged or given back, even if the trio thread does not know yet."""
        self.returned: Awaitable[None] | None = None
        """Completes when the attempt to send the message back has ended."""
        self.level: int | None = None
        """The delay level with which user code wants the message to be sent back."""
        self.error: tuple[str, str] | None = None
        """The type and the text of the exception that the handler raised."""
        self.failed_in_batch = False
        """Whether that exception may have been caused by another message."""
        self.how_left: Left | None = None
        """How the loop or the handler ended that has left the message unfinished."""
        self.left_in: Sequence[FrameType] = ()
        """The functions that have taken the message out of its loop, and may yet fail at it."""
        self.has_left: Callable[[FrameType], bool] | None = None
        """Tells whether their task has left the outermost of them."""
        self.has_failed: Callable[[], bool] = bool
        """Tells whether that task may be failing, or a function has failed that was awaiting it."""
        self.earlier_errors: Collection[object] = ()
        """Identifies the exceptions that the task was already handling when it left the loop."""
        self.handling: Interceptor[Handling] | None = None
        self.key: object = None
        """The result of the `order_by` function of `run_handler`."""
        self.key_error: Exception | None = None

    @property
    def is_handled(self) -> bool:
        """Whether neither its loop nor its task can have failed."""
        return self.how_left == "done" and all(map(has_returned, self.left_in)) and not self.has_failed()

    def claim(self, now: float, grace_s: float = 0.0) -> bool:
        """Return whether the message starts now, at most `grace_s` after a stop. Any thread may call this, once.

        After a refusal, have the trio thread call `MessageSource.give_back`.
        """
        reservation, source = self._reservation, self.source
        if now >= source.dispatcher.stopped_at + grace_s or not source.may_start(self.raw, now):
            reservation.is_refused = True
        if source.is_exclusive and source.dispatcher.has_slept():
            reservation.is_refused = True
        if reservation.is_refused or not reservation.pop(self, False):
            return False
        self.started_at = now
        return True

    def close(self) -> bool:
        """Take the message from user code, and return False if that has already happened."""
        self.is_decided, self.left_in, self.has_left, self.earlier_errors = True, (), None, ()
        if self.handling is not None:
            self.handling.end()
        is_open = self.returned is None and not self.keeps_lane and self in self.source.dispatcher.tickets
        if is_open and self.is_in_call:
            self.keeps_lane = True
            self.lane.in_flight += 1
            self.source.in_flight += 1
        return is_open

    def end_call(self) -> None:
        """Call this after clearing `is_in_call`, if the message was decided during the call."""
        if self.keeps_lane:
            self.keeps_lane = False
            self.source.call_ended(self)

    def refuse(self) -> None:
        """Keep later tickets from starting until this one has been given back. Any thread may call this."""
        if self.started_at is not None:
            self.source.cancelled.append(self)  # first, because `void` may end the refusal at any time
        (self._reservation if self.started_at is None else self.source.reserved).is_refused = True


class MessageSource(ABC):
    """The fetched and unfinished messages of one queue."""

    is_exclusive = False
    """Whether its messages start only under a lock on the queue."""
    priority = 0
    """The messages start before those of the same topic with a lower priority."""

    def __init__(self, dispatcher: Dispatcher, queue: MessageQueue) -> None:
        self.dispatcher = dispatcher
        self.queue = queue
        self.lanes: dict[Hashable, Lane] = {}
        self.reserved = Reservation()
        self.cancelled: list[Ticket] = []
        """The started tickets that are being given back."""
        self.in_flight = 0
        self.epoch = 0
        """Counts the resets. A call from an earlier epoch keeps its lane in use, and finishes nothing."""
        self.last_consumed_at = 0

    @abstractmethod
    def may_start(self, message: MessageExt, now: float) -> bool:
        """Return whether this member may handle a message at the monotonic time `now`. Any thread may call this."""

    @abstractmethod
    def _finished(self, message: MessageExt) -> None: ...

    def is_passed(self, offset: int) -> bool:
        """Return whether an unfinished message keeps the stored progress from covering a later, finished one."""
        return False

    def reserve(self, lane: Lane) -> Ticket:
        ticket = Ticket(lane.waiting.popleft(), lane, self)
        self.reserved[ticket] = self.dispatcher.tickets[ticket] = True
        lane.in_flight += 1
        self.in_flight += 1
        return ticket

    def reserve_behind(self, last: Ticket) -> Ticket | None:
        """Reserve the next message of an ordered lane, whose `last` ticket is unclaimed. A retry stays alone."""
        waiting = last.lane.waiting
        if not waiting or last not in self.reserved or last.following is not None:
            return None
        return None if last.raw.reconsume_times or waiting[0].reconsume_times else self.reserve(last.lane)

    def reserve_ahead(self, last: Ticket, count: int) -> None:
        """Reserve up to `count` messages behind `last`, each as the `following` ticket of the one before it."""
        while count and (ticket := self.reserve_behind(last)) is not None:
            last.following, last, count = ticket, ticket, count - 1

    def finish(self, ticket: Ticket) -> None:
        """Record that a started message was handled, or that the broker has taken it back."""
        if ticket.following in self.reserved:
            self.void()
        if ticket.epoch == self.epoch:
            ticket.lane.error = ""
            self._finished(ticket.raw)
        self._end(ticket)

    def retry(self, ticket: Ticket, due_at: float) -> None:
        """Count a failed attempt, and return the message to its lane, which pauses until `due_at`."""
        if ticket.following in self.reserved:
            self.void()
        if ticket.epoch == self.epoch:
            ticket.is_retried = True
            ticket.raw.reconsume_times += 1
            ticket.lane.error = ": ".join(ticket.error or ())
            self.dispatcher.pause(ticket.lane, due_at)
        self._put_back(ticket)

    def give_back(self, ticket: Ticket) -> None:
        """Return a refused, unwanted or cancelled message to its lane. A void ticket is ignored."""
        if ticket in self.dispatcher.tickets:
            self.void()
        if ticket in self.dispatcher.tickets:
            self._put_back(ticket)

    def call_ended(self, ticket: Ticket) -> None:
        self._end(ticket, is_call=True)

    def void(self) -> None:
        """Return the messages of all unclaimed or cancelled tickets to their lanes."""
        reserved, self.reserved = self.reserved, Reservation()
        reserved.is_refused = True
        with suppress(KeyError):  # another thread may have claimed the last one
            while reserved:
                self._put_back(reserved.popitem()[0])
        while self.cancelled:
            if (ticket := self.cancelled.pop()) in self.dispatcher.tickets and not ticket.is_decided:
                self._put_back(ticket)

    def offer(self) -> None:
        """Call this when `may_start` may have become true."""
        for lane in self.lanes.values():
            self.dispatcher.offer(lane)

    def _put_back(self, ticket: Ticket) -> None:
        if ticket.epoch == self.epoch:
            insert_in_order(ticket.lane.waiting, ticket.raw)
        self._end(ticket)

    def _end(self, ticket: Ticket, is_call: bool = False) -> None:
        if not is_call:
            del self.dispatcher.tickets[ticket]
        lane = ticket.lane
        lane.in_flight -= 1
        self.in_flight -= 1
        if lane.waiting:
            if not lane.is_listed:
                self.dispatcher.offer(lane)
        elif not lane.in_flight:
            del self.lanes[lane.key]
        if not self.in_flight:
            self._became_idle()

    def _became_idle(self) -> None:  # noqa: B027
        """Called when the last ticket in flight has ended."""


class Dispatcher:
    """Takes messages from the lanes of one consumer in turn."""

    def __init__(
        self, on_ready: Callable[[], None], on_pause: Callable[[Lane, float], None], *, is_ordered: bool
    ) -> None:
        """`on_ready` is called when `reserve` may succeed. `on_pause(lane, time)` asks for a `wake` at that time."""
        self.is_ordered = is_ordered
        self.has_ordered_handler = False
        """Whether `run_handler` keeps messages in an order of its own, for which they must stay in this consumer."""
        self.tickets: dict[Ticket, bool] = {}
        """The tickets in flight, oldest first."""
        self.ready: deque[Lane] = deque()
        self.stopped_at = math.inf
        self.has_slept: Callable[[], bool] = bool  # always False, and unlike a lambda it can be pickled
        """Whether locks may have expired in a suspension of the machine, which the monotonic clock does not count."""
        self._on_ready = on_ready
        self._on_pause = on_pause

    def reserve(self, now: float) -> Ticket | None:
        """Return a ticket for the next message that may start, if there is one."""
        ready = self.ready
        while ready and now < self.stopped_at:
            lane = ready.popleft()
            lane.is_listed = False
            if self._is_free(lane) and lane.source.may_start(lane.waiting[0], now):
                ticket = lane.source.reserve(lane)
                if lane.waiting and not self.is_ordered:
                    self._list(lane)
                return ticket
        return None

    def reserve_many(self, now: float, limit: int) -> list[Ticket]:
        """Return up to `limit` tickets. An unordered lane gives its share at once, which is cheaper."""
        tickets: list[Ticket] = []
        while len(tickets) < limit and (first := self.reserve(now)) is not None:
            tickets.append(first)
            if not self.is_ordered:
                lane, reserve = first.lane, first.source.reserve
                count = min(len(lane.waiting), (limit - len(tickets)) // (len(self.ready) or 1))
                tickets += [reserve(lane) for _ in range(count)]
        return tickets

    def _is_free(self, lane: Lane) -> bool:
        return not (not lane.waiting or lane.paused_until or (self.is_ordered and lane.in_flight))

    def offer(self, lane: Lane) -> None:
        if not lane.is_listed and self._is_free(lane):
            self._list(lane)
            self._on_ready()

    def _list(self, lane: Lane) -> None:
        lane.is_listed = True
        self.ready.append(lane)
        if priority := lane.source.priority:
            for each in [each for each in self.ready if each.source.priority < priority]:
                if each.source.queue.topic == lane.source.queue.topic:
                    self.ready.remove(each)
                    self.ready.append(each)

    def pause(self, lane: Lane, until: float) -> None:
        if until > lane.paused_until:
            lane.paused_until = until
            self._on_pause(lane, until)

    def wake(self, lane: Lane, now: float) -> None:
        if lane.paused_until <= now:
            lane.paused_until = 0.0
            self.offer(lane)

    def stop(self, now: float) -> None:
        """Start no further message. Any thread, and a signal handler, may call this."""
        self.stopped_at = min(self.stopped_at, now)
