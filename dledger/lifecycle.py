"""Runs one member of a Raft group, from locking its data directory to the clean shutdown.

The member first checks that the directory is its own, and then repeats these steps:

1. If segments fetched from a peer are waiting, replace the log with them.

2. Recover the log from disk.

3. If the log is damaged, repair it from the peers (`recovery.repair`). Otherwise replay it and serve (`driver`).

Step 3 raises `Reopen` to return to step 1. This happens after a repair, when new damage is found, and when a peer's
segments have been fetched.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio
from attrs import evolve, frozen

from dledger.config import GroupConfig
from dledger.core.errors import LocalError
from dledger.core.log import LogView
from dledger.core.membership import Members
from dledger.core.raft import Raft
from dledger.core.types import HardState
from dledger.driver.batch import OpenBatch
from dledger.driver.driver import Driver
from dledger.driver.hard_state import NO_SPACE_RETRY_SECONDS
from dledger.driver.roster import known_members
from dledger.errors import CoreStopped, FormatError, LedgerError, LogDamaged, NoSpace, Reopen
from dledger.install_space import InstallSpace
from dledger.machine import Compacting, StateMachine
from dledger.recovery.fetch import FetchClient, FetchEndpoint, FetchServer, LogSource
from dledger.recovery.gaps import fill_gaps
from dledger.recovery.install import FetchedLog, Installer, SegmentCatchUp, end_switch, finish_install, is_useful
from dledger.recovery.lost_writes import LostWriteDetector
from dledger.recovery.repair import NullPeerEvents, RepairOutcome, RepairPhase
from dledger.recovery.replay import TablesLost, replay_log
from dledger.store.checkpoint import read_checkpoint
from dledger.store.failure import has_failed, is_cache_kept
from dledger.store.faults import EntryDamaged, refuse_faults
from dledger.store.format import FORMAT_FILE, Format, check_format, read_format
from dledger.store.log_store import LogStore, format_folder, is_blank
from dledger.store.manifest import Manifest
from dledger.store.meta import MetaFile, boot_tag
from dledger.store.options import StoreOptions
from dledger.store.recovery import RecoveredLog
from dledger.store.rows import DISK_FULL
from dledger.store.walk import LastEntry
from dledger.transport.link import PeerEvents, PlaceOf, nowhere
from dledger.transport.peers import Peers
from quorate.runtime.boundaries import Boundaries, leaves
from quorate.runtime.env import Env, Listener
from quorate.runtime.logs import Logger

REOPEN_SECONDS_MIN = 0.05
REOPEN_SECONDS_MAX = 10.0
"""The maximum backoff before reopening a log that is found damaged repeatedly."""
COUNTERS = ("reopened", "faults", "repairs", "cut_as_damaged", "installs")


@frozen
class OpenLog:
    store: LogStore
    recovered: RecoveredLog
    meta: MetaFile
    identity: Format


class LifeCycle:
    """Runs one member of a Raft group: opens its log, repairs any damage, and takes part in the group until stopped.

    An instance can run only once. Its public attributes are used in the node's status report.
    """

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        machine: StateMachine,
        log: Logger,
        batch: OpenBatch,
        *,
        listener: Listener | None,
        serving: Callable[[Driver | None], None],
        before_reopen: Callable[[], Awaitable[None]],
        boundaries: Boundaries | None = None,
    ) -> None:
        """Store the node's settings and callbacks.

        - `listener`, if given, accepts peer connections in place of the configured address.
        - `serving` is called with the Raft driver when the node starts to serve, and with None when it stops.
        - `before_reopen` is awaited before the log is closed and recovered again.
        """
        self._env = env
        self._config = config
        self._machine = machine
        self._log = log
        self._batch = batch
        self._boundaries = boundaries
        self._listener = listener
        self._listen_address = config.listen_address
        self._serving = serving
        self._before_reopen = before_reopen
        self._state = "recovering"
        self.group_uuid = config.group_uuid
        """The group's UUID. At startup, the value from the settings is replaced by the one stored in the data
        directory."""
        self.counters: Counter[str] = Counter(dict.fromkeys(COUNTERS, 0))
        """Counts of events since the process started. Events in the current `Driver` are added only when it stops."""
        self.power_lost_index: int | None = None
        self.may_begin_log = config.may_begin_log
        self.phase: RepairPhase | None = None
        self._installer: Installer | None = None
        self._catch_up: SegmentCatchUp | None = None
        self._pulled: FetchedLog | None = None
        self._failed_installs = 0
        """The number of consecutive segment transfers that failed verification."""
        self._served_index: int | None = None
        """The last index that may have been acknowledged when the log was closed for reopening."""
        self._commit_index = 0
        """The commit index at that time. The log's own commit hints never cover its last entries."""
        self._lacks_tables = False
        self._acknowledged_index: Callable[[], int] = int
        """If this node has chosen to replace its intact log, returns the last entry that its peers must have first."""
        self._lost_writes: LostWriteDetector
        self._last_written: LastEntry | None = None
        """The last entry that this process wrote before it reopened the log."""
        self.fetch_server: FetchServer | None = None
        """Serves peers' requests for entries and segments. None unless the node is in normal operation."""
        self._stopped = trio.Event()
        self._stop_wanted = trio.Event()
        self._is_started = False

    @property
    def state(self) -> str:
        """The node's phase: "recovering", "repairing", "installing" or "serving"."""
        if self._catch_up is not None and self._catch_up.installer is not None:
            return "installing"
        return self._state

    @property
    def installer(self) -> Installer | None:
        return self._catch_up.installer if self._catch_up is not None else self._installer

    def accept_loss(self) -> None:
        """Allow the running repair to drop the damaged entries that no peer can supply. Raises LedgerError if no repair
        is running, or if the node could not continue without those entries."""
        if self._lacks_tables or self.phase is None:
            raise LedgerError(f"there is no loss to accept while the log is {self.state}: {self.waits_for}")
        self.phase.accept_loss()

    @property
    def waits_for(self) -> str:
        """A description of what a running repair or segment transfer is waiting for; empty if nothing."""
        installer = self.installer
        if installer is not None:
            return installer.waits_for or f"{installer.missing_bytes:,} of {installer.total_bytes:,} bytes are to come"
        if self._state == "installing":
            return "verifying the fetched segments"
        return self.phase.waits_for if self.phase is not None else ""

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            await self._run(task_status)
        except (BaseExceptionGroup, LocalError) as error:
            cause = _cause(error)
            if cause is None:
                raise
            raise cause from error
        finally:
            self._stopped.set()

    async def stop(self) -> None:
        """Make `run` return, and wait until it has."""
        self._stop_wanted.set()
        await self._stopped.wait()

    @property
    def _is_stopping(self) -> bool:
        return self._stop_wanted.is_set()

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        env, folder = self._env, self._config.data_dir
        env.files.make_dirs(folder)
        with env.files.lock(f"{folder}/lock"):
            identity = identify(env, self._config, self._log)
            self.group_uuid = identity.group_uuid
            meta = MetaFile.open(env.files, folder, identity, env.wait_in_thread)
            is_doubtful = self._acknowledges_from_cache(meta) and not meta.saved.clean
            detector = self._lost_writes = LostWriteDetector(env, folder, identity, is_doubtful=is_doubtful)
            if detector.is_copy:
                self._log.warning("the data directory is a copy, and may lack acknowledged entries", folder=folder)
            try:
                if detector.is_cold and meta.saved.term:  # recovery warms the cache, so the next start could not tell
                    await meta.save_recovering(True)
                await self._reopen_until_stopped(meta, identity, task_status)
                if not self._is_started:  # stopping before the log was ever served is not a startup failure
                    task_status.started()
            finally:
                detector.close()
                meta.close()

    async def _reopen_until_stopped(self, meta: MetaFile, identity: Format, task_status: trio.TaskStatus[None]) -> None:
        clock = self._env.clock
        pause = REOPEN_SECONDS_MIN
        while not self._is_stopping:
            began = clock.monotonic()
            try:
                await self._run_once(meta, identity, task_status)
                return
            except TablesLost as error:
                if len(self._config.peers) == 1 and not self._config.joined:
                    raise
                self._lacks_tables, reason = True, str(error)
            except (Reopen, EntryDamaged) as error:
                reason = str(error)
            except BaseExceptionGroup as group:
                cause = _cause(group)
                if not isinstance(cause, Reopen | EntryDamaged):
                    raise
                reason = str(cause)
            self._state = "recovering"
            self.counters["reopened"] += 1
            self._log.warning("reopening the log", reason=reason)
            await self._before_reopen()
            await self._finish_install(meta)
            await self._save_served(meta)
            if clock.monotonic() - began > REOPEN_SECONDS_MAX:
                pause = REOPEN_SECONDS_MIN
            else:  # back off, so that recurring damage does not wear out the disk
                with clock.move_on_after(pause):
                    await self._stop_wanted.wait()
                pause = min(2 * pause, REOPEN_SECONDS_MAX)

    async def _run_once(self, meta: MetaFile, identity: Format, task_status: trio.TaskStatus[None]) -> None:
        """Open the log. Repair it if it is damaged, and otherwise take part in the Raft group. Raises Reopen if the log
        must be opened again."""
        env, config = self._env, self._config
        await end_switch(env, config.data_dir, meta)
        if self._acknowledges_from_cache(meta) and has_failed(env.files, config.data_dir):
            # The node acknowledged from the page cache, which recovery now drops. That is like a power loss.
            await meta.save_recovering(True)
        options = StoreOptions(
            warm=config.warm,
            mlock=config.mlock,
            advise=config.advise,
            is_cache_kept=is_cache_kept(env.files, config.data_dir, meta.saved, env.ids.boot_id),
            hint_is_evidence=not self._acknowledges_from_cache(meta),
        )
        store, recovered = await LogStore.open(env, config.data_dir, identity.segment_bytes, meta, options)
        log = OpenLog(store, recovered, meta, identity)
        try:
            if recovered.faults or self._lacks_tables:
                self.counters["faults"] += len(recovered.faults)
                if self._is_alone(log):
                    refuse_faults(recovered.faults)
                await self._repair(log)
            else:
                await self._serve(log, task_status)
        finally:
            store.abandon()

    async def _save_served(self, meta: MetaFile) -> None:
        """Save the last index that may have been acknowledged in the metadata file, before the log is reopened.

        Recovery then reports damage up to that index as corruption, instead of discarding it as an incomplete write.
        An entry has no index row to prove that if it is unsynced, or if the disk was full.
        """
        served_index, self._served_index = self._served_index, None
        if served_index is None:
            return
        while not self._is_stopping:
            try:
                await meta.save_mark(served_index)
                return
            except NoSpace:
                with self._env.clock.move_on_after(NO_SPACE_RETRY_SECONDS):
                    await self._stop_wanted.wait()

    async def _finish_install(self, meta: MetaFile) -> None:
        """Replace the log with the segments fetched from a peer, if there are any. Called only while Raft is stopped,
        so that no entry is acknowledged during the replacement."""
        pulled, self._pulled = self._pulled, None
        if pulled is None:
            return
        self._state = "installing"
        try:
            await finish_install(self._env, self._config.data_dir, pulled, meta)
        except LogDamaged as error:
            self._failed_installs += 1
            self._log.error("fetched segments do not fit together; fetching them again", error=str(error))
            return
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise
            self._failed_installs += 1  # the peers' log may have shrunk since this download began
            self._log.error("no disk space to install segments", error=str(error))
            return
        self._failed_installs = self._commit_index = 0
        self._served_index = self._last_written = None  # both belonged to the old log
        self.counters["installs"] += 1
        self._log.info("segments installed", last_index=pulled.last_index)

    async def _listen(self) -> Listener:
        """Open the port for peer connections, and return its listener. The caller closes the listener whenever the log
        is reopened, so that peers are refused at once instead of timing out."""
        listener, self._listener = self._listener, None
        if listener is not None:
            self._listen_address = listener.address
            return listener
        return await self._env.net.listen(*self._listen_address)

    def _may_have_forgotten(self, log: OpenLog) -> bool:
        """Return whether the log may lack entries that this node acknowledged, because the data directory was rolled
        back or the machine lost power with flush = "async"."""
        saved = log.meta.saved
        # Term 0 means that the directory was formatted or restored on purpose; such a node counts as new instead.
        if saved.term and not self._lost_writes.is_whole(log.store):
            return True
        return (
            not saved.clean and self._acknowledges_from_cache(log.meta) and not saved.is_of_boot(self._env.ids.boot_id)
        )

    def _acknowledges_from_cache(self, meta: MetaFile) -> bool:
        """Return whether this node may have acknowledged unsynced entries before its restart.

        Older versions of Quorate did not record their flush mode on disk, so the current setting is checked too.
        """
        return meta.saved.is_async or self._config.flush == "async"

    # A damaged log.

    def _is_alone(self, log: OpenLog) -> bool:
        """Return whether this node is the group's only member, according to both the settings and the log. Such a node
        has no peer to repair from."""
        config = self._config
        if len(config.peers) > 1 or config.joined:
            return False
        members = self._members_of(log)
        return members is None or members.all == (config.node_id,)

    def _members_of(self, log: OpenLog) -> Members | None:
        """Return the latest group membership recorded in a damaged log, or None if a membership (CONFIG) entry is
        unreadable."""
        config = self._config
        checkpoint = read_checkpoint(self._env.files, config.data_dir, up_to=log.recovered.last.index)
        try:
            return known_members(config, log.store, checkpoint)[-1][1]
        except LogDamaged:
            return None

    async def _repair(self, log: OpenLog) -> None:
        """Repair the log from the peers. Raises Reopen once the log has changed; returns only if the node is
        stopping."""
        env, config, folder = self._env, self._config, self._config.data_dir
        self._state = "repairing"
        saved = log.meta.saved
        is_sure = not (saved.recovering or saved.is_new or self._may_have_forgotten(log))
        members = self._members_of(log)
        client = FetchClient(env)
        source = LogSource(
            env,
            folder,
            log.identity.segment_bytes,
            log.store,
            committed=lambda: 0,
            is_sure=lambda: is_sure,
            faults=log.recovered.faults,
        )
        server = FetchServer(env, source, config.fetch_bytes_per_second)
        peers = self._new_peers(log, NullPeerEvents(), FetchEndpoint(server, client), nowhere)
        peers.set_members({**config.peers, **(members.addresses if members is not None else {})})
        client.peers = peers
        phase = self.phase = RepairPhase(
            env,
            folder,
            log.identity.segment_bytes,
            log.meta,
            log.recovered.faults,
            members.voters if members is not None else (),  # with unknown voters, no quorum can be computed
            config.node_id,
            client,
            self._log,
            first_index=log.store.first_index,
            last_written=self._last_written,
            own=log.store,
        )
        listener = await self._listen()
        reason = ""

        async def replace_retained() -> None:
            nonlocal reason
            await fill_gaps(env, folder, log.store, client)
            reason, self._lacks_tables = "retained files replaced", False
            nursery.cancel_scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                if self._lacks_tables:
                    nursery.start_soon(replace_retained)
                nursery.start_soon(peers.run, listener)
                nursery.start_soon(server.run)
                nursery.start_soon(self._cancel_when_stopping, nursery.cancel_scope)
                index, self._acknowledged_index = self._acknowledged_index(), int
                if not await phase.is_replicated(min(index, log.store.last_index)):
                    reason = "this node keeps its log, because too few peers have all of its entries"
                while not reason:
                    verdict = RepairOutcome.INSTALL if self._lacks_tables else await phase.run()
                    if verdict is RepairOutcome.REOPEN or await self._fetch_whole_log(log, client, phase):
                        reason = verdict.value
                self._lacks_tables = False
                nursery.cancel_scope.cancel()
        finally:
            self.phase = self._installer = None
            self.counters["repairs"] += phase.repaired
            self.counters["cut_as_damaged"] += phase.dropped
            with trio.CancelScope(shield=True):
                await listener.aclose()
        if reason:
            raise Reopen(reason)

    async def _fetch_whole_log(self, log: OpenLog, client: FetchClient, phase: RepairPhase) -> bool:
        """Fetch a peer's segments to replace a log that cannot be repaired, and return True. Returns False if an
        operator meanwhile chooses to drop the damaged entries instead."""
        self._state = "installing"
        # This node may have acknowledged entries that the segments do not hold.
        await log.meta.save_recovering(True)
        self._installer = self._new_installer(log, client, self._new_space(log, client).drop_old_log)
        self._pulled = await self._installer.pull(lambda: 1, lambda: not phase.is_loss_accepted)
        self._installer = None
        self._state = "repairing"
        return self._pulled is not None

    def _new_space(self, log: OpenLog, client: FetchClient) -> InstallSpace:
        def give_up_log(driver: Driver, reason: str, is_optional: bool) -> None:
            self._lacks_tables = True
            if is_optional:  # the driver may acknowledge more before it stops
                # Until the current leader has compared the logs, any entry may have been acknowledged.
                verified = max(driver.core.verified_index or log.store.last_index, driver.applier.applied_index)
                self._acknowledged_index = lambda: max(verified, driver.core.verified_index)
            driver.reopen(reason)

        allowed = give_up_log if isinstance(self._machine, Compacting) else None
        return InstallSpace(self._env, self._config, log.store, log.identity.segment_bytes, client, allowed)

    def _new_installer(
        self,
        log: OpenLog,
        client: FetchClient,
        needs_space: Callable[[Manifest], Awaitable[None]],
        own: LogStore | None = None,
    ) -> Installer:
        return Installer(
            self._env,
            self._config.data_dir,
            log.identity.segment_bytes,
            client,
            self._log,
            own,
            replaced=log.store,
            committed=self._known_committed(log) if own is None else 0,  # `adds_to` protects a log that serves
            failed_installs=self._failed_installs,
            retained=lambda: log.store.retained.files,
            needs_space=needs_space,
        )

    def _known_committed(self, log: OpenLog) -> int:
        """Return the highest index of a damaged log that is known to be committed."""
        checkpoint = read_checkpoint(self._env.files, self._config.data_dir, up_to=log.recovered.last.index)
        return max(log.recovered.commit_hint, self._commit_index, 0 if checkpoint is None else checkpoint.index)

    async def _cancel_when_stopping(self, scope: trio.CancelScope) -> None:
        await self._stop_wanted.wait()
        scope.cancel()

    # An intact log.

    async def _serve(self, log: OpenLog, task_status: trio.TaskStatus[None]) -> None:
        """Replay the log and participate in the group until the node stops. Raises Reopen if the log must be opened
        again."""
        env, config, meta, store = self._env, self._config, log.meta, log.store
        await self._start_writing(log)
        segment_bytes = log.identity.segment_bytes
        self._served_index = store.written_index  # a process since the last boot may have acknowledged all of it
        replay, checkpoint = await replay_log(
            env, config.data_dir, self._machine, self._log, store, segment_bytes, log.recovered.commit_hint
        )
        configs = known_members(config, store, checkpoint)[1:]
        del checkpoint  # it can be large, and this method runs for as long as the node serves
        client = FetchClient(env)
        source = LogSource(
            env,
            config.data_dir,
            segment_bytes,
            store,
            committed=lambda: driver.applier.applied_index,
            is_sure=lambda: not (driver.core.recovering or driver.core.is_new),
            lone_trim=lambda: driver.retention.lone_trim,
            lacks_needed=lambda: driver.retention.lacks_needed(),
            is_leader=lambda: driver.core.is_leader,
        )
        server = FetchServer(
            env,
            source,
            config.fetch_bytes_per_second,
            lambda peer: driver.core.is_waiting_for(peer),
            on_damage=lambda error: driver.damaged(error),
        )
        space = self._new_space(log, client)
        catch_up = SegmentCatchUp(
            store,
            lambda: self._new_installer(log, client, partial(space.make_space, driver), store),
            lambda: driver.core.verified_index,
            lambda offers: space.adopt(driver, offers),
            client if self.counters["reopened"] else None,
        )
        driver = Driver(
            env,
            config,
            self._machine,
            self._log,
            store=store,
            meta=meta,
            batch=self._batch,
            make_core=partial(self._new_core, log, replay.applied_index, configs),
            make_peers=lambda driver: self._new_peers(log, driver, FetchEndpoint(server, client), store.place_of),
            replay=replay,
            segment_bytes=segment_bytes,
            catch_up=catch_up,
            fetch=client,
            leased_position=server.leased_position,
            note_last=self._lost_writes.note,
        )
        client.peers = driver.peers
        listener = await self._listen()
        self._catch_up = catch_up
        self.fetch_server = server
        self._last_written = None
        self._serving(driver)
        self._state = "serving"
        try:
            await self._participate(driver, server, catch_up, listener, task_status)
        finally:
            self._serving(None)  # from here on, proposals and reads fail
            self._catch_up = self.fetch_server = None
            self._served_index = store.written_index if config.flush == "async" else store.durable_index
            self._commit_index = driver.core.commit_index
            self._last_written = _last_written(store)
            self._batch.stop(None)
            self.counters.update(driver.counters)
            with trio.CancelScope(shield=True):
                await listener.aclose()
            if self._pulled is not None and not is_useful(store, self._pulled):
                self._pulled = None  # ordinary replication caught up first
        await store.close()
        await meta.save_mark(store.durable_index, clean=True)
        self._lost_writes.end()

    def _new_peers(self, log: OpenLog, events: PeerEvents, fetching: FetchEndpoint, place_of: PlaceOf) -> Peers:
        env, config, boundaries = self._env, self._config, self._boundaries
        return Peers(env, config, log.identity, self._log, events, fetching, place_of=place_of, boundaries=boundaries)

    def _new_core(
        self, log: OpenLog, commit_index: int, configs: Sequence[tuple[int, Members]], now: float, view: LogView
    ) -> Raft:
        env, config, meta = self._env, self._config, log.meta
        raft_config = evolve(config.raft_config(), segment_bytes=log.identity.segment_bytes)
        return Raft(
            config.node_id,
            config.first_voters,
            raft_config,
            env.rng(f"raft/{config.group}/{config.node_id}"),
            HardState(meta.saved.term, meta.saved.vote),
            view,
            now,
            commit_index=commit_index,
            recovering=meta.saved.recovering,
            is_new=meta.saved.is_new,
            may_begin_log=self.may_begin_log,
            configs=configs,
        )

    async def _participate(
        self,
        driver: Driver,
        server: FetchServer,
        catch_up: SegmentCatchUp,
        listener: Listener,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Take part in the Raft group until the node stops: run Raft, keep the peers connected, and serve their
        requests for log data. Raises Reopen if the log must be opened again."""
        await driver.disk.refresh_usage()
        driver.leadership.update_space()  # each connection begins with a report of it
        async with trio.open_nursery() as nursery:
            nursery.start_soon(driver.peers.run, listener)
            nursery.start_soon(server.run)
            nursery.start_soon(self._keep_caught_up, driver, catch_up)
            nursery.start_soon(self._stop_driver, driver)
            if not self._is_started:
                self._is_started = True
                task_status.started()
            reopen: Reopen | None = None
            try:
                await driver.run()
            except Reopen as error:
                reopen = error  # raised outside the nursery, so that it is not grouped with a cancellation
            nursery.cancel_scope.cancel()
        if reopen is not None:
            raise reopen

    async def _start_writing(self, log: OpenLog) -> None:
        """Record in the metadata file that the log is in use, and whether this node is newly formatted or may have lost
        entries."""
        store, meta, recovered, saved = log.store, log.meta, log.recovered, log.meta.saved
        has_forgotten = self._may_have_forgotten(log)
        is_new = not saved.term or (saved.is_new and not store.last_index)
        # A new node that stopped after its first entries may have been in the middle of copying an existing log.
        recovering = saved.recovering or has_forgotten or (saved.is_new and not is_new)
        if has_forgotten and self._acknowledges_from_cache(meta):
            self.power_lost_index = store.last_index
        self._log.info(
            "log recovered",
            last_index=store.last_index,
            term=meta.saved.term,
            end=store.position_end,
            walked=recovered.entries_walked,
            bytes_cut=recovered.bytes_cut,
            commit_hint=recovered.commit_hint,
            recovering=recovering,
        )
        boot, is_async = boot_tag(self._env.ids.boot_id), self._config.flush == "async"
        await meta.save_started(boot, recovering=recovering, is_async=is_async, is_new=is_new and not recovering)
        self._lost_writes.begin(store, is_async=is_async)

    async def _keep_caught_up(self, driver: Driver, catch_up: SegmentCatchUp) -> None:
        try:
            self._pulled = await catch_up.run()
        except LogDamaged as error:  # in this node's own segments, while they were copied to the new log
            driver.damaged(error)
        else:
            driver.reopen("segments fetched")

    async def _stop_driver(self, driver: Driver) -> None:
        await self._stop_wanted.wait()
        driver.stop()


def identify(env: Env, config: GroupConfig, log: Logger) -> Format:
    """Return the cluster, group and node that the data directory belongs to, after checking them against the settings.

    Formats an empty directory if the settings allow it. Blocks. Raises FormatError if this node must not use the
    directory.
    """
    folder = config.data_dir
    wanted = Format(
        cluster=config.cluster,
        cluster_uuid=config.effective_cluster_uuid,
        group=config.group,
        group_uuid=config.group_uuid,
        node_id=config.node_id,
        segment_bytes=config.segment_bytes,
    )
    found = read_format(env.files, folder)
    if found is None:
        if not is_blank(env, folder):
            raise FormatError(f"data directory {folder} holds a log but no {FORMAT_FILE}: refusing to touch it")
        if not config.format_if_empty and not config.join:
            raise FormatError(
                f"data directory {folder} is not formatted. If this node had data, check --data and that its volume is "
                "mounted. To replace a lost disk or to add a node, start it with --join, and its peers copy the log to "
                "it. Use --format only for the very first start of a new group"
            )
        format_folder(env, folder, wanted, recovering=config.join)
        log.info("data directory formatted", folder=folder, group_uuid=wanted.group_uuid, blank=config.join)
        return wanted
    if config.cluster_uuid is None:
        # The UUID is derived from the peers' addresses only at formatting, since addresses may change later.
        wanted = evolve(wanted, cluster_uuid=found.cluster_uuid, group_uuid=found.group_uuid)
    check_format(folder, found, wanted)
    if found.segment_bytes != wanted.segment_bytes:
        log.warning(
            "segment size of the data directory differs from the configured one and stays",
            folder=folder,
            segment_bytes=found.segment_bytes,
        )
    return found


def _last_written(store: LogStore) -> LastEntry | None:
    """Describe the last entry that was written to the log, or return None if that entry is damaged."""
    index = store.written_index
    try:
        term, head_crc = store.term_at(index), store.head_crc_at(index)
        return LastEntry(index, term or 0, head_crc or 0, store.end_of(index))
    except LogDamaged:
        return None


def _cause(failure: BaseException) -> BaseException | None:
    """Return the LedgerError or OSError that stopped the node, unwrapping `failure` if it is an exception group.

    A LocalError from the Raft core is converted to CoreStopped. Returns None if `failure` contains an exception of any
    other type.
    """
    errors = [CoreStopped(str(error)) if isinstance(error, LocalError) else error for error in leaves(failure)]
    return errors[-1] if all(isinstance(error, LedgerError | OSError) for error in errors) else None
