"""A group that reads a topic misses nothing in queues that are added later, although it has started at the end."""

import pytest

import quorate
from tests.support.client.jobs import fill, finish_all
from tests.support.client.whole_cluster import second_raft_group, whole_cluster

MODES = {"pull": {}, "orderly": {"orderly": True}, "by key": {"order_by": "key"}, "pop": {"pop": True}}


@pytest.mark.parametrize("mode", MODES.values(), ids=list(MODES))
async def test_a_restarted_worker_reads_an_added_raft_group_from_its_start(tmp_path, mode):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await fill(mq, 1)
        assert await finish_all(mq, "g", **mode) == []
        async with second_raft_group(tmp_path, namesrv):
            await mq.admin.create_topic("jobs", queues=1)
            await mq.send("jobs", "added", queue=quorate.MessageQueue("jobs", "broker-b", 0))
            assert await finish_all(mq, "g", **mode) == [b"added"]
            await mq.admin.create_topic("jobs", queues=2)
            assert await finish_all(mq, "new", **mode) == []
