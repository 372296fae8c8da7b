"""Auto-renewal and lost responses of gRPC consumers, also across elections."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

import cbor2
import pytest
import trio
from hyperframe.frame import PingFrame, RstStreamFrame

from broker.pop import lease_service
from broker.pop.lease_service import NODE_WAIT_S, RESENDS_MAX, LeaseService
from broker.pop.service import UNLEASED_MS
from broker.state.pop_leases import PopLeases
from broker.state.table import materialized
from quorate.grpc import messages as pb
from quorate.grpc.clients import CLIENTS, CPP, DOTNET, GO, JAVA, PYTHON, RUST
from quorate.grpc.http2 import Http2
from quorate.remoting.codes import RequestCode
from tests.support.broker.node_rig import send_ext
from tests.support.broker.passes import at_most_per_pass, set_step_clock, slow_clock
from tests.support.broker.secured import G, T
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcClient
from tests.support.grpc.consumers import HEARTBEAT, bodies, consumer, push_receive, send_bodies
from tests.support.grpc.rig import NAME_SERVER, GrpcRig, ack_request, grpc_rig, receive_request

both_orders = pytest.mark.parametrize("is_ordered", [False, True], ids=["unordered", "ordered"])


def leases_of(rig: GrpcRig) -> PopLeases:
    return rig.broker().state.tables.pop_leases


@both_orders
async def test_a_message_stays_with_a_live_consumer_until_it_terminates(tmp_path: Path, is_ordered: bool) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        await send_bodies(rig, b"slow", b"left")
        busy, other = await consumer(rig, "busy"), await consumer(rig, "other")
        slow, _left = await push_receive(busy)
        assert await push_receive(busy) == []
        for _ in range(5):
            await busy.call("Heartbeat", HEARTBEAT)
            assert await push_receive(other, 20) == []
        assert (await busy.call("AckMessage", ack_request(slow)))[0].status.code == pb.Code.OK
        await busy.call("NotifyClientTermination", pb.NotifyClientTerminationRequest(group=pb.Resource(name=G)))
        (left,) = await push_receive(other, 1)
        assert (left.body, left.system_properties.delivery_attempt) == (b"left", 1)
        await rig.ok("AckMessage", ack_request(left))
        assert not list(leases_of(rig))


async def test_the_messages_of_a_crashed_consumer_become_visible(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        crashing, other = await consumer(rig, "crashing"), await consumer(rig, "other")
        assert await push_receive(crashing)
        crashing.close()
        assert bodies(await push_receive(other, 20) or await push_receive(other, 7)) == [b"1"]


@both_orders
async def test_a_lost_response_is_repeated_but_one_that_arrived_is_not(tmp_path: Path, is_ordered: bool) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        await send_bodies(rig, b"1", b"2")
        client = await consumer(rig, "c", language=GO)
        client.ignore_pings()
        first = await push_receive(client, attempt_id="a")
        assert await push_receive(client, attempt_id="a") == first, "the same attempt"
        await trio.sleep(3)
        assert await push_receive(client, attempt_id="b") == first, "the previous call has just timed out"
        client = await consumer(rig, "c")
        assert await push_receive(client, attempt_id="c") == first, "another connection"
        assert await push_receive(client, attempt_id="d") == []
        assert await push_receive(await consumer(rig, "c")) == [], "the response is confirmed"


async def pause(client: GrpcClient, seconds: float, every_s: float = 10) -> None:
    """Send nothing but heartbeats, as a push consumer does while its cache is full."""
    with trio.move_on_after(seconds):
        while True:
            await trio.sleep(every_s)
            await client.call("Heartbeat", HEARTBEAT)


@pytest.mark.parametrize("seconds", [22.9, 23, 45])
@pytest.mark.parametrize("language", CLIENTS)
async def test_a_pause_for_a_full_cache_repeats_nothing(tmp_path: Path, language: str, seconds: float) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c", language=language)
        (held,) = await push_receive(client, 20, attempt_id="a")
        await pause(client, seconds, every_s=30)
        assert await push_receive(client, 3, attempt_id="b") == []
        await rig.ok("AckMessage", ack_request(held))


@pytest.mark.parametrize("place", ["follower", "name server", "other Raft group"])
async def test_the_node_of_the_connection_reports_that_a_response_was_read(tmp_path: Path, place: str) -> None:
    async with grpc_rig(tmp_path, 3 if place == "follower" else 1, groups=1 + (place == "other Raft group")) as rig:
        at = {"follower": rig.follower, "name server": NAME_SERVER, "other Raft group": "broker-b/n0"}[place]
        await rig.admin(RequestCode.SEND_MESSAGE_V2, send_ext(topic=T), b"1")
        client = await consumer(rig, "c", at, RUST)
        assert await push_receive(client)
        await trio.sleep(5)
        assert await push_receive(client) == []


@pytest.mark.parametrize("language", [JAVA, DOTNET])
async def test_a_receive_over_a_second_connection_repeats_nothing(tmp_path: Path, language: str) -> None:
    """A client opens one when the list of addresses in its route changes."""
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        first, second = [await consumer(rig, "c", language=language) for _ in range(2)]
        assert await push_receive(first, attempt_id="a")
        assert await push_receive(second, attempt_id="b") == []


async def test_a_response_that_another_loop_has_followed_is_confirmed_once_it_is_read(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c", language=PYTHON)
        assert await push_receive(client) and not await push_receive(client)
        await wait_until(lambda: all(map(leases_of(rig).is_confirmed, leases_of(rig))))


async def test_a_client_with_one_loop_that_asks_again_at_once_needs_no_ping(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c")
        with patch.object(Http2, "ping") as ping:
            assert await push_receive(client) and not await push_receive(client, 2)
        assert not ping.called


@pytest.mark.parametrize("fault", ["reset", "late answer", "closed window"])
async def test_the_answer_to_a_ping_does_not_cover_a_response_that_the_client_has_missed(
    tmp_path: Path, fault: str
) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, body := bytes(100_000 if fault == "closed window" else 1))
        client = await consumer(rig, "c", language=GO)
        client.opens_window = fault != "closed window"
        if fault == "late answer":
            client.ignore_pings()
        call = client.start("ReceiveMessage", receive_request(auto_renew=True, attempt_id="a"), timeout=8)
        await wait_until(lambda: call.received)
        if fault == "reset":  # the client's timeout has crossed the response
            await client.stream.send_parts([RstStreamFrame(call.id, error_code=8).serialize()])
        await trio.sleep(8)
        if fault == "late answer":
            await client.stream.send_parts([PingFrame(opaque_data=b"has read", flags=["ACK"]).serialize()])
        assert bodies(await push_receive(await consumer(rig, "c", language=GO), attempt_id="b")) == [body]


@pytest.mark.parametrize("place", ["leader", "follower", NAME_SERVER])
async def test_a_receive_that_follows_a_reset_is_no_evidence_of_the_reset_response(tmp_path: Path, place: str) -> None:
    """The client's deadline is earlier than the broker's, by the time that the request took to arrive."""
    async with grpc_rig(tmp_path, 3) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c", getattr(rig, place, place), GO)
        await rig.create_group("Other")
        assert await push_receive(client, group="Other")
        call = client.start("ReceiveMessage", receive_request(auto_renew=True, attempt_id="a"), timeout=8)
        await wait_until(lambda: call.received)
        await client.stream.send_parts([RstStreamFrame(call.id, error_code=8).serialize()])
        assert await push_receive(client, group="Other") == [], "the PING covers the connection's other response"
        assert bodies(await push_receive(client, attempt_id="b")) == [b"1"]


async def test_consumers_that_share_a_connection_each_keep_their_response(tmp_path: Path) -> None:
    """Node's consumers in one process do."""
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1", b"2")
        client = await consumer(rig, "a")
        for name in "ab":
            client.headers = {**client.headers, "x-mq-client-id": name}
            assert await push_receive(client, batch_size=1)
        await trio.sleep(5)
        for name in "ab":
            client.headers = {**client.headers, "x-mq-client-id": name}
            assert await push_receive(client) == []


async def test_an_acknowledgement_of_a_read_response_outranks_a_repeated_attempt_id(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1", b"2")
        client = await consumer(rig, "c", language=PYTHON)
        first, _running = await push_receive(client, attempt_id="a")
        await rig.ok("AckMessage", ack_request(first))
        await trio.sleep(5)
        assert await push_receive(client, 3, attempt_id="a") == []


@pytest.mark.parametrize("language", CLIENTS)
async def test_only_a_client_that_drops_responses_loses_its_last_one_in_a_long_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, language: str
) -> None:
    monkeypatch.setattr(lease_service, "PAUSE_MAX_S", 60.0)
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "has dropped its queue", language=language)
        assert await push_receive(client)
        await pause(client, 58)
        again = await push_receive(await consumer(rig, "other"), 6)
        assert [each.system_properties.delivery_attempt for each in again] == ([1] if language == CPP else [])


@pytest.mark.parametrize(
    ("language", "addresses", "group_address", "is_tied"),
    [(DOTNET, 3, None, True), (CPP, 1, None, True), (PYTHON, 3, None, False), (DOTNET, 1, "lb:1", False)],
)
async def test_a_lease_ends_with_the_only_node_at_which_its_client_acknowledges(
    tmp_path: Path, language: str, addresses: int, group_address: str | None, is_tied: bool
) -> None:
    endpoints = pb.Endpoints(addresses=[pb.Address(host="10.0.0.1", port=port) for port in range(addresses)])
    queue = pb.MessageQueue(topic=pb.Resource(name=T), id=-1, broker=pb.Broker(endpoints=endpoints))
    async with grpc_rig(tmp_path, 3, group_address=group_address) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c", language=language)
        assert await push_receive(client, message_queue=queue)
        assert await push_receive(client, 1, message_queue=queue) == []
        await rig.settle()
        await rig.cluster.kill(rig.leader)
        await rig.find_leader()
        client = await consumer(rig, "c", language=language)
        await pause(client, NODE_WAIT_S - 5)
        assert await push_receive(client, message_queue=queue) == []
        again = await push_receive(client, 8, message_queue=queue)
        assert [each.system_properties.delivery_attempt for each in again] == ([1] if is_tied else [])


async def test_a_client_with_one_address_keeps_its_messages_while_that_follower_runs(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c", rig.follower, DOTNET)
        (held,) = await push_receive(client)
        await pause(client, NODE_WAIT_S + 2)
        assert await push_receive(await consumer(rig, "other"), 2) == []
        await rig.ok("AckMessage", ack_request(held))


async def test_a_response_that_the_client_keeps_rejecting_counts_as_an_attempt(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c")
        got = [message for _ in range(RESENDS_MAX + 2) for message in await push_receive(client, 5, attempt_id="a")]
        assert [message.system_properties.delivery_attempt for message in got] == [1] * (RESENDS_MAX + 1) + [2]


async def test_an_acknowledgement_proves_that_a_response_arrived(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1", b"2")
        first, _second = await push_receive(await consumer(rig, "c"))
        await rig.ok("AckMessage", ack_request(first))
        assert await push_receive(await consumer(rig, "c")) == []


async def test_a_new_leader_keeps_confirmed_messages_and_repeats_the_others(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group("Fifo", consumeMessageOrderly=True)
        await send_bodies(rig, b"1")
        busy, unlucky = await consumer(rig, "busy"), await consumer(rig, "unlucky", rig.follower)
        (held,) = await push_receive(busy)
        assert await push_receive(busy) == []
        lost = await push_receive(unlucky, group="Fifo")
        await rig.settle()
        restored = PopLeases()
        restored.restore(cbor2.loads(cbor2.dumps(materialized(leases_of(rig).snapshot()))))
        assert (
            materialized(restored.snapshot())
            == materialized(rig.broker(rig.follower).state.tables.pop_leases.snapshot())
            != []
        )

        await rig.cluster.kill(rig.leader)
        with trio.fail_after(3):
            assert await push_receive(unlucky, 20, group="Fifo") == lost
        await rig.find_leader()
        busy = await consumer(rig, "busy", rig.follower)
        assert await push_receive(busy, 2) == []
        for message, group in ((held, G), (lost[0], "Fifo")):
            await rig.ok("AckMessage", ack_request(message, group), rig.follower)
        assert not list(leases_of(rig))


async def test_no_lease_is_logged_while_a_member_is_too_old(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        monkeypatch.setattr(rig.broker().raft, "older_members", lambda version: ["n1"] if version > 3 else [])
        assert await push_receive(await consumer(rig, "c"))
        assert not list(leases_of(rig))
        assert [batch.invisible_ms for _key, batch in rig.broker().state.tables.pop.of_topic(G, T)] == [UNLEASED_MS]


async def test_many_leases_are_examined_in_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.pop.lease_service.PART_CALLS", 2)
    async with grpc_rig(tmp_path) as rig:
        client = await consumer(rig, "many")
        assert await push_receive(client) == []
        for _ in range(5):
            await send_bodies(rig, b"m")
            assert len(await push_receive(client)) == 1
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with at_most_per_pass(2, LeaseService, "_check"):
            await trio.sleep(2)


async def test_a_receive_examines_only_some_of_many_unconfirmed_leases(tmp_path: Path, monkeypatch) -> None:
    async with grpc_rig(tmp_path) as rig:
        client = await consumer(rig, "many")
        assert await push_receive(client) == []
        with patch.object(PopLeases, "unconfirmed", return_value=[]):
            for _ in range(5):
                await send_bodies(rig, b"m")
                assert len(await push_receive(client)) == 1
        for lease in leases_of(rig):
            lease.is_undelivered = True
        monkeypatch.setattr(lease_service, "PART_ROWS", 2)
        with patch.object(LeaseService, "_is_untouched", return_value=False) as examined:
            await push_receive(client)
        assert examined.call_count == 2


async def test_a_clean_shutdown_costs_no_attempt_if_its_leases_take_several_steps(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.pop.lease_service.PART_CALLS", 2)
    async with grpc_rig(tmp_path) as rig:
        client = await consumer(rig, "leaving")
        assert await push_receive(client) == []
        for _ in range(5):
            await send_bodies(rig, b"m")
            assert len(await push_receive(client)) == 1
        await wait_until(lambda: all(lease.awaited_until for lease in leases_of(rig)))
        await client.call("NotifyClientTermination", pb.NotifyClientTerminationRequest(group=pb.Resource(name=G)))
        await wait_until(lambda: not leases_of(rig).unowned())
        successor, attempts = await consumer(rig, "successor"), []
        while len(attempts) < 5:
            attempts += [each.system_properties.delivery_attempt for each in await push_receive(successor, 10)]
        assert attempts == [1] * 5
