"""Delivers messages with a delay level when they are due.

A delayed message is stored in SCHEDULE_TOPIC_XXXX, in queue `level - 1`. Its ConsumeQueue entry holds the due time in
place of a tag hash. That time comes from the leader's wall clock, and `DelayTimes` converts it to this node's monotonic
clock.

To deliver messages, the leader appends copies of them to their real topics. The same log entry records how far the
level's queue has been delivered, so a crash neither duplicates nor loses a delivery. A level's next entry waits for the
commit of this one, unless this one is full and `DUE_WINDOW` has room.
"""

from __future__ import annotations

from collections import deque
from errno import EIO
from functools import partial
from typing import TYPE_CHECKING, Final

import trio
from attrs import frozen

from broker.delay_levels import DELAYS_MS, MAX_LEVEL
from broker.errors import TRANSIENT_ERRNOS
from broker.produce.reappend import DUE_WINDOW, NO_SPACE_PAUSE_S, read_due, release_due, window_share
from broker.service import Failure
from broker.state.changes import IdleWait
from broker.steps import SLICE_S
from broker.storage.records import UNIT, UNIT_BYTES
from broker.timers.wheel import runs_of
from dledger.errors import DiskFull, NotLeader, Overloaded, TooLarge
from quorate.remoting.codes import SCHEDULE_TOPIC

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from dledger.core.types import Role

_BATCH_UNITS: Final = 1_024
SHARE_OF_DELAY: Final = 0.001
"""Precision with which the arrival time of a delayed message is recorded, as a fraction of its delay."""
LIVE_SLACK_S: Final = 1.0
LIVE_RATE: Final = 1.2
"""Threshold for detecting that this node is catching up on old log entries instead of receiving new ones.

The node is catching up if the messages' store times advance by more than `elapsed * LIVE_RATE + LIVE_SLACK_S` seconds
within `elapsed` seconds of real time.
"""


@frozen
class Arrivals:
    """Delayed messages that this node first saw at the same time, while polling the queue of one delay level."""

    end_offset: int
    """Queue offset after the last of these messages."""
    seen_s: float
    """Monotonic time of the scan that found the messages, in seconds."""
    wall_ms: int
    """Wall-clock time of the scan that found the messages, in milliseconds."""
    within_s: float | None
    """The messages arrived at most this many seconds before the scan that found them.

    None if that is unknown, because they were in the log at startup or arrived while the node was catching up.
    """

    def waited_s(self, store_ms: int) -> float:
        """Return how many seconds old a message was when this node first saw it, given its store time `store_ms`.

        Returns 0 if the store time is implausible, so that a wrong clock does not shorten the message's delay.
        """
        waited = (self.wall_ms - store_ms - 1) / 1000  # both times are rounded down to milliseconds
        if self.within_s is None:
            return max(0.0, waited)
        return waited if 0.0 <= waited <= self.within_s else 0.0


class _Level:
    __slots__ = ("delay_s", "rows")

    def __init__(self, delay_s: float) -> None:
        self.delay_s = delay_s
        self.rows: deque[Arrivals] = deque()


class DelayTimes:
    """Computes when delayed messages are due on this node's monotonic clock.

    A message's store time comes from a leader's wall clock, which may be wrong. So every node counts the delay from
    when it first saw the message. Store times are trusted only for messages that were in the log at startup, or that
    the node received while catching up with the leader.
    """

    def __init__(self, delays_ms: tuple[int, ...]) -> None:
        self._levels = [_Level(delay_ms / 1000) for delay_ms in delays_ms]
        self._scanned_s: float | None = None
        self._newest_store_ms = 0
        self._newest_since_s = 0.0

    def forget(self) -> None:
        """Forget when each delayed message reached this node, because the node has reloaded a checkpoint.

        The delays of the messages already in the log then count from their store times.
        """
        for level in self._levels:
            level.rows.clear()
        self._scanned_s = None

    @property
    def is_empty(self) -> bool:
        """Whether the last call of `record` found no undelivered messages."""
        return not any(level.rows for level in self._levels)

    def none_before(self, time_s: float) -> None:
        """Record that no new messages arrived before the monotonic time `time_s`, as a call of `record` would have."""
        if self._scanned_s is not None:
            self._scanned_s = max(self._scanned_s, time_s)

    def record(
        self,
        end_offsets: list[int],
        next_offsets: list[int],
        now_s: float,
        wall_ms: int,
        store_ms: int,
        *,
        is_own: bool,
    ) -> None:
        """Record `now_s` as the arrival time of the delayed messages that are new since the last call.

        `end_offsets` holds the end offset of each delay level's queue. `next_offsets` holds the offset of each level's
        next message to deliver. `store_ms` is the newest store time in the log. `is_own` is true if this node stored
        the messages itself, as the leader.
        """
        within_s = None
        if self._scanned_s is not None and (is_own or not self._is_catching_up(now_s, store_ms)):
            within_s = now_s - self._scanned_s
        if store_ms != self._newest_store_ms:
            self._newest_store_ms, self._newest_since_s = store_ms, now_s
        # After a wall clock is set back, store times stall until it catches up, so they may be the later time.
        wall_ms = wall_ms if within_s is not None else max(wall_ms, store_ms)
        for level, end_offset, next_offset in zip(self._levels, end_offsets, next_offsets, strict=True):
            rows = level.rows
            if end_offset > (rows[-1].end_offset if rows else next_offset):
                self._add(level, Arrivals(end_offset, now_s, wall_ms, within_s))
            # Drop a row once its messages are delivered, or once those of the next row are due as well.
            while rows and (
                rows[0].end_offset <= next_offset or (len(rows) > 1 and rows[1].seen_s + level.delay_s <= now_s)
            ):
                rows.popleft()
        self._scanned_s = now_s

    def _is_catching_up(self, now_s: float, store_ms: int) -> bool:
        if not self._newest_store_ms:
            return False  # the very first message
        ahead_s = (store_ms - self._newest_store_ms) / 1000
        return ahead_s > (now_s - self._newest_since_s) * LIVE_RATE + LIVE_SLACK_S

    @staticmethod
    def _add(level: _Level, new: Arrivals) -> None:
        rows = level.rows
        if rows and new.within_s is not None and rows[-1].within_s is not None:
            together_s = new.seen_s - rows[-1].seen_s + rows[-1].within_s
            if together_s <= level.delay_s * SHARE_OF_DELAY:
                rows[-1] = Arrivals(new.end_offset, new.seen_s, new.wall_ms, together_s)
                return
        rows.append(new)

    def due_s(self, level: int, offset: int, store_ms: int) -> float | None:
        """Return when the message at `offset` of a delay level's queue is due, in monotonic seconds.

        Returns None if `record` has not yet noted when the message reached this node.
        """
        found = self._levels[level - 1]
        for row in found.rows:
            if offset < row.end_offset:
                return row.seen_s - row.waited_s(store_ms) + found.delay_s
        return None


class DelayService:
    """Delivers messages that were sent with a delay level, once they are due. Only the leader delivers.

    Followers record when each delayed message arrived, so that they know its age if they become the leader.
    """

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._poll_s = state.config.timer_poll_ms / 1000
        self._times = DelayTimes(DELAYS_MS)
        self._runs = state.runs
        self._led_term: int | None = None
        """The Raft term in which this node was the leader when it last scanned the delay queues, or None."""
        self._wake = trio.Event()
        self._uncommitted = 0
        """What the uncommitted entries of all levels take of `DUE_WINDOW`."""
        self._cut_short: set[int] = set()
        """The levels whose last entry was full, so that the next one need not wait for its commit."""
        self._paused_until = dict.fromkeys(range(1, MAX_LEVEL + 1), 0.0)
        state.on_role.append(self._role_changed)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Poll the queue of every delay level and, on the leader, deliver the due messages. Runs until cancelled.

        It polls every `timer_poll_ms`, or sooner if a message is due. Without delayed messages, an idle node does not
        poll.
        """
        clock = self._state.env.clock
        idle = IdleWait(self._state.changes, clock)
        task_status.started()
        while True:
            now, self._wake = self._scan(), trio.Event()
            wake_at = now + self._poll_s
            if self._state.is_ready_leader:
                for level in range(1, MAX_LEVEL + 1):
                    due = await self._deliver(level, now)
                    while due == now and clock.monotonic() < now + SLICE_S:
                        due = await self._deliver(level, now)
                    if due is not None and due < wake_at:
                        wake_at = due
            if self._times.is_empty and self._state.raft.is_serving and await idle.until_change():
                self._times.none_before(clock.monotonic() - self._poll_s)
                continue
            with clock.move_on_after(max(0.001, wake_at - clock.monotonic())):
                await self._wake.wait()

    def _role_changed(self, _role: Role, _term: int, _leader: str | None, is_ready: bool) -> None:
        """When this node becomes the leader, scan the delay queues for messages that earlier leaders stored.

        Later scans then find only messages that this node stored itself, whose age it knows.
        """
        if is_ready and self._led_term is None:
            self._scan()

    def _scan(self) -> float:
        """Record the arrival time of any new delayed messages. Return the current monotonic time."""
        state = self._state
        # Read the wall clock first: in the other order, a pause between the two would make messages due early.
        wall_ms = state.env.clock.wall_ms()
        now = state.env.clock.monotonic()
        if not state.raft.is_serving or self._runs != state.runs:
            self._runs = state.runs
            self._times.forget()
            if not state.raft.is_serving:
                return now
        term = state.term if state.is_ready_leader else None
        is_own = term is not None and term == self._led_term
        self._led_term = term
        levels = range(1, MAX_LEVEL + 1)
        self._times.record(
            [state.queues.max_offset(SCHEDULE_TOPIC, level - 1) for level in levels],
            [state.delay.get(level) or 0 for level in levels],
            now,
            wall_ms,
            state.staging.last_store_ms,
            is_own=is_own,
        )
        return now

    def _next_offset(self, level: int, now: float) -> int | None:
        """Return the offset from which this node may deliver a level's messages now, or None if it must wait."""
        state = self._state
        may_follow = level in self._cut_short and self._uncommitted < DUE_WINDOW
        if (
            not state.is_ready_leader
            or (state.delay.is_pending(level) and not may_follow)
            or now < self._paused_until[level]
        ):
            return None
        # Skip any messages that retention has removed.
        return max(state.delay.next_offset(level), state.queues.min_offset(SCHEDULE_TOPIC, level - 1))

    async def _deliver(self, level: int, now: float) -> float | None:
        """Propose a log entry that delivers the due messages of one delay level.

        Returns the monotonic time at which the level's next message is due, or None if that is unknown. That is
        `now` if the entry was full.
        """
        state = self._state
        if (offset := self._next_offset(level, now)) is None:
            return None
        try:
            units = state.queues.units(SCHEDULE_TOPIC, level - 1, offset, _BATCH_UNITS)
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS and error.errno != EIO:
                raise
            return None  # the queue is being rebuilt or descriptors ran out; the next scan retries
        if not units:
            return None
        due, next_due = self._count_due(level, offset, units, now)
        found = await read_due(state, list(UNIT.iter_unpack(units[: due * UNIT_BYTES])), self._is_gone)
        if not found or self._next_offset(level, now) != offset:
            return next_due
        count, records = len(found), list(filter(None, found))
        ops, share = [("delay", level, offset + count)], window_share(records)
        try:
            state.proposer.propose_drafts(release_due(state, records), ops, partial(self._done, share))
        except DiskFull:
            self._paused_until[level] = now + NO_SPACE_PAUSE_S
            return None
        except NotLeader, Overloaded, TooLarge:
            return None
        self._uncommitted += share
        is_proposed = state.delay.next_offset(level) == offset + count  # an entry without messages may fail in `_done`
        if is_proposed and (count < due or count == _BATCH_UNITS):
            self._cut_short.add(level)
            return now
        self._cut_short.discard(level)
        return next_due

    def _count_due(self, level: int, offset: int, units: bytes, now: float) -> tuple[int, float | None]:
        """Return how many of the messages from `offset` on are due, and the due time of the next one if it is known.

        `units` holds the ConsumeQueue entries of those messages.
        """
        start = offset
        for due_ms, run in runs_of(units):
            store_ms, end = due_ms - DELAYS_MS[level - 1], start + len(run) // UNIT_BYTES
            # A message has waited at least as long as the last one with the same store time.
            last_due = self._times.due_s(level, end - 1, store_ms)
            if last_due is None or last_due > now:
                for at in range(start, end):
                    due = self._times.due_s(level, at, store_ms)
                    if due is None or due > now:
                        return at - offset, due
            start = end
        return start - offset, None

    def _done(self, share: int, failure: Failure | None) -> None:
        self._uncommitted -= share
        if failure is None:
            self._wake.set()
        else:  # the entry may still be uncommitted
            self._cut_short.clear()

    def _is_gone(self, physical_offset: int) -> bool:
        """Return whether the message was deleted to free disk space. Normal retention keeps undelivered messages."""
        raft = self._state.raft
        return raft.is_serving and physical_offset < raft.first_position
