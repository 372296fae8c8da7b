"""Lists the messages that have not reached their topics yet: delayed messages, and those of open transactions."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from heapq import nsmallest
from typing import TYPE_CHECKING, Final

import trio

from broker.access.service import real_topic
from broker.delay_levels import MAX_LEVEL
from broker.produce.reappend import is_cancelled
from broker.state.topics import HALF_TOPIC
from broker.storage.records import UNIT, Record, decode_record, find_property
from quorate.remoting.bodies import PendingMessage, PendingPage
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.remoting.message import offset_msg_id

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

PAGE_MESSAGES_MAX: Final = 100
_TIMERS_PER_STEP: Final = 4_096

Place = tuple[int, int]
"""The sort key of a pending message: its `due_ms` and `order`, as in `PendingMessage`."""


class PendingMessages:
    """Builds one page of pending messages, and lets other tasks run meanwhile.

    The page has up to `limit` messages that sort after `after`. `may_read` says whether the requester may see a
    message's id, tag and keys. The methods raise OSError if a ConsumeQueue file is unreadable.
    """

    def __init__(self, state: BrokerState, may_read: Callable[[Record], bool], after: Place, limit: int) -> None:
        self._state = state
        self._may_read = may_read
        self._after = after
        self._limit = max(1, min(limit, PAGE_MESSAGES_MAX))

    async def delayed(self) -> PendingPage:
        """Return the delayed messages and retries that are due first."""
        state, queues = self._state, self._state.queues
        page = PendingPage()
        places: list[Place] = []
        for queue_id in range(MAX_LEVEL):
            first = max(state.delay.get(queue_id + 1) or 0, queues.min_offset(SCHEDULE_TOPIC, queue_id))
            end = max(first, queues.max_offset(SCHEDULE_TOPIC, queue_id))
            page.total += end - first
            at = bisect_right(range(end), self._after, first, key=partial(self._place_in_level, queue_id))
            units = queues.units(SCHEDULE_TOPIC, queue_id, at, self._limit + 1)
            places += ((due_ms, position) for position, _size, due_ms in UNIT.iter_unpack(units))
        # The timer queue is in order of arrival, so all of it must be read. Its due times are not wall-clock times.
        first, ahead_ms = max(state.timers.begin[0], queues.min_offset(TIMER_TOPIC, 0)), state.timers.clock[1]
        for offset in range(first, queues.max_offset(TIMER_TOPIC, 0), _TIMERS_PER_STEP):
            delivered = state.timers.delivered
            timers = UNIT.iter_unpack(queues.units(TIMER_TOPIC, 0, offset, _TIMERS_PER_STEP))
            waiting = [(due_ms - ahead_ms, at) for at, _size, due_ms in timers if (due_ms, at) > delivered]
            page.total += len(waiting)
            places = nsmallest(self._limit + 1, [*places, *(place for place in waiting if place > self._after)])
            await trio.lowlevel.checkpoint()
        page.has_more = len(places) > self._limit
        for due_ms, position in sorted(places)[: self._limit]:
            record = await self._read(position)
            if record is not None:
                row = self._row(record, position)
                row.due_ms = due_ms
                row.is_cancelled = is_cancelled(state, record)
                page.messages.append(row)
        return page

    def _place_in_level(self, queue_id: int, offset: int) -> Place:
        position, _size, due_ms = UNIT.unpack(self._state.queues.units(SCHEDULE_TOPIC, queue_id, offset, 1))
        return due_ms, position

    async def transactions(self) -> PendingPage:
        """Return the half messages of the oldest open transactions."""
        table, queues = self._state.transactions, self._state.queues
        end = queues.max_offset(HALF_TOPIC, 0)
        numbers = table.open_after(self._after[1], end, self._limit + 1)
        page = PendingPage(total=table.count_open(end), has_more=len(numbers) > self._limit)
        for number in numbers[: self._limit]:
            unit = queues.units(HALF_TOPIC, 0, table.copy_of(number), 1)
            record = await self._read(UNIT.unpack(unit)[0]) if unit else None
            if record is not None:
                row = self._row(record, number)
                row.producer_group, row.checks = _text(record, b"PGROUP\x01"), table.times_checked(number)
                page.messages.append(row)
        return page

    async def _read(self, position: int) -> Record | None:
        await trio.lowlevel.checkpoint()
        data = await self._state.reader.read_for_request(position)
        return None if data is None else decode_record(data)

    def _row(self, record: Record, order: int) -> PendingMessage:
        row = PendingMessage(order=order, topic=real_topic(record), sent_ms=record.born_timestamp)
        if self._may_read(record):
            row.offset_message_id = offset_msg_id(record.store_host, record.physical_offset)
            row.tag, row.keys = _text(record, b"TAGS\x01"), _text(record, b"KEYS\x01")
        return row


def _text(record: Record, name: bytes) -> str:
    return (find_property(record.properties, name) or b"").decode(errors="replace")
