"""The unfinished tasks of a work queue belong to the queue, and reach its next group once its last one is deleted."""

import pytest
import trio

from broker.pop import migration
from broker.retention.expired import SCAN_INTERVAL_S
from broker.state.topics import retry_topic
from quorate import QuorateError
from quorate.remoting.codes import RequestCode
from tests.support.broker.trims import SHORT, log, pass_traffic
from tests.support.client.jobs import WORK, declare, expire, finish_all, receive
from tests.support.client.lost_responses import losing_response
from tests.support.client.whole_cluster import whole_cluster

UNFINISHED = [b"0", b"1", b"4"]


async def leave_unfinished(mq, cluster, invisible_ms=3_000):
    """Make g the group of five tasks: 0 awaits a retry, 1 is in flight, 2 and 3 are finished, and 4 is waiting."""
    await declare(mq, 5, WORK, "g")
    await expire(mq, cluster, "g", 1)
    await log(cluster.nodes["n0"], "pop", [["g", "jobs", 0, 4, 1, 1, invisible_ms, 0b1]])


async def lags(mq):
    [summary] = await mq.admin.groups()
    return summary.lag, (await mq.admin.describe_group(summary.group)).lag, summary.expired


async def once(mq, _cluster):
    await mq.admin.delete_group("g")


async def twice(mq, _cluster):
    await mq.admin.delete_group("g", clean_offsets=False)
    for _ in range(2):
        await mq.admin.delete_group("g")


async def after_a_lost_response(mq, _cluster):
    with losing_response(RequestCode.DELETE_SUBSCRIPTIONGROUP):
        await mq.admin.delete_group("g")


async def as_mqadmin(mq, cluster):
    cluster.nodes["n0"].broker.consumers.ensure("g")  # creates the retry topic
    await trio.sleep(0.1)
    for _ in range(2):
        fields = {"groupName": "g", "removeOffset": True}
        await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_SUBSCRIPTIONGROUP, fields)
    await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": retry_topic("g")})


@pytest.mark.parametrize("delete", [once, twice, after_a_lost_response, as_mqadmin])
@pytest.mark.parametrize(("successor", "pop"), [("g", True), ("next", True), ("next", False)])
async def test_the_next_group_gets_exactly_the_unfinished_tasks(tmp_path, delete, successor, pop):
    async with whole_cluster(tmp_path, auto_create_group=False) as (mq, _, cluster):
        await leave_unfinished(mq, cluster)
        await delete(mq, cluster)
        await trio.sleep(35)  # the route of a topic that was kept returns with the next registration
        await mq.admin.create_group(successor, topics=["jobs"])
        assert await lags(mq) == (3, 3, 0)
        assert sorted(await finish_all(mq, successor, pop=pop)) == UNFINISHED
        assert await lags(mq) == (0, 0, 0)


async def test_a_task_in_flight_outlasts_the_floor_of_the_next_group_and_shows_in_its_lag(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await leave_unfinished(mq, cluster, invisible_ms=90_000)
        await mq.admin.delete_group("g")
        await mq.admin.create_group("next", topics=["jobs"])
        assert await lags(mq) == (3, 3, 0)
        assert await finish_all(mq, "next", pop=True) == [b"4", b"0"]
        await trio.sleep(3 * SCAN_INTERVAL_S)
        for group in ("next", "g"):
            await mq.admin.delete_group(group)
        await mq.admin.create_group("third", topics=["jobs"])
        assert await lags(mq) == (1, 1, 0)
        await trio.sleep(60)
        assert await finish_all(mq, "third", pop=True) == [b"1"]


@pytest.mark.parametrize("clean", [True, False])
async def test_delayed_retries_return_to_their_work_queue_and_those_of_other_topics_do_not(tmp_path, clean):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await mq.send("other", "x")
        for topic in ("jobs", "other"):
            async with mq.subscribe(topic, group="g", start="first") as inbox:
                await (await receive(inbox)).nak(delay=30)
        await mq.admin.delete_group("g", clean_offsets=clean)
        assert ("other" in cluster.nodes["n0"].state.offsets.topics_of("g")) != clean
        await trio.sleep(40)
        async with mq.subscribe("jobs", group="next") as inbox:
            message = await receive(inbox)
            assert (message.body, message.reconsume_times) == (b"0", 1)
            await message.ack()
        async with mq.subscribe("other", group="g", start="first", pop=True) as inbox:
            assert (await receive(inbox)).reconsume_times == (0 if clean else 1)
            assert await inbox.receive(timeout=5) is None


async def test_a_group_leaves_its_retry_to_the_queue_once_although_another_one_has_the_task(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 2, WORK, "early", "last")
        await expire(mq, cluster, "early", 1)
        await mq.admin.delete_group("early", clean_offsets=False)
        assert sorted(await finish_all(mq, "last", pop=True)) == [b"0", b"0", b"1"]
        for group in ("last", "early"):
            await mq.admin.delete_group(group)
        assert await finish_all(mq, "next", pop=True) == []


async def test_retries_are_held_until_they_have_returned(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await expire(mq, cluster, "g", 1)
        with monkeypatch.context() as patch:
            patch.setattr(migration, "ENTRIES_PER_SCAN", 0)
            await mq.admin.delete_group("g")
            await pass_traffic(cluster.nodes["n0"])
        assert await finish_all(mq, "next", pop=True) == [b"0"]


async def test_with_an_older_member_the_tasks_wait_for_a_group_of_the_same_name(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        monkeypatch.setattr(node.group, "older_members", lambda version: ["n1"] * (version >= 7))
        await leave_unfinished(mq, cluster)
        await twice(mq, cluster)
        assert node.state.tables.departures.groups == {}
        assert sorted(await finish_all(mq, "g", pop=True)) == UNFINISHED


async def test_a_group_that_returns_gets_nothing_that_its_successor_has_finished(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 3, WORK, "blue")
        await mq.admin.delete_group("blue")
        await mq.admin.create_group("green", topics=["jobs"])
        await log(cluster.nodes["n0"], "pop", [["green", "jobs", 0, 3, 0, 1, 3_000, 0b1]])  # 1 and 2 are finished
        await mq.admin.delete_group("green")
        await mq.admin.create_group("blue", topics=["jobs"])
        assert await finish_all(mq, "blue", pop=True) == [b"0"]


async def test_a_pop_retry_topic_cannot_be_deleted_before_its_work_queue(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await expire(mq, cluster, "g", 1)
        await log(cluster.nodes["n0"], "pop", [["g", "%RETRY%g+jobs", 0, 1, 0, 1, 20_000, 0b1]])
        await mq.admin.delete_group("g")
        with pytest.raises(QuorateError, match="work queue jobs"):
            await mq.admin.delete_topic("%RETRY%g+jobs")
        await trio.sleep(30)
        assert await finish_all(mq, "next", pop=True) == [b"0"]
