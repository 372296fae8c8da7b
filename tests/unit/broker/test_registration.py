"""Name servers get all topics once, and then only what has changed, or a question whether anything has."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from broker.cluster.registration import ROUTE_WAIT_S, VERSION_QUERIES_MAX, Registration
from broker.state.topics import CHANGES_KEPT, TopicChanges, TopicTable
from namesrv.config import NamesrvConfig
from namesrv.processors import Processors
from namesrv.server import NameServer
from quorate.remoting.bodies import TopicConfig, decode_register_broker
from quorate.remoting.codes import MASTER_ID, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.pool import Client
from quorate.remoting.topic_versions import version_text
from tests.support.broker.node_rig import Cluster, cluster_of
from tests.support.broker.state_kit import make_node
from tests.support.env import test_env, wait_until

TOLD = (RequestCode.REGISTER_BROKER, RequestCode.QUERY_DATA_VERSION)


class Heard:
    """What a name server was told by brokers that lead."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.requests: list[tuple[int, set[str]]] = []
        """Code, and the topics in the body."""
        handle = Processors.handle

        def listen(processors: Processors, request: Command, connection: Any) -> Any:
            answer = handle(processors, request, connection)
            if request.code in TOLD and request.ext["brokerId"] == str(MASTER_ID):
                is_question = request.code == RequestCode.QUERY_DATA_VERSION
                body = None if is_question else decode_register_broker(request.body).topic_config_serialize_wrapper
                self.requests.append((request.code, set(body.topic_config_table) if body else set()))
            return answer

        monkeypatch.setattr(Processors, "handle", listen)


@asynccontextmanager
async def registered(folder: Path, count: int) -> AsyncIterator[tuple[Cluster, Client, str]]:
    env = test_env(folder)
    async with trio.open_nursery() as nursery:
        server = NameServer(env, NamesrvConfig(listen=("127.0.0.1", 0), data_dir=f"{folder}/ns"))
        host, port = await nursery.start(server.run)
        async with cluster_of(count, folder, (f"{host}:{port}",)) as (cluster, client):
            yield cluster, client, f"{host}:{port}"
        nursery.cancel_scope.cancel()


async def create(cluster: Cluster, client: Client, name: str) -> None:
    ext = {"topic": name, "defaultTopic": "TBW102", "readQueueNums": 4, "writeQueueNums": 4, "perm": 6}
    answer = await client.call(cluster.address(await cluster.leader()), RequestCode.UPDATE_AND_CREATE_TOPIC, ext)
    assert answer.code == ResponseCode.SUCCESS


async def has_route(client: Client, namesrv: str, topic: str) -> bool:
    request = client.request(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": topic})
    return (await client.invoke(namesrv, request, 3)).code == ResponseCode.SUCCESS


async def test_our_name_server_gets_only_changes_even_from_a_new_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    heard = Heard(monkeypatch)
    async with registered(tmp_path, 3) as (cluster, client, namesrv):
        await create(cluster, client, "First")
        assert await has_route(client, namesrv, "First")
        whole = [topics for _code, topics in heard.requests if "TBW102" in topics]
        assert whole
        heard.requests.clear()
        await create(cluster, client, "Second")
        assert await has_route(client, namesrv, "Second")
        assert (RequestCode.REGISTER_BROKER, {"Second"}) in heard.requests

        await cluster.kill(await cluster.leader())
        await cluster.leader()
        await create(cluster, client, "Third")
        assert await has_route(client, namesrv, "Third") and await has_route(client, namesrv, "First")
        assert not [topics for _code, topics in heard.requests if "TBW102" in topics]

        request = client.request(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": "First"})
        assert (await client.invoke(namesrv, request, 3)).code == ResponseCode.SUCCESS
        assert not await has_route(client, namesrv, "First")
        cluster.nodes[await cluster.leader()].registration.wake()  # as every 30 s
        await wait_until(lambda: any("First" in topics for _code, topics in heard.requests), what="all topics")
        assert await has_route(client, namesrv, "First")


async def test_another_name_server_gets_all_topics_or_a_query(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("namesrv.processors.TOPICS_VERSION", "notKnownToApache")
    heard = Heard(monkeypatch)
    async with registered(tmp_path, 1) as (cluster, client, namesrv):
        await create(cluster, client, "First")
        registration = cluster.nodes["n0"].registration
        codes = []
        for _ in range(VERSION_QUERIES_MAX + 4):
            before = len(heard.requests)
            registration.wake()
            await wait_until(lambda before=before: len(heard.requests) > before, what="a sign of life")
            codes.append(heard.requests[-1][0])
        assert codes.count(RequestCode.QUERY_DATA_VERSION) >= VERSION_QUERIES_MAX
        assert codes[-4:].count(RequestCode.REGISTER_BROKER) >= 1  # now and then all of them
        await create(cluster, client, "Second")
        assert await has_route(client, namesrv, "Second")
        assert {"First", "Second", "TBW102"} <= heard.requests[-1][1]


def put(table: TopicTable, name: str, wall_ms: int) -> None:
    operation = table.operations()["topic_put"]
    plain = {"topicName": name}
    operation.stage(plain, wall_ms)
    operation.apply(1, plain, wall_ms)
    operation.applied(plain, wall_ms)


def test_changes_are_known_from_each_version_on(tmp_path: Path) -> None:
    table = TopicTable(make_node(tmp_path).state.config)
    changes = TopicChanges(table)
    versions = [version_text(table.data_version)]
    for number in range(5):
        put(table, f"T{number}", number)
        versions.append(version_text(table.data_version))
    for number, version in enumerate(versions):
        assert changes.since(version) == {f"T{later}" for later in range(number, 5)}
    assert changes.since("") is None
    table.restore({**table.snapshot(), "version": {"counter": 9, "stateVersion": 1, "timestamp": 1}})
    assert changes.since(versions[-1]) is None  # what a checkpoint has brought is not known
    put(table, "T9", 9)
    assert changes.since(versions[-1]) is None and changes.since("9.1.1") is None
    before = version_text(table.data_version)
    put(table, "T10", 10)
    assert changes.since(before) == {"T10"}
    for number in range(CHANGES_KEPT):
        put(table, "T", number)
    assert changes.since(before) is None
    assert table.get("T") == TopicConfig(topic_name="T")


@pytest.mark.parametrize("field", ["attributes", "topicFilterType"])
async def test_the_text_in_topics_does_not_block_the_registration(tmp_path: Path, field: str) -> None:
    """A name server estimates the number of topics from the braces in the request."""
    async with registered(tmp_path, 1) as (cluster, client, namesrv):
        value = {"+note": "{" * 7_900} if field == "attributes" else "{" * 7_900
        configs = [{"topicName": f"odd{number}", field: value} for number in range(31)]
        body = json.dumps({"topicConfigList": configs}).encode()
        request = client.request(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {}, body)
        assert (await client.invoke(cluster.address(await cluster.leader()), request, 30)).code == ResponseCode.SUCCESS
        await create(cluster, client, "later")
        assert await has_route(client, namesrv, "later") and await has_route(client, namesrv, "odd30")


async def test_a_large_table_is_registered_in_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.cluster.registration.REGISTRATION_TOPICS", 5)
    heard = Heard(monkeypatch)
    async with registered(tmp_path, 3) as (cluster, client, namesrv):
        topics = cluster.nodes[await cluster.leader()].state.topics
        await create(cluster, client, "zz")
        assert all([await has_route(client, namesrv, name) for name in topics.names.at()])
        assert max(len(names) for _code, names in heard.requests) == 5
        heard.requests.clear()
        await create(cluster, client, "one")
        assert heard.requests == [(RequestCode.REGISTER_BROKER, {"one"})], "after the last part, only changes are sent"


async def test_a_new_topic_does_not_wait_for_the_parts_of_a_large_table(tmp_path: Path, monkeypatch) -> None:
    async def send_slowly(*arguments):
        response = await send(*arguments)
        await clock.sleep(0.3)  # a slow name server
        return response

    monkeypatch.setattr("broker.cluster.registration.REGISTRATION_TOPICS", 1)
    async with registered(tmp_path, 1) as (cluster, client, namesrv):
        await wait_until(cluster.nodes["n0"].registration.routed.is_set)
        send, clock = Registration._send, cluster.nodes["n0"].state.env.clock
        monkeypatch.setattr(Registration, "_send", send_slowly)
        monkeypatch.setattr(Registration, "_send_changes", AsyncMock(return_value=None))
        for name in ("zz", "AA", "zzz"):
            began = clock.monotonic()
            await create(cluster, client, name)
            assert await has_route(client, namesrv, name) and clock.monotonic() - began < ROUTE_WAIT_S
        began, ended = clock.monotonic(), []
        cluster.nodes["n0"].registration.when_registered(lambda: ended.append(clock.monotonic()), needs_all=True)
        await wait_until(lambda: ended)
        assert ended[0] >= began + ROUTE_WAIT_S


async def test_a_name_server_that_takes_no_parts_gets_all_topics_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.cluster.registration.REGISTRATION_TOPICS", 5)
    monkeypatch.setattr("namesrv.processors.TAKES_PARTS", "unknown")
    heard = Heard(monkeypatch)
    async with registered(tmp_path, 1) as (cluster, client, namesrv):
        await wait_until(lambda: MASTER_ID in cluster.nodes["n0"].registration.registered_as.values(), what="a route")
        assert await has_route(client, namesrv, "TBW102") and max(len(names) for _code, names in heard.requests) > 10
