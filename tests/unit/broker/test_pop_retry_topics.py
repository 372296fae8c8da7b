"""Each group has its own POP retry topics, and those of earlier versions are still drained."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.pop_client import PopClient, ack_ext
from tests.support.client.jobs import receive
from tests.support.client.whole_cluster import secured_cluster
from tests.support.formats import unpack
from tests.support.trees import TESTS


def bodies(client: PopClient, group: str, topic: str) -> list[bytes]:
    body = bytes(client.pop(consumerGroup=group, topic=topic).body)
    return [text for text in (b"first body", b"second body") if text in body]


async def test_groups_and_topics_with_the_same_joined_name_have_separate_retries(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    cases = [("A", "B_T", b"first body"), ("A_B", "T", b"second body")]
    client.rig.create_topic("B_T", 1)
    for group, topic, body in cases:
        client.rig.send(topic, body)
        assert bodies(client, group, topic) == [body]
    await client.revive_due(61)
    for group, topic, body in cases:
        assert bodies(client, group, topic) == [body]


async def test_a_v1_retry_topic_is_drained_and_gets_nothing_new(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    client.rig.create_topic("%RETRY%G_T", 1)
    client.rig.send("%RETRY%G_T", b"old")
    assert [(message.body, info.kind) for message, info in client.take()] == [(b"old", "1")]
    await client.revive_due(61)
    assert [(message.body, info.kind) for message, info in client.take()] == [(b"old", "2")]


async def test_a_shared_v1_retry_topic_yields_only_pop_retries(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    rig = client.rig
    rig.create_topic("%RETRY%G_T", 1)
    assert client.take() == []
    rig.state.proposer.log_offsets()
    rig.broker.consumers.ensure("G_T")
    client.settle()
    pull_retry = rig.send_ext("%RETRY%G_T") | {"i": "RETRY_TOPIC\x01other\x02"}
    assert rig.ask(RequestCode.SEND_MESSAGE_V2, pull_retry, b"of G_T").code == ResponseCode.SUCCESS
    rig.send("%RETRY%G_T", b"of G")
    assert client.bodies() == ["of G"]


async def test_a_client_that_does_not_know_v2_names_can_acknowledge_a_retry(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    client.rig.send("T", b"x")
    client.take()
    await client.revive_due(61)
    ((_message, info),) = client.take()
    assert client.rig.ask(RequestCode.ACK_MESSAGE, ack_ext(info, topic="T")).code == ResponseCode.SUCCESS
    assert client.rig.state.tables.pop.in_flight == 0


async def test_no_retry_limit_is_logged_while_a_member_cannot_read_it(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    limits = client.rig.state.tables.pop_retry_limits
    for protocol, expected in ((3, None), (4, 20)):
        client.rig.group.protocols = {"n1": protocol}
        client.rig.send("T", b"x")
        assert client.bodies(maxReconsumeTimes=20) == ["x"]
        assert limits.get("G") == expected


@pytest.mark.parametrize("clean", ["true", "false"])
async def test_deleting_a_group_keeps_the_v1_retries_of_another(tmp_path: Path, clean: str) -> None:
    client = PopClient(tmp_path)
    rig = client.rig
    rig.create_topic("%RETRY%G_T", 1)
    assert client.take() == []
    rig.state.proposer.log_offsets()
    rig.broker.consumers.ensure("G_T")
    client.settle()
    pull_retry = rig.send_ext("%RETRY%G_T") | {"i": "RETRY_TOPIC\x01other\x02"}
    assert rig.ask(RequestCode.SEND_MESSAGE_V2, pull_retry, b"of G_T").code == ResponseCode.SUCCESS
    rig.send("%RETRY%G_T", b"of G")
    rig.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "G_T", "cleanOffset": clean})
    rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "%RETRY%G_T"})  # as `mqadmin deleteSubGroup` does
    assert rig.state.groups.get("G_T") is None
    assert client.bodies() == ["of G"]


@pytest.mark.parametrize("is_pop", [False, True], ids=["pull", "pop"])
async def test_the_unread_v1_retries_of_an_old_release_are_drained_under_access_control(
    tmp_path: Path, is_pop: bool
) -> None:
    unpack(TESTS / "formats" / "v3" / "node-stopped.tar.xz", tmp_path)
    async with secured_cluster(tmp_path) as (mq, _, _cluster):
        async with mq.subscribe("retried", group="retrying", pop=is_pop) as inbox:
            messages = [await receive(inbox, within_s=90) for _ in range(2)]
        assert sorted(message.body for message in messages) == [b"retried 0", b"retried 1"]
