"""Finds the oldest log position that retention must keep, and the delayed messages that a forced trim deletes."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING

from broker.delay_levels import MAX_LEVEL
from broker.state.topics import HALF_TOPIC
from broker.storage.queue_files import first_untrimmed
from broker.storage.queue_repair import is_transient
from broker.storage.records import UNIT
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC

if TYPE_CHECKING:
    from broker.state.holds import Holds
    from broker.state.replicated import ReplicatedTables
    from broker.storage.consume_queue import QueueTable


def _delay_levels(tables: ReplicatedTables) -> list[tuple[str, int, int]]:
    """Return (topic, queue id, offset) of the next message of each delay level."""
    return [(SCHEDULE_TOPIC, level - 1, tables.delay.get(level) or 0) for level in range(1, MAX_LEVEL + 1)]


def retention_floor(tables: ReplicatedTables, queues: QueueTable, holds: Holds) -> int:
    """Return the log position of the oldest message that retention must keep.

    Retention must keep undelivered delayed messages, half messages of open transactions, and what `holds` needs. If a
    ConsumeQueue cannot be read now, return 0, which keeps the whole log.
    """
    half = (HALF_TOPIC, 0, tables.transactions.oldest_copy())
    try:
        needed = [queues.first_position(*each) for each in (*_delay_levels(tables), half)]
        needed += tables.timers.oldest_position(queues), holds.floor()
    except OSError as error:
        if is_transient(error):
            return 0
        raise
    return min(position for position in needed if position is not None)


def delayed_before(tables: ReplicatedTables, queues: QueueTable, position: int) -> Iterator[int | None]:
    """Return the positions of the undelivered delayed messages before `position`, with None for a delivered one.

    The queues are read at once, so the result stays valid after a trim. A queue that cannot be read now is left out.
    """

    def units_of(topic: str, queue_id: int, offset: int) -> bytes:
        low, high = queues.offsets_of(topic, queue_id)
        low = max(low, offset)
        try:
            end = first_untrimmed(position, low, high, lambda at: queues.first_position(topic, queue_id, at) or 0)
            return queues.units(topic, queue_id, low, end - low)
        except OSError as error:
            if is_transient(error):
                return b""
            raise

    levels = b"".join([units_of(*each) for each in _delay_levels(tables)])
    timers, delivered = units_of(TIMER_TOPIC, 0, tables.timers.begin[0]), tables.timers.delivered
    waiting = (at if (due_ms, at) > delivered else None for at, _size, due_ms in UNIT.iter_unpack(timers))
    return chain((unit[0] for unit in UNIT.iter_unpack(levels)), waiting)
