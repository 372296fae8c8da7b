"""A name server relays every call, and stands in for the brokers towards a Rust client."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from quorate._limits import GRPC_RELAYED_REQUEST_BYTES, GRPC_RELAYED_SEND_BYTES
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.grpc.clients import CLIENTS, DOTNET, RUST
from quorate.grpc.relay import RENEW_S
from quorate.grpc.routes import GroupRoute, Viewer, route_queues
from quorate.remoting.pool import RemotingClient
from tests.support.broker.secured import NO_KEY, G, T
from tests.support.env import wait_until
from tests.support.grpc.client import CLIENT_ID, GrpcClient
from tests.support.grpc.rig import (
    NAME_SERVER,
    ack_request,
    grpc_rig,
    messages_in,
    open_telemetry,
    receive_request,
    send_request,
    status_in,
)

AS_RUST = {"x-mq-language": RUST}
ACCESS_POINT = pb.Endpoints(scheme=pb.AddressScheme.DOMAIN_NAME, addresses=[pb.Address(host="ns.example", port=1)])


async def code_of(client: GrpcClient, method: str, request: Any) -> int:
    code: int = status_in(await client.call(method, request, timeout=3)).code
    return code


async def endpoints_of(client: GrpcClient, endpoints: Any = ACCESS_POINT) -> list[str]:
    [route] = await client.call("QueryRoute", pb.QueryRouteRequest(topic={"name": T}, endpoints=endpoints))
    return [f"{address.host}:{address.port}" for address in route.message_queues[0].broker.endpoints.addresses]


async def test_messages_pass_through_a_name_server_in_a_namespace_and_two_raft_groups(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, groups=2) as rig:
        await rig.create_topic(f"live%{T}")
        client = await rig.connect(NAME_SERVER, AS_RUST | {"x-mq-namespace": "live"})
        for _ in range(8):
            [sent] = await client.call("SendMessage", send_request(message_type=pb.MessageType.TRANSACTION))
            end = {"transaction_id": sent.entries[0].transaction_id, "resolution": pb.TransactionResolution.COMMIT}
            assert await code_of(client, "EndTransaction", pb.EndTransactionRequest(topic={"name": T}, **end)) == 20000
        batches = [messages_in(await client.call("ReceiveMessage", receive_request(broker=b))) for b in rig.groups]
        assert all(batches) and sum(map(len, batches)) == 8
        for message in batches[0] + batches[1]:
            assert await code_of(client, "AckMessage", ack_request(message)) == pb.Code.OK
        assert await rig.receive(NAME_SERVER) == []


async def test_routes_suit_rust_and_csharp_while_a_member_is_down(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.cluster.kill(rig.leader)
        await rig.find_leader()
        live = [rig.cluster.address(rig.leader), rig.cluster.address(rig.follower)]
        dotnet = await rig.connect(NAME_SERVER, {"x-mq-language": DOTNET})
        with trio.fail_after(1):
            while await endpoints_of(dotnet) != live:  # each call takes virtual time
                pass
        assert await endpoints_of(await rig.connect(rig.follower, AS_RUST)) == live
        client = await rig.connect(NAME_SERVER, AS_RUST)
        assert await endpoints_of(client) == ["ns.example:1"]
        for unusable in (pb.Endpoints(), pb.Endpoints(addresses=list(ACCESS_POINT.addresses) * 100)):
            assert await endpoints_of(client, unusable) == live
        assert await code_of(client, "SendMessage", send_request()) == pb.Code.OK


@pytest.mark.parametrize(
    ("balancer", "viewer", "expected"),
    [(None, Viewer(CLIENTS[DOTNET], False), "leader"), (("lb", 1), Viewer(CLIENTS[RUST], False, ACCESS_POINT), "lb")],
)
def test_host_names_are_never_listed_together(balancer: Any, viewer: Viewer, expected: str) -> None:
    members = (("10.0.0.1", 1), ("10.0.0.2", 1))
    group = GroupRoute("broker-a", 1, 1, 6, (("leader", 1), ("follower", 1)), members, balancer)
    [queue] = route_queues(pb.Resource(name=T), [group], ["NORMAL"], viewer)
    assert [address.host for address in queue.broker.endpoints.addresses] == [expected]


async def test_check_backs_reach_a_proxied_producer_from_a_new_leader(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, transaction_check_interval_ms=2_000) as rig:
        client = await rig.connect(NAME_SERVER, AS_RUST)
        stream = open_telemetry(client)
        assert (await stream.receive()).HasField("settings")
        [sent] = await client.call("SendMessage", send_request(message_type=pb.MessageType.TRANSACTION))
        await rig.settle()
        await rig.cluster.kill(rig.leader)
        with trio.fail_after(2 * RENEW_S):
            asked = (await stream.receive()).recover_orphaned_transaction_command
        assert asked.transaction_id == sent.entries[0].transaction_id


@pytest.mark.parametrize("is_clean", [True, False])
async def test_a_proxied_consumer_is_a_member_in_every_raft_group_until_it_goes(tmp_path: Path, is_clean: bool) -> None:
    async with grpc_rig(tmp_path, groups=2) as rig:
        client = await rig.connect(NAME_SERVER, AS_RUST)
        await open_telemetry(client, T, G).receive()
        await trio.sleep(4.5 * RENEW_S)
        assert all(broker.clients.groups_of_topic(T) == [G] for broker in rig.brokers())
        if is_clean:
            await client.call("NotifyClientTermination", pb.NotifyClientTerminationRequest(group={"name": G}))
        client.close()
        await trio.sleep(1 if is_clean else 16)
        assert not any(broker.sessions.is_alive(CLIENT_ID) for broker in rig.brokers())
        assert not (await rig.front()).relayed.open


@pytest.mark.parametrize("lost", ["call", "client", "name server"])
async def test_an_abandoned_long_poll_takes_no_message(tmp_path: Path, lost: str) -> None:
    async with grpc_rig(tmp_path) as rig:
        client = await rig.connect(NAME_SERVER)
        poll = client.start("ReceiveMessage", receive_request(wait_s=20), timeout=40)
        await wait_until(lambda: len(rig.broker().pop_waits))
        [((connection, _call_id), rpc)] = (await rig.front()).relayed.open.items()
        {"call": poll.cancel, "client": client.close, "name server": lambda: connection.close("test")}[lost]()
        await trio.sleep(0.5)
        assert rpc.is_closed
        await rig.ok("SendMessage", send_request())
        [message] = await rig.receive()
        assert message.system_properties.delivery_attempt == 1


async def test_a_send_is_not_repeated_if_a_broker_may_have_stored_it(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        (await rig.front()).serve_relayed = lambda _call, source: source.connection.close("test")
        assert await code_of(await rig.client(NAME_SERVER), "SendMessage", send_request()) == pb.Code.PROXY_TIMEOUT
        assert await rig.receive(wait_s=0) == []


async def test_a_call_is_not_relayed_if_its_deadline_passes_while_connecting(tmp_path: Path, monkeypatch: Any) -> None:
    connect = RemotingClient.connect

    async def connect_and_stall(*arguments: Any, **options: Any) -> Any:
        connection = await connect(*arguments, **options)
        await trio.sleep(1)
        return connection

    async with grpc_rig(tmp_path) as rig:
        client = await rig.client(NAME_SERVER)
        monkeypatch.setattr(RemotingClient, "connect", connect_and_stall)
        client.start("SendMessage", send_request(), timeout=0.5)
        assert await rig.receive(wait_s=5) == []


async def test_waiting_receives_are_limited_and_leave_room_for_other_calls(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("namesrv.access_point.GRPC_RELAYED_WAITS", 2)
    monkeypatch.setattr("namesrv.access_point.GRPC_RELAYED_CALLS", 1)
    async with grpc_rig(tmp_path) as rig:
        client = await rig.client(NAME_SERVER)
        polls = [client.start("ReceiveMessage", receive_request(), timeout=30) for _ in range(3)]
        assert status_in(await polls[2].responses()).code == pb.Code.TOO_MANY_REQUESTS
        assert await endpoints_of(client)
        assert await code_of(client, "SendMessage", send_request()) == pb.Code.OK
        assert sum([len(messages_in(await poll.responses())) for poll in polls[:2]]) == 1
        assert await rig.receive(NAME_SERVER) == []


async def test_only_a_signed_send_may_be_large(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        for who, size, code, text in (
            (NO_KEY, GRPC_RELAYED_REQUEST_BYTES, pb.Code.UNAUTHORIZED, str(GRPC_RELAYED_REQUEST_BYTES)),
            ("producer", GRPC_RELAYED_REQUEST_BYTES, pb.Code.OK, "OK"),
            ("producer", GRPC_RELAYED_SEND_BYTES, pb.Code.MESSAGE_BODY_TOO_LARGE, str(GRPC_RELAYED_SEND_BYTES)),
        ):
            status = status_in(await rig.call("SendMessage", send_request(body=bytes(size)), NAME_SERVER, who))
            assert (status.code, text in status.message) == (code, True)
