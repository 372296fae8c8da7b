"""A planned transfer fails no send that creates its topic."""

from __future__ import annotations

import pytest
import trio

from chaos.workloads.pipelines import connections, send_request
from dledger.driver.leader import TRANSFER_DELAY_SECONDS_MAX
from tests.support.broker.node_rig import LOG, roles
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


@pytest.mark.parametrize("via", [0, 1, 2], ids=["leader", "target", "third"])
async def test_sends_that_create_topics_succeed_in_order_across_a_transfer(tmp_path, via):
    async with whole_cluster(tmp_path, 3) as (_, _, cluster), connections(cluster.env, LOG) as dial:
        names = await roles(cluster)
        leader, connection, asked = cluster.nodes[names[0]], await dial(cluster.address(names[via])), []
        for number in range(120):
            asked.append(connection.ask(send_request(f"new{number // 4}", b"x"), trio.Event()))
            await trio.lowlevel.checkpoint()
            if number == 41:
                while "new10" not in leader.broker.sends.parked:  # noqa: ASYNC110 - no event to wait for
                    await trio.sleep(0.00002)
                leader.group.transfer_leadership(names[1])
        for each in asked:
            await each.event.wait()
        assert [each.response.remark or each.response.ext["queueOffset"] for each in asked] == list("0123") * 30
        assert await cluster.leader() == names[1]


async def test_a_request_that_never_goes_on_delays_a_transfer_only_briefly(tmp_path):
    async with whole_cluster(tmp_path, 3) as (_, _, cluster):
        leader, target, _ = await roles(cluster)
        group, began = cluster.nodes[leader].group, trio.current_time()
        group.before_transfer(print)
        assert await group.transfer_and_wait(target) is None
        assert 0 <= trio.current_time() - began - TRANSFER_DELAY_SECONDS_MAX < 0.5


async def test_sends_outlast_a_delayed_transfer_that_times_out(tmp_path):
    timeouts = {"election_timeout_ms_min": 1000, "election_timeout_ms_max": 2000}
    async with whole_cluster(tmp_path, 3, group=timeouts) as (_, _, cluster), connections(cluster.env, LOG) as dial:
        leader, target, _ = await roles(cluster)
        group, connection = cluster.nodes[leader].group, await dial(cluster.address(leader))
        await cluster.kill(target)
        group.before_transfer(print)
        group.transfer_leadership(target)
        await wait_until(lambda: not group.takes_requests, what="the delay")
        asked = connection.ask(send_request("new", b"x"), trio.Event())
        await asked.event.wait()
        assert not asked.response.remark
