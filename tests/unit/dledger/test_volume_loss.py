"""A volume loses unsynced data while the machine runs on: the boot id is the same, but the log is shorter."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest
import trio

from dledger.core.types import HEADER_BYTES
from dledger.errors import LogDamaged
from dledger.lifecycle import LifeCycle
from dledger.store.segments import Segment
from quorate.runtime import write_marker
from quorate.runtime.files import RealFile
from tests.support.broker.compaction import (
    flip_byte,
)
from tests.support.dledger.damage import lose_unsynced
from tests.support.dledger.toy import Node, ToyCluster, driver_of
from tests.support.dledger.toy import toy_cluster as cluster
from tests.support.env import needs_shared_memory, wait_until

pytestmark = needs_shared_memory
PRECIOUS = b"precious".ljust(32, b".")


def forget_record(folder: Path) -> None:
    (record,) = Path(write_marker.MEMORY_FOLDER).glob(Path(write_marker.marker_path(str(folder), "*")).name)
    record.unlink()


async def a_follower_and_the_rest(toy: ToyCluster) -> tuple[Node, list[Node]]:
    leader = await toy.leader()
    node = next(node for node in toy.alive() if node is not leader)
    return node, [other for other in toy.alive() if other is not node]


@pytest.mark.parametrize("path", ["fast", "slow"])
async def test_a_node_whose_volume_lost_acknowledged_entries_recovers_first(
    tmp_path: Path, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if path == "slow":
        monkeypatch.setattr("dledger.core.raft.Raft.steady_reply", lambda _: None)
    async with cluster(tmp_path, flush_interval_ms=60_000) as toy:
        await toy.put(b"one")
        await toy.level()
        node, others = await a_follower_and_the_rest(toy)
        for other in (node, *others):
            await other.kill()
        lose_unsynced(node.folder)
        await node.start()
        assert node.running.statistics().recovering
        await node.kill()
        await node.start()
        assert node.running.statistics().recovering, "the second start does not forget"
        for other in others:
            await other.start()
            assert not other.running.statistics().recovering, "nothing was lost there"
        await toy.put(b"two")
        await toy.level()
        assert node.machine.applied == others[0].machine.applied


async def test_a_killed_node_whose_volume_kept_everything_votes_at_once(tmp_path: Path) -> None:
    async with cluster(tmp_path, flush_interval_ms=60_000) as toy:
        await toy.put(b"one")
        await toy.level()
        for node in toy.alive():
            await node.kill()
            await node.start()
            assert not node.running.statistics().recovering
        await toy.put(b"two")


@pytest.mark.parametrize("is_cached", [True, False])
async def test_without_the_record_the_page_cache_is_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_cached: bool
) -> None:
    """A container may have its own shared memory, which is empty after a restart."""
    async with cluster(tmp_path, flush_interval_ms=20) as toy:
        await toy.put(b"one")
        await toy.level()
        node, _ = await a_follower_and_the_rest(toy)
        await node.kill()
        forget_record(node.folder)
        monkeypatch.setattr(RealFile, "pread_nowait", lambda *_: b"x" if is_cached else None)
        await node.start()
        monkeypatch.undo()
        assert node.running.statistics().recovering is not is_cached


async def with_one_down(toy):
    """Return the leader, its only running follower, and the member that is down."""
    await toy.put(b"one")
    await toy.level()
    await trio.sleep(0.2)
    leader = await toy.leader()
    victim, behind = (node for node in toy.alive() if node is not leader)
    await behind.kill()
    return leader, victim, behind


async def applied_after_election(toy, leader, behind):
    """Let the others try to elect a leader, and then start the former one, whose disk is intact."""
    await behind.start()
    await trio.sleep(3)
    await leader.start()
    await toy.put(b"later")
    return (await toy.leader()).machine.applied


async def test_a_cold_cache_is_remembered_if_the_start_is_interrupted(tmp_path, monkeypatch):
    async with cluster(tmp_path, flush_interval_ms=60_000) as toy:
        leader, victim, behind = await with_one_down(toy)
        await toy.put(PRECIOUS)
        await victim.kill()
        await leader.kill()
        lose_unsynced(victim.folder)
        forget_record(victim.folder)
        was_read = trio.Event()  # recovery reads the end of the log into the page cache
        monkeypatch.setattr("dledger.recovery.lost_writes._is_end_cached", lambda *_: was_read.is_set())

        async def stall(*_):
            was_read.set()
            await trio.sleep_forever()

        with monkeypatch.context() as patch:
            patch.setattr(LifeCycle, "_start_writing", stall)
            toy.nursery.start_soon(victim.run_here)
            await wait_until(was_read.is_set)
            await victim.kill()
        await victim.start()
        assert PRECIOUS in await applied_after_election(toy, leader, behind)


async def test_a_corrupt_synced_entry_without_a_row_is_no_torn_tail_at_a_reopen(tmp_path, monkeypatch):
    """The long interval only keeps the test within the 0.5 s by which the durable mark lags."""

    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with cluster(tmp_path, flush="sync", flush_interval_ms=60_000) as toy:
        leader, victim, behind = await with_one_down(toy)
        with monkeypatch.context() as patch:
            patch.setattr(Segment, "write_rows", no_space)
            await toy.put(PRECIOUS)
            await leader.kill()
            own = driver_of(victim).store
            flip_byte(victim.folder / "log" / f"{0:020d}", own.position_of(own.last_index) + HEADER_BYTES + 3)
            driver_of(victim).damaged(LogDamaged("found by a read"))
            await wait_until(lambda: not victim.running.is_serving)
        assert PRECIOUS in await applied_after_election(toy, leader, behind)
