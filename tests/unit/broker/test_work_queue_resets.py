"""No reset, clone or offset commit makes a work queue deliver a finished task again, or skip a later one."""

from __future__ import annotations

import random

import pytest

import quorate
from broker.service import ErrorCode, Failure
from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.pop_client import PopClient, ack_ext, pop_ext, popped
from tests.support.client.jobs import WORK, declare, finish_all, receive
from tests.support.client.whole_cluster import whole_cluster


def commit_ext(group, offset):
    return {"consumerGroup": group, "topic": "T", "queueId": 0, "commitOffset": offset}


REWINDS = {
    "reset": (
        RequestCode.INVOKE_BROKER_TO_RESET_OFFSET,
        {"topic": "T", "group": "G", "timestamp": 0, "isForce": "true"},
    ),
    "clone": (RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "old", "destGroup": "G", "topic": "T"}),
    "old commit": (RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("G", 0)),
    "commit beyond the end": (RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("G", 1000)),
}


def work_queue(folder, sent=0, old_offset=0):
    """Return a node whose work queue has the subscriber G, `sent` tasks, and the offset of a deleted group."""
    node = PopClient(folder)
    rig = node.rig
    rig.create_topic("T", 1, attributes="+work.queue=true")
    for group in ("G", "old"):
        rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"%s"}' % group.encode())
    assert node.take() == []
    for _ in range(sent):
        rig.send("T", b"task")
    assert rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("old", old_offset)).code == ResponseCode.SUCCESS
    assert rig.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "old"}).code == ResponseCode.SUCCESS
    return node


@pytest.mark.parametrize("rewind", REWINDS)
@pytest.mark.parametrize("order", ["false", "true"])
@pytest.mark.parametrize("seed", range(3))
async def test_rewinds_among_pops_and_acknowledgements_repeat_no_task(tmp_path, seed, order, rewind):
    node, rng = work_queue(tmp_path), random.Random(seed)
    pops, unfinished, delivered, sent = [], [], [], 0

    def collect():
        for conn in pops:
            for message, info in (each for response in conn.received() for each in popped(response)):
                delivered.append(int(message.body))
                unfinished.append(info)

    for _ in range(150):
        match rng.randrange(6):
            case 0:
                node.begin(RequestCode.SEND_MESSAGE_V2, node.rig.send_ext("T"), b"%d" % sent)
                sent += 1
            case 1:
                pops.append(node.begin(RequestCode.POP_MESSAGE, pop_ext(order=order)))
            case 2 if unfinished:
                node.begin(RequestCode.ACK_MESSAGE, ack_ext(unfinished.pop(rng.randrange(len(unfinished)))))
            case 3:
                node.begin(*REWINDS[rewind])
            case _:
                node.rig.group.commit(rng.randint(1, 3))
        collect()
    node.settle()
    collect()
    assert [node.ack(info) for info in unfinished] == [ResponseCode.SUCCESS] * len(unfinished)
    assert sorted(delivered + [int(body) for body in node.bodies(order=order)]) == list(range(sent))


async def test_a_reset_keeps_an_offset_that_is_committed_while_it_waits(tmp_path):
    node = work_queue(tmp_path)
    node.rig.send("T", b"finished")
    node.begin(RequestCode.SEND_MESSAGE_V2, node.rig.send_ext("T"), b"next")
    reset = node.begin(*REWINDS["reset"])
    node.begin(RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("G", 1))
    node.rig.group.commit(1)
    node.rig.group.commit(2)  # the offset follows a record that no pull has reached it
    assert (node.rig.state.offsets.query("G", "T", 0), reset.received()) == (1, [])
    node.settle()
    assert (reset.received()[0].code, node.bodies()) == (ResponseCode.SUCCESS, ["next"])


async def test_an_offset_commit_repeats_no_finished_task(tmp_path):
    node = work_queue(tmp_path, sent=1)
    assert [node.ack(info) for _, info in node.take()] == [ResponseCode.SUCCESS]
    assert node.rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("G", 0)).code == ResponseCode.SUCCESS
    assert node.bodies() == []


@pytest.mark.parametrize("seed", range(5))
async def test_the_highest_of_concurrent_commits_wins(tmp_path, seed):
    node, rng, highest = work_queue(tmp_path, sent=40), random.Random(seed), 0
    for step in range(40):
        node.begin(RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("G", offset := rng.randint(0, step)))
        highest = max(highest, offset)
        if rng.random() < 0.3:
            node.settle()
            assert node.rig.state.offsets.query("G", "T", 0) == highest
        elif rng.random() < 0.3:
            node.rig.group.commit(1)


async def test_an_old_commit_behind_an_uncommitted_pop_repeats_no_task(tmp_path):
    node = work_queue(tmp_path, sent=4)
    pop = node.begin(RequestCode.POP_MESSAGE, pop_ext())
    node.begin(RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("G", 1))
    node.settle()
    assert [node.ack(info) for _, info in popped(pop.received()[0])] == [ResponseCode.SUCCESS] * 4
    assert node.bodies() == []


async def test_a_commit_beyond_the_end_is_rejected(tmp_path):
    node = work_queue(tmp_path, sent=1)
    response = node.rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("G", 2))
    assert response.code != ResponseCode.SUCCESS
    assert "ends at 1" in response.remark
    node.rig.send("T", b"later")
    assert node.bodies() == ["task", "later"]


async def test_a_commit_that_subscribes_a_group_repeats_no_task(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 8, WORK, "old", queues=4)
        assert len(await finish_all(mq, "old", pop=True)) == 8
        await mq.admin.create_group("new")
        ext = commit_ext("new", 0) | {"topic": "jobs"}
        await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_CONSUMER_OFFSET, ext)
        assert await finish_all(mq, "new", pop=True) == []


async def test_a_commit_behind_another_rewinds_as_far_as_the_slowest_subscriber(tmp_path):
    node = work_queue(tmp_path, sent=4, old_offset=1)
    node.rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"old"}')
    for offset in (4, 0):
        node.begin(RequestCode.UPDATE_CONSUMER_OFFSET, commit_ext("G", offset))
    node.settle()
    assert node.rig.state.offsets.query("G", "T", 0) == 1


async def test_a_new_group_gets_the_unfinished_tasks_of_a_group_that_is_being_re_created(tmp_path):
    node = work_queue(tmp_path, sent=4, old_offset=4)
    node.rig.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "G", "cleanOffset": "true"})
    node.rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"new"}')
    node.begin(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    assert node.bodies(consumerGroup="new") == ["task"] * 4


async def test_a_clone_behind_an_uncommitted_pop_repeats_no_task(tmp_path):
    node = work_queue(tmp_path, sent=4, old_offset=1)
    pop = node.begin(RequestCode.POP_MESSAGE, pop_ext())
    node.begin(*REWINDS["clone"])
    node.settle()
    assert [node.ack(info) for _, info in popped(pop.received()[0])] == [ResponseCode.SUCCESS] * 4
    assert node.bodies() == []


@pytest.mark.parametrize("to", ["earliest", "latest", {0: 0}], ids=str)
async def test_a_reset_that_subscribes_a_group_repeats_no_task(tmp_path, to):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await declare(mq, 8, WORK, "old", queues=4)
        assert len(await finish_all(mq, "old", pop=True)) == 8
        await mq.admin.create_group("new")
        await mq.admin.reset_offsets("new", "jobs", to)
        assert await finish_all(mq, "new", pop=True) == []


@pytest.mark.parametrize("trouble", ["clients reset", "unknown subscribers", "failed reset"])
async def test_the_reset_of_a_stopped_group_repeats_no_task(tmp_path, monkeypatch, trouble):
    async def unanswered(*_):
        return False

    def fail(_service, _caller, _request, done):
        done(Failure(ErrorCode.OUTCOME_UNKNOWN, "the leader has changed"))

    if trouble == "unknown subscribers":
        monkeypatch.setattr("broker.cluster.subscriptions.SubscriptionExchange._poll", unanswered)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        if trouble == "clients reset":
            setting = b"useServerSideResetOffset=false\n"
            await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_BROKER_CONFIG, body=setting)
        await declare(mq, 3, WORK, "g")
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            for _ in range(3):
                await (await receive(inbox)).ack()
        if trouble == "failed reset":
            monkeypatch.setattr("broker.consume.offsets.OffsetService.reset", fail)
            with pytest.raises(quorate.QuorateError, match="the leader has changed"):
                await mq.admin.reset_offsets("g", "jobs", "earliest")
        else:
            await mq.admin.reset_offsets("g", "jobs", "earliest")
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            assert await inbox.receive(timeout=1) is None
