"""Disturbs a decision to delete at points where it lets other tasks run, and checks the documented order.

The log has a kind of message for each step. The first kind alone covers the shortage, so all later ones must stay.
"""

from itertools import count

import pytest
import trio

from tests.support.broker.compaction import KEPT, NO_WINDOW
from tests.support.broker.small_disks import DELETING, interleave, reject_once, run_short, small_disks
from tests.support.broker.trims import log
from tests.support.client.jobs import HELD, abandon, declare
from tests.support.client.whole_cluster import whole_cluster

ORDER = ["%RETRY%g", "events", "audit", "jobs"]
"""Finished, ordinary, long-lived and held messages."""
REQUESTS = {
    "pop": lambda mq: abandon(mq, "worker", 1, invisible_ms=600_000),
    "subscription": lambda mq: mq.admin.create_group("other", topics=["jobs"]),
    "group deletion": lambda mq: mq.admin.delete_group("worker"),
    "purge": lambda mq: mq.admin.purge_topic("empty"),
    "topic deletion": lambda mq: mq.admin.delete_topic("empty"),
    "new queue": lambda mq: mq.admin.create_topic("events", queues=2),
    "longer time": lambda mq: mq.admin.create_topic("audit", attributes={"reserve.time": 9_999}),
}
DISTURBANCES = [*REQUESTS, "rejected floor"]


async def disturb_at(folder, topics, disturbance, point):
    """Check one run, and return how many points its first decision had."""
    with pytest.MonkeyPatch.context() as patch:
        foreign, points = small_disks(patch), count()
        async with whole_cluster(folder, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
            node = cluster.nodes["n0"]
            await declare(mq, 0, HELD, "g", "worker")
            for topic, attributes in ("events", {}), ("empty", {}), ("audit", KEPT):
                await mq.admin.create_topic(topic, queues=1, attributes=attributes)
            await interleave(node, 24, **dict.fromkeys(topics, 2) | {topics[0]: 12 - 2 * len(topics)})
            await log(node, "offsets", [["g", ORDER[0], 0, node.state.queues.max_offset(ORDER[0], 0)]])
            await trio.sleep(22)
            retention, checkpoint, deciding = node.group._driver.retention, trio.lowlevel.checkpoint, []

            async def first_decision():
                del retention._decide
                deciding.append(trio.lowlevel.current_task())
                await retention._decide()
                deciding.clear()

            async def disturbed():
                if trio.lowlevel.current_task() in deciding and next(points) == point:
                    if disturbance in REQUESTS:
                        await REQUESTS[disturbance](mq)
                    else:
                        reject_once(patch, node, "topic_floor")
                await checkpoint()

            retention._decide = first_decision
            patch.setattr(trio.lowlevel, "checkpoint", disturbed)
            await run_short(foreign, node, 12)
            assert [each for each in topics if node.state.queues.min_offset(each, 0)] == topics[:1], point
    return next(points)


@pytest.mark.parametrize(
    ("first", "disturbance", "runs"),
    [
        (0, "subscription", 11),
        (0, "rejected floor", 1),
        *(pytest.param(first, each, 12, marks=pytest.mark.slow) for first in range(3) for each in DISTURBANCES),
    ],
)
async def test_a_shortage_takes_only_the_first_kind(tmp_path_factory, first, disturbance, runs):
    points = await disturb_at(tmp_path_factory.mktemp("run"), ORDER[first:], disturbance, None)
    assert points > 5
    for point in range(0, points, max(1, points // runs)):
        assert await disturb_at(tmp_path_factory.mktemp("run"), ORDER[first:], disturbance, point) > point
