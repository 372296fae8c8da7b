"""No floor, trim or deletion is logged behind an uncommitted change that needs its messages."""

import pytest
import trio
from msgspec.structs import replace

from broker.cluster.subscriptions import POLL_S
from broker.pop.batcher import PopBatcher
from broker.service import ignore_result
from broker.state.deletions import delete_group, delete_topic, why_kept
from broker.state.topics import HALF_TOPIC
from quorate.remoting.codes import RequestCode
from quorate.remoting.errors import RemotingError
from tests.support.broker.trims import SMALL, fill_segments, log, store
from tests.support.client.jobs import HELD, WORK, abandon, declare, expire, finish_all, reject, send_retry
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import wait_until


def stage(state, *operation):
    state.proposer.propose_op(operation, ignore_result)


def stage_attribute(state, topic, name):
    stage(state, "topic_put", replace(state.topics.get(topic), attributes={name: "true"}))


async def hide_behind(node, monkeypatch, topic, change, **options):
    """Decide to hide all that a topic does not need, and call `change` just before that is proposed."""
    retention = node.broker.topic_retention
    operations = retention._hider.operations

    async def ends(name):
        return retention._hider.ends(name)

    async def overtaken(*arguments, **named):
        found = await operations(*arguments, **named)
        assert found
        change(node.state)
        return found

    async with retention._hiding:
        node.state.holds.needed_again.clear()
        await node.state.holds.refresh()
        with monkeypatch.context() as patch:
            patch.setattr(retention._hider, "operations", overtaken)
            await retention._raise([topic], ends, **options)


HOLDERS = {
    "hold": lambda state: stage_attribute(state, "jobs", "hold.unread"),
    "claim": lambda state: stage(state, "claims_add", "g", {"elsewhere": 0}),
    "subscription": lambda state: stage(state, "offsets", [["g", "held", 0, 0]]),
    "first pop": lambda state: stage(state, "pop", [["g", "held", 0, 1, 0, 1, 5_000, 0b1]]),
}
READERS = {
    "subscription": lambda state: stage(state, "offsets", [["new", "jobs", 0, 0]]),
    "buffered subscription": lambda state: state.offsets.update("new", "jobs", 0, 0),
    "lower commit": lambda state: stage(state, "offsets", [["g", "jobs", 0, 0]]),
    "return": lambda state: stage(state, "group_put", replace(state.groups.get("g"), group_name="former")),
}


@pytest.mark.parametrize("topic", ["%DLQ%g", "%RETRY%g"])
@pytest.mark.parametrize("change", HOLDERS)
async def test_a_limit_spares_the_copies_of_a_group_that_is_becoming_a_holder(tmp_path, monkeypatch, change, topic):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("held", queues=1, attributes=HELD)
        await declare(mq, 0, {}, "g")
        for name in (topic, "held"):
            await store(node, name, 1)
        await hide_behind(node, monkeypatch, topic, HOLDERS[change])
        assert node.state.queues.offsets_of(topic, 0) == (0, 1)


@pytest.mark.parametrize("decision", ["limit", "finished", "last group"])
@pytest.mark.parametrize("change", READERS)
async def test_a_floor_spares_what_a_group_is_about_to_read(tmp_path, monkeypatch, change, decision):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 2, HELD if decision == "limit" else WORK, "g", "former")
        await mq.admin.create_group("new")
        await trio.sleep(22)  # until the floors no longer spare the groups' starts
        await log(node, "group_del", "former", False)
        await log(node, "offsets", [["g", "jobs", 0, 2]])
        if decision == "last group":
            READERS[change](node.state)
            delete_group(node.state, "g", ignore_result, clean=True)
            await log(node, "compaction")
        else:
            await hide_behind(node, monkeypatch, "jobs", READERS[change], is_finished=decision == "finished")
        assert node.state.queues.offsets_of("jobs", 0) == (0, 2)


async def test_a_trim_spares_all_queues_of_a_topic_in_which_a_holder_commits_its_first_offset(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        state = cluster.nodes["n0"].state
        await mq.admin.create_topic("held", attributes=HELD)
        await mq.admin.create_group("new", topics=["held"])
        await declare(mq, 1, HELD, "g", queues=2)
        await log(cluster.nodes["n0"], "offsets", [["g", "jobs", 0, 1]])
        stage(state, "offsets", [["new", "jobs", 1, 0]])
        assert state.holds.floor() <= state.queues.first_position("jobs", 0, 0)


async def test_a_resent_letter_stays_for_a_group_that_subscribes_while_it_is_checked(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, HELD, "g")
        await reject(mq, "g")
        await mq.admin.create_topic("%DLQ%g", attributes=HELD)
        assert len(await finish_all(mq, "reader", "%DLQ%g")) == 1  # without a subscriber, the letter would stay anyway
        await mq.admin.resend_dead_letters("g")
        retention = node.broker.topic_retention
        floors = retention._letters.floors

        async def overtaken(position):
            found = await floors(position)
            assert found
            await mq.admin.create_group("audit", topics=["%DLQ%g"])
            return found

        async with retention._hiding:
            monkeypatch.setattr(retention._letters, "floors", overtaken)
            monkeypatch.setattr(type(node.group), "trim_limit", lambda group: group.committed_position)
            await retention._scan()
            monkeypatch.undo()
        assert node.state.queues.offsets_of("%DLQ%g", 0) == (0, 1)


async def test_an_uncommitted_dead_letter_keeps_the_topic_of_a_deleted_group(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        state = cluster.nodes["n0"].state
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        await mq.admin.dismiss_dead_letters("g")
        await mq.admin.delete_group("g")
        assert why_kept(state, "%DLQ%g") is None
        state.proposer.append(b"%DLQ%g", 0, 0, 0, 0, bytes(8), 0, b"task", b"")
        assert why_kept(state, "%DLQ%g") is not None


async def test_a_deleted_group_leaves_its_retries_to_a_topic_that_is_becoming_a_work_queue(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, HELD, "g")
        await expire(mq, cluster, "g", 1)
        await log(node, "topic_floor", "jobs", [[0, 1]], False)
        stage_attribute(node.state, "jobs", "work.queue")
        delete_group(node.state, "g", ignore_result, clean=True)
        assert await finish_all(mq, "new", pop=True) == [b"0"]


async def test_no_claim_ends_on_a_topic_that_is_becoming_held(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, {})
        stage_attribute(node.state, "jobs", "hold.unread")
        assert node.broker.subscriptions.lister.unheld(["jobs", "other"]) == ["other"]


async def test_a_limit_spares_an_open_transaction_before_pins_are_enabled(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, {})
        half = {"a": "p", "b": "jobs", "c": "TBW102", "d": 4, "e": 0, "f": 4, "g": 0, "h": 0}
        half["i"] = "TRAN_MSG\x01true\x02PGROUP\x01p\x02UNIQ_KEY\x01AB\x02"
        await mq.admin.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, half, b"0")
        await log(node, "half_checked", [(0, 1)])
        with monkeypatch.context() as patch:
            patch.setattr(type(node.group), "trim_limit", lambda group: group.committed_position)
            await node.broker.topic_retention.hide(0)  # as if the last member was upgraded during the decision
        assert not node.state.queues.is_removed(HALF_TOPIC, 0, 0)


@pytest.mark.parametrize("kept", ["retry", "finished task"])
async def test_a_raft_group_counts_before_it_has_responded_to_a_poll(tmp_path, monkeypatch, kept):
    async def time_out(*_):
        raise RemotingError("timed out")

    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        monkeypatch.setattr(node.broker.subscriptions, "_learn_from", time_out)
        async with second_raft_group(tmp_path, namesrv):
            await trio.sleep(2 * POLL_S)
            await mq.admin.create_topic("jobs", attributes=WORK)
            if kept == "retry":
                await send_retry(mq, cluster, level=4)
                delete_topic(node.state, "jobs", ignore_result)
            else:
                await store(node, "jobs", 1)
                await log(node, "offsets", [["g", "jobs", 0, 1]])
            await trio.sleep(40)  # the fourth delay level, and several scans
            assert node.state.queues.offsets_of("%RETRY%g" if kept == "retry" else "jobs", 0) == (0, 1)


async def test_no_trim_is_logged_behind_a_hold(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node, when_held = cluster.nodes["n0"], []
        await declare(mq, 1, {})
        await fill_segments(node)
        node.state.on_topics_changed.append(lambda _: when_held.append(node.state.queues.offsets_of("jobs", 0)))
        node.group.trim_to(node.group.committed_position)  # queued, as by any limit
        stage_attribute(node.state, "jobs", "hold.unread")  # a request that is read before the next iteration
        await trio.sleep(2)
        assert node.state.queues.offsets_of("jobs", 0) == when_held[0]


async def test_a_limit_spares_a_held_topic_that_is_losing_its_last_subscriber(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 2, HELD, "g")
        await log(node, "offsets", [["g", "jobs", 0, 2]])
        await hide_behind(node, monkeypatch, "jobs", lambda state: delete_group(state, "g", ignore_result, clean=True))
        assert node.state.queues.offsets_of("jobs", 0) == (0, 2)


@pytest.mark.parametrize("first", ["visible", "purged", "pinned"])
async def test_a_limit_spares_the_rest_of_an_uncommitted_pop(tmp_path, monkeypatch, first):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        retention, queues = node.broker.topic_retention, node.state.queues
        await declare(mq, 0, {}, "g", "other")
        await mq.send("jobs", "old")
        before_ms = node.state.staging.last_store_ms + 1
        await trio.sleep(2)
        for number in range(4):
            await mq.send("jobs", str(number))
        if first == "pinned":
            assert await abandon(mq, "other", 1, 60_000) == 1
        pops, log_pop, hide = [], PopBatcher.log, retention._hider.hide

        async def while_the_pop_is_uncommitted(operations, **options):
            if operations and pops:
                arguments, keywords = pops.pop()
                log_pop(*arguments, **keywords)
            return await hide(operations, **options)

        monkeypatch.setattr(retention._hider, "hide", while_the_pop_is_uncommitted)
        async with retention._hiding, trio.open_nursery() as nursery:
            await mq.admin.create_topic("jobs", attributes={"reserve.bytes": 1})
            with monkeypatch.context() as patch:  # stands for a pop whose entry commits later than the purge's
                patch.setattr(PopBatcher, "log", lambda *arguments, **keywords: pops.append((arguments, keywords)))
                nursery.start_soon(abandon, mq, "g", 5, 60_000)
                await wait_until(lambda: pops)
            if first == "purged":
                assert await mq.admin.purge_topic("jobs", before=before_ms) == 1
            await retention._scan()
            assert not pops
            nursery.cancel_scope.cancel()
        assert {*range(*queues.offsets_of("jobs", 0)), *queues.pinned("jobs", 0)} >= {1, 2, 3, 4}
