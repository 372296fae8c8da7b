"""The replicated state of ordered POP consumption.

To preserve order, the messages of one pop block their queue until they are acknowledged. The group's offset stays at
the first unacknowledged message. If the invisible time expires first, the next pop gets the same messages again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Any, Final

from attrs import define, evolve

from broker.shares import ReaderShares
from broker.state.offsets import OffsetTable
from broker.state.pop_batches import BatchKey, QueueKey
from broker.state.pop_leases import PopLeases
from broker.state.resets import InterruptedPops
from broker.state.table import LazyRows, Operation, QueueRows, deletions

_NEXT: Final = 3
"""In each item of a `pop` log operation (see `PopTable.operations`), the index of the group's next offset."""
_OFFSET: Final = attrgetter("offset")


@define(eq=False)
class Delivery:
    """The delivery state of one message that was popped for ordered consumption."""

    offset: int
    times: int
    """Number of earlier deliveries."""
    invisible_ms: int
    is_acknowledged: bool
    visible_at: float
    """The time at which the message can be redelivered, on this node's monotonic clock.

    The invisible time starts when this node applies the pop's log entry.
    """


@define(eq=False)
class Window:
    """The messages of a queue's latest ordered pop, sorted by offset."""

    pop_ms: int
    attempt_id: str
    messages: list[Delivery]
    is_expired: bool = False
    """Whether this node has ended the pop early, so that even its retry counts as an attempt. Not replicated."""

    def batch_key(self, queue: QueueKey) -> BatchKey:
        return BatchKey(*queue, self.messages[0].offset, self.pop_ms)

    def find(self, offset: int) -> Delivery | None:
        found = self.messages[min(bisect_left(self.messages, offset, key=_OFFSET), len(self.messages) - 1)]
        return found if found.offset == offset else None

    @property
    def visible_at(self) -> float:
        """The monotonic time at which all of the unacknowledged messages are visible again."""
        return max((message.visible_at for message in self.messages if not message.is_acknowledged), default=0.0)

    def first_awaited(self, since: float) -> int | None:
        """Return `next_offset`, or None if `visible_at` is before `since`. This is faster than both."""
        first = None
        for message in self.messages:
            if not message.is_acknowledged:
                first = message.offset if first is None else first
                if message.visible_at >= since:
                    return first
        return None

    @property
    def next_offset(self) -> int:
        """The offset of the first unacknowledged message. If all are acknowledged, the offset after the last one."""
        waiting = (message.offset for message in self.messages if not message.is_acknowledged)
        return next(waiting, self.messages[-1].offset + 1)


class PopOrder:
    """Tracks the latest ordered pop of each (group, topic, queue id), until all of that pop's messages are
    acknowledged."""

    def __init__(self, offsets: OffsetTable, monotonic: Callable[[], float], leases: PopLeases) -> None:
        self._leases = leases
        self.interrupted = InterruptedPops(lambda: self.shares, leases.cleanup)
        self._offsets = offsets
        self._monotonic = monotonic
        self._windows: QueueRows[Window] = QueueRows()
        self.shares = ReaderShares()
        """The number of messages in the windows, and of `interrupted` pops, by consumer group."""
        self.opening: deque[tuple[str, int, int]] = deque()
        """The (topic, queue id, first offset) of each pop that is not committed yet, oldest first."""

    def get(self, key: QueueKey) -> Window | None:
        return self._windows.get(key)

    def of_reader(self, group: str, topic: str) -> Mapping[int, Window]:
        return self._windows.by_reader().get((group, topic), {})

    def windows(self) -> Iterator[tuple[QueueKey, Window]]:
        """Return each queue's latest pop. Later log entries do not change the result."""
        return self._windows.present()

    def expire(self, key: QueueKey) -> None:
        """End the invisible time of the queue's latest pop now, on this node only."""
        window = self._windows.get(key)
        if window is not None:
            window.is_expired = True
            for message in window.messages:
                message.visible_at = self._monotonic()

    # ------------------------------------------------------------------------------------------------ state machine

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of this table's log operations.

        - ["pop_ordered", group, topic, queue id, next offset, pop time, attempt id, messages] records an ordered pop.
          Each message is [offset, number of earlier deliveries, invisible ms, is acknowledged].
        - ["pop_ordered_ack", group, topic, queue id, pop time, offset] acknowledges one message.
        - ["pop_ordered_later", group, topic, queue id, pop time, offset, invisible ms] changes its invisible time.
        """
        return {
            "pop_ordered": Operation(
                stage=lambda _group, topic, queue_id, offset, *_rest: self.opening.append((topic, queue_id, offset)),
                apply=self._put,
                discard=lambda *_arguments: self.opening.pop(),
            ),
            "pop_ordered_ack": Operation(apply=self._acknowledge),
            "pop_ordered_later": Operation(apply=self._postpone),
            # Any other change of the group's offset discards the window.
            "offsets": Operation(apply=lambda _term, rows: self._forget(row[:3] for row in rows)),
            "pop": Operation(apply=lambda _term, rows: self._forget(row[:3] for row in rows if row[_NEXT] >= 0)),
            "queue_moved": Operation(apply=self._queue_moved),
            **deletions(self._remove),
        }

    def _put(
        self,
        _term: int,
        group: str,
        topic: str,
        queue_id: int,
        next_offset: int,
        pop_ms: int,
        attempt_id: str,
        rows: list[list[Any]],
    ) -> None:
        self.opening.popleft()
        self._offsets.move(group, topic, queue_id, next_offset)
        self._drop((group, topic, queue_id))
        self._add((group, topic, queue_id), self._window(pop_ms, attempt_id, rows))

    def _add(self, key: QueueKey, window: Window) -> None:
        self._windows[key] = window
        self.shares.count_in(key[0], key[1], len(window.messages))

    def _window(self, pop_ms: int, attempt_id: str, rows: list[list[Any]]) -> Window:
        now = self._monotonic()
        messages = [
            Delivery(offset, times, invisible_ms, is_acknowledged, now + invisible_ms / 1000)
            for offset, times, invisible_ms, is_acknowledged in rows
        ]
        return Window(pop_ms, attempt_id, messages)

    def _writable(self, key: QueueKey, pop_ms: int, offset: int) -> Delivery | None:
        """Return the message at `offset` in the latest ordered pop of the queue `key`, which no snapshot shares.

        Return None if that pop has no such message, or if its pop time is not `pop_ms`.
        """
        window = self._windows.get(key)
        if window is None or window.pop_ms != pop_ms or (old := window.find(offset)) is None:
            return None
        messages = window.messages.copy()
        messages[messages.index(old)] = new = evolve(old)
        self._windows[key] = Window(pop_ms, window.attempt_id, messages)
        return new

    def _acknowledge(self, _term: int, group: str, topic: str, queue_id: int, pop_ms: int, offset: int) -> None:
        key = group, topic, queue_id
        message = self._writable(key, pop_ms, offset)
        if message is None:
            return
        message.is_acknowledged = True
        window = self._windows[key]
        self._offsets.move(group, topic, queue_id, window.next_offset)
        if all(message.is_acknowledged for message in window.messages):
            self._drop(key)

    def _postpone(
        self, _term: int, group: str, topic: str, queue_id: int, pop_ms: int, offset: int, invisible_ms: int
    ) -> None:
        message = self._writable((group, topic, queue_id), pop_ms, offset)
        if message is not None:
            message.invisible_ms = invisible_ms
            message.visible_at = self._monotonic() + invisible_ms / 1000

    def _queue_moved(self, _term: int, topic: str, queue_id: int, _first: int, _end: int, dropped: list[int]) -> None:
        """Translate the expired windows of a queue, so that their attempt counts and acknowledgements survive."""
        for key in [(group, topic, queue_id) for group in self._offsets.readers_of(topic)]:
            if (window := self._windows.get(key)) is not None:
                self._drop(key)
                window = evolve(window, messages=[evolve(one) for one in window.messages if one.offset not in dropped])
                for message in window.messages:
                    message.offset = self._offsets.moves.translate(topic, queue_id, message.offset)
                    # Only the leader may have known that the time was over, from a lease that has now ended.
                    message.invisible_ms, message.visible_at = min(0, message.invisible_ms), self._monotonic()
                if window.messages:
                    self._add(key, window)

    def _forget(self, keys: Iterable[list[Any]]) -> None:
        if self._windows:
            for key in filter(self._windows.__contains__, map(tuple, keys)):
                window = self._windows[key]
                lease = self._leases.of_batch(window.batch_key(key))
                is_kept = any(each.invisible_ms > 0 and not each.is_acknowledged for each in window.messages)
                if lease is not None and lease.owner is not None and is_kept:
                    self.interrupted.add(key, window.pop_ms, lease.owner)
                self._drop(key)

    def _remove(self, part: int, names: Collection[str]) -> None:
        for (group, topic), rows in self._windows.remove(part, names).items():
            self.shares.remove(group, topic)
            self._leases.finish_later(self._ended(group, topic, rows), len(rows))

    def _ended(self, group: str, topic: str, rows: Mapping[int, Window]) -> Iterator[BatchKey]:
        for queue_id, window in rows.items():
            newer = self._windows.get(key := (group, topic, queue_id))
            if newer is None or newer.batch_key(key) != window.batch_key(key):
                yield window.batch_key(key)

    def _drop(self, key: QueueKey) -> None:
        if (window := self._windows.get(key)) is not None:
            del self._windows[key]
            self.shares.count_in(key[0], key[1], -len(window.messages))
            self._leases.finish(window.batch_key(key))

    def snapshot(self) -> LazyRows:
        def row(key: QueueKey, window: Window) -> list[Any]:
            messages = [[each.offset, each.times, each.invisible_ms, each.is_acknowledged] for each in window.messages]
            return [*key, window.pop_ms, window.attempt_id, messages]

        return self._windows.lazy(row)

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self.opening.clear()
        self._windows, self.shares = QueueRows(), ReaderShares()
        for group, topic, queue_id, pop_ms, attempt_id, rows in snapshot or ():
            self._add((group, topic, queue_id), self._window(pop_ms, attempt_id, rows))
