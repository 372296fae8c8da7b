"""A change of a work queue's filter, on real sockets, where the C extension serves repeated pulls and their commits."""

import quorate
from quorate.pull import pull_from, subscription_of
from tests.support.client.jobs import WORK, declare, send_tagged
from tests.support.client.stock_member import StockMember
from tests.support.client.whole_cluster import whole_cluster

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)


async def test_a_repeated_pull_with_a_former_filter_is_not_attributed_to_the_new_one(tmp_path):
    async def pull(client, offset, tags):
        wanted, limits = subscription_of("jobs", tags, 0), {"max_messages": 1, "suspend_s": 0}
        await pull_from(
            client._instance, cluster.address("n0"), "g", QUEUE, offset, wanted, commit_offset=offset, **limits
        )

    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv) as new:
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "mail", "video", "mail", "mail")
        for offset in (0, 1, 1):
            await pull(mq, offset, "mail")
        await pull(new, 1, "mail || video")
        await pull(mq, 3, "mail")
        assert await mq.pull_consumer("g").query(QUEUE) == 3
        spans = cluster.nodes["n0"].state.tables.task_readers.credits("g", "jobs", 0)
        assert next(each.filters for each in spans if each.start <= 1 < each.end) == [["TAG", "mail"]]


async def test_a_member_commits_what_repeated_pulls_with_its_new_filter_have_received(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, *["video"] * 5)
        member = await StockMember(mq, cluster.address("n0"), "one").subscribe("mail")
        await member.pull(0)
        await member.subscribe("video")
        for offset in range(4):
            await member.pull(offset, count=1)
        assert [await member.commit(offset) for offset in (4, 5)] == [True, False]
