"""The replicated tables of delayed messages: how far delivery has progressed, and which messages were recalled.

Timer messages are stored in queue 0 of TIMER_TOPIC. They are delivered in order of due time, then log position. So the
(due time, log position) of the last delivered message, called the "watermark", identifies all delivered messages.

The table also records the first offset of that queue that is still needed. Earlier messages were delivered or copied to
the end of the queue, and are ignored.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import groupby
from typing import Any, Final

from broker.state.table import LazyRows, Operation, PendingTable
from broker.storage.consume_queue import QueueTable
from broker.storage.records import UNIT, UNIT_BYTES, UNIT_CODE, find_property, time_of
from quorate.remoting.codes import TIMER_TOPIC
from quorate.remoting.message import PROPERTY_CHOSEN_ID

_SCAN_UNITS: Final = 256
_SCANS_AT_ONCE: Final = 256
_FORGOTTEN_AT_ONCE: Final = 256
_CLOCK: Final = "clock"
_DELIVERED: Final = "delivered"
_BEGIN: Final = "begin"
RECALL_TOKEN: Final = b"__RECALL"
"""A property that tells apart the timer messages which stock clients have sent on with the same id.

The recall handle of such a message has the property's value after the id.
"""
TOKEN_START: Final = "@recall-"
_CHOSEN_ID: Final = PROPERTY_CHOSEN_ID.encode()


def recall_id(value_of: Callable[[bytes], bytes | None]) -> bytes:
    """Return what names a timer message in a recall, given a lookup of its properties.

    It is empty for a chosen id, which other messages may have too. No recall of an empty id is accepted.
    """
    return b"" if value_of(_CHOSEN_ID) else (value_of(b"UNIQ_KEY") or b"") + (value_of(RECALL_TOKEN) or b"")


def recall_key(topic: str, due_ms: int, unique_key: str) -> str:
    """Return the key under which the recall (cancellation) of a timer message is recorded.

    The key includes the due time, because a producer may reuse a message id.
    """
    return f"{topic} {due_ms} {unique_key}"


class TimerTable:
    """Replicated table that records how far timer messages have been delivered, and which ones were recalled.

    It tracks both the committed state and the changes that are not committed yet.
    """

    def __init__(self) -> None:
        self._progress: PendingTable[str, tuple[int, int]] = PendingTable()
        self._recalled: PendingTable[str, int] = PendingTable()
        self._recalled_order: list[tuple[int, str]] = []
        """Heap of (due time, key) of the recalled messages, used to forget each recall once its due time has passed."""
        self._passed = 0
        """The last result of `oldest_offset`, at which its next search begins."""

    @property
    def delivered(self) -> tuple[int, int]:
        """The (due time, log position) of the last timer message whose delivery is committed.

        Messages are delivered in this order, so all messages with a smaller pair are delivered too.
        """
        return self._progress.get(_DELIVERED) or (0, -1)

    @property
    def delivering(self) -> tuple[int, int]:
        """The (due time, log position) of the last timer message that was delivered.

        A delivery is itself a log entry, and counts here even before it is committed.
        """
        return self._progress.get_pending(_DELIVERED) or (0, -1)

    @property
    def begin(self) -> tuple[int, int]:
        """The (queue offset, log position) of the oldest timer message that is still needed.

        All earlier timer messages have been delivered, cancelled, or copied to the end of the log.
        """
        return self._progress.get(_BEGIN) or (0, 0)

    @property
    def pending_begin(self) -> int:
        """The queue offset of `begin`, including a change that is not committed yet."""
        return (self._progress.get_pending(_BEGIN) or (0, 0))[0]

    @property
    def clock(self) -> tuple[int, int]:
        """The last logged reading of the clock that measures due times: (time in ms, ms ahead of the wall clock)."""
        return self._progress.get(_CLOCK) or (0, 0)

    @property
    def is_pending(self) -> bool:
        """Whether an update of the property `delivered`, `begin` or `clock` is waiting to be committed."""
        return any(map(self._progress.is_pending, (_DELIVERED, _BEGIN, _CLOCK)))

    @property
    def recalled_count(self) -> int:
        return len(self._recalled.committed)

    @property
    def first_recalled_ms(self) -> float:
        """The earliest due time of a recalled message, or infinity."""
        return self._recalled_order[0][0] if self._recalled_order else math.inf

    @property
    def has_passed_recalls(self) -> bool:
        """Whether some recalls are no longer needed. A new one then replaces them."""
        return self.first_recalled_ms < self.delivered[0]

    @property
    def has_recalls(self) -> bool:
        """Whether any undelivered message may have been recalled, even if the recall is not committed yet."""
        return bool(self._recalled.committed) or any(self._recalled.pending_keys())

    def is_recalled(self, topic: bytes, properties: bytes) -> bool:
        """Return whether a timer message was recalled (cancelled), even if the recall is not committed yet."""
        due_ms = time_of(find_property(properties, b"TIMER_OUT_MS\x01"))
        return self.has_recall(topic, due_ms, recall_id(lambda name: find_property(properties, name + b"\x01")))

    def has_recall(self, topic: bytes, due_ms: int, unique: bytes) -> bool:
        """Like `is_recalled`, for a message with this due time and UNIQ_KEY."""
        key = recall_key(topic.decode(), due_ms, unique.decode("utf-8", "replace"))
        return self._recalled.get_pending(key) is not None

    def count_delivered(self, units: bytes) -> int:
        """Return how many timer messages at the start of `units` are already delivered.

        `units` holds encoded ConsumeQueue entries, one per message.
        """
        delivered = self.delivered
        if max(UNIT_CODE.iter_unpack(units), default=(0,))[0] < delivered[0]:
            return len(units) // UNIT_BYTES
        count = 0
        for position, _size, due_ms in UNIT.iter_unpack(units):
            if (due_ms, position) > delivered:
                break
            count += 1
        return count

    def oldest_offset(self, queues: QueueTable) -> int:
        """Return the offset of the oldest undelivered timer message, or the end of their queue. Raises OSError.

        One delivery can put millions of delivered messages before it. The result is then too low for some calls.
        """
        self._passed = max(self._passed, self.begin[0], queues.min_offset(TIMER_TOPIC, 0))
        for _ in range(_SCANS_AT_ONCE):
            units = queues.units(TIMER_TOPIC, 0, self._passed, _SCAN_UNITS)
            self._passed += (count := self.count_delivered(units))
            if not units or count * UNIT_BYTES < len(units):
                break
        return self._passed

    def oldest_position(self, queues: QueueTable) -> int | None:
        """Return the log position of the oldest undelivered timer message, or None. Raises OSError."""
        return queues.first_position(TIMER_TOPIC, 0, self.oldest_offset(queues))

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of this table's log operations.

        - ["timer_delivered", due ms, log position] records the last delivered message. The position -1 means that all
          messages with an earlier due time are delivered.
        - ["timer_begin", queue offset, log position] records the oldest timer message that is still needed.
        - ["timer_recalled", due ms, key] cancels the message with this `recall_key`.
        - ["timer_clock", time in ms, offset from the wall clock in ms] records the Raft group's shared clock.
        """
        return {
            "timer_delivered": Operation(
                stage=lambda due_ms, position: self._progress.stage(_DELIVERED, (due_ms, position)),
                apply=lambda _term, _due_ms, _position: self._apply_delivered(),
                discard=lambda _due_ms, _position: self._progress.discard(_DELIVERED),
            ),
            "timer_begin": Operation(
                stage=lambda offset, position: self._progress.stage(_BEGIN, (offset, position)),
                apply=lambda _term, _offset, _position: self._progress.apply(_BEGIN),
                discard=lambda _offset, _position: self._progress.discard(_BEGIN),
            ),
            "timer_clock": Operation(
                stage=lambda now_ms, offset_ms: self._progress.stage(_CLOCK, (now_ms, offset_ms)),
                apply=lambda _term, _now_ms, _offset_ms: self._progress.apply(_CLOCK),
                discard=lambda _now_ms, _offset_ms: self._progress.discard(_CLOCK),
            ),
            "timer_recalled": Operation(
                stage=lambda due_ms, key: self._recalled.stage(key, due_ms),
                apply=lambda _term, due_ms, key: self._apply_recalled(due_ms, key),
                discard=lambda _due_ms, key: self._recalled.discard(key),
            ),
        }

    def _apply_delivered(self) -> None:
        self._progress.apply(_DELIVERED)
        self._forget_recalls(_FORGOTTEN_AT_ONCE)

    def _forget_recalls(self, count: int) -> None:
        for _ in range(count):
            if not self.has_passed_recalls:
                break
            passed_ms, key = heappop(self._recalled_order)
            if self._recalled.get(key) == passed_ms:
                del self._recalled.committed[key]

    def _apply_recalled(self, due_ms: int, key: str) -> None:
        self._forget_recalls(2)
        if self._recalled.get(key) != due_ms:
            heappush(self._recalled_order, (due_ms, key))
        self._recalled.apply(key)

    def snapshot(self) -> dict[str, Any]:
        heap, recalled = self._recalled_order.copy(), self._recalled.committed.copy()
        ordered = (row for row, _equal in groupby(heappop(heap) for _ in range(len(heap))))
        return {
            "progress": {name: list(value) for name, value in sorted(self._progress.committed.items())},
            "recalled": LazyRows(
                len(recalled), ([due_ms, key] for due_ms, key in ordered if recalled.get(key) == due_ms)
            ),
        }

    def restore(self, snapshot: dict[str, Any] | None) -> None:
        self._progress, self._recalled, self._recalled_order = PendingTable(), PendingTable(), []
        self._passed = 0
        if snapshot is not None:
            for name, (first, second) in snapshot["progress"].items():
                self._progress.committed[name] = first, second
            for due_ms, key in snapshot["recalled"]:
                self._recalled.committed[key] = due_ms
                self._recalled_order.append((due_ms, key))


class DelayProgress(PendingTable[int, int]):
    """Replicated table that maps each delay level to the queue offset of its next message to deliver."""

    __slots__ = ()

    @property
    def levels(self) -> dict[int, int]:
        """Return each delay level's committed progress: the queue offset of its next message to deliver.

        The result is sorted by level, and omits levels that have never delivered a message.
        """
        return dict(sorted(self.committed.items()))

    def next_offset(self, level: int) -> int:
        value = self.get_pending(level)
        return value if value is not None else 0

    def operations(self) -> dict[str, Operation]:
        """Return the handler of the log operation that records a delay level's delivery progress.

        The operation is logged as ["delay", level, queue offset of the next message to deliver].
        """
        return {
            "delay": Operation(
                stage=self.stage,
                apply=lambda _term, level, _next_offset: self.apply(level),
                discard=lambda level, _next_offset: self.discard(level),
            )
        }

    def snapshot(self) -> list[list[int]]:
        return [[level, offset] for level, offset in self.levels.items()]

    def restore(self, snapshot: list[list[int]] | None) -> None:
        self.committed = {row[0]: row[1] for row in snapshot or ()}
        self._pending.clear()
