"""Makes room for a peer's log on a member whose disk cannot hold it beside its own.

The member frees all that it can alone, up to its own log. Only if that is not enough does it report a shortage.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from attrs import frozen

from dledger.compaction import LIVE_SHARE_TIGHT
from dledger.config import GroupConfig
from dledger.disk_health import Usage
from dledger.driver.driver import Driver
from dledger.errors import LogDamaged
from dledger.limits import AHEAD, KEPT_CLOSED, Shortage
from dledger.recovery.fetch import FetchClient
from dledger.store.checkpoint import checkpoint_sizes, drop_older_checkpoint
from dledger.store.incoming import INCOMING_FOLDER, staged_bytes
from dledger.store.log_store import LogStore
from dledger.store.manifest import Manifest
from quorate.runtime.env import Env


@frozen
class InstallSpace:
    """Serves one open log."""

    _env: Env
    _config: GroupConfig
    _store: LogStore
    _segment_bytes: int
    _client: FetchClient
    _give_up_log: Callable[[Driver, str, bool], None] | None
    """Stops serving for a reason, and installs a peer's log: with True, only if a majority has this node's entries.
    None if the machine cannot start with a gap in its log."""

    @property
    def _old_bytes(self) -> int:
        """The bytes that `drop_old_log` can free."""
        return self._store.retained.nbytes + len(self._store.closed_segments()[:-1]) * self._segment_bytes

    async def drop_old_log(self, offer: Manifest) -> None:
        """Delete the local log, because a peer's log would not fit beside it. Raises StoreFailed.

        What lies before the peer's segments goes first, and the rest only if that was not enough. If the install does
        not finish, the gap counts as damage, or the tables as lost, so the next start fetches them again.
        """
        store, (start, end) = self._store, offer.retained_range
        if await store.make_room():
            return
        if not store.retained.nbytes and not any(each.base < end for each in store.closed_segments()[:-1]):
            if not await self._fits(offer) or self._give_up_log is None:
                return
            end = offer.segments[-1].base
        # The download may rely on the retained files, and the base record needs a little space.
        await self._env.run_in_thread(self._env.files.remove_tree, f"{self._config.data_dir}/{INCOMING_FOLDER}")
        await self._env.run_in_thread(drop_older_checkpoint, self._env.files, self._config.data_dir)
        await store.replace(store.begin_position, min(end, store.first_position), None)
        with suppress(LogDamaged):
            await store.trim(start)
            if start < end:
                await store.replace(store.begin_position, end, None)

    async def _fits(self, offer: Manifest) -> bool:
        """Return whether deleting the local log makes room for a peer's. If not, tell the peers what is lacking."""
        run_in_thread, files, folder = self._env.run_in_thread, self._env.files, self._config.data_dir
        free, total = await run_in_thread(files.free_space, folder)
        lacks = offer.nbytes - free - await run_in_thread(staged_bytes, files, folder) - self._old_bytes
        if lacks <= 0 and self._old_bytes:
            return True
        if lacks <= -AHEAD * self._segment_bytes:  # a quota or the inodes ran out, and no figure says by how much
            return False
        holds = offer.nbytes - len(offer.segments[-KEPT_CLOSED - 1 :]) * offer.segment_bytes
        room = int(LIVE_SHARE_TIGHT * (holds - max(0, lacks)))  # a copy includes the garbage that its source leaves
        is_refusing = Usage(free, total).share >= self._config.disk_watermarks[2]
        self._client.report_shortage(Shortage(holds - room, holds, is_refusing))
        return False

    async def make_space(self, driver: Driver, offer: Manifest) -> None:
        """Free disk space for a peer's log while this node serves."""
        if driver.retention.follow_trim(offer.retained_range[0]):
            return
        if await self._fits(offer) and self._give_up_log is not None:
            self._give_up_log(driver, "the disk cannot hold both this node's log and the peer's", False)

    def adopt(self, driver: Driver, offers: dict[str, Manifest | None]) -> None:
        """Follow the peers' trims. Or else replace the log with a peer's, if that is smaller, or fits and has more."""
        logs = {name: each for name, each in offers.items() if each}
        committed_end = driver.applier.committed_position
        lagging = {name for name, each in logs.items() if each.segments[-1].base + each.segment_bytes < committed_end}
        offer = logs[min(logs, key=lambda name: (name in lagging, logs[name].nbytes))]
        start, own, voters = offer.retained_range[0], self._old_bytes, driver.roster.members.voters
        if driver.retention.follow_trim(start) or self._give_up_log is None:
            return
        # A majority must serve and keep its logs. Of the members that may do the same, one that lacks a segment goes
        # first, and then the lowest name. Peers cannot see where a log ends that has been trimmed alone.
        small = min(each.nbytes for each in logs.values()) + KEPT_CLOSED * offer.segment_bytes
        keeping = {name for name, each in logs.items() if each.nbytes <= small}
        keeping.update(name for name in offers if name > self._config.node_id)
        if not driver.retention.lacks_messages:
            keeping.update(name for name, each in logs.items() if each.segments[-1].base >= committed_end)
        if len(keeping.intersection(voters) - lagging) <= len(voters) // 2:
            return
        room = own - driver.disk.usage.excess(self._config.disk_watermarks[1])
        if driver.disk.is_under_pressure and offer.nbytes + max(0, self._margin() - driver.disk.usage.free) < own:
            self._give_up_log(driver, "the disk is full, and a peer's log is smaller", True)
        elif driver.retention.lacks_messages and start < self._store.begin_position and offer.nbytes <= room:
            self._give_up_log(driver, "the disk has room again for what this node has deleted on its own", True)

    def _margin(self) -> int:
        """Return the bytes that an install needs beyond the peer's log.

        The peer may begin another segment meanwhile. Its checkpoint, which is about as large as the local one, is
        stored twice, and only the older local one is deleted before.
        """
        sizes = checkpoint_sizes(self._env.files, self._config.data_dir)
        return self._segment_bytes + 2 * max(sizes) - min(sizes)
