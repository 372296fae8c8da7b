"""Decides what a member that pulls may do with one queue: deliver, commit, or release it. Has no I/O or clock.

`PullMember` reports what it learns, and performs the requests that `AssignedQueue.next_request` asks for.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable
from typing import Final, Literal, NamedTuple

from quorate._consume.core import Dispatcher, Lane, MessageSource, Ticket
from quorate._consume.process_queue import CACHE_MESSAGES, Progress
from quorate.remoting.message import PROPERTY_SHARDING_KEY, MessageExt, MessageQueue
from quorate.remoting.windows import DELAYED_MAX, TEXT_CHARS, DelayedKey, Window

SLOW_S: Final = 5.0
"""A window names a key whose call has run for this long."""
NO_ORDER_KEY: Final = (
    "a message has no order_key, so it may be handled out of order: send it with order_key= (or the property "
    f"{PROPERTY_SHARDING_KEY} and a queue selector), or subscribe with orderly=True if its producer selects the queue"
)

Request = Literal["open"] | Window
"""Read the stored progress, or commit this."""


class OpenWindow(NamedTuple):
    window: Window
    writer: str


def order_key_of(message: MessageExt) -> str | None:
    """Return the `order_key` that a message was sent with, or else the first of its keys, or else None."""
    return message.properties.get(PROPERTY_SHARDING_KEY) or next(filter(None, message.keys.split(" ")), None)


def _cut(text: str) -> str:
    return text[:TEXT_CHARS].encode(errors="replace").decode()


class AssignedQueue(MessageSource):
    """A queue from its assignment to its release. `locked_until` is None if the members take no locks."""

    def __init__(
        self, dispatcher: Dispatcher, queue: MessageQueue, start: int, locked_until: float | None, *, by_key: bool
    ) -> None:
        super().__init__(dispatcher, queue)
        self.progress = Progress(start, by_key=by_key)
        self.on_finished: Callable[[], object] | None = None
        """Set while the buffer is full."""
        self.on_idle: Callable[[], object] = lambda: None
        """Called when the last call of a draining queue has ended."""
        self.locked_until = math.inf if locked_until is None else locked_until
        self.is_exclusive = locked_until is not None
        self.is_confirmed = True
        """Whether no pause or expired lock has outdated the assignment."""
        self.is_sure = not by_key
        """Whether the stored progress is known to be this member's. Otherwise no offset is committed."""
        self.is_suspended = by_key
        """Whether delivery waits until the queue is confirmed, and then sure."""
        self.is_draining = False
        self.writer: str | None = None
        """The name under which the window is open. The broker ignores its commits once that has changed."""
        self.reset_id: int | None = 0
        """Sent with pulls and commits, so that none undoes a later reset. It comes with the stored progress."""
        self._sent_back: dict[int, int] = {}
        """By leader's epoch, the log position after the latest send-back. If that is lost, no offset may pass it."""
        self.busy_key: Hashable = None
        self._by_key = by_key
        self._start = start
        """The offset of the assignment, or of the latest jump."""
        self._has_lost_lock = False
        self._sent = deque([start], maxlen=16)
        """The latest offsets that this member may have stored."""
        self._is_changed = False
        """Whether the window differs from that of the last commit, which may still be in flight."""
        self._request: Request | None = None
        self._is_current = False
        """Whether no doubt has arisen since the last request began."""
        self._has_jumped = False
        """Whether a reset has outdated the response to that request."""
        self._is_last = self._has_tried_last = False
        """Whether that request came after the last call of a draining queue, and whether it needs no other."""

    # --------------------------------------------------------------------------------------------------------- messages

    def may_start(self, message: MessageExt, now: float) -> bool:
        return not self.is_suspended and not self.is_draining and now < self.locked_until

    def is_passed(self, offset: int) -> bool:
        return not self._by_key and offset + 1 < self.progress.end

    def fetched(self, messages: list[MessageExt], next_offset: int) -> None:
        """Add the result of a pull. A draining queue ignores it, or traffic would delay its release."""
        if self.is_draining:
            return
        lanes, dispatcher, unpulled, by_key = self.lanes, self.dispatcher, self.progress.unpulled, self._by_key
        new = self.progress.accept(messages, next_offset)
        for message in new if by_key else new[:1]:
            key = order_key_of(message) or message.queue_offset if by_key else None
            if (lane := lanes.get(key)) is None:
                lane = lanes[key] = Lane(self, key)
            lane.waiting.append(message)
            if len(lane.waiting) == 1:
                if message.queue_offset in unpulled:
                    dispatcher.pause(lane, unpulled[message.queue_offset][1])
                dispatcher.offer(lane)
        if new and not by_key:
            lanes[None].waiting.extend(new[1:])

    def _finished(self, message: MessageExt) -> None:
        self.progress.finish(message.queue_offset)
        self._is_changed = True
        if self.on_finished is not None and len(self.progress.messages) < CACHE_MESSAGES:
            self.on_finished()

    def retry(self, ticket: Ticket, due_at: float) -> None:
        self._is_changed = True
        super().retry(ticket, due_at)

    def sent_back(self, epoch: int, position: int) -> None:
        self._sent_back[epoch] = max(position, self._sent_back.get(epoch, 0))

    @property
    def sent_back_at(self) -> int:
        return max((at for epoch, at in self._sent_back.items() if epoch <= (self.reset_id or 0)), default=0)

    def set_reset_id(self, reset_id: int | None) -> None:
        if reset_id != self.reset_id:
            self._sent_back = {epoch: at for epoch, at in self._sent_back.items() if epoch > (self.reset_id or 0)}
        self.reset_id = reset_id

    def _became_idle(self) -> None:
        if self.is_draining:
            self.on_idle()

    def rewind(self) -> None:
        """Have the waiting messages pulled again, except those that a call of their ordered lane could overtake."""
        self.void()
        running = sorted(
            self._running() if self.dispatcher.is_ordered else (), key=lambda ticket: ticket.raw.queue_offset
        )
        last, due_times = {ticket.lane: ticket.raw.queue_offset for ticket in running}, {}
        for lane in self.lanes.values():
            while lane.waiting and lane.waiting[-1].queue_offset > last.get(lane, -1):
                due_times[lane.waiting.pop().queue_offset] = lane.paused_until
        self.lanes = {key: lane for key, lane in self.lanes.items() if lane.in_flight}
        self.progress.forget(due_times)

    def jump(self, offset: int, *, is_reset: bool = False) -> None:
        """Continue at `offset`. If that is due to a reset, a window must be opened again, which a commit shows."""
        self._discard()
        if is_reset:  # unlike an expiry, it also repeats the finished messages from `offset` on
            self.progress.jump(0)
        self.progress.jump(offset)
        self._start = offset
        self._has_jumped, self._is_current = True, False
        if self.writer is not None:
            self._withhold()

    def _discard(self) -> None:
        self.void()
        self.epoch += 1
        for lane in self.lanes.values():
            lane.waiting.clear()
            lane.error, lane.paused_until = "", 0.0
        self.lanes = {key: lane for key, lane in self.lanes.items() if lane.in_flight}

    def _running(self) -> list[Ticket]:
        tickets = self.dispatcher.tickets if self.in_flight else ()
        return [each for each in tickets if each.source is self and each.epoch == self.epoch]

    # ------------------------------------------------------------------------------------------------------- assignment

    def assign(self) -> None:
        """Record that a rebalance has left the queue with this member, after renewing its lock."""
        if not self.is_confirmed:
            self.doubt()
        self.is_confirmed = True
        self.is_draining = self._is_last = self._has_tried_last = False
        self.offer()

    def unassign(self) -> None:
        """Start nothing more. The queue `is_drained` after its running calls and one commit."""
        self.void()  # first, because the caller need not hear of `on_idle`
        self.is_draining = True

    def doubt(self) -> None:
        """Record that another member may have stored progress. Delivery goes on."""
        self.is_sure = self._is_current = False

    def suspend(self) -> None:
        """Record that another member may have the queue. Nothing starts until `assign` and a request refute that."""
        self.is_confirmed = False
        self._withhold()

    def _withhold(self) -> None:
        self.is_suspended = True
        self.doubt()
        self.void()

    def require_lock(self) -> None:
        self.is_exclusive, self.locked_until = True, 0.0
        self.suspend()

    def doubt_lock(self) -> None:
        """Start nothing until the broker has confirmed the lock, if there is one. Opening a window does that anyway."""
        if self.writer is None and self.locked_until < math.inf:
            self.suspend()

    def may_have_lost_lock(self, now: float) -> bool:
        """Return whether to ask the broker about that. With a window, the next commit shows any replacement."""
        was_locked = self.locked_until > 0 and not self._has_lost_lock
        return was_locked and self.writer is None and (now >= self.locked_until or not self.is_confirmed)

    def lose_lock(self) -> None:
        """Forget the progress that is not stored. A replacement may have repeated a part of it, and left no trace."""
        self.jump(self._start if self.progress.persisted is None else self.progress.persisted, is_reset=True)
        self._sent.clear()
        self._has_lost_lock = True
        self.suspend()

    def renewed(self, now: float, until: float) -> None:
        self._has_lost_lock = False
        if now >= self.locked_until:  # another member may have held the lock in between
            self.suspend()
        self.locked_until = max(self.locked_until, until)

    @property
    def is_idle(self) -> bool:
        """Whether the queue is draining, and waits for no call."""
        return self.is_draining and not (self.is_exclusive and self.in_flight)

    @property
    def is_drained(self) -> bool:
        """Whether the member may release the queue."""
        return self.is_idle and self._request is None and (self._has_tried_last or not self.dirty)

    # --------------------------------------------------------------------------------------------------------- requests

    @property
    def dirty(self) -> bool:
        return (self.writer is not None and (self._is_changed or self._request is not None)) or self.progress.dirty

    def refresh(self) -> None:
        """Have the window committed even if it is unchanged, to name slow keys and to learn of a reset."""
        self._is_changed = True

    def next_request(self, now: float, *, is_commit_due: bool) -> Request | None:
        """Return the request to send, if any. No other follows until `opened`, `committed` or `failed` is called."""
        is_wanted = not self._has_tried_last if self.is_idle else is_commit_due
        is_unchecked = self.is_confirmed and not self.is_sure and not self.is_draining
        if self._request is not None or not (is_unchecked or (is_wanted and self.dirty)):
            return None
        self._is_current, self._is_last, self._is_changed, self._has_jumped = True, self.is_idle, False, False
        if self.writer is None:
            self._request = Window(self.offset_to_send()) if self.is_sure else "open"
        else:
            paused = (each for each in self.lanes.values() if each.paused_until and each.waiting)
            due_times = {each.waiting[0].queue_offset: each.paused_until for each in paused}
            self._request = self.progress.window(now, due_times, self._delayed_keys(now))
        return self._request

    def offset_to_send(self) -> int:
        self._sent.append(self.progress.committed)
        return self._sent[-1]

    def _is_moved(self, stored: int) -> bool:
        """A replacement may have stopped before this member's offset. To keep an order, continue where it has."""
        is_foreign = self.is_exclusive and stored not in (self.progress.persisted, *self._sent)
        return is_foreign or self.progress.is_moved(stored)

    def opened(self, stored: OpenWindow | int | None, now: float) -> None:
        """Continue from a window, or from the group's offset if somebody else has moved it."""
        stored = None if self._has_jumped else stored
        if isinstance(stored, OpenWindow):
            self._restore(*stored, now)
        elif stored is not None and self._is_moved(stored):
            self._restore(Window(stored), None, now)
        self._checked()

    def committed(self, now: float, *, is_stored: bool) -> None:
        """Record the response to a commit. The broker ignores one after a reset, or if its window is no longer open."""
        assert isinstance(self._request, Window)
        self._has_tried_last = self._is_last
        if is_stored:
            self.progress.persisted = None if self._has_jumped else self._request.offset
        elif self.writer is None:
            self.doubt()
        else:
            self._withhold()
            self._restore(Window(self.progress.committed), None, now)
        self._checked()

    def failed(self, *, is_refused: bool) -> bool:
        """Record that the request was rejected or got no response. Return whether a new doubt may be the cause."""
        is_outdated, self._request, self._is_changed = not self._is_current, None, True
        if is_refused and self.writer is not None:
            self.suspend()
        # The last commit is worth waiting for while the lock lasts, because the next member then repeats nothing.
        is_worth_waiting = self.is_exclusive and not self.is_suspended and not is_refused
        self._has_tried_last = self._is_last and not is_worth_waiting and not (is_outdated and self.writer is None)
        return is_outdated

    def _restore(self, window: Window, writer: str | None, now: float) -> None:
        self._discard()
        self.progress.restore(window, now)
        self.writer, self._is_changed = writer, False

    def _checked(self) -> None:
        self._request = None
        if self._is_current and not self.is_sure:
            self.is_sure, self.is_suspended = True, not self.is_confirmed
            self.offer()

    def _delayed_keys(self, now: float) -> list[DelayedKey]:
        """Return the oldest keys that await a retry, are being retried, have a slow call, or fill the buffer."""
        slow = {each.lane for each in self._running() if now >= (each.started_at or now) + SLOW_S}
        delayed = {
            key: each
            for key, each in self.lanes.items()
            if each.error or each.paused_until > now or each in slow or key == self.busy_key
        }
        found: list[DelayedKey] = []
        for offset, message in self.progress.messages.items() if delayed else ():
            key = order_key_of(message)
            if (lane := delayed.pop(key or offset, None)) is not None:
                found.append(DelayedKey(_cut(key or ""), offset, message.reconsume_times, _cut(lane.error)))
                if not delayed or len(found) == DELAYED_MAX:
                    break
        return found
