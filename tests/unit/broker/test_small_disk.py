"""On a small disk, finished tasks pass beside unfinished ones, and a full disk deletes the least needed messages."""

import errno
import random
from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest
import trio

import quorate
from dledger.recovery.fetch import LEASE_AWAY_SECONDS
from dledger.store.format import LOG_FOLDER, RETAINED_FOLDER
from dledger.store.incoming import INCOMING_FOLDER, IncomingLog
from quorate.remoting.codes import TIMER_TOPIC
from quorate.runtime.files import RealFiles
from tests.support.broker.compaction import KEPT, after_scans, compact, working
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, fill_segments, log, store
from tests.support.client.jobs import HELD, WORK, declare, finish_all
from tests.support.client.whole_cluster import whole_cluster

DISK_BYTES = 32 * SEGMENT_BYTES


def used_bytes(folder):
    return sum(each.stat().st_size for name in (LOG_FOLDER, RETAINED_FOLDER) for each in Path(folder).glob(f"{name}/*"))


@pytest.fixture
def foreign(monkeypatch):
    """Give each node a small disk. Return the bytes that other programs take there, by the node's Raft directory."""
    taken = Counter()
    monkeypatch.setattr(RealFiles, "free_space", lambda _, at: (DISK_BYTES - taken[at] - used_bytes(at), DISK_BYTES))
    return taken


@pytest.mark.usefixtures("foreign")
@pytest.mark.parametrize("deletes", [True, False])
@pytest.mark.parametrize("queue", ["jobs", "other"])
async def test_finished_tasks_pass_a_long_one_and_five_behind_it_without_loss_or_rejection(tmp_path, queue, deletes):
    async with whole_cluster(tmp_path, group={**SMALL, "delete_when_full": deletes}) as (mq, _, cluster):
        node, rng = cluster.nodes["n0"], random.Random(0)
        await declare(mq, 6, WORK, "g")
        await mq.admin.create_topic("other", queues=1, attributes=WORK)
        # Later tasks of the same queue can only finish if the long task's worker has prefetched the five.
        popped = 6 if queue == "jobs" else 1
        await log(node, "pop", [["g", "jobs", 0, popped, 0, 1, 140_000, (1 << popped) - 1]])
        async with working(mq, queue, "g") as received:
            for _ in range(2 * DISK_BYTES // SEGMENT_BYTES):
                await mq.send(queue, rng.randbytes(SEGMENT_BYTES * 3 // 4))
                await trio.sleep(2)
                assert used_bytes(node.config.group.data_dir) < DISK_BYTES
        assert len(received) == 2 * DISK_BYTES // SEGMENT_BYTES
        await after_scans(lambda: not node.state.tables.pop.in_flight)
        assert sorted(await finish_all(mq, "g", pop=True)) == [b"%d" % number for number in range(6)]
        assert not node.broker.expired.counts and not node.group.statistics().counters["lost_to_trim"]


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_full_disk_deletes_finished_then_ordinary_then_long_lived_then_held_messages(tmp_path, foreign, role):
    topics, count = (TIMER_TOPIC, "ordinary", "audit", "held"), 16
    group = {**SMALL, "delete_when_full": True}
    async with whole_cluster(tmp_path, 1 if role == "leader" else 3, group=group) as (mq, _, cluster):
        leader, rng = cluster.nodes[await cluster.leader()], random.Random(0)
        full = leader if role == "leader" else next(node for node in cluster.nodes.values() if node is not leader)
        for topic, attributes in (("ordinary", {}), ("audit", KEPT), ("held", HELD), ("filler", {})):
            await mq.admin.create_topic(topic, queues=1, attributes=attributes)
        await mq.admin.create_group("g", topics=topics[1:])
        for _ in range(count):
            for topic in ("held", "audit"):
                await store(leader, topic, 1, nbytes=SEGMENT_BYTES * 2 // 9)
            await mq.send("ordinary", rng.randbytes(SEGMENT_BYTES * 2 // 9), delay=0.1)  # leaves a finished copy
            await trio.sleep(0.3)
        await fill_segments(leader)
        await mq.admin.purge_topic("filler")
        folder, history = full.config.group.data_dir, [(0, 0, 0, 0)]
        foreign[folder] = int(DISK_BYTES * full.config.group.disk_watermarks[0]) - used_bytes(folder)
        while not history[-1][-1]:
            foreign[folder] += SEGMENT_BYTES // 2
            assert foreign[folder] < DISK_BYTES, history
            await trio.sleep(6)
            history.append(tuple(leader.state.queues.min_offset(topic, 0) for topic in topics))
        assert all(before == count for lost in history for before, after in pairwise(lost) if after), history
        assert all(any(lost[at] and not lost[at + 1] for lost in history) for at in range(3)), history
        await trio.sleep(20)
        for node in cluster.nodes.values():
            lost = {topic: {"g": node.state.queues.min_offset(topic, 0)} for topic in topics[1:]}
            assert node.broker.expired.counts == lost


async def test_a_full_log_leaves_room_for_one_retained_file(tmp_path, foreign):
    async with whole_cluster(tmp_path, group={**SMALL, "delete_when_full": False}) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("filler", queues=1, attributes=HELD)
        await fill_segments(node)
        await after_scans(lambda: node.state.live.may_compact)
        folder = node.config.group.data_dir
        foreign[folder] = DISK_BYTES - used_bytes(folder) - 2 * SEGMENT_BYTES
        await store(node, "filler", 1, nbytes=SEGMENT_BYTES * 3 // 4)
        await trio.sleep(5)
        assert DISK_BYTES - foreign[folder] - used_bytes(folder) > SEGMENT_BYTES
        foreign[folder] = 0
        await trio.sleep(5)
        await fill_segments(node)


async def test_a_slow_copy_does_not_stop_compaction_on_a_nearly_full_disk(tmp_path, foreign):
    async with whole_cluster(tmp_path, group=SMALL, dedup_window_ms=0) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, HELD, "g")
        await mq.admin.create_topic("filler", queues=1)
        node.group.hold_segments("slow", 0, 600)
        await fill_segments(node)
        await mq.admin.purge_topic("filler")
        await trio.sleep(30)
        assert node.group.log_position == 0
        foreign[node.config.group.data_dir] = int(DISK_BYTES * 0.87) - used_bytes(node.config.group.data_dir)
        await after_scans(lambda: node.group.log_position)
        assert await finish_all(mq, "g") == [b"0"]


async def test_an_abandoned_copy_of_trimmed_segments_costs_no_send_and_no_held_message(tmp_path, monkeypatch):
    disk_bytes = 3 * DISK_BYTES  # so that the trimmed segments are less than the space between two watermarks
    monkeypatch.setattr(RealFiles, "free_space", lambda _, at: (disk_bytes - used_bytes(at), disk_bytes))
    async with whole_cluster(tmp_path, group=SMALL, dedup_window_ms=0) as (mq, _, cluster):
        node, rng, rejected = cluster.nodes["n0"], random.Random(0), 0
        await declare(mq, 0, HELD, "g")
        await mq.admin.create_topic("filler", queues=1, attributes=WORK)
        node.group.hold_segments("gone", 0, LEASE_AWAY_SECONDS)
        async with working(mq, "filler", "h"):
            await fill_segments(node)
            await after_scans(lambda: node.group.statistics().trimmed_position)
            await store(node, "jobs", 4, nbytes=SEGMENT_BYTES // 4)
            for _ in range(disk_bytes // SEGMENT_BYTES + 8):
                try:
                    await mq.send("filler", rng.randbytes(SEGMENT_BYTES * 3 // 4))
                except quorate.SendFailed:
                    rejected += 1
                await trio.sleep(0.9)
        assert (rejected, len(await finish_all(mq, "g"))) == (0, 4)


@pytest.mark.usefixtures("foreign")
async def test_a_follower_without_space_for_two_logs_gives_up_its_own(tmp_path, monkeypatch):
    put = IncomingLog.put

    def put_if_it_fits(incoming, base, offset, data, crc):
        if used_bytes(incoming._folder) + used_bytes(f"{incoming._folder}/{INCOMING_FOLDER}") > 14 * SEGMENT_BYTES:
            raise OSError(errno.ENOSPC, "No space left on device")
        put(incoming, base, offset, data, crc)

    monkeypatch.setattr(IncomingLog, "put", put_if_it_fits)
    async with whole_cluster(tmp_path, 3, group=SMALL) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        name = next(name for name, node in cluster.nodes.items() if node is not leader)
        await declare(mq, 1, HELD, "g")
        await mq.admin.create_topic("garbage", queues=1)
        for _ in range(12):
            await store(leader, "garbage", 1, nbytes=SEGMENT_BYTES * 3 // 4)
        await cluster.kill(name)
        for _ in range(3):
            await store(leader, "garbage", 1, nbytes=SEGMENT_BYTES * 3 // 4)
        await compact(mq, leader)
        node = await cluster.start(name)
        await after_scans(
            lambda: node.group.counters["installs"] and node.state.applied_index >= leader.state.applied_index
        )
        assert node.state.reader.read_outline(node.state.queues.first_position("jobs", 0, 0)).body == b"0"
