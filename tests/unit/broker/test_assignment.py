"""Queues shared out by the broker: QUERY_ASSIGNMENT and SET_MESSAGE_REQUEST_MODE."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import trio

from broker.remoting.incremental import STEPS_AT_ONCE, Listing
from quorate.remoting.bodies import QueueData, TopicRouteData
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import ConnectFailed
from quorate.remoting.fastjson import loads
from tests.support.broker.passes import at_most_per_pass
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.trees import TESTS

ROWS = json.loads((TESTS / "vectors" / "rebalance.json").read_text(encoding="utf-8"))
VECTORS = [row for row in ROWS if row["queues"]]


class Broker:
    """A broker whose name servers know `groups`: queues of the topic T by broker name."""

    def __init__(self, folder: Path, groups: dict[str, int], members: list[str]) -> None:
        self.rig = ProcessorRig(folder)
        self.rig.broker.registration.route = self._route_of
        self.rig.create_topic("T")
        self.groups = groups
        self.asked = 0
        self.mode = "PULL"
        self.connections = [RigConnection() for _ in members]
        for client_id, conn in zip(members, self.connections, strict=True):
            consumer = {"groupName": "CG", "subscriptionDataSet": [{"topic": "T"}]}
            body = json.dumps({"clientID": client_id, "consumerDataSet": [consumer]}).encode()
            assert self.rig.ask(RequestCode.HEART_BEAT, {}, body, conn=conn).code == ResponseCode.SUCCESS

    async def _route_of(self, topic: str) -> TopicRouteData | None:
        await trio.lowlevel.checkpoint()
        self.asked += 1
        if topic == "nobody tells":
            raise ConnectFailed("no name server")
        queues = [QueueData(broker_name=name, read_queue_nums=count) for name, count in self.groups.items()]
        closed = QueueData(broker_name="closed", read_queue_nums=4, perm=2)
        return TopicRouteData(queue_datas=[*queues, closed]) if topic == "T" else None

    async def ask(self, client_id: str, topic: str = "T", **changes: Any) -> Command:
        body = {"topic": topic, "consumerGroup": "CG", "clientId": client_id, "strategyName": "AVG", "messageModel": 1}
        async with trio.open_nursery() as nursery:
            self.rig.broker.jobs.attach(nursery)
            answers = self.rig.tell(RequestCode.QUERY_ASSIGNMENT, {}, json.dumps(body | changes).encode())
        (answer,) = answers + self.rig.conn.received()
        return answer

    async def share(self, client_id: str, **changes: Any) -> list[str] | None:
        answer = await self.ask(client_id, **changes)
        assert answer.code == ResponseCode.SUCCESS, answer.remark
        rows = loads(answer.body).get("messageQueueAssignments")
        if rows is None:
            return None
        assert all(row["mode"] == self.mode and row["messageQueue"]["topic"] == "T" for row in rows)
        return [f"{row['messageQueue']['brokerName']}:{row['messageQueue']['queueId']}" for row in rows]


@pytest.mark.parametrize("vector", VECTORS, ids=lambda v: f"{v['strategy']}-{v['queues']}-{v['consumers']}")
async def test_queues_of_all_groups_are_shared_out_as_java_does(tmp_path: Path, vector: dict[str, Any]) -> None:
    groups = {"broker-a": vector["queues"] // 2, "broker-b": vector["queues"] - vector["queues"] // 2}
    broker = Broker(tmp_path, groups, list(vector["allocation"]))
    for client_id, queues in vector["allocation"].items():
        assert await broker.share(client_id, strategyName=vector["strategy"]) == queues
    assert broker.asked == 1, "a route is asked for once in a while"


@pytest.mark.parametrize("strategy", ["AVG", "CONSISTENT_HASH"])
async def test_a_wide_topic_is_assigned_in_steps(tmp_path: Path, strategy: str) -> None:
    broker = Broker(tmp_path, {"broker-a": 4 * STEPS_AT_ONCE}, ["c1"])
    with at_most_per_pass(STEPS_AT_ONCE, Listing, "append"):
        assert len(await broker.share("c1", strategyName=strategy)) == 4 * STEPS_AT_ONCE


async def test_a_broadcasting_consumer_gets_every_queue(tmp_path: Path) -> None:
    broker = Broker(tmp_path, {"broker-a": 2}, ["c1", "c2"])
    assert await broker.share("c1", messageModel="BROADCASTING") == ["broker-a:0", "broker-a:1"]


async def test_a_guess_is_no_response(tmp_path: Path) -> None:
    """Java keeps its queues when the list is missing, and gives them all up when it is empty."""
    broker = Broker(tmp_path, {"broker-a": 2}, ["c1"])
    assert await broker.share("a client whose heartbeat is on its way") is None
    assert await broker.share("c1", consumerGroup="another") is None
    assert await broker.share("c1", topic="without a route") is None


async def test_an_impossible_assignment_is_an_error_with_the_reason(tmp_path: Path) -> None:
    broker = Broker(tmp_path, {"broker-a": 2}, ["c1"])
    answer = await broker.ask("c1", topic="nobody tells")
    assert answer.code == ResponseCode.SYSTEM_ERROR and "no name server" in (answer.remark or "")
    answer = await broker.ask("c1", strategyName="MACHINE_ROOM")
    assert answer.code == ResponseCode.INVALID_PARAMETER and "MACHINE_ROOM" in (answer.remark or "")


def set_mode(rig: ProcessorRig, topic: str, mode: str | int, share: int = 0) -> Command:
    body = {"topic": topic, "consumerGroup": "CG", "mode": mode, "popShareQueueNum": share}
    return rig.ask(RequestCode.SET_MESSAGE_REQUEST_MODE, {}, json.dumps(body).encode())


async def test_a_group_in_pop_mode_gets_whole_brokers_or_shares_queues(tmp_path: Path) -> None:
    members = ["c1", "c2", "c3", "c4"]
    broker = Broker(tmp_path, {"broker-a": 2, "broker-b": 2}, members)
    assert set_mode(broker.rig, "T", "POP").code == ResponseCode.SUCCESS
    broker.mode = "POP"
    assert await broker.share("c1") == ["broker-a:-1", "broker-b:-1"]
    assert await broker.share("a client whose heartbeat is on its way") == ["broker-a:-1", "broker-b:-1"]
    assert set_mode(broker.rig, "T", "POP", 1).code == ResponseCode.SUCCESS
    shares = [await broker.share(member) for member in members]
    assert shares[0] == ["broker-a:0", "broker-a:1"] and shares[3] == ["broker-a:0", "broker-b:1"]
    assert set_mode(broker.rig, "T", "PULL").code == ResponseCode.SUCCESS
    broker.mode = "PULL"
    assert await broker.share("c1") == ["broker-a:0"]


async def test_no_group_pops_before_all_nodes_are_upgraded(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)
    rig.group.protocols["n1"] = 2
    answer = set_mode(rig, "T", "POP")
    assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE and "upgrade all nodes" in (answer.remark or "")
    assert set_mode(rig, "T", "PULL").code == ResponseCode.SUCCESS
    assert not rig.group.entries


@pytest.mark.parametrize(
    ("topic", "mode", "code", "words"),
    [
        ("T", "PULL", ResponseCode.SUCCESS, ""),
        ("T", 0, ResponseCode.SUCCESS, ""),
        ("T", "POP", ResponseCode.SUCCESS, ""),
        ("", "POP", ResponseCode.INVALID_PARAMETER, "topic is blank"),
        ("%RETRY%CG", "PULL", ResponseCode.NO_PERMISSION, "retry topic is not allowed to set mode"),
    ],
)
async def test_the_mode_of_a_group_is_set(tmp_path: Path, topic: str, mode: str | int, code: int, words: str) -> None:
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T")
    answer = set_mode(rig, topic, mode)
    assert answer.code == code and words in (answer.remark or "")
