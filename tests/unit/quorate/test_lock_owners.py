"""A change of leader neither prolongs the locks of a dead worker nor ends those of a live one."""

from contextlib import asynccontextmanager

import pytest
import trio

from tests.support.client.events import Link, Seen, send_events, worker
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


@asynccontextmanager
async def working(folder):
    seen = Seen()
    async with whole_cluster(folder, 3) as (mq, namesrv, cluster):
        await send_events(mq, "a", 1)
        async with worker(namesrv, seen.handle) as (client, _):
            link = Link(client)
            await wait_until(lambda: seen.count == 1)
            await trio.sleep(2)
            yield mq, namesrv, cluster, link
            link.resume()


async def move_leadership(mq, cluster):
    leader = await cluster.leader()
    await mq.admin.raft.transfer_leadership(cluster.address(leader), f"n{(int(leader[1]) + 1) % 3}")


@pytest.mark.parametrize("moves_at", [[0.5], [4.9], [5.6], [2, 3.5, 5, 6.5, 8], [4, 8, 12, 16, 20]], ids=str)
async def test_the_keys_of_a_killed_worker_move_in_time_while_leadership_moves(tmp_path, moves_at):
    handled_at = []

    async def handle(_message):
        handled_at.append(trio.current_time())

    async with working(tmp_path) as (mq, namesrv, cluster, link):
        link.kill()
        killed_at = trio.current_time()
        await send_events(mq, "a", 1, first=1)
        async with worker(namesrv, handle):
            for seconds in moves_at:
                await trio.sleep_until(killed_at + seconds)
                await move_leadership(mq, cluster)
            await wait_until(lambda: handled_at, limit=60)
    assert 5 <= handled_at[0] - killed_at < 10


@pytest.mark.parametrize("can_attach", [True, False])
async def test_a_worker_that_has_come_back_keeps_its_queue_under_a_new_leader(tmp_path, monkeypatch, can_attach):
    async with working(tmp_path) as (mq, _, cluster, link):
        for node in () if can_attach else cluster.nodes.values():
            monkeypatch.setattr(node.broker.owner_presence, "attach", lambda *_: None)
        link.kill()
        await trio.sleep(2)
        link.resume()
        await trio.sleep(6)
        link.pause()
        await move_leadership(mq, cluster)
        await trio.sleep(15)
        assert all(node.state.locks.owned for node in cluster.nodes.values())
