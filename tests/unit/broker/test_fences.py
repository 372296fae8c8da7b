"""The deletion of a topic fences the messages that still wait for it."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.compaction import read_all
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.transactions import COMMIT, end, send_half, stored
from tests.support.client.jobs import WORK, declare, finish_all, send_retry
from tests.support.client.whole_cluster import second_raft_group, whole_cluster


def recreate(rig: ProcessorRig, topic: str) -> None:
    assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic}).code == ResponseCode.SUCCESS
    rig.create_topic(topic)


async def test_an_open_transaction_is_not_committed_to_the_next_topic(rig: ProcessorRig) -> None:
    old = send_half(rig, "old")
    recreate(rig, "T")
    new = send_half(rig, "new")
    assert end(rig, old, COMMIT).code == ResponseCode.TOPIC_NOT_EXIST
    assert end(rig, new, COMMIT).code == ResponseCode.SUCCESS
    assert [message.body for message in stored(rig, "T")] == [b"half new"]


async def test_no_fence_is_logged_while_a_member_cannot_read_it(rig: ProcessorRig) -> None:
    rig.group.protocols = {"n1": 3}
    recreate(rig, "T")
    assert rig.state.tables.fences.committed == {}


async def test_only_the_newest_fences_of_deleted_topics_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.state.fences.FENCES_MAX", 2)
    rig = ProcessorRig(tmp_path)
    deleted = [f"t{number}" for number in range(2 + len(rig.state.topics.committed))]
    for topic in (*deleted, "t0", "last"):
        rig.create_topic(topic)
        assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic}).code == ResponseCode.SUCCESS
    assert list(rig.state.tables.fences.committed) == [*deleted[2:], "t0", "last"]


async def test_queries_of_a_recreated_topic_find_no_former_message(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        sent = [await mq.send("orders", "old", keys=["k"], delay=delay) for delay in (None, 400)]
        await mq.admin.delete_topic("orders")
        await mq.admin.create_topic("orders", queues=1)
        await mq.send("orders", "new", keys=["k"])
        assert [each.body for each in await mq.admin.query_by_key("orders", "k")] == [b"new"]
        assert [await mq.admin.view(each.offset_message_id) for each in sent] == [None, None]


async def test_a_purge_is_remembered_for_as_long_as_its_topic_exists(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.state.fences.FENCES_MAX", 2)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.send("orders", "cancelled", delay=400)
        await mq.admin.purge_topic("orders")
        for name in map("t{}".format, range(30)):
            await mq.admin.create_topic(name, queues=1)
            await mq.admin.purge_topic(name)
            await mq.admin.delete_topic(name)
        assert cluster.nodes["n0"].state.tables.purges.committed.keys() & {"orders", "t0"} == {"orders"}
        await trio.sleep(410)
        assert await read_all(mq, "orders") == []


@pytest.mark.parametrize("removal", ["deletion", "purge", "purge by time"])
async def test_queries_do_not_find_the_half_message_of_a_removed_commit(tmp_path, removal):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        async with mq.transaction_producer("shop", bool).transaction("orders", "x") as transaction:
            pass
        await trio.sleep(2)
        assert await mq.admin.view(transaction.receipt.offset_message_id) is not None
        if removal == "deletion":
            await mq.admin.delete_topic("orders")
        else:
            await mq.admin.purge_topic("orders", before=None if removal == "purge" else mq.env.clock.wall_ms())
        assert await mq.admin.view(transaction.receipt.offset_message_id) is None


async def test_the_deletion_of_a_group_does_not_undo_the_purge_of_its_retries(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), second_raft_group(tmp_path, namesrv):
        await trio.sleep(15)
        await declare(mq, 0, WORK, "g")
        await trio.sleep(30)
        await send_retry(mq, cluster, level=5)
        await mq.admin.purge_topic("%RETRY%g")
        await mq.admin.delete_group("g")
        await trio.sleep(120)
        assert await finish_all(mq, "new") == []
