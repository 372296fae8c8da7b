"""Feeds log entries to the state machine.

When an entry arrives, it is *staged*: the state machine records its changes as pending, without making them visible.
Committed entries are then applied in log order. Truncated entries are discarded (Raft 5.3).

The state machine sees only DATA entries. A TRIM entry, which deletes old segments, is applied in log order too, so it
takes effect at the same point on every replica and in every replay. NOOP and CONFIG entries only advance the applied
index.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from dledger.core.replication import QUICK_SYNC_COMMIT_SECONDS
from dledger.core.types import Entry, EntryType
from dledger.driver.batch import Proposal
from dledger.machine import EntryView, Merging, StateMachine
from dledger.metrics import GroupMetrics
from dledger.store.log_store import LogStore

APPLY_BYTES_MAX = 2 * 1024 * 1024
"""The maximum number of entry bytes applied in one driver iteration, so that a long backlog does not block the event
loop."""
APPLY_SECONDS_MAX = 0.020
APPLY_CHECK_EVERY = 16
"""The time is also checked after each entry without messages, whose operations may take long."""
MERGED_ENTRIES_MAX = 256
QUICK_COMMIT_SECONDS = 0.0005
"""A commit that takes less than this proves that the network and the disks add little to a round trip."""


class InFlight:
    """A log entry that has been handed to the state machine but not yet applied. It is applied when it commits, or
    discarded if the log is truncated."""

    __slots__ = ("count", "entries", "has_no_waiters", "index", "is_own", "nbytes", "since", "staged", "term")

    def __init__(self, entry: Entry, staged: Any, is_own: bool, since: float) -> None:
        self.index = entry.index
        self.term = entry.term
        self.nbytes = len(entry.frame)
        self.count = entry.count
        self.entries = 1
        """The number of entries that the state machine has staged as one. `index` is that of the last."""
        self.staged = staged
        self.is_own = is_own
        self.has_no_waiters = not is_own
        """Whether no client request on this node waits for this entry. That is so if another leader proposed the entry,
        or if its requests have already failed with "outcome unknown"."""
        self.since = since


class Applier:
    """Passes log entries to the state machine. A new entry is first recorded as pending. It is applied when it commits,
    or discarded if it is truncated."""

    def __init__(
        self,
        machine: StateMachine,
        store: LogStore,
        metrics: GroupMetrics,
        monotonic: Callable[[], float],
        trim: Callable[[Entry], None],
        *,
        applied_index: int,
        staged: Iterable[InFlight],
        trims: Iterable[Entry],
        is_sync: bool = False,
    ) -> None:
        """Create an applier for a state machine that has already applied the log up to `applied_index`.

        The unapplied entries are passed oldest first: DATA entries in `staged`, and TRIM entries (deletions of old
        segments) in `trims`. The callback `trim` applies one committed TRIM entry, and raises ValueError if the entry
        is malformed.
        """
        self._machine = machine
        self._stage_committed = machine.stage_committed if isinstance(machine, Merging) else None
        self._store = store
        self._metrics = metrics
        self._counters = metrics.counters
        self._monotonic = monotonic
        self._trim = trim
        self._staged = deque(staged)
        self._trims = deque(trims)
        self.commit_index = applied_index
        self.applied_index = applied_index
        self.committed_position = store.end_of(applied_index)
        """The log position where the applied entries end."""
        self.waiting_records = 0
        """The number of records proposed by this leader whose requests still wait for the commit."""
        self._quick_seconds = QUICK_SYNC_COMMIT_SECONDS if is_sync else QUICK_COMMIT_SECONDS
        self.quick_commit_at = -math.inf
        """The monotonic time at which an entry of this leader last committed within `_quick_seconds`."""

    @property
    def oldest_since(self) -> float:
        """The monotonic time at which the oldest unapplied entry was appended; infinity if all entries are applied."""
        return self._staged[0].since if self._staged else math.inf

    def stage(self, entries: list[Entry]) -> None:
        """Pass entries received from the leader to the state machine, which keeps them pending until they commit."""
        now = self._monotonic()
        at = 0
        while at < len(entries):
            entry = entries[at]
            taken = 0
            if entry.count and entry.index < self.commit_index and self._stage_committed is not None:
                committed = min(self.commit_index - entry.index + 1, MERGED_ENTRIES_MAX)
                taken, staged = self._stage_committed(entries[at : at + committed])
            if taken:
                merged = InFlight(entries[at + taken - 1], staged, False, now)
                merged.entries, merged.nbytes = taken, entries[at + taken - 1].end - entry.position
                self._staged.append(merged)
            elif entry.type == EntryType.DATA:
                self._staged.append(InFlight(entry, self._machine.stage(EntryView(entry)), False, now))
            else:
                self.note(entry)
            at += taken or 1

    def note(self, entry: Entry) -> None:
        """If `entry` is a TRIM entry (a deletion of old log segments), queue it to be applied once it commits."""
        if entry.type == EntryType.TRIM:
            self._trims.append(entry)

    def proposed(self, proposals: Sequence[Proposal], now: float) -> None:
        """Track the entries that this leader has just appended, so that they are applied when they commit.

        Each proposal already holds the state machine's pending changes for its entry.
        """
        records = 0
        for proposal in proposals:
            self._staged.append(InFlight(proposal.entry, proposal.staged, True, now))
            records += proposal.entry.count
        self.waiting_records += records
        self._counters["entries_proposed"] += len(proposals)
        self._counters["records_proposed"] += records

    def apply(self, now: float, *, is_sampled: bool = False) -> bool:
        """Apply the next committed entries to the state machine, and return whether more remain to be applied.

        One call is limited in bytes and time. It also ends after a deletion of old segments (a TRIM entry), so that
        later entries see the deletion. If `is_sampled`, the time spent applying is recorded in the metrics.
        """
        target = self.commit_index
        if target <= self.applied_index:
            return False
        trims = self._trims
        if trims and trims[0].index < target:
            target = trims[0].index
        staged = self._staged
        if staged and staged[0].index <= target:
            if staged[0].is_own:
                took = now - staged[0].since
                self._metrics.commit.record(took)
                if took < self._quick_seconds:
                    self.quick_commit_at = now
            started = self._monotonic() if is_sampled else now
            target = self._apply_staged(target, started)
            if is_sampled:
                self._metrics.apply.record(self._monotonic() - started)
        self.applied_index = target
        self.committed_position = self._store.end_of(target)
        if trims and trims[0].index <= target:
            self._apply_trim(trims.popleft())
        return target < self.commit_index

    def _apply_staged(self, target: int, started: float) -> int:
        """Apply the pending entries up to index `target`, and return the index reached.

        Stops early after about 2 MiB of entries, or about 20 ms after the monotonic time `started`.
        """
        staged = self._staged
        apply = self._machine.apply
        applied = entries = 0
        nbytes = 0
        while staged and staged[0].index <= target:
            each = staged.popleft()
            assert each.index > self.applied_index, "an entry is applied once"
            apply(each.index, each.term, each.staged)
            if not each.has_no_waiters:
                self.waiting_records -= each.count
            applied += 1
            entries += each.entries
            nbytes += each.nbytes
            if nbytes > APPLY_BYTES_MAX or (
                (not applied % APPLY_CHECK_EVERY or not each.count) and self._monotonic() - started > APPLY_SECONDS_MAX
            ):
                target = each.index
        assert self.waiting_records >= 0, "each record stops waiting once"
        self._counters["entries_applied"] += entries
        return target

    def _apply_trim(self, entry: Entry) -> None:
        try:
            self._trim(entry)
        except ValueError:
            # The entry is in every member's log, so raising would stop them all. Ignoring it only keeps more of the
            # log.
            self._counters["trims_passed_over"] = self._counters.get("trims_passed_over", 0) + 1

    def truncate(self, from_index: int) -> None:
        """Make the state machine discard its uncommitted entries from `from_index` on, newest first."""
        assert from_index > self.commit_index, "a committed entry is never truncated"
        while self._trims and self._trims[-1].index >= from_index:
            self._trims.pop()
        while self._staged and self._staged[-1].index >= from_index:
            each = self._staged.pop()
            if not each.has_no_waiters:
                self.waiting_records -= each.count
            self._machine.discard(each.staged)

    def step_down(self) -> None:
        """Handle a loss of leadership. Apply the committed entries, and fail the requests that wait for uncommitted
        entries.

        Those requests fail with "outcome unknown", because the next leader may either keep or truncate their entries.
        """
        while self.apply(self._monotonic()):
            pass
        self.orphan_all()

    def orphan_all(self) -> None:
        """Fail every request that waits for an unapplied entry, with the result "outcome unknown"."""
        for each in self._staged:
            self._orphan(each)

    def orphan_before(self, since: float) -> None:
        """Fail the requests that have waited too long for their log entries to be applied, with "outcome unknown".

        This affects the entries that were appended at or before the monotonic time `since`.
        """
        for each in self._staged:
            if each.since > since:
                break
            self._orphan(each)

    def _orphan(self, each: InFlight) -> None:
        if not each.has_no_waiters:
            each.has_no_waiters = True
            self.waiting_records -= each.count
            self._counters["orphaned"] += 1
            self._machine.orphan(each.staged)
