"""Schedules check-backs, in which the broker asks a producer for the outcome of an unresolved transaction.

As in RocketMQ, the leader goes through all open transactions every 30 s by default. A check-back counts only if some
node has actually sent it to a producer, and the count is stored in the log. After 15 check-backs by default, the broker
gives up and moves the half message to TRANS_CHECK_MAX_TIME_TOPIC.

An answer that is not in the log yet is lost with its leader. So a leader gives up only after a check-back of its own.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import batched, islice
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.access.service import real_topic
from broker.service import ignore_result
from broker.state.proposer import is_committed
from broker.state.topics import HALF_TOPIC, one_queue_topic
from broker.steps import PART_CALLS, PART_ROWS
from broker.storage.records import Record, find_property, int_or_zero
from broker.transactions.backlog import Backlog
from broker.transactions.checkback_sender import REPORTED_AT_ONCE, CheckBack
from broker.transactions.resolve import Decision, TransactionResolver
from quorate.remoting.codes import CHECK_MAX_TIME_TOPIC
from quorate.remoting.message import SYSFLAG_COMPRESSED
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from broker.transactions.checkback_sender import CheckBackSender

SCAN_S: Final = 1.0
STEP: Final = 64
"""Number of open transactions that the leader checks back on in one batch, before it pauses."""
STEP_BYTES: Final = 256 * 1024
SHARE_OF_ROUND: Final = 0.5
"""When many transactions are open, their check-backs are spread over this fraction of the check interval.

This keeps producers from being flooded.
"""
PAUSE_MAX_S: Final = 0.1
_READ_WEIGHT: Final = 16
_WEIGHT_BYTES: Final = 2_048
"""The cost of a read, in half messages whose topics are found together, and the bytes that cost as much as one."""
UNLISTED_MAX: Final = 32_768
"""How many open transactions the leader leaves beyond the table's frontier."""
ROWS_MAX: Final = 4_096
"""Maximum number of arrival times that `TransactionAges` keeps. Beyond it, the older ones are merged in pairs."""


class _Row(NamedTuple):
    """A range of half messages that this node first saw at the same time, `seen_s` on its monotonic clock."""

    end: int
    """The queue offset after the last of the messages."""
    seen_s: float
    wall_ms: int | None
    """The wall-clock time at which the messages were first seen, if they were in the log at startup. Otherwise None."""


class TransactionAges:
    """Tracks the age of half messages on this node's monotonic clock. It runs on followers as well as on the leader.

    A message's age counts from the first call of `scan` that sees it, so the age is never overestimated. For messages
    that were already in the log at startup, the age is computed from their store time and the wall clock instead.
    """

    def __init__(self) -> None:
        self._rows: list[_Row] = []
        self._has_scanned = False

    def forget(self) -> None:
        """Forget when each half message reached this node, because the node has reloaded a checkpoint.

        The ages of the half messages already in the log then count from their store times.
        """
        self._rows.clear()
        self._has_scanned = False

    def scan(self, end: int, oldest: int, now_s: float, wall_ms: int) -> None:
        """Record the arrival time of new half messages, and forget the arrival times that are no longer needed.

        `end` is the end offset of the half-message queue, and `oldest` is the id of the oldest open transaction.
        """
        rows = self._rows
        if end > (rows[-1].end if rows else 0):
            rows.append(_Row(end, now_s, None if self._has_scanned else wall_ms))
        self._has_scanned = True
        if len(rows) > ROWS_MAX:
            # A message of a dropped row counts as one of the next row, which is younger.
            half = ROWS_MAX // 2
            rows[:half] = rows[1:half:2]
        del rows[: bisect_right(rows, oldest, key=_end_of)]

    def end_before(self, now_s: float, age_s: float) -> int:
        """Return a queue offset such that all half messages at or after it are younger than `age_s` seconds."""
        end = 0
        for row in self._rows:
            if row.wall_ms is None and now_s - row.seen_s < age_s:
                break
            end = row.end
        return end

    def age_s(self, transaction: int, store_ms: int, now_s: float) -> float:
        """Return the age in seconds of the transaction's half message, or 0 if this node has not seen it yet."""
        at = bisect_right(self._rows, transaction, key=_end_of)
        if at == len(self._rows):
            return 0.0
        row = self._rows[at]
        before_s = 0.0 if row.wall_ms is None else max(0.0, (row.wall_ms - store_ms) / 1000)
        return now_s - row.seen_s + before_s


def _end_of(row: _Row) -> int:
    return row.end


class CheckBackScheduler:
    """Runs periodic transaction check-backs on the leader. On every node, tracks the ages of half messages."""

    def __init__(self, state: BrokerState, resolver: TransactionResolver, sender: CheckBackSender) -> None:
        self._state = state
        self._table = state.transactions
        self._resolver = resolver
        self._sender = sender
        config = state.config
        self._interval_s = config.transaction_check_interval_ms / 1000
        self._timeout_s = config.transaction_timeout_ms / 1000
        self._times_max = config.transaction_check_max
        self._ages = TransactionAges()
        self._runs = self._state.runs
        self._rounds = self._table.rounds
        self._next_s = 0.0
        self._scan_s = max(0.001, min(SCAN_S, self._interval_s / 4, self._timeout_s / 4))
        self._backlog = self._new_backlog()
        self._pacer = self._state.steps.pacer(STEP_BYTES)
        self._pause_s = 0.0
        """What each transaction of the current round adds to the time until the next batch."""
        self._asked_last: set[int] = set()
        """The open transactions whose last allowed check-back was sent under this leader."""
        state.on_role.append(self._forget_leadership)

    def _new_backlog(self) -> Backlog:
        return Backlog(self._table.is_open, self._sender.publishers.of)

    def _forget_leadership(self, *_role: object) -> None:
        self._asked_last.clear()
        self._backlog = self._new_backlog()

    async def run(self) -> None:
        """Track new half messages and, on the leader, send check-backs periodically. Runs until cancelled."""
        clock = self._state.env.clock
        while True:
            now, tick = clock.monotonic(), next_tick(clock, self._scan_s)
            self._scan(now)
            await self._log_reported()
            await self._resolver.settle_postponed(self._sender.publishers.of, self._scan_s)
            await self._reset_answered()
            await self._advance_frontier()
            if self._state.is_ready_leader:
                await self._add_to_backlog(now)
                if now >= self._next_s:
                    self._begin_round(now)
                await self._check_all()
            await clock.sleep_until(tick)

    def _scan(self, now: float) -> None:
        state = self._state
        if not state.raft.is_serving or self._runs != state.runs:
            self._runs = state.runs
            self._ages.forget()
            self._backlog = self._new_backlog()
            self._rounds = self._table.rounds
            if not state.raft.is_serving:
                return
        end = state.queues.max_offset(HALF_TOPIC, 0)
        self._ages.scan(end, next(self._table.open_before(end), end), now, state.env.clock.wall_ms())
        if self._rounds != self._table.rounds:
            # The leader has run a round. If it fails, its successor keeps the same schedule.
            self._rounds = self._table.rounds
            self._next_s = now + self._interval_s

    async def _log_reported(self) -> None:
        """Write updated check-back counts to the log, for check-backs that followers sent on the leader's behalf.

        If several followers report the same check-back, it is counted once.
        """
        table = self._table
        reported = self._sender.take_reported()
        self._note_sent(reported)
        for at in range(0, len(reported), REPORTED_AT_ONCE):
            new = [row for row in reported[at : at + REPORTED_AT_ONCE] if row[1] > table.times_checked(row[0])]
            if new and await self._is_logged(new):
                self._rounds = table.rounds

    def _note_sent(self, checks: list[CheckBack]) -> None:
        self._asked_last.update(transaction for transaction, times in checks if times >= self._times_max)

    async def _reset_answered(self) -> None:
        """Reset the check-back counts of the transactions whose decision is postponed, for the next leader."""
        pacer, answered = self._state.steps.pacer(16 * PART_ROWS), list[int]()
        for part in batched(list(self._resolver.postponed), REPORTED_AT_ONCE, strict=False):
            answered += filter(self._table.times_checked, part)
            if len(answered) >= REPORTED_AT_ONCE:
                break
            await pacer.add(len(part))
        if answered:
            await self._is_logged([(transaction, 0) for transaction in answered[:REPORTED_AT_ONCE]])

    async def _advance_frontier(self) -> None:
        """List the open transactions in steps. Ending a recent one would otherwise list all before it at once."""
        state, table = self._state, self._table
        while state.is_ready_leader and state.queues.max_offset(HALF_TOPIC, 0) > table.frontier + UNLISTED_MAX:
            if not await self._is_logged([(table.frontier + UNLISTED_MAX, 0)]):
                return

    async def _add_to_backlog(self, now: float) -> None:
        """Read the topics of the open transactions that have become old enough, for up to one scan interval.

        This takes no turns, so it must be several times as fast as a user can begin transactions.
        """
        backlog, clock, pacer = self._backlog, self._state.env.clock, self._state.steps.pacer(4 * PART_ROWS)
        until = clock.monotonic() + self._scan_s
        old_enough = self._table.open_between(backlog.end, self._ages.end_before(now, self._timeout_s))
        rest: list[int] = []
        while rest := [*rest, *islice(old_enough, PART_CALLS - len(rest))]:
            topics, nbytes = self._resolver.cached_topics(rest)
            for transaction, topic in zip(rest, topics, strict=False):
                backlog.add(transaction, topic or await self._resolver.topic_of(transaction))
                if topic is None:
                    await pacer.add(_READ_WEIGHT)
                if clock.monotonic() >= until:
                    return
            del rest[: len(topics)]
            await pacer.add(_READ_WEIGHT + len(topics) + nbytes // _WEIGHT_BYTES)

    def _begin_round(self, now: float) -> None:
        """Begin a round even if the last one is unfinished, because a large backlog can take many intervals."""
        self._next_s = now + self._interval_s
        self._asked_last = set(filter(self._table.is_open, self._asked_last))
        self._backlog.begin_round()
        count = self._table.count_open(self._backlog.end)
        self._pause_s = min(PAUSE_MAX_S / STEP, self._interval_s * SHARE_OF_ROUND / max(1, count))

    async def _check_all(self) -> None:
        """Continue the round for up to one scan interval, in batches with pauses between them."""
        clock = self._state.env.clock
        until, has_checked = clock.monotonic() + self._scan_s, False
        while clock.monotonic() < until and (next_at := await self._check_batch()) is not None:
            has_checked = True
            await clock.sleep_until(next_at)
        if has_checked:  # the next round needs the counts, but a commit after each batch would be slow under load
            await is_committed(self._state.proposer.after_in_flight)
            self._rounds = self._table.rounds

    async def _check_batch(self) -> float | None:
        """Send check-backs, and log their counts together. Return when the next batch may begin, or None at the end."""
        state, backlog, monotonic = self._state, self._backlog, self._state.env.clock.monotonic
        term, next_at, taken = state.term, monotonic(), 0
        sent: list[CheckBack] = []
        elsewhere: list[CheckBack] = []
        for transaction in state.steps.one_step(islice(backlog.round, STEP if state.is_ready_leader else 0)):
            began, taken = monotonic(), taken + 1
            if transaction is not None:
                half = await self._half(transaction)
                if not state.is_ready_leader or state.term != term:
                    return None
                with state.failures.item("check-back", transaction):
                    if half is not None and (check := await self._next_check(transaction, half)) is not None:
                        (sent if self._sender.send(*check, half) else elsewhere).append(check)
                next_at += self._pause_s
            backlog.spent_s = max(monotonic() - began, self._pause_s)
        if state.is_ready_leader and state.term == term:
            if elsewhere:
                self._sender.relay(elsewhere)
            if sent:
                self._note_sent(sent)
                state.proposer.propose_op(("half_checked", sent), ignore_result)
        return next_at if taken else None

    async def _next_check(self, transaction: int, half: Record) -> CheckBack | None:
        """Return a transaction's check-back if one is due. If it has had all of them, give it up instead."""
        if not self._table.is_open(transaction) or not self._is_due(transaction, half):
            return None
        times = self._table.times_checked(transaction)
        if times >= self._times_max and transaction in self._asked_last:
            await self._give_up(transaction)
            return None
        return transaction, min(times + 1, self._times_max)

    async def _half(self, transaction: int) -> Record | None:
        """Return the half message of an open transaction.

        Returns None if a commit or rollback has already been requested, or if the message cannot be read right now.
        """
        if self._resolver.is_ending(transaction) or not self._table.is_open(transaction):
            return None
        half = await self._resolver.read(transaction)
        if half is not None:  # the gRPC front may expand a compressed one to megabytes
            await self._pacer.add(STEP_BYTES if half.sys_flag & SYSFLAG_COMPRESSED else half.size)
        if half is None and self._resolver.is_lost(transaction):
            self._state.log.warning("a half message was removed to free the disk", transaction=transaction)
            self._resolver.settle(transaction, b"", Decision.ROLL_BACK, ignore_result)
        elif half is not None and self._is_topic_deleted(half):
            # No outcome can deliver it, and without a producer it would stay open for ever.
            self._resolver.settle(transaction, b"", Decision.ROLL_BACK, ignore_result)
            return None
        return half

    def _is_topic_deleted(self, half: Record) -> bool:
        return half.physical_offset < (self._state.tables.fences.get(real_topic(half)) or 0)

    def _is_due(self, transaction: int, half: Record) -> bool:
        """Return whether the transaction is old enough for a check-back, honoring any delay that its producer set."""
        immune_s = int_or_zero(find_property(half.properties, b"CHECK_IMMUNITY_TIME_IN_SECONDS\x01"))
        age_s = self._ages.age_s(transaction, half.store_timestamp, self._state.env.clock.monotonic())
        return age_s >= max(self._timeout_s, immune_s)

    async def _give_up(self, transaction: int) -> None:
        half = await self._resolver.read_encoded(transaction)
        if half is None:
            return
        topic = one_queue_topic(CHECK_MAX_TIME_TOPIC)
        has_topic = self._state.topics.get(CHECK_MAX_TIME_TOPIC) is not None or await is_committed(
            lambda done: self._state.proposer.propose_op(("topic_put", topic), done)
        )
        if has_topic and not self._resolver.is_ending(transaction):
            self._resolver.settle(transaction, half, Decision.GIVE_UP, ignore_result)

    async def _is_logged(self, checks: list[CheckBack]) -> bool:
        """Log (transaction id, check-back count) pairs, and return whether they were committed."""
        return await is_committed(lambda done: self._state.proposer.propose_op(("half_checked", checks), done))
