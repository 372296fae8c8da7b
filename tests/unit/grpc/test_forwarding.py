"""Calls reach the leader from any node, in order, also during elections and while nodes stop."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from broker.grpc import backlog
from broker.monitoring.metrics import metrics_page_in_steps
from quorate._limits import CLIENT_ID_CHARS
from quorate.grpc import messages as pb
from quorate.grpc.http2 import GrpcCode
from tests.support.broker.secured import T
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import (
    NAME_SERVER,
    GrpcRig,
    grpc_rig,
    messages_in,
    producer_settings,
    receive_request,
    send_request,
    status_in,
)


def fifo(body: bytes = b"payload") -> Any:
    return send_request(body=body, message_group="g")


def stored(rig: GrpcRig, at: str = "") -> int:
    return sum(rig.broker(at).state.queues.max_offset(T, queue) for queue in range(4))


async def waiting_poll(rig: GrpcRig, at: str) -> Any:
    """Start a long poll at a node, and return its stream once the leader holds it."""
    stream = (await rig.client(at)).start("ReceiveMessage", receive_request(wait_s=20), timeout=23)
    await wait_until(lambda: len(rig.broker().pop_waits) == 1)
    return stream


async def test_the_sends_of_one_read_share_an_entry_and_keep_their_order(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        assert all(broker.grpc.front is None for broker in rig.brokers())
        await rig.ok("SendMessage", fifo(), rig.follower)
        assert sum(broker.grpc.front is None for broker in rig.brokers()) == 1
        client, entries = await rig.client(rig.follower), rig.broker().state.applied_index
        streams = [client.start("SendMessage", fifo(), timeout=3) for _ in range(20)]
        assert [(await stream.responses())[0].entries[0].offset for stream in streams] == list(range(1, 21))
        assert rig.broker().state.applied_index == entries + 1
        page = (await metrics_page_in_steps(rig.broker(rig.follower))).decode().splitlines()
        values = {line.partition("{")[0]: line.split()[-1] for line in page if line.startswith("quorate_grpc")}
        assert values == {
            "quorate_grpc_connections": "1.0",
            "quorate_grpc_held_calls": "0.0",
            "quorate_grpc_forwarded_calls_total": "21.0",
            "quorate_grpc_calls_total": "21.0",
        }


@pytest.mark.parametrize("event", ["kill", "transfer", "transfer away"])
@pytest.mark.chaos
async def test_sends_survive_a_change_of_leader_in_order(tmp_path: Path, event: str) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        at, old = rig.leader if event == "transfer away" else rig.follower, rig.leader
        await rig.ok("SendMessage", fifo(), at)
        client, streams = await rig.client(at), []
        for number in range(40):
            streams.append(client.start("SendMessage", fifo(), timeout=3))
            await trio.sleep(0.0005)
            if number == 10 and event == "kill":
                await rig.cluster.kill(old)
            elif number == 10:
                rig.broker().raft.transfer_leadership()
        responses = [(await stream.responses())[0] for stream in streams]
        assert {response.status.code for response in responses} == {pb.Code.OK}
        assert [response.entries[0].offset for response in responses] == list(range(1, 41))
        await rig.find_leader()
        assert rig.leader != old and stored(rig) == 41


@pytest.mark.chaos
async def test_without_a_leader_a_call_is_held_until_just_before_its_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog, "CALLS_MAX", 2)
    async with grpc_rig(tmp_path, 3) as rig:
        client, held = await rig.client(rig.follower), (await rig.front(rig.follower)).forwarder.backlog
        others = [name for name in rig.cluster.nodes if name != rig.follower]
        for name in others:
            await rig.cluster.kill(name)
        await wait_until(lambda: rig.broker(rig.follower).raft.leader_id is None)
        started = trio.current_time()
        status = status_in(await rig.call("SendMessage", fifo(), rig.follower, timeout=3))
        assert status.code == pb.Code.HA_NOT_AVAILABLE and "broker-a has no reachable leader" in status.message
        assert 2.85 < trio.current_time() - started < 3

        dropped, kept, excess = [client.start("SendMessage", fifo(), timeout=30) for _ in range(3)]
        assert status_in(await excess.responses()).code == pb.Code.TOO_MANY_REQUESTS
        dropped.cancel()
        await wait_until(lambda: len(held) == 1)
        await rig.cluster.start(others[0])
        assert (await kept.responses())[0].entries[0].offset == 0
        assert len(held) == 0


@pytest.mark.chaos
async def test_a_forwarded_long_poll_waits_in_full_and_ends_with_its_client(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        leader = rig.broker()
        poll = await waiting_poll(rig, rig.follower)
        await trio.sleep(4)
        await rig.ok("SendMessage", fifo(b"late"))
        assert [message.body for message in messages_in(await poll.responses())] == [b"late"]
        for ending in ("reset", "close", "kill"):
            poll = await waiting_poll(rig, rig.follower)
            if ending == "reset":
                poll.cancel()
            elif ending == "close":
                (await rig.client(rig.follower)).close()
            else:
                await rig.cluster.kill(rig.follower)
            await trio.sleep(0.15)
            await rig.ok("SendMessage", fifo(ending.encode()))
            assert [message.body for message in await rig.receive()] == [ending.encode()]
            await wait_until(lambda: len(leader.pop_waits) == 0)


@pytest.mark.chaos
async def test_a_forwarded_long_poll_moves_to_the_new_leader(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        at = rig.follower
        poll = await waiting_poll(rig, at)
        await rig.cluster.kill(rig.leader)
        with trio.fail_after(1):
            await rig.ok("SendMessage", fifo(b"next"), at)
            assert [message.body for message in messages_in(await poll.responses())] == [b"next"]


@pytest.mark.chaos
async def test_a_response_that_a_broken_peer_connection_loses_is_delivered_again(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.ok("SendMessage", fifo(b"once"))
        client, group = await rig.client(rig.follower), rig.broker().raft
        real_send, dropped = group.send_app, []
        group.send_app = lambda _peer, payload, *_: dropped.append(payload) or True  # type: ignore[method-assign,assignment,func-returns-value]
        poll = client.start("ReceiveMessage", receive_request(auto_renew=True), timeout=23)
        await wait_until(lambda: any(b"once" in payload for payload in dropped))
        group.send_app = real_send  # type: ignore[method-assign]
        group._driver.peers.disconnect(rig.follower, "test")
        with trio.fail_after(1):
            assert [message.body for message in messages_in(await poll.responses())] == [b"once"]


async def test_requests_and_responses_larger_than_a_bundle_are_forwarded(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.ok("SendMessage", fifo(bytes(600_000)), rig.follower)
        assert [len(message.body) for message in await rig.receive(rig.follower)] == [600_000]


async def test_a_leader_without_grpc_gives_a_clear_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        monkeypatch.setattr(rig.broker(rig.follower).raft, "older_members", lambda _version: [rig.leader])
        for _ in range(2):
            with trio.fail_after(0.1):
                status = status_in(await rig.call("SendMessage", fifo(), rig.follower))
            assert status.code == pb.Code.UNSUPPORTED and "finish the upgrade" in status.message


@pytest.mark.chaos
async def test_calls_for_another_raft_group_survive_its_election_in_order(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, groups=2) as rig:
        other = rig.groups["broker-b"]
        leader = await other.leader()
        await rig.ok("SendMessage", fifo(), rig.follower)
        assert stored(rig, f"broker-b/{leader}") == 1
        client, streams = await rig.client(rig.follower), []
        for number in range(20):
            streams.append(client.start("SendMessage", fifo(), timeout=3))
            await trio.sleep(0.001)
            if number == 5:
                await other.kill(leader)
        assert [(await stream.responses())[0].entries[0].offset for stream in streams] == list(range(1, 21))
        status = status_in(await rig.call("ReceiveMessage", receive_request(broker="broker-x")))
        assert (status.code, status.message) == (pb.Code.NOT_FOUND, "the name servers know no Raft group broker-x")
        await wait_until(lambda: list(rig.broker().grpc.front._other_groups._links) == ["broker-b"])  # type: ignore[union-attr]


@pytest.mark.chaos
async def test_a_silent_broker_of_another_raft_group_is_avoided(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with grpc_rig(tmp_path, 3, groups=2) as rig:
        await rig.ok("SendMessage", fifo())
        silent = await rig.front(f"broker-b/{await rig.groups['broker-b'].leader()}")
        silent.serve_relayed = lambda _call, _deliver: None  # type: ignore[method-assign,assignment]
        monkeypatch.setattr("broker.remoting.incremental.LongResponses.respond_with", lambda *_: None)  # the ping
        assert (await rig.call("SendMessage", fifo(), timeout=3))[0].entries[0].offset == 1


async def test_a_stopping_node_sends_its_clients_elsewhere(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        client = await rig.client(rig.follower)
        telemetry = client.open("Telemetry")
        telemetry.send(producer_settings())
        await telemetry.receive()
        poll = await waiting_poll(rig, rig.follower)
        await rig.cluster.nodes[rig.follower].stop(0)
        assert status_in(await poll.responses()).code == pb.Code.MESSAGE_NOT_FOUND
        with pytest.raises(GrpcError, match="stopping") as ended:
            await telemetry.receive()
        assert ended.value.code == GrpcCode.UNAVAILABLE
        assert client.goaways and set(client.goaways) == {0}


async def test_unknown_rpcs_and_calls_without_a_client_id_are_rejected(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        client = await rig.client()
        with pytest.raises(GrpcError) as ended:
            await client.call("PullMessage", b"")
        assert ended.value.code == GrpcCode.UNIMPLEMENTED
        for client_id in (None, "", "x" * (CLIENT_ID_CHARS + 1)):
            responses = await client.call("SendMessage", fifo(), headers={"x-mq-client-id": client_id})
            assert status_in(responses).code == pb.Code.CLIENT_ID_REQUIRED
        assert stored(rig) == 0


async def test_grpc_can_be_turned_off(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, grpc=False) as rig:
        for at in (rig.leader, NAME_SERVER):
            with pytest.raises(GrpcError, match="closed"):
                await rig.call("Heartbeat", pb.HeartbeatRequest(), at)
        assert rig.broker().grpc.front is None
