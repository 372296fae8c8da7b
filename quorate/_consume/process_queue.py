"""Tracks which of the messages that a consumer has pulled from one queue are finished. Does no I/O."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping

from quorate._consume.core import insert_in_order
from quorate.remoting.message import MessageExt, MessageQueue
from quorate.remoting.windows import DelayedKey, Window

CACHE_MESSAGES = 1000
CACHE_BYTES = 64 * 1024 * 1024
"""The default limit on the bodies that one subscription caches, in all its queues together."""


class Progress:
    """A member's progress in a queue, as an offset or a window. Neither passes an unfinished message."""

    def __init__(self, start_offset: int, *, by_key: bool = False) -> None:
        self.next_pull = start_offset
        self.persisted: int | None = None
        """The offset that the broker has stored; None before the first update."""
        self.bytes_cached = 0
        self.messages: dict[int, MessageExt] = {}
        """The pulled messages that are unfinished, in the order of their offsets."""
        self.end = start_offset
        """Each message before this offset is finished, unless it is in `messages` or `unpulled`."""
        self.unpulled: dict[int, tuple[int, float]] = {}
        """The attempts and the monotonic retry time of each unfinished message that has to be pulled, by offset."""
        self._by_key = by_key
        self._pulled: list[int] = []

    @property
    def committed(self) -> int:
        """The offset of the first unfinished message."""
        return min(self.next_pull, next(iter(self.messages), self.next_pull))

    @property
    def cached(self) -> int:
        """The messages that a restart would deliver: the unfinished ones, and unless by key, all after them."""
        del self._pulled[: bisect_left(self._pulled, next(iter(self.messages), math.inf))]
        return len(self._pulled or self.messages)

    @property
    def has_room(self) -> bool:
        return self.cached < CACHE_MESSAGES

    @property
    def dirty(self) -> bool:
        return self.persisted != self.committed

    def is_moved(self, stored: int) -> bool:
        """Return whether another consumer or an operator has changed the group's offset, which is now `stored`."""
        return not (self.persisted or 0) <= stored <= self.committed

    def accept(self, messages: list[MessageExt], next_offset: int) -> list[MessageExt]:
        """Record the result of a pull, and return those of its messages that are new and unfinished."""
        first, unpulled = max(self.end, self.next_pull), self.unpulled
        new = {at: each for each in messages if (at := each.queue_offset) >= first or at in unpulled}
        for offset in unpulled.keys() & new.keys():
            new[offset].reconsume_times = max(unpulled[offset][0], new[offset].reconsume_times)
        self.messages.update(new)
        self._pulled += () if self._by_key else new
        if unpulled:
            self.messages, self._pulled = dict(sorted(self.messages.items())), sorted(self._pulled)
        self.bytes_cached += sum([len(each.body) for each in new.values()])
        if next_offset > self.next_pull:
            self._continue_at(next_offset)
        return list(new.values())

    def _continue_at(self, offset: int) -> None:
        """Pull the next unfinished message from `offset` on. Earlier ones have expired, or no longer match."""
        self.unpulled = {at: retry for at, retry in self.unpulled.items() if at >= offset}
        self.next_pull = min(self.unpulled, default=max(offset, self.end))

    def finish(self, offset: int) -> None:
        self.bytes_cached -= len(self.messages.pop(offset).body)
        if offset >= self.end:
            self.end = offset + 1

    def forget(self, due_times: Mapping[int, float]) -> None:
        """Drop the unfinished messages with these offsets, so that they are pulled again."""
        self.end = max(self.end, self.next_pull)
        for offset, due_at in due_times.items():
            self.unpulled[offset] = self.messages[offset].reconsume_times, due_at
            self.finish(offset)
        self._pulled = [] if self._by_key else list(self.messages)
        self._continue_at(0)

    def jump(self, offset: int) -> None:
        """Discard all pulled messages and continue at `offset`, because the old offset is out of range or was reset."""
        if offset <= self.next_pull:
            self.end, self.unpulled = offset, {}
        else:
            self.unpulled |= {at: (each.reconsume_times, 0.0) for at, each in self.messages.items()}
        self.messages.clear()
        self._pulled.clear()
        self.bytes_cached, self.persisted = 0, None
        self._continue_at(offset)

    def restore(self, window: Window, now: float) -> None:
        """Discard all pulled messages, and continue from stored progress."""
        self.jump(0)
        retries = {at: (attempts, now + wait_ms / 1000) for at, attempts, wait_ms in window.retries}
        self.unpulled = {at: retries.get(at, (0, 0.0)) for at in window.unfinished}
        self.end = window.end
        self.next_pull = self.persisted = window.offset

    def window(self, now: float, due_times: Mapping[int, float], delayed: list[DelayedKey]) -> Window:
        """Return the window to commit. `due_times` has the monotonic times of the retries, by offset."""
        tried = ((at, each.reconsume_times) for at, each in self.messages.items() if each.reconsume_times)
        failed = {at: (attempts, due_times.get(at, 0.0)) for at, attempts in tried}
        failed |= {at: retry for at, retry in self.unpulled.items() if retry[0]}
        end = max(self.end, max(failed, default=-1) + 1, self.committed)
        return Window(
            end,
            sorted(at for at in (*self.messages, *self.unpulled) if at < end),
            [(at, attempts, math.ceil(1000 * max(0.0, due_at - now))) for at, (attempts, due_at) in failed.items()],
            delayed,
        )


class ProcessQueue(Progress):
    """Adds a list of undelivered messages. Release 0.1.0 offered this class; the consumer uses `AssignedQueue`."""

    __slots__ = ("queue", "waiting")
    in_flight = last_pulled_at = last_consumed_at = bytes_cached = next_pull = 0
    dropped, paused_until, locked_until, persisted = False, 0.0, math.inf, None

    def __init__(self, queue: MessageQueue, start_offset: int) -> None:
        super().__init__(start_offset)
        self.queue, self.waiting = queue, deque[MessageExt]()

    def add(self, messages: list[MessageExt], next_offset: int) -> None:
        self.waiting.extend(self.accept(messages, next_offset))

    def take(self) -> MessageExt:
        self.in_flight += 1
        return self.waiting.popleft()

    def put_back(self, message: MessageExt) -> None:
        self.in_flight -= 1
        if message.queue_offset in self.messages:
            insert_in_order(self.waiting, message)

    def acknowledge(self, offset: int) -> None:
        self.in_flight -= 1
        if offset in self.messages:
            self.finish(offset)

    def jump(self, offset: int) -> None:
        super().jump(offset)
        self.waiting.clear()
