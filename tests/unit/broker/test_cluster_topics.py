"""What a first send creates in one group exists in the others soon, and a deletion stays one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import cbor2
import pytest
import trio
import trio.testing

from broker.cluster.topics import ANNOUNCE_FOR_S, JUST_DELETED_S, POLL_S
from dledger.group import Role
from quorate.remoting.bodies import BrokerData, TopicConfig, TopicConfigList, TopicRouteData, encode_body
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import ConnectFailed
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.state_kit import copy_entries


class TwoGroups:
    """`first` looks for other groups; `second` is one, as long as `is_up`."""

    def __init__(self, folder: Path) -> None:
        self.first = ProcessorRig(folder / "a")
        self.second = ProcessorRig(folder / "b")
        self.is_up = True
        self.answer: Command | None = None
        self.asked = 0

    async def route_of(self, topic: str) -> TopicRouteData:
        await trio.lowlevel.checkpoint()
        assert topic == "TBW102"
        names = ["broker-a", "broker-b"] if self.is_up else ["broker-a"]
        datas = [BrokerData(broker_name=name, cluster="DefaultCluster", broker_addrs={0: name}) for name in names]
        foreign = BrokerData(broker_name="x", cluster="OtherCluster", broker_addrs={0: "x"})
        return TopicRouteData(broker_datas=[*datas, foreign])

    async def ask(self, address: str, command: Command, _timeout: float) -> Command:
        await trio.lowlevel.checkpoint()
        assert address == "broker-b"
        if not self.is_up:
            raise ConnectFailed("away")
        self.asked += 1
        return self.answer or self.second.ask(command.code, command.ext, bytes(command.body))

    def has(self, topic: str) -> TopicConfig | None:
        return self.second.state.topics.get(topic)


@pytest.fixture
async def groups(tmp_path: Path) -> AsyncIterator[TwoGroups]:
    made = TwoGroups(tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(made.first.broker.cluster_topics.run, made.route_of, made.ask)
        yield made
        nursery.cancel_scope.cancel()


async def test_a_first_send_creates_its_topic_in_every_group(groups: TwoGroups) -> None:
    assert groups.first.send("T", b"m").code == ResponseCode.SUCCESS
    await trio.testing.wait_all_tasks_blocked()
    assert groups.has("T") == groups.first.state.topics.get("T") is not None
    await trio.sleep(10 * POLL_S)
    assert groups.asked == 1


async def test_an_administrator_decides_where_a_topic_is(groups: TwoGroups) -> None:
    groups.first.create_topic("T")
    await trio.sleep(2 * POLL_S)
    assert groups.asked == 0
    groups.second.create_topic("Both", queues=7)
    assert groups.first.send("Both", b"m").code == ResponseCode.SUCCESS
    await trio.sleep(2 * POLL_S)
    config = groups.has("Both")
    assert config is not None and config.read_queue_nums == 7


async def test_a_group_that_is_away_is_told_when_it_is_back(groups: TwoGroups) -> None:
    groups.is_up = False
    groups.first.send("T", b"m")
    await trio.sleep(10 * POLL_S)
    groups.is_up = True
    await trio.sleep(POLL_S + 1)
    assert groups.has("T") is not None


async def test_a_group_without_leader_is_told_again(groups: TwoGroups) -> None:
    groups.answer = Command(code=ResponseCode.SERVICE_NOT_AVAILABLE, opaque=0)
    groups.first.send("T", b"m")
    await trio.sleep(5)
    assert groups.has("T") is None and groups.asked > 2
    groups.answer = None
    await trio.sleep(2)
    assert groups.has("T") is not None


async def test_the_last_release_is_asked_once(groups: TwoGroups) -> None:
    groups.answer = Command(code=ResponseCode.REQUEST_CODE_NOT_SUPPORTED, opaque=0)
    groups.first.send("T", b"m")
    await trio.sleep(10 * POLL_S)
    assert groups.asked == 1


@pytest.mark.parametrize("end", ["deleted", "other leader", "too long"])
async def test_outdated_changes_are_not_announced(groups: TwoGroups, end: str) -> None:
    groups.is_up = False
    groups.first.send("T", b"m")
    await trio.sleep(1)
    if end == "deleted":
        assert groups.first.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}).code == ResponseCode.SUCCESS
    elif end == "other leader":
        groups.first.group.follow("n1")
    else:
        await trio.sleep(ANNOUNCE_FOR_S)
    groups.is_up = True
    await trio.sleep(2 * POLL_S)
    assert groups.asked == 0


@pytest.mark.parametrize("is_saved", [False, True])
async def test_the_next_leader_tells_what_the_last_one_could_not(
    groups: TwoGroups, tmp_path: Path, is_saved: bool
) -> None:
    """Also if it has the topic from a checkpoint, and if nobody knew the outcome of the first send."""
    groups.is_up = False
    first, follower = groups.first, ProcessorRig(tmp_path / "next", node=1, leading=False)
    first.tell(RequestCode.SEND_MESSAGE_V2, first.send_ext("T"), b"m")
    first.group.orphan_all()
    assert [answer.code for answer in first.conn.received()] == [ResponseCode.SERVICE_NOT_AVAILABLE]
    first.create_topic("Administered")
    await trio.sleep(POLL_S)
    copy_entries(first.group, follower.group)
    follower.group.commit()
    first.group.follow("n1")
    if is_saved:
        tables = follower.state.tables
        tables.restore(cbor2.loads(cbor2.dumps(tables.snapshot())))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(follower.broker.cluster_topics.run, groups.route_of, groups.ask)
        await trio.sleep(POLL_S)
        groups.is_up = True
        await trio.sleep(POLL_S)
        assert groups.has("T") is None
        follower.group.lead()
        await trio.sleep(1)
        assert groups.has("T") is not None and groups.has("Administered") is None
        nursery.cancel_scope.cancel()


async def test_a_topic_that_was_just_deleted_stays_deleted(groups: TwoGroups) -> None:
    """Somebody deletes it everywhere, group by group."""
    rig = groups.second
    rig.create_topic("T")
    assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}).code == ResponseCode.SUCCESS
    news = encode_body(TopicConfigList(topic_config_list=[TopicConfig(topic_name="T")]))
    assert rig.ask(RequestCode.CREATE_CLUSTER_TOPICS, body=news).code == ResponseCode.SUCCESS
    assert groups.has("T") is None
    await trio.sleep(JUST_DELETED_S)
    assert rig.ask(RequestCode.CREATE_CLUSTER_TOPICS, body=news).code == ResponseCode.SUCCESS
    assert groups.has("T") is not None


@pytest.mark.parametrize("was_recreated", [False, True])
async def test_a_topic_that_one_group_has_deleted_does_not_come_back_with_another_leader(
    groups: TwoGroups, tmp_path: Path, was_recreated: bool
) -> None:
    """The next leader does not know whom the last one has told."""
    first, second = groups.first, groups.second
    assert first.send("T", b"m").code == ResponseCode.SUCCESS
    await trio.sleep(1)
    assert groups.has("T") is not None
    assert second.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}).code == ResponseCode.SUCCESS
    await trio.sleep(JUST_DELETED_S + 1)
    if was_recreated:
        assert first.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}).code == ResponseCode.SUCCESS
        assert first.send("T", b"m").code == ResponseCode.SUCCESS
    follower = ProcessorRig(tmp_path / "next", node=1, leading=False)
    copy_entries(first.group, follower.group)
    follower.group.commit()
    first.group.follow("n1")
    follower.group.lead()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(follower.broker.cluster_topics.run, groups.route_of, groups.ask)
        await trio.sleep(2 * POLL_S)
        nursery.cancel_scope.cancel()
    assert (groups.has("T") is not None) is was_recreated


@pytest.mark.parametrize(
    ("changes", "config", "code"),
    [
        ({"auto_create_topic": False}, {"topic_name": "T"}, ResponseCode.NO_PERMISSION),
        ({}, {"topic_name": "a b"}, ResponseCode.INVALID_PARAMETER),
        ({}, {"topic_name": "TBW102"}, ResponseCode.INVALID_PARAMETER),
        ({}, {"topic_name": "T", "read_queue_nums": -1}, ResponseCode.INVALID_PARAMETER),
    ],
)
async def test_topics_that_are_not_taken(tmp_path: Path, changes: Any, config: Any, code: int) -> None:
    rig = ProcessorRig(tmp_path, **changes)
    news = encode_body(TopicConfigList(topic_config_list=[TopicConfig(**config)]))
    answer = rig.ask(RequestCode.CREATE_CLUSTER_TOPICS, body=news)
    assert answer.code == code and answer.remark


@pytest.mark.parametrize("enabled", [True, False])
async def test_the_topic_for_traces_is_there_from_the_beginning(tmp_path: Path, enabled: bool) -> None:
    """Also where topics need an administrator."""
    rig = ProcessorRig(tmp_path, auto_create_topic=False, trace_topic=enabled)
    rig.state.tables.applied_index = 1  # or it would also log that it is a new Raft group
    for _ in range(2):
        rig.state.role_changed(Role.LEADER, 1, "n0", True)
    rig.group.commit()
    rig.state.role_changed(Role.LEADER, 1, "n0", True)
    assert len(rig.group.entries) == int(enabled)
    assert rig.send("RMQ_SYS_TRACE_TOPIC", b"trace").code == (
        ResponseCode.SUCCESS if enabled else ResponseCode.TOPIC_NOT_EXIST
    )
    assert f"traceTopicEnable={str(enabled).lower()}\n".encode() in bytes(rig.ask(RequestCode.GET_BROKER_CONFIG).body)
