"""A topic's retention time and a purge hide messages for good."""

import shutil

import pytest
import trio

import quorate
from broker.retention.expired import SCAN_INTERVAL_S
from broker.retention.hiding import Hider
from broker.retention.limits import TopicRetention
from broker.storage.records import bytes_of_messages
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import RequestCode
from tests.support.broker.compaction import KEPT, after_scans
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.broker.trims import SMALL, delete_all, fill_segments, log, store
from tests.support.client.jobs import HELD, abandon, declare, expire, fill, finish_all, out, receive
from tests.support.client.whole_cluster import now, whole_cluster
from tests.support.env import wait_until

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)
RESERVE_S = 18
RESERVED = {"reserve.time": RESERVE_S / 3600}


def visible(cluster):
    return {node.state.queues.offsets_of("jobs", 0) for node in cluster.nodes.values()}


async def test_messages_expire_in_a_quiet_group_and_are_counted(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes=RESERVED)
        await mq.admin.create_group("g")
        await mq.pull_consumer(group="g").commit(QUEUE, 0)
        old = await mq.send("jobs", "old", keys="k")
        await mq.send("other", "stays")
        await trio.sleep(RESERVE_S - 1)
        assert visible(cluster) == {(0, 1)}
        await mq.send("jobs", "new", keys="k")
        await trio.sleep(SCAN_INTERVAL_S + 2)
        assert visible(cluster) == {(1, 2)}
        assert [each.body for each in await mq.admin.query_by_key("jobs", "k")] == [b"new"]
        assert await mq.admin.view(old.offset_message_id) is None
        (summary,) = await mq.admin.groups()
        assert (summary.lag, summary.expired) == (1, 1)
        async with mq.subscribe(["jobs", "other"], group="late", start="first") as inbox:
            assert {(await receive(inbox)).body for _ in range(2)} == {b"new", b"stays"}


@pytest.mark.parametrize("hold", [False, True], ids=["popped", "held"])
async def test_expiry_spares_a_message_that_is_still_needed(tmp_path, hold):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 3)
        await mq.admin.create_group("g")
        popped = ("pop", [["g", "jobs", 0, 2, 1, 1, 3_600_000, 0b1]])
        await log(cluster.nodes["n0"], *(("offsets", [["g", "jobs", 0, 1]]) if hold else popped))
        await mq.admin.create_topic("jobs", attributes={**RESERVED, "hold.unread": hold})
        await trio.sleep(RESERVE_S + SCAN_INTERVAL_S + 1)
        assert visible(cluster) == {(1 if hold else 3, 3)}
        queues = cluster.nodes["n0"].state.queues
        assert [offset for offset in range(3) if not queues.is_removed("jobs", 0, offset)] == ([1, 2] if hold else [1])


async def test_a_time_from_the_first_release_hides_nothing_until_the_topic_is_updated(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await log(node, "topic_put", TopicConfig(topic_name="jobs", attributes={"reserve.time": "0.001"}))
        await store(node, "jobs", 1)
        await trio.sleep(2 * SCAN_INTERVAL_S)
        assert visible(cluster) == {(0, 1)}
        await mq.admin.create_topic("jobs", attributes={})
        await trio.sleep(SCAN_INTERVAL_S + 1)
        assert visible(cluster) == {(1, 1)}


@pytest.mark.parametrize("is_trimmed", [False, True], ids=["from the whole log", "from a checkpoint"])
async def test_hidden_messages_do_not_reappear_on_a_restarted_or_replaced_node(tmp_path, is_trimmed):
    async with whole_cluster(tmp_path, 3, group=SMALL) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        if is_trimmed:
            await delete_all(leader)
        await fill(mq, 3)
        assert await mq.admin.purge_topic("jobs") == 3
        await mq.send("jobs", "new")
        await fill_segments(leader)
        for node in [*cluster.nodes.values()] * 2:
            await store(leader, "filler", 1)
            await node.state.checkpoint()
        await wait_until(lambda: (leader.group.first_position > 0) == is_trimmed)
        restarted, replaced = (name for name, node in cluster.nodes.items() if node is not leader)
        await cluster.kill(restarted)
        await cluster.start(restarted)
        await cluster.kill(replaced)
        shutil.rmtree(tmp_path / replaced)
        queues = (await cluster.start(replaced)).state.queues
        await wait_until(lambda: queues.max_offset("filler", 0) == leader.state.queues.max_offset("filler", 0))
        assert visible(cluster) == {(3, 4)}


async def test_a_purge_drops_whatever_waits_and_counts_nothing_as_expired(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 4)
        await expire(mq, cluster, "g", 1)
        await log(cluster.nodes["n0"], "pop", [["g", "jobs", 0, 2, 1, 1, 4_000, 0b1]])
        async with mq.subscribe("jobs", group="pulls", start="first") as inbox:
            await (await receive(inbox)).nak(4)
        for delay in (4, 5):  # a timer and a delay level
            await mq.send("jobs", "delayed", delay=delay)
        assert await mq.admin.purge_topic("jobs") == 4
        await mq.send("jobs", "new", delay=6)
        for group in ("g", "pulls"):
            async with mq.subscribe("jobs", group=group, pop=group == "g") as inbox:
                message = await receive(inbox)
                assert message.body == b"new"
                await message.ack()
                assert await inbox.receive(timeout=3) is None
        assert out(cluster) == 0
        assert {(each.lag, each.expired) for each in await mq.admin.groups()} == {(0, 0)}


async def test_a_purge_before_a_time_keeps_the_rest_and_ends_with_its_topic(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 2)
        await mq.send("jobs", "delayed", delay=2)
        await trio.sleep(0.5)
        before = now(mq)
        await mq.send("jobs", "newer")
        assert [await mq.admin.purge_topic("jobs", before=before) for _ in range(2)] == [2, 0]
        await wait_until(lambda: visible(cluster) == {(2, 4)})
        await mq.admin.delete_topic("jobs")
        await fill(mq, 1)
        assert visible(cluster) == {(0, 1)}


async def test_an_older_member_prevents_what_it_would_not_honour(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 1)
        monkeypatch.setattr(cluster.nodes["n0"].group, "older_members", lambda version: ["n1"] * (version >= 5))
        for attributes in (RESERVED, {"hold.unread": True}):
            with pytest.raises(quorate.QuorateError, match=r"n1 cannot honour .* upgrade all nodes"):
                await mq.admin.create_topic("jobs", attributes=attributes)
        with pytest.raises(quorate.QuorateError, match="n1 cannot purge"):
            await mq.admin.purge_topic("jobs")
        assert visible(cluster) == {(0, 1)}


async def test_a_late_retry_of_a_send_does_not_bring_back_a_purged_message(tmp_path):
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T", 1)
    ext = {**rig.send_ext("T"), "i": "UNIQ_KEY\x01K\x02"}
    assert rig.ask(RequestCode.SEND_MESSAGE_V2, ext, b"x").ext["queueOffset"] == "0"
    assert rig.ask(RequestCode.PURGE_TOPIC, {"topic": "T"}).ext["messages"] == "1"
    retried = rig.ask(RequestCode.SEND_MESSAGE_V2, ext, b"x", conn=RigConnection(("10.0.0.5", 50002)))
    assert retried.ext["queueOffset"] == "0" and rig.state.queues.offsets_of("T", 0) == (1, 1)


async def test_a_few_large_messages_do_not_make_a_topic_exceed_its_size_limit(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.bytes": 20 << 20})
        for _ in range(20):
            await store(node, "jobs", 1_000)
        for _ in range(8):
            await store(node, "jobs", 1, nbytes=1 << 20)
        await trio.sleep(3 * SCAN_INTERVAL_S)
        assert node.state.queues.offsets_of("jobs", 0) == (0, 20_008)
        for _ in range(11):
            await store(node, "jobs", 1, nbytes=1 << 20)
        await wait_until(lambda: node.state.queues.min_offset("jobs", 0), limit=3 * SCAN_INTERVAL_S, every=1)
        low, high = node.state.queues.offsets_of("jobs", 0)
        kept = bytes_of_messages(node.state.queues.files.units(node.state.queues.get("jobs", 0), low, high))
        assert 0.99 * (20 << 20) < kept <= 20 << 20


def stall_search(monkeypatch, topic):
    """Stall the search by time in a topic, as a slow disk does. Return the events of its start and to resume it."""
    begun, resume, search = trio.Event(), trio.Event(), TopicRetention._older_than

    async def stalled(self, name, time_ms):
        floors = await search(self, name, time_ms)
        if name == topic and any(floors.values()):
            begun.set()
            await resume.wait()
        return floors

    monkeypatch.setattr(TopicRetention, "_older_than", stalled)
    return begun, resume


async def test_a_reset_during_a_scan_keeps_the_held_messages(tmp_path, monkeypatch):
    begun, resume = stall_search(monkeypatch, "logs")
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, HELD | RESERVED, "g")
        await mq.admin.create_topic("logs", queues=1, attributes=RESERVED)
        for topic in ("jobs", "logs"):
            await mq.send(topic, "old")
        await mq.pull_consumer("g").commit(QUEUE, 1)
        await after_scans(begun.is_set)
        await mq.admin.reset_offsets("g", "jobs", "earliest")
        assert visible(cluster) == {(0, 1)}
        resume.set()
        await after_scans(lambda: cluster.nodes["n0"].state.queues.min_offset("logs", 0))
        assert await finish_all(mq, "g") == [b"old"]


async def test_an_ordered_pop_during_a_scan_keeps_its_message(tmp_path, monkeypatch):
    begun, resume = stall_search(monkeypatch, "logs")
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, RESERVED, "g")
        await mq.admin.create_topic("logs", queues=1, attributes=RESERVED)
        for topic in ("jobs", "logs"):
            await mq.send(topic, "old")
        await after_scans(begun.is_set)
        async with mq.subscribe("jobs", group="g", pop=True, orderly=True) as inbox:
            message = await receive(inbox)
            resume.set()
            await after_scans(lambda: cluster.nodes["n0"].state.queues.min_offset("logs", 0))
            await message.nak(1)
        assert await finish_all(mq, "g", pop=True, orderly=True) == [b"old"]


async def test_a_retention_time_that_is_raised_during_a_scan_applies(tmp_path, monkeypatch):
    begun, resume = stall_search(monkeypatch, "events")
    group = {**SMALL, "retention_hours": RESERVE_S / 3600, "delete_hour": -1}
    async with whole_cluster(tmp_path, group=group) as (mq, _, cluster):
        await mq.admin.create_topic("tasks", queues=1, attributes=HELD)  # no trim can pass it
        await fill(mq, 1)
        for topic in ("tasks", "events"):
            await store(cluster.nodes["n0"], topic, 1)
        await fill_segments(cluster.nodes["n0"])
        await after_scans(begun.is_set)
        await mq.admin.create_topic("jobs", attributes=KEPT)
        assert visible(cluster) == {(0, 1)}
        resume.set()
        await after_scans(lambda: cluster.nodes["n0"].state.queues.min_offset("events", 0))
        assert visible(cluster) == {(0, 1)}


async def test_a_pop_takes_no_message_that_an_uncommitted_floor_hides(tmp_path, monkeypatch):
    proposed, propose = trio.Event(), Hider.log

    async def announce(self, operations):
        if operations:
            proposed.set()
        return await propose(self, operations)

    monkeypatch.setattr(Hider, "log", announce)
    async with whole_cluster(tmp_path, 3) as (mq, _, _cluster):
        await declare(mq, 0, RESERVED, "g")
        await mq.send("jobs", "old")
        await proposed.wait()
        assert await abandon(mq, "g", 1) == len(await finish_all(mq, "g", pop=True))


async def test_a_pop_takes_no_message_that_an_uncommitted_trim_deletes(tmp_path):
    async with whole_cluster(tmp_path, 3, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes[await cluster.leader()]
        await declare(mq, 0, {}, "g")
        await mq.send("jobs", "old")
        await fill_segments(node)
        node.group.trim_to(node.group.committed_position, is_forced=False)  # as retention_hours does
        assert await abandon(mq, "g", 1) == len(await finish_all(mq, "g", pop=True))


async def test_a_retry_that_only_another_group_has_read_is_not_finished(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        await mq.admin.create_topic("tasks", attributes={"work.queue": True})
        await declare(mq, 0, {}, "g")
        await mq.send("jobs", "failed")
        await expire(mq, cluster, "g", 1)
        await mq.admin.create_group("watcher")
        await mq.pull_consumer("watcher").commit(quorate.MessageQueue("%RETRY%g+jobs", "broker-a", 0), 1)
        await fill_segments(cluster.nodes["n0"])
        await trio.sleep(2 * SCAN_INTERVAL_S)
        assert await finish_all(mq, "g", pop=True) == [b"failed"]


@pytest.mark.parametrize("is_whole", [True, False])
@pytest.mark.parametrize("is_retry", [True, False])
async def test_a_fetched_message_that_fails_after_a_whole_purge_is_not_retried(tmp_path, is_whole, is_retry):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            if is_retry:
                await (await receive(inbox)).nak(1)
            message = await receive(inbox)
            await trio.sleep(1)
            await mq.admin.purge_topic("jobs", before=None if is_whole else now(mq))
            await message.nak(1)
            assert (await inbox.receive(timeout=10) is None) == is_whole
