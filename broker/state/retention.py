"""Finds the oldest log position that retention must keep for messages that have yet to be delivered."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.delay_levels import MAX_LEVEL
from broker.errors import TRANSIENT_ERRNOS
from broker.state.topics import HALF_TOPIC
from broker.storage.queue_repair import UnitsLost
from quorate.remoting.codes import SCHEDULE_TOPIC

if TYPE_CHECKING:
    from broker.state.holds import Holds
    from broker.state.replicated import ReplicatedTables
    from broker.storage.consume_queue import QueueTable

NOTHING_NEEDED: Final = (1 << 63) - 1
"""The result of `retention_floor` when no message is waiting, so that retention may delete any part of the log."""


def retention_floor(tables: ReplicatedTables, queues: QueueTable, holds: Holds) -> int:
    """Return the log position of the oldest message that retention must keep.

    Retention must keep undelivered delayed messages, half messages of open transactions, messages that a POP consumer
    has not acknowledged, and held ones. If a ConsumeQueue cannot be read now, return 0, which keeps the whole log.
    """
    delayed = [(SCHEDULE_TOPIC, level - 1, tables.delay.get(level) or 0) for level in range(1, MAX_LEVEL + 1)]
    half = (HALF_TOPIC, 0, tables.transactions.oldest_copy())
    try:
        needed = [queues.first_position(*each) for each in (*delayed, half, *tables.pop.oldest_in_flight())]
        needed += tables.timers.oldest_position(queues), holds.floor()
    except OSError as error:
        if isinstance(error, UnitsLost) or error.errno in TRANSIENT_ERRNOS:
            return 0
        raise
    return min((position for position in needed if position is not None), default=NOTHING_NEEDED)
