"""Routes and assignments for gRPC clients, from brokers and from name servers."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from namesrv.route_manager import DOWN_MEMBER_S, Registration, RouteManager
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.grpc.clients import CLIENTS, NODE
from quorate.grpc.http2 import GrpcCode
from quorate.grpc.routes import GroupRoute, Viewer, route_queues
from quorate.remoting.bodies import DataVersion
from quorate.remoting.codes import RequestCode
from quorate.remoting.errors import ConnectFailed
from tests.support.broker.secured import NO_KEY, G, H, T
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import (
    NAME_SERVER,
    GrpcRig,
    grpc_rig,
    headers_of,
    messages_in,
    open_telemetry,
    receive_request,
    send_request,
    status_in,
)

V4 = (("10.0.0.1", 1), ("10.0.0.2", 2), ("10.0.0.3", 3))
V6 = (("fd00::1", 1), ("fd00::2", 2))


def hosts_of(queue: Any) -> list[str]:
    return [address.host for address in queue.broker.endpoints.addresses]


def encoded(members: Any, language: str, types: Any = ("NORMAL",), *, needs_tls: bool = False) -> list[Any]:
    group = GroupRoute("broker-a", 3, 2, 6, (("leader.example", 9), ("follower.example", 9)), members)
    return list(route_queues(pb.Resource(name=T), [group], types, Viewer(CLIENTS[language], needs_tls)))


@pytest.mark.parametrize(
    ("members", "language", "scheme", "hosts"),
    [
        (V4, "JAVA", "IPv4", ["10.0.0.1", "10.0.0.2", "10.0.0.3"]),
        (V4, "HTTP", "IPv4", ["ipv4:10.0.0.1", "10.0.0.2", "10.0.0.3"]),
        (V6, "GO", "IPv6", ["fd00::1", "fd00::2"]),
        (V6, "PYTHON", "IPv6", ["[fd00::1]", "[fd00::2]"]),
        (V6, "HTTP", "IPv6", ["ipv6:[fd00::1]", "[fd00::2]"]),
        ((), "HTTP", "DOMAIN_NAME", ["leader.example"]),
    ],
)
def test_endpoints_have_the_form_that_the_language_parses(members: Any, language: str, scheme: str, hosts: Any) -> None:
    queues = encoded(members, language)
    assert [queue.permission for queue in queues] == [pb.Permission.READ_WRITE] * 2 + [pb.Permission.READ]
    assert all(
        hosts_of(queue) == hosts and queue.broker.endpoints.scheme == pb.AddressScheme[scheme] for queue in queues
    )


def test_clients_that_verify_certificates_get_one_name() -> None:
    assert hosts_of(encoded(V4, "PYTHON", needs_tls=True)[0]) == ["leader.example"]
    assert len(hosts_of(encoded(V4, "JAVA", needs_tls=True)[0])) == 3


@pytest.mark.parametrize("language", ["GO", "PYTHON"])
def test_no_member_is_in_every_endpoint_set_of_a_client_that_keeps_its_streams(language: str) -> None:
    sets = [set(hosts_of(queue)) for queue in encoded(V4, language, ["TRANSACTION"])]
    assert [len(each) for each in sets] == [2, 2, 2]
    assert not set.intersection(*sets)


@pytest.mark.parametrize(
    ("language", "kind", "needs_tls", "is_used"),
    [
        ("JAVA", "TRANSACTION", False, True),
        (NODE, "NORMAL", True, True),
        ("PYTHON", "TRANSACTION", True, True),
        ("GO", "NORMAL", False, True),
        ("GO", "TRANSACTION", False, False),
    ],
)
def test_a_group_address_is_the_only_endpoint(language: str, kind: str, needs_tls: bool, is_used: bool) -> None:
    group = GroupRoute("broker-a", 3, 3, 6, V4, V4, ("lb.example", 9))
    queues = list(route_queues(pb.Resource(name=T), [group], [kind], Viewer(CLIENTS[language], needs_tls)))
    assert [hosts_of(queue) == ["lb.example"] for queue in queues] == [is_used] * 3


def test_the_only_live_member_is_in_every_endpoint_set() -> None:
    group = GroupRoute("broker-a", 3, 3, 6, V4[:1], V4)
    queues = list(route_queues(pb.Resource(name=T), [group], ["TRANSACTION"], Viewer(CLIENTS["GO"], uses_tls=False)))
    assert [len(hosts_of(queue)) for queue in queues] == [3, 3, 3]


def test_a_member_is_down_until_it_expires_or_its_address_is_reused() -> None:
    routes = RouteManager()
    first = Registration("c", "broker-a", 0, "h:1", object(), {}, DataVersion(), raft_term=1, raft_group="a")
    routes.register(first, 0)
    routes.register(evolve(first, address="h:2", connection=object(), raft_term=2), 0)
    assert routes.down_members("broker-a", 1) == ["h:1"]
    routes.connection_lost(first.connection)
    assert routes.down_members("broker-a", 1) == ["h:1"]
    assert routes.down_members("broker-a", DOWN_MEMBER_S) == []
    routes.register(evolve(first, broker_name="broker-b", raft_group="b"), 1)
    assert routes.down_members("broker-a", 1) == []


async def route(rig: GrpcRig, topic: str = T, at: str = NAME_SERVER) -> Any:
    return (await rig.call("QueryRoute", pb.QueryRouteRequest(topic={"name": topic}), at, timeout=3))[0]


async def assignment(rig: GrpcRig, group: str, topic: str = T, at: str = NAME_SERVER, who: str = "") -> Any:
    request = pb.QueryAssignmentRequest(topic={"name": topic}, group={"name": group})
    return (await rig.call("QueryAssignment", request, at, who, timeout=3))[0]


async def unreachable(_topic: str) -> None:
    raise ConnectFailed("refused")


async def test_a_route_is_the_same_at_every_access_point_and_after_a_failover(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        before = await route(rig)
        assert [len(hosts_of(queue)) for queue in before.message_queues] == [3] * 4
        await rig.cluster.kill(rig.leader)
        for _ in range(2):
            assert [await route(rig, at=at) for at in (NAME_SERVER, rig.follower)] == [before, before]
            await rig.find_leader()
        rig.broker(rig.follower).registration.route = unreachable
        assert await route(rig, at=rig.follower) == before


@pytest.mark.parametrize("ask", [route, partial(assignment, group=G)], ids=["route", "assignment"])
async def test_without_a_name_server_a_follower_gets_the_route_that_its_leader_knows(tmp_path: Path, ask: Any) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        before = await ask(rig)
        assert before.status.code == pb.Code.OK
        for name in (rig.leader, rig.follower):
            rig.broker(name).registration.route = unreachable
        assert await ask(rig, at=rig.follower) == before
        unknown = (await ask(rig, topic="new", at=rig.follower)).status
        assert unknown.code == pb.Code.HA_NOT_AVAILABLE and "no name server returned the route" in unknown.message


async def test_host_names_are_resolved_for_a_group_with_several_members(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        rig.broker().env = evolve(rig.env, resolve_host={"one": "10.0.0.9", "two": "10.0.0.2", "six": "fd00::1"}.get)
        member = Registration(
            "DefaultCluster", "broker-a", 0, "", object(), {}, DataVersion(), raft_group=rig.broker().raft.group_uuid
        )
        for number, host in enumerate(("one", "two", "six", "unknown"), 2):
            rig.name_server.routes.register(evolve(member, broker_id=number, address=f"{host}:1"), 1e9)
        queue = (await route(rig, at=rig.leader)).message_queues[0]
        assert hosts_of(queue) == ["10.0.0.2", "10.0.0.9", "127.0.0.1"]


async def test_a_broker_describes_a_topic_of_another_raft_group(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, groups=2) as rig:
        assert [queue.broker.name for queue in (await route(rig)).message_queues] == ["broker-a", "broker-b"] * 4
        await rig.create_group(H, consumeMessageOrderly=True)
        ext = {"topic": "fifo", "readQueueNums": 2, "writeQueueNums": 2, "perm": 6, "attributes": "+message.type=FIFO"}
        request = rig.remoting.request(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)
        await rig.remoting.invoke(rig.groups["broker-b"].address("n0"), request, 3)
        for at in (rig.leader, NAME_SERVER):
            queues = (await route(rig, "fifo", at)).message_queues
            found = [(queue.broker.name, *queue.accept_message_types) for queue in queues]
            assert found == [("broker-b", pb.MessageType.FIFO)] * 2
            for group, queue_ids in ((H, [0, 1]), (G, [-1])):
                assigned = (await assignment(rig, group, "fifo", at)).assignments
                assert [each.message_queue.id for each in assigned] == queue_ids


async def test_a_consumer_may_start_before_the_send_that_creates_its_topic(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        before = await route(rig, "new")
        assert await rig.receive(topic="new", group="newcomers") == []
        waiting = (await rig.client()).start("ReceiveMessage", receive_request("new", "newcomers"), timeout=30)
        await wait_until(lambda: len(rig.broker().pop_waits))
        assert rig.broker().state.topics.get("new") is None
        await rig.ok("SendMessage", send_request("new"))
        assert [message.body for message in messages_in(await waiting.responses())] == [b"payload"]
        assert await route(rig, "new") == before


async def test_errors_name_the_next_step(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, auto_create_topic=False, auto_create_group=False) as rig:
        for responses in ([await route(rig, "new")], await rig.call("ReceiveMessage", receive_request("new"))):
            assert status_in(responses).code == pb.Code.TOPIC_NOT_FOUND
            assert "`quorate topic create new`" in status_in(responses).message
        for responses in ([await assignment(rig, H)], await rig.call("ReceiveMessage", receive_request(T, H))):
            assert status_in(responses).code == pb.Code.CONSUMER_GROUP_NOT_FOUND
            assert f"`quorate group create {H}`" in status_in(responses).message
        for name in ("", "a b", "TBW102", "x" * 200):
            assert (await route(rig, name)).status.code == pb.Code.ILLEGAL_TOPIC
        assert (await route(rig, "x" * 70_000)).status.code == pb.Code.BAD_REQUEST
        (malformed,) = await rig.call("QueryRoute", b"\xff", NAME_SERVER)
        assert pb.QueryRouteResponse.FromString(malformed).status.code == pb.Code.BAD_REQUEST
        with pytest.raises(GrpcError) as error:
            await rig.call("PullMessage", b"", NAME_SERVER)
        assert error.value.code == GrpcCode.UNIMPLEMENTED
        await rig.cluster.kill(rig.leader)
        assert "quorate status" in (await route(rig)).status.message


async def test_a_name_server_passes_the_signature_to_the_broker(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        for who, code in (("consumer", pb.Code.OK), ("other", pb.Code.FORBIDDEN), (NO_KEY, pb.Code.UNAUTHORIZED)):
            assert (await assignment(rig, G, who=who)).status.code == code
        client = await rig.connect(NAME_SERVER, headers_of("consumer"))
        assert (await open_telemetry(client, T, G).receive()).settings.subscription.receive_batch_size == 256
        with pytest.raises(GrpcError) as error:
            await open_telemetry(client, T, H).receive()
        assert error.value.code == GrpcCode.PERMISSION_DENIED


async def test_node_gets_a_status_before_its_rejected_stream_ends(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        for who, code in (("other", pb.Code.FORBIDDEN), (NO_KEY, pb.Code.UNAUTHORIZED)):
            stream = open_telemetry(await rig.connect(rig.leader, headers_of(who) | {"x-mq-language": NODE}))
            assert (await stream.receive()).status.code == code
            with pytest.raises(GrpcError):
                await stream.receive()
