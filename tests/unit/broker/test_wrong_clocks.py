"""One member with a wrong wall clock expires no message early, whether it stores the message or checks its age."""

import pytest
import trio

from broker.retention.expired import SCAN_INTERVAL_S
from tests.support.broker.clocks import HOUR_MS, with_wrong_clock
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, fill_segments, store
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

RESERVE_S = 90
SCANS_S = 2 * SCAN_INTERVAL_S + 1


async def lead(cluster, name):
    await wait_until(lambda: len({node.group.committed_position for node in cluster.nodes.values()}) == 1, what="logs")
    leader = await cluster.leader()
    if leader != name:
        await cluster.nodes[leader].group.transfer_and_wait(name)
    await wait_until(lambda: cluster.nodes[name].group.is_ready_leader, what="the transfer")


async def restart(cluster, name, ahead_ms=0):
    await cluster.kill(name)
    env, cluster.env = cluster.env, with_wrong_clock(cluster.env, ahead_ms)
    await cluster.start(name)
    cluster.env = env
    await trio.sleep(3)


def first_offsets(cluster):
    return {node.state.queues.min_offset("jobs", 0) for node in cluster.nodes.values()}


@pytest.mark.parametrize(("reserve_s", "ahead_ms"), [(5400, 2 * HOUR_MS), (RESERVE_S, 50_000)])
@pytest.mark.parametrize("is_one_down", [False, True])
async def test_a_leader_whose_clock_is_ahead_hides_nothing_early(tmp_path, reserve_s, ahead_ms, is_one_down):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.time": reserve_s / 3600})
        await mq.send("jobs", "before")
        await trio.sleep(30)
        if is_one_down:
            await cluster.nodes["n2"].group.stop_gracefully()
            await cluster.kill("n2")
            await cluster.nodes["n1"].group.stop_gracefully()
        await restart(cluster, "n1", ahead_ms)
        await lead(cluster, "n1")
        await mq.send("jobs", "with the wrong time")
        await trio.sleep(SCANS_S)
        assert first_offsets(cluster) == {0}
        if reserve_s == RESERVE_S:
            await trio.sleep(RESERVE_S - 30 - SCAN_INTERVAL_S)
            assert first_offsets(cluster) == {1}, "expiry continues"


async def test_messages_of_a_leader_whose_clock_is_behind_expire_on_time(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.time": RESERVE_S / 3600})
        await restart(cluster, "n1", -2 * HOUR_MS)
        await lead(cluster, "n1")
        await mq.send("jobs", "fresh")
        sent_at = trio.current_time()
        await trio.sleep(SCANS_S)
        await restart(cluster, "n2")  # it must rely on the store time
        await lead(cluster, "n2")
        await trio.sleep_until(sent_at + RESERVE_S - 2)
        assert first_offsets(cluster) == {0}
        await trio.sleep(SCANS_S)
        assert first_offsets(cluster) == {1}


async def test_a_followers_wrong_clock_makes_no_delayed_message_early(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1)
        await lead(cluster, "n2")
        await mq.send("jobs", "in an hour", delay_level=17)
        await restart(cluster, "n1", 7_200_000)
        await cluster.kill("n2")
        await restart(cluster, "n0")
        await lead(cluster, "n0")
        await mq.send("other", "plain")
        await trio.sleep(3)
        await restart(cluster, "n1")  # its clock is corrected; it has never led
        await cluster.start("n2")
        await trio.sleep(5)
        await lead(cluster, "n1")
        await trio.sleep(20)
        assert cluster.nodes["n1"].state.queues.max_offset("jobs", 0) == 0


@pytest.mark.parametrize(
    ("attributes", "ahead_hours", "is_busy"),
    [({"reserve.time": 24}, 48, False), ({"reserve.time": 100}, 200, True), ({}, 200, True)],
)
async def test_a_lone_node_that_starts_with_a_wrong_clock_expires_nothing(tmp_path, attributes, ahead_hours, is_busy):
    async with whole_cluster(tmp_path, group={**SMALL, "delete_hour": -1}) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes=attributes)
        await mq.send("jobs", "fresh")
        if not attributes:
            await fill_segments(cluster.nodes["n0"])
        await cluster.kill("n0")
        cluster.env = with_wrong_clock(cluster.env, ahead_hours * HOUR_MS)
        node = await cluster.start("n0")
        await cluster.leader()
        if is_busy:
            await store(node, "filler", 1, nbytes=SEGMENT_BYTES // 2)
        await trio.sleep(SCANS_S)
        assert first_offsets(cluster) == {0}


async def test_a_member_that_returns_to_outvote_a_clock_that_is_behind_expires_nothing_early(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.time": RESERVE_S / 3600})
        await lead(cluster, "n0")
        await cluster.kill("n2")
        await restart(cluster, "n1", -2 * HOUR_MS)
        await lead(cluster, "n1")
        await mq.send("jobs", "fresh")
        await trio.sleep(SCAN_INTERVAL_S)
        await cluster.start("n2")
        await lead(cluster, "n0")
        await trio.sleep(SCANS_S)
        assert first_offsets(cluster) == {0}
        await trio.sleep(RESERVE_S + SCAN_INTERVAL_S)
        assert first_offsets(cluster) == {1}, "expiry continues"


@pytest.mark.parametrize("brokers", [1, 3])
async def test_a_restart_does_not_confirm_a_wrong_clock(tmp_path, brokers):
    async with whole_cluster(tmp_path, brokers) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.time": 24})
        await mq.send("jobs", "fresh")
        cluster.env = with_wrong_clock(cluster.env, 200 * HOUR_MS)
        for _ in range(2):
            for name in cluster.configs:
                await cluster.kill(name)
            for name in cluster.configs:
                await cluster.start(name)
            await store(cluster.nodes[await cluster.leader()], "filler", 1)
            await trio.sleep(SCANS_S)
            assert first_offsets(cluster) == {0}


@pytest.mark.parametrize(("brokers", "wrong"), [(1, ["n0"]), (3, ["n0"]), (3, ["n1", "n2"]), (3, ["n0", "n1", "n2"])])
async def test_clocks_that_gain_a_part_of_the_retention_time_in_a_restart_expire_nothing(tmp_path, brokers, wrong):
    async with whole_cluster(tmp_path, brokers) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.time": RESERVE_S / 3600})
        await lead(cluster, "n0")
        await mq.send("jobs", "older")
        expires_at = trio.current_time() + RESERVE_S
        await trio.sleep(15)
        await mq.send("other", "newest")
        for name in wrong:
            await restart(cluster, name, 70_000)
        await lead(cluster, "n0")
        await trio.sleep_until(expires_at - 2)
        assert first_offsets(cluster) == {0}
        await trio.sleep(SCANS_S)
        assert first_offsets(cluster) == {1}, "expiry continues"


async def test_a_restart_does_not_confirm_a_clock_that_was_set_while_the_node_ran(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.time": 24})
        await mq.send("jobs", "fresh")
        wall_ms = cluster.env.clock.wall_ms
        monkeypatch.setattr(type(cluster.env.clock), "wall_ms", lambda _clock: wall_ms() + 200 * HOUR_MS)
        for _ in range(3):
            await store(cluster.nodes[await cluster.leader()], "filler", 1)
            await trio.sleep(SCANS_S)
            assert first_offsets(cluster) == {0}
            await cluster.kill("n0")
            await cluster.start("n0")


@pytest.mark.parametrize(("restarted", "leader"), [([], "n2"), (["n1"], "n1"), (["n0", "n1", "n2"], "n2")])
async def test_a_leader_that_has_not_seen_a_slow_clock_lead_expires_nothing_early(tmp_path, restarted, leader):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes={"reserve.time": RESERVE_S / 3600})
        await lead(cluster, "n0")
        await cluster.kill("n2")
        await restart(cluster, "n1", -2 * HOUR_MS)
        await lead(cluster, "n1")
        await mq.send("jobs", "fresh")
        await trio.sleep(SCAN_INTERVAL_S)
        await cluster.start("n2")
        await trio.sleep(SCAN_INTERVAL_S)
        await mq.send("other", "with the right time, so that no start is in doubt")
        await lead(cluster, "n1")  # waits until every member has it
        for name in restarted:
            await cluster.kill(name)
        for name in restarted:
            await cluster.start(name)
        await lead(cluster, leader)
        await trio.sleep(SCANS_S)
        assert first_offsets(cluster) == {0}
        await trio.sleep(RESERVE_S)
        assert first_offsets(cluster) == {1}, "expiry continues"
