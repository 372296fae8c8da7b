"""The leader's part of the driver: proposals, membership changes, leadership transfers and commit index updates (Raft
5.3, dissertation 3.10).

A leader's first entry is a no-op. After that, client proposals are collected in a batch. Each driver iteration first
appends that batch to the log. It then appends any control entries, which are CONFIG (a membership change) and TRIM (a
deletion of old segments). Finally it starts any requested leadership transfer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from dledger.config import SPARE_PAUSE_SECONDS, GroupConfig
from dledger.core import effects as fx
from dledger.core.errors import LocalError
from dledger.core.events import IterationEnd, Propose, Transfer
from dledger.core.membership import Change
from dledger.core.progress import Progress
from dledger.core.quorum import majority
from dledger.core.raft import Raft
from dledger.core.transitions import PeerState
from dledger.core.types import HEADER_BYTES, Entry, EntryType, frame_entry, next_position
from dledger.disk_health import DiskMonitor
from dledger.driver.applier import Applier
from dledger.driver.batch import OpenBatch, Proposal
from dledger.driver.pacing import Pacer
from dledger.driver.reads import Done
from dledger.driver.roster import Roster
from dledger.driver.throttle import Throttle
from dledger.errors import CoreStopped, DiskFull, DiskNearlyFull, NotLeader, Overloaded
from dledger.machine import StateMachine
from dledger.metrics import GroupMetrics, RoundTrips
from dledger.store.log_store import LogStore
from dledger.transport.link import FROM_FILE_BYTES
from dledger.transport.peers import Peers
from dledger.wake_up import WakeUp
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

COMMIT_UPDATE_SECONDS = SPARE_PAUSE_SECONDS
"""How long the leader waits for a new entry to carry the commit index, before it sends that in a message of its own.

Such a message and its reply cost as much as an entry, so a shorter wait would double the cost of a moderate load.
"""
TRANSFER_DELAY_SECONDS_MAX = 0.75
"""Together with a transfer that times out, this is less than the 2 s for which new sends wait."""
COLLECTED_BYTES_MAX = 128 * 1024
"""Proposals below this size may wait for the commit of the entry in flight (see `Leadership.is_collecting`)."""
QUICK_COMMIT_VALID_SECONDS = 0.1
THROTTLE_CHECK_EVERY = 8
"""The leader checks for a lagging follower once per this many commits, or at every commit while it is throttling
producers."""
RESERVE_FACTOR = 1.5
EARLY_SHARE = 8
"""The divisor by which the limits on uncommitted bytes and records shrink when commits are slow, so that backpressure
starts earlier. Commits count as slow once a proposal has waited for `busy_after_ms`."""
STOPS = "this node stops"
TRANSFER_IN_PROGRESS = "a transfer is already in progress"

WAITING_MAX = 64
"""The maximum number of membership changes and log trims that may wait to be appended to the log."""
OLD_PEER = "a connected member runs an older version; upgrade it first"


class Leadership:
    """Handles the requests that only a leader can serve: appending to the log and transferring leadership.

    On a follower, these requests are rejected with an error that names the leader.
    """

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        machine: StateMachine,
        log: Logger,
        *,
        core: Raft,
        store: LogStore,
        batch: OpenBatch,
        applier: Applier,
        peers: Peers,
        roster: Roster,
        disk: DiskMonitor,
        metrics: GroupMetrics,
        segment_bytes: int,
        perform: Callable[[Sequence[fx.Effect]], bool],
        write: Callable[..., None],
        schedule_iteration: Callable[[], None],
        schedule_append: Callable[[], None],
        end_iteration: Callable[[], None],
    ) -> None:
        """Set up the leader's logic, with these callbacks into the driver:

        - `perform` carries out the effects (writes, sends and so on) that the Raft core returned. It returns False if
          some effects must wait for a log truncation.
        - `write` writes newly appended entries to the page cache.
        - `schedule_append` is called when the open batch has something new to append.
        - `end_iteration` makes the Raft core send its pending messages.
        """
        self._clock = env.clock
        self._config = config
        self._machine = machine
        self._log = log
        self._core = core
        self._store = store
        self._batch = batch
        self._applier = applier
        self._peers = peers
        self._roster = roster
        self._disk = disk
        self._metrics = metrics
        self._perform = perform
        self._write = write
        self._schedule_iteration = schedule_iteration
        self._end_iteration = end_iteration
        self._control = ControlEntries(store, core, segment_bytes)
        self._transfers = Transfers()
        self._unfinished = 0
        self.delayed_until = 0.0
        """When a transfer that waits for unfinished requests begins at the latest, or 0."""
        self._round_trips = RoundTrips(metrics.replicate)
        self.pacer = Pacer(env, schedule_iteration)
        self._throttle = Throttle()
        self._is_throttling = False
        self._commits = 0
        self._commit_update_wake_up = WakeUp()
        self._is_commit_update_due = False
        self._has_ended = False
        self.noop_term = 0
        """The term for which this new leader must still propose its initial no-op entry, or 0 if none is due."""
        batch.bind(
            segment_bytes,
            min(config.entry_bytes_max, segment_bytes - HEADER_BYTES),
            self.check_capacity,
            schedule_append,
            self.check_disk_usage,
            peers.older_members,
        )
        batch.commit_index, batch.check_space = applier.commit_index, self._check_space
        batch.check_reserve = self._check_reserve if config.has_reserve else None

    # Requests of `RaftGroup`. Each `done` is called once: with None on success, else with the reason.

    def transfer(self, target: str | None, done: Done | None = None) -> None:
        """Transfer leadership to `target`, or to the most up-to-date member if None. Completes within an election
        timeout."""
        if self._has_ended and done is not None:
            done(STOPS)
            return
        self._transfers.ask(target, done)
        self._schedule_iteration()

    def before_transfer[T](self, callback: Callable[[T], None]) -> Callable[[T], None]:
        def call(result: T) -> None:
            try:
                callback(result)
            finally:
                self._unfinished -= 1
                if self.delayed_until:
                    self._schedule_iteration()

        self._unfinished += 1
        return call

    def change_members(self, change: Change, done: Done) -> None:
        """Propose a membership change, and call `done` when it is committed. Only one change can be in progress."""
        self.log_control_entry(EntryType.CONFIG, lambda: self._roster.config_body(change), done)

    def log_control_entry(self, entry_type: EntryType, make_body: Callable[[], bytes], done: Done) -> None:
        """Append a CONFIG entry (membership change) or a TRIM entry (deletion of old segments), and call `done` when it
        is committed.

        `make_body` builds the entry's body just before the append. It can raise LocalError to reject the request.
        """
        if self._has_ended:
            done(STOPS)
            return
        self._control.ask(entry_type, make_body, done)
        self._schedule_iteration()

    # Called in an iteration.

    def propose_noop(self, now: float) -> bool:
        """Propose the no-op entry with which a new leader starts its term.

        Returns False if the caller must wait for a pending log truncation before it continues, and True otherwise.
        """
        term, self.noop_term = self.noop_term, 0
        core = self._core
        if term == core.term and core.is_leader:
            if not self._perform(core.step(Propose(now, [self._control.frame(EntryType.NOOP, b"")]))):
                return False
            self._open_batch()
        return True

    def is_collecting(self) -> bool:
        """Return whether the open batch should keep collecting proposals until the entry in flight has committed.

        A round of replication costs three nodes about the same for one message as for a hundred. The wait adds up to a
        round trip, so it applies only while commits are quick. Otherwise, and for large batches, entries are pipelined.
        While the CPU is short, the `Pacer` may hold a batch of records a little longer.
        """
        pacer = self.pacer
        if pacer.wanted and self._batch.is_below(pacer.wanted, COLLECTED_BYTES_MAX) and pacer.holds():
            return True
        return self.waits_for_commit()

    def waits_for_commit(self) -> bool:
        """Return whether new proposals wait for the entry in flight, whose commit starts an iteration soon."""
        store, applier = self._store, self._applier
        return (
            store.last_index > applier.commit_index
            and self._batch.end_position - store.position_end < COLLECTED_BYTES_MAX
            and self._clock.monotonic() - applier.quick_commit_at < QUICK_COMMIT_VALID_SECONDS
        )

    def propose(self, now: float, *, is_sampled: bool) -> None:
        """Append the pending proposals to the log, and start a leadership transfer if one was requested.

        Client data goes first, then membership changes and log trims. A follower rejects these changes, trims and
        transfers instead. If `is_sampled`, write times are recorded in the metrics.
        """
        batch = self._batch
        if batch.leading:
            if not batch.is_empty and (self._control.asked or self._transfers.wanted or not self.is_collecting()):
                before = self._applier.waiting_records
                is_concurrent = before > 0 or batch.has_several_parts
                proposals = batch.take_sealed()
                self._propose_batch(proposals, now)
                after = self._applier.waiting_records
                self.pacer.proposed(now, after - before, after if is_concurrent else 0)
                for proposal in proposals:
                    if len(proposal.entry.frame) >= FROM_FILE_BYTES:
                        self._write(is_sampled=is_sampled)  # first, so that large entries can be sent from the file
                        break
                self._perform(self._core.step(IterationEnd(now)))  # the peers write small entries in parallel with us
            if self._control.asked:
                self._propose_control_entries(now)
            if self._transfers.wanted:
                self._begin_transfer(now)
        elif self._control.asked or self._transfers.wanted:
            self._refuse_asked()

    def awaits_followers(self) -> bool:
        """Return whether only a follower's reply can commit an entry. An iteration then follows that reply."""
        core = self._core
        if not (core.is_leader and core.config.sync and core.membership.voting_peers):
            return False
        return max([each.durable for each in core.progress.values()]) <= core.log.commit_index < core.last_index

    def must_wait(self, now: float) -> bool:
        """Return whether the leader should throttle producers so that a lagging follower can catch up.

        The driver throttles by applying committed entries later, which delays the responses to the producers.
        """
        self._commits += 1
        if self._is_throttling or not self._commits % THROTTLE_CHECK_EVERY:
            self._is_throttling = self._throttle.must_wait(now, self._core.progress.values(), self._core.log)
        return self._is_throttling

    def applied(self, applied_index: int) -> None:
        self._control.applied(applied_index)

    def send_rest(self, now: float, *, is_read_asked: bool, is_sampled: bool) -> None:
        """Send the followers any pending entries and heartbeats. Called after the leader has responded to producers.

        If only the commit index has changed, sending is delayed briefly, because under load the next entry carries the
        commit index anyway.

        `is_read_asked` means that a linearizable read needs heartbeats now. `is_sampled` turns on the measurement of
        round-trip times.
        """
        core = self._core
        is_commit_update_only = not is_read_asked
        if is_sampled or self._round_trips.in_flight:
            self._round_trips.update(core.progress, now)
        log = core.log
        for progress in core.progress.values():
            # Entries held back from a spared follower (one that the quorum does not need) can wait.
            if progress.state is not PeerState.REPLICATE or (
                progress.next_index <= log.last_index and (progress.spared_since is None or core.is_transferring)
            ):
                is_commit_update_only = False
            elif not self._is_commit_update_due and self._needs_commit_update(progress):
                self._is_commit_update_due = True
                self._commit_update_wake_up.notify()
        if not is_commit_update_only:
            self._perform(core.step(IterationEnd(now)))

    def transfer_ended(self, reason: str | None) -> None:
        """Complete the running leadership transfer. `reason` is None on success. After a failure, this node accepts
        proposals again."""
        if reason is not None:
            self._open_batch()
        self._transfers.ended(reason)

    def role_changed(self, reason: str, leader_id: str | None) -> None:
        """Handle a change of this node's Raft role. Proposals not yet appended to the log are discarded, and new ones
        are rejected until the node leads again."""
        self._transfers.ended(f"the role changed: {reason}")
        self._discard_batch(leader_id)

    def step_down(self, reason: str) -> None:
        """Handle a loss of leadership: apply the committed entries, and report the outcome of uncommitted ones as
        unknown."""
        self._metrics.step_down(reason)
        self._round_trips.forget()
        self._throttle = Throttle()
        self._is_throttling = False
        self._applier.step_down()
        self._control.applied(self._applier.applied_index)
        self._control.lost("leadership was lost; the outcome is unknown")

    def end(self) -> None:
        """Fail all waiting requests, because the driver has stopped."""
        self._has_ended = True
        self._discard_batch(None)
        self._control.lost("this node stops; the outcome is unknown")
        self._transfers.ended(STOPS)
        self._transfers.refuse(STOPS)
        self._control.refuse(STOPS)

    async def send_commit_updates(self) -> None:
        """Background task that updates the followers when no new entry has been sent for COMMIT_UPDATE_SECONDS.

        It sends the commit index, which followers otherwise receive with the next entry. It also sends entries that
        were held back from a slow follower because the other nodes were enough for a quorum.
        """
        while True:
            await self._commit_update_wake_up.wait()
            while (since := self._waiting_since()) is not None:
                await self._clock.sleep_until(since + COMMIT_UPDATE_SECONDS)
                if self._waiting_since() == since:
                    self._end_iteration()
                    break
            self._is_commit_update_due = False

    def _waiting_since(self) -> float | None:
        """Return the time from which a follower has waited longest for entries or the commit index, if any does."""
        # Heartbeats keep `last_sent_at` recent, but bring a spared follower no entries.
        times = [
            progress.last_sent_at if progress.spared_since is None else progress.spared_since
            for progress in self._core.progress.values()
            if self._needs_commit_update(progress)
        ]
        return min(times, default=None)

    def _needs_commit_update(self, progress: Progress) -> bool:
        return progress.state is PeerState.REPLICATE and (
            progress.spared_since is not None or progress.commit_sent < self._core.log.commit_index
        )

    def check_capacity(self) -> Overloaded | None:
        """Return an error if the leader must reject new proposals (backpressure), or else None.

        Proposals are rejected if the disk is full, or if too many bytes or client messages are uncommitted. The
        limits on uncommitted data are lower while commits are slow.
        """
        applier, config = self._applier, self._config
        nbytes, records = self._batch.end_position - applier.committed_position, applier.waiting_records
        if nbytes + self._batch.staged_bytes() > config.uncommitted_bytes_max:
            return Overloaded("too many bytes wait for their quorum")
        if records > config.waiting_records_max:
            return Overloaded("too many messages wait for their quorum")
        if (
            nbytes > config.uncommitted_bytes_max // EARLY_SHARE or records > config.waiting_records_max // EARLY_SHARE
        ) and self._clock.monotonic() - applier.oldest_since > config.busy_after_ms / 1000:
            return Overloaded("messages have waited for their quorum for too long")
        if self._disk.is_full:
            return DiskFull("the disk is full")
        return None

    def _check_reserve(self) -> Overloaded | None:
        """Like `check_capacity`, with the limits of `GroupConfig.has_reserve`."""
        applier, batch, config = self._applier, self._batch, self._config
        nbytes, entries = batch.log_end - applier.committed_position, batch.next_index - 1 - applier.commit_index
        if max(nbytes / config.uncommitted_bytes_max, entries / config.waiting_records_max) > RESERVE_FACTOR:
            return Overloaded("too much waits for its quorum, even for the reserve")
        return DiskFull("the disk is full") if self._disk.is_full else None

    def check_disk_usage(self) -> DiskFull | None:
        """Return an error if the disk is too full for new client messages. Consumers can still drain it."""
        return None if (rejection := self._disk.rejection) is None else DiskNearlyFull(rejection)

    def update_space(self) -> None:
        """Tell the peers how far this node has space for messages, and take their reports into account."""
        if not self._disk.usage.total:  # the disk could not be measured yet
            return
        own = self._disk.last_fitting_base(self._core.config.segment_bytes, self._store.kept_free())
        self._peers.announce_space(own, is_urgent=self._disk.is_under_pressure)
        voters = self._core.membership.voting_peers
        # A voter without a report may be as full as it was, so only a majority's reports can raise the limit.
        ends, needed = sorted(self._peers.space_ends(voters), reverse=True), majority(len(voters) + 1) - 1
        self._disk.space_end = min([own, *[*ends, self._disk.space_end][:needed]])

    def _check_space(self, position: int) -> None:
        """Raise DiskFull for messages that no majority can store: they would block the entries that free space."""
        if position >= self._disk.space_end:
            self.update_space()
            if position >= self._disk.space_end:
                raise DiskNearlyFull(f"too few members have disk space for another segment, and {self._disk.advice}")

    def _open_batch(self) -> None:
        """Start accepting client proposals, if all of these conditions hold:

        - This node is the leader, and is not transferring leadership.
        - It has appended the no-op entry that starts its term.
        - No earlier proposal is waiting to be appended.
        """
        core, store = self._core, self._store
        if core.accepts_proposals and core.noop_index and self._batch.is_empty:
            self._batch.lead(core.term, store.last_index + 1, store.position_end, store.last_head_crc)

    def _discard_batch(self, leader_id: str | None) -> None:
        for staged in self._batch.stop(leader_id):
            self._machine.discard(staged)

    def _propose_batch(self, proposals: Sequence[Proposal], now: float) -> None:
        effects = self._core.step(Propose(now, [proposal.entry for proposal in proposals]))
        if len(effects) == 1 and type(effects[0]) is fx.Append:
            self._store.accept(effects[0].entries)
            self._applier.proposed(proposals, now)
            return
        refused = [effect for effect in effects if type(effect) is fx.Refused]
        if not refused:
            raise CoreStopped(f"unexpected effects of a proposal: {effects!r}")
        self._log.warning("proposal refused", entries=len(proposals), reason=refused[0].reason)
        self._discard_batch(self._batch.leader_id)
        for proposal in reversed(proposals):
            self._machine.discard(proposal.staged)
        self._open_batch()

    def _propose_control_entries(self, now: float) -> None:
        """Append the queued membership changes (CONFIG) and log trims (TRIM). The caller has already appended all
        earlier client proposals."""

        def propose(entry: Entry) -> str | None:
            effects = self._core.step(Propose(now, [entry]))
            refused = [effect for effect in effects if type(effect) is fx.Refused]
            self._perform([effect for effect in effects if type(effect) is not fx.Refused])
            if refused:
                return refused[0].reason
            self._applier.note(entry)
            return None

        self._control.log(self._peers.oldest_version, propose)
        self._open_batch()
        self._perform(self._core.step(IterationEnd(now)))

    def _begin_transfer(self, now: float) -> None:
        if self._core.is_transferring:
            self._transfers.refuse(TRANSFER_IN_PROGRESS)
            return
        self.delayed_until = self.delayed_until or now + TRANSFER_DELAY_SECONDS_MAX
        if self._unfinished and now < self.delayed_until:
            return
        self.delayed_until = 0.0
        self._batch.leading = False
        self._batch.leader_id = None
        self._perform(self._core.step(Transfer(now, self._transfers.begin())))

    def _refuse_asked(self) -> None:
        """Reject the queued membership changes, log trims and leadership transfers, if this node is not the leader or
        is already transferring leadership."""
        self.delayed_until = 0.0
        if not self._core.is_leader:
            reason = str(NotLeader(self._batch.leader_id))
            self._control.refuse(reason)
            self._transfers.refuse(reason)
        elif self._core.is_transferring:
            self._control.refuse("a leadership transfer is in progress")
            self._transfers.refuse(TRANSFER_IN_PROGRESS)
        # Otherwise they wait for the no-op of this term, which follows shortly.


class ControlEntries:
    """Queues control entries and appends them to the log. A control entry is a membership change (CONFIG) or a deletion
    of old segments (TRIM).

    Each request's completion callback is called exactly once.
    """

    def __init__(self, store: LogStore, core: Raft, segment_bytes: int) -> None:
        self._store = store
        self._core = core
        self._segment_bytes = segment_bytes
        self.asked: deque[tuple[EntryType, Callable[[], bytes], Done]] = deque()
        """The control entries that wait to be appended, as (entry type, function that builds the body, completion
        callback). The leader reads this attribute directly, for speed."""
        self._awaited: deque[tuple[int, Done]] = deque()

    def frame(self, entry_type: EntryType, body: bytes) -> Entry:
        """Build a log entry of the current term, with the index and position that follow the log's last entry."""
        store = self._store
        return frame_entry(
            store.last_index + 1,
            self._core.term,
            next_position(store.position_end, HEADER_BYTES + len(body), self._segment_bytes),
            entry_type,
            0,
            (body,) if body else (),
            store.last_head_crc,
            self._core.commit_index,
        )

    def ask(self, entry_type: EntryType, make_body: Callable[[], bytes], done: Done) -> None:
        """Queue a membership change or a log trim, to be appended to the log soon. If the queue is full, `done` is
        called with an error at once.

        `make_body` builds the log entry's body just before the append. It can raise LocalError to reject the request.
        """
        if len(self.asked) >= WAITING_MAX:
            done("too many changes wait to be logged")
        else:
            self.asked.append((entry_type, make_body, done))

    def log(self, oldest_version: int, propose: Callable[[Entry], str | None]) -> None:
        """Append each queued membership change or log trim by calling `propose`.

        `propose` returns None on success, or the reason for a rejection. `oldest_version` is the lowest protocol
        version among the connected members. If it is below 2, every request is rejected, because older members do not
        support these entry types.
        """
        while self.asked:
            entry_type, make_body, done = self.asked.popleft()
            if oldest_version < 2:
                done(OLD_PEER)
                continue
            try:
                entry = self.frame(entry_type, make_body())
            except LocalError as error:
                done(str(error))
                continue
            reason = propose(entry)
            if reason is None:
                self._awaited.append((entry.index, done))
            else:
                done(reason)

    def refuse(self, reason: str) -> None:
        asked, self.asked = self.asked, deque()
        for _, _, done in asked:
            done(reason)

    def applied(self, applied_index: int) -> None:
        """Report success for the membership changes and log trims at log indexes up to `applied_index`."""
        awaited = self._awaited
        while awaited and awaited[0][0] <= applied_index:
            awaited.popleft()[1](None)

    def lost(self, reason: str) -> None:
        """Fail the membership changes and log trims that are appended but not yet applied. Called when this node can no
        longer learn whether they commit."""
        awaited, self._awaited = self._awaited, deque()
        for _, done in awaited:
            done(reason)


class Transfers:
    """Tracks leadership transfer requests, one transfer at a time, and calls each completion callback exactly once."""

    def __init__(self) -> None:
        self.wanted: tuple[str | None] | None = None
        """`(target,)` if a transfer is requested but has not started, else None. The tuple is needed because the target
        itself may be None."""
        self._asked: list[Done] = []
        self._in_progress: list[Done] = []

    def ask(self, target: str | None, done: Done | None) -> None:
        """Request a leadership transfer to `target`, or to the most up-to-date member if None. If several requests
        arrive before the transfer starts, the last target wins, but not over one whose outcome a caller awaits."""
        if done is not None or not self._asked:
            self.wanted = (target,)
        if done is not None:
            self._asked.append(done)

    def begin(self) -> str | None:
        """Mark the requested transfer as started, and return its target."""
        assert self.wanted is not None
        (target,), self.wanted = self.wanted, None
        self._asked, self._in_progress = [], self._asked
        return target

    def refuse(self, reason: str) -> None:
        """Reject the requested leadership transfer before it starts, and pass `reason` to the waiting callbacks."""
        self.wanted = None
        asked, self._asked = self._asked, []
        for done in asked:
            done(reason)

    def ended(self, reason: str | None) -> None:
        """Notify the callers that wait for the current leadership transfer. `reason` is None if it succeeded."""
        in_flight, self._in_progress = self._in_progress, []
        for done in in_flight:
            done(reason)
