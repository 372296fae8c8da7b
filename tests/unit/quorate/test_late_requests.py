"""A release that a stalled connection delivers late ends no lock that its client has taken since."""

from copy import copy
from functools import partial

import pytest
import trio

import quorate
from tests.support.client.events import BY_KEY, Seen, send_events, worker
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

ORDERLY = {"group": "g", "start": "first", "orderly": True}


def stall(client, address):
    """Hold back what a client sends on one connection, as TCP's backoff does. Return a function that delivers it."""
    pipe = client.remoting.connection(address)._stream._out
    link, pipe.link = pipe.link, copy(pipe.link)
    pipe.link.is_cut = True

    def deliver():
        pipe.link = link
        pipe.release()

    return deliver


def only_if_alone(_client_id, queues, members):
    return list(queues) if len(members) == 1 else []


@pytest.mark.parametrize("has_election", [False, True])
@pytest.mark.parametrize("mode", [BY_KEY, ORDERLY], ids=["by key", "orderly"])
async def test_a_late_unlock_frees_no_queue_that_its_client_has_locked_again(tmp_path, mode, has_election):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 3)
        leader = await cluster.leader()
        async with client.subscribe("events", **mode) as inbox:
            await (await inbox.receive()).ack()
            await trio.sleep(6)
            deliver = stall(client, cluster.address(leader))
        async with client.subscribe("events", **mode, strategy=only_if_alone) as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(inbox.run_handler, partial(seen.handle, seconds=15))
            await wait_until(lambda: seen.calls, limit=60)
            if has_election:
                await cluster.nodes[leader].group.transfer_and_wait(min(cluster.nodes.keys() - {leader}))
            async with worker(namesrv, seen.handle, mode | {"strategy": lambda _id, queues, _members: list(queues)}):
                await trio.sleep(3)
                assert seen.calls == ["a1"]
                deliver()
                await wait_until(lambda: seen.count == 2, limit=30)
            inbox.stop()
    assert (seen.overlaps, seen.calls) == (0, ["a1", "a2"])
