"""Tells the C extension where to store delayed messages and half messages, and on which terms.

Such messages are *deferred*: they wait in a system topic until they are due or committed. The extension asks once per
call for each kind that it meets, and then does for each message what `Destinations.of` does.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.cluster.group_clock import BROADCAST_ON_SEND_S
from broker.delay_levels import MAX_LEVEL
from broker.produce.destinations import HALF, HALF_RESERVE_BYTES
from broker.storage.key_index import topic_seed
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC

if TYPE_CHECKING:
    from broker.produce.due_times import DueTimes
    from broker.produce.validation import SendValidator
    from broker.state.machine import BrokerState

KIND_TIMER: Final = 0
KIND_HALF: Final = MAX_LEVEL + 1
"""The kinds of deferred messages are numbered as in deferred.c. The numbers between these two are the delay levels."""
_SCHEDULE: Final = SCHEDULE_TOPIC.encode()
_TIMER: Final = TIMER_TOPIC.encode()


class Terms(NamedTuple):
    """Where one kind of message is deferred. The fields from `now_ms` on are set only for the timer queue."""

    topic: bytes
    """The same object for all kinds that share the topic, because the extension compares topics by address."""
    index_seed: int
    queue_id: int
    properties_max: int
    """A message with longer properties, as sent or as stored, needs the slow path."""
    delay_ms: int = 0
    """The delay of a delay level."""
    now_ms: int = 0
    """The time on the Raft group's clock."""
    wall_ms: int = 0
    offset_ms: int = 0
    """How far the Raft group's clock is ahead of the wall clock."""
    earliest_ms: int = 0
    """The earliest due time that a message may get."""
    longest_ms: int = 0
    """The longest delay that a message may have."""
    broker_name: bytes = b""
    has_recall: Callable[[bytes, int, bytes], bool] | None = None
    """`TimerTable.has_recall`, unless there are no recalls. A message that matches one needs the slow path."""


class Deferral:
    """Decides on the leader whether the C extension may store deferred messages now."""

    def __init__(self, state: BrokerState, due_times: DueTimes, validator: SendValidator, max_properties: int) -> None:
        self._state = state
        self._due_times = due_times
        self._validator = validator
        self._properties_max = max_properties - HALF_RESERVE_BYTES

    def terms(self, kind: int) -> Terms | None:
        """Return the terms for one kind of message, or None if the send service must decide about each such message."""
        state, due_times = self._state, self._due_times
        if kind == KIND_HALF:
            is_allowed = self._validator.validate_half() is None and not state.config.user_due_per_second
            return Terms(HALF, topic_seed(HALF), 0, self._properties_max) if is_allowed else None
        if kind > len(due_times.levels) or state.config.user_due_per_second:
            return None
        delay_ms = 0 if kind == KIND_TIMER else due_times.levels[kind - 1]
        if kind != KIND_TIMER and due_times.is_default_level(kind):
            return Terms(_SCHEDULE, topic_seed(_SCHEDULE), kind - 1, self._properties_max, delay_ms)
        if due_times.is_full or due_times.check_upgraded() is not None:
            return None
        offset_ms, now_ms = due_times.offset_ms(), due_times.now_ms()
        due_times.broadcast_time(BROADCAST_ON_SEND_S)
        return Terms(
            _TIMER,
            topic_seed(_TIMER),
            0,
            self._properties_max,
            delay_ms,
            now_ms,
            state.env.clock.wall_ms(),
            offset_ms,
            state.timers.delivering[0],
            state.config.timer_max_delay_s * 1000,
            state.config.broker_name.encode(),
            state.timers.has_recall if state.timers.has_recalls else None,
        )
