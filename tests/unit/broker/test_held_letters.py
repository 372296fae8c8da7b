"""Held dead letters and waiting tasks are kept or counted."""

from pathlib import Path
from unittest.mock import patch

import pytest
import trio
from msgspec.structs import replace

from broker.pop import migration
from broker.service import ignore_result
from broker.state.deletions import delete_topic
from broker.storage.key_index import KeyIndex
from quorate import QuorateError
from quorate._admin.drain import DrainAdmin
from tests.support.broker.compaction import NO_WINDOW, after_scans, flip_byte
from tests.support.broker.small_disks import DELETING, fill_to, interleave, small_disks
from tests.support.broker.trims import SHORT, SMALL, fill_segments, log, pass_traffic
from tests.support.client.jobs import (
    HELD,
    WORK,
    declare,
    expire,
    fill,
    finish_all,
    receive,
    reject,
    send_retry,
    send_tagged,
)
from tests.support.client.whole_cluster import whole_cluster


async def leave_letter(mq, *, is_watched):
    await declare(mq, 0, WORK, "g", "other")
    await trio.sleep(22)
    await mq.send("jobs", b"0")
    await reject(mq, "g")
    await finish_all(mq, "other")
    if is_watched:
        assert await finish_all(mq, "alerts", "%DLQ%g", start="first") == [b"0"]
    await mq.admin.delete_group("g")


async def force_trim(mq, node, foreign):
    await mq.admin.create_topic("backlog", queues=1, attributes=HELD)
    await trio.sleep(12)
    await interleave(node, 10, backlog=10)
    fill_to(foreign, node, 0.91)
    await after_scans(lambda: node.group.first_position)
    foreign.clear()
    await trio.sleep(30)


def counted(node, topic):
    return sum(node.broker.expired.counts.get(topic, {}).values())


@pytest.mark.parametrize("is_watched", [False, True])
async def test_dead_letters_stay_when_their_group_is_created_again(tmp_path, is_watched):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await leave_letter(mq, is_watched=is_watched)
        await pass_traffic(node)
        assert len(await mq.admin.dead_letters("g")) == 1
        await mq.admin.create_group("g")
        await pass_traffic(node)
        assert (len(await mq.admin.dead_letters("g")), counted(node, "%DLQ%g")) == (1, 0)


@pytest.mark.parametrize("is_watched", [False, True])
async def test_a_forced_trim_counts_a_deleted_groups_dead_letter(tmp_path, monkeypatch, is_watched):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await leave_letter(mq, is_watched=is_watched)
        await force_trim(mq, node, foreign)
        assert (len(await mq.admin.dead_letters("g")), counted(node, "%DLQ%g")) == (0, 1)


async def test_a_forced_trim_counts_a_task_that_waits_for_a_new_group(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g", "other")
        await send_tagged(mq, "a")
        assert await finish_all(mq, "g", filter="a") == [b"a"]
        await send_tagged(mq, "a", "b")
        assert await finish_all(mq, "other", filter="b") == [b"b"]
        await mq.admin.delete_group("g")
        await force_trim(mq, node, foreign)
        await mq.admin.create_group("new", topics=["jobs"])
        got = await finish_all(mq, "new", filter="a")
        await trio.sleep(30)
        assert got or counted(node, "jobs")


async def test_a_forced_trim_counts_a_dead_letter_that_its_own_group_has_read(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        assert await finish_all(mq, "g", "%DLQ%g", start="first") == [b"0"]
        await trio.sleep(12)
        assert ("%DLQ%g", 0) in node.state.holds.found
        await force_trim(mq, node, foreign)
        assert (len(await mq.admin.dead_letters("g")), counted(node, "%DLQ%g")) == (0, 1)


@pytest.mark.parametrize("is_resent", [False, True])
async def test_a_popped_dead_letter_stays_until_it_is_acknowledged(tmp_path, is_resent):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        async with mq.subscribe("%DLQ%g", group="alerts", start="first", pop=True) as inbox:
            message = await receive(inbox)
            if is_resent:
                assert await mq.admin.resend_dead_letters("g") == 1
            await pass_traffic(node)
            message.retry()
        await trio.sleep(70)
        assert await finish_all(mq, "alerts", "%DLQ%g", pop=True) == [b"0"]


@pytest.mark.parametrize("is_watched", [False, True])
async def test_a_drain_reports_a_deleted_groups_held_dead_letters(tmp_path, is_watched):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await leave_letter(mq, is_watched=is_watched)
        report = await DrainAdmin(mq._instance).report("broker-a")
        assert [(each.kind, each.messages) for each in report.remaining] == [("dead-letters", 1)]


@pytest.mark.parametrize("topics", [[], ["jobs"]], ids=["created", "subscribed"])
async def test_a_deleted_groups_resent_letter_returns_to_a_queue_with_another_subscriber(tmp_path, topics):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await leave_letter(mq, is_watched=False)
        await pass_traffic(cluster.nodes["n0"])
        await mq.admin.create_group("g", topics=topics)
        assert await mq.admin.resend_dead_letters("g") == 1
        await trio.sleep(22)
        await mq.admin.delete_group("g")
        assert await finish_all(mq, "other") == [b"0"], f"{len(await mq.admin.dead_letters('g'))} letters remain"


@pytest.mark.parametrize("where", ["due retry", "closed queue"])
async def test_a_forced_trim_counts_a_task_that_no_subscriber_has_an_offset_for(tmp_path, monkeypatch, where):
    foreign = small_disks(monkeypatch)
    monkeypatch.setattr(migration, "ENTRIES_PER_SCAN", 0)
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        await declare(mq, 2, WORK, queues=2)
        if where == "due retry":
            await expire(mq, cluster, "old", 1)
            await mq.admin.delete_group("old")
        else:
            config = replace(cluster.nodes["n0"].state.topics.get("jobs"), read_queue_nums=1, write_queue_nums=1)
            await log(cluster.nodes["n0"], "topic_put", config)
        assert len(await finish_all(mq, "g", pop=True)) == 1
        await force_trim(mq, cluster.nodes["n0"], foreign)
        assert counted(cluster.nodes["n0"], "jobs") == 1


async def test_deleting_resent_letters_while_they_are_being_hidden_hides_no_later_letter(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 3, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes[await cluster.leader()]
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        letters = node.broker.topic_retention._letters
        search = letters.floors

        async def search_and_delete(position):
            if floors := await search(position):
                delete_topic(node.state, "%DLQ%g", ignore_result)
            return floors

        monkeypatch.setattr(letters, "floors", search_and_delete)
        assert await mq.admin.resend_dead_letters("g") == 1
        await fill_segments(node)
        await after_scans(lambda: node.state.topics.get("%DLQ%g") is None)
        await reject(mq, "g")
        await pass_traffic(node)
        assert len(await mq.admin.dead_letters("g")) == 1


@pytest.mark.parametrize("change", ["delete_group", "purge_topic", "delete_topic"])
async def test_the_retry_of_a_dead_letter_belongs_to_a_work_queue_that_is_declared_later(tmp_path, change):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await fill(mq, 1)
        await reject(mq, "g")
        async with mq.subscribe("%DLQ%g", group="old", start="first") as inbox:
            await (await receive(inbox)).nak(delay=30)
        await mq.admin.create_topic("%DLQ%g", attributes=WORK)
        await trio.sleep(25)  # the original is hidden
        await getattr(mq.admin, change)("old" if change == "delete_group" else "jobs")
        await trio.sleep(30)
        assert await finish_all(mq, "new" if change == "delete_group" else "old", "%DLQ%g") == [b"0"]


async def leave_letter_before_index_files(mq, cluster):
    await declare(mq, 1, HELD, "g")
    await reject(mq, "g")
    await mq.admin.create_topic("other", queues=1)
    for number in range(60):
        await mq.send("other", "x", keys=[f"k{number}"])
    await fill_segments(cluster.nodes["n0"])
    await trio.sleep(100)


async def test_a_damaged_key_index_does_not_stop_the_search_for_resent_letters(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL, index_segment_keys=16) as (mq, _, cluster):
        await leave_letter_before_index_files(mq, cluster)
        flip_byte(Path(cluster.nodes["n0"].state.index._segments[-1].path), 70)
        cluster.nodes["n0"].broker.topic_retention._letters._known.clear()  # as on a new leader
        await send_retry(mq, cluster)
        await trio.sleep(30)
        await mq.admin.resend_dead_letters("g")
        await after_scans(lambda: cluster.nodes["n0"].state.queues.min_offset("%DLQ%g", 0))


async def test_a_new_retry_does_not_repeat_the_search_of_the_key_index(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL, index_segment_keys=16) as (mq, _, cluster):
        await leave_letter_before_index_files(mq, cluster)
        with patch.object(KeyIndex, "_read", autospec=True, side_effect=KeyIndex._read) as read:
            for _ in range(2):
                await send_retry(mq, cluster)
                await trio.sleep(30)
                searches = read.call_count
                read.reset_mock()
        assert searches <= 1 < len(cluster.nodes["n0"].state.index._segments)


async def test_a_deleted_letter_cannot_be_resent(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await declare(mq, 2, {})
        await reject(mq, "g")
        (letter,) = await mq.admin.dead_letters("g")
        await mq.admin.delete_topic("%DLQ%g")
        await reject(mq, "g")
        with pytest.raises(QuorateError):
            await mq.admin.resend_dead_letters("g", letter.message_id)
