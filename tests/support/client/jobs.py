"""A topic of jobs for the tests of pop consumers."""

from __future__ import annotations

import quorate
from tests.support.broker.node_rig import Cluster


def out(cluster: Cluster) -> int:
    """Return the number of unacknowledged messages."""
    return int(cluster.nodes["n0"].broker.state.tables.pop.out)


async def fill(mq: quorate.Client, count: int, *, queues: int = 1) -> None:
    await mq.admin.create_topic("jobs", queues=queues)
    for number in range(count):
        await mq.send_soon("jobs", str(number), queue=quorate.MessageQueue("jobs", "broker-a", number % queues))
    await mq.flush()
