"""Frees the space of cancelled messages: delayed ones that were recalled, or whose topic was purged or deleted.

Only its record shows that a message is cancelled, so the leader looks for them only when space is short. It skips those
at the start of a queue, which needs no space. To reach the others, it has the timer queue rotated.
"""

from __future__ import annotations

from functools import partial
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import trio

from broker.delay_levels import MAX_LEVEL
from broker.produce.reappend import count_fitting, is_cancelled
from broker.retention.expired import PAUSE_PER_SCAN
from broker.state.proposer import is_committed
from broker.storage.records import UNIT, decode_record
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from broker.timers.service import TimerService
    from broker.timers.wheel import Unit
    from dledger.machine import Progress

_STEP_UNITS: Final = 1_024
_SKIPPING_S: Final = 1.0
"""After this long, the caller gets to hide what has been skipped so far."""
_SAMPLES_PER_SEGMENT: Final = 16
_ROTATION_SHARE: Final = 0.1
"""A rotation copies all waiting messages, which is worthwhile if it frees this share of the queue's bytes."""
_STALLED_S: Final = 30.0
"""A rotation that makes no progress for this long may itself need the space of other messages."""


class CancelledMessages:
    """Moves the start of the queues of delayed messages past the cancelled ones, so that retention can hide them."""

    def __init__(self, state: BrokerState, timers: TimerService) -> None:
        self._state = state
        self._timers = timers
        self._rng = state.env.rng("broker.cancelled")
        self._sampled_for = (0, 0, 0)
        """The term, newest fence and recalls at the last sample. Until one changes, the next waits for `_sample_at`."""
        self._sample_at = 0.0
        self._is_unreadable = self._is_repeated = False
        self._rotate_to = 0
        self._progress = (0, 0.0)
        """The offset that the rotation has reached, and the monotonic time at which that was first seen."""

    async def drop(self) -> Progress:
        """On the leader, drop cancelled messages. Raises OSError."""
        self._is_unreadable = False
        state, clock = self._state, self._state.env.clock
        fence = max(
            chain(state.tables.fences.committed.values(), map(abs, state.tables.purges.committed.values()), [0])
        )
        until_s = clock.monotonic() + _SKIPPING_S
        levels = [partial(self._skip_level, level, fence) for level in range(1, MAX_LEVEL + 1)]
        for skip in (partial(self._skip_timers, fence), *levels):
            while await skip():
                if clock.monotonic() >= until_s:
                    return "working"
        return await self._rotate(fence)

    def _units(self, topic: str, queue_id: int, offset: int) -> list[Unit]:
        return list(UNIT.iter_unpack(self._state.queues.units(topic, queue_id, offset, _STEP_UNITS)))

    async def _is_cancelled(self, position: int, cached: bytes | None = None) -> bool:
        data = cached or await self._state.reader.read_anywhere(position)
        self._is_unreadable |= data is None
        return data is not None and is_cancelled(self._state, decode_record(data))

    async def _count_leading(self, units: list[Unit], delivered: tuple[int, int] = (0, -1)) -> int:
        """Return how many messages at the start of `units` are cancelled or delivered, up to an entry's worth."""
        state, count, leadership = self._state, 0, (self._state.term, self._state.runs)
        units = units[: count_fitting(state, map(itemgetter(1), units))]
        for (position, _size, due_ms), cached in zip(units, state.reader.read_cached(units), strict=False):
            if (due_ms, position) > delivered and not await self._is_cancelled(position, cached):
                break
            count += 1
        # A change of leader may have discarded an uncommitted fence or recall.
        return count if (state.term, state.runs) == leadership else 0

    async def _skip_level(self, level: int, fence: int) -> bool:
        state = self._state
        offset = max(state.delay.next_offset(level), state.queues.min_offset(SCHEDULE_TOPIC, level - 1))
        units = self._units(SCHEDULE_TOPIC, level - 1, offset)
        end = offset + await self._count_leading([unit for unit in units if unit[0] < fence])
        return end > max(offset, state.delay.next_offset(level)) and await self._log("delay", level, end)

    def _may_have_timers(self, fence: int) -> bool:
        oldest = self._state.timers.oldest_position(self._state.queues)
        return oldest is not None and (oldest < fence or self._state.timers.has_recalls)

    async def _skip_timers(self, fence: int) -> bool:
        if not self._may_have_timers(fence):
            return False
        table = self._state.timers
        offset = table.oldest_offset(self._state.queues)
        units = self._units(TIMER_TOPIC, 0, offset)
        count = await self._count_leading(units, table.delivered)
        is_ahead = offset + count > max(offset, table.pending_begin)
        return is_ahead and await self._log("timer_begin", offset + count, units[count - 1][0] + 1)

    async def _log(self, *operation: object) -> bool:
        return await is_committed(partial(self._state.proposer.propose_op, operation))

    async def _rotate(self, fence: int) -> Progress:
        """Have the timer queue rotated if that is worthwhile."""
        state, clock = self._state, self._state.env.clock
        now_s, begin = clock.monotonic(), state.timers.oldest_offset(state.queues)
        current = state.term, fence, state.timers.recalled_count
        if begin >= self._rotate_to or state.term != self._sampled_for[0]:
            self._is_repeated = bool(self._rotate_to) and now_s < self._progress[1] + _STALLED_S
            self._rotate_to = 0
        is_due = current != self._sampled_for or now_s >= self._sample_at
        if not self._rotate_to and is_due:
            if await self._is_worthwhile(begin, fence):
                self._rotate_to, self._progress = state.queues.max_offset(TIMER_TOPIC, 0), (begin, clock.monotonic())
            pause_s = 0.0 if self._is_unreadable else PAUSE_PER_SCAN * (clock.monotonic() - now_s)
            self._sampled_for, self._sample_at = current, now_s + pause_s
        if begin >= self._rotate_to:
            return "failed" if self._is_unreadable else "done"
        self._timers.rotate(self._rotate_to)
        if begin != self._progress[0]:
            self._progress = begin, now_s
        if now_s >= self._progress[1] + _STALLED_S:
            return "done"
        return "failed" if self._is_repeated else "working"  # one rotation after another must not suspend the limits

    async def _is_worthwhile(self, begin: int, fence: int) -> bool:
        """Estimate whether enough bytes of the timer queue are delivered or cancelled, and at least half a segment."""
        state, may_be_cancelled = self._state, self._may_have_timers(fence)
        stride = state.config.group.segment_bytes // _SAMPLES_PER_SEGMENT
        rest = total = garbage = 0
        for offset in range(begin, state.queues.max_offset(TIMER_TOPIC, 0), _STEP_UNITS):
            delivered = state.timers.delivered
            for position, size, due_ms in self._units(TIMER_TOPIC, 0, offset):
                if (rest := rest + size) >= stride:
                    weight, rest = divmod(rest, stride)
                    rest += self._rng.randint(-stride // 2, stride // 2)  # or regular sizes could evade every sample
                    total += weight
                    if (due_ms, position) <= delivered or (may_be_cancelled and await self._is_cancelled(position)):
                        garbage += weight
            await trio.lowlevel.checkpoint()
        return garbage >= max(_ROTATION_SHARE * total, _SAMPLES_PER_SEGMENT / 2)
