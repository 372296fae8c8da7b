"""Writes appended log entries to the page cache, syncs them, and preallocates the next segment file.

The driver normally writes entries directly, on the event loop. Work that can block runs in background tasks: syncing
the log (group commit), creating the next segment, and writing while the disk is slow. The driver polls the log store
for their progress, so the Raft core learns of writes, syncs and truncations in the right order.

With flush = "sync", a write starts its sync at once, in the `Syncer`. The task makes only the syncs that involve more
than the newest segment, or that must wait for a truncation.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from dledger.config import GroupConfig
from dledger.disk_health import LOG_SYNC, LOG_WRITE, TRUNCATION, DiskMonitor
from dledger.metrics import GroupMetrics
from dledger.store.log_store import LogStore
from dledger.wake_up import WakeUp
from quorate.runtime.env import Env, Syncer
from quorate.runtime.logs import Logger

DISK_FULL_RETRY_SECONDS = 1.0
SYNCED_AT_ONCE = 8 * 1024 * 1024
"""With flush = "async", the log is synced early once this many bytes are unsynced.

This keeps each sync short, which matters for failover in two ways. A vote cannot be saved while a long sync occupies
the disk. And the connections of a killed leader stay open until its last sync ends, so followers notice its death
later.
"""
KEPT_BYTES = 256 * 1024 * 1024
FORGOTTEN_AT_ONCE = 32 * 1024 * 1024
"""How many bytes of its log a follower evicts from the page cache at a time. The newest KEPT_BYTES always stay
cached."""


class LogFlusher:
    """Writes, syncs and truncates one node's Raft log, and runs the related background tasks."""

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        log: Logger,
        store: LogStore,
        disk: DiskMonitor,
        metrics: GroupMetrics,
        *,
        iterate_now: Callable[[], None],
        schedule_iteration: Callable[[], None],
        synced: Callable[[], None],
        is_leader: Callable[[], bool],
        is_truncation_due: Callable[[], bool],
        segment_closed: Callable[[], None],
    ) -> None:
        """Set up the flusher.

        `is_truncation_due` returns True while writes must wait for a log truncation. `segment_closed` is called when
        the log has moved on to a new segment, and `synced` after each sync.
        """
        self._clock = env.clock
        self._monotonic = env.clock.monotonic
        self._config = config
        self._log = log
        self._store = store
        self._disk = disk
        self._metrics = metrics
        self._iterate_now = iterate_now
        self._schedule_iteration = schedule_iteration
        self._synced = synced
        self._is_leader = is_leader
        self._is_truncation_due = is_truncation_due
        self._segment_closed = segment_closed
        self._env = env
        self._syncer: Syncer | None = None
        self._sync_began: float | None = None
        """When the sync that is running began."""
        self._sync_wake_up = WakeUp()
        self._early_sync_wake_up = WakeUp()
        self._synced_position = store.position_end
        """The end of the log when the last sync began."""
        self._spare_wake_up = WakeUp()
        self._rows_wake_up = WakeUp()
        self._write_wake_up = WakeUp()
        self._is_writing = False
        self._watched_index = -1
        self._old_pages_wake_up = WakeUp()
        self._kept_from = store.position_end
        """The log position up to which this follower has evicted its log from the page cache."""

    @property
    def services(self) -> tuple[Callable[[], Awaitable[None]], ...]:
        """The background tasks to start. They may raise LogDamaged, StoreFailed or OSError."""
        return (
            self._keep_synced,
            self._run_syncer,
            self._keep_cache_small,
            self._keep_written,
            self._keep_spare,
            self._keep_rows_synced,
            self._keep_scrubbed,
            self._store.watch_files,
        )

    def write(self, *, is_sampled: bool) -> None:
        """Write newly appended entries to the page cache. If the disk is slow, a background thread writes them instead.

        If `is_sampled`, the duration of the write is recorded in the metrics.
        """
        store = self._store
        if store.unwritten:
            if self._is_writing or store.is_slow:
                self._write_wake_up.notify()
            else:
                store.write()
                if is_sampled:
                    self._metrics.write.record(store.last_write_seconds)
            if store.needs_spare or store.disk_full:
                self._spare_wake_up.notify()
            self._sync_soon()
            if store.position_end - self._synced_position >= SYNCED_AT_ONCE:
                self._early_sync_wake_up.notify()
        if store.unwritten:
            self._watch_write()
        elif self._watched_index >= 0:
            self._watched_index = -1
            self._disk.end(LOG_WRITE)

    async def truncate(self, from_index: int) -> None:
        """Truncate the log on stable storage. Raises StoreFailed or LogDamaged."""
        self._disk.begin(TRUNCATION)
        await self._store.truncate(from_index)
        self._disk.end(TRUNCATION)
        self._spare_wake_up.notify()

    def _watch_write(self) -> None:
        """Restart the disk-stall timer if writing has made progress since the last call."""
        written_index = self._store.written_index
        if written_index != self._watched_index:
            self._watched_index = written_index
            self._disk.begin(LOG_WRITE)

    def _sync_soon(self) -> None:
        """Have the written entries synced. Those that are written during a sync share the next one (group commit)."""
        store, syncer = self._store, self._syncer
        if self._sync_began is not None:
            return
        if syncer is not None and (file := store.begin_sync()) is not None:
            syncer.start(file)
            self._note_sync_began()
        else:
            self._sync_wake_up.notify()

    async def _run_syncer(self) -> None:
        def done(error: OSError | None) -> None:
            self._store.end_sync(error)
            self._note_sync_ended()

        if self._config.flush == "sync":
            self._syncer = self._env.syncer()
            try:
                await self._syncer.run(done)
            finally:
                self._syncer = None
                self._store.cancel_sync()

    async def _keep_synced(self) -> None:
        store = self._store
        is_sync = self._config.flush == "sync"
        interval = self._config.flush_interval_ms / 1000
        while True:
            await self._sync_wake_up.wait()
            if not is_sync:
                with self._clock.move_on_after(interval):
                    await self._early_sync_wake_up.wait()
                self._early_sync_wake_up.clear()
                self._sync_wake_up.clear()
            if store.unsynced and self._sync_began is None:
                self._note_sync_began()
                await store.sync()
                self._note_sync_ended()

    def _note_sync_began(self) -> None:
        self._synced_position = self._store.position_end
        self._disk.begin(LOG_SYNC)
        self._sync_began = self._monotonic()

    def _note_sync_ended(self) -> None:
        store = self._store
        assert self._sync_began is not None
        self._metrics.fsync.record(self._monotonic() - self._sync_began)
        self._sync_began = None
        self._disk.end(LOG_SYNC)
        self._metrics.counters["syncs"] += 1
        if store.unsynced:
            self._sync_soon()
        if store.has_unsynced_rows:
            self._rows_wake_up.notify()
        self._synced()
        if self._is_leader() or store.retained.files:
            self._kept_from = store.position_end
        elif store.position_end - self._kept_from >= KEPT_BYTES + FORGOTTEN_AT_ONCE:
            self._old_pages_wake_up.notify()

    async def _keep_cache_small(self) -> None:
        """Background task that evicts old parts of a follower's log from the page cache.

        Consumers read from the leader, so a follower does not need these pages, unless compaction will read them.
        Reusing freed pages costs less CPU than allocating fresh ones, especially in a virtual machine.
        """
        while True:
            await self._old_pages_wake_up.wait()
            start, stop = self._kept_from, self._store.position_end - KEPT_BYTES
            if start < stop:
                self._kept_from = stop
                await self._store.forget_pages(start, stop)

    async def _keep_written(self) -> None:
        """Background task that takes over log writes while the disk is slow. It writes in a worker thread, so that the
        event loop is not blocked."""
        store = self._store
        while True:
            await self._write_wake_up.wait()
            written_index = -1
            while store.unwritten and not self._is_truncation_due() and store.written_index != written_index:
                written_index = store.written_index
                self._is_writing = True
                try:
                    await store.write_in_thread()
                finally:
                    self._is_writing = False
                self._metrics.write.record(store.last_write_seconds)
                self._metrics.counters["writes_in_thread"] += 1
                self._sync_soon()
                if store.written_index != written_index:
                    self._iterate_now()
                elif store.needs_spare or store.disk_full:
                    self._spare_wake_up.notify()  # freed space triggers the next iteration; an earlier one would spin

    async def _keep_spare(self) -> None:
        """Background task that preallocates the next log segment. If there is no space, it marks the disk as full, and
        a leader then steps down."""
        store = self._store
        while True:
            if store.needs_spare or store.disk_full:
                self._segment_closed()
                await store.prepare_spare()
                if store.unwritten:
                    self._schedule_iteration()
                await store.sync_name()
                await self._disk.refresh_usage()  # fast producers could fill the rest before the periodic check
            self._disk.uses_last_segment &= store.disk_full
            is_full = store.disk_full and not (self._disk.uses_last_segment and store.can_write)
            if is_full != self._disk.is_full:
                self._disk.is_full = is_full
                relief = "disk full: using the last segment" if store.disk_full else "disk has free space again"
                self._log.warning("disk full" if is_full else relief)
                self._segment_closed()  # retention must act before the last segment is used up
            if store.disk_full:
                await self._clock.sleep(DISK_FULL_RETRY_SECONDS)
            else:
                await self._spare_wake_up.wait()

    async def _keep_rows_synced(self) -> None:
        """Fsync the index files of closed log segments. This runs as a separate task, so that it does not delay log
        syncs or the preallocation of segments."""
        while True:
            await self._rows_wake_up.wait()
            await self._store.sync_rows()

    async def _keep_scrubbed(self) -> None:
        if self._config.scrub_bytes_per_second:
            await self._store.scrub(self._config.scrub_bytes_per_second)
