"""Validates the delay properties of a sent message, and chooses the system topic that stores it until it is due.

A message with a delay level goes to SCHEDULE_TOPIC (`broker.timers`), unless the `messageDelayLevel` setting has
changed that level's delay from RocketMQ's default. All other delayed messages go to TIMER_TOPIC, with
the due time in their properties. So changing the setting does not affect messages that are already stored.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from itertools import count
from typing import TYPE_CHECKING, Final

from broker.cluster.group_clock import BROADCAST_ON_SEND_S, BROADCAST_S, GroupClock, is_time
from broker.delay_levels import DELAYS_MS, MAX_LEVEL
from broker.peer_messages import TIME
from broker.peer_versions import RECALL_TOKENS_SINCE, TIMERS_SINCE
from broker.produce.due_loads import DueLoads
from broker.produce.target import Target, delayed
from broker.service import ErrorCode, Failure
from broker.shares import Reserve
from broker.state.machine import BrokerState
from broker.state.timers import RECALL_TOKEN, TOKEN_START, recall_id
from broker.storage.records import decode_record, find_property, int_or_zero, join_properties, time_of
from quorate.remoting.codes import RETRY_TOPIC_PREFIX, TIMER_TOPIC
from quorate.remoting.recall_handle import recall_handle
from quorate.runtime.delay_levels import parse_levels

if TYPE_CHECKING:
    from broker.loop import NodeLoop

_TIMER: Final = TIMER_TOPIC.encode()
_PROPERTIES: Final = ((b"TIMER_DELAY_SEC", 1_000), (b"TIMER_DELAY_MS", 1), (b"TIMER_DELIVER_MS", 0))
"""The message properties that can set a due time, in order of precedence, as (name, factor).

The factor converts the property's value to a delay in milliseconds. It is 0 if the value is an absolute time.
"""
_DIGITS_MAX: Final = 18
"""A timer property with more digits than this is invalid."""
_RECALLS_PASSED_MAX: Final = 64
"""A message gets a `RECALL_TOKEN` if its id has been recalled at more consecutive due times."""
_STORED_EXTRA_BYTES: Final = 256
_RESERVE_PARTS: Final = 400_000
"""A message takes at least this part of the limit from the reserve, which bounds the memory for tracking it."""
_OFFSET_RISE_MS: Final = 5
_OFFSET_FALL_MS: Final = 20
"""Smallest decrease of the clock offset that `DueTimes.offset_ms` follows. Smaller ones are ignored as jitter.

The offset is added to requested delivery times. Lowering it can make a later message due before an earlier one.
"""


class DueTimes:
    """Assigns due times to delayed messages.

    Due times are measured on a `GroupClock`, which does not jump when a leader with a different wall clock takes over.
    This class keeps that clock synchronized between the nodes. `levels` holds the delay of each delay level in
    milliseconds.
    """

    def __init__(self, state: BrokerState, loop: NodeLoop) -> None:
        self._clock = state.env.clock
        self._config = state.config
        self._queues = state.queues
        self._timers = state.timers
        self._read_message = state.reader.read_message
        self._raft = state.raft
        self.clock = GroupClock(self._clock)
        self._broadcast_at = -BROADCAST_S
        self._offset_ms = 0
        self._offset_term = 0
        self._tokens = count()
        self.levels = parse_levels(state.config.delay_levels)
        self.is_full = False
        """True if undelivered timer messages take up all of `retention_bytes`. Set only on the leader."""
        self._reserve = Reserve()
        self._loads = DueLoads()
        loop.peer_messages.subscribe(self._receive_time, TIME)

    def now_ms(self) -> int:
        """Return the time on the `GroupClock`, which measures due times. Call this only on the leader."""
        self.clock.lead(self._raft.term, self._last_ms, 0 if self.clock.is_known else self._logged_lag_ms())
        return self.clock.now_ms()

    def offset_ms(self) -> int:
        """Return how far the `GroupClock`, which measures due times, is ahead of the wall clock. Call this only on the
        leader.

        The result ignores small fluctuations, even across leader changes, so that messages that request the same
        delivery time get the same due time.
        """
        if self._offset_term != self._raft.term:
            self._offset_term, self._offset_ms = self._raft.term, self._timers.clock[1]
        measured_ms = self.now_ms() - self._clock.wall_ms()
        if not -_OFFSET_FALL_MS < measured_ms - self._offset_ms < _OFFSET_RISE_MS:
            self._offset_ms = measured_ms
        return self._offset_ms

    def _logged_lag_ms(self) -> int:
        """Return how far the `GroupClock`, which measures due times, was behind the wall clock when last logged.

        Returns 0 if there are no undelivered timer messages.
        """
        lag_ms = max(0, -self._timers.clock[1])
        try:
            return lag_ms if lag_ms and self._timers.oldest_position(self._queues) is not None else 0
        except OSError:
            return lag_ms  # the consume queue is being rebuilt

    def broadcast_time(self, every_s: float) -> None:
        """Send this node's `GroupClock` time to all other members, so that the next leader can keep the clock running.

        Does nothing if the last broadcast was less than `every_s` seconds ago.
        """
        now_s = self._clock.monotonic()
        if now_s < self._broadcast_at + every_s or self.check_upgraded() is not None:
            return
        self._broadcast_at = now_s
        payload = self.clock.encode()
        for member in self._raft.members.all:
            if member != self._raft.node_id:
                self._raft.send_app(member, payload)

    def send_time_to(self, leader_id: str) -> None:
        """Send this node's `GroupClock` time to a new leader, which does not know the time if it has just restarted."""
        if self.clock.is_known and self.check_upgraded() is None:
            self._raft.send_app(leader_id, self.clock.encode())

    def _receive_time(self, peer_id: str, payload: bytes) -> None:
        """Synchronize this node's `GroupClock` with the time that a peer sent.

        A follower accepts the time from the leader. A new leader may accept it from a follower.
        """
        if not is_time(payload):
            return
        leader_id = self._raft.leader_id
        if peer_id == leader_id:
            self.clock.from_leader(payload)
        elif leader_id == self._raft.node_id:
            self.clock.from_follower(payload)

    def _last_ms(self) -> int:
        """Return the latest `GroupClock` time that the log records."""
        last_ms = max(self._timers.delivered[0], self._timers.clock[0])
        try:
            units = self._queues.units(TIMER_TOPIC, 0, self._queues.max_offset(TIMER_TOPIC, 0) - 1, 1)
        except OSError:
            return last_ms  # the consume queue is being rebuilt
        message = self._read_message(int.from_bytes(units[:8])) if units else None
        properties = b"" if message is None else decode_record(bytes(message)).properties
        return max(last_ms, time_of(find_property(properties, b"TIMER_ENQUEUE_MS\x01")))

    # --------------------------------------------------------------------------------------------------------- sending

    def validate(self, pairs: dict[bytes, bytes], user: str, nbytes: int, queue: Hashable = None) -> Failure | None:
        """Return an error message if the message properties `pairs` request an unacceptable delay, else None."""
        level = min(int_or_zero(pairs.get(b"DELAY")), len(self.levels))
        if level > 0:
            level_ms = self.levels[level - 1]
            failure = None if self.is_default_level(level) else self._check_capacity(user, nbytes, level_ms)
            return failure or self._charge_second(pairs, user, nbytes, queue, level_ms)
        if b"TIMER_DEL_UNIQKEY" in pairs:
            return Failure(ErrorCode.INVALID_MESSAGE, "a waiting message is recalled with its recall handle")
        if timer_property(pairs) is None:
            return None
        delay_ms = self._delay_ms(pairs)
        longest_s = self._config.timer_max_delay_s
        if delay_ms is None or delay_ms > longest_s * 1000:
            return Failure(
                ErrorCode.INVALID_DELAY,
                f"timer message illegal, the delay time should not be bigger than the max delay {longest_s * 1000}ms; "
                "or if set del msg, the delay time should be bigger than the current time",
            )
        failure = self.check_upgraded() or (self._check_capacity(user, nbytes, delay_ms) if delay_ms > 0 else None)
        return failure or self._charge_second(pairs, user, nbytes, queue, max(0, delay_ms))

    def level_with_room(
        self, delays_ms: Sequence[int], level: int, pairs: dict[bytes, bytes], user: str, nbytes: int, queue: Hashable
    ) -> int:
        """Return the first level from `level` on at which a retry is within `user_due_per_second`, or the last one."""
        while self._charge_second(pairs, user, nbytes, queue, delays_ms[min(level, len(delays_ms)) - 1]):
            if level >= len(delays_ms):
                break
            level += 1
        return level

    def _charge_second(
        self, pairs: dict[bytes, bytes], user: str, nbytes: int, queue: Hashable, delay_ms: int
    ) -> Failure | None:
        if not (limit := self._config.user_due_per_second):
            return None
        cost = 1 + nbytes // 1024 + (2 * len(pairs) + pairs.get(b"KEYS", b"").count(b" ")) // 16
        if self._loads.admit(user, limit, self._clock.wall_ms(), delay_ms, cost, queue, self._raft.end_position):
            return None
        return Failure(
            ErrorCode.OVERLOADED,
            f"[QUOTA]this user's messages that are due in that second have reached user_due_per_second ({limit}): "
            "spread their due times, or raise it",
        )

    def _check_capacity(self, user: str, nbytes: int, delay_ms: int) -> Failure | None:
        if not self.is_full:
            return None
        limit, due_s = self._config.group.retention_bytes or 0, self._clock.monotonic() + delay_ms / 1000
        nbytes = max(nbytes + _STORED_EXTRA_BYTES, limit // _RESERVE_PARTS)
        if self._reserve.take(user, limit, object(), lambda: self._clock.monotonic() < due_s, nbytes):
            return None
        return Failure(
            ErrorCode.OVERLOADED,
            f"[OVERLOAD]messages that are not due yet fill retention_bytes ({self._config.group.retention_bytes}): "
            "raise it, or send again when some have been delivered",
        )

    def check_upgraded(self) -> Failure | None:
        """Return a failure if any member of the Raft group runs a release too old for timer messages, else None."""
        older = self._raft.older_members(TIMERS_SINCE)
        if not older:
            return None
        return Failure(
            ErrorCode.UNAVAILABLE,
            f"{', '.join(older)} cannot keep due times yet: upgrade all nodes of the group first",
        )

    def _delay_ms(self, pairs: dict[bytes, bytes]) -> int | None:
        """Return the delay in milliseconds that the message properties `pairs` request, counted from now.

        Returns 0 if they request no delay or delivery time, and None if the requested value is not a number.
        """
        found = timer_property(pairs)
        if found is None:
            return 0
        _name, text, factor = found
        digits = text.removeprefix(b"-")
        if not digits.isdigit() or len(digits) > _DIGITS_MAX:
            return None
        number = int(text)
        return number * factor if factor else number - self._clock.wall_ms()

    def target_of(self, topic: bytes, queue_id: int, pairs: dict[bytes, bytes]) -> Target | None:
        """Return the internal topic, queue and properties with which to store a delayed message until it is due.

        Returns None if the message is not delayed.
        """
        level = int_or_zero(pairs.get(b"DELAY"))
        if level > 0:
            # A delay level wins over a due time.
            for name in [name for name in pairs if name.startswith(b"TIMER_DEL")]:
                del pairs[name]
            return self.at_level(topic, queue_id, level, pairs)
        requested, delay_ms = timer_property(pairs), self._delay_ms(pairs)
        # A message that has only just become due still goes through the timer queue, because it may repeat or follow an
        # earlier send that is still there.
        if requested is None or delay_ms is None or delay_ms <= -max(1, self._config.dedup_window_ms):
            return None
        _name, text, factor = requested
        if not factor:
            return self._timer_target(topic, queue_id, pairs, 0, int(text) + self.offset_ms())
        return self._timer_target(topic, queue_id, pairs, max(0, delay_ms)) if delay_ms else None

    def at_level(self, topic: bytes, queue_id: int, level: int, pairs: dict[bytes, bytes]) -> Target:
        """Return the internal topic, queue and properties with which to store a message until its delay has passed.

        `level` is its delay level. A level above the highest configured level is treated as the highest.
        """
        level = min(level, len(self.levels))
        delay_ms = self.levels[level - 1]
        if self.is_default_level(level) or self.check_upgraded() is not None:
            return delayed(topic, queue_id, min(level, MAX_LEVEL), pairs)
        pairs[b"DELAY"] = b"%d" % level
        return self._timer_target(topic, queue_id, pairs, delay_ms)

    def is_default_level(self, level: int) -> bool:
        """Return whether `level` has RocketMQ's default delay, and therefore uses SCHEDULE_TOPIC."""
        return level <= MAX_LEVEL and self.levels[level - 1] == DELAYS_MS[level - 1]

    def _timer_target(
        self, topic: bytes, queue_id: int, pairs: dict[bytes, bytes], delay_ms: int, earliest_ms: int = 0
    ) -> Target:
        now_ms = self.now_ms()
        self.broadcast_time(BROADCAST_ON_SEND_S)
        # Add 1 ms, because part of the current millisecond has already passed.
        due_ms = max(now_ms + 1 + delay_ms, earliest_ms + 1, self._timers.delivering[0])
        unique = pairs.get(b"UNIQ_KEY", b"")
        # Clients keep the id of a message object that they send again, and its earlier recall must not match.
        last_ms = due_ms + _RECALLS_PASSED_MAX
        while is_recalled := self._timers.has_recall(topic, due_ms, unique):
            if due_ms >= last_ms and not self._raft.older_members(RECALL_TOKENS_SINCE):
                break
            due_ms += 1
        pairs[b"TIMER_OUT_MS"] = b"%d" % due_ms
        pairs[b"TIMER_ENQUEUE_MS"] = b"%d" % now_ms
        pairs[b"REAL_TOPIC"] = topic
        pairs[b"REAL_QID"] = b"%d" % queue_id
        pairs.pop(RECALL_TOKEN, None)
        is_sent_on = b"CLUSTER" in pairs and not topic.startswith(RETRY_TOPIC_PREFIX.encode())
        if (is_sent_on or is_recalled) and not self._raft.older_members(RECALL_TOKENS_SINCE):
            pairs[RECALL_TOKEN] = f"{TOKEN_START}{self._raft.term}-{next(self._tokens)}".encode()
        target = Target(_TIMER, 0, join_properties(pairs), queue_id, unique)
        target.recall_handle = recall_handle_of(pairs, self._config.broker_name)
        return target


def recall_handle_of(pairs: dict[bytes, bytes], broker_name: str) -> str:
    """Return the recall handle of a timer message."""
    return recall_handle(pairs[b"REAL_TOPIC"], broker_name, time_of(pairs[b"TIMER_OUT_MS"]), recall_id(pairs.get))


def timer_property(pairs: dict[bytes, bytes]) -> tuple[bytes, bytes, int] | None:
    """Find the message property that sets the due time, such as TIMER_DELAY_SEC.

    Returns (name, value, milliseconds per unit of the value), or None if there is no such property. The last item is 0
    if the value is an absolute time.
    """
    for name, factor in _PROPERTIES:
        if name in pairs:
            return name, pairs[name], factor
    return None
