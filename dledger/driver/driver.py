"""The driver connects the Raft core with the disk, the peers and the state machine.

It works in iterations. Each iteration passes all pending events to the core, and performs the actions (effects) that
the core returns, such as sending messages and writing entries. It then applies the committed entries.

An iteration (`run_iteration`) is synchronous. Only a log truncation has to wait for the disk; the driver's background
task then finishes the iteration. A task switch adds latency, but lets more work share an iteration, so callers choose:

- A peer's message or the end of a sync is urgent. `iterate_now` runs an iteration in the calling task.
- Anything else calls `schedule_iteration`, and the background task runs one iteration for all such calls.
- A front brackets a batch of clients' requests with `defer_iteration` and `iterate_now_if_idle`. Their proposals then
  share one entry, which is sent at once unless an earlier entry is waiting to commit.

    inbox -> core -> effects                             (peer messages, disk progress, ticks)
    open batch -> one entry -> core -> sent to the peers -> page cache -> `Written` -> core
    commit index -> machine.apply -> machine.iteration_done

Parts of an iteration are in `leader.py` and `batch.py` (proposals), `applier.py` (the state machine) and `reads.py`
(linearizable reads). Between iterations, a follower acknowledges ordinary entries on a fast path (`steady.py`).

Disk I/O that can block runs in background tasks, which report back as events: `flusher.py` syncs the log and prepares
segments, `hard_state.py` saves term and vote, and `log_feed.py` reads old entries for a peer. `dledger.disk_health`
makes a leader with a stalled disk step down, and `dledger.retention` deletes old segments.

If damage is found in the log, the driver transfers leadership and stops with `Reopen`. The group then repairs the log
from its peers and starts a new driver.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence

import trio

from dledger.compaction import PeerNeeds
from dledger.config import GroupConfig
from dledger.core import effects as fx
from dledger.core.errors import LocalError, RemoteError
from dledger.core.events import (
    AcceptLoss,
    DiskState,
    Durable,
    Event,
    HardStateSaved,
    IterationEnd,
    PeerLost,
    PeerUp,
    ReadIndex,
    Receive,
    Tick,
    Written,
)
from dledger.core.log import LogView
from dledger.core.messages import Append, Message, PreVoteReply
from dledger.core.raft import Raft
from dledger.core.types import Entry, EntryType, Role
from dledger.disk_health import DiskMonitor
from dledger.driver.applier import Applier
from dledger.driver.batch import OpenBatch
from dledger.driver.flusher import LogFlusher
from dledger.driver.hard_state import HardStateKeeper
from dledger.driver.health_monitor import HealthMonitor
from dledger.driver.leader import STOPS, Leadership
from dledger.driver.log_feed import LogFeed
from dledger.driver.reads import Done, Reads
from dledger.driver.role_log import RoleLog
from dledger.driver.roster import Roster
from dledger.driver.steady import SteadyFollower
from dledger.errors import CoreStopped, LedgerError, LogDamaged, NotLeader, Reopen
from dledger.limits import Plan, Shortage
from dledger.machine import StateMachine
from dledger.metrics import GroupMetrics, LagHistory, Saturation
from dledger.recovery.catch_up_lease import CatchUpLease
from dledger.recovery.fetch import FetchClient
from dledger.recovery.install import SegmentCatchUp
from dledger.recovery.replay import Replay
from dledger.retention import REFUSAL_SECONDS, Retention, encode_trim
from dledger.store.log_store import LogStore
from dledger.store.meta import MetaFile
from dledger.transport.peers import Peers
from dledger.wake_up import WakeUp
from quorate.runtime.boundaries import mark_fail_stop
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

SAMPLE_EVERY = 8
"""The driver measures write, apply and round-trip times for the metrics only once in this many iterations. Measuring
every iteration would add latency to sends."""
HOUSEKEEPING_SECONDS = 0.25
"""The longest interval between two checks of the disk and of waiting requests.

An iteration makes these checks once half of the interval has passed. So they need no timer while heartbeats flow.
"""
DAMAGE_TRANSFER_SECONDS = 0.5
"""How long a leader that has found damage in its log waits for a leadership transfer before it stops."""
INBOX_MAX = 1024
"""The maximum number of peer messages that are queued while the driver waits for a log truncation. Further messages are
dropped."""
APP_MESSAGES_MAX = 65_536
"""More than one read of a peer connection can hold."""
APP_BYTES_MAX = 64 * 1024 * 1024


class Driver:
    """Runs the Raft core of one member, on a log that has been recovered and replayed.

    The constructor takes these callbacks:

    - `catch_up` fetches whole segments when this node is so far behind that the leader will not send it entries.
    - `fetch` gets the bytes with which a retained file is repaired.
    - `leased_position` returns the first log position that a peer is still fetching. Retention deletes nothing at
      or after that position, unless the disk is nearly full.
    - `note_last(store, index)` remembers how far the log has been written, so that lost writes can be detected
      after a restart.
    """

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        machine: StateMachine,
        log: Logger,
        *,
        store: LogStore,
        meta: MetaFile,
        batch: OpenBatch,
        make_core: Callable[[float, LogView], Raft],
        make_peers: Callable[[Driver], Peers],
        replay: Replay,
        segment_bytes: int,
        catch_up: SegmentCatchUp,
        fetch: FetchClient,
        leased_position: Callable[[], int | None],
        note_last: Callable[[LogStore, int], None],
    ) -> None:
        self._env = env
        self._config = config
        self._machine = machine
        self._log = log
        self._monotonic = env.clock.monotonic
        self._iteration_wake_up = WakeUp()
        self._is_iteration_due = True
        self._is_deferring = False
        self.store = store
        self.feed = LogFeed(store, segment_bytes, self.schedule_iteration)
        self.core = make_core(self._monotonic(), self.feed)
        self.peers = make_peers(self)
        self._catch_up = catch_up
        self._note_last = note_last
        self.roster = Roster(config, self.core.members, self.core.config_index)
        if self.roster.members_index:
            self.peers.set_members(self.roster.addresses_of(self.roster.members))
        self.metrics = GroupMetrics()
        self.counters = self.metrics.counters
        self.proposed_trims: list[int] = []
        self.disk = DiskMonitor(env, config, log, lambda: store.last_base)
        self._catch_up_lease = CatchUpLease(self.core, store, log)
        self.retention = self._new_retention(segment_bytes, leased_position, catch_up, fetch)
        self.retention.restored(replay.trimmed_position, replay.checkpoints, announced=replay.announced_position)
        self.applier = self._new_applier(replay)
        self._flusher = self._new_flusher()
        self._steady = SteadyFollower(self.core, store, self._flusher, self.peers, self._monotonic, note_last)
        self._hard_state = self._new_hard_state_keeper(meta)
        self.batch = batch
        self.leadership = self._new_leadership(segment_bytes)
        self._health = self._new_health_monitor()
        self._reads = Reads(env.clock.monotonic)
        self._role_log = RoleLog(log, self._monotonic)
        self.role, self.term = self.core.role, self.core.term
        self.leader_id: str | None = None
        self.is_ready = False
        """Whether this node is the leader and has applied the no-op entry that starts its term. Its state machine then
        includes everything that earlier leaders committed."""
        self._inbox: deque[Event] = deque()
        self._app_inbox: deque[tuple[str, bytes]] = deque()
        self._app_bytes = 0
        self._unstaged: list[Entry] = []
        """Entries received from the leader that the state machine has not seen yet. They are passed to the state
        machine only after replying to the leader, so that the reply is not delayed."""
        self._marked_index = store.written_index
        self._durable_index = store.durable_index
        self._truncation: tuple[int, Sequence[fx.Effect]] | None = None
        """The log truncation that is waiting to run, as (index of the first entry to remove, Raft effects to perform
        afterwards), or None."""
        self._in_iteration = False
        self._is_stopping = False
        self._leaving: str | None = None
        self._is_broken = False
        self._has_ended = False
        self._housekeeping_from = self._samples_from = self._monotonic()
        """The times from which the next housekeeping, and the next samples for the metrics, are due."""
        self._ticker_deadline = 0.0
        self._ticker_wake_up = WakeUp()
        self.iterations = 0
        self.saturation = Saturation(self._monotonic())
        self.lag = LagHistory()

    def _new_retention(
        self,
        segment_bytes: int,
        fetched_position: Callable[[], int | None],
        catch_up: SegmentCatchUp,
        fetch: FetchClient,
    ) -> Retention:
        self.peers.ages.voters = lambda: self.roster.members.voters
        return Retention(
            self._env,
            self._config,
            self._machine,
            self._log,
            self.store,
            self.disk,
            ages=self.peers.ages,
            segment_bytes=segment_bytes,
            propose=self._propose_trim,
            request_space=self._request_space,
            applied=lambda: self.applier.applied_index,
            leased=lambda: self._leased_position(fetched_position()),
            removed=self._segments_removed,
            peers=PeerNeeds(self._position_for_peers, fetch.block_with, lambda: catch_up.installer is not None),
            catch_up=catch_up,
        )

    def _new_applier(self, replay: Replay) -> Applier:
        return Applier(
            self._machine,
            self.store,
            self.metrics,
            self._monotonic,
            self.retention.apply,
            applied_index=replay.applied_index,
            staged=replay.staged,
            is_sync=self.core.config.sync,
            trims=replay.trims,
        )

    def _new_flusher(self) -> LogFlusher:
        return LogFlusher(
            self._env,
            self._config,
            self._log,
            self.store,
            self.disk,
            self.metrics,
            iterate_now=self.iterate_now,
            schedule_iteration=self.schedule_iteration,
            synced=self._synced,
            is_leader=lambda: self.role is Role.LEADER,
            is_truncation_due=lambda: self._truncation is not None,
            segment_closed=self.retention.segment_closed,
        )

    def _new_hard_state_keeper(self, meta: MetaFile) -> HardStateKeeper:
        return HardStateKeeper(
            self._env,
            self._config,
            meta,
            self.store,
            self.disk,
            saved=self._hard_state_saved,
            is_truncation_due=lambda: self._truncation is not None,
        )

    def _new_leadership(self, segment_bytes: int) -> Leadership:
        return Leadership(
            self._env,
            self._config,
            self._machine,
            self._log,
            core=self.core,
            store=self.store,
            batch=self.batch,
            applier=self.applier,
            peers=self.peers,
            roster=self.roster,
            disk=self.disk,
            metrics=self.metrics,
            segment_bytes=segment_bytes,
            perform=self._perform,
            write=self._flusher.write,
            schedule_iteration=self.schedule_iteration,
            schedule_append=self._schedule_append,
            end_iteration=self._end_iteration,
        )

    def _new_health_monitor(self) -> HealthMonitor:
        return HealthMonitor(
            self._env,
            self._config,
            self._log,
            core=self.core,
            store=self.store,
            peers=self.peers,
            metrics=self.metrics,
            post=self._post,
            transfer=self.leadership.transfer,
        )

    # Incoming events. Call `iterate_now` or `schedule_iteration` afterwards.

    def on_message(self, peer: str, message: Message) -> bool:
        """Queue a Raft message, or acknowledge it on the fast path. Returns True if it needs no iteration."""
        steady, store = self._steady, self.store
        if type(message) is Append:
            try:
                if peer == steady.leader and not self._inbox and steady.accept(message):
                    if steady.acknowledge(peer, message):
                        return not steady.is_full
                    self._inbox.append(Receive(self._monotonic(), peer, message))
                    return False
            except Exception as error:
                mark_fail_stop(error)  # the store may have entries that the core would never get
                raise
            if message.entries and store.unwritten and store.unwritten_bytes > self._config.uncommitted_bytes_max:
                # Backpressure for a full or stalled disk: drop the entries instead of buffering them. The next
                # heartbeat finds the gap, and the leader probes until there is space.
                self.counters["entries_dropped"] += len(message.entries)
                return False
        if self._truncation is not None and len(self._inbox) >= INBOX_MAX:
            self.counters["messages_dropped"] += 1
        else:
            self._inbox.append(Receive(self._monotonic(), peer, message))
        return False

    def on_app_message(self, peer: str, payload: bytes) -> None:
        """Queue a peer's application-level (non-Raft) message for delivery to the state machine.

        The message is dropped if the queue is full, which happens only if the disk stalls during a log truncation.
        """
        if len(self._app_inbox) >= APP_MESSAGES_MAX or self._app_bytes + len(payload) > APP_BYTES_MAX:
            self.counters["app_dropped"] += 1
            return
        self._app_bytes += len(payload)
        self._app_inbox.append((peer, payload))

    def on_trim_wanted(self, peer: str, wanted: Shortage | int) -> None:
        """Pass the report of a peer whose disk is nearly full to `Retention`, unless that peer was removed."""
        if peer in self.roster.members:
            self._catch_up_lease.short_until[peer] = self._monotonic() + REFUSAL_SECONDS
            self.retention.wanted_by(peer, wanted)

    def on_peer_up(self, peer: str) -> None:
        self._inbox.append(PeerUp(self._monotonic(), peer))
        self._catch_up.peer_up(peer)

    def on_peer_lost(self, peer: str, hard: bool) -> None:
        self._inbox.append(PeerLost(self._monotonic(), peer, hard))

    # Requests of `RaftGroup`. Those that concern only a leader are in `Leadership`.

    def read_index(self, done: Done) -> None:
        """Start a linearizable read (ReadIndex). `done` is called once this node has applied all writes that were
        acknowledged before this call.

        Concurrent reads share one round of heartbeats. If this node is not the leader, `done` is called with an error.
        """
        if self._has_ended:
            done(STOPS)
            return
        self._reads.ask(done)
        self.schedule_iteration()

    def accept_loss(self) -> None:
        """Record that the operator accepts that this node may have lost acknowledged entries. The node then votes and
        campaigns normally again."""
        self._inbox.append(AcceptLoss(self._monotonic()))
        self.schedule_iteration()

    def trim_to(self, position: int, *, is_forced: bool = False) -> int:
        """Propose to delete the log before `position`, and return the position at which the log will then start.

        The result may be lower than `position`, because only whole segments are deleted and the newest few are always
        kept. Segments that the state machine still needs are also kept, unless `is_forced`. Raises NotLeader or
        LedgerError.
        """
        self._check_leads()
        if not self.is_ready:
            raise NotLeader(None)
        allowed = self.retention.limit(position if is_forced else min(position, self._machine.trim_floor()))
        if allowed <= self.retention.begin_position:
            raise LedgerError(f"no closed segment before {position} can be trimmed")
        self._propose_trim(Plan(allowed, is_forced, "asked for"))
        return allowed

    def delete_expired(self) -> None:
        self._check_leads()
        self.retention.ask()

    def trimmed_at(self, index: int) -> int:
        """Return the log position before which retention had trimmed the log, as of entry `index`. Thread-safe."""
        return self.retention.trimmed_at(index)

    def checkpoint_saved(self, index: int) -> None:
        """Record that a checkpoint up to entry `index` is durable. Thread-safe."""
        self.retention.checkpoint_saved(index)

    def damaged(self, error: LogDamaged) -> None:
        """Handle corruption that was found while reading the log. The driver transfers leadership if it leads, and then
        raises `Reopen` from `run`, so that the log is reopened and repaired."""
        self.counters["damage_found"] += 1
        self._log.error("damage found in the log", error=str(error))
        self.reopen(str(error))

    def reopen(self, reason: str) -> None:
        """Make `run` raise `Reopen`, so that the log is opened again."""
        if self._leaving is None:
            self._leaving = reason
        self.schedule_iteration()

    @property
    def is_reopening(self) -> bool:
        """Whether `reopen` has been called, for example because a read has found damage."""
        return self._leaving is not None

    def stop(self) -> None:
        self._is_stopping = True
        self.schedule_iteration()

    def _check_leads(self) -> None:
        if not self.batch.leading:
            raise NotLeader(self.leader_id)

    def _request_space(self, shortage: Shortage, position: int) -> None:
        if self.leader_id is not None:
            self.peers.send_trim_wanted(self.leader_id, shortage, position)

    def _propose_trim(self, plan: Plan) -> None:
        if not self.is_ready and not self.retention.lacks_messages:
            return  # the former leader's last entries are not applied yet, and may need these segments

        def make_body() -> bytes:
            # The requests that were accepted meanwhile precede this entry.
            if not plan.is_forced and self._machine.trim_floor() < plan.position:
                raise LocalError("these segments have become needed")
            return encode_trim(plan.position, is_forced=plan.is_forced)

        def done(reason: str | None) -> None:
            self.proposed_trims.remove(plan.position)
            if reason is not None:
                self._log.warning("trim not logged", position=plan.position, reason=reason)

        self._log.info("trimming the log", position=plan.position, forced=plan.is_forced, reason=plan.reason)
        self.proposed_trims.append(plan.position)
        self.leadership.log_control_entry(EntryType.TRIM, make_body, done)

    # Scheduling of iterations.

    def iterate_now(self) -> None:
        """Process pending events and proposals in the calling task, to avoid a task switch.

        Falls back to `schedule_iteration` if the driver is already processing events or is truncating the log.
        """
        if self._in_iteration or self._truncation is not None:
            self.schedule_iteration()
        else:
            self.run_iteration()

    def schedule_iteration(self) -> None:
        """Wake the driver's background task, so that it processes pending events and proposals soon."""
        self._is_iteration_due = True
        if not self._is_deferring:
            self._iteration_wake_up.notify()

    def _schedule_append(self) -> None:
        """Schedule an iteration that appends the open batch, unless the next commit will start one anyway."""
        if not self.leadership.is_collecting():
            self.schedule_iteration()

    def defer_iteration(self) -> None:
        """Stop new proposals from waking the driver's background task, to save a task switch.

        Afterwards, make the proposals and call `iterate_now_if_idle`, with no await in between.
        """
        if self._steady.kept:
            self.iterate_now()  # a request must see all that this follower knows to be committed
        self._is_deferring = True

    def iterate_now_if_idle(self) -> None:
        """Append and send the pending proposals at once, unless an earlier entry is waiting to commit.

        If one is waiting, the proposals follow its commit (see `Leadership.is_collecting`), or a background task sends
        them soon. So a lone proposal is not delayed, while under load many proposals share one log entry.
        """
        self._is_deferring = False
        if self.batch.is_empty or self.leadership.is_collecting():
            if self._is_iteration_due:
                self.schedule_iteration()
        elif self.store.last_index > self.applier.commit_index:
            self.schedule_iteration()
        else:
            self.iterate_now()

    def run_iteration(self) -> None:
        """Run one driver iteration: process pending events and proposals, write the log, and apply committed entries.

        This method never waits. If the log must be truncated, a background task truncates it and finishes the
        iteration.
        """
        if self._is_broken:
            return
        started = self._monotonic()
        self._in_iteration = True
        self._is_iteration_due = False
        self._steady.leader = None
        try:
            if self._steady.kept:
                self._marked_index = self._steady.catch_up(self._perform)
            if started >= self._housekeeping_from:
                self._do_housekeeping(started)
            self._process_events(started)
        except LogDamaged as error:
            self._break(error)
        except Exception as error:
            mark_fail_stop(error)  # an iteration may run inside the failure boundary of a client's connection
            raise
        finally:
            self._in_iteration = False
        if self.core.deadline < self._ticker_deadline:
            self._ticker_wake_up.notify()
        self.iterations += 1
        self.saturation.busy += self._monotonic() - started

    def _end_iteration(self) -> None:
        """If this node is the leader, send pending entries and the commit index to the followers now."""
        if self.role is Role.LEADER and self._truncation is None and not self._is_broken:
            try:
                self._perform(self.core.step(IterationEnd(self._monotonic())))
            except LogDamaged as error:
                self._break(error)

    def _break(self, error: LogDamaged) -> None:
        """Stop using the Raft core after log corruption has interrupted `Raft.step`.

        The core cannot continue safely: it may already count on disk writes or messages that the driver was never asked
        to carry out.
        """
        self._is_broken = True
        self.damaged(error)

    # One iteration.

    def _process_events(self, now: float) -> None:
        step = self.core.step
        inbox = self._inbox
        is_sampled = not self.iterations % SAMPLE_EVERY
        while inbox:
            event = inbox.popleft()
            try:
                effects = step(event)
            except RemoteError as error:
                assert type(event) is Receive
                self.peers.disconnect(event.peer, str(error))
                continue
            if effects and not self._perform(effects):
                return
        if now >= self.core.deadline and not self._perform(step(Tick(now))):
            return
        leadership = self.leadership
        if leadership.noop_term and not leadership.propose_noop(now):
            return
        reads = self._reads
        if reads.asked:
            self._perform(step(ReadIndex(now, reads.begin_round())))
        leadership.propose(now, is_sampled=is_sampled)
        self._flusher.write(is_sampled=is_sampled)
        if not self._report_marks(now):
            return
        is_leader = self.role is Role.LEADER
        if not is_leader:
            self._perform(step(IterationEnd(now)))  # the leader is waiting for this reply
            self._stage()
        self._apply(now, is_sampled=is_sampled)
        if reads.is_settled:
            if not is_leader:
                reads.refuse_confirmed("not the leader")
            if reads.complete(self.applier.applied_index):
                self.schedule_iteration()
        if self._app_inbox:
            self._app_bytes = 0
            while self._app_inbox:
                self._machine.app_message(*self._app_inbox.popleft())
        self._machine.iteration_done()
        if is_leader and self.role is Role.LEADER:
            leadership.send_rest(now, is_read_asked=bool(reads.rounds), is_sampled=is_sampled)
        if inbox:
            self.schedule_iteration()
        elif not self.batch.is_empty:
            self._schedule_append()
        elif not is_leader:
            self._steady.begin(now)

    def _report_marks(self, now: float) -> bool:
        """Tell the Raft core how far the log has been written and synced.

        Returns False if the core responds by requesting a log truncation. The caller must then wait for the truncation
        to finish.
        """
        store = self.store
        if store.written_index > self._marked_index:
            self._marked_index = store.written_index
            self._note_last(store, store.written_index)  # before anything is acknowledged
            if not self._report_mark(Written, now, store.written_index):
                return False
        if store.durable_index > self._durable_index:
            self._durable_index = store.durable_index
            self._hard_state.durable_index_changed()
            self._note_last(store, store.written_index)
            return self._report_mark(Durable, now, store.durable_index)
        return True

    def _report_mark(self, kind: type[Written] | type[Durable], now: float, index: int) -> bool:
        term = self.store.term_at(index)
        assert term is not None
        effects = self.core.step(kind(now, index, term))
        return not effects or self._perform(effects)

    def _apply(self, now: float, *, is_sampled: bool) -> None:
        applier = self.applier
        if applier.applied_index >= applier.commit_index:
            return
        if self.role is Role.LEADER and self.leadership.must_wait(now):
            return  # the next reply of any follower triggers another iteration
        if applier.apply(now, is_sampled=is_sampled):
            self.schedule_iteration()
        self.leadership.applied(applier.applied_index)
        if not self.is_ready and self.role is Role.LEADER and 0 < self.core.noop_index <= applier.applied_index:
            if self.retention.lacks_messages:  # it would move consumers over them, so it first hands over or trims
                return
            self.is_ready = True
            self._machine.role_changed(self.role, self.term, self.leader_id, True)

    # Effects.

    def _perform(self, effects: Sequence[fx.Effect]) -> bool:
        """Perform the effects (writes, sends and so on) that the Raft core returned, in order. Returns True if all were
        performed.

        A `Truncate` effect must wait for the disk. This method then returns False, and the driver's task performs the
        truncation and the remaining effects.
        """
        for number, effect in enumerate(effects):
            kind = type(effect)
            if kind is fx.Send:
                message = effect.message  # type: ignore[union-attr]
                self.peers.send(effect.peer, message)  # type: ignore[union-attr]
                if type(message) is PreVoteReply and not message.granted:
                    self.metrics.refuse_pre_vote(message)
            elif kind is fx.Append:
                self._append(effect.entries)  # type: ignore[union-attr]
            elif kind is fx.Commit:
                self.applier.commit_index = self.batch.commit_index = effect.index  # type: ignore[union-attr]
            elif kind is fx.Truncate:
                self._stage()
                self._truncation = (effect.from_index, effects[number + 1 :])  # type: ignore[union-attr]
                self.schedule_iteration()
                return False
            else:
                self._perform_rare(effect)
        return True

    def _perform_rare(self, effect: fx.Effect) -> None:
        self._stage()
        match effect:
            case fx.SaveHardState(term, vote):
                self._hard_state.save(term, vote)
            case fx.RoleChanged():
                self._change_role(effect)
            case fx.NoopNeeded(term):
                self.leadership.noop_term = term
            case fx.TransferWanted(target):
                self.leadership.transfer(target)
            case fx.TransferEnded(target, done, reason):
                self._log.info("leadership transfer ended", target=target, done=done, reason=reason)
                self.leadership.transfer_ended(None if done else reason)
                self._health.transfer_ended(is_done=done)
            case fx.ReadReady(token, index):
                self._reads.confirm(token, index)
            case fx.ReadRefused(token, reason):
                self._reads.refuse(token, reason)
            case fx.MembersChanged():
                self._change_members(effect)
            case fx.NeedSegments(_, first_index):
                self._catch_up.need(first_index)
            case fx.Recovered(term):
                self._log.info("a leader has confirmed the log: this node votes as others do again", term=term)
                self._hard_state.recovered()
            case fx.NoLongerNew(recovering=True):
                self._log.info("this node was formatted after the group began its log: it is recovering")
            case fx.NoLongerNew():
                self._hard_state.recovered()
            case fx.Fatal(reason):
                raise CoreStopped(reason)
            case fx.Refused(entries, reason):
                raise CoreStopped(f"proposal of {len(entries)} entries rejected unexpectedly: {reason}")
            case _:
                raise CoreStopped(f"unknown effect {effect!r}")

    def _append(self, entries: Sequence[Entry]) -> None:
        store, last = self.store, entries[-1]
        if entries[0].index > store.last_index:
            store.accept(entries)
        elif store.head_crc_at(last.index) != last.head_crc:  # the follower's fast path must have added all of them
            raise CoreStopped(f"the log store has entry {entries[0].index}, but not the core's entry {last.index}")
        if self.role is not Role.LEADER:
            self._unstaged.extend(entries)

    def _stage(self) -> None:
        """Pass newly received entries to the state machine, which keeps them pending until they commit.

        The driver must do this before it asks the state machine to do anything else.
        """
        if self._unstaged:
            unstaged, self._unstaged = self._unstaged, []
            self.applier.stage(unstaged)

    async def _perform_truncation(self) -> None:
        """Truncate the log on disk, then perform the remaining actions that the Raft core requested.

        The order matters, because one of those actions may be a reply to the leader. If the reply were sent first, a
        crash could bring back entries that the leader believes to be gone.
        """
        assert self._truncation is not None
        from_index, rest = self._truncation
        store = self.store
        self._log.warning(
            "log truncated", first=from_index, last=store.last_index, term=self.term, leader=self.leader_id
        )
        self.counters["cuts"] += 1
        self.feed.forget()
        self.applier.truncate(from_index)
        self._note_last(store, min(from_index - 1, store.written_index))
        await self._flusher.truncate(from_index)
        self._marked_index = min(self._marked_index, store.written_index)
        self._durable_index = min(self._durable_index, store.durable_index)
        self._hard_state.durable_index_changed()
        self._truncation = None
        self._perform(rest)

    def _change_members(self, change: fx.MembersChanged) -> None:
        """Adopt a new configuration. Removed members stay connected until the change is committed (see
        `MembersChanged`)."""
        roster = self.roster
        before = roster.addresses_of(roster.members)
        roster.change(change.members, change.index)
        addresses = roster.addresses_of(change.members)
        if not change.is_committed:
            self._log.info(
                "members changed",
                index=change.index,
                voters=change.members.voters,
                learners=change.members.learners,
            )
            addresses = {**before, **addresses}
        self.peers.set_members(addresses)

    def _change_role(self, change: fx.RoleChanged) -> None:
        was_leader = self.role is Role.LEADER
        self._role_log.note(change, last_index=self.store.last_index, commit_index=self.applier.commit_index)
        self.counters["role_changes"] += 1
        self.role = change.role
        self.term = change.term
        self.leader_id = change.leader
        self.is_ready = False
        self.leadership.role_changed(change.reason, change.leader)
        if was_leader:
            self.feed.is_leading = False
            self.feed.forget()
            self.leadership.step_down(change.reason)
        if change.role is Role.LEADER:
            self.feed.is_leading = True
            self.leadership.update_space()  # the voters may have connected since the last housekeeping
            self.counters["elections_won"] += 1
        elif change.role is Role.CANDIDATE:
            self.counters["elections"] += 1
        self.retention.role_changed(is_leader=change.role is Role.LEADER, leader_known=change.leader is not None)
        self._machine.role_changed(change.role, change.term, change.leader, False)

    # Background tasks.

    async def run(self) -> None:
        """Run the driver and its background tasks until `stop` is called. Raises LedgerError, in particular `Reopen` if
        the log must be opened again."""
        async with trio.open_nursery() as nursery:
            for service in (
                *self._hard_state.services,
                *self._flusher.services,
                self.leadership.send_commit_updates,
                self.leadership.pacer.run,
                self._run_ticker,
                self.feed.run,
                *self.retention.services,
                self.disk.run,
                self._health.run,
            ):
                nursery.start_soon(self._serve, service)
            await self._run_iterations(lambda: self._leaving is not None)
            if self._leaving is not None and not self._is_stopping:
                await self._transfer_leadership()
            nursery.cancel_scope.cancel()
        # The tasks of peers and clients outlive this one, and must not trigger further iterations.
        self._is_broken = self._has_ended = True
        self._steady.leader = None
        self._dismiss()
        await trio.lowlevel.checkpoint_if_cancelled()  # cancellation takes precedence over the error below
        if self._leaving is not None and not self._is_stopping:
            raise Reopen(self._leaving)

    async def _serve(self, service: Callable[[], Awaitable[None]]) -> None:
        try:
            await service()
        except LogDamaged as error:
            self.damaged(error)

    def _dismiss(self) -> None:
        """Fail all waiting requests, because the driver has stopped."""
        self.leadership.end()
        self.applier.orphan_all()
        self._reads.stop(STOPS)
        self._machine.iteration_done()
        self._machine.stopped()

    async def _run_iterations(self, is_over: Callable[[], bool]) -> None:
        while not (self._is_stopping or is_over()):
            self._iteration_wake_up.clear()
            try:
                while self._truncation is not None:
                    await self._perform_truncation()
            except LogDamaged as error:
                self._break(error)
            if self._is_iteration_due:
                self.run_iteration()
            await self._iteration_wake_up.wait()

    async def _transfer_leadership(self) -> None:
        """Transfer leadership before reopening a damaged log, so that the group need not wait for an election timeout.
        Gives up after a short wait."""
        if self.role is not Role.LEADER:
            return
        if self._is_broken:
            # The core must not run normally any more. This one step makes it tell the best peer to campaign.
            try:
                effects = self.core.step(DiskState(self._monotonic(), False))
            except LogDamaged:
                return
            for effect in effects:
                if type(effect) is fx.Send:
                    self.peers.send(effect.peer, effect.message)
            return
        self.leadership.transfer(None)
        with self._env.clock.move_on_after(DAMAGE_TRANSFER_SECONDS):
            await self._run_iterations(lambda: self.role is not Role.LEADER or self._is_broken)

    async def _run_ticker(self) -> None:
        """Background task that fires the Raft core's timers, and does the housekeeping if no iteration has done it."""
        clock = self._env.clock
        are_heartbeats_frequent = self.core.config.heartbeat <= HOUSEKEEPING_SECONDS
        while True:
            now = self._monotonic()
            if now >= self._housekeeping_from:
                self._do_housekeeping(now)
                if self._inbox or not self.disk.is_ok:
                    self.iterate_now()
            if now >= self.core.deadline:
                self.iterate_now()
                now = self._monotonic()
            # The deadline can be in the past only while a truncation blocks the driver.
            self._ticker_deadline = max(self.core.deadline, now + 0.001)
            if self.leader_id is None or not are_heartbeats_frequent:
                self._ticker_deadline = min(self._ticker_deadline, self._housekeeping_from + HOUSEKEEPING_SECONDS / 2)
            self._ticker_wake_up.clear()
            with clock.move_on_at(self._ticker_deadline):
                await self._ticker_wake_up.wait()

    def _do_housekeeping(self, now: float) -> None:
        """Fail requests that have waited too long, update metrics, and queue an event if the disk's health changed."""
        self._housekeeping_from = now + HOUSEKEEPING_SECONDS / 2
        self.applier.orphan_before(now - self._config.orphan_after_ms / 1000)
        self._health.watch_replication(now)
        self.leadership.update_space()
        if now >= self._samples_from:
            self._samples_from = now + HOUSEKEEPING_SECONDS
            self.saturation.update(now)
            self._catch_up_lease.announce(now)
            self.lag.note(now, self.store.last_index)
            self.lag.note_peers(now, self._written_by_peers())
        # A slow candidate keeps no other from winning, and all disks may be as slow.
        is_needed = self.core.role is Role.CANDIDATE or (self.core.is_leader and not self._health.is_replaceable())
        is_ok = self.disk.health_change(is_unfit=self.retention.is_unfit, is_needed=is_needed)
        has_space = self.disk.is_stable() and not self.retention.lacks_messages
        if is_ok is not None or has_space != self.core.has_space:
            self._inbox.append(DiskState(now, self.disk.is_ok, has_space))

    def _written_by_peers(self) -> dict[str, int]:
        """Return the index of the last entry that each peer has written.

        Only the leader knows these indexes. On a follower, the result is an estimate: this node's own last index for a
        connected peer, and -1 for a disconnected peer.
        """
        if self.core.is_leader:
            return {peer: each.written for peer, each in self.core.progress.items()}
        last_index = self.store.last_index
        return {peer: last_index if self.peers.is_connected(peer) else -1 for peer in self.roster.members.all}

    def _post(self, event: Event) -> None:
        self._inbox.append(event)
        self.schedule_iteration()

    def _synced(self) -> None:
        """Report the end of a sync to whoever waits for it."""
        if not self._steady.acknowledge_sync() and not self.leadership.awaits_followers():
            self.iterate_now()

    def _hard_state_saved(self, term: int, vote: str | None) -> None:
        self._inbox.append(HardStateSaved(self._monotonic(), term, vote))
        self.iterate_now()

    def _leased_position(self, fetched_position: int | None) -> int | None:
        """Return the lowest log position that a peer or a backup still needs, or None.

        `fetched_position` is the lowest position needed for copying segment files. The entries that a lagging follower
        needs count too.
        """
        positions = fetched_position, self._catch_up_lease.position(self._monotonic())
        return min((position for position in positions if position is not None), default=None)

    def _position_for_peers(self) -> int:
        """Return the first log position that a member lacks, as far as this node knows. Raises LogDamaged."""
        written = [each.written for each in self.core.progress.values()] if self.core.is_leader else []
        return self.store.end_of(min([self.store.last_index, *written]))

    def _segments_removed(self) -> None:
        """Drop cached entries of deleted segments, and resume any writes that were waiting for space."""
        self.feed.forget()
        self.schedule_iteration()
