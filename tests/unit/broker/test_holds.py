"""`hold.unread` and `delete_when_full` keep messages until every consumer group has finished them."""

from contextlib import suppress

import pytest
import trio

import quorate
from broker.retention.expired import SCAN_INTERVAL_S
from dledger.retention import DECIDE_SECONDS, REFUSAL_SECONDS
from quorate.cluster.doctor import check_group
from quorate.cluster.layout import RunningNode
from quorate.cluster.raft_groups import view_groups
from quorate.cluster.status import StatusReader
from tests.support.broker.trims import SEGMENT_BYTES, SHORT, SMALL, delete_all, fill_segments, log, store
from tests.support.client.jobs import HELD, declare, fill, finish_all, receive, reject
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


def fill_disk(monkeypatch, cluster, role, leader, free_share):
    full = leader if role == "leader" else next(name for name in cluster.nodes if name != leader)

    def free_space(_files, path):
        return int((free_share() if f"{cluster.folder}/{full}" in str(path) else 0.8) * (100 << 30)), 100 << 30

    monkeypatch.setattr(type(cluster.env.files), "free_space", free_space)


async def held_by(mq, cluster):
    """Let retention act, and return what `status` and `doctor` then say about a hold."""
    for _ in range(2):
        await fill_segments(cluster.nodes["n0"])
    await trio.sleep(max(DECIDE_SECONDS, SCAN_INTERVAL_S) + 1)
    address = cluster.address("n0")
    node = RunningNode(name="n0", group="broker-a", kind="broker", process=None, listen=address, state="up")
    (status,) = await StatusReader(cluster.env, mq).read([node])
    (view,) = await view_groups(cluster.env, mq, {"broker-a": [address]})
    findings = [each for each in check_group(view, None) if " holds " in each.text]
    assert [each.level for each in findings] == ["warning"] * (status.held_by is not None)
    return status.held_by and (status.held_by.group, status.held_by.topic, findings[0].next_step.partition(": ")[2])


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_a_message_is_held_while_it_is_unread_retried_or_dead(tmp_path, pop):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await fill(mq, 1)
        await mq.admin.create_topic("jobs", attributes={"hold.unread": True})
        assert await held_by(mq, cluster) == (None, "jobs", "quorate topic purge jobs")
        options = {"group": "g", "start": "first", "pop": pop, "max_reconsume_times": 1}
        async with mq.subscribe("jobs", **options) as inbox:
            await (await receive(inbox)).nak(5)
        await trio.sleep(10)
        retries = "%RETRY%g+jobs" if pop else "%RETRY%g"
        assert await held_by(mq, cluster) == ("g", retries, "quorate group delete g")
        async with mq.subscribe("jobs", **options) as inbox:
            await (await receive(inbox, within_s=60)).nak(1)
        assert await held_by(mq, cluster) == ("g", "%DLQ%g", "quorate dlq dismiss g")
        assert [letter.body for letter in await mq.admin.dead_letters("g")] == [b"0"]
        end = cluster.nodes["n0"].group.committed_position
        assert await mq.admin.dismiss_dead_letters("g") == 1
        assert await held_by(mq, cluster) is None
        assert cluster.nodes["n0"].state.queues.trimmed_to > end


async def test_the_slowest_group_holds_the_log_until_it_is_deleted_also_after_a_restart(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await fill(mq, 3)
        await mq.admin.create_topic("jobs", attributes={"hold.unread": True})
        for group, offset in (("quick", 3), ("slow", 2)):
            await mq.admin.create_group(group)
            await mq.pull_consumer(group=group).commit(quorate.MessageQueue("jobs", "broker-a", 0), offset)
        assert (await held_by(mq, cluster))[:2] == ("slow", "jobs")
        await cluster.kill("n0")
        node = await cluster.start("n0")
        await cluster.leader()
        assert (await held_by(mq, cluster))[:2] == ("slow", "jobs")
        assert node.state.queues.offsets_of("jobs", 0) == (2, 3)
        await mq.admin.delete_group("slow")
        assert await held_by(mq, cluster) is None
        assert node.state.queues.offsets_of("jobs", 0) == (3, 3)


@pytest.mark.parametrize("deletes", [True, False, "auto"])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_full_disk_deletes_held_messages_or_rejects_sends(tmp_path, monkeypatch, role, deletes):
    async with whole_cluster(tmp_path, 3, group={**SMALL, "delete_when_full": deletes}) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes={"hold.unread": True})
        leader = await cluster.leader()
        await store(cluster.nodes[leader], "jobs", 3, nbytes=SEGMENT_BYTES // 4)
        await fill_segments(cluster.nodes[leader])
        free_share = 0.08
        fill_disk(monkeypatch, cluster, role, leader, lambda: free_share)
        await trio.sleep(DECIDE_SECONDS + REFUSAL_SECONDS)
        assert {node.state.queues.min_offset("jobs", 0) for node in cluster.nodes.values()} == {
            3 if deletes is True else 0
        }
        if deletes is True:
            return
        with pytest.raises(quorate.SendFailed, match="disk"):
            await mq.send("jobs", "new")
        async with mq.subscribe("jobs", group="g", start="first", pop=True) as inbox:
            await (await receive(inbox)).ack()
        free_share = 0.8
        await trio.sleep(DECIDE_SECONDS + REFUSAL_SECONDS)
        assert (await mq.send("jobs", "new")).queue_offset == 3


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_a_new_group_starts_at_the_first_held_message(tmp_path, pop):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        await mq.admin.purge_topic("jobs")  # the queue no longer counts as new
        await mq.admin.create_topic("jobs", attributes={"hold.unread": True})
        for body in "ab":
            await mq.send("jobs", body)
        async with mq.subscribe("jobs", group="g", start="last", pop=pop) as inbox:
            assert (await receive(inbox)).body == b"a"


async def test_a_forced_trim_counts_delayed_messages_dead_letters_and_messages_without_a_group(tmp_path):
    async with whole_cluster(tmp_path, 3, group=SMALL) as (mq, _, cluster):
        await fill(mq, 2)
        for topic in ("jobs", "unread"):
            await mq.admin.create_topic(topic, attributes={"hold.unread": True})
        await reject(mq, "g", 2)
        await mq.admin.create_group("h", topics=["jobs"])
        for delay in (3600, 3601, 3602):  # a delay level and two timers
            await mq.send("jobs", "delayed", delay=delay)
        await mq.recall((await mq.send("jobs", "recalled", delay=3603)).recall_handle)
        for delay in (None, 3601):
            await mq.send("unread", "x", delay=delay)
        await trio.sleep(SCAN_INTERVAL_S)
        await delete_all(cluster.nodes[await cluster.leader()])
        expected = {"jobs": {"g": 3, "h": 5}, "%DLQ%g": {"g": 2}, "unread": {"": 2}}
        nodes = cluster.nodes.values()
        await wait_until(
            lambda: all(node.broker.expired.counts == expected for node in nodes), limit=2 * SCAN_INTERVAL_S
        )
        await wait_until(lambda: all(node.group.first_position > 0 for node in nodes))  # files stay for the count
        (row,) = await mq.admin.group_lags(["g"])
        assert (row.expired, row.expired_by_topic) == (5, (("%DLQ%g", 2), ("jobs", 3)))


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_few_needed_messages_outlast_the_others_of_their_segment_on_a_full_disk(tmp_path, monkeypatch, role):
    async with whole_cluster(tmp_path, 3, group=SMALL) as (mq, _, cluster):
        await mq.admin.create_topic("ordinary", queues=1)
        await mq.send("ordinary", "kept for replay")
        await fill(mq, 3)
        await mq.admin.create_topic("jobs", attributes={"hold.unread": True})
        await mq.send("jobs", "delayed", delay=61)
        leader = await cluster.leader()
        await fill_segments(cluster.nodes[leader])
        fill_disk(monkeypatch, cluster, role, leader, free_share=lambda: 0.13)
        await trio.sleep(62)
        assert all(node.state.queues.offsets_of("ordinary", 0) == (1, 1) for node in cluster.nodes.values())
        assert any(node.group.log_position > 0 for node in cluster.nodes.values())
        assert sorted(await finish_all(mq, "g")) == [b"0", b"1", b"2", b"delayed"]


async def test_a_commit_beyond_the_end_finishes_no_later_message(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, HELD, "g")
        with suppress(quorate.QuorateError):  # a consumer has outlived the restore of an older backup
            await mq.pull_consumer("g").commit(quorate.MessageQueue("jobs", "broker-a", 0), 2)
        for body in "abc":
            await mq.send("jobs", body)
        assert await finish_all(mq, "g") == [b"a", b"b", b"c"]


async def test_an_earlier_offset_beyond_the_end_of_a_retry_topic_skips_no_held_retry(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, {}, "g")
        await finish_all(mq, "g")
        await log(cluster.nodes["n0"], "offsets", [["g", "%RETRY%g", 0, 1]])  # as by an earlier release
        await mq.admin.create_topic("jobs", attributes=HELD)
        await mq.send("jobs", "task")
        await reject(mq, "g")
        await mq.admin.resend_dead_letters("g")
        assert await finish_all(mq, "g", pop=True) == [b"task"]


async def test_an_earlier_offset_beyond_the_end_skips_no_retry_of_a_new_subscriber(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, HELD)
        await mq.admin.create_topic("other", queues=1)
        await finish_all(mq, "g", "other")
        await log(cluster.nodes["n0"], "offsets", [["g", "%RETRY%g", 0, 1]])  # as by an earlier release
        await reject(mq, "g")
        await mq.admin.resend_dead_letters("g")
        assert await finish_all(mq, "g", pop=True) == [b"0"]
