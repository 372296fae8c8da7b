"""A consumer whose topic was deleted waits for it to come back, and costs the name servers next to nothing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio

from quorate._consume.assigned_queue import AssignedQueue
from quorate._consume.member import LOCK_VALID_S
from quorate._consume.queue_puller import REFUSED_PULL_S, QueuePuller
from quorate.errors import NoTopic
from quorate.pull import subscription_of
from quorate.remoting.message import MessageQueue
from quorate.runtime.logs import get_logger
from tests.support.client.events import Seen, send_events, worker
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


async def test_a_queue_of_a_deleted_topic_asks_for_its_route_once_a_second() -> None:
    pauses: list[float] = []

    async def refresh(topic: str) -> None:
        raise NoTopic(topic)

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 2:
            queue.stop()
        await trio.lowlevel.checkpoint()

    client: Any = SimpleNamespace(
        log=get_logger("test"),
        clock=SimpleNamespace(sleep=sleep),
        retry_pause=lambda: 0.05,
        routes=SimpleNamespace(known=lambda _topic: None, refresh=refresh),
    )
    state = AssignedQueue(None, MessageQueue("t", "broker-a", 0), 7, None, by_key=False)
    queue = QueuePuller(client, "g", state, subscription_of("t", "*", 1), 32, print, print, lambda _state: None, print)
    await queue.run()
    assert pauses == [REFUSED_PULL_S, REFUSED_PULL_S]


@pytest.mark.parametrize("old", [0, 1, 5])
@pytest.mark.parametrize(
    ("mode", "how"),
    [({"orderly": True}, {}), ({}, {"order_by": "key"}), ({"order_by": "key"}, {})],
    ids=["orderly", "pull by key", "by key"],
)
async def test_a_recreated_topic_is_handled_once_and_under_a_new_lock(tmp_path, mode, how, old):
    seen, holders = Seen(), set()

    async def handle(message):
        if message.body.startswith(b"b"):
            holders.add(cluster.nodes["n0"].state.locks.holder("g", MessageQueue("events", "broker-a", 0)))
        await seen.handle(message)

    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await send_events(mq, "a", old)
        async with worker(namesrv, handle, {"group": "g", "start": "first"} | mode, **how) as (client, inbox):
            await wait_until(lambda: inbox.queues and seen.count == old)
            await mq.admin.delete_topic("events")
            await send_events(mq, "b", 3)
            await wait_until(lambda: seen.count == old + 3, limit=20, every=0.1)
            await trio.sleep(2 * LOCK_VALID_S)  # the loss of a lock shows when it expires, at the latest
    assert seen.calls[old:] == ["b0", "b1", "b2"]
    assert holders == {client.client_id}
