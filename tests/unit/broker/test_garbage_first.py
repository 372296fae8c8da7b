"""No visible message is deleted for space that a member can free by itself, or for the way its files lie."""

import itertools
import shutil
from collections import Counter
from pathlib import Path

import pytest
import trio

from broker.retention import visible
from broker.retention.hiding import Hider
from dledger.store.format import RETAINED_FOLDER
from dledger.store.incoming import INCOMING_FOLDER
from dledger.store.quarantine import QUARANTINE_FOLDER
from dledger.store.retained import RetainedFiles
from quorate.runtime.files import RealFiles
from tests.support.broker.compaction import KEPT, NO_WINDOW, after_scans, compact, retained_files
from tests.support.broker.small_disks import (
    DELETING,
    DISK_BYTES,
    fill_to,
    folder_of,
    interleave,
    leader_and_follower,
    leave_behind,
    small_disks,
    used_bytes,
)
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, log, store
from tests.support.client.jobs import HELD, WORK, abandon, declare
from tests.support.client.whole_cluster import whole_cluster


@pytest.fixture
def foreign(monkeypatch):
    return small_disks(monkeypatch)


@pytest.mark.usefixtures("foreign")
async def test_a_returning_follower_drops_its_own_log_before_the_group_loses_a_held_message(tmp_path):
    group = {**DELETING, "fetch_bytes_per_second": SEGMENT_BYTES // 2}  # so that its disk fills gradually
    async with whole_cluster(tmp_path, 3, group=group, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        await declare(mq, 0, HELD, "g")
        await mq.admin.create_topic("garbage", queues=1)
        await interleave(leader, 26, jobs=5, garbage=5)
        await leave_behind(mq, cluster, name)
        node = await cluster.start(name)
        await after_scans(lambda: node.state.applied_index == leader.state.applied_index and node.group.is_serving)
        await trio.sleep(20)
        assert {each.state.queues.offsets_of("jobs", 0) for each in cluster.nodes.values()} == {(0, 130)}


def leave_download(folder, nbytes):
    path = Path(folder, INCOMING_FOLDER, "log", "0")
    path.parent.mkdir(parents=True)
    path.write_bytes(bytes(nbytes))


@pytest.mark.usefixtures("foreign")
async def test_an_abandoned_install_is_deleted_before_any_message(tmp_path):
    async with whole_cluster(tmp_path, 3, group=DELETING) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        await declare(mq, 0, HELD, "g")
        await interleave(leader, 15, jobs=10)
        folder = folder_of(cluster.nodes[name])
        before = used_bytes(folder)
        leave_download(folder, int(DISK_BYTES * 0.89) - before)
        await trio.sleep(30)
        assert leader.state.queues.offsets_of("jobs", 0) == (0, 150) and used_bytes(folder) <= before


@pytest.mark.usefixtures("foreign")
async def test_the_corrupt_bytes_that_a_repair_has_saved_are_deleted_before_any_message(tmp_path):
    async with whole_cluster(tmp_path, 3, group=DELETING) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        await declare(mq, 0, HELD, "g")
        await interleave(leader, 22, jobs=10)
        segments = sorted(tmp_path.glob(f"{name}/raft/log/*"))
        await cluster.kill(name)
        for path in segments[2:16]:
            path.write_bytes(b"x" * SEGMENT_BYTES)
        node = await cluster.start(name)
        await trio.sleep(30)
        assert node.group.counters["repairs"] and leader.state.queues.offsets_of("jobs", 0) == (0, 220)


@pytest.mark.usefixtures("foreign")
async def test_saved_corrupt_bytes_make_room_for_an_install(tmp_path):
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        saved = tmp_path / name / "raft" / QUARANTINE_FOLDER
        await declare(mq, 0, HELD, "g")
        await leave_behind(mq, cluster, name)
        await interleave(leader, 18, jobs=10)
        saved.mkdir()
        (saved / "00000001").write_bytes(bytes(25 * SEGMENT_BYTES))
        node = await cluster.start(name)
        await after_scans(lambda: node.state.applied_index == leader.state.applied_index and node.group.is_serving)
        assert leader.state.queues.offsets_of("jobs", 0) == (0, 180)


async def test_an_abandoned_install_is_deleted_once_the_log_grows_by_replication(tmp_path):
    async with whole_cluster(tmp_path, 3, group=SMALL) as (mq, _, cluster):
        _leader, name = await leader_and_follower(cluster)
        folder = folder_of(cluster.nodes[name])
        await cluster.kill(name)
        leave_download(folder, 100)
        await cluster.start(name)
        await declare(mq, 1, HELD, "g")
        await after_scans(lambda: not Path(folder, INCOMING_FOLDER).exists())


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_finished_tasks_between_unread_messages_are_freed_first(tmp_path, foreign, role):
    async with whole_cluster(tmp_path, 1 if role == "leader" else 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("events", queues=1)
        await interleave(leader, 24, events=6, jobs=4)
        await log(leader, "offsets", [["g", "jobs", 0, 96]])
        fill_to(foreign, next(each for each in cluster.nodes.values() if (each is leader) == (role == "leader")), 0.89)
        await trio.sleep(40)
        assert leader.state.queues.offsets_of("events", 0) == (0, 144)
        assert max(each.group.statistics().disk_usage for each in cluster.nodes.values()) < 0.75


async def test_only_what_the_disk_lacks_is_hidden_behind_a_dense_backlog(tmp_path, foreign):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, HELD, "g")
        await mq.admin.create_topic("events", queues=1)
        for _ in range(20):
            await store(node, "jobs", 1, nbytes=SEGMENT_BYTES - 2_000)
        await interleave(node, 8, events=10)
        fill_to(foreign, node, 0.85 + 1 / 40)
        await trio.sleep(60)
        assert node.state.queues.min_offset("jobs", 0) == 0 and node.state.queues.min_offset("events", 0) <= 12
        assert node.group.statistics().disk_usage <= 0.85


@pytest.mark.parametrize("running", [1, 30])
async def test_ordinary_messages_go_before_running_tasks_and_long_lived_messages(tmp_path, foreign, running):
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("audit", queues=1, attributes=KEPT)
        await mq.admin.create_topic("events", queues=1)
        await interleave(node, running, jobs=1)
        await log(node, "pop", [["g", "jobs", 0, running, 0, 1, 3_600_000, (1 << running) - 1]])
        await interleave(node, 2, audit=10)
        await interleave(node, 15, events=10)
        fill_to(foreign, node, 0.88)
        await trio.sleep(60)
        assert node.state.queues.min_offset("audit", 0) == 0 and not node.broker.expired.of("g", "jobs")
        assert node.group.statistics().disk_usage <= 0.85


async def test_adjacent_missing_files_are_repaired_into_files_of_the_usual_size(tmp_path, foreign):
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        await declare(mq, 0, HELD, "g")
        await mq.admin.create_topic("garbage", queues=1)
        await interleave(leader, 24, jobs=4, garbage=6)
        await compact(mq, leader, *cluster.nodes.values())
        await trio.sleep(15)
        folder = folder_of(cluster.nodes[name])
        await cluster.kill(name)
        shutil.rmtree(Path(folder, RETAINED_FOLDER))
        node = await cluster.start(name)
        await after_scans(
            lambda: node.group.counters["installs"] or node.group.statistics().counters["retained_repairs"]
        )
        await after_scans(lambda: not node.group.statistics().retained_damaged)
        assert max(each.stat().st_size for each in retained_files(node)) <= 1.25 * SEGMENT_BYTES
        fill_to(foreign, node, 0.86)
        await trio.sleep(40)
        assert 0 < leader.state.queues.min_offset("jobs", 0) <= 8


async def test_the_garbage_in_the_source_of_an_install_hides_nothing(tmp_path, foreign, monkeypatch):
    group = {**SMALL, "segments_behind_bytes": 2 * SEGMENT_BYTES}
    async with whole_cluster(tmp_path, 3, group=group, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        small, free_space = folder_of(cluster.nodes[name]), RealFiles.free_space
        monkeypatch.setattr(
            RealFiles, "free_space", lambda files, at: free_space(files, at) if at == small else (1 << 40, 1 << 40)
        )
        for node in cluster.nodes.values():
            foreign[folder_of(node)] = 0 if folder_of(node) == small else -(1 << 40)
        for topic in ("events", "garbage"):
            await mq.admin.create_topic(topic, queues=1)
        await interleave(leader, 20, events=10)
        await cluster.kill(name)
        await interleave(leader, 200, garbage=10)
        await mq.admin.purge_topic("garbage")
        node = await cluster.start(name)
        await after_scans(lambda: node.state.applied_index == leader.state.applied_index and node.group.is_serving)
        assert node.state.queues.offsets_of("events", 0) == (0, 200)


async def test_a_round_examines_each_retained_file_a_few_times(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node, visits, spans = cluster.nodes["n0"], Counter(), RetainedFiles.spans
        await declare(mq, 0, HELD, "g")
        await mq.admin.create_topic("garbage", queues=1)
        await interleave(node, 60, jobs=4, garbage=6)
        await compact(mq, node)
        await trio.sleep(20)
        monkeypatch.setattr(RetainedFiles, "spans", lambda *each: visits.update(["calls"]) or spans(*each))
        await node.group._driver.retention._compactor._round()
        assert len(retained_files(node)) >= 60 and visits["calls"] < 10


async def test_compaction_reads_a_queue_only_for_the_segments_that_have_its_messages(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node, searches, offset_at = cluster.nodes["n0"], Counter(), visible.offset_at
        await mq.admin.create_topic("jobs", queues=200, attributes=HELD)
        await mq.admin.create_topic("dense", queues=1, attributes=HELD)
        await mq.admin.create_topic("garbage", queues=1)
        for queue_id in range(200):
            await store(node, "jobs", 1, queue_id=queue_id)
            if not queue_id % 10:
                await interleave(node, 1, dense=3, garbage=7)
        monkeypatch.setattr(visible, "offset_at", lambda *each: searches.update([each[1].topic]) or offset_at(*each))
        await compact(mq, node)
        assert len(retained_files(node)) >= 20 and searches["jobs"] < 200 * 30


@pytest.mark.parametrize("finished", [0, 1])
async def test_a_small_shortage_hides_one_message_behind_many_running_tasks(tmp_path, foreign, finished):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, HELD, "g")
        await mq.admin.create_topic("events", queues=1)
        await interleave(node, 3, jobs=10)
        await interleave(node, 1, events=2, jobs=1)
        await log(node, "pop", [["g", "jobs", 0, 30 + finished, 0, 1, 3_600_000, (1 << 30) - 1]])
        await interleave(node, 6, events=10)
        live = node.state.live
        await after_scans(lambda: live.may_compact)
        (nbytes,) = await live.live_bytes([0, node.group.trim_limit()])
        assert await live.hide(nbytes - 1)
        assert [node.state.queues.min_offset(topic, 0) for topic in ("jobs", "events")] == [0, 1]


async def test_garbage_is_freed_before_the_position_of_a_follower_of_0_6_is_trimmed(tmp_path, foreign):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        for topic in ("events", "garbage"):
            await mq.admin.create_topic(topic, queues=1)
        await interleave(node, 12, events=7, garbage=3)
        await mq.admin.purge_topic("garbage")
        await after_scans(lambda: node.state.live.may_compact)
        retention = node.group._driver.retention
        retention.wanted_by("n1", 2 * SEGMENT_BYTES)
        await after_scans(lambda: node.group.log_position >= node.group.trim_limit())
        assert node.state.queues.min_offset("events", 0) == 0
        retention.wanted_by("n1", 2 * SEGMENT_BYTES)
        await after_scans(lambda: node.state.queues.min_offset("events", 0) > 0)


async def test_a_pop_during_the_decision_costs_no_long_lived_messages(tmp_path, foreign, monkeypatch):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node, choose, calls = cluster.nodes["n0"], Hider.operations, itertools.count(1)
        await declare(mq, 0, {}, "g")
        await mq.admin.create_topic("audit", queues=1, attributes=KEPT)
        await interleave(node, 12, audit=10)
        await interleave(node, 3, jobs=10)
        await interleave(node, 3, audit=10)

        async def pop_meanwhile(self, topic, floors, **options):
            operations = await choose(self, topic, floors, **options)
            if topic == "jobs" and operations and next(calls) <= 3:  # the first two only measure
                assert await abandon(mq, "g", 1, invisible_ms=600_000)
            return operations

        monkeypatch.setattr(Hider, "operations", pop_meanwhile)
        fill_to(foreign, node, 0.975)
        await after_scans(lambda: node.state.queues.min_offset("audit", 0))
        assert node.state.queues.min_offset("jobs", 0) == 30
