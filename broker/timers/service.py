"""Delivers timer messages at their due time.

Timer messages are stored in order of arrival in queue 0 of TIMER_TOPIC (the "timer queue"). Each ConsumeQueue entry
there holds the message's due time. Every node loads these entries into a `TimerWheel`, so a new leader can deliver at
once.

The leader delivers in batches. One log entry both copies the messages to their real topics and records the progress
(`broker.state.timers`), so a crash neither duplicates nor loses a delivery.

The progress is the due time and log position of the last delivered message. Messages due earlier are never examined
again. So the leader records progress only after loading all earlier messages into the wheel. It also ensures that every
new message is due after the last delivered one.

An undelivered message keeps all later ones in the timer queue visible. Once most of those are delivered, the leader
copies the undelivered ones to the end of the queue, keeping their order. The code calls this a "rotation".
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import trio

from broker.cluster.group_clock import BROADCAST_S
from broker.peer_versions import TIMER_CLOCK_SINCE
from broker.produce.due_times import DueTimes
from broker.produce.reappend import (
    DUE_WINDOW,
    NO_SPACE_PAUSE_S,
    Reappend,
    as_sent,
    is_cancelled,
    propose_reappends,
    read_due,
    release_due,
    window_share,
)
from broker.retention.visible import sample
from broker.service import Done, Failure
from broker.state.changes import IdleWait
from broker.storage.queue_repair import is_transient
from broker.storage.records import UNIT, UNIT_BYTES, decode_record, properties_start
from broker.timers.wheel import NEVER_MS, TimerWheel, Unit
from dledger.errors import DiskFull, NotLeader, Overloaded, TooLarge
from quorate.remoting.codes import TIMER_TOPIC
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from dledger.core.types import Role

_CHUNK_UNITS: Final = 4_096
"""Number of ConsumeQueue entries to process before other tasks may run."""
CLOCK_MARGIN_MS: Final = 20
"""Every timer message is delivered this much after its due time.

The margin prevents an early delivery when a new leader's clock is slightly ahead of the previous leader's.
"""
_BATCH_UNITS: Final = 1_024
_ROTATION_BYTES: Final = 256 * 1024
_BATCH_INTERVAL_S: Final = 0.02
"""Messages that become due within this interval share one log entry."""
_SOON_MS: Final = 2_000
"""A timer message that is due within this time is delivered from where it is, not copied by a rotation."""
_RELOAD_AHEAD_MS: Final = 1_800_000
"""Timer messages that were dropped from memory to save space are reloaded this long before they are due."""
_BEGIN_UNITS: Final = 10_000
"""The offset of the first undelivered timer message is written to the log whenever it has advanced by this much."""
_SPAN_FREE: Final = 1_000_000
_SPAN_SHARE: Final = 4
"""The timer queue is rotated once its length exceeds `_SPAN_SHARE * undelivered messages + _SPAN_FREE`.

A rotation copies the undelivered messages to the end of the queue, so that the earlier part can be ignored. This bounds
startup time, because each start reads the whole queue.
"""
_CAPACITY_INTERVAL_S: Final = 1.0
_CAPACITY_STEP_UNITS: Final = 4_096
_CAPACITY_PAUSE_S: Final = 0.02
"""Pause between the steps of adding up the sizes of undelivered timer messages.

A step takes about 1 ms, so this work uses about 5 % of the CPU.
"""


class TimerService:
    """Keeps the timer wheel up to date on every node, and delivers due timer messages on the leader."""

    def __init__(self, state: BrokerState, due_times: DueTimes) -> None:
        self._state = state
        self._poll_s = state.config.timer_poll_ms / 1000
        self._timers = state.timers
        self._due_times = due_times
        self._runs = -1
        self._wheel = TimerWheel(state.config.timers_in_memory)
        self._read_to = 0
        """Queue offset up to which the timer queue has been loaded into the wheel."""
        self._reloaded_to: int | None = None
        """Queue offset reached by the scan that reloads timer messages dropped from memory, or None if idle."""
        self._is_splitting = False
        self._begin = 0
        """All timer messages before this queue offset have been delivered, or copied to the end of the queue."""
        self._swept_to = 0
        """The wheel has no entries before this queue offset. Without the sweep, rotations would multiply them."""
        self._rotate_to = 0
        """Undelivered messages before this queue offset are being copied to the end of the log."""
        self._measured_at = 0
        """The committed position at which the delivered bytes in the timer queue were last estimated."""
        self._term = 0
        """The Raft term in which this node is the leader, or 0 while it is not the leader."""
        self._corrections = 0
        """The value of `GroupClock.corrections` for which `_taken` and `_complete_ms` are valid."""
        self._taken: list[Unit] = []
        """Due messages that were taken from the wheel and are delivered next."""
        self._staged = (0, 0)
        """A past sample of (shared clock time, end offset of the timer queue including uncommitted messages).

        Once the queue is loaded up to that offset, the wheel holds every message that is due by that time.
        """
        self._complete_ms = 0
        """Every timer message that is due by this time has been loaded into the wheel.

        The leader never delivers beyond this time, because it could skip a message that is not loaded yet.
        """
        self._act_at = 0.0
        """Monotonic time until which the next delivery waits for more due messages, unless its batch is full."""
        self._paused_until = 0.0
        self._was_delivery = False
        self._wake = trio.Event()
        state.on_role.append(self._role_changed)

    @property
    def waiting(self) -> int:
        """Approximate number of undelivered timer messages in memory. More may be waiting on disk."""
        return len(self._wheel) + len(self._taken)

    def overdue(self) -> tuple[int, int]:
        """Return how many timer messages in memory are due, and for how many ms the first of them has been due."""
        now_ms = self._due_times.clock.now_ms()
        count, first_ms = self._wheel.due_by(now_ms)
        taken = [due_ms for position, _size, due_ms in self._taken if (due_ms, position) > self._timers.delivered]
        return count + len(taken), max(0, now_ms - min([first_ms, *taken]))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Deliver timer messages, and monitor the disk space that undelivered ones take. Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_watch_capacity, self._state, self._due_times)
            task_status.started()
            await self._poll()

    async def _poll(self) -> None:
        """Load new timer messages and deliver the due ones, in a loop.

        The loop runs every `timer_poll_ms`, or sooner if a message is due. Without timer messages, it runs on an idle
        node only to broadcast the leader's time.
        """
        state, clock = self._state, self._state.env.clock
        idle = IdleWait(state.changes, clock)
        while True:
            wake_at = clock.monotonic() + self._poll_s
            if state.raft.is_serving:
                try:
                    await self._follow()
                    self._track_leadership()
                    if self._term:
                        wake_at = min(wake_at, await self._act())
                    if self._reloaded_to is not None or self._is_splitting:
                        wake_at = 0.0
                except OSError as error:
                    if not is_transient(error):
                        raise
                    # The queue is being rebuilt or descriptors ran out. The next poll retries.
            self._wake = trio.Event()
            broadcast_at = next_tick(clock, BROADCAST_S) if state.ready else math.inf
            if self._has_no_work and await idle.until_change(broadcast_at):
                continue
            with clock.move_on_at(max(clock.monotonic() + 0.001, wake_at)):
                await self._wake.wait()

    @property
    def _has_no_work(self) -> bool:
        """Whether every message in the timer queue has been delivered."""
        state = self._state
        return (
            state.raft.is_serving
            and self._runs == state.runs
            and not self._taken
            and self._reloaded_to is None
            and self._begin >= state.queues.max_offset(TIMER_TOPIC, 0)
        )

    # --------------------------------------------------------------------------------------------------- on every node

    def _role_changed(self, _role: Role, _term: int, leader_id: str | None, _is_ready: bool) -> None:
        if leader_id is not None and leader_id != self._state.raft.node_id:
            self._due_times.send_time_to(leader_id)

    def _forget(self) -> None:
        """Start over with an empty timer wheel, because the node has reloaded its state from a checkpoint."""
        self._runs = self._state.runs
        self._wheel = TimerWheel(self._state.config.timers_in_memory)
        self._taken = []
        self._term = self._rotate_to = self._swept_to = 0
        self._begin = self._read_to = max(self._timers.begin[0], self._state.queues.min_offset(TIMER_TOPIC, 0))
        self._reloaded_to = None

    async def _follow(self) -> None:
        """Load newly committed timer messages into the in-memory timing wheel."""
        state, wheel = self._state, self._wheel
        if self._runs != state.runs:
            self._forget()
            wheel = self._wheel
        runs = self._runs
        # A forced trim may remove what has not been read yet.
        first = state.queues.min_offset(TIMER_TOPIC, 0)
        self._read_to = max(self._read_to, first)
        if self._reloaded_to is not None:
            self._reloaded_to = max(self._reloaded_to, first)
        while units := self._units(self._read_to, _CHUNK_UNITS):
            wheel.add(units, self._timers.delivered)
            self._read_to += len(units) // UNIT_BYTES
            if len(units) < _CHUNK_UNITS * UNIT_BYTES:
                break
            await trio.lowlevel.checkpoint()
            if state.runs != runs:
                return
        wheel.forget_before(self._timers.delivered[0])
        offset, position = self._timers.begin
        if offset >= self._swept_to + _CHUNK_UNITS and not wheel.forget_replaced(position, 4 * _CHUNK_UNITS):
            self._swept_to = offset
        now_ms = self._due_times.clock.now_ms()
        self._reload(now_ms)
        while wheel.prepare(now_ms, _CHUNK_UNITS, is_urgent=True):
            await trio.lowlevel.checkpoint()
            if state.runs != runs:
                return
        # The next five minutes may hold millions of messages, for which the due ones must not wait.
        self._is_splitting = wheel.prepare(now_ms, _CHUNK_UNITS)
        self._begin = max(self._begin, self._timers.oldest_offset(state.queues))

    def _units(self, offset: int, most: int) -> bytes:
        return self._state.queues.units(TIMER_TOPIC, 0, offset, most)

    def _reload(self, now_ms: int) -> None:
        """Reload one chunk of the timer messages that were evicted from the timing wheel to save memory.

        Reloading starts only when those messages are due soon, or when the wheel has room again.
        """
        wheel = self._wheel
        if self._reloaded_to is None:
            is_far = wheel.complete_to > now_ms + _RELOAD_AHEAD_MS
            if wheel.complete_to == NEVER_MS or (is_far and len(wheel) > self._state.config.timers_in_memory // 4):
                return
            self._reloaded_to = self._begin
            wheel.begin_reload()
        most = min(_CHUNK_UNITS, self._read_to - self._reloaded_to)
        if most > 0:
            units = self._units(self._reloaded_to, most)
            wheel.add(units, self._timers.delivered, is_reload=True)
            self._reloaded_to += len(units) // UNIT_BYTES
        if self._reloaded_to >= self._read_to:
            self._reloaded_to = None
            wheel.end_reload()

    # --------------------------------------------------------------------------------------------------- on the leader

    def _track_leadership(self) -> None:
        """After a leadership change, put the messages that were selected for delivery back into the timer wheel.

        Do so after a correction of the clock too, because a new message may then be due before them.
        """
        state, corrections = self._state, self._due_times.clock.corrections
        term = state.term if state.is_ready_leader else 0
        if (term, corrections) != (self._term, self._corrections):
            self._wheel.put_back(self._taken)
            self._taken = []
            self._term, self._corrections = term, corrections
            self._complete_ms = 0
            self._staged = (0, 0)

    @property
    def _may_act(self) -> bool:
        """Whether this node still leads by the same clock, and no change of the timer table is uncommitted."""
        return self._leads_as_before and not self._timers.is_pending

    @property
    def _leads_as_before(self) -> bool:
        state = self._state
        return (
            state.is_ready_leader
            and state.term == self._term
            and state.runs == self._runs
            and self._due_times.clock.corrections == self._corrections
        )

    async def _act(self) -> float:
        """Do the leader's next step of timer work. Return the monotonic time at which to call this again.

        A step either delivers batches of due messages, or copies waiting messages to the end of their queue.
        """
        now_s = self._state.env.clock.monotonic()
        now_ms = self._due_times.now_ms() - CLOCK_MARGIN_MS
        self._due_times.broadcast_time(BROADCAST_S * 0.9)  # allows for a late previous wake-up
        self._note_staged(now_ms)
        if not self._may_act:
            return now_s + self._poll_s  # `_done` wakes the loop earlier
        if self._log_clock() or now_s < self._paused_until:
            return now_s + self._poll_s
        self._drop_delivered()
        if now_s < self._act_at and not self._taken:
            return self._act_at
        is_full = len(self._next_batch()) >= _BATCH_UNITS
        must_rotate = self._must_rotate()
        if self._taken and not (must_rotate and self._was_delivery):
            self._was_delivery = True
            await self._deliver_due()
        elif must_rotate:
            self._was_delivery = False
            await self._reappend(now_ms)
            if self._taken and not self._timers.is_pending:
                return now_s  # the rotation waits for messages that are due
        else:
            self._pass_recalls()
        self._act_at = now_s if is_full and self._timers.is_pending else now_s + _BATCH_INTERVAL_S
        if self._timers.is_pending:
            return now_s + self._poll_s
        return max(self._act_at, now_s + (self._wheel.next_due_ms() - now_ms) / 1000)

    def _pass_recalls(self) -> None:
        """Log the progress although no message is due, if that ends recalls whose messages are not in the queue."""
        reached_ms = min(self._complete_ms, self._wheel.ordered_to, self._wheel.next_due_ms())
        if self._timers.delivered[0] <= self._timers.first_recalled_ms < reached_ms:
            self._state.proposer.propose_op(("timer_delivered", reached_ms, -1), self._done)

    def _log_clock(self) -> bool:
        """Write the offset between the timer clock and the wall clock to the Raft log, if the offset has changed.

        The timer clock is the clock that all nodes share for due times. Logging its offset lets it survive a leader
        change or a restart of all nodes. Returns whether a log entry is now waiting to be committed.
        """
        state, due_times = self._state, self._due_times
        if not (self.waiting and due_times.offset_ms() != self._timers.clock[1]):
            return False
        if not state.raft.older_members(TIMER_CLOCK_SINCE):
            state.proposer.propose_op(("timer_clock", due_times.now_ms(), due_times.offset_ms()), self._done)
        return self._timers.is_pending

    def _note_staged(self, now_ms: int) -> None:
        """Advance the time up to which the leader may deliver timer messages (`_complete_ms`).

        It advances to a time T only after the timer wheel has loaded every message that was appended before T, so that
        no message is skipped.
        """
        queue = self._state.queues.pending.get(TIMER_TOPIC.encode(), {}).get(0)
        end = queue.next_offset if queue is not None else 0
        if self._read_to >= end:
            self._complete_ms = now_ms
        elif self._read_to >= self._staged[1]:
            self._complete_ms = self._staged[0]
        else:
            return
        self._staged = now_ms, end

    def _drop_delivered(self) -> None:
        """Remove delivered messages from `_taken`, the list of messages to deliver next.

        A message counts as delivered once its delivery is committed.
        """
        del self._taken[: bisect_right(self._taken, self._timers.delivered, key=itemgetter(2, 0))]

    def _is_gone(self, position: int) -> bool:
        """Return whether the message at log `position` was deleted to free disk space, or replaced by a newer copy."""
        return position < max(self._state.raft.first_position, self._timers.begin[1])

    def _next_batch(self) -> list[Unit]:
        """Take due messages from the wheel, and return those that follow the last proposed delivery."""

        def undelivered() -> list[Unit]:
            return self._taken[bisect_right(self._taken, self._timers.delivering, key=itemgetter(2, 0)) :]

        self._taken += self._wheel.take(self._complete_ms, _BATCH_UNITS - len(undelivered()))
        self._drop_delivered()
        return undelivered()

    async def _deliver_due(self) -> None:
        """Propose entries for the messages that are due by `_complete_ms`, without waiting for their commits."""
        room, pacer = DUE_WINDOW, self._state.steps.pacer(1)
        while share := await self._deliver():
            if (room := room - share) <= 0 or not self._next_batch():
                return
            await pacer.add()

    async def _deliver(self) -> int:
        """Propose an entry that copies the next due messages to their real topics. Return its `window_share`, or 0."""
        state, timers = self._state, self._timers
        due, previous = self._next_batch(), timers.delivering
        found = await read_due(state, due, self._is_gone)
        # An uncommitted delivery may have been discarded meanwhile.
        if not found or not self._leads_as_before or timers.delivering != previous:
            return 0
        drafts = release_due(state, records := list(filter(None, found)))
        if timers.has_recalls:
            drafts = [draft for draft in drafts if not timers.is_recalled(draft[0][0], _properties_of(draft[1]))]
        last = due[len(found) - 1]
        ops: list[tuple[object, ...]] = [("timer_delivered", last[2], last[0])]
        # If that unit has been trimmed, a later delivery logs the start of the queue.
        if self._begin >= timers.pending_begin + _BEGIN_UNITS and (before := self._units(self._begin - 1, 1)):
            ops.append(("timer_begin", self._begin, UNIT.unpack(before)[0] + 1))
        self._log(partial(state.proposer.propose_drafts, drafts), ops)
        return 0 if timers.delivering == previous else window_share(records)

    def _log(self, propose: Callable[[list[tuple[object, ...]], Done], None], ops: list[tuple[object, ...]]) -> None:
        """Call `propose(ops, done)`, which proposes a log entry with messages and the operations `ops`."""
        state = self._state
        try:
            propose(ops, self._done)
        except DiskFull:
            self._paused_until = state.env.clock.monotonic() + NO_SPACE_PAUSE_S
        except NotLeader, Overloaded, TooLarge:
            return

    def _done(self, _failure: Failure | None) -> None:
        self._wake.set()

    # -------------------------------------------------------------------------------------------------------- rotation

    def rotate(self, end: int) -> None:
        """Start a rotation of the messages before the queue offset `end`, which leaves out the cancelled ones."""
        self._rotate_to = max(self._rotate_to, end)

    @property
    def _is_long(self) -> bool:
        """Whether the timer queue holds far more delivered messages than undelivered ones."""
        return (
            self._wheel.complete_to == NEVER_MS
            and self._read_to - self._begin > _SPAN_SHARE * self.waiting + _SPAN_FREE
        )

    def _is_sparse(self) -> bool:
        """Return whether the timer queue keeps half a segment of delivered messages, and more than undelivered ones."""
        state, nbytes = self._state, self._state.config.group.segment_bytes // 2
        if state.committed_position < self._measured_at + nbytes or (queue := state.queues.get(TIMER_TOPIC, 0)) is None:
            return False
        self._measured_at, low, delivered = (
            state.committed_position,
            max(self._begin, queue.min_offset),
            self._timers.delivered,
        )
        units = list(UNIT.iter_unpack(sample(state.queues, queue, low, max(low, self._read_to))))
        done: int = sum(size for position, size, due_ms in units if (due_ms, position) <= delivered)
        total: int = sum(map(itemgetter(1), units))
        return 2 * done > total and done * (self._read_to - low) >= nbytes * len(units)

    def _must_rotate(self) -> bool:
        """Return whether the undelivered timer messages must be copied, because most others are delivered."""
        if self._begin >= self._rotate_to and (self._is_long or self._is_sparse()):
            self._rotate_to = self._read_to
        return self._begin < self._rotate_to

    async def _reappend(self, now_ms: int) -> None:
        """Copy up to 256 KiB of the oldest undelivered messages to the end of the timer queue."""
        begin = self._begin
        units: list[Unit] = []
        total, most = 0, min(_ROTATION_BYTES, self._state.config.group.entry_bytes_max // 2)
        for position, size, due_ms in UNIT.iter_unpack(self._units(begin, min(_BATCH_UNITS, self._rotate_to - begin))):
            is_waiting = (due_ms, position) > self._timers.delivered
            total += size if is_waiting else 0
            if (is_waiting and due_ms <= now_ms + _SOON_MS) or (units and total > most):
                break
            units.append((position, size, due_ms))
        if not units:
            return
        waiting = [unit for unit in units if (unit[2], unit[0]) > self._timers.delivered]
        found = await self._state.reader.read_many(waiting, self._is_gone)
        if not self._may_act or self._timers.begin[0] > begin:  # cancelled messages may have been skipped meanwhile
            return
        if len(found) < len(waiting):
            del units[units.index(waiting[len(found)]) :]
        messages: list[Reappend] = []
        for (position, _size, _due_ms), data in zip(waiting, found, strict=False):
            if data is not None:
                record = decode_record(data)
                if not is_cancelled(self._state, record):  # a copy would escape the fence of its deleted topic
                    messages.append(as_sent(record, record.topic, record.queue_id))
            elif not self._is_gone(position):
                return  # the record is corrupt or the log is unavailable; retry later
        # A full disk may have taken these units from the queue meanwhile.
        ops: list[tuple[object, ...]] = [("timer_begin", begin + len(units), units[-1][0] + 1)]
        self._log(partial(propose_reappends, self._state, messages), ops)


def _properties_of(record: bytearray) -> bytes:
    data = bytes(record)
    return data[properties_start(data, 0) :]


async def _watch_capacity(state: BrokerState, due_times: DueTimes) -> None:
    """On the leader, periodically update `DueTimes.is_full`. Runs until cancelled.

    The flag is set while undelivered timer messages take up all of `retention_bytes`. It makes the leader reject new
    timer messages.
    """
    limit = state.config.group.retention_bytes
    while limit is not None:
        await state.env.clock.sleep_until(next_tick(state.env.clock, _CAPACITY_INTERVAL_S))
        try:
            is_full = state.is_ready_leader and await _waiting_bytes_reach(state, limit)
        except OSError as error:
            if not is_transient(error):
                raise
            continue  # the queue is being rebuilt or descriptors ran out
        if is_full and not due_times.is_full:
            state.log.warning(
                "messages that are not due yet fill retention_bytes, so new ones are rejected: raise retention_bytes",
                retention_bytes=limit,
            )
        due_times.is_full = is_full


async def _waiting_bytes_reach(state: BrokerState, limit: int) -> bool:
    """Return whether the undelivered timer messages add up to at least `limit` bytes."""
    queues, timers, runs = state.queues, state.timers, state.runs
    start = max(timers.begin[0], queues.min_offset(TIMER_TOPIC, 0))
    first = queues.units(TIMER_TOPIC, 0, start, 1)
    if not first or state.committed_position - UNIT.unpack(first)[0] < limit:
        return False
    # The end is fixed, so that a message that is re-appended meanwhile counts once.
    end = queues.max_offset(TIMER_TOPIC, 0)
    total = 0
    for offset in range(start, end, _CAPACITY_STEP_UNITS):
        delivered = timers.delivered
        units = queues.units(TIMER_TOPIC, 0, offset, min(_CAPACITY_STEP_UNITS, end - offset))
        total += sum(size for position, size, due_ms in UNIT.iter_unpack(units) if (due_ms, position) > delivered)
        if total >= limit:
            return True
        await state.env.clock.sleep(_CAPACITY_PAUSE_S)
        if state.runs != runs or not state.is_ready_leader:
            break
    return False
