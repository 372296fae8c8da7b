"""A group's tasks stay while its deletion, or its return, is in progress."""

from types import SimpleNamespace

import pytest
import trio

from broker.retention.expired import SCAN_INTERVAL_S
from broker.state import holds
from quorate.remoting.codes import RequestCode
from quorate.runtime.clock import next_tick
from tests.support.broker.trims import SHORT, fill_segments, pass_traffic
from tests.support.client.jobs import WORK, abandon, declare, finish_all, reject, request_at_once
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

RETURN = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName": "old"}'


def deletion_of(group):
    return RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": group, "cleanOffset": True}


@pytest.mark.parametrize("is_dead", [False, True], ids=["in flight", "dead letter"])
async def test_a_deletion_that_is_repeated_before_its_commit_keeps_the_groups_task(tmp_path, is_dead):
    async with whole_cluster(tmp_path, 3, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, WORK, "old")
        await (reject(mq, "old") if is_dead else abandon(mq, "old", 1, invisible_ms=10_000))
        await mq.admin.create_group("new", topics=["jobs"])
        await request_at_once(mq, cluster, deletion_of("old"), deletion_of("old"))
        await pass_traffic(cluster.nodes[await cluster.leader()])
        await mq.admin.create_group("old")
        assert len(await (mq.admin.dead_letters("old") if is_dead else finish_all(mq, "new"))) == 1


async def test_no_limit_hides_the_dead_letters_of_a_group_that_is_being_created_again(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 2, WORK, "old")
        await reject(mq, "old", 2)
        await mq.admin.create_topic("%DLQ%old", attributes={"reserve.bytes": 1})
        await mq.admin.delete_group("old")
        leader, clock = await cluster.leader(), cluster.env.clock
        followers = [name for name in cluster.nodes if name != leader]
        scan_s = next_tick(clock, SCAN_INTERVAL_S) + SCAN_INTERVAL_S
        await clock.sleep_until(scan_s - 0.2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request_at_once, mq, cluster, RETURN)
            await wait_until(lambda: cluster.nodes[leader].state.groups.is_pending("old"), every=1e-5)
            for name in followers:
                nursery.start_soon(cluster.kill, name)
            await clock.sleep_until(scan_s + 0.1)
            assert cluster.nodes[leader].state.groups.is_pending("old")
            for name in followers:
                await cluster.start(name)
        assert len(await mq.admin.dead_letters("old")) == 2


async def test_undoing_a_rename_keeps_the_task_in_flight_of_the_group_that_returns(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 2, WORK, "old")
        await abandon(mq, "old", 1, invisible_ms=40_000)
        await mq.admin.delete_group("old")
        assert await finish_all(mq, "new") == [b"1"]
        await request_at_once(mq, cluster, RETURN, deletion_of("new"))
        await trio.sleep(40)
        assert b"0" in await finish_all(mq, "old", pop=True)


async def test_a_group_that_is_deleted_during_a_search_keeps_its_dead_letter(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node, others = cluster.nodes["n0"], [f"g{number}" for number in range(holds.STEPS_AT_ONCE + 10)]
        await declare(mq, 1, WORK, *others, "old")
        await reject(mq, "old")
        await mq.admin.purge_topic("jobs")
        await fill_segments(node)
        searched, retry_topics_of = [], holds.retry_topics_of

        async def between_steps():  # they take no virtual time
            if searched and node.state.groups.get("old"):
                await mq.admin.delete_group("old")
            await trio.lowlevel.checkpoint()

        monkeypatch.setattr(holds, "retry_topics_of", lambda *args: searched.append(args) or retry_topics_of(*args))
        monkeypatch.setattr(holds, "trio", SimpleNamespace(lowlevel=SimpleNamespace(checkpoint=between_steps)))
        await pass_traffic(node)
        assert node.state.groups.get("old") is None
        await mq.admin.create_group("old")
        assert len(await mq.admin.dead_letters("old")) == 1
