"""Settings, heartbeats and check-backs of gRPC clients."""

from __future__ import annotations

import zlib
from pathlib import Path
from typing import Any

import pytest
import trio

from broker.consume.sessions import RECONNECT_S
from broker.grpc.sessions import LEADER_WAIT_S
from quorate._limits import FILTER_CHARS, HEARTBEAT_SUBSCRIPTIONS
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.grpc.clients import CLIENTS, RUST
from quorate.grpc.http2 import GrpcCode, Http2
from quorate.grpc.settings import consumer_settings
from quorate.remoting.bodies import (
    ConsumerConnection,
    CustomizedRetryPolicy,
    ExponentialRetryPolicy,
    GroupRetryPolicy,
    SubscriptionGroupConfig,
    decode_body,
)
from quorate.remoting.codes import RequestCode
from tests.support.broker.secured import G, H, T, send
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import NAME_SERVER, grpc_rig, headers_of, open_telemetry, send_request

HEARTBEAT = pb.HeartbeatRequest(group={"name": G})
APP = {"x-mq-client-id": "app@1", "x-mq-language": "GO"}
QUICK_CHECKS: dict[str, Any] = {
    "transaction_check_interval_ms": 500,
    "transaction_timeout_ms": 500,
    "transaction_check_max": 3,
}


def backoff(language: str, **policy: Any) -> Any:
    group = SubscriptionGroupConfig(group_name="g", group_retry_policy=GroupRetryPolicy(**policy))
    return consumer_settings(pb.Settings(), group, CLIENTS[language]).settings.backoff_policy


def test_each_language_gets_a_back_off_that_it_understands() -> None:
    assert backoff("PYTHON").max_attempts == 17
    assert [step.seconds for step in backoff("PYTHON").customized_backoff.next][:4] == [1, 5, 10, 30]
    curve = {"type": "EXPONENTIAL", "exponential_retry_policy": ExponentialRetryPolicy(initial=2_000, max=8_000)}
    assert [step.seconds for step in backoff("PYTHON", **curve).customized_backoff.next] == [2, 4, 8]
    node = backoff("HTTP", **curve).exponential_backoff
    assert (node.initial.seconds, node.max.seconds, node.multiplier) == (2, 8, 2)
    node = backoff("HTTP", customized_retry_policy=CustomizedRetryPolicy(next=[-5, 100])).exponential_backoff
    assert (node.initial.seconds, node.max.seconds, node.multiplier) == (1, 1, 1)


async def test_every_member_lists_a_client_until_it_terminates(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        gone: list[str] = []
        rig.broker().sessions.on_gone.append(lambda client_id, _is_clean: gone.append(client_id))
        client = await rig.connect(rig.follower, APP)
        settings = (await open_telemetry(client, T, H).receive()).settings
        assert (settings.subscription.group.name, settings.subscription.long_polling_timeout.seconds) == (H, 20)
        await wait_until(lambda: rig.broker().state.groups.get(H))
        client.close()
        # The client continues on a node that has never seen its stream.
        client = await rig.connect(rig.leader, APP)
        assert (await client.call("Heartbeat", pb.HeartbeatRequest(group={"name": H})))[0].status.code == pb.Code.OK

        async def ask(node: str, code: int) -> Any:
            request = rig.remoting.request(code, {"consumerGroup": H, "clientId": "app@1"})
            return await rig.remoting.invoke(rig.cluster.address(node), request, 3)

        for node in rig.cluster.nodes:
            body = decode_body((await ask(node, RequestCode.GET_CONSUMER_CONNECTION_LIST)).body, ConsumerConnection)
            assert [(each.client_id, each.language) for each in body.connection_set] == [("app@1", "GO")]
            assert body.subscription_table[T].sub_string == "*"
        assert b"app@1" not in bytes((await ask(rig.leader, RequestCode.GET_CONSUMER_LIST_BY_GROUP)).body)
        assert "gRPC client" in (await ask(rig.leader, RequestCode.GET_CONSUMER_RUNNING_INFO)).remark
        assert not gone
        await client.call("NotifyClientTermination", pb.NotifyClientTerminationRequest())
        await wait_until(lambda: not any(broker.clients.consumer_group(H) for broker in rig.brokers()))
        assert gone == ["app@1"]


@pytest.mark.parametrize("mode", [AccessMode.OFF, AccessMode.ENFORCE])
async def test_a_follower_that_lacks_the_group_responds_with_the_settings_of_the_leader(tmp_path, monkeypatch, mode):
    async with grpc_rig(tmp_path, 3, mode=mode) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        follower = rig.broker(rig.follower).state.groups
        find = type(follower).find
        monkeypatch.setattr(type(follower), "find", lambda self, name: None if self is follower else find(self, name))
        client = await rig.connect(rig.follower, {**headers_of("consumer"), **APP})
        assert (await open_telemetry(client, T, G).receive()).settings.subscription.fifo


async def test_without_a_leader_a_consumer_gets_the_settings_that_its_node_knows(tmp_path):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        for node in set(rig.cluster.nodes) - {rig.follower}:
            await rig.cluster.kill(node)
        client = await rig.connect(rig.follower, APP)
        with trio.fail_after(2 * LEADER_WAIT_S):
            assert (await open_telemetry(client, T, G).receive()).settings.subscription.fifo


async def test_a_client_is_gone_once_it_disconnects_or_falls_silent(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, client_expiry_s=20) as rig:
        broker, names = rig.broker(), ("killed", "silent")
        clients = [await rig.connect(headers={"x-mq-client-id": name}) for name in names]
        for client in clients:
            await open_telemetry(client, T, G).receive()
        clients[0].close()
        await trio.sleep(RECONNECT_S + 1)
        assert [broker.sessions.is_alive(name) for name in names] == [False, True]
        await trio.sleep(15)
        assert broker.clients.consumer_group(G) is None
        await clients[1].call("Heartbeat", HEARTBEAT)
        assert broker.clients.groups_of_topic(T) == [G]


async def test_invalid_settings_end_the_stream_and_register_nothing(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        for at in (rig.leader, NAME_SERVER):
            client = await rig.connect(at, APP)
            for stream in (
                open_telemetry(client, "a b"),
                open_telemetry(client, T, "a b"),
                open_telemetry(client, T, G, client_type=pb.ClientType.LITE_PUSH_CONSUMER),
            ):
                with pytest.raises(GrpcError) as error:
                    await stream.receive()
                assert error.value.code == GrpcCode.INVALID_ARGUMENT
        assert not rig.broker().sessions.is_alive("app@1")


async def test_a_check_back_waits_for_a_stream_and_travels_through_a_follower(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, **QUICK_CHECKS) as rig:
        client = await rig.client(rig.follower)
        lost = open_telemetry(client)
        assert (await lost.receive()).settings.publishing.max_body_size == 4 << 20
        lost.cancel()
        sent = await rig.ok("SendMessage", send_request(message_type=pb.MessageType.TRANSACTION), rig.follower)
        await trio.sleep(4)
        table = rig.broker().state.transactions
        assert (table.is_open(0), table.times_checked(0)) == (True, 0)
        stream = open_telemetry(client)
        await stream.receive()
        command = (await stream.receive()).recover_orphaned_transaction_command
        assert (command.transaction_id, command.message.topic.name) == (sent.entries[0].transaction_id, T)
        await wait_until(lambda: table.times_checked(0) == 1)


async def test_a_check_back_waits_while_its_stream_has_too_many_unsent_bytes(tmp_path: Path, monkeypatch) -> None:
    async with grpc_rig(tmp_path, 1, **QUICK_CHECKS) as rig:
        stream = open_telemetry(await rig.client(rig.leader))
        await stream.receive()
        table = rig.broker().state.transactions
        with monkeypatch.context() as patch:
            patch.setattr(Http2, "blocked_bytes", lambda *_: 33 << 20)
            await rig.ok("SendMessage", send_request(body=bytes(5_000), message_type=pb.MessageType.TRANSACTION))
            patch.setattr(rig.broker().check_backs, "relay", (relayed := []).extend)
            await wait_until(lambda: relayed)
            assert (table.is_open(0), table.times_checked(0)) == (True, 0)
        assert (await stream.receive()).HasField("recover_orphaned_transaction_command")


@pytest.mark.parametrize("is_compressed", [False, True])
async def test_every_counted_check_back_of_large_messages_arrives_through_a_name_server(tmp_path, is_compressed):
    body, settings = bytes(2_000_000), {"transaction_check_interval_ms": 10_000, "transaction_timeout_ms": 4_000}
    async with grpc_rig(tmp_path, 1, group={"segment_bytes": 64 << 20}, **settings) as rig:
        for _ in range(40):
            if is_compressed:
                request = send(T, f"TRAN_MSG\x01true\x02PGROUP\x01{T}\x02", zlib.compress(body), f=5)
                await rig.admin(request.code, request.ext, request.body)
            else:
                await rig.ok("SendMessage", send_request(body=body, message_type=pb.MessageType.TRANSACTION))
        stream, received = open_telemetry(await rig.connect(NAME_SERVER, {"x-mq-language": RUST})), 0
        times_checked = rig.broker().state.transactions.times_checked
        while received < 8:
            received += (await stream.receive()).HasField("recover_orphaned_transaction_command")
        await wait_until(lambda: times_checked(0))
        for _ in range(sum(map(times_checked, range(40))) - received):
            assert (await stream.receive()).HasField("recover_orphaned_transaction_command")
        assert not times_checked(39)


async def test_a_client_id_is_reserved_for_its_user_on_every_member(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig:
        owner = await rig.connect(rig.follower, {**headers_of("producer"), **APP})
        await owner.call("Heartbeat", pb.HeartbeatRequest())
        await wait_until(lambda: rig.broker().sessions.is_alive("app@1"))
        other = await rig.connect(rig.leader, {**headers_of("other"), **APP})
        (response,) = await other.call("NotifyClientTermination", pb.NotifyClientTerminationRequest())
        assert response.status.code == pb.Code.FORBIDDEN
        assert rig.broker().sessions.is_alive("app@1")


async def test_settings_beyond_a_limit_end_the_stream_and_are_not_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.grpc.sessions.GRPC_SESSIONS_BYTES", 2 * FILTER_CHARS)
    async with grpc_rig(tmp_path) as rig:
        client = await rig.connect(rig.leader, APP)

        async def register(chars: int, count: int = 1) -> None:
            entry = {"topic": {"name": T}, "expression": {"type": pb.FilterType.TAG, "expression": "x" * chars}}
            subscription = {"group": {"name": G}, "subscriptions": [entry] * count}
            stream = client.open("Telemetry")
            stream.send(pb.TelemetryCommand(settings={"subscription": subscription}))
            await stream.receive()

        with pytest.raises(GrpcError, match=f"limit of {FILTER_CHARS}"):
            await register(FILTER_CHARS + 1)
        with pytest.raises(GrpcError, match=f"limit of {HEARTBEAT_SUBSCRIPTIONS}"):
            await register(1, HEARTBEAT_SUBSCRIPTIONS + 1)
        assert rig.broker().clients.shares.total == 0 and not rig.broker().sessions.is_alive("app@1")
        await register(FILTER_CHARS)
        with pytest.raises(GrpcError, match=f"limit of {2 * FILTER_CHARS}"):
            await register(FILTER_CHARS)  # a second stream of the same client
