"""Models one node's disk as a list of log entries, with a page cache and power losses.

An entry is first *appended* in memory, then *written* to the page cache, and finally *durable*. Killing the process
keeps the written entries. A power loss keeps the durable entries and a random part of the rest.

Corruption, failed writes and files are not modelled here. The simulator's "full" engine tests those with the real
storage code.
"""

from __future__ import annotations

from typing import Protocol

from attrs import define

from chaos.sim.core.plan import Plan
from chaos.sim.core.timeline import Timeline
from chaos.sim.randomness import stream
from dledger.core.log import MemoryLog
from dledger.core.types import HardState

DISK_STALL_NOTICED = 2.0
"""The seconds without a completed write after which Raft is told that the disk has stalled: two election timeouts."""
FULL_NOTICED = 0.3
"""The seconds after which Raft is told that the disk is full. A real node also notices late, since it polls."""


@define(eq=False)
class _Job:
    """An unfinished write or sync of all log entries up to `index`. Truncating the log lowers `index`."""

    index: int


class Owner(Protocol):
    """The process that uses a disk and receives its completion events."""

    @property
    def incarnation(self) -> int:
        """A number that changes with every restart. It is used to ignore disk operations that a dead process began."""

    def saved(self, state: HardState) -> None: ...
    def wrote(self, index: int) -> None: ...
    def synced(self, index: int) -> None: ...
    def disk_state(self, ok: bool) -> None: ...


class SimDisk:
    """One node's simulated disk. It keeps its contents across restarts, and reports completed writes and syncs."""

    def __init__(self, plan: Plan, timeline: Timeline, name: str, owner: Owner) -> None:
        self._plan = plan
        self._timeline = timeline
        self._owner = owner
        self._rng = stream(plan.seed, f"disk/{name}")
        self.log = MemoryLog()
        self.saved = HardState()
        self.written = 0
        self.durable = 0
        self.recovering = False
        """Whether this node may have lost entries that it acknowledged.

        The flag survives restarts. It is cleared when a leader confirms that the node's log is complete again.
        """
        self.excused: set[tuple[int, int]] = set()
        """The (index, header checksum) of each entry that an injected wipe or power loss erased from this disk.

        The safety checks do not blame the node for losing these entries.
        """
        self.stalled_until = 0.0
        self.full_until = 0.0
        self._writes: list[_Job] = []
        self._write_free_at = 0.0
        self._meta_free_at = 0.0
        self._sync: _Job | None = None
        self._is_sync_due = False

    # Operations of a running process

    def open(self) -> None:
        """Prepare the disk for a restarted process: sync the existing log, and forget all operations in flight."""
        self.written = self.durable = self.log.last_index
        self._writes = []
        self._write_free_at = self._meta_free_at = 0.0
        self._sync = None
        self._is_sync_due = False
        now = self._timeline.now
        if now < self.full_until:
            self._report_state_at(now, False)
            self._report_state_at(self.full_until, True)

    def _done_at(self, latency: float) -> float:
        delay = latency * (0.3 + 1.4 * self._rng.random())
        if self._rng.random() < 0.01:
            delay += 0.2 * self._rng.random()
        return max(self._timeline.now + delay, self.stalled_until)

    def save(self, state: HardState) -> None:
        """Save the term and vote durably. This succeeds on a full disk too, as a real in-place write does."""
        self._meta_free_at = max(self._meta_free_at, self._done_at(self._plan.sync_latency))
        self._timeline.at(self._meta_free_at, self._saved, self._owner.incarnation, state)

    def _saved(self, incarnation: int, state: HardState) -> None:
        if incarnation == self._owner.incarnation:
            self.saved = state
            self._owner.saved(state)

    def write(self) -> int:
        """Copy newly appended log entries from the process's memory to the page cache.

        Return the index of the last entry written, or 0 if the write will complete asynchronously.
        """
        index = self.log.last_index
        if not self._plan.threaded_writes and self._timeline.now >= max(self.stalled_until, self.full_until):
            self._wrote(index)
            return index
        job = _Job(index)
        self._writes.append(job)
        self._write_free_at = max(self._write_free_at, self._done_at(0.0005), self.full_until)
        self._timeline.at(self._write_free_at, self._write_done, self._owner.incarnation, job)
        return 0

    def _write_done(self, incarnation: int, job: _Job) -> None:
        if incarnation != self._owner.incarnation or job not in self._writes:
            return
        if self._timeline.now < self.full_until:  # the disk has become full meanwhile
            self._timeline.at(self.full_until, self._write_done, incarnation, job)
            return
        self._writes.remove(job)
        if job.index > self.written:
            self._wrote(job.index)
            self._owner.wrote(job.index)

    def _wrote(self, index: int) -> None:
        self.written = max(self.written, index)
        if not self._is_sync_due:
            self._is_sync_due = True
            wait = 0.0 if self._plan.sync else self._rng.random() * self._plan.lazy_sync_interval
            self._timeline.at(self._timeline.now + wait, self._begin_sync, self._owner.incarnation)

    def _begin_sync(self, incarnation: int) -> None:
        if incarnation != self._owner.incarnation or self._sync is not None:
            return
        self._is_sync_due = False
        self._sync = _Job(self.written)
        self._timeline.at(self._done_at(self._plan.sync_latency), self._sync_done, incarnation, self._sync)

    def _sync_done(self, incarnation: int, job: _Job) -> None:
        if incarnation != self._owner.incarnation or job is not self._sync:
            return
        self._sync = None
        if job.index > self.durable:
            self.durable = job.index
            self._owner.synced(job.index)
        if self._is_sync_due:
            self._begin_sync(incarnation)

    def cut(self, from_index: int) -> None:
        """Synchronously remove the log entries at `from_index` and above, also from any unfinished write or sync."""
        self.log.truncate(from_index)
        kept = from_index - 1
        self.written = min(self.written, kept)
        self.durable = min(self.durable, kept)
        for job in self._writes:
            job.index = min(job.index, kept)
        if self._sync is not None:
            self._sync.index = min(self._sync.index, kept)

    def torn_cut(self, from_index: int) -> None:
        """Simulate a log truncation that a crash interrupts.

        The log is truncated at a random index at or above `from_index`, or not at all.
        """
        left = self._rng.randint(from_index - 1, self.log.last_index)
        if left < self.log.last_index:
            self.cut(left + 1)

    def recovered(self) -> None:
        """Clear the persistent flag that says that this node may have lost acknowledged entries.

        Called once a leader has confirmed that the node's log is complete again.
        """
        self.recovering = False

    # The end of a process

    def process_ended(self) -> None:
        """Handle the death of the process: drop the log entries that were only in its memory, and cancel its disk
        I/O."""
        self._writes = []
        self._sync = None
        if self.written < self.log.last_index:
            self.log.truncate(self.written + 1)

    def lose_power(self) -> None:
        """Simulate a power loss by truncating the log at a random point among its unsynced entries."""
        self._timeline.reached("power-loss-of-unsynced" if self.durable < self.written else "power-loss-clean")
        how = self._rng.randrange(3)
        for index in range(self.durable + 1, self.written + 1):
            if how == 0 or (how == 1 and self._rng.random() < 0.5) or (how == 2 and index == self.written):
                self._timeline.reached("torn-tail-cut")
                self._forget(index)
                break
        if not self._plan.sync:
            # The boot id has changed: what was acknowledged from the page cache may be gone.
            self.recovering = True

    def _forget(self, from_index: int) -> None:
        for entry in self.log:
            if entry.index >= from_index:
                self.excused.add((entry.index, entry.head_crc))
        self.cut(from_index)

    def wipe(self) -> None:
        """Erase the log, term and vote, so that the node restarts blank."""
        if self.log.last_index:
            self._forget(1)
        self.saved = HardState()
        self.recovering = True

    # Faults

    def stall(self, until: float) -> None:
        """Stall all disk operations until time `until`. The node is notified if the stall is long."""
        self.stalled_until = max(self.stalled_until, until)
        now = self._timeline.now
        if until - now > DISK_STALL_NOTICED:
            self._report_state_at(now + DISK_STALL_NOTICED, False)
            self._report_state_at(until, True)

    def fill(self, until: float) -> None:
        """Make the disk full until time `until`. The node is notified when the disk fills and when it has space
        again."""
        self.full_until = max(self.full_until, until)
        self._report_state_at(self._timeline.now + FULL_NOTICED, False)
        self._report_state_at(until, True)

    def _report_state_at(self, when: float, ok: bool) -> None:
        self._timeline.at(when, self._report_state, self._owner.incarnation, ok)

    def _report_state(self, incarnation: int, ok: bool) -> None:
        if incarnation == self._owner.incarnation:
            now = self._timeline.now
            if ok and now < max(self.full_until, self.stalled_until):
                self._report_state_at(max(self.full_until, self.stalled_until), True)
                return
            if not ok and now >= max(self.full_until, self.stalled_until):
                return
            self._owner.disk_state(ok)

    def heal(self) -> None:
        """End a stall or a full disk now, and complete the operations in flight."""
        now = self._timeline.now
        self.stalled_until = min(self.stalled_until, now)
        if self.full_until > now:
            self.full_until = now
            self._report_state_at(now, True)
        self._write_free_at = min(self._write_free_at, now)
        incarnation = self._owner.incarnation
        for job in self._writes:
            self._timeline.at(now, self._write_done, incarnation, job)
        if self._sync is not None:
            self._timeline.at(now, self._sync_done, incarnation, self._sync)

    # Queries for the invariant checks

    def holds(self, index: int, head_crc: int, *, durable: bool) -> bool:
        """Return whether the entry with this index and header checksum is in the page cache.

        With `durable`, return whether it is on stable storage.
        """
        return index <= (self.durable if durable else self.written) and self.log.head_crc_at(index) == head_crc
