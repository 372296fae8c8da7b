"""Compaction frees the space of hidden messages, and every visible one stays readable at its position."""

import errno
import shutil
from contextlib import closing
from pathlib import Path

import pytest
import trio

import quorate
from broker.state.proposer import is_committed
from broker.state.reader import MessageReader
from broker.storage.consume_queue import QueueTable
from broker.storage.queue_repair import read_records
from broker.storage.records import UNIT, decode_record
from dledger.errors import LogDamaged
from dledger.store.incoming import IncomingLog, crc32
from dledger.store.retained import RetainedWriter
from quorate.remoting.codes import TIMER_TOPIC
from quorate.runtime.files import RealFiles
from tests.support.broker.compaction import (
    KEPT,
    NO_WINDOW,
    after_scans,
    compact,
    empty_files,
    flip_byte,
    read_all,
    retained_files,
    send_among_garbage,
    working,
)
from tests.support.broker.moves import move
from tests.support.broker.trims import (
    SEGMENT_BYTES,
    SHORT,
    SMALL,
    log,
    pass_traffic,
    store,
    stored_bytes,
)
from tests.support.client.jobs import HELD, WORK, declare, finish_all, receive, reject
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

FEW = 6 * SEGMENT_BYTES


def small_cluster(folder, brokers=1, **settings):
    return whole_cluster(folder, brokers, **{"group": SMALL, **NO_WINDOW, **settings})


async def compacted_audit(mq, cluster, count=30):
    """Leave `count` messages of the topic "audit" in retained files on all nodes. Return the bodies and the leader."""
    leader = cluster.nodes[await cluster.leader()]
    await mq.admin.create_topic("audit", queues=1)
    bodies = await send_among_garbage(mq, leader, "audit", count)
    await compact(mq, leader, *cluster.nodes.values())
    return bodies, leader


def stored_bodies(node, topic="audit"):
    low, high = node.state.queues.offsets_of(topic, 0)
    positions = (node.state.queues.first_position(topic, 0, offset) for offset in range(low, high))
    found = (node.state.reader.read_outline(position) for position in positions)
    return [record and record.body for record in found]


def follower_of(cluster, leader):
    return next(name for name, node in cluster.nodes.items() if node is not leader)


@pytest.mark.usefixtures("quick_scans")
async def test_an_ordinary_message_costs_its_own_size_and_every_kind_of_read_finds_it(tmp_path):
    async with small_cluster(tmp_path, index_segment_keys=16) as (mq, _, cluster):
        await mq.admin.create_topic("audit", queues=1)
        first = await mq.send("audit", "first")
        bodies, node = await compacted_audit(mq, cluster)
        assert stored_bytes(node) < FEW and node.group.first_position == 0
        assert await read_all(mq, "audit") == [b"first", *bodies]
        assert [each.body for each in await mq.admin.query_by_key("audit", "k7")] == [bodies[7]]
        assert (await mq.admin.view(first.offset_message_id)).body == b"first"
        assert await finish_all(mq, "pops", "audit", pop=True, start="first") == [b"first", *bodies]
        for group, pop in (("sql-pull", False), ("sql-pop", True)):
            found = await finish_all(mq, group, "audit", pop=pop, start="first", filter=quorate.Sql("number >= 20"))
            assert found == bodies[20:]


@pytest.mark.usefixtures("quick_scans")
async def test_a_secured_node_finds_a_retained_message_by_its_position(tmp_path):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        bodies, node = await compacted_audit(mq, cluster)
        reader = MessageReader(node.group, trio.current_time, is_secured=True)
        positions = [node.state.queues.first_position("audit", 0, offset) for offset in range(len(bodies))]
        assert positions[0] < node.group.log_position
        assert [decode_record(await reader.read_for_request(at, is_named=True)).body for at in positions] == bodies
        assert not any(reader._begins_record(at + 90) for at in positions)


@pytest.mark.usefixtures("quick_scans")
async def test_a_new_file_that_reads_back_damaged_replaces_no_segment(tmp_path, monkeypatch):
    finish, damaged = RetainedWriter.finish, []

    def finish_badly(writer, index):
        info = finish(writer, index)
        if not damaged:
            damaged.append(flip_byte(Path(writer.path), -20))
        return info

    monkeypatch.setattr(RetainedWriter, "finish", finish_badly)
    async with small_cluster(tmp_path) as (mq, _, cluster):
        bodies, node = await compacted_audit(mq, cluster, 6)
        assert damaged and stored_bodies(node) == bodies


@pytest.mark.parametrize("queue", ["jobs", "other"])
async def test_a_running_task_keeps_neither_finished_tasks_nor_their_space(tmp_path, queue):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("other", queues=1, attributes=WORK)
        await mq.send("jobs", "long", keys="long")
        async with working(mq, "jobs", "g") as received, working(mq, "other", "h"):
            await wait_until(lambda: received)
            for _ in range(40):
                await store(node, queue, 1, nbytes=SEGMENT_BYTES // 2)
                await trio.sleep(1)
            await after_scans(lambda: stored_bytes(node) < FEW)
            assert node.group.statistics().retained_bytes < 1_000
            assert [each.lag for each in await mq.admin.groups() if each.group == "g"] == [1]
            assert len(await mq.admin.query_by_key("jobs", "long")) == 1
            assert [each.body for each in received].count(b"long") == 1
            await received[0].nak(delay=0)
            await after_scans(lambda: [each.body for each in received].count(b"long") == 2)
            await received[-1].ack()
            await after_scans(lambda: not node.state.queues.pins and node.group.first_position)
        assert {each.expired for each in await mq.admin.groups()} == {0}


async def test_tasks_that_are_finished_behind_a_running_one_are_gone_within_20_s(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await declare(mq, 0, WORK, "g")
        for body in ("long", *map(str, range(9))):
            await mq.send("jobs", body, keys=body)
        async with working(mq, "jobs", "g") as received:
            await wait_until(lambda: len(received) == 10)
            await trio.sleep(21)
            assert await mq.admin.query_by_key("jobs", "3") == []
            assert await finish_all(mq, "listeners", broadcast=True, start="first") == []
            assert await mq.admin.purge_topic("jobs") == 1
            assert await mq.admin.query_by_key("jobs", "long") == []


async def test_a_slow_commit_of_a_floor_does_not_delay_the_next_scan(tmp_path, monkeypatch):
    async def slowly(propose):
        await trio.sleep(5)
        return await is_committed(propose)

    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await declare(mq, 0, WORK, "g")
        monkeypatch.setattr("broker.retention.hiding.is_committed", slowly)
        async with working(mq, "jobs", "g"):
            for key in "ab":
                await mq.send("jobs", key, keys=key)
                await trio.sleep(26)
                assert await mq.admin.query_by_key("jobs", key) == []


async def test_the_dead_letter_of_a_deleted_group_costs_its_own_size(tmp_path):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        await mq.admin.delete_group("g")
        await mq.admin.delete_topic("jobs")
        await mq.admin.create_topic("filler", queues=1, attributes=WORK)
        async with working(mq, "filler", "h"):
            await pass_traffic(node, 30)
            await after_scans(lambda: stored_bytes(node) < FEW)
        assert await read_all(mq, "%DLQ%g") == [b"0"]


async def test_a_topic_outlives_the_retention_of_its_raft_group_and_then_expires(tmp_path):
    group = {**SMALL, "retention_hours": 0.01, "delete_hour": -1}
    async with small_cluster(tmp_path, group=group) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("audit", queues=1, attributes={"reserve.time": 0.1})
        bodies = await send_among_garbage(mq, node, "audit", 60)
        await pass_traffic(node, 4)
        await trio.sleep(100)
        assert await read_all(mq, "audit") == bodies and await read_all(mq, "garbage") == []
        assert stored_bytes(node) < FEW and node.group.first_position == 0
        assert node.broker.topic_retention.sizes["audit"] == sum(
            node.state.reader.read_outline(node.state.queues.first_position("audit", 0, at)).size for at in range(60)
        )
        await trio.sleep(300)
        assert await read_all(mq, "audit") == [] and retained_files(node) == []


async def test_the_limit_of_age_reaches_ordinary_messages_in_retained_files(tmp_path):
    group = {**SMALL, "retention_hours": 0.05, "delete_hour": -1}
    async with small_cluster(tmp_path, group=group) as (mq, _, cluster):
        await declare(mq, 1, HELD, "offline")
        old, node = await compacted_audit(mq, cluster, 3)
        await trio.sleep(100)
        new = await send_among_garbage(mq, node, "audit", 3, first=3)
        await compact(mq, node)
        assert await read_all(mq, "audit") == old + new
        await trio.sleep(90)
        assert await read_all(mq, "audit") == new
        assert await finish_all(mq, "offline") == [b"0"]


async def test_a_topic_with_a_size_limit_keeps_its_newest_messages_and_counts_the_others(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("clicks", queues=2, attributes={"reserve.bytes": 11_500})
        await mq.admin.create_group("slow", topics=["clicks"])
        for queue_id in (0, 1, 0):
            await store(node, "clicks", 8, queue_id=queue_id, nbytes=1_000)
        await trio.sleep(25)
        assert [node.state.queues.offsets_of("clicks", each) for each in (0, 1)] == [(8, 16), (6, 8)]
        assert node.broker.expired.of("slow", "clicks") == 14


async def test_the_size_limit_of_the_log_takes_ordinary_messages_before_long_lived_ones(tmp_path):
    group = {**SMALL, "retention_bytes": 12 * SEGMENT_BYTES}
    async with small_cluster(tmp_path, group=group) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("audit", queues=1, attributes=KEPT)
        await mq.admin.create_topic("filler", queues=1)
        await store(node, "audit", 3, nbytes=SEGMENT_BYTES // 2)
        assert await pass_traffic(node, 40) <= 13
        assert node.state.queues.offsets_of("audit", 0) == (0, 3)
        low, high = node.state.queues.offsets_of("filler", 0)
        assert 3 <= high - low < 12


@pytest.mark.parametrize("old", ["unread", "dead"])
async def test_one_old_message_keeps_neither_the_log_nor_delayed_messages(tmp_path, old):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, HELD)
        if old == "dead":
            await reject(mq, "g")
        await mq.admin.create_topic("later", attributes=HELD)
        for number in range(3):
            await mq.send("later", str(number), delay=101)
        assert await pass_traffic(cluster.nodes["n0"], 40) <= 6
        await trio.sleep(30)
        if old == "dead":
            assert await mq.admin.resend_dead_letters("g") == 1
        assert await finish_all(mq, "g") == [b"0"]
        assert sorted(await finish_all(mq, "h", "later")) == [b"0", b"1", b"2"]


@pytest.mark.parametrize("limit", ["trim", "reserve.time"])
async def test_an_ordered_pop_in_an_ordinary_topic_is_spared(tmp_path, limit):
    async with small_cluster(tmp_path, group=SHORT if limit == "trim" else SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 2, {} if limit == "trim" else {limit: 0.002}, "g")
        await log(node, "pop_ordered", "g", "jobs", 0, 0, 1, "a", [[0, 0, 20_000, False]])
        await pass_traffic(node)
        async with mq.subscribe("jobs", group="g", pop=True, orderly=True) as inbox:
            message = await receive(inbox)
            assert (message.body, message.reconsume_times) == (b"0", 1)


@pytest.mark.parametrize("lost", [None, "consumequeue", "index", "raft/checkpoint"])
@pytest.mark.usefixtures("quick_scans")
async def test_a_restart_serves_the_same_messages_whatever_index_it_has_lost(tmp_path, lost):
    async with small_cluster(tmp_path, index_segment_keys=16) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await mq.send("jobs", "long", keys="long")
        await log(node, "pop", [["g", "jobs", 0, 1, 0, 1, 3_000_000, 0b1]])
        await mq.send("jobs", "finished", keys="finished")
        await log(node, "pop", [["g", "jobs", 0, 2, 1, 2, 1, 0]])
        await mq.admin.create_topic("again", queues=1)
        await send_among_garbage(mq, node, "again", 2)
        bodies, _ = await compacted_audit(mq, cluster)
        # The retained files keep these, because they are dense.
        await mq.admin.delete_topic("again")
        await mq.admin.create_topic("again", queues=1)
        await mq.send("again", "new")
        await log(node, "topic_floor", "audit", [[0, 2]], True)
        await compact(mq, node)
        folder = Path(node.config.data_dir)
        await cluster.kill("n0")
        if lost is not None:
            (shutil.rmtree if (folder / lost).is_dir() else Path.unlink)(folder / lost)
        node = await cluster.start("n0")
        await cluster.leader()
        assert stored_bodies(node) == bodies[2:] and stored_bodies(node, "again") == [b"new"]
        found = [len(node.state.index.lookup("jobs", key, 9, 0, 1 << 62)) for key in ("long", "finished")]
        assert found[0] == 1 and list(node.state.queues.pinned("jobs", 0)) == [0]
        assert len(node.state.index.lookup("audit", "k7", 9, 0, 1 << 62)) == 1


@pytest.mark.usefixtures("quick_scans")
async def test_a_damaged_queue_file_and_key_index_are_repaired_from_retained_files(tmp_path):
    async with small_cluster(tmp_path, index_segment_keys=16) as (mq, _, cluster):
        bodies, node = await compacted_audit(mq, cluster)
        empty_files(node.config.data_dir, "consumequeue/audit/0/*", "index/*")
        node.state.queues.ahead.clear()

        def is_repaired():
            try:
                return stored_bodies(node) == bodies and node.state.index.lookup("audit", "k7", 9, 0, 1 << 62)
            except OSError:
                return False

        await after_scans(is_repaired)


@pytest.mark.usefixtures("quick_scans")
async def test_the_key_index_shrinks_with_the_log(tmp_path):
    async with small_cluster(tmp_path, index_segment_keys=16) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("garbage", queues=1)
        await mq.send("audit", "kept", keys="kept")
        for number in range(160):
            await mq.send("garbage", bytes(500), keys=str(number))
        await compact(mq, node)
        await after_scans(lambda: sum(count for _name, count in node.state.index.snapshot()["segments"]) <= 2)
        assert [each.body for each in await mq.admin.query_by_key("audit", "kept")] == [b"kept"]


async def test_a_retry_is_deduplicated_although_its_original_is_finished_and_old(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.send("audit", "keeps the log")
        await declare(mq, 0, WORK, "g")
        async with working(mq, "jobs", "g") as received:
            await mq.send("jobs", "once", message_id="order-1")
            await store(node, "jobs", 8, nbytes=SEGMENT_BYTES * 3 // 4)
            await trio.sleep(45)
            await mq.send("jobs", "once", message_id="order-1")
            await after_scans(lambda: node.group.log_position)
        assert [each.body for each in received].count(b"once") == 1


async def test_an_open_transaction_is_pinned(tmp_path):
    async with small_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, HELD, "g")
        producer = mq.transaction_producer("shop", lambda _message: None)
        async with producer.transaction("jobs", "slow"):
            async with producer.transaction("jobs", "quick"):
                pass
            assert await pass_traffic(node) <= 6
            assert list(node.state.queues.pinned("RMQ_SYS_TRANS_HALF_TOPIC", 0)) == [0]
        assert await finish_all(mq, "g") == [b"quick", b"slow"]


async def test_a_member_of_the_previous_release_prevents_compaction(tmp_path, monkeypatch):
    async with small_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        monkeypatch.setattr(node.group, "older_members", lambda version: ["n1"] * (version >= 7))
        await declare(mq, 1, HELD)
        assert await pass_traffic(node) > 10 and retained_files(node) == []
        with pytest.raises(Exception, match=r"n1 cannot honour reserve\.time"):
            await mq.admin.create_topic("audit", attributes=KEPT)
        monkeypatch.undo()
        await after_scans(lambda: stored_bytes(node) < FEW)


# Several replicas.


@pytest.mark.usefixtures("quick_scans")
async def test_an_empty_node_installs_the_retained_files(tmp_path):
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        bodies, leader = await compacted_audit(mq, cluster)
        name = follower_of(cluster, leader)
        await cluster.kill(name)
        shutil.rmtree(tmp_path / name)
        node = await cluster.start(name)
        await after_scans(lambda: node.group.is_serving and stored_bodies(node) == bodies)
        assert node.group.counters["installs"] == 1


async def test_an_absent_member_is_awaited_while_there_is_space(tmp_path):
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        bodies, leader = await compacted_audit(mq, cluster, 3)
        name = follower_of(cluster, leader)
        await cluster.kill(name)
        bodies += await send_among_garbage(mq, leader, "audit", 30, first=3)
        await mq.admin.purge_topic("garbage")
        await trio.sleep(60)
        node = await cluster.start(name)
        await after_scans(lambda: stored_bodies(node) == bodies and stored_bytes(leader) < FEW)
        assert node.group.counters["installs"] == 0


async def test_an_install_keeps_the_retained_files_that_the_node_has(tmp_path):
    async with small_cluster(tmp_path, 3, group={**SMALL, "retention_bytes": 8 * SEGMENT_BYTES}) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await mq.admin.create_topic("audit", queues=1, attributes=HELD)
        await store(leader, "audit", 1, nbytes=SEGMENT_BYTES // 3)
        await compact(mq, leader, *cluster.nodes.values())
        name = follower_of(cluster, leader)
        own = retained_files(cluster.nodes[name])[0]
        inode = own.stat().st_ino
        await cluster.kill(name)
        await send_among_garbage(mq, leader, "audit", 30)
        await pass_traffic(leader)
        node = await cluster.start(name)
        await after_scans(lambda: node.group.is_serving and stored_bodies(node) == stored_bodies(leader))
        assert node.group.counters["installs"] == 1 and own.stat().st_ino == inode


@pytest.mark.parametrize("damage", ["block", "trailer", "file", "folder"])
@pytest.mark.usefixtures("quick_scans")
async def test_replicas_repair_each_others_retained_files(tmp_path, damage):
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        bodies, leader = await compacted_audit(mq, cluster)
        for name in [name for name, node in cluster.nodes.items() if node is not leader]:
            path = retained_files(cluster.nodes[name])[0]
            await cluster.kill(name)
            {
                "block": lambda path: flip_byte(path, 500),
                "trailer": lambda path: flip_byte(path, -20),
                "file": Path.unlink,
                "folder": lambda path: shutil.rmtree(path.parent),
            }[damage](path)
            node = await cluster.start(name)
            await after_scans(lambda node=node: node.group.is_serving and stored_bodies(node) == bodies)
            assert node.group.statistics().counters["retained_repairs"] and not node.group.counters["installs"]
            assert node.group.first_position == 0 and not node.group.statistics().retained_damaged


@pytest.mark.usefixtures("quick_scans")
async def test_a_rebuild_from_a_damaged_retained_file_installs_a_peers(tmp_path):
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        bodies, leader = await compacted_audit(mq, cluster)
        name = follower_of(cluster, leader)
        path = retained_files(cluster.nodes[name])[0]
        await cluster.kill(name)
        flip_byte(path, 500)
        shutil.rmtree(tmp_path / name / "consumequeue")
        node = await cluster.start(name)
        await after_scans(lambda: node.group.is_serving and stored_bodies(node) == bodies)


async def rebuild(cluster):
    await cluster.kill("n0")
    shutil.rmtree(cluster.folder / "n0" / "consumequeue")
    node = await cluster.start("n0")
    await cluster.leader()
    return node


@pytest.mark.usefixtures("quick_scans")
async def test_a_rebuild_copies_each_queue_entry_only_a_few_times(tmp_path, monkeypatch):
    count, copied, append = 10_000, [], QueueTable.append

    def counting_append(table, queue, units):
        copied.append(len(queue.tail) + len(units))
        append(table, queue, units)

    async with small_cluster(tmp_path, group={"segment_bytes": 1 << 20}, queue_flush_bytes=4_096) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        for topic in ("audit", "garbage"):
            await mq.admin.create_topic(topic, queues=1)
        for _ in range(10):
            await store(node, "audit", count // 10)
            await store(node, "garbage", 1, nbytes=400_000)
        end = node.group.end_position
        for _ in range(4):
            await store(node, "garbage", 1, nbytes=800_000)
        await mq.admin.purge_topic("garbage")
        await after_scans(lambda: node.group.log_position >= end)
        units = node.state.queues.units("audit", 0, 0, count)
        monkeypatch.setattr(QueueTable, "append", counting_append)
        node = await rebuild(cluster)
        assert node.state.queues.units("audit", 0, 0, count) == units
        assert len(units) <= sum(copied) <= 2 * len(units)
        assert len(copied) <= count // 1_000, "several blocks are indexed at once"


@pytest.mark.parametrize("is_native", [True, False])
@pytest.mark.usefixtures("quick_scans")
async def test_a_rebuild_gives_the_same_queues_and_finds_each_key_in_its_second(tmp_path, monkeypatch, is_native):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        node, sent = cluster.nodes["n0"], {}
        await mq.admin.create_topic("audit", queues=3)
        for number in range(30):
            await mq.send("audit", "x", keys=f"k{number}", tag=f"t{number}")
            sent[f"k{number}"] = node.state.staging.last_store_ms
            await mq.send("audit", "later", delay=3_600)
            await trio.sleep(0.3)
        await compact(mq, node)
        await mq.admin.purge_topic("audit", before=sent["k4"])

        def indexed(state):
            queues = [state.queues.get(*each) for each in [("audit", 0), ("audit", 1), ("audit", 2), (TIMER_TOPIC, 0)]]
            found = [state.index.lookup("audit", key, 9, ms, ms) for key, ms in list(sent.items())[4:]]
            assert all(found)
            return found, [state.queues.units(each.topic, each.queue_id, each.min_offset, 99) for each in queues]

        before = indexed(node.state)
        await node.state.checkpoint()
        if not is_native:
            monkeypatch.setattr("broker.state.staging.hot", None)
        assert indexed((await rebuild(cluster)).state) == before


async def test_without_a_peer_a_damaged_message_is_an_error_until_it_is_purged(tmp_path):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        _bodies, node = await compacted_audit(mq, cluster)
        await cluster.kill("n0")
        flip_byte(retained_files(node)[0], 500)
        node = await cluster.start("n0")
        await cluster.leader()
        with pytest.raises(Exception, match="log"):
            await read_all(mq, "audit")
        await trio.sleep(30)
        assert node.group.statistics().retained_damaged == 1
        await mq.send("other", "the node still serves")
        await mq.admin.purge_topic("audit")
        await after_scans(lambda: not node.group.statistics().retained_damaged)


async def test_a_size_limit_hides_no_more_than_it_must_if_sizes_differ(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("clicks", queues=1, attributes={"reserve.bytes": 50_000})
        await store(node, "clicks", 1, nbytes=100_000)
        await store(node, "clicks", 100, nbytes=100)
        await trio.sleep(45)
        assert node.state.queues.offsets_of("clicks", 0) == (1, 101)
        await store(node, "clicks", 1, nbytes=40_000)
        await trio.sleep(11)
        assert 40 < node.state.queues.min_offset("clicks", 0) < 60


async def audit_in_files(mq, cluster, count):
    """Leave `count` messages of "audit" in a retained file each, and empty a follower. Return the leader and its id."""
    leader = cluster.nodes[await cluster.leader()]
    await mq.admin.create_topic("audit", queues=1)
    for _ in range(count):
        await store(leader, "audit", 1, nbytes=SEGMENT_BYTES // 3)
        await compact(mq, leader, *cluster.nodes.values())
    await cluster.kill(name := follower_of(cluster, leader))
    shutil.rmtree(cluster.folder / name)
    return leader, name


@pytest.mark.usefixtures("quick_scans")
async def test_an_install_that_waits_for_damaged_files_does_not_prevent_their_repair(tmp_path):
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        leader, name = await audit_in_files(mq, cluster, 2)
        bodies = stored_bodies(leader)
        await store(leader, "other", 1)  # the repairs must wait for checkpoints, so the leases come first
        for number, node in enumerate(cluster.nodes.values()):
            flip_byte([path for path in retained_files(node) if path.stat().st_size > 1_000][number], 500)
            assert None in stored_bodies(node)
        node = await cluster.start(name)
        await after_scans(lambda: node.group.is_serving and stored_bodies(node) == bodies)


@pytest.mark.usefixtures("quick_scans")
async def test_a_message_that_no_peer_can_supply_does_not_stop_compaction(tmp_path):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        _bodies, node = await compacted_audit(mq, cluster)
        flip_byte(retained_files(node)[-1], 500)
        assert None in stored_bodies(node)
        await compact(mq, node)
        assert node.group.statistics().retained_damaged == 1


@pytest.mark.usefixtures("quick_scans")
async def test_two_replicas_repair_each_other_although_neighbouring_blocks_are_damaged(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger.store.retained.BLOCK_BYTES", block_bytes := 1_000)
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        bodies, leader = await compacted_audit(mq, cluster)
        await cluster.kill(follower_of(cluster, leader))
        # The second replica's damaged block lies between those of the first, so neither can copy one intact range.
        for node, blocks in zip(cluster.nodes.values(), ((0.5, 5.5), (3,)), strict=True):
            for block in blocks:
                flip_byte(retained_files(node)[0], int(block * block_bytes))
        await after_scans(lambda: [stored_bodies(node) for node in cluster.nodes.values()] == [bodies] * 2)


@pytest.mark.parametrize("name", ["base.1", "base"])
@pytest.mark.usefixtures("quick_scans")
async def test_a_base_record_that_finds_no_space_leaves_no_copies_and_loses_nothing(tmp_path, monkeypatch, name):
    write_atomic, failures = RealFiles.write_atomic, []

    def write_unless_base(files, path, data):
        if path.endswith(f"/{name}"):
            failures.append(path)
            raise OSError(errno.ENOSPC, "No space left on device")
        write_atomic(files, path, data)

    async with small_cluster(tmp_path) as (mq, _, cluster):
        bodies, node = await compacted_audit(mq, cluster, 3)
        before = retained_files(node)
        with monkeypatch.context() as patch:
            patch.setattr(RealFiles, "write_atomic", write_unless_base)
            bodies += await send_among_garbage(mq, node, "audit", 15, first=3)
            await mq.admin.purge_topic("garbage")
            await after_scans(lambda: len(failures) > 2)
            # If the first copy of the record was written, a restart needs the new file.
            await after_scans(lambda: (retained_files(node) == before) == (name == "base.1"))
            await cluster.kill("n0")
        node = await cluster.start("n0")
        await cluster.leader()
        assert stored_bodies(node) == bodies


@pytest.mark.usefixtures("quick_scans")
async def test_a_restart_syncs_the_renames_of_a_killed_compaction_before_it_deletes(tmp_path, monkeypatch):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        _bodies, node = await compacted_audit(mq, cluster, 3)
        await cluster.kill("n0")
        folder, calls = node.config.group.data_dir, []
        replaced = [f"{folder}/log/{0:020d}", f"{folder}/retained/{0:020d}-{1:020d}-{0:016x}"]
        for path in replaced:
            RealFiles().open(path, create=True).close()
        for name in ("sync_dir", "unlink"):
            call = getattr(RealFiles, name)
            monkeypatch.setattr(RealFiles, name, lambda files, path, call=call: calls.append(path) or call(files, path))
        await cluster.start("n0")
        assert {folder, f"{folder}/retained"} <= set(calls[: min(map(calls.index, replaced))])


@pytest.mark.parametrize("reader", ["scrubber", "copy"])
@pytest.mark.usefixtures("quick_scans")
async def test_a_running_node_finds_and_repairs_a_damaged_block_index(tmp_path, monkeypatch, reader):
    if reader == "scrubber":
        monkeypatch.setattr("dledger.store.log_reader.SCRUB_EVERY_SECONDS", 10)
    async with small_cluster(tmp_path) as (mq, _, cluster):
        bodies, node = await compacted_audit(mq, cluster, 3)
        flip_byte(retained_files(node)[0], -60)
        if reader == "copy":
            info = node.group.manifest().retained[0]
            assert await node.group.read_retained_file(info.id, 0, info.nbytes) is None
        await after_scans(lambda: node.group.statistics().counters["retained_repairs"])
        await cluster.kill("n0")
        node = await cluster.start("n0")
        await cluster.leader()
        assert stored_bodies(node) == bodies


@pytest.mark.parametrize(
    "damage",
    [
        lambda at, size: (0, 0),
        lambda at, size: (at + (1 << 40), size),
        lambda at, size: (at + 1, size),
        lambda at, size: (at, size - 1),
    ],
    ids=["zeros", "far position", "near position", "size"],
)
@pytest.mark.parametrize("offset", [0, 4, 8])
@pytest.mark.usefixtures("quick_scans")
async def test_a_corrupt_queue_entry_does_not_make_compaction_drop_its_message(tmp_path, damage, offset):
    """With quick scans, a round of compaction also meets the queue while it is being repaired."""
    async with small_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.send("first", "keeps the log")
        await mq.admin.create_topic("audit", queues=1)
        bodies = await send_among_garbage(mq, node, "audit", 9)
        node.state.queues.flush()
        path = tmp_path / "n0" / "consumequeue" / "audit" / "0" / f"{0:020d}"
        units = [list(unit) for unit in UNIT.iter_unpack(path.read_bytes())]
        units[offset][:2] = damage(*units[offset][:2])
        path.write_bytes(b"".join(UNIT.pack(*unit) for unit in units))
        await compact(mq, node)
        await cluster.kill("n0")
        shutil.rmtree(path.parent)
        node = await cluster.start("n0")
        await cluster.leader()
        assert stored_bodies(node) == bodies


@pytest.mark.usefixtures("quick_scans")
async def test_a_follower_without_space_for_an_install_does_not_keep_the_files_of_its_peers(tmp_path, monkeypatch):
    failures = []

    def put(*_arguments):
        failures.append(None)
        raise OSError(errno.ENOSPC, "No space left on device")

    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        leader, name = await audit_in_files(mq, cluster, 5)
        with monkeypatch.context() as patch:
            patch.setattr("dledger.store.incoming.IncomingLog.put", put)
            node = await cluster.start(name)
            await after_scans(lambda: len(failures) > 4)
            await log(leader, "topic_floor", "audit", [[0, 4]], True)
            await after_scans(lambda: leader.group.statistics().retained_bytes < SEGMENT_BYTES // 2)
        await after_scans(lambda: node.group.is_serving and stored_bodies(node) == [bytes(SEGMENT_BYTES // 3)])


async def test_a_power_loss_during_a_slow_sync_of_the_log_leaves_a_usable_checkpoint(tmp_path, monkeypatch):
    async def stall(_store):
        await trio.sleep_forever()

    async with small_cluster(tmp_path) as (mq, _, cluster):
        bodies, node = await compacted_audit(mq, cluster, 3)
        await trio.sleep(2)
        number, synced = divmod(node.group.end_position, SEGMENT_BYTES)
        with monkeypatch.context() as patch:
            patch.setattr("dledger.store.log_store.LogStore.sync", stall)
            await store(node, "audit", 1)
            for _ in range(2):
                node.state.checkpoint_soon()
                await trio.sleep(2)
            await cluster.kill("n0")
        path = tmp_path / "n0" / "raft" / "log" / f"{number * SEGMENT_BYTES:020d}"
        path.write_bytes(path.read_bytes()[:synced].ljust(SEGMENT_BYTES, b"\0"))
        node = await cluster.start("n0")
        await cluster.leader()
        assert stored_bodies(node) == bodies


@pytest.mark.usefixtures("quick_scans")
async def test_a_scan_of_retained_files_fails_if_a_trim_overtakes_it(tmp_path):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        _bodies, node = await compacted_audit(mq, cluster, 3)
        end = node.group.log_position
        await mq.admin.purge_topic("audit")
        await after_scans(lambda: node.group.first_position >= end)
        assert not await read_records(node.group, 0, end, lambda *_record: None)


@pytest.mark.usefixtures("quick_scans")
async def test_a_running_node_repairs_a_queue_file_and_a_retained_file_together(tmp_path):
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        bodies, node = await compacted_audit(mq, cluster)
        node.state.queues.flush()
        flip_byte(retained_files(node)[0], 500)
        empty_files(node.config.data_dir, "consumequeue/audit/0/*")
        node.state.queues.ahead.clear()

        def is_repaired():
            try:
                return stored_bodies(node) == bodies
            except OSError:
                return False

        await after_scans(is_repaired)


@pytest.mark.usefixtures("quick_scans")
async def test_replicas_that_must_all_rebuild_repair_each_others_retained_files(tmp_path):
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await mq.admin.create_topic("audit", queues=1)
        for _ in range(3):
            await store(leader, "audit", 1, nbytes=SEGMENT_BYTES // 3)
            await compact(mq, leader, *cluster.nodes.values())
        bodies = stored_bodies(leader)
        for number, (name, node) in enumerate(list(cluster.nodes.items())):
            await cluster.kill(name)
            flip_byte([path for path in retained_files(node) if path.stat().st_size > 1_000][number], 500)
            shutil.rmtree(tmp_path / name / "consumequeue")
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                for name in cluster.configs:
                    nursery.start_soon(cluster.start, name)
            await after_scans(
                lambda: all(n.group.is_serving and stored_bodies(n) == bodies for n in cluster.nodes.values())
            )


@pytest.mark.usefixtures("quick_scans")
async def test_a_corrupt_first_queue_entry_that_keeps_the_order_loses_nothing(tmp_path):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        _bodies, node = await compacted_audit(mq, cluster, 3)
        await mq.admin.create_topic("late", queues=1)
        await store(node, "late", 3, nbytes=SEGMENT_BYTES // 4)
        bodies = stored_bodies(node, "late")
        node.state.queues.flush()
        path = tmp_path / "n0" / "consumequeue" / "late" / "0" / f"{0:020d}"
        path.write_bytes(bytes(8) + path.read_bytes()[8:])
        await compact(mq, node)
        await cluster.kill("n0")
        shutil.rmtree(path.parent)
        node = await cluster.start("n0")
        await cluster.leader()
        assert stored_bodies(node, "late") == bodies


@pytest.mark.usefixtures("quick_scans")
async def test_a_starting_node_leaves_the_space_for_compaction_free(tmp_path, monkeypatch):
    async with small_cluster(tmp_path) as (mq, _, cluster):
        _bodies, node = await compacted_audit(mq, cluster, 3)
        end = node.group.end_position
        await cluster.kill("n0")
        spare = Path(node.config.group.data_dir, "log", f"{end - end % SEGMENT_BYTES + SEGMENT_BYTES:020d}")
        RealFiles().unlink(str(spare))
        monkeypatch.setattr(RealFiles, "free_space", lambda *_: (2 * SEGMENT_BYTES, 30 * SEGMENT_BYTES))
        await cluster.start("n0")
        await after_scans(lambda: spare.exists() or not cluster.nodes["n0"].group.statistics().disk_ok)
        assert not RealFiles().exists(str(spare))


@pytest.mark.usefixtures("quick_scans")
async def test_a_failed_install_keeps_the_intact_blocks_of_the_nodes_own_file(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger.store.retained.BLOCK_BYTES", 1_000)
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("audit", queues=1, attributes=HELD)
        await send_among_garbage(mq, node, "audit", 30)
        await compact(mq, node)
        await trio.sleep(10)
        manifest, folder = node.group.manifest(), Path(node.config.group.data_dir)
        await cluster.kill("n0")
        flip_byte(own := max(retained_files(node), key=lambda path: path.stat().st_size), 500)
        with closing(IncomingLog.open(cluster.env.files, str(folder), manifest)) as incoming:
            for base, offset, nbytes in incoming.missing():
                data = (folder / "log" / f"{base:020d}").read_bytes()[offset : offset + nbytes]
                incoming.put(base, offset, data, crc32(data))
            with pytest.raises(LogDamaged, match="is damaged"):
                incoming.finish((folder / "checkpoint").read_bytes())
        assert own.exists()


@pytest.mark.usefixtures("quick_scans")
@pytest.mark.parametrize("is_rewritten", [False, True], ids=["same file", "other file"])
async def test_an_install_replaces_an_own_file_with_unnoticed_damage(tmp_path, monkeypatch, is_rewritten):
    async with small_cluster(tmp_path, 3) as (mq, _, cluster):
        await mq.admin.create_topic("first", queues=1)
        await mq.send("first", b"prevents a trim")
        leader, name = await audit_in_files(mq, cluster, 2)
        node = await cluster.start(name)
        await after_scans(lambda: node.group.is_serving and stored_bodies(node) == stored_bodies(leader))
        await trio.sleep(30)
        own = next(path for path in retained_files(node) if path.stat().st_size > 1_000)
        await cluster.kill(name)
        flip_byte(own, 500)
        bodies = stored_bodies(leader)
        if is_rewritten:
            await log(leader, "topic_floor", "audit", [[0, 1]], True)
        monkeypatch.setattr("dledger.compaction.PeerNeeds.wanted_from", lambda _: 2**62)  # do not wait for it
        await compact(mq, leader, *cluster.nodes.values())
        assert is_rewritten != any(path.name == own.name for path in retained_files(leader))
        node = await cluster.start(name)
        await after_scans(lambda: node.group._life.counters["installs"] and node.group.is_serving)
        assert node.group._life.counters["reopened"] > 1
        assert is_rewritten or stored_bodies(node) == bodies


async def test_the_repair_of_index_rows_of_moved_messages_keeps_later_times_searchable(tmp_path):
    async with small_cluster(tmp_path, index_segment_keys=16) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        index = node.state.index
        await mq.admin.create_topic("moved", queues=1)
        for number in range(8):
            await mq.send("moved", "x", keys=str(number))
        await trio.sleep(100)
        begin_ms = node.state.env.clock.wall_ms() - 10_000
        await mq.send("other", "x", keys="k")
        await move(node, "moved")
        await wait_until(lambda: len(index.segments_before(1 << 62)) == 2)
        flip_byte(Path((segment := index.segments_before(1 << 62)[-1]).path), -1)
        assert index.rows_of(segment) is None
        await wait_until(lambda: not index.lost)
        assert len(index.lookup("other", "k", 9, begin_ms, 1 << 62)) == 1
