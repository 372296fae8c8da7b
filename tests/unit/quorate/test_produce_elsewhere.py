"""`quorate produce` while one of two Raft groups does not answer: what has no order goes to the other one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import pytest

import quorate
from quorate import producer
from quorate.cli.exits import Failure
from quorate.cli.outgoing import Given, Outgoing
from quorate.cli.produce import Sending, messages_of
from tests.support.client.fake_cluster import FakeCluster, fake_cluster
from tests.support.env import test_env as make_env


async def produce(cluster: FakeCluster, messages: Iterator[Outgoing]) -> None:
    async with quorate.connect(cluster.namesrv, env=make_env()) as mq:
        await Sending("t", {"timeout": 0.6}, None, None, as_json=False).run(mq, Given(messages), (None, None, None))


def lines(bodies: Sequence[bytes]) -> Iterator[Outgoing]:
    return iter([Outgoing(body, number + 1) for number, body in enumerate(bodies)])


BODIES = [b"%02d" % number for number in range(16)]


async def test_messages_without_an_order_leave_a_silent_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer, "NEXT_AFTER_S", 0.05)
    async with fake_cluster(make_env(), groups=2) as cluster:
        cluster.topics["t"] = 4
        for node in cluster.groups["broker-b"].nodes.values():
            node.is_frozen = True
        await produce(cluster, messages_of(BODIES, None, 0))
        assert sorted(cluster.groups["broker-a"].stored("t")) == BODIES


async def test_lines_leave_a_group_without_a_leader() -> None:
    async with fake_cluster(make_env(), groups=2) as cluster:
        cluster.topics["t"] = 1
        cluster.groups["broker-b"].leader = None
        await produce(cluster, lines(BODIES))
        assert cluster.groups["broker-a"].stored("t") == BODIES


async def test_lines_do_not_fall_behind_later_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer, "NEXT_AFTER_S", 0.05)
    async with fake_cluster(make_env(), groups=2) as cluster:
        cluster.topics["t"] = 1
        for node in cluster.groups["broker-b"].nodes.values():
            node.is_frozen = True
        with pytest.raises(Failure, match="not sent"):
            await produce(cluster, lines(BODIES))
        stored = cluster.groups["broker-a"].stored("t")
        assert stored in (BODIES[::2], BODIES[1::2])
