"""The floors and offsets of a topic with very many queues change in several log entries."""

from functools import cache, partial
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from broker.retention import limits
from broker.service import OUTCOME_UNKNOWN, TOPIC_DELETED
from broker.state import deletions
from broker.state.deletions import delete_group, delete_topic
from dledger.errors import Overloaded
from quorate.remoting.codes import RequestCode
from quorate.remoting.message import PROPERTY_CHOSEN_ID
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.trims import log
from tests.support.client.jobs import WORK, declare
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

PART, QUEUES = 4, 10


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    for module in (limits, deletions):
        monkeypatch.setattr(module, "FLOORS_PER_ENTRY", PART)


def floors_per_operation(state):
    sizes = []
    state.tables.floors.on_rising.append(lambda _topic, queue_ids, _is_purge: sizes.append(len(queue_ids)))
    return sizes


def fill(rig, topic="T"):
    for queue_id in range(QUEUES):
        rig.send(topic, b"m", queue=queue_id)


def visible(state, topic="T"):
    return sum(high - low for low, high in (state.queues.offsets_of(topic, at) for at in range(QUEUES)))


@pytest.fixture
def rig(tmp_path):
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T", QUEUES)
    fill(rig)
    return rig


def purge(rig):
    rig.broker.topic_retention.purge(Mock(), "T", None, (results := []).append)
    return results


def commit_all(rig):
    for _ in range(QUEUES):
        rig.group.commit()


async def test_a_purge_is_marked_as_complete_only_with_its_last_part(rig):
    sizes, results = floors_per_operation(rig.state), purge(rig)
    rig.group.commit()
    assert (sizes, rig.state.tables.purges.get_pending("T")) == ([PART], None)
    rig.send("T", b"late", queue=0)
    commit_all(rig)
    assert (results, visible(rig.state), max(sizes)) == ([QUEUES + 1], 0, PART)
    assert rig.state.tables.purges.get("T")


@pytest.mark.parametrize("part", [PART, QUEUES])
async def test_concurrent_purges_count_each_message_once(rig, monkeypatch, part):
    monkeypatch.setattr(limits, "FLOORS_PER_ENTRY", part)
    first, second = purge(rig), purge(rig)
    commit_all(rig)
    assert (first[0] + second[0], visible(rig.state)) == (QUEUES, 0)
    assert not rig.broker.topic_retention._purging_to


async def test_a_purge_succeeds_although_sends_keep_filling_the_queues(rig):
    results = purge(rig)
    for _ in range(4 * limits.PURGE_PASSES_MAX):
        if not results:
            fill(rig)
    assert results[0] + visible(rig.state) == sum(rig.state.queues.max_offset("T", at) for at in range(QUEUES))
    assert rig.state.tables.purges.get("T")


async def test_a_purge_does_not_reach_the_successor_of_its_topic(rig):
    results, config = purge(rig), rig.state.topics.get("T")
    delete_topic(rig.state, "T", Mock())
    rig.state.proposer.propose_op(("topic_put", config), Mock())
    fill(rig)
    assert (results, visible(rig.state)) == ([TOPIC_DELETED], QUEUES)


async def test_an_interrupted_purge_says_so_and_a_purged_task_can_be_sent_again(tmp_path):
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T", QUEUES, attributes="+work.queue=true")
    task = rig.send_ext("T") | {"i": f"UNIQ_KEY\x01job-1\x02{PROPERTY_CHOSEN_ID}\x01true\x02"}
    rig.ask(RequestCode.SEND_MESSAGE_V2, task, b"job")
    fill(rig)
    results = purge(rig)
    rig.group.commit(1)
    rig.group.follow()
    rig.group.cut()
    rig.group.lead()
    rig.group.commit()
    rig.ask(RequestCode.SEND_MESSAGE_V2, task, b"job")
    assert (results, rig.state.queues.offsets_of("T", 0)) == ([OUTCOME_UNKNOWN], (2, 3))


@pytest.mark.parametrize("is_reelected", [False, True])
async def test_a_message_after_a_purge_does_not_count_as_purged_if_the_clock_is_behind(rig, is_reelected):
    rig.state.staging._wall_ms = lambda: 1
    purge(rig)
    commit_all(rig)
    if is_reelected:
        rig.group.follow()
        rig.state.staging.purged_before_ms = 0
        rig.group.lead()
    rig.send("T", b"later")
    assert rig.state.staging.last_store_ms == rig.state.tables.purged_before.get("T")


async def test_a_purge_of_many_retries_does_not_reach_the_successor_of_its_topic(rig, monkeypatch):
    monkeypatch.setattr(limits, "FLOORS_PER_ENTRY", QUEUES)
    monkeypatch.setattr(limits, "purge_in_parts", in_parts := Mock(return_value=None))
    results, config = purge(rig), rig.state.topics.get("T")
    delete_topic(rig.state, "T", Mock())
    rig.state.proposer.propose_op(("topic_put", config), Mock())
    in_parts.call_args.args[-1]()
    assert results == [TOPIC_DELETED]


async def test_a_task_that_arrives_during_a_purge_up_to_a_future_time_is_stored_once(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK)
        node = cluster.nodes["n0"]
        retention, send = node.broker.topic_retention, partial(mq.send, "jobs", b"late", message_id="late")
        older_than = retention._older_than

        async def search_and_send(*arguments):
            floors = await older_than(*arguments)
            await send()
            return floors

        with patch.object(retention, "_older_than", search_and_send):
            ext = {"topic": "jobs", "beforeMs": node.state.env.clock.wall_ms() + 60_000}
            await mq.admin.call(cluster.address("n0"), RequestCode.PURGE_TOPIC, ext)
        assert node.state.queues.offsets_of("jobs", 0) == (1, 2)
        await log(node, "topic_floor", "jobs", [[0, 2]], True)  # it is finished
        await send()
        assert node.state.queues.max_offset("jobs", 0) == 2


async def test_a_transfer_waits_for_a_purge(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, QUEUES, {}, queues=QUEUES)
        node = cluster.nodes[await cluster.leader()]
        transfer = cache(node.group.transfer_leadership)
        node.state.tables.floors.on_raised.append(transfer)
        assert await mq.admin.purge_topic("jobs") == QUEUES
        await wait_until(lambda: not node.state.is_ready_leader, limit=5)


async def test_a_repeated_conversion_repeats_a_correction_that_the_log_rejected(rig):
    state, held = rig.state, replace(rig.state.topics.get("T"), attributes={"hold.unread": "true"})
    state.proposer.propose_op(("offsets", [["g", "T", 0, 7]]), Mock())
    rig.group.commit()
    with patch.object(rig.group, "_check", side_effect=Overloaded("busy")):
        rig.broker.task_audit.prepare_hold(held)
    state.offsets.update("g", "T", 0, 7)
    rig.broker.task_audit.prepare_hold(held)
    rig.group.commit()
    assert state.offsets.query("g", "T", 0) <= 1


async def test_a_wide_retry_topic_is_purged_in_parts(rig, monkeypatch):
    rig.create_topic("R", QUEUES)
    fill(rig, "R")
    monkeypatch.setattr(limits, "pop_retry_topics_of", lambda *_arguments: ["R"])
    monkeypatch.setattr(deletions, "PURGED_ROWS_PER_ENTRY", PART)
    sizes, results = floors_per_operation(rig.state), purge(rig)
    commit_all(rig)
    assert (results, visible(rig.state, "R"), max(sizes)) == ([QUEUES], 0, PART)


@pytest.mark.parametrize("cause", ["purge before", "finished", "last group"])
async def test_other_floors_rise_in_parts_too(tmp_path, monkeypatch, cause):
    monkeypatch.setattr(deletions, "ROWS_PER_ENTRY", PART)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, QUEUES, WORK, "g", queues=QUEUES)
        node, results = cluster.nodes["n0"], []
        sizes = floors_per_operation(state := node.state)
        if cause == "purge before":
            node.broker.topic_retention.purge(Mock(principal=None), "jobs", 1 << 62, results.append)
        else:
            await log(node, "offsets", [["g", "jobs", at, 1] for at in range(QUEUES)])
        if cause == "last group":
            delete_group(state, "g", results.append, clean=True)
        await wait_until(lambda: not visible(state, "jobs") and (results or cause == "finished"), limit=30)
        assert max(sizes) == PART
        assert results == {"purge before": [QUEUES], "finished": [], "last group": [None]}[cause]


async def test_a_conversion_corrects_offsets_in_parts(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.consume.task_audit.PART_ROWS", PART)
    monkeypatch.setattr("broker.consume.task_audit.PART_CALLS", 2)
    monkeypatch.setattr("broker.consume.task_audit.QUEUES_PER_STEP", 1)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, QUEUES, {}, "g", queues=QUEUES)
        node = cluster.nodes["n0"]
        await log(node, "offsets", [["g", "jobs", at, 7] for at in range(QUEUES)])
        monkeypatch.setattr(node.state.proposer, "propose_ops", propose := Mock(wraps=node.state.proposer.propose_ops))
        await mq.admin.create_topic("jobs", queues=QUEUES, attributes=WORK)
        assert max(node.state.offsets.row_of("g", "jobs").values()) <= 1
        logged = [len(op[1]) for call in propose.call_args_list for op in call.args[0] if op[0] == "offsets"]
        assert logged == [PART, PART, QUEUES - 2 * PART]
