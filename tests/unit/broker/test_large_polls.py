"""However many topics and groups one user has, a poll of another Raft group takes short steps, and ends soon."""

import pytest
import trio
from msgspec.structs import replace

from broker.cluster.subscriptions import JUST_DELETED_S, POLL_S
from broker.state.proposer import is_committed
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig
from tests.support.broker.passes import at_most_per_pass
from tests.support.client.jobs import WORK
from tests.support.client.whole_cluster import second_raft_group, unreachable, whole_cluster
from tests.support.env import wait_until


async def log(node, ops):
    for at in range(0, len(ops), 100):
        assert await is_committed(lambda done, at=at: node.state.proposer.propose_ops(ops[at : at + 100], done))


def topics(names, attributes=None):
    configs = (TopicConfig(topic_name=name, read_queue_nums=1, write_queue_nums=1) for name in names)
    return [("topic_put", replace(config, attributes=attributes or {})) for config in configs]


def subscriptions(groups, names):
    ops = [("group_put", SubscriptionGroupConfig(group_name=group)) for group in groups]
    return ops + [("offsets", [[group, name, 0, 0] for name in names]) for group in groups]


@pytest.fixture
async def two(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, a), second_raft_group(tmp_path, namesrv) as b:
        await wait_until(lambda: b.nodes["n0"].state.tables.raft_groups.names, limit=2 * POLL_S)
        await mq.admin.create_topic("z", queues=1, attributes=WORK, raft_groups=["broker-a"])
        yield a.nodes["n0"], b.nodes["n0"]


async def test_a_new_topic_inherits_its_hold_behind_thousands_of_others(two, monkeypatch):
    _a, b = two
    monkeypatch.setattr("broker.cluster.subscriptions._NAMES_PER_STEP", 1)
    with monkeypatch.context() as patch:
        patch.setattr(b.registration, "invoke", unreachable)
        await log(b, topics([*(f"t{number}" for number in range(5_000)), "z"]))
    with at_most_per_pass(1_100, type(b.state.offsets), "subscribed_to"):
        await wait_until(lambda: not b.state.tables.inheriting.topics, limit=2 * POLL_S)
    assert b.state.holds.topics == {"z": True}


async def test_the_topics_of_a_just_deleted_group_keep_no_other_topic_from_inheriting(two):
    a, b = two
    names = [f"t{number}" for number in range(200)]
    await log(a, topics(names) + subscriptions(["g"], names))
    await log(b, [("group_put", SubscriptionGroupConfig(group_name="g")), ("group_del", "g", True)])
    await log(b, topics([*names, "z"]))
    await wait_until(lambda: b.state.holds.is_work_queue("z"), limit=JUST_DELETED_S / 2)
    assert b.state.groups.get("g") is None


async def test_a_listing_takes_steps_by_the_topics_of_its_groups(two):
    a, b = two
    names, groups = [f"t{number}" for number in range(1_000)], [f"g{number}" for number in range(40)]
    await log(a, topics(names) + subscriptions(groups, names))
    with at_most_per_pass(20_000, type(a.state.offsets), "is_subscribed"):
        await log(b, topics(names[:1]))
        await wait_until(lambda: len(b.state.offsets.readers_of(names[0])) == len(groups), limit=2 * POLL_S)


async def test_a_poll_awaits_no_commit_for_each_group_that_it_learns(two):
    a, b = two
    groups, passes = [f"g{number}" for number in range(2_000)], []

    class Passes(trio.abc.Instrument):
        def before_io_wait(self, timeout):
            passes.append(len(b.state.groups.committed))

    await log(a, subscriptions(groups, ["z"]))
    trio.lowlevel.add_instrument(Passes())
    await log(b, topics(["z"]))
    await wait_until(lambda: len(b.state.offsets.readers_of("z")) == len(groups), limit=3 * POLL_S)
    assert len(set(passes)) < len(groups) / 4
