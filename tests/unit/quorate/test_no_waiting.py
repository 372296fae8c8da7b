"""Programs that look for a message between other work, and do not wait for one: `receive(timeout=0)`."""

from __future__ import annotations

import pytest

from quorate._consume import subscription
from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.client.fake_cluster import fake_client
from tests.support.client.messages import fill
from tests.support.env import wait_until


async def test_prefetched_messages_are_returned_without_waiting() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 5, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox:
            assert await inbox.receive() is not None
            assert await inbox.receive(timeout=0) is not None
            assert len(await inbox.receive_batch(timeout=-1)) == 3
            assert await inbox.receive(timeout=0) is None


@pytest.mark.parametrize("look_s", [subscription.LOOK_S, 0.0], ids=["idle machine", "no time is left"])
async def test_a_consumer_begins_to_pop_without_waiting(look_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscription, "LOOK_S", look_s)
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 1
        there = cluster.groups["broker-a"]
        there.refuse = lambda request: (
            (ResponseCode.POLLING_TIMEOUT, "nothing") if request.code == RequestCode.POP_MESSAGE else None
        )
        async with mq.subscribe("t", group="g", start="first", pop=True) as inbox:
            await inbox.assigned.wait()
            assert await inbox.receive(timeout=0) is None
            await wait_until(lambda: any(request.code == RequestCode.POP_MESSAGE for _, request in there.requests))
