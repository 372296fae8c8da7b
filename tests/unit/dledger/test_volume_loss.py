"""A volume loses unsynced data while the machine runs on: the boot id is the same, but the log is shorter."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.runtime import write_marker
from quorate.runtime.files import RealFile
from tests.support.dledger.damage import lose_unsynced
from tests.support.dledger.toy import Node, ToyCluster
from tests.support.dledger.toy import toy_cluster as cluster
from tests.support.env import needs_shared_memory

pytestmark = needs_shared_memory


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
