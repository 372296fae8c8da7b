"""Messages that retention deletes before a group has finished them are counted, once, and reported."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

import quorate
from broker.monitoring.message_metrics import MessageMetrics
from broker.node import BrokerNode
from broker.retention.expired import SCAN_INTERVAL_S
from broker.service import ignore_result
from quorate._admin.group_progress import _totals_of
from quorate.cluster.checkup import retention_findings
from quorate.console.pages.group_diagnosis import diagnose
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig
from quorate.remoting.codes import TIMER_TOPIC
from quorate.remoting.group_reports import GroupReport, TopicReport
from quorate.runtime.clock import next_tick
from tests.support.broker.compaction import (
    NO_WINDOW,
    compact,
    empty_files,
    flip_byte,
    retained_files,
)
from tests.support.broker.node_rig import cluster_of
from tests.support.broker.trims import SMALL, delete_all, fill_segments, log, store
from tests.support.client.jobs import HELD, WORK, declare, fill
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


async def prepare(node: BrokerNode) -> None:
    """Store 100 messages in queue 0 of T, of which group g has finished 10."""
    await log(node, "topic_put", TopicConfig(topic_name="T"))
    await log(node, "group_put", SubscriptionGroupConfig(group_name="g"))
    await store(node, "T", 100)
    await log(node, "offsets", [["g", "T", 0, 10]])


@pytest.mark.parametrize("pause_s", [0, 2 * SCAN_INTERVAL_S], ids=["before a scan", "after a scan"])
async def test_every_member_counts_a_message_once_however_the_offset_moves(tmp_path: Path, pause_s: float) -> None:
    async with cluster_of(3, tmp_path, group=SMALL) as (cluster, _):
        name = await cluster.leader()
        node = cluster.nodes[name]
        await prepare(node)
        await log(node, "group_put", SubscriptionGroupConfig(group_name="late"))
        await delete_all(node)
        await trio.sleep(pause_s)
        for offset in (100, 0, 100):
            await log(node, "offsets", [["g", "T", 0, offset], ["late", "T", 0, offset]])
        await store(node, "T", 5)
        await delete_all(node)
        await cluster.kill(name)
        await trio.sleep(2 * SCAN_INTERVAL_S)
        for each in cluster.nodes.values():
            assert each.broker.expired.counts == {"T": {"g": 95, "late": 5}}


async def test_a_restarted_node_counts_only_what_the_offsets_still_show(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path, group=SMALL) as (cluster, _):
        node = cluster.nodes[await cluster.leader()]
        await prepare(node)
        await log(node, "group_put", SubscriptionGroupConfig(group_name="in-time"))
        for offset in (0, 100):
            await log(node, "offsets", [["in-time", "T", 0, offset]])
        await delete_all(node)
        await wait_until(lambda: node.group.first_position > 0)
        await cluster.kill("n0")
        again = await cluster.start("n0")
        await trio.sleep(2 * SCAN_INTERVAL_S)
        assert again.broker.expired.counts == {"T": {"g": 90}}
        assert again.broker.expired.since_ms > node.broker.expired.since_ms


async def test_a_node_that_trimmed_alone_counts_nothing(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path, group=SMALL) as (cluster, _):
        node = cluster.nodes[await cluster.leader()]
        await prepare(node)
        node.state.trim(node.group.committed_position)
        await log(node, "offsets", [["g", "T", 0, 100]])
        assert node.broker.expired.of("g", "T") == 0


async def test_retries_new_queues_and_messages_in_flight_count(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path, group=SMALL) as (cluster, _):
        node = cluster.nodes[await cluster.leader()]
        await prepare(node)
        await trio.sleep(SCAN_INTERVAL_S)
        await log(node, "pop", [["g", "T", 0, 100, 10, 1, 3_600_000, 0b1011]])
        await store(node, "T", 20, queue_id=1)
        await store(node, "%RETRY%g", 2)
        await store(node, "%RETRY%g+T", 4)
        for _ in range(2):
            await delete_all(node)
            await trio.sleep(2 * SCAN_INTERVAL_S)
        assert node.broker.expired.counts == {"T": {"g": 23}, "%RETRY%g": {"g": 2}, "%RETRY%g+T": {"g": 4}}
        await log(node, "topic_del", "T")
        await log(node, "group_del", "g", True)
        assert not any(node.broker.expired.counts.values())


async def test_tools_warn_beforehand_and_report_the_loss(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with whole_cluster(tmp_path, group={**SMALL, "retention_hours": 0.01}) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await fill(mq, 100)
        await mq.admin.create_group("g")
        await mq.pull_consumer(group="g").commit(quorate.MessageQueue("jobs", "broker-a", 0), 0)
        assert await retention_findings(mq) == []
        await trio.sleep(30)
        assert ["will soon delete" in each.text for each in await retention_findings(mq)] == [True]

        await delete_all(node)
        (summary,) = await mq.admin.groups()
        assert (summary.lag, summary.expired) == (0, 100)
        assert [each.text for each in await retention_findings(mq)] == [
            "retention has deleted 100 of its messages unread"
        ]
        assert [each.kind for each in diagnose(await mq.admin.group_progress("g"))] == ["expired"]

        await trio.sleep(2 * SCAN_INTERVAL_S)
        assert caplog.text.count("retention deleted unread messages") == 1
        metrics = MessageMetrics(node.broker)
        list(metrics.measure())
        (family,) = (each for each in metrics.families({}) if each.name == "quorate_consumer_expired_messages")
        assert {each.labels["consumer_group"]: each.value for each in family.samples} == {"g": 100, "(overflow)": 0}


def test_the_count_of_an_older_broker_is_unknown() -> None:
    new = GroupReport(group="g", expired_since_ms=1, topics=[TopicReport(topic="T", expired=3)])
    totals = _totals_of([new, GroupReport(group="g", topics=[TopicReport(topic="T")])])
    assert (totals.expired, totals.expired_by_topic) == (None, (("T", 3),))


async def just_after_a_scan(node):
    clock = node.state.env.clock
    await clock.sleep_until(next_tick(clock, SCAN_INTERVAL_S) + 0.2)


async def trim_with_damaged_queue(node, topic):
    await fill_segments(node)
    await just_after_a_scan(node)
    node.state.queues.flush()
    if topic is not None:
        empty_files(node.config.data_dir, f"consumequeue/{topic}/0/*")
        node.state.queues.ahead.clear()
    assert node.group.trim_to(node.group.committed_position, is_forced=True)
    await trio.sleep(3 * SCAN_INTERVAL_S)


@pytest.mark.parametrize("damage", ["queue file", "retained file"])
async def test_a_delayed_message_is_counted_although_it_is_unreadable_at_the_trim(tmp_path, damage):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, HELD, "g")
        await mq.send("jobs", b"precious", delay=3_600)
        if damage == "retained file":
            await compact(mq, node)
            await trio.sleep(30)
            (path,) = (each for each in retained_files(node) if b"precious" in each.read_bytes())
            flip_byte(path, 50)
        await trim_with_damaged_queue(node, TIMER_TOPIC if damage == "queue file" else None)
        assert node.state.queues.offsets_of(TIMER_TOPIC, 0) == (1, 1)
        assert node.broker.expired.counts == {TIMER_TOPIC: {"": 1}}


async def test_popped_messages_are_counted_although_their_queue_is_unreadable_at_the_trim(tmp_path):
    async with cluster_of(1, tmp_path, group=SMALL) as (cluster, _):
        node = cluster.nodes[await cluster.leader()]
        await prepare(node)
        await just_after_a_scan(node)
        await log(node, "pop", [["g", "T", 0, 100, 10, 1, 3_600_000, 0b1011]])
        await trim_with_damaged_queue(node, "T")
        assert node.broker.expired.of("g", "T") == 3


async def test_a_trim_just_after_a_reload_is_counted(tmp_path):
    async with cluster_of(1, tmp_path, group=SMALL) as (cluster, _):
        node = cluster.nodes[await cluster.leader()]
        await prepare(node)
        await just_after_a_scan(node)
        await store(node, "T", 20, queue_id=1)
        runs = node.state.runs
        node.group._driver.reopen("as after a repair or an install")
        await wait_until(lambda: node.state.runs != runs and node.group.is_ready_leader)
        await delete_all(node)
        await trio.sleep(3 * SCAN_INTERVAL_S)
        assert node.broker.expired.of("g", "T") == 110


async def test_a_purge_does_not_erase_what_a_limit_has_taken_before(tmp_path):
    async with cluster_of(1, tmp_path, group=SMALL) as (cluster, _):
        node = cluster.nodes[await cluster.leader()]
        await prepare(node)
        await just_after_a_scan(node)
        await log(node, "topic_floor", "T", [[0, 60]], False)
        await log(node, "topic_floor", "T", [[0, 61]], True)
        await trio.sleep(3 * SCAN_INTERVAL_S)
        assert node.broker.expired.of("g", "T") == 50


@pytest.mark.parametrize(
    ("rows", "is_purge", "counted"), [([], False, 0), ([[0, 70]], False, 0), ([[1, 0]], True, 0), ([[0, 70]], True, 50)]
)
async def test_a_floor_counts_losses_only_in_the_queues_that_it_purges(tmp_path, rows, is_purge, counted):
    async with cluster_of(1, tmp_path, group=SMALL) as (cluster, _):
        node = cluster.nodes[await cluster.leader()]
        await prepare(node)
        await just_after_a_scan(node)
        await log(node, "topic_floor", "T", [[0, 60]], False)
        await log(node, "topic_floor", "T", rows, is_purge)
        assert node.broker.expired.counts.get("T", {}).get("g", 0) == counted


@pytest.mark.parametrize("awaits_floor", [False, True])
async def test_tasks_that_are_lost_just_before_the_first_subscription_are_counted(tmp_path, awaits_floor):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 100, WORK)
        await just_after_a_scan(node)
        await delete_all(node)
        await wait_until(lambda: not awaits_floor or node.state.queues.floor("jobs", 0))
        await mq.admin.create_group("g", topics=["jobs"])
        await wait_until(lambda: not node.broker.expired._is_scan_due, limit=3 * SCAN_INTERVAL_S)
        assert node.broker.expired.counts == {"jobs": {"": 100}}


@pytest.mark.parametrize("attributes", [HELD, WORK])
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize(("finished", "counts"), [(100, {}), (70, {"jobs": {"": 30}})])
async def test_deleting_the_only_group_after_a_trim_counts_only_unfinished_messages(
    tmp_path, attributes, clean, finished, counts
):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 100, attributes, "g")
        await just_after_a_scan(node)
        await log(node, "offsets", [["g", "jobs", 0, finished]])
        await delete_all(node)
        await log(node, "group_del", "g", clean)
        await wait_until(lambda: not node.broker.expired._is_scan_due, limit=3 * SCAN_INTERVAL_S)
        assert {topic: +each for topic, each in node.broker.expired.counts.items() if +each} == counts


async def test_all_members_count_alike_if_the_only_group_is_recreated_after_a_trim(tmp_path):
    async with whole_cluster(tmp_path, 3, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes[await cluster.leader()]
        await declare(mq, 100, HELD, "g")
        await just_after_a_scan(node)
        await log(node, "offsets", [["g", "jobs", 0, 70]])
        await delete_all(node)
        node.state.proposer.propose_op(("group_del", "g", True), ignore_result)
        await log(node, "group_put", SubscriptionGroupConfig(group_name="g"))
        members = [each.broker.expired for each in cluster.nodes.values()]
        await wait_until(lambda: all(each.counts for each in members), limit=3 * SCAN_INTERVAL_S)
        assert [each.counts for each in members] == [{"jobs": {"": 30}}] * 3


async def test_a_trim_after_the_deletion_of_the_only_group_counts_even_if_a_scan_was_due(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 100, HELD, "g")
        await prepare(node)
        await just_after_a_scan(node)
        await log(node, "offsets", [["g", "jobs", 0, 100]])
        await log(node, "topic_floor", "T", [[0, 100]], True)
        await log(node, "group_del", "g", True)
        await delete_all(node)
        await wait_until(lambda: not node.broker.expired._is_scan_due, limit=3 * SCAN_INTERVAL_S)
        assert node.broker.expired.counts == {"jobs": {"": 100}}


async def test_finished_messages_do_not_count_as_lost_when_their_group_is_replaced(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 100, HELD, "g")
        await log(node, "offsets", [["g", "jobs", 0, 100]])
        await just_after_a_scan(node)
        await delete_all(node)
        await log(node, "group_del", "g", True)
        await mq.admin.create_group("h", topics=["jobs"])
        await wait_until(lambda: not node.broker.expired._is_scan_due, limit=3 * SCAN_INTERVAL_S)
        assert node.state.queues.min_offset("jobs", 0) == 100
        assert not node.broker.expired.counts
