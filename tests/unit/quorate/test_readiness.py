"""`is_ready` tells whether a client can do its work now."""

import pytest
import trio

import quorate
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.jobs import fill, receive
from tests.support.client.whole_cluster import second_raft_group, secured_cluster, whole_cluster


async def test_it_needs_a_leader_with_a_quorum_and_recovers(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await mq.admin.create_topic("t")
        assert await mq.is_ready("t", "created-by-a-send")
        leader = await cluster.leader()
        followers = [name for name in cluster.nodes if name != leader]
        for name in followers:
            await cluster.kill(name)
        assert not await mq.is_ready("t")
        await cluster.start(followers[0])
        assert await mq.is_ready("t", timeout=10)


async def test_it_needs_every_raft_group_of_a_topic(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as second:
        await mq.admin.create_topic("t")
        assert await mq.is_ready("t")
        await second.kill("n0")
        assert not await mq.is_ready("t")


async def test_it_is_false_at_the_timeout_when_the_brokers_are_frozen(env):
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
        cluster.topics["t"] = 1
        assert await mq.is_ready("t")
        for node in cluster.groups["broker-a"].nodes.values():
            node.is_frozen = True
        asked_at = trio.current_time()
        assert not await mq.is_ready("t", timeout=1.5)
        assert trio.current_time() - asked_at == pytest.approx(1.5, abs=0.01)


@pytest.mark.parametrize("topics", [(), ("t",)])
async def test_it_is_false_without_a_name_server(env, topics):
    async with quorate.connect("127.0.0.1:1", env=env) as mq:
        assert not await mq.is_ready(*topics)
        with pytest.raises(quorate.InvalidArgument):
            await mq.is_ready("not a name")


@pytest.mark.parametrize("mode", [{}, {"pop": True}, {"orderly": True}, {"broadcast": True}], ids=str)
async def test_a_subscription_must_have_joined_and_not_be_stopped(tmp_path, mode):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        async with mq.subscribe("t", group="g", **mode) as inbox:
            assert not await mq.is_ready(), "the topic does not exist"
            await mq.admin.create_topic("t")
            assert await mq.is_ready()
            assert inbox.queues
            inbox.stop()
            assert not await mq.is_ready()
        assert await mq.is_ready()


@pytest.mark.parametrize("open_routes", [True, False])
async def test_ordinary_users_are_ready_for_the_topics_that_they_may_use(tmp_path, open_routes):
    async with secured_cluster(tmp_path, open_routes=open_routes) as (admin, namesrv, _):
        for topic in ("out", "in", "foreign"):
            await admin.admin.create_topic(topic)
        access = admin.admin.access
        await access.create_user("shop", secret_key="a-key-for-tests-only")
        for resource, action in (("Topic:out", "Pub"), ("Topic:new", "Pub"), ("Topic:in", "Sub"), ("Group:g", "Sub")):
            await access.grant("shop", resource, action)
        async with quorate.connect(namesrv, env=admin.env, access_key="shop", secret_key="a-key-for-tests-only") as mq:
            assert await mq.is_ready()
            async with mq.subscribe("in", group="g"):
                assert await mq.is_ready("out", "new")
                assert not await mq.is_ready("foreign")


async def test_a_member_is_ready_while_it_waits_for_the_queues_of_another(tmp_path):
    options = {"group": "g", "start": "first", "order_by": "key"}
    async with whole_cluster(tmp_path) as (mq, namesrv, _), quorate.connect(namesrv) as other:
        await fill(mq, 2, queues=2)
        async with mq.subscribe("jobs", **options) as inbox:
            for _ in range(2):
                await receive(inbox)  # it stays unfinished
            async with other.subscribe("jobs", **options) as second:
                assert await other.is_ready()
                assert not second.assigned.is_set()
