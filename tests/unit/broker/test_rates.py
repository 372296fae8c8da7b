"""The broker enforces `consume.rate` for every kind of consumer."""

from collections import Counter

import pytest
import trio

from broker.token_buckets import Rate
from tests.support.client.jobs import fill, receive
from tests.support.client.whole_cluster import whole_cluster

KINDS = [{}, {"pop": True}, {"pop": True, "orderly": True}]


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: " ".join(kind) or "pull")
async def test_a_group_receives_its_rate_from_all_queues_until_the_limit_is_removed(tmp_path, kind):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 160, queues=4)
        await mq.admin.create_group("g", attributes={"consume.rate": 20})
        async with mq.subscribe("jobs", group="g", start="first", **kind) as inbox:

            async def take(count):
                begun_s, queues = trio.current_time(), Counter()
                for _ in range(count):
                    message = await receive(inbox)
                    queues[message.queue] += 1
                    message.ack()
                return trio.current_time() - begun_s, queues

            await take(10)
            seconds, queues = await take(80)
            assert 3.8 < seconds < 4.2
            assert (await mq.admin.group_lags(["g"]))[0].rate_limit == 20
            assert len(queues) == 4 and min(queues.values()) >= 10
            await mq.admin.create_group("g", attributes={"consume.rate": None})
            assert (await take(70))[0] < 1


def test_an_overdrawn_bucket_allows_nothing():
    rate = Rate()
    rate.per_second = 2
    rate.take(None, 10, 0.0)
    assert [rate.allowance(None, now) for now in (0.0, 4.0, 4.5)] == [0, 0, 1]
