"""A consumer whose topic was deleted waits for it to come back, and costs the name servers next to nothing."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import trio

from quorate._consume.assigned_queue import AssignedQueue
from quorate._consume.queue_puller import REFUSED_PULL_S, QueuePuller
from quorate.errors import NoTopic
from quorate.pull import subscription_of
from quorate.remoting.message import MessageQueue
from quorate.runtime.logs import get_logger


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
